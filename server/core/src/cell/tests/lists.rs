//! Paginated listings.

use lockstep_wire::SessionId;
use lockstep_wire::list::{List, ListTarget};
use lockstep_wire::reply::EndReason;
use lockstep_wire::request::{Acquire, Mode, Request};

use super::harness::Harness;
use super::requests::{acquire, cancel, mutation};
use crate::{ConnectionId, Input};

const NAME: &str = "/ls/a/b";

/// Fetches one page and returns its words and the next cursor.
pub(super) fn page(
    harness: &mut Harness,
    reader: ConnectionId,
    kind: ListTarget<'_>,
    after: &[u8],
) -> (Vec<String>, Vec<u8>) {
    let replies = harness.call(reader, Request::List(List { target: kind, after }));
    let (rows, next) = replies[0].rsplit_once(" next=").expect("the reply is a list page");
    let rows = rows.strip_prefix("OK:").expect("the reply is a list page");
    let next = next.as_bytes().chunks(2).map(|digits| {
        u8::from_str_radix(std::str::from_utf8(digits).unwrap(), 16).expect("the cursor is hex")
    });
    (rows.split(' ').filter(|word| !word.is_empty()).map(str::to_owned).collect(), next.collect())
}

/// Fetches the words of all pages, calling `between` after the first page.
pub(super) fn all_pages(
    harness: &mut Harness,
    reader: ConnectionId,
    kind: ListTarget<'_>,
    between: impl FnOnce(&mut Harness),
) -> Vec<String> {
    let (mut words, mut next) = page(harness, reader, kind, &[]);
    assert!(!next.is_empty(), "expected more than one page");
    between(harness);
    while !next.is_empty() {
        let (more, cursor) = page(harness, reader, kind, &next);
        words.extend(more);
        next = cursor;
    }
    words
}

fn count(number: u64) -> impl Iterator<Item = u64> {
    1..=number
}

/// Opens `size` sessions that all request the same lock.
fn contend(harness: &mut Harness, client: ConnectionId, size: u64, mode: Mode) -> Vec<SessionId> {
    let sessions: Vec<SessionId> = count(size).map(|number| harness.open(client, number, 60_000)).collect();
    for session in &sessions {
        let request = Acquire { mode, wait_ms: 60_000, ..Acquire::exclusive(mutation(*session, 1), NAME) };
        harness.call(client, Request::Acquire(request));
    }
    sessions
}

#[test]
fn locks_are_listed_by_name_below_a_path() {
    let mut harness = Harness::serving(1);
    let client = harness.connect(1);
    let mut names: Vec<String> = count(150).map(|number| format!("/ls/a/team/{number:03}")).collect();
    names.extend(["/ls/a/team", "/ls/a/team-b/x", "/ls/a/other"].map(str::to_owned));
    for (name, number) in names.iter().zip(1..) {
        let session = harness.open(client, number, 60_000);
        harness.call(client, acquire(session, 1, name, 0));
    }
    let listed = |harness: &mut Harness, path| {
        let words = all_pages(harness, client, ListTarget::Locks { path }, |_| {});
        words.into_iter().filter(|word| word.starts_with('/')).collect::<Vec<String>>()
    };
    let below: Vec<String> = std::iter::once(&names[150]).chain(&names[..150]).cloned().collect();
    assert_eq!(listed(&mut harness, "/ls/a/team"), below);
    assert_eq!(listed(&mut harness, "").len(), 153);
    assert_eq!(listed(&mut harness, "/ls/a").len(), 153);
    let (one, next) = page(&mut harness, client, ListTarget::Locks { path: "/ls/a/other" }, &[]);
    assert_eq!((one.join(" "), next.len()), ("/ls/a/other 1+0 by \"client\" since 0".to_owned(), 0));
    let (none, _) = page(&mut harness, client, ListTarget::Locks { path: "/ls/a/oth" }, &[]);
    assert_eq!(none.len(), 0);
}

#[test]
fn waiters_are_not_skipped_when_queue_changes() {
    let mut harness = Harness::serving(1);
    let client = harness.connect(1);
    let sessions = contend(&mut harness, client, 300, Mode::Exclusive);
    // Cancel some waiters from the first page, including its last row.
    let words = all_pages(&mut harness, client, ListTarget::Waiters { name: NAME }, |harness| {
        for at in [3, 60, 128] {
            harness.call(client, cancel(sessions[at], 2, 1));
        }
    });
    let shown: Vec<&String> = words.iter().filter(|word| word.contains('/')).collect();
    let expected: Vec<String> = sessions[1..].iter().map(|session| format!("{session}/1")).collect();
    assert_eq!(shown, expected.iter().collect::<Vec<_>>());
}

#[test]
fn holders_are_not_skipped_when_cursor_hold_ends() {
    let mut harness = Harness::serving(1);
    let client = harness.connect(1);
    let first = harness.open(client, 1_000, 60_000);
    harness.call(client, acquire(first, 1, NAME, 0));
    let sessions = contend(&mut harness, client, 300, Mode::Permits(500));
    harness.call(client, cancel(first, 2, 1));
    let words = all_pages(&mut harness, client, ListTarget::Holders { name: NAME }, |_| {});
    let expected: Vec<String> = sessions.iter().map(|session| format!("{session}/1")).collect();
    assert_eq!(words, expected);
    let mut words = all_pages(&mut harness, client, ListTarget::Holders { name: NAME }, |harness| {
        harness.call(client, cancel(sessions[127], 2, 1));
    });
    words.sort_unstable_by_key(|word| word.split('/').next().unwrap().parse::<u64>().unwrap());
    words.dedup();
    assert_eq!(words, expected);
}

#[test]
fn sessions_and_claims_are_listed_by_id() {
    let mut harness = Harness::serving(3);
    let client = harness.connect(harness.leader());
    let sessions = contend(&mut harness, client, 200, Mode::Exclusive);
    harness.call(client, Request::CloseSession { session: sessions[5] });
    harness.advance(700);
    let words = all_pages(&mut harness, client, ListTarget::Sessions, |_| {});
    let rows: Vec<&[String]> = words.chunks(4).collect();
    let ids: Vec<&String> = rows.iter().map(|row| &row[0]).collect();
    let expected: Vec<String> = sessions
        .iter()
        .enumerate()
        .filter(|(at, _)| *at != 5)
        .map(|(_, session)| session.to_string())
        .collect();
    assert_eq!(ids, expected.iter().collect::<Vec<_>>());
    assert_eq!((&*rows[0][1], &*rows[1][1]), ("1+0", "0+1"));
    let silence: u64 = rows[198][3].parse().unwrap();
    assert!((700..900).contains(&silence), "{silence}");

    let busy = sessions[0];
    for id in 2..=60 {
        harness.call(client, acquire(busy, id, &format!("/ls/a/{id}"), 0));
    }
    let (claims, next) = page(&mut harness, client, ListTarget::Claims { session: busy }, &[]);
    assert_eq!((claims.len(), next.len()), (120, 0));
    let replies = harness.call(
        client,
        Request::List(List { target: ListTarget::Claims { session: sessions[5] }, after: &[] }),
    );
    assert_eq!(replies, ["SESSION_EXPIRED"]);
}

#[test]
fn invalid_cursor_is_rejected() {
    let mut harness = Harness::serving(1);
    let client = harness.connect(1);
    for kind in [ListTarget::Sessions, ListTarget::Holders { name: NAME }, ListTarget::Waiters { name: NAME }]
    {
        let replies =
            harness.call(client, Request::List(List { target: kind, after: b"nonsense, and long" }));
        assert_eq!(replies, ["INVALID (after: not a cursor returned by this list)"]);
    }
    let replies =
        harness.call(client, Request::List(List { target: ListTarget::Locks { path: "job" }, after: &[] }));
    assert!(replies[0].starts_with("INVALID (name: "), "{replies:?}");
}

#[test]
fn grant_time_comes_from_leader_clock() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let client = harness.connect(leader);
    let session = harness.open(client, 1, 60_000);
    for node in 1..=3 {
        harness.step(node, Input::WallClock { ms: 1_000_000 });
    }
    harness.call(client, acquire(session, 1, "/ls/a/1", 0));
    harness.advance(400);
    harness.call(client, acquire(session, 2, "/ls/a/2", 0));
    harness.advance(700);
    harness.call(client, acquire(session, 3, "/ls/a/3", 0));
    let (rows, _) = page(&mut harness, client, ListTarget::Locks { path: "/ls/a" }, &[]);
    let since: Vec<u64> = rows.iter().filter_map(|word| word.parse().ok()).collect();
    assert!(since[0] >= 1_000_000 && since[1] == since[0] + 400 && since[2] >= since[0] + 1_000, "{since:?}");
    assert_eq!(harness.count(leader, "tick"), 3);
    harness.advance(5_000);
    assert_eq!(harness.count(leader, "tick"), 4, "an idle cell logs only its health probe");

    harness.call(client, cancel(session, 4, 1));
    let counts = harness.cell(leader).counts();
    assert_eq!(counts.holds_ended[EndReason::Cancelled as usize], 1);
    assert!((6_000..8_000).contains(&counts.hold_durations.sum().ms()), "{:?}", counts.hold_durations);
}
