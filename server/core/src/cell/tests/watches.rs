//! Watch notifications.

use lockstep_wire::request::{Acquire, Request};
use lockstep_wire::watch::Watch;
use lockstep_wire::{Correlation, Revision, SessionId};

use super::harness::Harness;
use super::requests::{acquire, mutation, release, token};
use super::snapshot::grow;
use crate::table::Limits;
use crate::{CACHE_BYTES_MAX, ConnectionId, Input, WatchLimits};

mod limits;
mod state;

const NAME: &str = "/ls/a/leader";

fn watch(path: &str) -> Watch<'_> {
    Watch { path, is_prefix: false, since: Revision(0), at_least: Revision(0) }
}

fn watch_prefix(path: &str) -> Request<'_> {
    Request::Watch(Watch { is_prefix: true, ..watch(path) })
}

/// A client of the leader, with a session.
#[derive(Clone, Copy)]
struct Client {
    connection: ConnectionId,
    session: SessionId,
}

fn client(harness: &mut Harness, number: u64) -> Client {
    let connection = harness.connect(harness.leader());
    Client { connection, session: harness.open(connection, number, 60_000) }
}

fn granted(harness: &mut Harness, Client { connection, session }: Client, id: u64, name: &str) -> u64 {
    token(harness.call(connection, acquire(session, id, name, 0)).last().expect("the acquire gets a reply"))
}

/// A single member with the given limits.
fn limited(limits: Limits, watch_limits: WatchLimits) -> Harness {
    let mut harness = Harness::unstarted(1, limits, CACHE_BYTES_MAX);
    harness.watch_limits = watch_limits;
    harness.start(1);
    harness.advance_until(5_000, Harness::has_leader);
    harness
}

/// Acquires `count` locks below `path`, each with a value of `value_bytes`.
fn populate(harness: &mut Harness, path: &str, count: u64, value_bytes: usize) {
    let value = vec![7; value_bytes];
    for first in (0..count).step_by(50) {
        let Client { connection, session } = client(harness, 1_000 + first);
        for number in first..count.min(first + 50) {
            let name = format!("{path}/{number}");
            let acquire = Acquire::exclusive(mutation(session, number - first + 1), &name);
            harness.send(connection, Request::Acquire(Acquire { value: &value, ..acquire }));
        }
        harness.settle();
    }
}

/// Lets a watcher on member 1 read for `ms`, and returns its replies.
fn read(harness: &mut Harness, connection: ConnectionId, ms: u64) -> Vec<String> {
    for _ in 0..ms {
        harness.step(1, Input::Writable { connection });
        harness.advance(1);
    }
    harness.take_replies(connection)
}

#[test]
fn follower_without_entries_goes_silent_until_it_catches_up() {
    for needs_snapshot in [false, true] {
        let mut harness = Harness::uncached(3);
        let one = client(&mut harness, 1);
        harness.advance(60);
        let leader = harness.leader();
        let behind = harness.follower();
        let watcher = harness.connect(behind);
        assert_eq!(harness.call(watcher, Request::Watch(watch(NAME))).len(), 1);
        harness.bulk_cut_to = Some(behind);
        let token = granted(&mut harness, one, 1, NAME);
        if needs_snapshot {
            grow(&mut harness, one.connection, 10..15);
            harness.take_snapshot(leader);
            harness.recycle(leader, harness.snapshots(leader)[0].index);
        }
        harness.advance(12_000);
        assert!(harness.cell(behind).raft().leader().is_some(), "heartbeats still arrive");
        let late = harness.connect(behind);
        assert_eq!(harness.call(late, Request::Watch(watch(NAME))), [""; 0]);
        assert_eq!(harness.take_replies(watcher), [""; 0]);
        harness.bulk_cut_to = None;
        harness.advance(10_000);
        let held = format!("+{NAME} {token}");
        assert!(harness.take_replies(late)[0].ends_with(&held));
        assert!(harness.take_replies(watcher)[0].ends_with(if needs_snapshot { "COMPACTED" } else { &held }));
    }
}

/// A follower learns of a commit from a later append, or once its own copy is durable.
#[test]
fn follower_with_frozen_disk_sends_no_stale_progress() {
    let mut harness = Harness::serving(3);
    let one = client(&mut harness, 1);
    harness.advance(60);
    let watcher = harness.connect(harness.follower());
    assert_eq!(harness.call(watcher, Request::Watch(watch(NAME))).len(), 1);
    harness.hold_disk(harness.follower());
    let token = granted(&mut harness, one, 1, NAME);
    harness.advance(12_000);
    let replies = harness.take_replies(watcher);
    assert!(replies.first().is_none_or(|first| first.ends_with(&format!("+{NAME} {token}"))), "{replies:?}");
}

#[test]
fn prefix_watch_matches_its_path_and_descendants() {
    let mut harness = Harness::serving(1);
    let one = client(&mut harness, 1);
    granted(&mut harness, one, 1, "/ls/a/team-b/x");
    let inside = granted(&mut harness, one, 2, "/ls/a/team/x");
    let watcher = harness.connect(1);
    let replies = harness.call(watcher, watch_prefix("/ls/a/team"));
    assert!(replies[0].ends_with(&format!(": +/ls/a/team/x {inside}")), "{replies:?}");
    let root = granted(&mut harness, one, 3, "/ls/a/team");
    assert_eq!(harness.take_replies(watcher), [format!("changes {root}: +/ls/a/team {root}")]);
    let late = harness.connect(1);
    let state = format!("state {root}: +/ls/a/team {root} +/ls/a/team/x {inside}");
    assert_eq!(harness.call(late, watch_prefix("/ls/a/team")), [state]);
    granted(&mut harness, one, 4, "/ls/a/other/x");
    assert_eq!(harness.take_replies(watcher).len(), 0);
    let deep = granted(&mut harness, one, 5, "/ls/a/team/y/z");
    assert_eq!(harness.take_replies(watcher), [format!("changes {deep}: +/ls/a/team/y/z {deep}")]);
    let all = harness.connect(1);
    assert_eq!(harness.call(all, watch_prefix("/ls/a"))[0].matches('+').count(), 5);
}

#[test]
fn lagging_replica_waits_for_requested_revision() {
    let mut harness = Harness::serving(3);
    let one = client(&mut harness, 1);
    let behind = harness.follower();
    harness.isolate(behind);
    let token = granted(&mut harness, one, 1, NAME);
    let watcher = harness.connect(behind);
    let replies = harness.call(watcher, Request::Watch(Watch { at_least: Revision(token), ..watch(NAME) }));
    assert_eq!(replies.len(), 0, "{replies:?}");
    harness.heal();
    harness.advance(3_000);
    let replies = harness.take_replies(watcher);
    assert!(replies[0].ends_with(&format!(": +{NAME} {token}")), "{replies:?}");
}

#[test]
fn watch_resumes_on_any_replica() {
    let mut harness = Harness::serving(3);
    let one = client(&mut harness, 1);
    let first = granted(&mut harness, one, 1, NAME);
    harness.call(one.connection, release(one.session, 2, 1, NAME, first));
    let second = granted(&mut harness, one, 3, NAME);
    harness.advance(60);
    let since = Watch { since: Revision(first), ..watch(NAME) };
    for node in 1..=3 {
        let watcher = harness.connect(node);
        let replies = harness.call(watcher, Request::Watch(since));
        let rows = replies[0].split_once(": ").expect("changes").1;
        assert_eq!(rows, format!("-{NAME} {first} released +{NAME} {second}"));
    }
    // A replica that starts from a snapshot has no earlier history.
    harness.take_snapshot(1);
    let through = harness.snapshots(1)[0].index;
    harness.recycle(1, through);
    harness.crash(1);
    harness.start(1);
    harness.advance(2_000);
    let watcher = harness.connect(1);
    assert_eq!(harness.call(watcher, Request::Watch(since)), ["COMPACTED"]);
    assert!(harness.call(watcher, Request::Watch(watch(NAME)))[0].starts_with("state "));
}

#[test]
fn snapshot_install_ends_watches_with_compacted() {
    let mut harness = Harness::uncached(3);
    let one = client(&mut harness, 1);
    harness.advance(60);
    let leader = harness.leader();
    let behind = harness.follower();
    let watcher = harness.connect(behind);
    harness.call(watcher, Request::Watch(watch(NAME)));
    harness.isolate(behind);
    let first = granted(&mut harness, one, 1, NAME);
    harness.call(one.connection, release(one.session, 2, 1, NAME, first));
    let second = granted(&mut harness, one, 3, NAME);
    grow(&mut harness, one.connection, 10..15);
    harness.take_snapshot(leader);
    let through = harness.snapshots(leader)[0].index;
    harness.recycle(leader, through);
    harness.heal();
    harness.advance(5_000);
    assert!(!harness.snapshots(behind).is_empty(), "the replica installed a snapshot");
    assert_eq!(harness.take_replies(watcher), ["COMPACTED"]);
    let replies = harness.call(watcher, Request::Watch(watch(NAME)));
    assert!(replies[0].ends_with(&format!(": +{NAME} {second}")), "{replies:?}");
}

#[test]
fn resumed_watch_sees_holder_but_not_waiters() {
    let mut harness = Harness::serving(3);
    let one = client(&mut harness, 1);
    let two = client(&mut harness, 2);
    let watcher = harness.connect(harness.leader());
    let replies = harness.call(watcher, Request::Watch(watch(NAME))).remove(0);
    let since =
        replies.strip_prefix("state ").and_then(|it| it.strip_suffix(':')).expect("the lock has no holder");
    let since = Revision(since.parse().expect("a revision"));
    harness.disconnect(watcher);
    let first = granted(&mut harness, one, 1, NAME);
    harness.call(two.connection, acquire(two.session, 1, NAME, 60_000));
    let watcher = harness.connect(harness.leader());
    let replies = harness.call(watcher, Request::Watch(Watch { since, at_least: since, ..watch(NAME) }));
    assert!(replies.len() == 1 && replies[0].ends_with(&format!(": +{NAME} {first}")), "{replies:?}");
    harness.call(one.connection, release(one.session, 2, 1, NAME, first));
    let replies = harness.take_replies(watcher);
    assert!(
        replies.len() == 1 && replies[0].contains(&format!("-{NAME} {first} released +{NAME} ")),
        "{replies:?}"
    );
}

#[test]
fn slow_watcher_is_paused_and_then_catches_up() {
    let mut harness = Harness::serving(1);
    // A session has a window of 64 requests.
    let clients: Vec<_> = (1..=8).map(|number| client(&mut harness, number)).collect();
    let [slow, fast] = [harness.connect(1), harness.connect(1)];
    harness.call(slow, watch_prefix("/ls/a"));
    harness.call(fast, watch_prefix("/ls/a"));
    let names: Vec<String> = (0..400).map(|number| format!("/ls/a/{number}")).collect();
    let value = [7; 1_000];
    let mut replies = String::new();
    let mut received = 0;
    for (name, number) in names.iter().zip(0..) {
        let Client { connection, session } = clients[number / 50];
        let mutation = mutation(session, (number % 50) as u64 + 1);
        harness.call(
            connection,
            Request::Acquire(Acquire { value: &value, ..Acquire::exclusive(mutation, name) }),
        );
        replies += &harness.take_replies(slow).concat();
        received += harness.take_replies(fast).len();
        // The fast watcher keeps reading.
        if std::mem::take(&mut harness.awaiting_writable).contains(&fast) {
            harness.step(1, Input::Writable { connection: fast });
            harness.settle();
        }
    }
    assert!(received >= 399, "{received} notifications to the fast watcher");
    assert!(
        replies.matches('+').count() < 40,
        "{} changes to the slow watcher",
        replies.matches('+').count()
    );
    for _ in 0..8 {
        harness.step(1, Input::Writable { connection: slow });
        harness.settle();
        replies += &harness.take_replies(slow).concat();
    }
    assert_eq!(replies.matches('+').count(), 400);
}

#[test]
fn progress_notifications_respect_backpressure() {
    let mut harness = Harness::serving(1);
    let slow = harness.connect(1);
    for number in 0..100 {
        harness.submit(slow, Request::Watch(watch(&format!("/ls/a/{number}"))));
    }
    assert_eq!(harness.take_replies(slow).len(), 100, "one initial state per watch");
    harness.advance(300_000);
    let replies = harness.take_replies(slow).len();
    assert!((1..=500).contains(&replies), "{replies} notifications");
}

/// A grant does not wait until thousands of watchers are notified.
#[test]
fn fan_out_is_spread_over_iterations() {
    let mut harness = Harness::serving(1);
    let one = client(&mut harness, 1);
    let watchers: Vec<ConnectionId> = (0..100).map(|_| harness.connect(1)).collect();
    for watcher in watchers.iter().cycle().take(3_000) {
        harness.submit(*watcher, Request::Watch(watch(NAME)));
    }
    let replies = |harness: &mut Harness| {
        watchers.iter().flat_map(|it| harness.take_replies(*it)).collect::<Vec<String>>()
    };
    assert_eq!(replies(&mut harness).len(), 3_000, "one initial state per watch");
    let token = granted(&mut harness, one, 1, NAME);
    let mut received = replies(&mut harness);
    assert!((1..=256).contains(&received.len()), "{} notifications in the grant's iteration", received.len());
    for _ in 0..200 {
        let before = received.len();
        harness.advance(1);
        received.extend(replies(&mut harness));
        assert!(received.len() <= before + 256, "{} notifications in 1 ms", received.len() - before);
    }
    assert_eq!(received, vec![format!("changes {token}: +{NAME} {token}"); 3_000]);
}

#[test]
fn idle_watcher_gets_progress_until_disconnect() {
    let mut harness = Harness::serving(3);
    let one = client(&mut harness, 1);
    harness.advance(60);
    let watcher = harness.connect(harness.follower());
    harness.call(watcher, Request::Watch(watch("/ls/a/idle")));
    let token = granted(&mut harness, one, 1, NAME);
    harness.advance(5_100);
    assert_eq!(harness.take_replies(watcher), [format!("changes {}:", token + 1)], "after one idle tick");
    let other = harness.connect(harness.leader());
    let rejected = harness.call(other, Request::Watch(watch("leader")));
    assert!(rejected[0].starts_with("INVALID"), "{rejected:?}");
    harness.disconnect(watcher);
    granted(&mut harness, one, 2, "/ls/a/idle");
    harness.advance(6_000);
    assert_eq!(harness.take_replies(watcher).len(), 0);
}

#[test]
fn reused_correlation_id_leaves_no_stale_watch() {
    let mut harness = Harness::serving(1);
    let one = client(&mut harness, 1);
    let connection = ConnectionId(999);
    let send = |harness: &mut Harness, correlation, request| {
        harness.step(1, Input::Request { connection, correlation: Correlation(correlation), request });
        harness.settle();
    };
    let next = Revision(harness.cell(1).table().revision().0 + 1);
    send(&mut harness, 7, Request::Watch(Watch { at_least: next, ..watch(NAME) }));
    send(&mut harness, 8, Request::Unwatch { watch: Correlation(7) });
    send(&mut harness, 7, Request::Watch(watch(NAME)));
    harness.advance(1_000);
    granted(&mut harness, one, 1, "/ls/a/other");
    harness.step(1, Input::Disconnected { connection });
    // A stale progress timer would panic here.
    harness.advance(12_000);
    assert!(harness.has_leader());
}
