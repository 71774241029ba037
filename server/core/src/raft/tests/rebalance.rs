//! Tests of leader rebalancing and priorities.

use lockstep_wire::NodeId;

use super::cluster::{Cluster, SECOND};
use crate::Span;

/// Cell 7 prefers voter `7 % 3`, the second one.
const PREFERRED: NodeId = NodeId(2);

const DELAY: Span = Span::from_ms(5_000);

/// Node 1 leads.
fn with_priorities(priorities: &[u8], seed: u64) -> Cluster {
    let mut cluster = Cluster::new(u16::try_from(priorities.len()).unwrap(), seed);
    cluster.rebalance_delay = DELAY;
    for (member, priority) in cluster.members.iter_mut().zip(priorities) {
        member.leader_priority = *priority;
    }
    cluster.start_all();
    assert_eq!(cluster.run_until_serving(SECOND), NodeId(1));
    cluster
}

/// Writes once a second. Returns the leaders that were elected meanwhile.
fn elected_within(cluster: &mut Cluster, seconds: u64) -> Vec<u16> {
    let before = cluster.oracle.leaders.len();
    for _ in 0..seconds {
        if let Some(leader) = cluster.serving_leader().filter(|leader| !cluster.is_paused(*leader)) {
            cluster.propose(leader, b"work");
        }
        cluster.run_for(SECOND);
    }
    cluster.oracle.leaders.values().skip(before).map(|node| node.0).collect()
}

#[test]
fn rebalances_to_healthy_preferred_leader() {
    let mut cluster = with_priorities(&[1, 1, 0], 21);
    assert_eq!(cluster.serving_leader(), Some(NodeId(1)), "the coordinator is elected first");
    cluster.run_for(Span::from_ms(4_000));
    cluster.crash(PREFERRED);
    cluster.run_for(Span::from_ms(2_000));
    cluster.start(PREFERRED);
    cluster.run_for(Span::from_ms(4_500));
    assert_eq!(cluster.serving_leader(), Some(NodeId(1)), "a restart resets the delay");
    cluster.run_for(Span::from_ms(1_000));
    assert_eq!(cluster.serving_leader(), Some(PREFERRED));
    let term = cluster.raft(1).term();
    cluster.run_for(Span::from_ms(30_000));
    assert_eq!((cluster.serving_leader(), cluster.raft(1).term()), (Some(PREFERRED), term));
}

#[test]
fn does_not_rebalance_to_isolated_member() {
    let mut cluster = with_priorities(&[1, 1, 0], 23);
    cluster.isolate(PREFERRED);
    cluster.run_for(Span::from_ms(60_000));
    assert_eq!(cluster.serving_leader(), Some(NodeId(1)));
    assert!(!cluster.raft(1).is_transferring());
}

#[test]
fn does_not_rebalance_to_member_with_hung_disk() {
    let mut cluster = with_priorities(&[1, 1, 0], 24);
    cluster.member(PREFERRED.0).is_disk_stuck = true;
    let rejected = (0..400).filter(|_| {
        cluster.run_for(Span::from_ms(100));
        cluster.propose(NodeId(1), b"ten a second, so that it lags little").is_none()
    });
    assert_eq!(rejected.count(), 0, "no transfer may block proposals");
    assert_eq!(cluster.serving_leader(), Some(NodeId(1)));
}

#[test]
fn leadership_follows_the_highest_healthy_priority() {
    let mut cluster = with_priorities(&[1, 2, 1, 1, 3], 1);
    assert_eq!(elected_within(&mut cluster, 30), [5]);
    cluster.crash(NodeId(5));
    assert_eq!(elected_within(&mut cluster, 30), [3, 2], "the election goes by rank alone");
    cluster.start(NodeId(5));
    assert_eq!(elected_within(&mut cluster, 30), [5]);
}

#[test]
fn manual_transfer_lasts_for_the_delay() {
    let mut cluster = with_priorities(&[2, 1, 1], 2);
    for _ in 0..3 {
        assert!(cluster.transfer(NodeId(1), NodeId(3)));
        assert_eq!(elected_within(&mut cluster, 5), [3]);
        assert_eq!(elected_within(&mut cluster, 1), [1]);
    }
}

#[test]
fn priorities_change_no_message_or_time_of_a_failover() {
    for fault in [Cluster::crash, Cluster::isolate] {
        let trace = |priorities: [u8; 5]| {
            let mut cluster = with_priorities(&priorities, 3);
            cluster.run_for(SECOND);
            cluster.begin_trace();
            fault(&mut cluster, NodeId(1));
            cluster.run_until_replaced(NodeId(1), SECOND);
            cluster.end_trace()
        };
        assert_eq!(trace([9, 5, 0, 7, 255]), trace([1; 5]));
        assert_eq!(trace([9, 0, 0, 0, 0]), trace([1; 5]));
    }
}

const FAULTS_OF_NODE_5: [fn(&mut Cluster); 8] = [
    |cluster| cluster.crash(NodeId(5)),
    |cluster| cluster.cut.extend([(NodeId(5), NodeId(1)), (NodeId(5), NodeId(2))]),
    |cluster| cluster.disconnect(NodeId(5), NodeId(3), false),
    |cluster| cluster.member(5).disk_delay = Span::from_ms(600),
    |cluster| cluster.member(5).is_disk_stuck = true,
    |cluster| cluster.step(NodeId(5), |raft, now, fx| raft.on_stop(now, fx)).unwrap(),
    |cluster| cluster.step(NodeId(5), |raft, _, _| raft.set_low_on_space(true)).unwrap(),
    |cluster| cluster.step(NodeId(5), |raft, _, _| raft.decline_leadership(true)).unwrap(),
];

#[test]
fn unhealthy_node_is_passed_over_for_the_next_priority() {
    for (number, fault) in FAULTS_OF_NODE_5.iter().enumerate() {
        let mut cluster = with_priorities(&[1, 2, 1, 1, 3], 4);
        fault(&mut cluster);
        assert_eq!(elected_within(&mut cluster, 60), [2], "fault {number}");
    }
}

#[test]
fn stopping_leader_chooses_the_highest_healthy_priority() {
    for (number, fault) in FAULTS_OF_NODE_5.iter().enumerate() {
        let mut cluster = with_priorities(&[4, 2, 1, 1, 3], 5);
        fault(&mut cluster);
        assert!(elected_within(&mut cluster, 10).is_empty());
        cluster.step(NodeId(1), |raft, now, fx| raft.on_stop(now, fx));
        assert_eq!(cluster.run_until_replaced(NodeId(1), Span::from_ms(5)), NodeId(2), "fault {number}");
    }
}

#[test]
fn node_that_keeps_pausing_does_not_keep_taking_leadership() {
    let mut cluster = with_priorities(&[3, 2, 1], 6);
    let mut elected = Vec::new();
    for _ in 0..20 {
        cluster.member(1).paused_until = cluster.now + SECOND;
        elected.extend(elected_within(&mut cluster, 15));
    }
    assert_eq!(elected, [2, 1, 2]);
    assert_eq!(elected_within(&mut cluster, 10), [1], "it has been healthy for four delays");

    assert!(elected_within(&mut cluster, 400).is_empty());
    assert_eq!(cluster.raft(1).candidacy(cluster.now).failures, 0);
}

#[test]
fn next_priority_leads_during_the_backoff_of_the_highest() {
    let mut cluster = with_priorities(&[0, 1, 2], 8);
    for _ in 0..3 {
        cluster.step(NodeId(3), |raft, now, _| raft.on_failure_to_lead(now));
    }
    assert_eq!(elected_within(&mut cluster, 7), [2]);
    assert_eq!(elected_within(&mut cluster, 45), [3]);
}

#[test]
fn failed_takeovers_back_off() {
    let mut cluster = with_priorities(&[2, 1, 1, 1, 3], 7);
    // The links stay up, so only a campaign reveals the fault.
    cluster.cut.extend([2, 3, 4].map(|node| (NodeId(5), NodeId(node))));
    elected_within(&mut cluster, 300);
    assert_eq!(cluster.raft(5).candidacy(cluster.now).failures, 5);
}

#[test]
fn leadership_settles_whichever_links_are_down() {
    for seed in lockstep_cases::seeds(50) {
        let mut rng = lockstep_wire::rng::Rng::new(seed);
        let priorities = [(); 5].map(|()| u8::from(rng.percent(60)));
        let mut cluster = with_priorities(&priorities, seed);
        for _ in 0..3 {
            let [a, b] = [(); 2].map(|()| NodeId(u16::try_from(rng.between(1, 5)).unwrap()));
            cluster.disconnect(a, b, false);
        }
        elected_within(&mut cluster, 25);
        assert!(elected_within(&mut cluster, 15).is_empty(), "seed {seed}");
        assert!(cluster.serving_leader().is_some(), "seed {seed}");
    }
}
