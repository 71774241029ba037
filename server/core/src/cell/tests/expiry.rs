//! Session expiry: never early, with bounded delay, and never after a keep-alive has arrived.

use lockstep_wire::request::Request;
use lockstep_wire::{Rows, SessionId};

use super::harness::Harness;
use super::requests::{acquire, open};
use crate::{ConnectionId, Input, Span};

const NAME: &str = "/ls/a/b";

fn ended(harness: &mut Harness, connection: ConnectionId) -> bool {
    harness.take_replies(connection).iter().any(|line| line.starts_with("event: session"))
}

/// Opens `count` sessions in batches of 1,000.
fn open_many(harness: &mut Harness, connection: ConnectionId, count: u64, ttl_ms: u32) -> Vec<SessionId> {
    for client in 0..count {
        harness.send(connection, open(1_000 + client, ttl_ms));
        if client % 1_000 == 999 {
            harness.settle();
        }
    }
    harness.settle();
    let replies = harness.take_replies(connection);
    let ids = replies.iter().filter_map(|line| line.split(' ').nth(2)?.parse().ok().map(SessionId));
    let ids: Vec<_> = ids.collect();
    assert_eq!(ids.len() as u64, count);
    ids
}

#[test]
fn ttl_counts_from_the_last_acknowledgement() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 1_000);
    harness.advance_with_keep_alives(10_000, 330, &[(a, session)]);
    harness.advance(10);
    assert!(!ended(&mut harness, a));
    harness.advance(1_085);
    assert!(!ended(&mut harness, a));
    harness.advance(260);
    assert!(ended(&mut harness, a));
}

#[test]
fn keep_alive_within_the_margin_renews_for_a_plain_ttl() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 10_000);
    harness.advance(10_800);
    // The first attempt only clears the logged silence.
    for _ in 0..2 {
        harness.send_attach(a, session, 1);
        harness.advance(50);
    }
    let replies = harness.take_replies(a);
    assert_eq!(replies.last(), Some(&format!("attached: {session} OK ttl 10000 next 1")));
    harness.advance(10_900);
    assert!(!ended(&mut harness, a));
    harness.advance(300);
    assert!(ended(&mut harness, a));
}

#[test]
fn expiry_waits_for_barrier() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 1_000);
    harness.are_barriers_held = true;
    harness.advance(1_200);
    assert_eq!((harness.barriers_held(), harness.count(harness.leader(), "end")), (1, 0));
    // The keep-alive was already in the socket buffer, so it is delivered before the barrier completes.
    harness.send_keep_alive(a, session);
    harness.release_barriers();
    harness.advance(20);
    assert_eq!(
        harness.take_replies(a),
        [format!("OK session {session} ttl 1000 next 1"), format!("alive: {session} OK")][1..]
    );
    harness.advance(900);
    assert_eq!(harness.count(harness.leader(), "end"), 0);
    harness.advance(400);
    assert_eq!(harness.count(harness.leader(), "end expired 1"), 1);
}

#[test]
fn buffered_attach_or_open_prevents_expiry() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let first = harness.open(a, 1, 1_000);
    let second = harness.open(a, 2, 1_000);
    let b = harness.connect(harness.leader());
    harness.are_barriers_held = true;
    harness.advance(1_200);
    harness.send_attach(b, first, 1);
    harness.send(b, open(2, 1_000));
    harness.release_barriers();
    harness.advance(50);
    let replies = harness.take_replies(b);
    assert!(replies.contains(&format!("attached: {first} OK ttl 1000 next 1")), "{replies:?}");
    assert!(replies.contains(&format!("OK session {second} ttl 1000 next 1")), "{replies:?}");
    assert_eq!(harness.count(harness.leader(), "end"), 0);
}

#[test]
fn open_with_wrong_client_id_does_not_renew() {
    let mut harness = Harness::serving(1);
    let a = harness.connect(1);
    harness.open(a, 1, 1_000);
    harness.advance(900);
    let nonce = super::requests::nonce(1);
    harness.submit(a, Request::OpenSession { client_id: "another", ttl_ms: 1_000, nonce });
    assert_eq!(harness.take_replies(a), ["INVALID (nonce)"]);
    harness.advance(350);
    assert!(ended(&mut harness, a));
}

#[test]
fn session_expires_after_disconnect_with_pending_keep_alive() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 1_000);
    harness.send_keep_alive(a, session);
    harness.disconnect(a);
    harness.advance(1_300);
    assert_eq!(harness.count(harness.leader(), "end expired 1"), 1);
}

#[test]
fn close_with_pending_keep_alive_leaves_no_timer() {
    let mut harness = Harness::serving(1);
    let a = harness.connect(1);
    let session = harness.open(a, 1, 1_000);
    harness.send(a, Request::CloseSession { session });
    harness.send_keep_alive(a, session);
    harness.settle();
    harness.advance(1_100);
    harness.are_barriers_held = true;
    let ticks = harness.ticks;
    harness.advance(5_000);
    assert_eq!(harness.barriers_held(), 0);
    assert!(harness.ticks - ticks <= 110, "{} ticks in 5 s", harness.ticks - ticks);
}

#[test]
fn leader_stall_extends_deadlines() {
    let mut harness = Harness::serving(1);
    let a = harness.connect(1);
    harness.open(a, 1, 1_000);
    harness.advance(500);
    // Simulate a one-hour process pause or clock jump.
    harness.now = harness.now + Span::from_ms(3_600_000);
    harness.advance(380);
    assert!(!ended(&mut harness, a), "500 + 100 + 380 ms of 1,000 have counted");
    harness.advance(300);
    assert!(ended(&mut harness, a));
}

#[test]
fn isolated_leader_neither_renews_nor_expires() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let a = harness.connect(leader);
    let session = harness.open(a, 1, 1_000);
    harness.isolate(leader);
    harness.advance_with_keep_alives(900, 100, &[(a, session)]);
    let replies = harness.take_replies(a);
    assert!(replies.is_empty(), "{replies:?}");
    harness.advance(3_000);
    assert!(harness.take_replies(a).iter().all(|line| line.starts_with("NOT_LEADER")));
    assert_eq!((harness.pending_calls(), harness.count(leader, "end")), (0, 0));
}

#[test]
fn mass_expiry_is_batched_and_spares_live_sessions() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let a = harness.connect(leader);
    let b = harness.connect(leader);
    let live: Vec<_> = (1..=100).map(|client| (b, harness.open(b, client, 2_000))).collect();
    let held = open_many(&mut harness, a, lockstep_cases::count(50_000).into(), 2_000);
    for (at, session) in held.iter().enumerate() {
        harness.submit(a, acquire(*session, 1, &format!("/ls/many/{at}"), 0));
    }
    assert_eq!(harness.cell(leader).table().locks_len(), held.len());
    harness.advance_with_keep_alives(2_250, 300, &live);
    harness.advance(10);
    let replies = harness.take_replies(b);
    assert_eq!(replies.len(), 8 * live.len(), "{replies:?}");
    assert!(replies.iter().all(|line| line.starts_with("alive: ") && line.ends_with(" OK")), "{replies:?}");
    assert!(harness.barriers() < 40, "{} barriers", harness.barriers());
    let log = harness.log(leader);
    let batches: Vec<_> = log.iter().filter(|command| command.starts_with("end")).collect();
    assert!(
        batches.len() >= held.len() / 256
            && batches.iter().all(|batch| batch.len() <= "end expired 256".len())
    );
    assert_eq!(
        (harness.cell(leader).table().sessions_len(), harness.cell(leader).table().locks_len()),
        (100, 0)
    );
}

#[test]
fn failed_expiry_proposal_keeps_session_and_backs_off() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let a = harness.connect(leader);
    let session = harness.open(a, 1, 1_000);
    harness.submit(a, acquire(session, 1, NAME, 0));
    let b = harness.connect(leader);
    let waiter = harness.open(b, 2, 60_000);
    harness.submit(b, acquire(waiter, 1, NAME, 450));
    // Its silence is not logged yet.
    harness.advance(400);
    // A stuck leadership transfer makes proposals fail for a while.
    for node in (1..=3).filter(|node| *node != leader) {
        harness.hold_disk(node);
    }
    harness.submit(b, acquire(waiter, 2, "/ls/a/c", 0));
    harness.step(leader, Input::Stop);
    let ticks = harness.ticks;
    harness.advance(900);
    assert!(harness.cell(leader).raft().is_leader());
    assert!(harness.ticks - ticks < 300, "{} ticks in 900 ms", harness.ticks - ticks);
    assert_eq!((harness.count(leader, "end"), harness.count(leader, "tick")), (0, 1));
    harness.take_replies(a);
    harness.keep_alive(a, session);
    harness.advance(20);
    assert_eq!(
        harness.take_replies(a),
        [format!("alive: {session} OK")],
        "a failed proposal does not mark the session as expiring"
    );
}

#[test]
fn sessions_on_one_connection_expire_independently() {
    let mut harness = Harness::serving(1);
    let a = harness.connect(1);
    let live = harness.open(a, 1, 1_000);
    let silent = harness.open(a, 2, 1_000);
    for _ in 0..5 {
        harness.submit(a, Request::KeepAlive(Rows::Slice(&[live])));
        harness.advance(300);
    }
    let replies = harness.take_replies(a);
    assert!(replies.contains(&format!("event: session {silent} expired")), "{replies:?}");
    assert!(!replies.contains(&format!("event: session {live} expired")), "{replies:?}");
}

#[test]
fn open_flood_is_shed_while_expiry_is_behind() {
    let mut harness = Harness::serving(1);
    let flooder = harness.connect(1);
    let other = harness.connect(1);
    open_many(&mut harness, flooder, 3_000, 1_000);
    harness.are_barriers_held = true;
    harness.advance(1_200);
    (0..1_000).for_each(|client| harness.send(flooder, open(10_000 + client, 1_000)));
    harness.open(other, 1, 1_000);
    assert!(harness.cell(1).table().sessions_len() < 3_300);
    harness.release_barriers();
    harness.advance(1_300);
    harness.take_replies(flooder);
    open_many(&mut harness, flooder, 1_000, 1_000);
}

#[test]
fn skipped_connection_must_catch_up_with_the_deadline() {
    let mut harness = Harness::serving(1);
    let slow = harness.connect(1);
    let other = harness.connect(1);
    let sessions = [harness.open(slow, 1, 1_000), harness.open(other, 2, 1_000)];
    let live = |harness: &Harness| sessions.map(|id| harness.cell(1).table().session(id).is_ok());
    harness.skipped = vec![slow];
    harness.advance(1_200);
    assert_eq!(live(&harness), [true, false]);
    let barriers = harness.barriers();
    harness.advance(1_000);
    assert_eq!(harness.barriers(), barriers, "a parked session is not polled");
    // This request dates from the session's silence. A keep-alive may have arrived after it.
    harness.catch_up(slow);
    assert_eq!(live(&harness), [true, false]);
    harness.catch_up(slow);
    assert_eq!(live(&harness), [false, false]);
}

#[test]
fn barrier_does_not_cover_a_deadline_after_its_start() {
    let mut harness = Harness::serving(1);
    let a = harness.connect(1);
    let session = harness.open(a, 1, 1_000);
    harness.advance(900);
    harness.are_barriers_held = true;
    harness.advance(200);
    harness.keep_alive(a, session);
    harness.advance(1_200);
    let barriers = harness.barriers();
    harness.release_barriers();
    harness.advance(20);
    assert!(harness.barriers() > barriers && harness.cell(1).table().session(session).is_err());
}
