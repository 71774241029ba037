//! Tests of elections and leadership transfer under crashes, partitions and hung disks.

use expect_test::expect;
use lockstep_wire::peer::{Candidacy, Heartbeat, HeartbeatKind, PeerMessage, VoteKind, kind};
use lockstep_wire::{CellId, LogIndex, NodeId, ReplicaRole, RoundId, Term};

use super::cluster::{Cluster, ELECTION_MAX, ELECTION_MIN, SECOND};
use crate::raft::Urgency;
use crate::{Span, Time};

#[test]
fn crashed_leader_is_replaced_within_milliseconds() {
    let mut cluster = Cluster::serving(5, 2);
    let leader = cluster.leader();
    let crashed_at = cluster.now;
    cluster.begin_trace();
    cluster.crash(leader);
    cluster.run_until_replaced(leader, SECOND);
    expect![[r#"
        63.8   3>2  vote? PreVote term 2 log 1@1
        63.8   3>4  vote? PreVote term 2 log 1@1
        63.8   3>5  vote? PreVote term 2 log 1@1
        64.0   2>3  vote yes PreVote term 2
        64.0   4>3  vote yes PreVote term 2
        64.0   5>3  vote yes PreVote term 2
        64.2   3    log 5: term 2 vote 3
        64.3   3>2  vote? Vote term 2 log 1@1
        64.3   3>4  vote? Vote term 2 log 1@1
        64.3   3>5  vote? Vote term 2 log 1@1
        64.5   2    log 5: term 2 vote 3
        64.5   4    log 5: term 2 vote 3
        64.5   5    log 5: term 2 vote 3
        64.6   2>3  vote yes Vote term 2
        64.6   4>3  vote yes Vote term 2
        64.6   5>3  vote yes Vote term 2
        64.8   3    elected in term 2
        64.8   3    log 6: entry 2@2 no-op
        64.8   3>2  append term 2 after 1@1: 2..2, committed 1
        64.8   3>4  append term 2 after 1@1: 2..2, committed 1
        64.8   3>5  append term 2 after 1@1: 2..2, committed 1
        65.0   2    follows 3
        65.0   4    follows 3
        65.0   5    follows 3
        65.0   2    log 6: entry 2@2 no-op
        65.0   4    log 6: entry 2@2 no-op
        65.0   5    log 6: entry 2@2 no-op
        65.1   2>3  durable through 2 term 2
        65.1   4>3  durable through 2 term 2
        65.1   5>3  durable through 2 term 2
        65.3   3    serves in term 2
    "#]]
    .assert_eq(&cluster.end_trace());
    assert!(cluster.now.since(crashed_at) < Span::from_ms(20));
}

#[test]
fn failover_is_fast_in_any_detection_order() {
    for seed in 0..200 {
        let mut cluster = Cluster::serving(5, seed);
        let leader = cluster.leader();
        let crashed_at = cluster.now;
        // The links of a process break at slightly different times.
        cluster.members[usize::from(leader.0) - 1].raft = None;
        for peer in cluster.nodes() {
            let pause = Span(cluster.rng.below(3_000_000));
            cluster.disconnect(leader, peer, true);
            cluster.run_for(pause);
        }
        cluster.run_until_serving(SECOND);
        assert!(cluster.now.since(crashed_at) < Span::from_ms(100), "seed {seed}: {:?}", cluster.now);
    }
}

#[test]
fn failover_is_fast_with_slow_disks() {
    for seed in 0..500 {
        let mut cluster = Cluster::serving(5, seed);
        let leader = cluster.leader();
        cluster.faults.duplicate = 1;
        for node in cluster.nodes() {
            let slow = Span(cluster.rng.below(20_000_000));
            cluster.member(node.0).disk_delay = slow;
        }
        let crashed_at = cluster.now;
        cluster.crash(leader);
        cluster.run_until_serving(SECOND);
        let elapsed = cluster.now.since(crashed_at);
        assert!(elapsed < Span::from_ms(150), "seed {seed}: {elapsed}");
    }
}

#[test]
fn silent_leader_is_replaced_just_after_the_minimum_timeout() {
    for seed in 0..200 {
        let mut cluster = Cluster::serving(5, seed);
        let leader = cluster.leader();
        // The followers' last contacts and logs differ.
        for peer in cluster.nodes() {
            cluster.propose(leader, b"x");
            let pause = Span(cluster.rng.below(10_000_000));
            cluster.run_for(pause);
            cluster.cut.extend([(leader, peer), (peer, leader)]);
        }
        cluster.run_until_replaced(leader, Span::from_ms(ELECTION_MIN.ms() + 30));
    }
}

#[test]
fn simultaneous_timeouts_do_not_split_the_vote() {
    for (nodes, seed) in [3, 5].into_iter().flat_map(|nodes| (0..100).map(move |seed| (nodes, seed))) {
        let mut cluster = Cluster::serving(nodes, seed);
        let leader = cluster.leader();
        cluster.isolate(leader);
        let at = cluster.now + Span::from_ms(600);
        cluster.run_for(Span::from_ms(1));
        for member in cluster.members.iter_mut().filter(|member| member.node != leader) {
            member.raft.as_mut().unwrap().election_timer.arm_at(at + Span(cluster.rng.below(150_000)));
        }
        cluster.run_until_replaced(leader, Span::from_ms(610));
    }
}

#[test]
fn leader_that_restarts_at_once_does_not_block_the_cell() {
    let mut cluster = Cluster::serving(3, 3);
    let leader = cluster.leader();
    cluster.crash(leader);
    cluster.start(leader);
    cluster.run_until_serving(Span::from_ms(300));
}

#[test]
fn isolated_leader_is_always_replaced() {
    for seed in lockstep_cases::seeds(3_000) {
        let mut cluster = Cluster::serving(3, seed);
        let leader = cluster.leader();
        cluster.isolate(leader);
        // Both followers time out at almost the same time.
        let at = cluster.now + Span::from_ms(600);
        for member in cluster.members.iter_mut().filter(|member| member.node != leader) {
            let offset = Span(cluster.rng.below(500_000));
            member.raft.as_mut().unwrap().election_timer.arm_at(at + offset);
        }
        cluster.run_until_replaced(leader, Span::from_ms(10_000));
    }
}

#[test]
fn flapping_member_changes_neither_leader_nor_term() {
    for (peers, has_load) in [("all", true), ("all", false), ("leader", true), ("leader", false)] {
        let mut cluster = Cluster::serving(3, 4);
        let leader = cluster.leader();
        let term = cluster.raft(leader.0).term();
        let flapping = NodeId(if leader.0 == 3 { 2 } else { 3 });
        let mut others = cluster.nodes();
        others.retain(|node| *node != flapping && (peers == "all" || *node == leader));
        for round in 0u64..200 {
            for peer in &others {
                cluster.disconnect(flapping, *peer, round % 2 == 0);
            }
            for _ in 0..5 {
                if has_load {
                    cluster.propose(leader, b"work");
                }
                cluster.run_for(Span::from_ms(100 + 30 * (round % 7)));
            }
            for peer in &others {
                cluster.connect(flapping, *peer);
            }
            cluster.run_for(Span::from_ms(100 + 40 * (round % 20)));
        }
        assert_eq!(cluster.serving_leader(), Some(leader), "{peers} {has_load}");
        assert!(cluster.nodes().iter().all(|node| cluster.raft(node.0).term() == term));
        assert_eq!(cluster.oracle.leaders.len(), 1);
    }
}

#[test]
fn partitioned_follower_cannot_disrupt_leader() {
    // The link stays up but drops packets in one direction for longer than any timeout.
    let mut cluster = Cluster::serving(3, 14);
    let (leader, [_, cut_off]) = cluster.roles();
    cluster.cut.insert((leader, cut_off));
    cluster.run_for(Span::from_ms(20_000));
    assert_eq!(cluster.raft(cut_off.0).replica_role(), ReplicaRole::PreCandidate);
    cluster.cut.clear();
    cluster.run_for(SECOND);
    assert_eq!(cluster.serving_leader(), Some(leader));
    assert_eq!(cluster.raft(cut_off.0).leader(), Some(leader));
    assert_eq!(cluster.oracle.leaders.len(), 1);
}

#[test]
fn leader_without_a_majority_steps_down() {
    let mut cluster = Cluster::serving(3, 5);
    let leader = cluster.leader();
    cluster.isolate(leader);
    cluster.run_for(Span::from_ms(900));
    assert!(cluster.raft(leader.0).is_leader());
    cluster.run_for(Span::from_ms(200));
    assert!(!cluster.raft(leader.0).is_leader());
    assert!(!cluster.raft(leader.0).has_quorum_contact(cluster.now));
}

#[test]
fn leader_that_cannot_send_is_replaced() {
    let mut cluster = Cluster::serving(3, 6);
    let leader = cluster.leader();
    for peer in cluster.nodes() {
        cluster.cut.insert((leader, peer));
    }
    cluster.run_until_replaced(leader, Span::from_ms(5_000));
}

#[test]
fn vote_is_durable_before_it_is_sent() {
    // Crash at every point between vote request and reply. The oracle detects double votes.
    for after in 0..60u64 {
        let mut cluster = Cluster::serving(3, after);
        let (leader, followers) = cluster.roles::<2>();
        cluster.isolate(leader);
        cluster.member(followers[1].0).disk_delay = Span::from_ms(1);
        let term = cluster.raft(followers[0].0).term();
        cluster.members[usize::from(followers[0].0) - 1]
            .raft
            .as_mut()
            .unwrap()
            .election_timer
            .arm_at(cluster.now + Span::from_ms(700));
        cluster.members[usize::from(followers[1].0) - 1]
            .raft
            .as_mut()
            .unwrap()
            .election_timer
            .arm_at(Time::NEVER);
        cluster.run_until(Span::from_ms(3_000), "no candidate", |cluster| {
            cluster.raft(followers[0].0).term() > term
        });
        cluster.run_for(Span(after * 50_000));
        cluster.crash(followers[1]);
        cluster.run_for(Span::from_ms(5));
        cluster.cut.clear();
        cluster.start(followers[1]);
        cluster.run_for(Span::from_ms(50));
        cluster.crash(followers[0]);
        cluster.run_until_serving(Span::from_ms(6_000));
    }
}

#[test]
fn transfer_moves_leadership() {
    let mut cluster = Cluster::serving(3, 7);
    let (leader, [to, _]) = cluster.roles();
    cluster.begin_trace();
    assert!(cluster.transfer(leader, to));
    assert_eq!(cluster.propose(leader, b"during transfer"), None);
    cluster.run_for(Span::from_ms(2));
    expect![[r#"
        62.6   1>2  timeout now term 1
        62.8   2    log 5: term 2 vote 2
        62.9   2>1  vote? Transfer term 2 log 1@1
        62.9   2>3  vote? Transfer term 2 log 1@1
        63.1   1    stepped down in term 1 as planned: another member is campaigning in a higher term
        63.1   1    log 5: term 2 vote 2
        63.1   3    log 5: term 2 vote 2
        63.2   1>2  vote yes Transfer term 2
        63.2   3>2  vote yes Transfer term 2
        63.4   2    elected in term 2
        63.4   2    log 6: entry 2@2 no-op
        63.4   2>1  append term 2 after 1@1: 2..2, committed 1
        63.4   2>3  append term 2 after 1@1: 2..2, committed 1
        63.6   1    follows 2
        63.6   3    follows 2
        63.6   1    log 6: entry 2@2 no-op
        63.6   3    log 6: entry 2@2 no-op
        63.7   1>2  durable through 2 term 2
        63.7   3>2  durable through 2 term 2
        63.9   2    serves in term 2
    "#]]
    .assert_eq(&cluster.end_trace());
    assert_eq!(cluster.serving_leader(), Some(to));
}

#[test]
fn transfer_to_an_unreachable_member_ends_and_writes_resume() {
    let mut cluster = Cluster::serving(3, 8);
    let (leader, [_, to]) = cluster.roles();
    cluster.cut.insert((leader, to));
    cluster.propose(leader, b"x");
    assert!(cluster.transfer(leader, to));
    assert_eq!(cluster.propose(leader, b"y"), None);
    cluster.run_for(ELECTION_MAX);
    assert!(cluster.raft(leader.0).is_leader() && !cluster.raft(leader.0).is_transferring());
    assert!(cluster.propose(leader, b"z").is_some());
    cluster.cut.clear();
    cluster.run_for(SECOND);
    assert!(cluster.transfer(leader, to));
    cluster.run_for(Span::from_ms(10));
    assert_eq!(cluster.serving_leader(), Some(to));
}

#[test]
fn graceful_stop_transfers_leadership() {
    let mut cluster = Cluster::serving(3, 9);
    let leader = cluster.leader();
    cluster.step(leader, |raft, now, fx| raft.on_stop(now, fx));
    cluster.run_for(Span::from_ms(3));
    assert!(cluster.member(leader.0).has_stopped);
    let new = cluster.leader();
    assert_ne!(new, leader);
    let follower = cluster.nodes().into_iter().find(|node| *node != new && *node != leader).unwrap();
    cluster.step(follower, |raft, now, fx| raft.on_stop(now, fx));
    assert!(cluster.member(follower.0).has_stopped, "a follower stops immediately");
}

#[test]
fn graceful_stop_of_isolated_leader_times_out() {
    let mut cluster = Cluster::serving(3, 10);
    let leader = cluster.leader();
    cluster.isolate(leader);
    cluster.step(leader, |raft, now, fx| raft.on_stop(now, fx));
    cluster.run_for(ELECTION_MAX);
    assert!(cluster.member(leader.0).has_stopped);
    assert!(!cluster.raft(leader.0).is_leader());
}

#[test]
fn leader_with_hung_disk_steps_down_until_it_recovers() {
    let mut cluster = Cluster::serving(3, 11);
    let leader = cluster.leader();
    cluster.member(leader.0).is_disk_stuck = true;
    cluster.begin_trace();
    cluster.propose(leader, b"x");
    cluster.run_for(Span::from_ms(1_200));
    let stepped_down = format!("{leader}    stepped down in term 1: its disk");
    assert!(cluster.end_trace().contains(&stepped_down));
    let new = cluster.serving_leader().expect("a new leader was elected");
    assert_ne!(new, leader);
    assert!(cluster.oracle.committed.iter().any(|entry| entry.1 == b"x"), "the entry was committed");

    cluster.crash(new);
    cluster.run_for(Span::from_ms(5_000));
    assert_eq!(cluster.serving_leader(), None, "a node with a hung disk cannot vote or campaign");
    cluster.unstick_disk(leader.0);
    cluster.run_until_serving(Span::from_ms(3_000));
}

#[test]
fn paused_leader_is_replaced_and_serves_no_stale_read() {
    for seed in 0..100 {
        let mut cluster = Cluster::serving(3, seed);
        let leader = cluster.leader();
        cluster.member(leader.0).paused_until = cluster.now + Span::from_ms(4_000);
        // Requested just before the pause, so the responses wait in the socket.
        cluster.request_round(leader, Urgency::Now);
        cluster.request_round(leader, Urgency::Now);
        let new = cluster.run_until_replaced(leader, Span::from_ms(2_000));
        cluster.propose(new, b"x");
        cluster.run_for(Span::from_ms(4_000));
        assert!(!cluster.raft(leader.0).is_leader());
        assert_eq!(cluster.raft(leader.0).leader(), Some(new));
        assert_eq!(cluster.raft(leader.0).committed(), LogIndex(3));
    }
}

#[test]
fn heartbeats_and_rounds_do_not_wait_for_the_disk() {
    let mut cluster = Cluster::serving(3, 12);
    let leader = cluster.leader();
    for node in cluster.nodes() {
        cluster.member(node.0).is_disk_stuck = true;
    }
    cluster.propose(leader, b"x");
    cluster.run_for(Span::from_ms(600));
    let confirmed = cluster.oracle.rounds_confirmed;
    cluster.request_round(leader, Urgency::Now);
    cluster.run_for(Span::from_ms(1));
    assert_eq!(cluster.oracle.rounds_confirmed, confirmed + 1);
    assert_eq!(cluster.raft(leader.0).term(), Term(1));
}

#[test]
fn leader_behind_a_growing_queue_steps_down() {
    let mut cluster = Cluster::serving(3, 12);
    let leader = cluster.leader();
    for (round_trip, keeps_leading) in [(ELECTION_MAX.0 / 2, true), (2 * ELECTION_MAX.0, false)] {
        while 2 * cluster.latency.0 < round_trip {
            cluster.latency.0 += Span::from_ms(10).0;
            cluster.run_for(Span::from_ms(100));
        }
        cluster.request_round(leader, Urgency::Now).expect("heartbeats still arrive regularly");
        cluster.run_for(Span(round_trip));
        assert_eq!(cluster.raft(leader.0).is_leader(), keeps_leading);
    }
}

#[test]
fn stalled_commit_is_noticed() {
    let mut cluster = Cluster::serving(3, 13);
    let leader = cluster.leader();
    let append = kind::APPEND;
    cluster.muted.insert((leader, append));
    cluster.run_for(SECOND);
    cluster.propose(leader, b"x");
    cluster.run_for(ELECTION_MAX);
    assert!(!cluster.raft(leader.0).is_commit_stalled(cluster.now));
    cluster.run_for(Span::from_ms(1));
    assert!(cluster.raft(leader.0).is_commit_stalled(cluster.now));
    assert!(cluster.raft(leader.0).is_leader(), "the leader still has quorum contact");
    cluster.muted.clear();
    cluster.run_for(SECOND);
    assert!(!cluster.raft(leader.0).is_commit_stalled(cluster.now));
}

#[test]
fn stopping_leader_prefers_full_disk_to_hung_disk() {
    let mut cluster = Cluster::serving(3, 24);
    let (leader, [full, hung]) = cluster.roles();
    cluster.step(full, |raft, _, _| raft.set_low_on_space(true));
    cluster.member(hung.0).is_disk_stuck = true;
    cluster.run_for(Span::from_ms(200));
    for _ in 0..10 {
        cluster.propose(leader, b"work");
    }
    cluster.run_for(SECOND);
    assert_eq!(
        cluster.raft(leader.0).successor(cluster.now),
        None,
        "no successor unless the leader is stopping"
    );
    let from = cluster.now;
    cluster.step(leader, |raft, now, fx| raft.on_stop(now, fx));
    let has_taken_over = |cluster: &Cluster| cluster.serving_leader() == Some(full);
    cluster.run_until(Span::from_ms(10_000), "no new leader", has_taken_over);
    let elapsed = cluster.now.since(from).ms();
    assert!(elapsed < 100, "{elapsed} ms without a leader");
}

/// Peers are not authenticated, so any host that reaches the peer port could send this.
#[test]
fn one_message_cannot_exhaust_terms() {
    let mut cluster = Cluster::serving(3, 7);
    let leader = cluster.leader();
    let adversary = NodeId(leader.0 % 3 + 1);
    let last = Term(u64::MAX - 1);
    let heartbeat = |kind| Heartbeat {
        cell: CellId(0),
        kind,
        term: last,
        round: RoundId(0),
        committed: LogIndex(0),
        leader_commit: LogIndex(0),
        is_low_on_space: false,
        is_receiving: false,
        declines_leadership: false,
        candidacy: Candidacy::NONE,
    };
    for kind in [HeartbeatKind::HigherTerm, HeartbeatKind::Request, HeartbeatKind::Response] {
        cluster.step(leader, |raft, now, fx| raft.on_heartbeat(adversary, heartbeat(kind), now, fx));
    }
    let vote = PeerMessage::Vote {
        vote_kind: VoteKind::Vote,
        term: last,
        last_index: LogIndex(u64::MAX),
        last_term: last,
    };
    cluster.deliver(adversary, leader, &vote);
    let next = cluster.run_until_serving(Span::from_ms(10_000));
    assert!(
        cluster.raft(next.0).term() < Term(1 << 40),
        "term jumped too far: {}",
        cluster.raft(next.0).term()
    );
}
