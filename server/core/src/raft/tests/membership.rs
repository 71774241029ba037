//! Tests of adding, promoting, removing and replacing members.

use lockstep_wire::peer::{
    Append, Candidacy, CellHello, EntryRow, Heartbeat, HeartbeatKind, Manifest, MemberIncarnation,
    PeerMessage,
};
use lockstep_wire::{
    BootstrapId, Field, Incarnation, Levels, LogIndex, MemberChange, NodeId, ReplicaRole, RoundId, Rows, Term,
};

use super::super::{Raft, RaftConfig, Restored, Urgency};
use super::cluster::{CELL, Cluster, SECOND};
use crate::members::MembershipError;
use crate::{Effect, Effects, RecordHead, RecordKind, Report, Span, Time};

pub(super) type Outcome = Result<Option<LogIndex>, MembershipError>;

pub(super) fn change(cluster: &mut Cluster, change: &MemberChange<'_>) -> Outcome {
    let leader = cluster.leader();
    cluster.step(leader, |raft, now, fx| raft.change_members(change, &[], now, fx)).expect("the leader runs")
}

pub(super) fn learner(cluster: &mut Cluster, node: NodeId) -> MemberChange<'static> {
    let incarnation = cluster.member(node.0).incarnation;
    addition(node, incarnation)
}

pub(super) fn addition(node: NodeId, incarnation: Incarnation) -> MemberChange<'static> {
    let [peer_address, client_address] = ["peer", "client"].map(|name| &*format!("{name}-{node}").leak());
    MemberChange::AddLearner { node, incarnation, peer_address, client_address }
}

/// Proposes a change and waits for its commit to reach all members.
pub(super) fn commit_change(cluster: &mut Cluster, request: &MemberChange<'_>) {
    assert!(matches!(change(cluster, request), Ok(Some(_))), "{request:?}");
    cluster.run_for(Span::from_ms(200));
    let leader = cluster.leader();
    assert!(!cluster.raft(leader.0).is_membership_changing(), "{request:?} is committed");
}

pub(super) fn add(cluster: &mut Cluster) -> NodeId {
    let node = cluster.add_node();
    let request = learner(cluster, node);
    commit_change(cluster, &request);
    node
}

pub(super) fn promote(cluster: &mut Cluster, node: NodeId) {
    commit_change(cluster, &MemberChange::Promote { node, replaces: NodeId(0) });
}

pub(super) fn voters(cluster: &Cluster, node: NodeId) -> Vec<u16> {
    cluster.raft(node.0).membership().voters().map(|node| node.0).collect()
}

#[test]
fn a_learner_catches_up_and_counts_only_once_it_is_promoted() {
    let mut cluster = Cluster::serving(3, 1);
    let leader = cluster.leader();
    for _ in 0..100 {
        cluster.propose(leader, b"some work");
    }
    let learner = add(&mut cluster);
    assert_eq!(cluster.raft(learner.0).replica_role(), ReplicaRole::Learner);
    assert_eq!(cluster.raft(learner.0).last_index(), cluster.raft(leader.0).last_index());
    assert_eq!(cluster.raft(leader.0).majority(), 2);
    promote(&mut cluster, learner);
    assert_eq!(voters(&cluster, leader), [1, 2, 3, 4]);
    assert_eq!(voters(&cluster, learner), [1, 2, 3, 4]);
    assert_eq!(cluster.raft(learner.0).replica_role(), ReplicaRole::Follower);
    // The quorum is now three of four.
    let others: Vec<NodeId> = cluster.nodes().into_iter().filter(|node| *node != leader).collect();
    cluster.crash(others[0]);
    let index = cluster.propose(leader, b"with three").unwrap();
    cluster.run_for(Span::from_ms(50));
    assert!(cluster.raft(leader.0).committed() >= index);
    cluster.crash(others[1]);
    let index = cluster.propose(leader, b"with two").unwrap();
    cluster.run_for(Span::from_ms(50));
    assert!(cluster.raft(leader.0).committed() < index);
}

#[test]
fn a_learner_that_loses_its_leader_does_not_campaign() {
    let mut cluster = Cluster::serving(3, 2);
    let learner = add(&mut cluster);
    let term = cluster.raft(learner.0).term();
    cluster.isolate(learner);
    cluster.run_for(Span::from_ms(10_000));
    assert_eq!(cluster.raft(learner.0).term(), term);
    assert_eq!(cluster.raft(learner.0).replica_role(), ReplicaRole::Learner);
}

#[test]
fn removed_node_is_notified_and_does_not_disrupt() {
    let mut cluster = Cluster::serving(3, 4);
    let (leader, [removed, _]) = cluster.roles();
    cluster.begin_trace();
    commit_change(&mut cluster, &MemberChange::Remove { node: removed });
    assert!(cluster.end_trace().contains(&format!("{removed}    removed")));
    assert_eq!(cluster.raft(removed.0).replica_role(), ReplicaRole::Removed);
    assert_eq!(cluster.raft(removed.0).leader(), None, "a removed node reports no leader");
    let term = cluster.raft(leader.0).term();
    // It is notified again after a restart, although its log lacks the removal.
    cluster.crash(removed);
    cluster.start(removed);
    cluster.run_for(Span::from_ms(5_000));
    assert_eq!(cluster.raft(removed.0).replica_role(), ReplicaRole::Removed);
    assert_eq!((cluster.serving_leader(), cluster.raft(leader.0).term()), (Some(leader), term));
}

/// Removed nodes vote by an old membership. Only their stored logs may keep them from forming a majority of
/// it.
#[test]
fn removed_nodes_cannot_elect_a_leader_by_old_membership() {
    let mut cluster = Cluster::serving(3, 26);
    let (leader, [kept, first]) = cluster.roles();
    cluster.crash(first);
    cluster.run_for(Span::from_ms(100));
    commit_change(&mut cluster, &MemberChange::Remove { node: first });
    cluster.crash(kept);
    cluster.run_for(Span::from_ms(100));
    commit_change(&mut cluster, &MemberChange::Remove { node: kept });
    let index = cluster.propose(leader, b"alone").unwrap();
    cluster.run_for(Span::from_ms(100));
    assert!(cluster.raft(leader.0).committed() >= index);
    cluster.start(kept);
    cluster.run_for(Span::from_ms(1_000));
    assert_eq!(cluster.raft(kept.0).replica_role(), ReplicaRole::Removed);
    // These two are a majority of the initial membership.
    cluster.crash(leader);
    cluster.crash(kept);
    cluster.start(kept);
    cluster.start(first);
    cluster.run_for(Span::from_ms(20_000));
    assert_eq!(cluster.serving_leader(), None);
}

#[test]
fn change_that_loses_quorum_is_rejected() {
    let mut cluster = Cluster::serving(3, 5);
    let (leader, others) = cluster.roles::<2>();
    assert_eq!(
        change(&mut cluster, &MemberChange::Remove { node: leader }),
        Err(MembershipError::IsLeader(leader))
    );
    cluster.crash(others[0]);
    cluster.run_for(Span::from_ms(1_100));
    assert_eq!(
        change(&mut cluster, &MemberChange::Remove { node: others[1] }),
        Err(MembershipError::NoMajority { reachable: 1, voters: 2 })
    );
    // Reported instead of `IsLeader`, because a transfer would not help.
    assert_eq!(
        change(&mut cluster, &MemberChange::Remove { node: leader }),
        Err(MembershipError::NoMajority { reachable: 1, voters: 2 })
    );
    let node = cluster.add_node();
    cluster.crash(node);
    let request = learner(&mut cluster, node);
    commit_change(&mut cluster, &request);
    assert_eq!(
        change(&mut cluster, &MemberChange::Promote { node, replaces: NodeId(0) }),
        Err(MembershipError::Unreachable(node))
    );
    assert_eq!(change(&mut cluster, &request), Ok(None), "a retry is a no-op");
}

#[test]
fn stalled_member_is_not_relied_on_but_can_be_removed() {
    let mut cluster = Cluster::serving(3, 5);
    let (leader, others) = cluster.roles::<2>();
    let stalled = others[0];
    let healthy = others[1];
    let node = add(&mut cluster);
    cluster.member(stalled.0).is_disk_stuck = true;
    cluster.member(node.0).is_disk_stuck = true;
    cluster.propose(leader, b"entry").unwrap();
    for _ in 0..4 {
        cluster.run_for(SECOND);
        cluster.step(leader, |raft, now, _| raft.detect_stalls(now, &mut Effects::default()));
    }
    assert!(cluster.raft(leader.0).is_reachable(stalled, cluster.now));
    for node in [healthy, leader] {
        let error = MembershipError::NoMajority { reachable: 1, voters: 2 };
        assert_eq!(change(&mut cluster, &MemberChange::Remove { node }), Err(error));
    }
    assert_eq!(
        change(&mut cluster, &MemberChange::Promote { node, replaces: NodeId(0) }),
        Err(MembershipError::Stalled(node))
    );
    assert!(!cluster.transfer(leader, stalled));
    commit_change(&mut cluster, &MemberChange::Remove { node: stalled });
}

#[test]
fn paused_member_is_unreachable_despite_open_link() {
    let mut cluster = Cluster::serving(3, 9);
    let (leader, [paused, _]) = cluster.roles();
    let is_reachable = |cluster: &Cluster, node| cluster.raft(leader.0).is_reachable(node, cluster.now);
    assert!(cluster.nodes().into_iter().all(|node| is_reachable(&cluster, node)));
    cluster.member(paused.0).paused_until = cluster.now + Span::from_ms(5_000);
    cluster.run_for(Span::from_ms(3_000));
    assert_eq!(cluster.serving_leader(), Some(leader));
    assert!(!is_reachable(&cluster, paused));
    assert!(cluster.nodes().into_iter().all(|node| node == paused || is_reachable(&cluster, node)));
    assert!(cluster.raft(leader.0).accepts(paused), "the member is connected");
    cluster.run_for(Span::from_ms(3_000));
    assert!(cluster.nodes().into_iter().all(|node| {
        let leader = cluster.serving_leader().expect("there is a leader");
        cluster.raft(leader.0).is_reachable(node, cluster.now)
    }));
}

#[test]
fn new_leader_counts_only_responding_peers_as_reachable() {
    let mut cluster = Cluster::serving(3, 10);
    let leader = cluster.leader();
    let mut others = cluster.nodes().into_iter().filter(|node| *node != leader);
    let paused = others.next().unwrap();
    let to = others.next().unwrap();
    cluster.member(paused.0).paused_until = cluster.now + Span::from_ms(60_000);
    cluster.run_for(Span::from_ms(3_000));
    assert!(cluster.transfer(leader, to));
    cluster.run_for(Span::from_ms(10));
    assert_eq!(cluster.serving_leader(), Some(to));
    let is_reachable = |node| cluster.raft(to.0).is_reachable(node, cluster.now);
    assert!(is_reachable(leader) && is_reachable(to) && !is_reachable(paused), "an open link is not enough");
    // The new quorum would need the paused member.
    assert_eq!(
        change(&mut cluster, &MemberChange::Remove { node: leader }),
        Err(MembershipError::NoMajority { reachable: 1, voters: 2 })
    );
}

#[test]
fn paused_member_is_not_a_transfer_target() {
    for (seed, at) in [(11, 0), (12, 1)] {
        let mut cluster = Cluster::serving(3, seed);
        let leader = cluster.leader();
        let mut others: Vec<NodeId> = cluster.nodes().into_iter().filter(|node| *node != leader).collect();
        let paused = others.remove(at);
        cluster.member(paused.0).paused_until = cluster.now + Span::from_ms(60_000);
        cluster.run_for(Span::from_ms(3_000));
        assert!(cluster.raft(leader.0).accepts(paused), "the member is connected and its log matches");
        assert_eq!(cluster.raft(leader.0).successor(cluster.now), Some(others[0]));
        assert!(!cluster.transfer(leader, paused));
        cluster.step(leader, |raft, now, fx| raft.on_stop(now, fx));
        cluster.run_for(Span::from_ms(10));
        assert_eq!(cluster.serving_leader(), Some(others[0]));
    }
}

#[test]
fn concurrent_change_and_reused_id_are_rejected() {
    let mut cluster = Cluster::serving(3, 6);
    let one = cluster.add_node();
    let two = cluster.add_node();
    let first = learner(&mut cluster, one);
    let second = learner(&mut cluster, two);
    assert!(change(&mut cluster, &first).is_ok());
    assert_eq!(change(&mut cluster, &second), Err(MembershipError::ChangeInProgress));
    cluster.run_for(Span::from_ms(100));
    commit_change(&mut cluster, &second);
    commit_change(&mut cluster, &MemberChange::Remove { node: two });
    for request in [second, addition(two, Incarnation([99; 16]))] {
        assert_eq!(change(&mut cluster, &request), Err(MembershipError::IdTaken { node: two, next: 6 }));
    }
}

#[test]
fn change_during_transfer_or_shutdown_reports_the_cause() {
    for is_stopping in [false, true] {
        let mut cluster = Cluster::serving(3, 6);
        cluster.run_for(Span::from_ms(100));
        let leader = cluster.leader();
        let node = cluster.add_node();
        let request = learner(&mut cluster, node);
        if is_stopping {
            cluster.step(leader, |raft, now, fx| raft.on_stop(now, fx));
        } else {
            assert!(cluster.transfer(leader, cluster.raft(leader.0).successor(cluster.now).unwrap()));
        }
        assert_eq!(change(&mut cluster, &request), Err(MembershipError::SteppingDown));
    }
}

#[test]
fn truncation_reverts_uncommitted_change() {
    let mut cluster = Cluster::serving(3, 7);
    let (old, [removed, _]) = cluster.roles();
    cluster.isolate(old);
    assert!(change(&mut cluster, &MemberChange::Remove { node: removed }).is_ok());
    assert_eq!(voters(&cluster, old).len(), 2, "the change takes effect on append");
    let leader = cluster.run_until_replaced(old, Span::from_ms(10_000));
    cluster.propose(leader, b"in the place of the change").unwrap();
    cluster.run_for(Span::from_ms(100));
    cluster.cut.clear();
    cluster.run_for(Span::from_ms(3_000));
    assert_eq!(voters(&cluster, old), [1, 2, 3]);
    assert!(!cluster.raft(old.0).is_membership_changing());
    assert_ne!(cluster.raft(removed.0).replica_role(), ReplicaRole::Removed);
}

#[test]
fn stale_member_follows_unknown_leader() {
    let mut cluster = Cluster::serving(3, 8);
    let (leader, [offline, _]) = cluster.roles();
    cluster.crash(offline);
    let new = add(&mut cluster);
    promote(&mut cluster, new);
    assert!(cluster.transfer(leader, new));
    cluster.run_until(SECOND, "no leadership transfer", |cluster| cluster.serving_leader() == Some(new));
    cluster.start(offline);
    cluster.run_for(Span::from_ms(2_000));
    assert_eq!(cluster.serving_leader(), Some(new));
    assert_eq!(cluster.raft(offline.0).leader(), Some(new));
    assert_eq!(voters(&cluster, offline), [1, 2, 3, 4]);
}

#[test]
fn a_node_knows_the_members_after_a_restart() {
    let mut cluster = Cluster::serving(3, 9);
    let new = add(&mut cluster);
    promote(&mut cluster, new);
    for node in cluster.nodes() {
        cluster.crash(node);
    }
    for node in [2, 3, 4].map(NodeId) {
        cluster.start(node);
        assert_eq!(voters(&cluster, node), [1, 2, 3, 4]);
    }
    cluster.run_until_serving(Span::from_ms(10_000));
}

#[test]
fn joining_node_reports_waiting_once() {
    let mut cluster = Cluster::serving(3, 13);
    let count_reports = |cluster: &mut Cluster, ms| {
        cluster.begin_trace();
        cluster.run_for(Span::from_ms(ms));
        cluster.end_trace().matches("waits to be added").count()
    };
    let new = cluster.add_node();
    assert_eq!(count_reports(&mut cluster, 30_000), 1);
    assert_eq!(cluster.raft(new.0).replica_role(), ReplicaRole::Joining);
    cluster.crash(new);
    cluster.start(new);
    assert_eq!(count_reports(&mut cluster, 30_000), 1, "reported again after a restart");
    let request = learner(&mut cluster, new);
    commit_change(&mut cluster, &request);
    cluster.crash(new);
    cluster.start(new);
    assert_eq!(count_reports(&mut cluster, 30_000), 0, "the node was added");
}

#[test]
fn node_removed_before_finishing_bootstrap_is_notified() {
    let mut cluster = Cluster::new(3, 11);
    cluster.start_all();
    cluster.run_until(SECOND, "not bootstrapped", |cluster| cluster.raft(1).is_bootstrapped());
    let late = NodeId(3);
    cluster.crash(late);
    cluster.run_until_serving(Span::from_ms(10_000));
    commit_change(&mut cluster, &MemberChange::Remove { node: late });
    cluster.start(late);
    assert!(!cluster.raft(late.0).is_bootstrapped());
    cluster.run_for(Span::from_ms(2_000));
    assert_eq!(cluster.raft(late.0).replica_role(), ReplicaRole::Removed);
}

#[test]
fn removing_a_voter_unblocks_pending_round() {
    let mut cluster = Cluster::serving(2, 12);
    let leader = cluster.leader();
    let removed = cluster.nodes().into_iter().find(|node| *node != leader).unwrap();
    cluster.isolate(removed);
    let before = cluster.oracle.rounds_confirmed;
    cluster.request_round(leader, Urgency::Now).unwrap();
    cluster.run_for(Span::from_ms(10));
    assert_eq!(cluster.oracle.rounds_confirmed, before, "one of two is no majority");
    commit_change(&mut cluster, &MemberChange::Remove { node: removed });
    assert_eq!(cluster.oracle.rounds_confirmed, before + 1);
    cluster.request_round(leader, Urgency::Now).unwrap();
    cluster.run_for(Span::from_ms(10));
    assert_eq!(cluster.oracle.rounds_confirmed, before + 2, "later rounds are confirmed too");
}

#[test]
fn node_started_before_bootstrap_can_join() {
    let mut cluster = Cluster::new(3, 14);
    cluster.start(NodeId(1));
    cluster.start(NodeId(2));
    let early = cluster.add_node();
    cluster.run_for(Span::from_ms(3_000));
    assert_eq!(cluster.raft(early.0).replica_role(), ReplicaRole::Joining);
    cluster.start(NodeId(3));
    cluster.run_until_serving(Span::from_ms(5_000));
    cluster.run_for(Span::from_ms(2_000));
    let request = learner(&mut cluster, early);
    commit_change(&mut cluster, &request);
    assert_eq!(cluster.raft(early.0).replica_role(), ReplicaRole::Learner);
    promote(&mut cluster, early);
}

#[test]
fn idle_guests_do_not_block_joining() {
    let mut cluster = Cluster::serving(3, 15);
    for guest in 100..140 {
        let hello = CellHello {
            incarnation: Incarnation([9; 16]),
            members_hash: 0,
            bootstrap_id: cluster.raft(1).bootstrap.id(),
            is_bootstrapped: true,
            levels: Levels::RELEASED,
        };
        for node in cluster.nodes() {
            cluster.deliver(NodeId(guest), node, &PeerMessage::CellHello(hello));
        }
    }
    let new = add(&mut cluster);
    promote(&mut cluster, new);
    assert_eq!(voters(&cluster, new), [1, 2, 3, 4]);
}

#[test]
fn learner_without_progress_is_not_promoted() {
    let mut cluster = Cluster::serving(3, 16);
    let leader = cluster.leader();
    let node = cluster.add_node();
    cluster.run_for(Span::from_ms(100));
    cluster.cut.insert((node, leader));
    let request = learner(&mut cluster, node);
    commit_change(&mut cluster, &request);
    let promotion = MemberChange::Promote { node, replaces: NodeId(0) };
    assert_eq!(change(&mut cluster, &promotion), Err(MembershipError::Unreachable(node)));
    // The learner responds to heartbeats but has acknowledged no entries.
    let heartbeat = Heartbeat {
        cell: CELL,
        kind: HeartbeatKind::Response,
        term: cluster.raft(leader.0).term(),
        round: RoundId(0),
        committed: LogIndex(0),
        leader_commit: LogIndex(0),
        is_low_on_space: false,
        is_receiving: false,
        declines_leadership: false,
        candidacy: Candidacy::NONE,
    };
    cluster.step(leader, |raft, now, fx| raft.on_heartbeat(node, heartbeat, now, fx));
    assert_eq!(change(&mut cluster, &promotion), Err(MembershipError::ProgressUnknown(node)));
}

#[test]
#[should_panic(expected = "a membership that this version cannot decode")]
fn undecodable_membership_halts_before_append() {
    let mut cluster = Cluster::serving(3, 17);
    let (leader, [follower, _]) = cluster.roles();
    let term = cluster.raft(leader.0).term();
    let last = cluster.raft(leader.0).last_index();
    // A membership entry with an unknown format level.
    let rows = [EntryRow { term, payload: &[2, 0, 0x41, 0, 0, 0] }];
    let append = PeerMessage::Append(Append {
        term,
        prev_index: last,
        prev_term: term,
        committed: last,
        entries: Rows::Slice(&rows),
    });
    cluster.deliver(leader, follower, &append);
}

/// Starts node 1, which bootstrapped alone and lost its only snapshot, with `nodes` configured. Returns its
/// halt reason and its warning.
fn messages_after_state_loss(nodes: &[u16]) -> (Option<String>, Option<String>) {
    let members = [MemberIncarnation { node: NodeId(1), incarnation: Incarnation([1; 16]) }];
    let manifest = Manifest { bootstrap_id: BootstrapId([1; 16]), members: Rows::Slice(&members) };
    let mut payload = Vec::new();
    manifest.put(&mut payload);
    let mut restored = Restored::new();
    for (kind, term, index, payload) in [
        (RecordKind::Manifest, 0, 0, &payload[..]),
        (RecordKind::Bootstrapped, 0, 0, &[]),
        (RecordKind::HardState, 3, 0, &[0, 0]),
        (RecordKind::Snapshot, 3, 80, &[]),
        (RecordKind::Entry, 3, 81, b"entry"),
    ] {
        restored.on_record(RecordHead { kind, term: Term(term), index: LogIndex(index) }, payload);
    }
    let config = RaftConfig {
        cell: CELL,
        node: NodeId(1),
        members: nodes.iter().copied().map(NodeId).collect(),
        is_joining: false,
        incarnation: members[0].incarnation,
        bootstrap_id: BootstrapId([1; 16]),
        heartbeat: Span::from_ms(50),
        election_min: Span::from_ms(500),
        election_max: Span::from_ms(1_000),
        seed: 1,
        noop_payload: Vec::new(),
        levels: Levels::RELEASED,
        cache_bytes_max: 0,
        inflight_bytes_max: 0,
        rebalance_delay: Span(0),
        leader_priority: 1,
        round_interval: Span::from_ms(3),
    };
    let mut raft = Raft::new(config, restored, Time(0));
    let mut fx = Effects::new();
    raft.on_tick(Time(10_000_000_000), &mut fx);
    let halted = fx.list().iter().find_map(|effect| match effect {
        Effect::Halt(halt) => Some(halt.reason.clone()),
        _ => None,
    });
    let waiting = fx.list().iter().find_map(|effect| match effect {
        Effect::Report(Report::Rejected { reason, .. }) => Some(reason.clone()),
        _ => None,
    });
    (halted, waiting)
}

#[test]
fn sole_initial_member_without_state_waits_for_configured_peers() {
    let (halted, _) = messages_after_state_loss(&[1]);
    assert!(halted.expect("the node halts").contains("list them in `cluster.members`"));
    let (halted, waiting) = messages_after_state_loss(&[1, 2, 3]);
    assert_eq!(halted, None, "other members may have the state");
    assert!(waiting.expect("the node warns").contains("no leader is reachable"));
}
