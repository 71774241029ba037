//! Admission control under overload, partitions and invalid requests (`docs/design/shard.md`).

use expect_test::expect;
use lockstep_wire::DecodeError;
use lockstep_wire::frame::Header;
use lockstep_wire::request::{Request, kind};
use lockstep_wire::{CellId, Correlation, FencingToken, RequestId, SessionId};

use super::harness::{CELL, Harness};
use super::requests::{acquire, mutation, open, release, token};
use crate::table::Limits;
use crate::{CACHE_BYTES_MAX, Input};

const NAME: &str = "/ls/a/b";

/// Grows the leader's backlog to `entries`, from connections that each stay within their share.
pub(super) fn fill_backlog(harness: &mut Harness, entries: u64) {
    let leader = harness.leader();
    for _ in harness.cell(leader).backlog()..entries {
        let connection = harness.connect(leader);
        harness.send(
            connection,
            Request::Revoke { name: NAME, session: SessionId(1), acquire_id: RequestId(9) },
        );
    }
    harness.settle();
    assert!(harness.cell(leader).backlog() >= entries, "each request appends an entry");
}

#[test]
fn write_flood_cannot_outrun_the_leaders_wal() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let flooder = harness.connect(leader);
    harness.hold_disk(leader);
    for _ in 0..100 {
        for _ in 0..100 {
            harness.send(
                flooder,
                Request::Revoke { name: NAME, session: SessionId(1), acquire_id: RequestId(9) },
            );
        }
        harness.settle();
    }
    let replies = harness.take_replies(flooder);
    assert_eq!(replies[0], "STALE_TOKEN", "the followers commit");
    assert!(replies.last().unwrap().starts_with("OVERLOADED"));
}

#[test]
fn overload_sheds_opens_then_acquires_but_not_keep_alives() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let a = harness.connect(leader);
    let session = harness.open(a, 1, 60_000);
    let first = token(&harness.call(a, acquire(session, 1, NAME, 0))[0]);
    harness.is_bulk_cut = true;
    fill_backlog(&mut harness, 16_384);
    assert!(harness.call(a, open(2, 5_000))[0].starts_with("OVERLOADED"));
    fill_backlog(&mut harness, 32_768);
    let next = 2;
    assert!(harness.call(a, acquire(session, next, "/ls/a/c", 0))[0].starts_with("OVERLOADED"));
    assert!(
        harness.call(a, release(session, next, 1, NAME, first)).is_empty(),
        "the release is admitted and pending"
    );
    harness.submit(a, Request::GetLock { name: NAME });
    harness.keep_alive(a, session);
    harness.advance(20);
    let replies = harness.take_replies(a);
    assert_eq!(replies, [format!("OK held by: {session}, waiting:"), format!("alive: {session} OK")]);
}

#[test]
fn write_flood_is_bounded_in_bytes_and_spares_other_connections() {
    let long_name = format!("/ls/a/{}", "x".repeat(500));
    for (name, count) in [(long_name.as_str(), 8_000), (NAME, 10_000)] {
        let mut harness = Harness::serving(1);
        let (flooder, other) = (harness.connect(1), harness.connect(1));
        let session = harness.open(other, 1, 60_000);
        let revoke = || Request::Revoke { name, session, acquire_id: RequestId(9) };
        harness.hold_disk(1);
        (0..count).for_each(|_| harness.send(flooder, revoke()));
        harness.submit(other, acquire(session, 1, NAME, 0));
        assert!(harness.take_replies(flooder)[0].starts_with("OVERLOADED"));
        assert!(harness.cell(1).backlog() * (name.len() as u64) < 3 << 20);
        harness.release_disk(1);
        harness.advance(100);
        assert!(harness.take_replies(other)[0].starts_with("OK token"));
        harness.take_replies(flooder);
        assert_eq!(harness.call(flooder, revoke()), ["STALE_TOKEN"], "applied entries free the share");
    }
}

#[test]
fn write_flood_from_many_connections_spares_a_new_client() {
    for is_open in [true, false] {
        let mut harness = Harness::serving(1);
        let flooders: Vec<_> = (1..=300)
            .map(|client| {
                let connection = harness.connect(1);
                (client, connection, harness.open(connection, client, 60_000))
            })
            .collect();
        harness.hold_disk(1);
        for (client, connection, session) in flooders {
            for id in 2..62 {
                let set = Request::SetValue {
                    mutation: mutation(session, id),
                    acquire_id: RequestId(1),
                    value: b"",
                };
                harness.send(connection, if is_open { open(client * 1_000 + id, 60_000) } else { set });
            }
        }
        let other = harness.connect(1);
        harness.submit(other, open(999, 60_000));
        assert!(harness.take_replies(other).is_empty(), "the open is admitted and pending");
        assert!((8_192..11_000).contains(&harness.cell(1).backlog()));
    }
}

#[test]
fn competing_source_gets_a_bounded_backlog_whatever_its_connection_count() {
    let mut harness = Harness::serving(1);
    let other = harness.connect_from(1, "10.0.0.2:1");
    let revoke = || Request::Revoke { name: NAME, session: SessionId(1), acquire_id: RequestId(9) };
    harness.hold_disk(1);
    for index in 0..4_000 {
        let flooder = harness.connect_from(1, "10.0.0.1:1");
        harness.send(flooder, revoke());
        if index % 400 == 399 {
            harness.send(other, revoke());
        }
    }
    harness.settle();
    assert!((2_048..2_400).contains(&harness.cell(1).backlog()));
    harness.release_disk(1);
    harness.advance(100);
    assert_eq!(harness.take_replies(other), ["STALE_TOKEN"; 10]);
    let flooder = harness.connect_from(1, "10.0.0.1:1");
    assert_eq!(harness.call(flooder, revoke()), ["STALE_TOKEN"]);
}

#[test]
fn source_that_floods_many_cells_gets_one_pool_in_total() {
    let mut harness = Harness::serving(1);
    let [flooder, other] = ["10.0.0.1:1", "10.0.0.2:1"].map(|address| harness.connect_from(1, address));
    let revoke = || Request::Revoke { name: NAME, session: SessionId(1), acquire_id: RequestId(9) };
    assert!(!harness.cell(1).has_write_backlog());
    harness.cell_mut(1).share_write_backlog(32);
    harness.hold_disk(1);
    (0..4_000).for_each(|_| harness.send(flooder, revoke()));
    assert!(harness.cell(1).has_write_backlog() && (500..520).contains(&harness.cell(1).backlog()));
    (0..100).for_each(|_| harness.send(other, revoke()));
    harness.release_disk(1);
    harness.advance(100);
    assert_eq!(harness.take_replies(other), ["STALE_TOKEN"; 100]);
}

#[test]
fn keep_alives_bypass_a_blocked_attach() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let (a, b) = (harness.connect(leader), harness.connect(leader));
    let (one, two) = (harness.open(a, 1, 2_000), harness.open(b, 2, 2_000));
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
    let (here, elsewhere) = ("/ls/demo/job", "/ls/pay/job");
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
