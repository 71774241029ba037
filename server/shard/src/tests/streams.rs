//! A leader's side of streams, against a scripted member.

use lockstep_core::hello::encode_peer_hello;
use lockstep_wire::limit::STREAM_FRAME_BYTES_MAX;
use lockstep_wire::stream::{Origin, StreamId, StreamMessage, WINDOW_BYTES};
use lockstep_wire::{Field, Nonce, Term};

use super::peers::remote;
use super::*;

const CELL: CellId = CellId(0);

fn from(address: &str) -> Transport {
    Transport { remote: address.parse().ok(), ..Transport::default() }
}

fn encode(stream: u64, message: &StreamMessage<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    message.encode(CELL, StreamId(stream), &mut bytes);
    bytes
}

/// Requests that fill a window, and whose replies fill several.
fn burst() -> Vec<u8> {
    status_request().repeat(WINDOW_BYTES.div_ceil(status_request().len()))
}

/// The scripted member sends no heartbeats, so its streams last only until the next check, about a second
/// later.
fn after_silence_check() -> Harness {
    let mut harness = Harness::new();
    harness.advance(100);
    harness
}

impl Harness {
    fn trunk(&mut self, address: &str) -> usize {
        self.accepted = self.host.ids.len();
        let socket = self.connect_from(Port::Peer, from(address));
        let remote = remote(self, 1);
        let mut bytes = Vec::new();
        encode_peer_hello(
            &remote,
            "b:2",
            Role::PeerStreams(remote.to_peer(0, NodeId(1), lockstep_wire::Epoch(0))),
            CELL,
            &mut bytes,
        );
        self.send(socket, &bytes);
        assert_eq!(hello_status(&self.take_sent(socket)), Status::Ok);
        socket
    }

    fn start_stream(&mut self, trunk: usize, stream: u64, client: &str, token: &[u8]) {
        let term = self.shard.cells()[&CELL].raft().term();
        let transport = from(client);
        let origin = Origin::new(&transport, false, token).unwrap();
        self.send(trunk, &encode(stream, &StreamMessage::Start { term, origin }));
    }

    /// Reads a trunk until it is idle. Returns the size of each batch of frames, and the other messages as
    /// text.
    fn read_trunk(&mut self, trunk: usize) -> (Vec<(u64, usize)>, String) {
        let bytes = (0..100).flat_map(|_| self.take_sent(trunk)).collect::<Vec<u8>>();
        let mut assembler = Assembler::default();
        let mut rest = &bytes[..];
        let mut batches = Vec::new();
        let mut others = Vec::new();
        while let Some(frame) = assembler.next(&mut rest, STREAM_FRAME_BYTES_MAX).unwrap() {
            let stream = frame.header.correlation.0;
            match StreamMessage::decode(&frame).unwrap() {
                StreamMessage::Frames(frames) => batches.push((stream, frames.len())),
                other => others.push(format!("{stream} {other:?}")),
            }
        }
        (batches, others.join(", "))
    }
}

#[test]
fn replies_wait_for_credit() {
    let mut harness = Harness::new();
    let trunk = harness.trunk("10.0.0.2:1");
    harness.start_stream(trunk, 1, "10.1.0.1:1", b"");
    harness.send(trunk, &encode(1, &StreamMessage::Frames(&burst())));
    for _ in 0..2 {
        let sent: usize = harness.read_trunk(trunk).0.iter().map(|(_, bytes)| bytes).sum();
        assert!((WINDOW_BYTES..WINDOW_BYTES + 1_024).contains(&sent), "{sent} bytes");
        harness.send(trunk, &encode(1, &StreamMessage::Credit(sent.try_into().unwrap())));
    }
}

#[test]
fn flows_take_turns_on_a_congested_trunk() {
    let mut harness = Harness::new();
    let trunk = harness.trunk("10.0.0.2:1");
    for stream in 1..=100 {
        harness.start_stream(trunk, stream, "10.1.0.1:1", b"");
        harness.send(trunk, &encode(stream, &StreamMessage::Frames(&burst())));
    }
    harness.start_stream(trunk, 101, "10.1.0.2:1", b"");
    harness.send(trunk, &encode(101, &StreamMessage::Frames(&status_request())));
    let (batches, _) = harness.read_trunk(trunk);
    let ahead: usize = batches.iter().take_while(|(stream, _)| *stream != 101).map(|(_, bytes)| bytes).sum();
    assert!(ahead < 20 * WINDOW_BYTES, "{ahead} bytes");
}

#[test]
fn slow_reader_loses_its_stream_but_not_the_trunk() {
    let mut harness = Harness::new();
    harness.shard.config.budget.buffer_bytes = 16 * WINDOW_BYTES;
    let trunk = harness.trunk("10.0.0.2:1");
    (1..=2).for_each(|stream| harness.start_stream(trunk, stream, "10.1.0.1:1", b""));
    (0..10).for_each(|_| harness.send(trunk, &encode(1, &StreamMessage::Frames(&burst()))));
    assert!(harness.read_trunk(trunk).1.ends_with("1 Close"));
    harness.send(trunk, &encode(2, &StreamMessage::Frames(&status_request())));
    assert!(matches!(harness.read_trunk(trunk).0[..], [(2, _)]));
}

#[test]
fn stream_is_refused_in_another_term_or_with_an_exposed_token() {
    let mut harness = Harness::new();
    let trunk = harness.trunk("10.0.0.2:1");
    let client = from("10.1.0.1:1");
    let origin = Origin::new(&client, false, b"").unwrap();
    harness.send(trunk, &encode(1, &StreamMessage::Start { term: Term(99), origin }));
    assert!(harness.read_trunk(trunk).1.contains("NotLeader"));
    harness.start_stream(trunk, 2, "127.0.0.1:1", b"token");
    assert!(harness.read_trunk(trunk).1.contains("a token was sent without TLS"));
    assert_eq!(harness.shard.status().forwarded_clients, 0);
}

#[test]
fn streams_end_when_their_trunk_is_closed_replaced_or_silent() {
    let faults: [fn(&mut Harness, usize); 3] = [
        |harness, trunk| _ = harness.iterate(vec![Event::Disconnected { id: harness.host.ids[trunk] }]),
        |harness, _| _ = harness.trunk("10.0.0.2:2"),
        |harness, _| harness.advance(2_100),
    ];
    for fault in faults {
        let mut harness = Harness::new();
        let trunk = harness.trunk("10.0.0.2:1");
        harness.start_stream(trunk, 1, "10.1.0.1:1", b"");
        assert_eq!(harness.shard.status().forwarded_clients, 1);
        fault(&mut harness, trunk);
        assert_eq!(harness.shard.status().forwarded_clients, 0);
    }
}

#[test]
fn arbitrary_messages_leave_no_stream_behind() {
    let mut harness = Harness::new();
    let mut rng = Rng::new(1);
    harness.shard.config.connections_max = 10_000;
    harness.shard.config.budget.input_per_iteration = 1;
    for _ in 0..300 {
        let trunk = harness.trunk("10.0.0.2:1");
        (0..3).for_each(|stream| harness.start_stream(trunk, stream, "10.1.0.1:1", b""));
        for _ in 0..10 {
            let requests = status_request().repeat(10);
            let message =
                if rng.percent(50) { StreamMessage::Frames(&requests) } else { Field::arbitrary(&mut rng) };
            harness.send(trunk, &encode(rng.below(4), &message));
        }
        harness.iterate(vec![Event::Disconnected { id: harness.host.ids[trunk] }]);
    }
    (0..10_000).for_each(|_| _ = harness.iterate(Vec::new()));
    assert_eq!((harness.shard.status().forwarded_clients, harness.shard.connections.charged_bytes()), (0, 0));
}

#[test]
fn barrier_waits_for_a_stream_that_outlives_its_trunk() {
    let mut harness = after_silence_check();
    let trunk = harness.trunk("10.0.0.2:1");
    harness.start_stream(trunk, 1, "10.1.0.1:1", b"");
    let mut open = Vec::new();
    let request = Request::OpenSession { client_id: "a", ttl_ms: 1_000, nonce: Nonce([1; 16]) };
    request.encode(CELL, Correlation(1), &mut open);
    harness.send(trunk, &encode(1, &StreamMessage::Frames(&open)));
    harness.advance(10);
    // One request is decoded per millisecond, so the backlog outlasts the TTL.
    harness.shard.config.budget.input_per_iteration = 1;
    harness.send(trunk, &encode(1, &StreamMessage::Frames(&status_request().repeat(2_000))));
    harness.send(trunk, &encode(1, &StreamMessage::Close));
    harness.iterate(vec![Event::Disconnected { id: harness.host.ids[trunk] }]);
    harness.advance(1_500);
    assert_eq!(harness.shard.status().forwarded_clients, 1);
    harness.advance(1_500);
    assert_eq!(harness.shard.status().forwarded_clients, 0);
}

#[test]
fn streams_with_deferred_input_are_evicted_before_a_busy_client() {
    let mut harness = after_silence_check();
    let busy = harness.client();
    let trunk = harness.trunk("10.0.0.2:1");
    harness.shard.config.budget.input_per_iteration = 1;
    for stream in 1..=20 {
        harness.start_stream(trunk, stream, "10.1.0.1:1", b"");
        harness.send(trunk, &encode(stream, &StreamMessage::Frames(&burst())));
    }
    harness.advance(100);
    harness.shard.config.budget.buffer_bytes = harness.shard.connections.charged_bytes();
    harness.send(busy, &burst().repeat(2));
    assert!(!harness.host.closed.contains(&busy));
    assert!(harness.shard.status().forwarded_clients < 20);
}
