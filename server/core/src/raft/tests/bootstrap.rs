//! Tests of bootstrap and the cell handshake.

use expect_test::expect;
use lockstep_wire::peer::{
    CellHello, Manifest, MemberIncarnation, PeerMessage, PeerRejection, VoteKind, kind,
};
use lockstep_wire::reply::DETAIL_BYTES_MAX;
use lockstep_wire::{BootstrapId, CellId, Levels, LogIndex, NodeId, ReplicaRole, Rows, Term};

use super::cluster::{Cluster, ELECTION_MIN};
use crate::Span;
use crate::raft::bootstrap::{members_hash, rejection_message};

#[test]
fn coordinator_bootstraps_once_all_members_connect() {
    let mut cluster = Cluster::new(3, 1);
    cluster.begin_trace();
    cluster.start(NodeId(1));
    cluster.start(NodeId(2));
    cluster.run_for(Span::from_ms(5));
    cluster.note("3 starts");
    cluster.start(NodeId(3));
    cluster.run_for(Span::from_ms(5));
    expect![[r#"
        0.2    2>1  hello
        0.2    1>2  hello
        5.0    -- 3 starts
        5.2    3>1  hello
        5.2    1>3  hello
        5.2    3>2  hello
        5.2    2>3  hello
        5.4    1    log 1: manifest
        5.5    1>2  manifest of 3
        5.5    1>3  manifest of 3
        5.7    2    log 1: manifest
        5.7    3    log 1: manifest
        5.8    2>1  manifest stored
        5.8    3>1  manifest stored
        6.0    1    log 2: bootstrapped
        6.1    1    bootstrapped
        6.1    1>2  bootstrapped
        6.1    1>3  bootstrapped
        6.1    1>2  vote? PreVote term 1 log 0@0
        6.1    1>3  vote? PreVote term 1 log 0@0
        6.3    2    bootstrapped
        6.3    2    log 2: bootstrapped
        6.3    3    bootstrapped
        6.3    3    log 2: bootstrapped
        6.3    2>1  vote yes PreVote term 1
        6.3    3>1  vote yes PreVote term 1
        6.5    1    log 3: term 1 vote 1
        6.6    1>2  vote? Vote term 1 log 0@0
        6.6    1>3  vote? Vote term 1 log 0@0
        6.8    2    log 3: term 1 vote 1
        6.8    3    log 3: term 1 vote 1
        6.9    2>1  vote yes Vote term 1
        6.9    3>1  vote yes Vote term 1
        7.1    1    elected in term 1
        7.1    1    log 4: entry 1@1 no-op
        7.1    1>2  append term 1 after 0@0: 1..1, committed 0
        7.1    1>3  append term 1 after 0@0: 1..1, committed 0
        7.3    2    follows 1
        7.3    3    follows 1
        7.3    2    log 4: entry 1@1 no-op
        7.3    3    log 4: entry 1@1 no-op
        7.4    2>1  durable through 1 term 1
        7.4    3>1  durable through 1 term 1
        7.6    1    serves in term 1
    "#]]
    .assert_eq(&cluster.end_trace());
}

#[test]
fn single_member_bootstraps_and_serves() {
    let mut cluster = Cluster::new(1, 1);
    cluster.begin_trace();
    cluster.start(NodeId(1));
    cluster.run_for(Span::from_ms(5));
    cluster.note("propose, then crash before a second proposal is durable");
    cluster.propose(NodeId(1), b"x");
    cluster.run_for(Span::from_ms(1));
    cluster.propose(NodeId(1), b"y");
    cluster.crash(NodeId(1));
    cluster.start(NodeId(1));
    cluster.run_for(Span::from_ms(5));
    expect![[r#"
        0.0    1    log 1: manifest
        0.1    1    log 2: bootstrapped
        0.2    1    bootstrapped
        0.2    1    log 3: term 1 vote 1
        0.3    1    elected in term 1
        0.3    1    log 4: entry 1@1 no-op
        0.4    1    serves in term 1
        5.0    -- propose, then crash before a second proposal is durable
        5.0    1    log 5: entry 2@1 x
        6.0    1    log 6: entry 3@1 y
        6.0    1    log 1: term 2 vote 1
        6.1    1    elected in term 2
        6.1    1    log 2: entry 3@2 no-op
        6.2    1    serves in term 2
    "#]]
    .assert_eq(&cluster.end_trace());
    assert_eq!(cluster.member(1).applied, 3, "two no-op entries and x");
}

#[test]
fn restart_does_not_repeat_bootstrap() {
    let mut cluster = Cluster::serving(3, 2);
    for node in cluster.nodes() {
        cluster.crash(node);
    }
    cluster.run_for(Span::from_ms(10));
    cluster.begin_trace();
    cluster.start_all();
    cluster.run_until_serving(Span::from_ms(400));
    let trace = cluster.end_trace();
    assert!(!trace.contains("manifest") && trace.contains("hello bootstrapped"), "{trace}");
}

#[test]
fn member_reconfirms_manifest_after_crash() {
    let mut cluster = Cluster::new(3, 3);
    cluster.start_all();
    cluster.member(3).disk_delay = Span::from_ms(20);
    cluster.run_for(Span::from_ms(25));
    assert!(
        cluster.raft(2).replica_role() == ReplicaRole::Bootstrapping || cluster.raft(2).leader().is_some()
    );
    cluster.crash(NodeId(3));
    cluster.crash(NodeId(2));
    cluster.run_for(Span::from_ms(10));
    cluster.start(NodeId(2));
    cluster.start(NodeId(3));
    cluster.run_until_serving(Span::from_ms(3_000));
}

#[test]
fn bootstrap_survives_a_crash_at_any_point() {
    for crashed in 1..=3 {
        for at in 0..30 {
            let mut cluster = Cluster::new(3, at);
            cluster.start_all();
            cluster.run_for(Span(at * 50_000));
            cluster.crash(NodeId(crashed));
            cluster.run_for(Span::from_ms(3));
            cluster.start(NodeId(crashed));
            cluster.run_until_serving(Span::from_ms(5_000));
            assert!(cluster.members.iter().all(|member| member.reports.is_empty()));
        }
    }
}

#[test]
fn wiped_member_is_rejected_and_never_votes() {
    let mut cluster = Cluster::serving(3, 4);
    let (leader, [_, wiped]) = cluster.roles();
    cluster.wipe(wiped);
    cluster.run_for(Span::from_ms(10));
    cluster.begin_trace();
    cluster.start(wiped);
    cluster.run_for(Span::from_ms(20));
    expect![[r#"
        72.8   3>1  hello
        72.8   1>3  hello bootstrapped
        72.8   3>2  hello
        72.8   2>3  hello bootstrapped
        73.0   1>3  rejected IncarnationMismatch
        73.0   1    reports: cell 7: node 3 is running with a different data directory than the member with that id and may not vote. Run `lockstep health`, and see docs/ops/runbook.md
        73.0   2>3  rejected IncarnationMismatch
        73.0   2    reports: cell 7: node 3 is running with a different data directory than the member with that id and may not vote. Run `lockstep health`, and see docs/ops/runbook.md
        73.2   3    reports: rejected by node 1: cell 7: node 3 is running with a different data directory than the member with that id and may not vote. Run `lockstep health`, and see docs/ops/runbook.md
        73.2   3    reports: rejected by node 2: cell 7: node 3 is running with a different data directory than the member with that id and may not vote. Run `lockstep health`, and see docs/ops/runbook.md
    "#]].assert_eq(&cluster.end_trace());

    cluster.note("the wiped member does not count towards a majority");
    cluster.crash(leader);
    cluster.run_for(Span::from_ms(10_000));
    assert_eq!(cluster.serving_leader(), None);
    assert_eq!(cluster.raft(wiped.0).term(), Term(0));
    assert_eq!(cluster.raft(wiped.0).last_index(), LogIndex(0));
}

#[test]
fn wipe_during_bootstrap_is_reported() {
    let mut cluster = Cluster::new(3, 5);
    cluster.start_all();
    cluster.member(3).disk_delay = Span::from_ms(20);
    cluster.run_for(Span::from_ms(10));
    cluster.wipe(NodeId(3));
    cluster.run_for(Span::from_ms(1));
    cluster.start(NodeId(3));
    cluster.run_for(Span::from_ms(30_000));
    assert_eq!(cluster.serving_leader(), None);
    let incarnation = cluster.member(3).incarnation;
    assert_eq!(
        cluster.raft(1).incarnation_conflict(NodeId(3), incarnation),
        Some(PeerRejection::NotBootstrapped)
    );
    assert_eq!(
        cluster.raft(2).incarnation_conflict(NodeId(3), incarnation),
        Some(PeerRejection::IncarnationMismatch)
    );
    let reports: Vec<String> = cluster.member(1).reports.iter().cloned().collect();
    expect!["cell 7 is not bootstrapped: node 3 was reformatted during bootstrap. No write was acknowledged. If no other cell on these nodes is bootstrapped, empty all members and rerun `lockstep init`"].assert_eq(&reports.join("\n"));
    let reports: Vec<String> = cluster.member(3).reports.iter().cloned().collect();
    expect![[r#"
        cell 7 is not bootstrapped on this node: waiting for node 1 to connect and store the manifest. If it is running, check its log; it may be rejecting this node for having a different data directory
        rejected by node 1: cell 7 is not bootstrapped: node 3 was reformatted during bootstrap. No write was acknowledged. If no other cell on these nodes is bootstrapped, empty all members and rerun `lockstep init`
        rejected by node 2: cell 7: node 3 is running with a different data directory than the member with that id and may not vote. Run `lockstep health`, and see docs/ops/runbook.md"#]].assert_eq(&reports.join("\n"));
}

#[test]
fn pending_bootstrap_reports_missing_members() {
    let mut cluster = Cluster::new(3, 6);
    cluster.start(NodeId(1));
    cluster.start(NodeId(3));
    cluster.run_for(Span::from_ms(15_000));
    let reports: Vec<String> = cluster.member(1).reports.iter().cloned().collect();
    expect!["cell 7 is not bootstrapped on this node: waiting for node 2 to connect and store the manifest. If it is running, check its log; it may be rejecting this node for having a different data directory"].assert_eq(&reports.join("\n"));
    assert_eq!(cluster.raft(1).replica_role(), ReplicaRole::Bootstrapping);
    let names_node_2 = |report: &String| report.contains("waiting for node 2 to connect");
    assert!(cluster.member(3).reports.iter().any(names_node_2), "node 3 must also report node 2 as missing");
    for (node, other) in [(1, 3), (3, 1)] {
        let raft = cluster.raft(node);
        assert!(raft.is_reachable(NodeId(other), cluster.now) && !raft.is_reachable(NodeId(2), cluster.now));
    }
}

#[test]
fn initial_member_with_join_flag_reports_misconfiguration() {
    for misconfigured in 1..=3 {
        let mut cluster = Cluster::new(3, 6);
        cluster.misconfigured.insert(NodeId(misconfigured));
        cluster.start_all();
        cluster.run_for(Span::from_ms(15_000));
        assert!(cluster.nodes().iter().all(|node| !cluster.raft(node.0).is_bootstrapped()));
        for node in cluster.nodes() {
            let reports = &cluster.member(node.0).reports;
            let has_report = |text: &str| reports.iter().any(|report| report.contains(text));
            assert!(!has_report("may not vote"), "{reports:?}");
            let expected = match node.0 {
                node if node == misconfigured => "this node is joining".to_owned(),
                1 => format!("waiting for node {misconfigured} "),
                _ => "waiting for node 1 ".to_owned(),
            };
            assert!(has_report(&expected), "{reports:?}");
        }
        cluster.crash(NodeId(misconfigured));
        cluster.misconfigured.clear();
        cluster.start(NodeId(misconfigured));
        cluster.run_until_serving(Span::from_ms(3_000));
    }
}

#[test]
fn joining_node_does_not_count_towards_bootstrap() {
    let mut cluster = Cluster::new(3, 11);
    cluster.start_all();
    cluster.member(3).disk_delay = Span::from_ms(20);
    cluster.run_for(Span::from_ms(1));
    let early = cluster.add_node();
    cluster.run_for(Span::from_ms(15));
    assert!(
        cluster.nodes().iter().all(|node| !cluster.raft(node.0).is_bootstrapped()),
        "node 3 has stored nothing"
    );
    cluster.run_until_serving(Span::from_ms(100));
    assert!([1, 2, 3].iter().all(|node| cluster.raft(*node).is_bootstrapped()));
    cluster.run_for(Span::from_ms(2_000));
    assert!(cluster.raft(early.0).is_bootstrapped(), "the joining node has the manifest");
}

#[test]
fn joining_node_gets_manifest_regardless_of_timing() {
    for (count, disk_delay_ms) in [(1, 5), (1, 20), (3, 5), (3, 20)] {
        for joined_at_ms in 0..45 {
            let mut cluster = Cluster::new(count, joined_at_ms);
            cluster.start_all();
            for node in 1..=count {
                cluster.member(node).disk_delay = Span::from_ms(disk_delay_ms);
            }
            cluster.run_for(Span::from_ms(joined_at_ms));
            let joiner = cluster.add_node();
            cluster.run_until_serving(Span::from_ms(3_000));
            cluster.run_for(Span::from_ms(1_500));
            let context =
                format!("{count} members, disk delay {disk_delay_ms} ms, joined after {joined_at_ms} ms");
            assert!(cluster.raft(joiner.0).is_bootstrapped(), "{context}");
        }
    }
}

#[test]
fn guests_do_not_evict_configured_peers() {
    let mut cluster = Cluster::new(3, 10);
    let early = cluster.add_node();
    for unknown in 100..140 {
        cluster.step(early, |raft, now, fx| raft.on_link_up(NodeId(unknown), ELECTION_MIN, now, fx));
    }
    for node in [1, 2, 3].map(NodeId) {
        assert!(cluster.raft(early.0).peers().any(|peer| peer == node), "node {node} must remain a peer");
        cluster.start(node);
    }
    cluster.run_until_serving(Span::from_ms(5_000));
    cluster.run_for(Span::from_ms(2_000));
    assert!(cluster.raft(early.0).is_bootstrapped(), "the joining node has the manifest");
}

#[test]
fn rejection_messages_fit_in_hello_reply() {
    use PeerRejection::{
        BootstrapMismatch, IncarnationMismatch, InitialStateMismatch, MembersMismatch, NotBootstrapped,
        NotMember,
    };
    for reason in [
        IncarnationMismatch,
        MembersMismatch,
        BootstrapMismatch,
        NotBootstrapped,
        NotMember,
        InitialStateMismatch,
    ] {
        let message = rejection_message(CellId(u16::MAX), NodeId(u16::MAX), reason);
        assert!(message.len() <= DETAIL_BYTES_MAX, "{reason:?}: {} bytes", message.len());
    }
}

#[test]
fn second_manifest_is_rejected() {
    let mut cluster = Cluster::serving(3, 7);
    let members: Vec<MemberIncarnation> = cluster
        .members
        .iter()
        .map(|member| MemberIncarnation { node: member.node, incarnation: member.incarnation })
        .collect();
    let second = Manifest { bootstrap_id: BootstrapId([9; 16]), members: Rows::Slice(&members) };
    cluster.begin_trace();
    cluster.deliver(NodeId(1), NodeId(2), &PeerMessage::Manifest(second));
    let trace = cluster.end_trace();
    assert!(trace.contains("2>1  rejected BootstrapMismatch") && !trace.contains("log"), "{trace}");
}

#[test]
fn messages_without_handshake_are_ignored() {
    let mut cluster = Cluster::serving(3, 8);
    let (_, [follower, _]) = cluster.roles();
    let vote = PeerMessage::Vote {
        vote_kind: VoteKind::Transfer,
        term: Term(99),
        last_index: LogIndex(99),
        last_term: Term(98),
    };
    cluster.disconnect(NodeId(1), follower, false);
    cluster.run_for(Span::from_ms(1));
    cluster.begin_trace();
    for unknown in [NodeId(1), NodeId(77)] {
        cluster.deliver(unknown, follower, &vote);
        assert!(!cluster.raft(follower.0).accepts(unknown));
    }
    assert_eq!(cluster.end_trace(), "");
    assert_eq!(cluster.raft(follower.0).term(), Term(1));
}

#[test]
fn different_member_list_is_rejected() {
    let mut cluster = Cluster::new(3, 9);
    cluster.start(NodeId(1));
    let hello = CellHello {
        incarnation: cluster.members[2].incarnation,
        members_hash: 1,
        bootstrap_id: None,
        is_bootstrapped: false,
        levels: Levels::RELEASED,
    };
    cluster.begin_trace();
    cluster.deliver(NodeId(3), NodeId(1), &PeerMessage::CellHello(hello));
    assert!(cluster.end_trace().contains("1>3  rejected MembersMismatch"));
    assert!(!cluster.raft(1).accepts(NodeId(3)));
    // After bootstrap, the configured member list no longer matters.
    let mut cluster = Cluster::serving(3, 9);
    cluster.step(NodeId(1), |raft, now, fx| {
        let hello = CellHello { bootstrap_id: raft.bootstrap.id(), is_bootstrapped: true, ..hello };
        raft.on_message(NodeId(3), &PeerMessage::CellHello(hello), now, fx);
    });
    assert!(cluster.raft(1).accepts(NodeId(3)));
}

#[test]
fn handshake_recovers_from_stale_hello() {
    let mut cluster = Cluster::serving(3, 12);
    let early = CellHello {
        incarnation: cluster.member(2).incarnation,
        members_hash: members_hash(&cluster.nodes()),
        bootstrap_id: None,
        is_bootstrapped: false,
        levels: Levels::RELEASED,
    };
    cluster.step(NodeId(3), |raft, now, fx| raft.on_hello(NodeId(2), &early, now, fx));
    assert!(cluster.raft(3).accepts(NodeId(2)), "a newer hello was already accepted");
    cluster.disconnect(NodeId(2), NodeId(3), false);
    cluster.run_for(Span::from_ms(1));
    cluster.muted.insert((NodeId(2), kind::CELL_HELLO));
    cluster.connect(NodeId(2), NodeId(3));
    cluster.run_for(Span::from_ms(1));
    cluster.step(NodeId(3), |raft, now, fx| raft.on_hello(NodeId(2), &early, now, fx));
    assert!(!cluster.raft(3).accepts(NodeId(2)), "the peer may have lost its manifest");
    cluster.muted.clear();
    cluster.run_for(Span::from_ms(2_000));
    assert!(cluster.raft(3).accepts(NodeId(2)));
}
