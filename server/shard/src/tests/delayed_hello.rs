//! Hello replies during an election.

use lockstep_wire::hello::LEADER_WAIT_MS_MAX;

use super::*;
use crate::hello::{DELAYED_MAX, REPLIES_PER_ITERATION};

/// The node cannot win its election until its disk resumes.
fn electing() -> Harness {
    let mut harness = Harness::unstarted(1);
    for _ in 0..3_000 {
        if harness.shard.cells()[&CellId(0)].raft().awaits_leader(Time(0), harness.now) {
            harness.host.is_disk_paused = true;
            return harness;
        }
        harness.advance(1);
    }
    panic!("no election started");
}

fn await_leader(harness: &mut Harness) -> usize {
    let client = harness.connect(Port::Client);
    harness.send(client, &encode_hello(superblock().cluster, true));
    client
}

fn reported_leader(mut bytes: &[u8]) -> NodeId {
    let mut assembler = Assembler::default();
    let frame = assembler.next(&mut bytes, CLIENT_FRAME_BYTES_MAX).unwrap().expect("a reply");
    HelloReply::decode(frame.body).unwrap().leader
}

#[test]
fn hello_is_not_delayed_under_a_stable_leader() {
    let mut harness = Harness::new();
    let client = await_leader(&mut harness);
    assert_eq!(reported_leader(&harness.take_sent(client)), NodeId(1));
}

#[test]
fn delay_is_optional_and_ends_on_timeout_or_input() {
    let mut harness = electing();
    harness.client();
    let [idle, eager] = [await_leader(&mut harness), await_leader(&mut harness)];
    harness.send(eager, &status_request());
    assert_eq!(reported_leader(&harness.take_sent(eager)), NodeId(0));
    harness.advance(LEADER_WAIT_MS_MAX - 1);
    assert_eq!(harness.host.sent, []);
    assert_eq!(harness.shard.deadline(&harness.host), harness.now + Span::from_ms(1));
    harness.advance(1);
    assert_eq!(reported_leader(&harness.take_sent(idle)), NodeId(0));
    assert_eq!(harness.host.sent, [], "each Hello has one reply");
}

#[test]
fn delayed_hellos_are_bounded_and_answered_in_batches() {
    let mut harness = electing();
    harness.shard.config.connections_max = 2 * DELAYED_MAX;
    for _ in 0..=DELAYED_MAX {
        await_leader(&mut harness);
    }
    assert_eq!(reported_leader(&harness.take_sent(DELAYED_MAX)), NodeId(0));
    harness.iterate(vec![Event::Disconnected { id: harness.host.ids[0] }]);
    assert_eq!((harness.host.sent.len(), &harness.host.closed[..]), (0, &[0][..]));
    harness.host.is_disk_paused = false;
    for _ in 0..50 {
        let before = harness.host.sent.len();
        harness.iterate(Vec::new());
        let sent = harness.host.sent.len();
        assert!(sent - before <= REPLIES_PER_ITERATION);
        assert!(sent == 0 || sent == DELAYED_MAX - 1 || harness.shard.deadline(&harness.host) <= harness.now);
    }
    assert_eq!(harness.host.sent.len(), DELAYED_MAX - 1);
    assert!(harness.host.sent.iter().all(|(_, reply)| reported_leader(reply) == NodeId(1)));
    assert_eq!(harness.shard.delayed_hellos.deadline(harness.shard.cells(), harness.shard.now), Time::NEVER);
}

#[test]
fn repeated_hello_waits_for_the_leader_again() {
    let mut harness = electing();
    let client = await_leader(&mut harness);
    harness.advance(LEADER_WAIT_MS_MAX);
    assert_eq!(reported_leader(&harness.take_sent(client)), NodeId(0));
    harness.send(client, &encode_hello(superblock().cluster, true));
    assert_eq!(harness.host.sent, []);
    harness.host.is_disk_paused = false;
    harness.advance(20);
    assert_eq!(reported_leader(&harness.take_sent(client)), NodeId(1));
    harness.send(client, &encode_hello(lockstep_wire::ClusterId([0xee; 16]), true));
    assert_eq!(harness.host.closed, [client], "it is checked like the first");
}

#[test]
fn one_connection_takes_one_place_among_the_delayed_hellos() {
    let mut harness = electing();
    let client = await_leader(&mut harness);
    harness.send(client, &encode_hello(superblock().cluster, true).repeat(10));
    assert_eq!(harness.shard.metrics.delayed_hellos, 1);
}
