//! Replication over links that deliver everything, but later than the leader's timeout.

use lockstep_wire::NodeId;
use lockstep_wire::peer::kind;

use super::cluster::{Cluster, ELECTION_MIN, SECOND};
use crate::{Span, Time};

/// 2.5 Mbit/s: the share of one cell, if eight use a link of 20 Mbit/s.
const NS_PER_BYTE: u64 = 3_200;
const ENTRY: [u8; 4_096] = [7; 4_096];
const BURST_BYTES: usize = 2 << 20;

/// A queue in front of a slow link, like a TCP connection.
#[derive(Default)]
pub(super) struct BulkLane {
    idle_at: Time,
    sent_bytes: usize,
}

impl BulkLane {
    /// Returns the time until the frame has left the queue.
    pub(super) fn enqueue(&mut self, bytes: usize, now: Time) -> Span {
        self.sent_bytes += bytes;
        self.idle_at = self.idle_at.max(now) + Span(bytes as u64 * NS_PER_BYTE);
        self.idle_at.since(now)
    }
}

fn slow_cluster(cache_bytes_max: usize) -> Cluster {
    let mut cluster = Cluster::new(3, 1);
    cluster.cache_bytes_max = cache_bytes_max;
    cluster.inflight_bytes_max = 4 << 20;
    cluster.start_all();
    cluster.run_until_serving(Span::from_ms(5_000));
    cluster.run_for(SECOND);
    cluster.slow_lanes = cluster.nodes().into_iter().map(|node| (node, BulkLane::default())).collect();
    cluster
}

fn write_burst(cluster: &mut Cluster) {
    cluster.step(cluster.leader(), |raft, now, fx| {
        for _ in 0..BURST_BYTES / ENTRY.len() {
            raft.propose(now, fx, |out| out.extend_from_slice(&ENTRY));
        }
    });
}

/// Runs until `follower` has the whole log. Returns the bytes sent to it, in percent of the burst.
fn catch_up(cluster: &mut Cluster, follower: NodeId) -> usize {
    let last = cluster.raft(cluster.leader().0).last_index();
    cluster.run_until(Span::from_ms(120_000), "the follower is behind", |cluster| {
        cluster.raft(follower.0).durable() == last
    });
    cluster.run_for(SECOND);
    cluster.slow_lanes[&follower].sent_bytes * 100 / BURST_BYTES
}

#[test]
fn burst_is_sent_once() {
    let mut cluster = slow_cluster(2 * BURST_BYTES);
    let (_, followers) = cluster.roles::<2>();
    write_burst(&mut cluster);
    for follower in followers {
        assert_eq!(catch_up(&mut cluster, follower), 100);
    }
}

#[test]
fn returning_follower_gets_few_copies_from_the_cache_or_the_disk() {
    for cache_bytes_max in [2 * BURST_BYTES, 0] {
        let mut cluster = slow_cluster(cache_bytes_max);
        let (_, [returning, other]) = cluster.roles();
        cluster.crash(returning);
        write_burst(&mut cluster);
        catch_up(&mut cluster, other);
        cluster.start(returning);
        let percent = catch_up(&mut cluster, returning);
        assert!(percent <= 125, "{percent}% with a cache of {cache_bytes_max} bytes");
    }
}

#[test]
fn dropped_entries_are_resent() {
    let mut cluster = slow_cluster(2 * BURST_BYTES);
    let (leader, [follower, _]) = cluster.roles();
    cluster.muted.insert((leader, kind::APPEND));
    write_burst(&mut cluster);
    cluster.run_for(SECOND);
    cluster.muted.clear();
    let percent = catch_up(&mut cluster, follower);
    assert!(percent <= 125, "{percent}%");
}

#[test]
fn only_the_first_probe_of_a_new_leader_carries_its_entry() {
    let mut cluster = Cluster::serving(3, 1);
    let (old, [new, silent]) = cluster.roles();
    cluster.muted.insert((silent, kind::APPEND_REPLY));
    cluster.begin_trace();
    assert!(cluster.transfer(old, new));
    cluster.run_for(Span(3 * ELECTION_MIN.0));
    let trace = cluster.end_trace();
    let probes = trace.lines().filter(|line| line.contains(&format!("{new}>{silent}  append")));
    let has_entry: Vec<bool> = probes.map(|line| line.contains("2..2")).collect();
    assert_eq!(has_entry, [true, false, false], "{trace}");
}

#[test]
fn overdue_follower_is_no_successor_until_it_acknowledges() {
    let mut cluster = Cluster::serving(3, 1);
    let (leader, [follower, other]) = cluster.roles();
    cluster.crash(other);
    cluster.member(follower.0).is_disk_stuck = true;
    cluster.propose(leader, b"x");
    cluster.run_for(SECOND);
    assert_eq!(cluster.raft(leader.0).successor(cluster.now), None);
    cluster.unstick_disk(follower.0);
    cluster.run_for(Span::from_ms(1));
    assert_eq!(cluster.raft(leader.0).successor(cluster.now), Some(follower));
}
