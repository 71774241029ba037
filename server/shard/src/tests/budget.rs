//! The input and buffer budgets.

use lockstep_wire::policy::PrincipalId;
use lockstep_wire::{Nonce, Rows, SessionId};

use super::*;

const INPUT: usize = 64;
const BUFFER_BYTES: usize = 1024 * 1024;

/// A shard with small budgets, whose clients have the sockets `0..clients`.
fn with_clients(clients: usize) -> Harness {
    let mut harness = Harness::with_connections_max(2 * clients + 1);
    harness.shard.config.budget =
        crate::ClientBudget { input_per_iteration: INPUT, buffer_bytes: BUFFER_BYTES };
    (0..clients).for_each(|socket| assert_eq!(harness.client(), socket));
    harness
}

fn encode(request: Request<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    request.encode(CellId(0), Correlation(1), &mut bytes);
    bytes
}

fn frame_of(kind: u16, body_bytes: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    let head = Header { kind, cell: CellId(0), correlation: Correlation(1) };
    frame::encode(&mut bytes, head, |out| out.resize(out.len() + body_bytes, 0));
    bytes
}

impl Harness {
    fn received<'a>(&self, socket: usize, bytes: &'a [u8]) -> Event<'a, usize> {
        Event::Received { id: self.host.ids[socket], bytes, is_still_reading: true }
    }

    fn read_ended<'a>(&self, socket: usize, bytes: &'a [u8]) -> Event<'a, usize> {
        Event::Received { id: self.host.ids[socket], bytes, is_still_reading: false }
    }

    fn client_of_another_host(&mut self) -> usize {
        let transport = Transport { remote: "10.0.0.2:1".parse().ok(), ..Transport::default() };
        let socket = self.connect_from(Port::Client, transport);
        self.send(socket, &hello(superblock().cluster));
        socket
    }

    fn replies(&self) -> usize {
        self.shard.metrics.cells[&CellId(0)].replies.try_into().unwrap()
    }

    /// Opens a session with a TTL of one second.
    fn open(&mut self, socket: usize) -> SessionId {
        let nonce = Nonce((socket as u128 + 1).to_le_bytes());
        self.send(socket, &encode(Request::OpenSession { client_id: "a", ttl_ms: 1_000, nonce }));
        self.advance(10);
        self.shard.cells()[&CellId(0)]
            .table()
            .session_by_nonce(&nonce.hashed(PrincipalId::ANONYMOUS))
            .unwrap()
            .id()
    }

    /// Decodes one frame per millisecond from now on.
    fn slow_down(&mut self) {
        self.shard.config.budget = crate::ClientBudget { input_per_iteration: 1, buffer_bytes: usize::MAX };
    }

    fn is_live(&self, session: SessionId) -> bool {
        self.shard.cells()[&CellId(0)].table().session(session).is_ok()
    }
}

#[test]
fn input_is_bounded_per_iteration_and_fair() {
    for request in [status_request(), encode(Request::Members), frame_of(0x7777, 0)] {
        let mut harness = with_clients(21);
        let flood = request.repeat(100);
        harness.iterate((0..20).map(|socket| harness.received(socket, &flood)).collect());
        assert_eq!(harness.replies(), 2 * INPUT);
        harness.send(20, &request);
        assert!(harness.host.sent.iter().any(|(to, _)| *to == 20), "a new request overtakes the flood");
        while harness.replies() < 2_001 {
            assert!(harness.shard.deadline() <= harness.now);
            let before = harness.replies();
            harness.iterate(Vec::new());
            assert!((1..=INPUT).contains(&(harness.replies() - before)));
        }
        assert!(harness.shard.deadline() > harness.now && harness.host.closed.is_empty());
    }
}

#[test]
fn deferred_input_is_decoded_before_disconnect() {
    let mut harness = with_clients(1);
    let flood = status_request().repeat(500);
    harness.iterate(vec![harness.received(0, &flood), Event::Disconnected { id: harness.host.ids[0] }]);
    harness.advance(20);
    assert_eq!((harness.replies(), &harness.host.closed[..]), (500, &[0][..]));
    assert_eq!(harness.shard.connections.charged_bytes(), 0);
}

#[test]
fn throttled_connection_gets_one_read_per_backlog() {
    let mut harness = with_clients(1);
    harness.host.reads.clear();
    harness.send(0, &status_request().repeat(INPUT + 10));
    assert!(harness.host.stopped_reads.is_empty());
    harness.send(0, &status_request().repeat(500));
    assert_eq!(harness.host.stopped_reads, [0]);
    harness.iterate(vec![harness.read_ended(0, &[])]);
    assert_eq!((harness.host.reads.len(), harness.shard.status().throttled_connections), (0, 1));
    harness.advance(20);
    assert_eq!(harness.shard.status().throttled_connections, 0);
    harness.iterate(vec![harness.read_ended(0, &status_request())]);
    assert_eq!(harness.host.reads, [(0, ReadMode::Once(4_096)), (0, ReadMode::Client)]);
}

#[test]
fn starved_read_restarts_with_one_buffer() {
    let mut harness = with_clients(1);
    harness.host.reads.clear();
    harness.iterate(vec![harness.read_ended(0, &[])]);
    harness.iterate(vec![harness.read_ended(0, &status_request())]);
    assert_eq!(harness.host.reads, [(0, ReadMode::Once(4_096)), (0, ReadMode::Client)]);
}

#[test]
fn partial_records_beyond_the_budget_stop_their_reads() {
    let mut harness = with_clients(6);
    harness.iterate((0..6).map(|socket| harness.received(socket, &[])).collect());
    assert_eq!(harness.host.stopped_reads, [4, 5]);
}

#[test]
fn starved_reads_take_turns_and_delay_neither_another_host_nor_expiry() {
    const FLOOD: usize = 4_000;
    let mut harness = with_clients(FLOOD);
    let other = harness.client_of_another_host();
    let abandoned = harness.open(other);
    harness.advance(950);
    harness.host.reads.clear();
    harness.host.unread = (FLOOD / 2..FLOOD).collect();
    harness.iterate((0..=FLOOD).map(|socket| harness.read_ended(socket, &[])).collect());
    assert_eq!(harness.host.reads.len(), INPUT / 16);
    assert!(harness.host.reads.iter().any(|(socket, _)| *socket == other));
    harness.advance(400);
    assert!(!harness.is_live(abandoned) && harness.host.reads.len() < FLOOD);
    harness.advance(700);
    assert_eq!((harness.host.reads.len(), harness.host.closed.len()), (FLOOD + 1, 0));
}

#[test]
fn sparse_connection_is_served_on_arrival_during_a_flood() {
    let mut harness = with_clients(21);
    harness.shard.config.budget.buffer_bytes = usize::MAX;
    let flood = status_request().repeat(170);
    let request = status_request();
    // Connection 20 sends one burst, and is sparse afterwards.
    harness.iterate((0..21).map(|socket| harness.read_ended(socket, &flood)).collect());
    harness.host.reads.clear();
    for iteration in 0..300 {
        let reads: Vec<_> = harness.host.reads.drain(..).filter(|(socket, _)| *socket < 20).collect();
        assert!(reads.len() <= INPUT / 16);
        for (socket, mode) in reads {
            assert_eq!(mode, ReadMode::Once(4_096));
            harness.shard.on_event(harness.read_ended(socket, &flood), &mut harness.host).unwrap();
        }
        if iteration >= 100 {
            let before = harness.replies();
            harness.shard.on_event(harness.received(20, &request), &mut harness.host).unwrap();
            assert_eq!(harness.replies(), before + 1);
        }
        harness.iterate(Vec::new());
    }
    assert_eq!(harness.shard.status().throttled_connections, 20);
}

#[test]
fn connection_that_is_always_sending_becomes_writable() {
    let mut harness = with_clients(1);
    let connections = &mut harness.shard.connections;
    let host = &mut harness.host;
    let id = host.ids[0];
    connections.write(id, b"reply", usize::MAX);
    connections.flush(host);
    for _ in 0..3 {
        for _ in 0..2 {
            connections.write(id, b"reply", usize::MAX);
            assert_eq!(connections.get(id).unwrap().await_writable(CellId(0)), None);
            connections.on_sent(host, id, Vec::new());
        }
        let connection = connections.get(id).unwrap();
        assert_eq!(connection.take_writable(), Some(CellId(0)));
        assert_eq!(connection.await_writable(CellId(0)), Some(CellId(0)));
    }
}

#[test]
fn deferred_keep_alive_prevents_expiry() {
    let mut harness = with_clients(1);
    let session = harness.open(0);
    harness.advance(900);
    harness.shard.config.budget.input_per_iteration = 1;
    let keep_alive = encode(Request::KeepAlive(Rows::Slice(&[session])));
    // At one frame per millisecond, the keep-alive is decoded long after the deadline.
    harness.send(0, &[status_request().repeat(500), keep_alive].concat());
    harness.advance(900);
    assert!(harness.is_live(session));
}

#[test]
fn continuous_flood_does_not_prevent_expiry() {
    let mut harness = with_clients(2);
    let session = harness.open(0);
    harness.shard.config.budget.input_per_iteration = 1;
    harness.send(1, &status_request().repeat(10));
    for _ in 0..300 {
        harness.now = harness.now + Span::from_ms(5);
        harness.send(1, &status_request());
        assert!(!harness.shard.deferred.is_empty());
    }
    assert!(!harness.is_live(session));
}

/// A session on socket 0 with 50 ms left, in a shard that decodes one frame per millisecond.
fn about_to_expire(clients: usize) -> (Harness, SessionId) {
    let mut harness = with_clients(clients);
    let session = harness.open(0);
    harness.advance(950);
    harness.slow_down();
    (harness, session)
}

/// Frames that cost about 256 units each.
fn costly_frames(count: usize) -> Vec<u8> {
    frame_of(kind::KEEP_ALIVE, 8_192).repeat(count)
}

#[test]
fn backlog_delays_only_the_sessions_of_its_connection() {
    for (unread, has_keep_alive) in [(vec![], false), (vec![0], false), (vec![], true)] {
        let mut harness = with_clients(2);
        let own = harness.open(0);
        let other = harness.open(1);
        harness.advance(930);
        harness.slow_down();
        harness.host.unread.clone_from(&unread);
        let keep_alive = encode(Request::KeepAlive(Rows::Slice(&[own])));
        harness.send(0, &[costly_frames(600), keep_alive.repeat(has_keep_alive.into())].concat());
        harness.advance(200);
        assert!(harness.is_live(own) && !harness.is_live(other));
        harness.advance(600);
        assert_eq!(harness.is_live(own), has_keep_alive || !unread.is_empty());
        harness.host.unread.clear();
        harness.advance(100);
        assert_eq!(harness.is_live(own), has_keep_alive);
        assert!(harness.host.closed.is_empty());
    }
}

#[test]
fn connection_that_is_always_behind_does_not_keep_its_session() {
    let (mut harness, session) = about_to_expire(1);
    harness.host.unread = vec![0];
    harness.host.reads.clear();
    let flood = costly_frames(100);
    harness.iterate(vec![harness.read_ended(0, &flood)]);
    for _ in 0..600 {
        harness.advance(1);
        if !std::mem::take(&mut harness.host.reads).is_empty() {
            harness.host.reads_delivered += 1;
            harness.iterate(vec![harness.read_ended(0, &flood)]);
        }
    }
    assert!(!harness.is_live(session) && harness.host.closed.is_empty());
}

#[test]
fn closing_a_connection_releases_the_sessions_that_it_held_back() {
    let (mut harness, session) = about_to_expire(1);
    harness.host.unread = vec![0];
    harness.send(0, &costly_frames(100));
    harness.advance(300);
    assert!(harness.is_live(session));
    harness.iterate(vec![Event::Disconnected { id: harness.host.ids[0] }]);
    harness.host.unread.clear();
    harness.advance(20);
    assert!(!harness.is_live(session));
}

#[test]
fn expiry_skips_unrelated_connections_only_if_they_are_throttled() {
    for (unread, is_live) in [(vec![1], false), (vec![1, 2], true)] {
        let (mut harness, session) = about_to_expire(3);
        harness.host.unread = unread;
        harness.send(1, &costly_frames(500));
        harness.advance(200);
        assert_eq!(harness.is_live(session), is_live);
        assert!(harness.host.closed.is_empty() && !harness.shard.deferred.is_empty());
    }
}

#[test]
fn flood_of_sparse_connections_delays_neither_another_host_nor_expiry() {
    const FLOOD: usize = 2_000;
    let mut harness = with_clients(FLOOD + 1);
    harness.shard.config.budget.buffer_bytes = usize::MAX;
    let other = harness.client_of_another_host();
    let abandoned = harness.open(other);
    let request = status_request();
    harness.advance(100);
    let nonce = Nonce([2; 16]);
    harness.send(FLOOD, &encode(Request::OpenSession { client_id: "b", ttl_ms: 1_000, nonce }));
    harness.advance(850);
    let table = harness.shard.cells()[&CellId(0)].table();
    let kept = table.session_by_nonce(&nonce.hashed(PrincipalId::ANONYMOUS)).unwrap().id();
    harness.take_sent(other);

    // At two connections per millisecond, the flood takes a second to serve.
    harness.shard.config.budget.input_per_iteration = 32;
    let keep_alive = encode(Request::KeepAlive(Rows::Slice(&[kept])));
    let mut events: Vec<_> = (0..FLOOD).map(|socket| harness.received(socket, &request)).collect();
    events.extend([harness.received(FLOOD, &keep_alive), harness.received(other, &request)]);
    let before = harness.replies();
    harness.iterate(events);
    assert_eq!(harness.replies() - before, 4);
    assert!(harness.host.sent.iter().any(|(to, _)| *to == other));
    harness.advance(400);
    assert!(!harness.is_live(abandoned) && !harness.shard.deferred.is_empty());
    harness.advance(650);
    assert!(harness.is_live(kept) && harness.host.closed.is_empty());
}

#[test]
fn buffers_are_bounded_across_connections() {
    let partial_frame = frame_of(0x7777, 60_000)[..50_000].to_vec();
    let unread_replies = status_request().repeat(300);
    let deferred_input = status_request().repeat(3_000);
    for attack in [partial_frame, unread_replies, deferred_input] {
        let mut harness = with_clients(51);
        for socket in 0..50 {
            harness.send(socket, &attack);
            assert!(harness.shard.connections.charged_bytes() <= BUFFER_BYTES);
            harness.advance(5);
            harness.send(50, &status_request());
            assert!(!harness.take_sent(50).is_empty(), "the healthy client is served");
        }
        assert!((1..50).contains(&harness.host.closed.len()), "{:?}", harness.host.closed);
    }
}

#[test]
fn idle_buffers_are_freed_without_eviction() {
    let mut harness = with_clients(50);
    let frame = frame_of(0x7777, 60_000);
    for socket in 0..50 {
        frame.chunks(16_384).for_each(|chunk| harness.send(socket, chunk));
        let id = harness.host.ids[socket];
        let buffer = Vec::with_capacity(100_000);
        harness.iterate(vec![Event::Sent { id, buffer, is_complete: true }]);
        let charged = harness.shard.connections.charged_bytes();
        assert!(charged <= BUFFER_BYTES && (socket > 0 || charged >= 160_000), "{charged} bytes");
    }
    assert!(harness.host.closed.is_empty());
}
