//! Paginated listings.

use lockstep_wire::list::{List, ListRows, ListTarget, SessionRow};
use lockstep_wire::reply::{EndReason, Reply};
use lockstep_wire::request::{Acquire, Mode, Request};
use lockstep_wire::{RequestId, SessionId};

use super::harness::Harness;
use super::requests::{acquire, cancel, mutation};
use super::text;
use crate::{ConnectionId, Input};

const NAME: &str = "/ls/a/b";

/// One page of a listing.
struct Fetched<T> {
    rows: Vec<T>,
    next: Vec<u8>,
}

/// Copies what a test needs from the rows of a page.
type Extract<T> = fn(ListRows<'_>) -> Vec<T>;

fn fetch<T>(harness: &mut Harness, reader: ConnectionId, list: List<'_>, extract: Extract<T>) -> Fetched<T> {
    harness.call_with(reader, Request::List(list), |reply| {
        let Reply::Page(page) = reply else { panic!("not a page: {reply:?}") };
        Fetched { rows: extract(page.rows), next: page.next.to_vec() }
    })
}

/// Fetches a listing that has only one page.
pub(super) fn only_page<T>(
    harness: &mut Harness,
    reader: ConnectionId,
    target: ListTarget<'_>,
    extract: Extract<T>,
) -> Vec<T> {
    let page = fetch(harness, reader, List { target, after: &[] }, extract);
    assert!(page.next.is_empty(), "expected one page");
    page.rows
}

/// Fetches a listing that has several pages, calling `between` after the first.
pub(super) fn all_pages<T>(
    harness: &mut Harness,
    reader: ConnectionId,
    target: ListTarget<'_>,
    extract: Extract<T>,
    between: impl FnOnce(&mut Harness),
) -> Vec<T> {
    let Fetched { mut rows, mut next } = fetch(harness, reader, List { target, after: &[] }, extract);
    assert!(!next.is_empty(), "expected more than one page");
    between(harness);
    while !next.is_empty() {
        let page = fetch(harness, reader, List { target, after: &next }, extract);
        rows.extend(page.rows);
        next = page.next;
    }
    rows
}

/// The text of each row.
pub(super) fn lines(rows: ListRows<'_>) -> Vec<String> {
    text::rows(&rows)
}

fn lock_names(rows: ListRows<'_>) -> Vec<String> {
    let ListRows::Locks(rows) = rows else { panic!("not locks: {rows:?}") };
    rows.iter().map(|row| row.name.to_owned()).collect()
}

fn grant_times(rows: ListRows<'_>) -> Vec<u64> {
    let ListRows::Locks(rows) = rows else { panic!("not locks: {rows:?}") };
    rows.iter().map(|row| row.since_ms).collect()
}

/// The session of each holder or waiter.
fn claimants(rows: ListRows<'_>) -> Vec<SessionId> {
    if let ListRows::Holders(rows) = rows {
        assert!(rows.iter().all(|row| row.acquire_id == RequestId(1)));
        return rows.iter().map(|row| row.session).collect();
    }
    let ListRows::Waiters(rows) = rows else { panic!("not holders or waiters: {rows:?}") };
    assert!(rows.iter().all(|row| row.acquire_id == RequestId(1)));
    rows.iter().map(|row| row.session).collect()
}

fn session_rows(rows: ListRows<'_>) -> Vec<SessionRow<'static>> {
    let ListRows::Sessions(rows) = rows else { panic!("not sessions: {rows:?}") };
    rows.iter().map(|row| SessionRow { client_id: "", principal: "", ..row }).collect()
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
        all_pages(harness, client, ListTarget::Locks { path }, lock_names, |_| {})
    };
    let below: Vec<String> = std::iter::once(&names[150]).chain(&names[..150]).cloned().collect();
    assert_eq!(listed(&mut harness, "/ls/a/team"), below);
    assert_eq!(listed(&mut harness, "").len(), 153);
    assert_eq!(listed(&mut harness, "/ls/a").len(), 153);
    let one = only_page(&mut harness, client, ListTarget::Locks { path: "/ls/a/other" }, lines);
    assert_eq!(one, ["/ls/a/other 1+0 by \"client\" since 0"]);
    assert!(only_page(&mut harness, client, ListTarget::Locks { path: "/ls/a/oth" }, lines).is_empty());
}

#[test]
fn waiters_are_not_skipped_when_queue_changes() {
    let mut harness = Harness::serving(1);
    let client = harness.connect(1);
    let sessions = contend(&mut harness, client, 300, Mode::Exclusive);
    // Cancel some waiters from the first page, including its last row.
    let waiters = all_pages(&mut harness, client, ListTarget::Waiters { name: NAME }, claimants, |harness| {
        for at in [3, 60, 128] {
            harness.call(client, cancel(sessions[at], 2, 1));
        }
    });
    assert_eq!(waiters, sessions[1..]);
}

#[test]
fn holders_are_not_skipped_when_cursor_hold_ends() {
    let mut harness = Harness::serving(1);
    let client = harness.connect(1);
    let first = harness.open(client, 1_000, 60_000);
    harness.call(client, acquire(first, 1, NAME, 0));
    let sessions = contend(&mut harness, client, 300, Mode::Permits(500));
    harness.call(client, cancel(first, 2, 1));
    let target = ListTarget::Holders { name: NAME };
    assert_eq!(all_pages(&mut harness, client, target, claimants, |_| {}), sessions);
    let mut holders = all_pages(&mut harness, client, target, claimants, |harness| {
        harness.call(client, cancel(sessions[127], 2, 1));
    });
    holders.sort_unstable();
    holders.dedup();
    assert_eq!(holders, sessions);
}

#[test]
fn sessions_and_claims_are_listed_by_id() {
    let mut harness = Harness::serving(3);
    let client = harness.connect(harness.leader());
    let sessions = contend(&mut harness, client, 200, Mode::Exclusive);
    harness.call(client, Request::CloseSession { session: sessions[5] });
    harness.advance(700);
    let rows = all_pages(&mut harness, client, ListTarget::Sessions, session_rows, |_| {});
    let ids: Vec<SessionId> = rows.iter().map(|row| row.session).collect();
    assert_eq!(ids, [&sessions[..5], &sessions[6..]].concat());
    assert!(matches!(rows[0], SessionRow { holds: 1, waits: 0, .. }), "{:?}", rows[0]);
    assert!(matches!(rows[1], SessionRow { holds: 0, waits: 1, .. }), "{:?}", rows[1]);
    assert!((700..900).contains(&rows[198].silence_ms), "{:?}", rows[198]);

    let busy = sessions[0];
    for id in 2..=60 {
        harness.call(client, acquire(busy, id, &format!("/ls/a/{id}"), 0));
    }
    assert_eq!(only_page(&mut harness, client, ListTarget::Claims { session: busy }, lines).len(), 60);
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
    let since = only_page(&mut harness, client, ListTarget::Locks { path: "/ls/a" }, grant_times);
    assert!(since[0] >= 1_000_000 && since[1] == since[0] + 400 && since[2] >= since[0] + 1_000, "{since:?}");
    assert_eq!(harness.count(leader, "tick"), 3);
    harness.advance(5_000);
    assert_eq!(harness.count(leader, "tick"), 4, "an idle cell logs only its health probe");

    harness.call(client, cancel(session, 4, 1));
    let counts = harness.cell(leader).counts();
    assert_eq!(counts.holds_ended[EndReason::Cancelled as usize], 1);
    assert!((6_000..8_000).contains(&counts.hold_durations.sum().ms()), "{:?}", counts.hold_durations);
}
