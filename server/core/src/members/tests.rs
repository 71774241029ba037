//! Tests of membership validation and history.

use super::*;

impl Membership {
    /// Applies a change with no configured addresses.
    fn after(&self, change: &MemberChange<'_>) -> Result<Membership, MembershipError> {
        self.with_change(change, &[])
    }
}

fn bootstrap(ids: &[u16]) -> Membership {
    let member = |id: &u16| MemberIncarnation {
        node: NodeId(*id),
        incarnation: Incarnation([id.to_le_bytes()[0]; 16]),
    };
    Membership::from_manifest(&ids.iter().map(member).collect::<Vec<_>>())
}

fn learner(id: u16) -> MemberChange<'static> {
    MemberChange::AddLearner {
        node: NodeId(id),
        incarnation: Incarnation([id.to_le_bytes()[0]; 16]),
        peer_address: "10.0.0.4:7500",
        client_address: "10.0.0.4:7400",
    }
}

#[test]
fn ids_may_have_gaps_and_are_never_reused() {
    let list = bootstrap(&[1, 2, 6]);
    let far = list.after(&learner(23)).unwrap();
    let error = MembershipError::IdTaken { node: NodeId(7), next: 24 };
    assert_eq!(far.after(&learner(7)), Err(error), "the id was skipped");
    let list = list.after(&learner(7)).unwrap();
    assert!(!list.is_voter(NodeId(7)));
    let list = list.after(&MemberChange::Remove { node: NodeId(7) }).unwrap();
    assert!(list.has_removed(NodeId(7)) && list.has_removed(NodeId(5)) && !list.has_removed(NodeId(8)));
    let other = MemberChange::AddLearner {
        node: NodeId(1),
        incarnation: Incarnation([99; 16]),
        peer_address: "10.0.0.4:7500",
        client_address: "10.0.0.4:7400",
    };
    for change in [learner(7), learner(5), other] {
        let error = MembershipError::IdTaken { node: change.node(), next: 8 };
        assert_eq!(list.after(&change), Err(error), "{change:?}");
    }
    assert!(list.after(&learner(8)).is_ok());
}

fn set_addresses(id: u16, peer_address: &'static str, client_address: &'static str) -> MemberChange<'static> {
    MemberChange::SetAddresses { node: NodeId(id), peer_address, client_address }
}

#[test]
fn addresses_are_unique() {
    let configured = |id: u16| Member {
        node: NodeId(id),
        peer_address: format!("10.0.0.{id}:7500"),
        client_address: format!("10.0.0.{id}:7400"),
    };
    // Node 4 is configured but not a member, so its addresses are free.
    let configured: Vec<Member> = (1..=4).map(configured).collect();
    let list = bootstrap(&[1, 2, 3]);
    let added = list.with_change(&learner(4), &configured).expect("the addresses are free");
    let taken = |node, by| Err(MembershipError::AddressTaken { node: NodeId(node), by: NodeId(by) });
    for (by, peer, client) in
        [(2, "10.0.0.2:7500", "a:1"), (2, "a:1", "10.0.0.2:7400"), (4, "10.0.0.4:7400", "a:1")]
    {
        assert_eq!(added.with_change(&set_addresses(3, peer, client), &configured), taken(3, by));
        let newcomer = MemberChange::AddLearner {
            node: NodeId(5),
            incarnation: Incarnation([5; 16]),
            peer_address: peer,
            client_address: client,
        };
        assert_eq!(added.with_change(&newcomer, &configured), taken(5, by));
    }
    // A member may keep its own address, and a vacated address may be reused.
    let moved = added.with_change(&set_addresses(2, "10.0.0.2:7500", "b:1"), &configured).unwrap();
    let there = set_addresses(3, "10.0.0.3:7500", "10.0.0.2:7400");
    let there = moved.with_change(&there, &configured).unwrap();
    // Retrying an addition succeeds even if another member now has those addresses.
    let away = there.with_change(&set_addresses(4, "c:1", "c:2"), &configured).unwrap();
    let away = away.with_change(&set_addresses(1, "10.0.0.4:7500", "10.0.0.4:7400"), &configured).unwrap();
    assert_eq!(away.with_change(&learner(4), &configured).as_ref(), Ok(&away));
}

#[test]
fn change_must_keep_a_voter_and_a_reachable_majority() {
    let list = bootstrap(&[1]).after(&learner(2)).unwrap();
    let remove = MemberChange::Remove { node: NodeId(1) };
    assert_eq!(list.after(&remove), Err(MembershipError::LastVoter(NodeId(1))));
    let list = bootstrap(&[1, 2, 3, 4]).after(&learner(5)).unwrap();
    assert_eq!(list.check_quorum(|node| node <= NodeId(3)), Ok(()));
    let result = list.check_quorum(|node| node <= NodeId(2) || node == NodeId(5));
    assert_eq!(result, Err(MembershipError::NoMajority { reachable: 2, voters: 4 }));
}

#[test]
fn changes_are_idempotent() {
    let list = bootstrap(&[1, 2, 3]).after(&learner(4)).unwrap();
    assert_eq!(list.after(&learner(4)).as_ref(), Ok(&list));
    let promote = MemberChange::Promote { node: NodeId(4), replaces: NodeId(0) };
    let promoted = list.after(&promote).unwrap();
    assert_eq!(promoted.after(&promote).as_ref(), Ok(&promoted));
    assert_eq!(promoted.after(&learner(4)).as_ref(), Ok(&promoted), "a late retry must not demote the voter");
    // Initial members have no addresses in the membership.
    assert_eq!(promoted.after(&learner(1)).as_ref(), Ok(&promoted));
    let there = ("10.0.9.4:7500", "10.0.9.4:7400");
    let moved = promoted.after(&set_addresses(4, there.0, there.1)).unwrap();
    assert_eq!(moved.after(&learner(4)).as_ref(), Ok(&moved), "a retry must not revert the addresses");
    let remove = MemberChange::Remove { node: NodeId(2) };
    let removed = promoted.after(&remove).unwrap();
    assert_eq!(removed.after(&remove).as_ref(), Ok(&removed));
    assert_eq!((removed.majority(), promoted.majority()), (2, 3));
}

#[test]
fn voter_replaces_only_the_member_that_it_was_promoted_for() {
    let [two, three, four] = [2, 3, 4].map(NodeId);
    let promote = |node, replaces| MemberChange::Promote { node, replaces };
    let initial = bootstrap(&[1, 2, 3]);
    let added = initial.after(&learner(4)).unwrap();
    let promoted = added.after(&promote(four, three)).unwrap();
    let removed = promoted.after(&MemberChange::Remove { node: three }).unwrap();
    for list in [&initial, &added, &promoted, &removed] {
        assert!(list.may_replace(three, four));
        assert_eq!(&list.with_rows(Membership::from_wire), list);
    }
    assert!(
        !promoted.may_replace(three, two)
            && !promoted.may_replace(two, four)
            && !removed.may_replace(two, four)
    );
    assert!(!added.after(&promote(four, NodeId(0))).unwrap().may_replace(three, four));
    assert_eq!(promoted.after(&promote(two, three)).as_ref(), Ok(&promoted));
    assert_eq!(promoted.after(&promote(four, two)).as_ref(), Ok(&promoted));
}

#[test]
fn invalid_changes_are_rejected() {
    let list = bootstrap(&[1, 2, 3]);
    let unknown = MemberChange::Promote { node: NodeId(9), replaces: NodeId(0) };
    assert_eq!(list.after(&unknown), Err(MembershipError::NotMember(NodeId(9))));
    assert_eq!(list.after(&learner(0)), Err(MembershipError::ZeroId));
    let no_address = set_addresses(1, "", "x");
    assert_eq!(list.after(&no_address), Err(MembershipError::NoAddress));
}

#[test]
fn latest_membership_applies_until_truncated() {
    let one = bootstrap(&[1, 2, 3]);
    let two = one.after(&learner(4)).unwrap();
    let mut history = MembershipHistory::new(one.clone());
    history.push(LogIndex(5), two.clone());
    assert_eq!((history.current(), history.committed()), (&two, &one));
    assert!(history.truncate_from(LogIndex(5)) && !history.is_changing());
    assert_eq!(history.current(), &one);
    history.push(LogIndex(5), two.clone());
    assert!(!history.commit(LogIndex(4)) && history.commit(LogIndex(6)));
    assert_eq!(history.committed(), &two);
}

#[test]
fn older_snapshot_does_not_revert_committed_membership() {
    let one = bootstrap(&[1, 2, 3]);
    let two = one.after(&learner(4)).unwrap();
    let mut history = MembershipHistory::new(one.clone());
    history.push(LogIndex(5), two.clone());
    assert!(history.commit(LogIndex(6)));
    history.install(LogIndex(4), Some(one.clone()), true);
    assert_eq!(history.current(), &two, "the entry is still in the log");
    history.install(LogIndex(7), Some(one.clone()), false);
    assert_eq!(history.current(), &one);
}
