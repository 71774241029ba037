//! Tests for the local validation and output of `lockstep members`.

use lockstep_client::admin::{MemberDetailInfo, MembersInfo};
use lockstep_core::MembershipError;
use lockstep_wire::{ClusterId, FeatureLevel, Incarnation, Levels, Lineage, LogIndex, ReplicaRole};

use super::show::{as_json, describe, describe_all};
use super::target::{State, first_cell};
use super::validate::join_error;
use super::*;

pub(crate) fn member(node: u16, is_voter: bool, is_reachable: bool, matched: u64) -> MemberDetailInfo {
    MemberDetailInfo {
        node: NodeId(node),
        incarnation: Incarnation([7; 16]),
        is_voter,
        replaces: NodeId(0),
        peer_address: format!("10.0.0.{node}:7500"),
        client_address: format!("10.0.0.{node}:7400"),
        is_reachable,
        matched: LogIndex(matched),
        levels: Some(Levels::RELEASED),
    }
}

pub(super) fn cell() -> MembersInfo {
    MembersInfo {
        hosted: lockstep_wire::CellSet::all(2),
        cluster: ClusterId([1; 16]),
        node: NodeId(1),
        incarnation: Incarnation([7; 16]),
        peer_address: "10.0.0.1:7500".to_owned(),
        client_address: "10.0.0.1:7400".to_owned(),
        cells: 2,
        leader: NodeId(1),
        leader_address: String::new(),
        last: LogIndex(90),
        is_changing: false,
        node_max: NodeId(3),
        level: FeatureLevel::FIRST,
        levels: Levels::RELEASED,
        members: vec![member(1, true, true, 90), member(2, true, true, 90), member(3, true, false, 40)],
    }
}

fn joining_node(node: u16) -> MembersInfo {
    MembersInfo {
        node: NodeId(node),
        peer_address: format!("10.0.0.{node}:7500"),
        client_address: format!("10.0.0.{node}:7400"),
        members: Vec::new(),
        ..cell()
    }
}

/// A cell as reported by its leader.
pub(crate) fn view(cell: u16, node_max: u16, nodes: &[u16]) -> CellView {
    CellView {
        cell: CellId(cell),
        role: ReplicaRole::Leader,
        stalled: Vec::new(),
        catching_up: Vec::new(),
        access_checksum: 0,
        lineage: Lineage::default(),
        members: MembersInfo {
            node_max: NodeId(node_max),
            members: nodes.iter().map(|node| member(*node, true, true, 90)).collect(),
            ..self::cell()
        },
    }
}

pub(crate) fn survey(cells: impl IntoIterator<Item = CellView>) -> Survey {
    Survey { cells: cells.into_iter().map(CellView::into).collect() }
}

fn find(survey: &Survey, text: &str, preferred: CellSet) -> Result<Listed, String> {
    text.parse::<NodeArg>().unwrap().find(survey, preferred).map_err(|error| error.to_string())
}

pub(crate) fn empty(node: u16) -> Target {
    let MemberDetailInfo { node, incarnation, peer_address, client_address, .. } =
        member(node, false, true, 0);
    let endpoint = client_address.clone();
    let state = State::Empty { nonce: 1 };
    Target { endpoint, node, incarnation, peer_address, client_address, state }
}

pub(crate) fn apply(view: &mut CellView, step: &MembershipChange) {
    let MembersInfo { members, node_max, .. } = &mut view.members;
    match *step {
        MembershipChange::AddLearner { node, .. } => {
            members.push(member(node.0, false, true, 90));
            *node_max = node;
        }
        MembershipChange::Promote { node, replaces } => {
            let member = members.iter_mut().find(|member| member.node == node).unwrap();
            member.is_voter = true;
            member.replaces = replaces;
        }
        MembershipChange::Remove { node } => members.retain(|member| member.node != node),
        MembershipChange::SetAddresses { .. } => panic!("a plan changes no address"),
    }
}

fn remove(node: u16) -> MembershipChange {
    MembershipChange::Remove { node: NodeId(node) }
}

#[test]
fn partial_addition_can_be_removed() {
    let cells = [view(0, 4, &[1, 2, 3, 4]), view(1, 3, &[1, 2, 3]), view(2, 4, &[1, 2, 3])];
    let request = Request::Remove(NodeId(4));
    let plan = Plan::removal(vec![NodeId(4)]);
    assert_eq!(request.check(&cells), Ok(()));
    assert_eq!(cells.each_ref().map(|view| plan.steps(view).unwrap()), [vec![remove(4)], vec![], vec![]]);
    let expected = [
        "node 4 permanently removed",
        "node 4 was never a member; skipped",
        "node 4 is not a member and its id is retired; nothing to do",
    ];
    assert_eq!(cells.each_ref().map(|view| request.describe_result(view)), expected);
    assert!(Request::Remove(NodeId(9)).check(&cells).unwrap_err().contains("node 9 is not a member"));
}

#[test]
fn node_joins_other_cells_only_after_its_home_cell() {
    let targets = [Target { state: State::Formatted(Box::new(joining_node(4))), ..empty(4) }];
    let check = |home: CellView| {
        let other = view(1, 3, &[1, 2, 3]);
        Plan::addition(&targets).check(&survey([home, other.clone()]), &[other])
    };
    assert!(check(view(0, 3, &[1, 2, 3])).unwrap_err().contains("must join cell 0 first; omit --cell"));
    assert_eq!(check(view(0, 4, &[1, 2, 3, 4])), Ok(()));
}

#[test]
fn incompatible_node_is_rejected() {
    let cluster = Cluster { id: cell().cluster, cells: 2, ..Cluster::default() };
    let error_for = |new: &MembersInfo, role| {
        let error = first_cell(&cluster, "db:7400", &new.clone().into()).err();
        error.or_else(|| join_error(&cell(), new, role)).unwrap_or_default()
    };
    assert_eq!(error_for(&joining_node(4), ReplicaRole::Joining), "");
    assert_eq!(error_for(&joining_node(2), ReplicaRole::Follower), "", "adding is idempotent");
    for (new, role, expected) in [
        (MembersInfo { cluster: ClusterId([2; 16]), ..joining_node(4) }, ReplicaRole::Joining, "of cluster"),
        (
            MembersInfo { cells: 1, ..joining_node(4) },
            ReplicaRole::Joining,
            "formatted with 1 cell, but the cluster has 2 cells",
        ),
        (
            MembersInfo { hosted: CellSet(0), ..joining_node(4) },
            ReplicaRole::Joining,
            "removed from all its cells",
        ),
        (joining_node(4), ReplicaRole::Bootstrapping, "is not waiting to join"),
        (
            MembersInfo { peer_address: String::new(), ..joining_node(4) },
            ReplicaRole::Joining,
            "does not advertise a peer address",
        ),
    ] {
        let message = error_for(&new, role);
        assert!(message.contains(expected), "{expected}: {message}");
    }
}

#[test]
fn cells_with_the_same_members_are_shown_together() {
    let mut cells: Vec<CellView> = (0..4).map(|cell| view(cell, 3, &[1, 2, 3])).collect();
    for view in &mut cells[2..3] {
        view.members.node = NodeId(2);
        view.members.leader = NodeId(2);
        view.members.members[2].matched = LogIndex(88);
    }
    cells[3].members.members.pop();
    let expected = "cells 0 to 2
  node 1  voter    10.0.0.1:7400  peer 10.0.0.1:7500  leader of cells 0 and 1; up to date
  node 2  voter    10.0.0.2:7400  peer 10.0.0.2:7500  leader of cell 2; up to date
  node 3  voter    10.0.0.3:7400  peer 10.0.0.3:7500  up to date in cells 0 and 1; 2 entries behind in cell 2

cell 3: leader node 1
  node 1  voter    10.0.0.1:7400  peer 10.0.0.1:7500  up to date
  node 2  voter    10.0.0.2:7400  peer 10.0.0.2:7500  up to date
";
    assert_eq!(describe_all(&cells), expected);
}

#[test]
fn invalid_change_is_detected_locally() {
    let move_to = |client: &str| MembershipChange::SetAddresses {
        node: NodeId(3),
        peer_address: "10.0.0.3:7500".to_owned(),
        client_address: client.to_owned(),
    };
    let taken = MembershipError::AddressTaken { node: NodeId(3), by: NodeId(2) };
    assert_eq!(validate_change(&view(0, 3, &[1, 2, 3]), &move_to("10.0.0.2:7400")), Err(taken));
    assert_eq!(validate_change(&view(0, 3, &[1, 2, 3]), &move_to("10.0.0.9:7400")), Ok(()));
}

#[test]
fn leader_removal_is_validated_before_transfer() {
    let mut view = CellView { members: cell(), ..view(0, 3, &[]) };
    assert_eq!(validate_change(&view, &remove(2)), Ok(()), "the leader checks reachability");
    let no_quorum = MembershipError::NoMajority { reachable: 1, voters: 2 };
    assert_eq!(validate_change(&view, &remove(1)), Err(no_quorum));
    view.members.members.truncate(1);
    assert_eq!(validate_change(&view, &remove(1)), Err(MembershipError::LastVoter(NodeId(1))));
}

#[test]
fn members_are_shown_with_lag() {
    let members = MembersInfo {
        hosted: lockstep_wire::CellSet::all(2),
        level: FeatureLevel::FIRST,
        levels: Levels::RELEASED,
        cluster: ClusterId::default(),
        node: NodeId(1),
        incarnation: Incarnation([7; 16]),
        peer_address: String::new(),
        client_address: String::new(),
        cells: 4,
        leader: NodeId(1),
        leader_address: String::new(),
        last: LogIndex(90),
        is_changing: true,
        node_max: NodeId(6),
        members: vec![member(1, true, true, 90), member(2, true, false, 40), member(6, false, true, 50)],
    };
    let expected = "cell 3: leader node 1
  node 1  voter    10.0.0.1:7400  peer 10.0.0.1:7500  up to date
  node 2  voter    10.0.0.2:7400  peer 10.0.0.2:7500  unreachable
  node 6  learner  10.0.0.6:7400  peer 10.0.0.6:7500  40 entries behind
  membership change in progress
";
    let mut view = CellView {
        cell: CellId(3),
        members,
        role: ReplicaRole::Leader,
        stalled: Vec::new(),
        catching_up: Vec::new(),
        access_checksum: 0,
        lineage: Lineage::default(),
    };
    assert_eq!(describe(&view), expected);
    assert_eq!(as_json(&view)["members"][2]["lag"], "40");
    view.members.members[2].matched = LogIndex(89);
    assert!(describe(&view).contains("peer 10.0.0.6:7500  1 entry behind\n"));
    view.members.leader = NodeId(2);
    assert!(describe(&view).contains("node 6  learner  10.0.0.6:7400  peer 10.0.0.6:7500  connected\n"));
    assert!(
        describe(&view)
            .contains("node 2  voter    10.0.0.2:7400  peer 10.0.0.2:7500  disconnected or rejected\n")
    );
}

#[test]
fn not_bootstrapped_cell_is_reported() {
    let members = MembersInfo { leader: NodeId(0), members: Vec::new(), ..cell() };
    let not_bootstrapped = CellView {
        cell: CellId(0),
        members,
        role: ReplicaRole::Bootstrapping,
        stalled: Vec::new(),
        catching_up: Vec::new(),
        access_checksum: 0,
        lineage: Lineage::default(),
    };
    assert_eq!(
        describe(&not_bootstrapped),
        "cell 0: not bootstrapped according to node 1; run `lockstep status` to query all members\n"
    );
    assert_eq!(as_json(&not_bootstrapped)["bootstrapping"], true);
    let joining = CellView { role: ReplicaRole::Joining, ..not_bootstrapped };
    assert!(describe(&joining).ends_with("  no members: this node is waiting to join\n"));
}

#[test]
fn add_reports_the_role() {
    let learner = "node 4 added as a learner; run `lockstep members promote 4` to make it a voter";
    let before = view(0, 3, &[1, 2, 3]);
    assert_eq!(Request::Add([empty(4)]).describe_result(&before), learner);
    assert_eq!(Request::Add([empty(3)]).describe_result(&before), "node 3 is already a voter");
}

#[test]
fn move_requires_routable_address() {
    for text in ["0.0.0.0:7400", "[::]:7400", "10.0.0.1:0"] {
        assert!(parse_address(text).is_err(), "{text}");
    }
    for text in ["no such host:7400", "host", ":7400", ""] {
        assert!(parse_address(text).is_err(), "{text}");
    }
    assert_eq!(parse_address("lock-1.example:7400").as_deref(), Ok("lock-1.example:7400"));
}

#[test]
fn stalled_voter_is_shown_and_does_not_count_towards_quorum() {
    for stalled in [1, 2] {
        let view = CellView { stalled: vec![NodeId(stalled)], ..view(0, 3, &[1, 2, 3]) };
        for node in 1..=3 {
            assert_eq!(validate_change(&view, &remove(node)).is_ok(), node == stalled);
        }
        assert!(describe(&view).contains(&format!("10.0.0.{stalled}:7500  stalled")));
        assert_eq!(as_json(&view)["members"][1]["stalled"], stalled == 2);
    }
}

#[test]
fn replace_does_not_offer_cell_option() {
    for (action, is_offered) in [("replace", false), ("remove", true)] {
        let command = MembersArgs::augment_args(clap::Command::new("members"));
        let help = command.try_get_matches_from(["members", action, "--help"]).unwrap_err().to_string();
        assert_eq!(help.contains("--cell"), is_offered, "{help}");
    }
}

#[test]
fn node_names_are_shown_and_accepted() {
    let mut cells = [view(0, 4, &[1, 2, 3]), view(1, 4, &[1, 2, 4])];
    for view in &mut cells {
        view.members.members[1].client_address = "db-1.example.com:7400".to_owned();
        view.members.members[2].client_address = "db-2.example.com:7400".to_owned();
    }
    assert!(describe(&cells[0]).contains("  node 2 (db-1)  voter"), "{}", describe(&cells[0]));
    assert_eq!(as_json(&cells[0])["members"][1]["name"], "db-1");
    let survey = survey(cells);
    let resolve = |text: &str| find(&survey, text, CellSet::ALL).map(|listed| listed.node);
    for (text, node) in [("db-1", 2), ("db-1.example.com", 2), ("10.0.0.1:7400", 1), ("10", 10)] {
        assert_eq!(resolve(text), Ok(NodeId(node)));
    }
    assert!(resolve("db").unwrap_err().contains("no member has that name"));
    assert!(resolve("db-2").unwrap_err().contains("nodes 3 and 4 both have that name"));
}

/// Cell 0 is on nodes 1 and 4, and cell 1 on node 5 and another node 4.
pub(crate) fn groups_with_one_id() -> [CellView; 2] {
    let mut cells = [view(0, 4, &[1, 4]), view(1, 5, &[4, 5])];
    cells[1].members.members[0] =
        MemberDetailInfo { node: NodeId(4), incarnation: Incarnation([8; 16]), ..member(9, true, true, 90) };
    cells
}

#[test]
fn id_of_two_groups_needs_an_address_or_a_cell() {
    let mut cells = groups_with_one_id();
    cells[1].members.leader = NodeId(0);
    let survey = survey(cells);
    let second = CellSet::of(CellId(1));
    assert!(find(&survey, "4", CellSet::ALL).unwrap_err().contains("both have the id 4"));
    let expected = Ok(Listed { node: NodeId(4), cells: second });
    assert_eq!(find(&survey, "10.0.0.9:7400", CellSet::ALL), expected);
    assert_eq!(find(&survey, "4", second), expected);
    assert_eq!((survey.group_of(second), survey.only_group()), (second, None));
}

#[test]
fn contacts_include_every_group_and_then_the_lowest_ids() {
    let groups = (0..8).map(|group| view(group, 40, &Vec::from_iter(group * 5 + 1..=group * 5 + 5)).members);
    let mut groups: Vec<MembersInfo> = groups.collect();
    groups[7].members[0].is_reachable = false;
    let contacts = survey::contacts(groups.iter(), |address| address == "10.0.0.2:7500");
    let nodes: Vec<u16> = contacts.iter().map(|member| member.node.0).collect();
    assert_eq!(nodes, [1, 3, 4, 5, 6, 7, 8, 9, 11, 16, 21, 26, 31, 37]);
}
