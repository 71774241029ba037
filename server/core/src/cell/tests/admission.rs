//! Admission control under overload, partitions and invalid requests (`docs/design/overload.md`).

use std::ops::RangeInclusive;

use expect_test::expect;
use lockstep_flow::{Class, Ledger};
use lockstep_wire::DecodeError;
use lockstep_wire::frame::Header;
use lockstep_wire::request::{Request, kind};
use lockstep_wire::{CellId, Correlation, FencingToken, RequestId, SessionId};

use super::harness::{CELL, Harness};
use super::leases::{ONE, lease, take};
use super::requests::{acquire, open, release, token};
use crate::limits::WRITE_BACKLOG;
use crate::table::Limits;
use crate::{CACHE_BYTES_MAX, ConnectionId, Input};

const NAME: &str = "/ls/a/b";

const FLOODER: &str = "10.0.0.1:1";
const OTHER: &str = "10.0.0.2:1";
/// Appends an entry, and needs no session.
const REVOKE: Request<'static> =
    Request::Revoke { name: NAME, session: SessionId(1), acquire_id: RequestId(9) };

/// Repeats a request until it is rejected as overloaded. Returns how many were admitted.
fn flood(harness: &mut Harness, connection: ConnectionId, request: Request<'_>) -> usize {
    let mut is_admitted = || {
        harness.send(connection, request);
        !harness.take_replies(connection).iter().any(|reply| reply.starts_with("OVERLOADED"))
    };
    (0..=WRITE_BACKLOG).take_while(|_| is_admitted()).count()
}

/// What one connection can add to an empty backlog: its flow's share, and one more request.
fn share(class: Class) -> RangeInclusive<usize> {
    let share = Ledger::share(WRITE_BACKLOG, class);
    share..=share + 2
}

#[test]
fn write_flood_cannot_outrun_the_leaders_wal() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let flooder = harness.connect(leader);
    harness.hold_disk(leader);
    for _ in 0..WRITE_BACKLOG / 128 {
        (0..128).for_each(|_| harness.send(flooder, REVOKE));
        harness.settle();
    }
    let replies = harness.take_replies(flooder);
    assert_eq!(replies[0], "STALE_TOKEN", "the followers commit");
    assert!(replies.last().unwrap().starts_with("OVERLOADED"));
}

#[test]
fn overload_sheds_opens_then_acquires_but_not_releases_reads_or_keep_alives() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 60_000);
    let first = token(&harness.call(a, acquire(session, 1, NAME, 0))[0]);
    harness.is_bulk_cut = true;
    let opens = flood(&mut harness, a, open(2, 5_000));
    let acquires = flood(&mut harness, a, lease("/ls/a/c", ONE, take(1_000, 0)));
    assert!(share(Class::Open).contains(&opens) && share(Class::Acquire).contains(&(opens + acquires + 1)));
    assert!(harness.call(a, release(session, 2, 1, NAME, first)).is_empty(), "the release is pending");
    harness.submit(a, Request::GetLock { name: NAME });
    harness.keep_alive(a, session);
    harness.advance(20);
    let replies = harness.take_replies(a);
    assert_eq!(replies, [format!("OK held by: {session}, waiting:"), format!("alive: {session} OK")]);
}

#[test]
fn write_flood_is_bounded_in_bytes_and_spares_the_other_connections_of_its_flow() {
    let long_name = format!("/ls/a/{}", "x".repeat(500));
    let mut harness = Harness::serving(1);
    let flooder = harness.connect(1);
    let other = harness.connect(1);
    harness.hold_disk(1);
    let large = Request::Revoke { name: &long_name, session: SessionId(1), acquire_id: RequestId(9) };
    assert!((1 << 19..2 << 20).contains(&(flood(&mut harness, flooder, large) * long_name.len())));
    assert_eq!(flood(&mut harness, other, REVOKE), 1);
    harness.release_disk(1);
    harness.advance(100);
    assert_eq!(harness.take_replies(other), ["STALE_TOKEN"]);
    harness.take_replies(flooder);
    harness.hold_disk(1);
    assert!(
        share(Class::Release).contains(&flood(&mut harness, flooder, REVOKE)),
        "finished entries are refunded"
    );
}

#[test]
fn flood_from_any_number_of_connections_is_bounded_and_spares_another_flow() {
    for request in [open(1, 60_000), REVOKE] {
        let mut harness = Harness::serving(1);
        harness.hold_disk(1);
        for _ in 0..WRITE_BACKLOG {
            let flooder = harness.connect_from(1, FLOODER);
            harness.send(flooder, request);
        }
        assert!(harness.cell(1).backlog() < WRITE_BACKLOG as u64 * 9 / 10);
        let other = harness.connect_from(1, OTHER);
        assert!(flood(&mut harness, other, request) > 250);
    }
}

#[test]
fn deposed_leader_refunds_its_backlog() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let before = format!("{:?}", harness.cell(leader).admission);
    let client = harness.connect(leader);
    harness.is_bulk_cut = true;
    harness.submit(client, REVOKE);
    assert_ne!(format!("{:?}", harness.cell(leader).admission), before);
    harness.isolate(leader);
    harness.advance_until(5_000, |harness| !harness.cell(leader).raft().is_leader());
    assert_eq!(format!("{:?}", harness.cell(leader).admission), before);
}

#[test]
fn keep_alives_bypass_a_blocked_attach() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let a = harness.connect(leader);
    let b = harness.connect(leader);
    let one = harness.open(a, 1, 2_000);
    let two = harness.open(b, 2, 2_000);
    harness.is_bulk_cut = true;
    harness.submit(a, acquire(one, 1, NAME, 0));
    let c = harness.connect(leader);
    harness.send_attach(c, two, 2);
    harness.settle();
    harness.submit(b, Request::GetLock { name: NAME });
    harness.advance_with_keep_alives(900, 300, &[(a, one)]);
    harness.advance(10);
    assert!(harness.take_replies(c).is_empty(), "the old connection's requests may still consume ids");
    assert_eq!(harness.take_replies(b), ["OK held by:, waiting:"]);
    assert_eq!(harness.take_replies(a), vec![format!("alive: {one} OK"); 3]);
}

#[test]
fn stalled_leader_rejects_new_requests_as_not_executed() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 60_000);
    harness.is_bulk_cut = true;
    harness.submit(a, acquire(session, 1, NAME, 0));
    harness.advance(1_100);
    harness.take_replies(a);
    let replies = harness.call(a, acquire(session, 2, NAME, 0));
    assert!(replies[0].starts_with("NO_QUORUM"), "{replies:?}");
    let entries = harness.count(harness.leader(), "acquire");
    assert_eq!(entries, 1);
    harness.is_bulk_cut = false;
    harness.advance(600);
    assert!(harness.take_replies(a)[0].starts_with("OK token"), "the pending acquire completes");
    assert!(harness.call(a, acquire(session, 2, "/ls/a/c", 0))[0].starts_with("OK token"));
}

#[test]
fn invalid_requests_are_rejected_without_an_entry() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let follower = harness.follower();
    let a = harness.connect(leader);
    let session = harness.open(a, 1, 60_000);
    let entries = harness.log(leader).len();
    for name in ["job", "/ls/a/", "/ls//b", "", "/ls/a/\u{7}"] {
        harness.submit(a, acquire(session, 1, name, 0));
    }
    harness.submit(a, acquire(session, 1, NAME, 86_400_001));
    harness.submit(a, Request::GetLock { name: "" });
    let replies = harness.take_replies(a);
    assert!(replies.len() == 7 && replies.iter().all(|line| line.starts_with("INVALID")), "{replies:?}");
    let head = |kind| Header { kind, cell: CELL, correlation: Correlation(1) };
    let errors = [
        (kind::ACQUIRE, Some(DecodeError::Truncated("mode"))),
        (kind::ACQUIRE, Some(DecodeError::Trailing { bytes: 3 })),
        (kind::RELEASE, Some(DecodeError::TooLarge("name"))),
        (kind::GET_LOCK, Some(DecodeError::Invalid("name"))),
        (0x0199, Some(DecodeError::UnknownKind(0x0199))),
        (0x8110, Some(DecodeError::UnknownKind(0x8110))),
        (kind::STATUS, None),
    ];
    let replies = [leader, follower].map(|node| {
        let b = harness.connect(node);
        for (kind, error) in errors {
            let head = if error.is_some() { head(kind) } else { Header { cell: CellId(4), ..head(kind) } };
            harness.send_malformed(b, head, error);
        }
        harness.take_replies(b).join("\n")
    });
    assert_eq!(replies[0], replies[1]);
    expect![[r#"
        INVALID (message truncated in field `mode`)
        INVALID (3 trailing bytes after the message)
        INVALID (field `name` exceeds its limit)
        INVALID (invalid value in field `name`)
        UNSUPPORTED (unknown message kind 0x0199)
        UNSUPPORTED (unknown message kind 0x8110)
        WRONG_CELL (this connection serves cell 0, not cell 4)"#]]
    .assert_eq(&replies[0]);
    assert_eq!(harness.log(leader).len(), entries);
}

#[test]
fn name_owned_by_another_cell_is_redirected() {
    let mut harness = Harness::unstarted(1, Limits::default(), CACHE_BYTES_MAX);
    harness.cells = 8;
    harness.start(1);
    harness.advance_until(5_000, Harness::has_leader);
    let a = harness.connect(1);
    let session = harness.open(a, 1, 60_000);
    let entries = harness.log(1).len();
    let here = "/ls/demo/job";
    let elsewhere = "/ls/pay/job";
    harness.submit(a, acquire(session, 1, elsewhere, 0));
    harness.submit(a, release(session, 1, 1, elsewhere, 1));
    harness.submit(a, Request::GetLock { name: elsewhere });
    harness.submit(a, Request::CheckToken { name: elsewhere, token: FencingToken(1), session });
    let rejected = "WRONG_CELL (/ls/pay/job belongs to cell 4, not to cell 0)";
    assert_eq!(harness.take_replies(a), [rejected; 4]);
    assert_eq!(harness.log(1).len(), entries);
    assert!(
        harness.call(a, acquire(session, 1, here, 0))[0].starts_with("OK token"),
        "the request id was not consumed"
    );
}

#[test]
fn second_hello_is_ignored() {
    let mut harness = Harness::serving(1);
    let a = harness.connect(1);
    let error = Some(DecodeError::UnknownKind(kind::HELLO));
    let head = Header { kind: kind::HELLO, cell: CELL, correlation: Correlation(9) };
    harness.step(1, Input::Malformed { connection: a, head, error });
    assert!(harness.take_replies(a).is_empty());
}

#[test]
fn any_member_serves_status_and_members() {
    let mut harness = Harness::serving(3);
    for node in 1..=3 {
        let a = harness.connect(node);
        harness.submit(a, Request::Status);
        harness.submit(a, Request::Members);
        let role = if node == harness.leader() { "leader" } else { "follower" };
        assert_eq!(harness.take_replies(a), [format!("OK {role} sessions 0"), "OK members 3".to_owned()]);
    }
}
