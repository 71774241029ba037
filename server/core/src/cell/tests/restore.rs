//! Restoring a cell from a backup: invalidated state, the grace period and mismatched members.

use lockstep_wire::request::{AdminRequest, Request};
use lockstep_wire::watch::Watch;
use lockstep_wire::{Epoch, FencingToken, NodeId, Revision, SessionId, SnapshotId, Term};

use super::harness::Harness;
use super::requests::{acquire, cancel, release, token};
use crate::table::{Durations, Limits, Table};
use crate::{ConnectionId, Report, Span};

const NAME: &str = "/ls/a/b";
const GRACE_MS: u64 = 60_000;

/// A backup, with a session and a token from the original cell.
struct Backup {
    snapshot: SnapshotId,
    table: Table,
    session: SessionId,
    token: u64,
}

fn backup() -> Backup {
    let mut harness = Harness::serving(1);
    let client = harness.connect(1);
    let session = harness.open(client, 1, 60_000);
    let granted = harness.call(client, acquire(session, 1, NAME, 0));
    harness.take_snapshot(1);
    let snapshot = harness.snapshots(1)[0];
    Backup { snapshot, table: harness.cell(1).table().clone(), session, token: token(&granted[0]) }
}

/// Starts one member per epoch, restored from `backup`. Epoch 0 starts the member empty.
fn restored(backup: &Backup, epochs: &[u16]) -> Harness {
    let count = u16::try_from(epochs.len()).unwrap();
    let mut harness = Harness::unstarted(count, Limits::default(), crate::CACHE_BYTES_MAX);
    for (node, epoch) in (1..).zip(epochs) {
        if *epoch > 0 {
            let mut table = backup.table.restored(Epoch(*epoch), &Durations::uniform(60_000)).unwrap();
            harness.seed_from_snapshot(node, backup.snapshot, &mut table);
        }
        harness.start(node);
    }
    harness
}

fn serving(backup: &Backup, epoch: u16) -> Harness {
    let mut harness = restored(backup, &[epoch; 3]);
    harness.advance_until(5_000, Harness::has_leader);
    harness
}

/// Connects to the leader and opens a session.
fn new_client(harness: &mut Harness) -> (ConnectionId, SessionId) {
    let client = harness.connect(harness.leader());
    let session = harness.open(client, 2, 60_000);
    (client, session)
}

#[test]
fn restored_members_bootstrap_from_snapshot() {
    let backup = backup();
    let mut harness = serving(&backup, 1);
    let leader = harness.cell(harness.leader());
    assert!(leader.raft().term() > backup.snapshot.term, "the election starts a new term");
    assert_eq!(leader.applied(), backup.snapshot.index.next(), "the leader's no-op entry is applied");
    harness.advance(1_500);
    let states: Vec<_> =
        (1..=3).map(|node| (harness.cell(node).applied(), harness.cell(node).table().digest())).collect();
    assert_eq!(states, [states[0]; 3]);
    // Restart all members, this time with a manifest.
    for node in 1..=3 {
        harness.crash(node);
    }
    for node in 1..=3 {
        harness.start(node);
    }
    harness.advance_until(5_000, Harness::has_leader);
    assert!(harness.cell(harness.leader()).table().in_grace_period());
}

#[test]
fn restore_invalidates_old_sessions_and_tokens() {
    let backup = backup();
    let mut harness = serving(&backup, 9);
    let client = harness.connect(harness.leader());
    let old = backup.session;
    // A session opened after the backup, unknown to the restored cell.
    let unknown = SessionId(old.0 + 1_000);
    for id in [old, unknown] {
        assert_eq!(harness.attach(client, id, 1), [format!("attached: {id} SESSION_EXPIRED")]);
        harness.keep_alive(client, id);
        harness.advance(10);
        assert_eq!(harness.take_replies(client), [format!("alive: {id} SESSION_EXPIRED")]);
        assert_eq!(harness.call(client, Request::GetSession { session: id }), ["SESSION_EXPIRED"]);
    }
    assert_eq!(
        harness.call(client, release(old, 2, 1, NAME, backup.token)),
        ["NOT_ATTACHED (the session is not attached to this connection)"]
    );
    let check = Request::CheckToken { name: NAME, token: FencingToken(backup.token), session: SessionId(0) };
    let floor = Epoch(9).with_index(harness.cell(harness.leader()).applied());
    assert_eq!(harness.call(client, check), [format!("OK current false latest 0 floor {floor}")]);
    let session = harness.open(client, 1, 10_000);
    assert!(session.0 > Epoch(9).with_index(backup.snapshot.index), "the old nonce opens a new session");
}

/// Returns the time left in the `TIMED_OUT` among `replies`.
#[track_caller]
fn grace_left_ms(replies: &[String]) -> u64 {
    let reply = replies.iter().find_map(|line| line.strip_prefix("TIMED_OUT")).expect("an acquire timed out");
    reply.strip_prefix(" grace_left_ms=").map_or(0, |ms| ms.parse().unwrap())
}

#[test]
fn repeated_try_gets_the_time_left_when_it_is_answered() {
    let mut harness = serving(&backup(), 1);
    let (client, session) = new_client(&mut harness);
    let first_ms = grace_left_ms(&harness.call(client, acquire(session, 1, NAME, 0)));
    assert!(first_ms.abs_diff(GRACE_MS) < 1_000, "{first_ms}");
    harness.advance_with_keep_alives(10_000, 2_000, &[(client, session)]);
    let second_ms = grace_left_ms(&harness.call(client, acquire(session, 1, NAME, 0)));
    assert!(second_ms.abs_diff(GRACE_MS - 10_000) <= 1_100, "{second_ms}");
    harness.call(client, Request::Admin(AdminRequest::EndGracePeriod { namespace: "a" }));
    assert_eq!(harness.call(client, acquire(session, 1, NAME, 0)), ["TIMED_OUT"]);
}

#[test]
fn nothing_is_granted_in_the_grace_period() {
    let backup = backup();
    let mut harness = serving(&backup, 1);
    let served_from = harness.now;
    let (client, session) = new_client(&mut harness);
    assert!(grace_left_ms(&harness.call(client, acquire(session, 1, NAME, 0))) > 0);
    assert_eq!(harness.call(client, acquire(session, 2, NAME, 90_000)), ["QUEUED 1"]);
    assert_eq!(harness.call(client, acquire(session, 3, "/ls/a/c", 90_000)), ["QUEUED 1"]);
    assert_eq!(harness.call(client, acquire(session, 4, "/ls/a/d", 5_000)), ["QUEUED 1"]);
    assert_eq!(harness.call(client, cancel(session, 5, 3)), ["CANCELLED", "OK"]);
    harness.advance_with_keep_alives(6_000, 2_000, &[(client, session)]);
    assert!(grace_left_ms(&harness.take_replies(client)) > 0, "waits still time out");
    let left = GRACE_MS - harness.now.since(served_from).ms();
    harness.advance_with_keep_alives(left - 10, 2_000, &[(client, session)]);
    let replies = harness.take_replies(client);
    assert!(replies.iter().all(|line| line.starts_with("alive")), "{replies:?}");
    harness.advance(120);
    let granted = token(&harness.take_replies(client)[0]);
    assert!(granted > backup.token + (1 << 47), "{granted} belongs to the new epoch");
    assert_eq!(harness.count(harness.leader(), "reap"), 1);
    assert!(token(&harness.call(client, acquire(session, 6, "/ls/a/e", 0))[0]) > granted);
}

#[test]
fn status_reports_grace_period() {
    let mut harness = serving(&backup(), 1);
    let leader = harness.leader();
    let follower = harness.follower();
    let grace = Report::GracePeriod { left: Span::from_ms(GRACE_MS) };
    assert_eq!(harness.reports(leader).iter().filter(|report| **report == grace).count(), 1);
    assert!(!harness.reports(follower).contains(&grace), "only the leader reports it");
    harness.advance(10_000);
    harness.advance(100);
    let client = harness.connect(leader);
    let other = harness.connect(follower);
    let left = GRACE_MS - 10_000;
    assert_eq!(
        harness.call(client, Request::Status),
        [format!("OK leader sessions 0, grace period for {left} ms")]
    );
    assert_eq!(harness.call(other, Request::Status), ["OK follower sessions 0, grace period for 50000 ms"]);
    assert_eq!(
        harness.call(client, Request::GetLock { name: NAME }),
        ["OK held by:, waiting:, grace period"]
    );
    assert!(!harness.reports(leader).contains(&Report::GracePeriodEnded));
    harness.advance(left + 10);
    assert_eq!(harness.call(client, Request::Status), ["OK leader sessions 0"]);
    assert_eq!(harness.call(client, Request::GetLock { name: NAME }), ["OK held by:, waiting:"]);
    assert_eq!(
        harness.reports(leader).iter().filter(|report| **report == Report::GracePeriodEnded).count(),
        1
    );
    assert!(
        !harness.reports(follower).contains(&Report::GracePeriodEnded),
        "only the leader reports the end"
    );
}

#[test]
fn grace_period_continues_after_failover() {
    let mut harness = serving(&backup(), 1);
    harness.advance(GRACE_MS - 1_000);
    let (_, new) = harness.fail_over();
    harness.advance(1_000);
    assert!(harness.cell(new).table().in_grace_period(), "time without a leader does not count");
    harness.advance_until(110, |harness| !harness.cell(new).table().in_grace_period());
    // Once ended, the grace period does not restart.
    harness.heal();
    harness.advance(1_000);
    let (_, new) = harness.fail_over();
    let client = harness.connect(new);
    let session = harness.open(client, 2, 10_000);
    token(&harness.call(client, acquire(session, 1, NAME, 0))[0]);
}

#[test]
fn grace_period_can_be_ended_early() {
    let mut harness = serving(&backup(), 1);
    let (client, session) = new_client(&mut harness);
    harness.call(client, acquire(session, 1, NAME, 90_000));
    let replies = harness.call(client, Request::Admin(AdminRequest::EndGracePeriod { namespace: "" }));
    assert!(replies[0] == "OK" && replies[1].starts_with("OK token"), "{replies:?}");
    assert_eq!(harness.call(client, Request::Admin(AdminRequest::EndGracePeriod { namespace: "" })), ["OK"]);
}

#[test]
fn different_grace_periods_do_not_bootstrap() {
    let backup = backup();
    let mut harness = Harness::unstarted(2, Limits::default(), crate::CACHE_BYTES_MAX);
    for (node, grace_ms) in [(1, 1_000), (2, 2_000)] {
        harness.seed_from_snapshot(
            node,
            backup.snapshot,
            &mut backup.table.restored(Epoch(1), &Durations::uniform(grace_ms)).unwrap(),
        );
        harness.start(node);
    }
    harness.advance(3_000);
    assert!(!harness.has_leader());
}

#[test]
fn mismatched_restores_do_not_bootstrap() {
    let backup = backup();
    for epochs in [[1, 1, 0], [0, 1, 1], [2, 1, 1]] {
        let mut harness = restored(&backup, &epochs);
        harness.advance(3_000);
        assert!(!harness.has_leader(), "{epochs:?}");
        let reasons = harness.rejections();
        let is_mismatch = |reason: &String| reason.contains("from the same backup and with the same epoch");
        assert!(reasons.iter().any(is_mismatch), "{reasons:?}");
        // The reason is logged repeatedly, so that an operator can still find it later.
        harness.advance(30_000);
        for node in 1..=3 {
            let reports = harness.reports(node).iter().filter(|report| match report {
                Report::Rejected { reason, .. } => is_mismatch(reason) && !reason.starts_with("rejected by"),
                _ => false,
            });
            assert!(reports.count() >= 3, "{epochs:?}, node {node}");
        }
        assert!(!harness.rejections().iter().any(|reason| reason.contains("waiting for node")), "{epochs:?}");
    }
    let mut harness = Harness::unstarted(2, Limits::default(), crate::CACHE_BYTES_MAX);
    for (node, term) in [(1, 1), (2, 2)] {
        let snapshot = SnapshotId { term: Term(term), ..backup.snapshot };
        harness.seed_from_snapshot(
            node,
            snapshot,
            &mut backup.table.restored(Epoch(1), &Durations::uniform(60_000)).unwrap(),
        );
        harness.start(node);
    }
    harness.advance(3_000);
    assert!(!harness.has_leader() && !harness.cell(1).raft().accepts(NodeId(2)), "the snapshots differ");
}

#[test]
fn restore_ignores_join_setting() {
    let backup = backup();
    let mut harness = Harness::unstarted(3, Limits::default(), crate::CACHE_BYTES_MAX);
    harness.is_joining = true;
    for node in 1..=3 {
        harness.seed_from_snapshot(
            node,
            backup.snapshot,
            &mut backup.table.restored(Epoch(1), &Durations::uniform(60_000)).unwrap(),
        );
        harness.start(node);
    }
    harness.advance_until(5_000, Harness::has_leader);
}

#[test]
fn single_member_can_be_restored() {
    let mut harness = restored(&backup(), &[3]);
    harness.advance_until(5_000, Harness::has_leader);
    harness.advance_until(GRACE_MS + 110, |harness| !harness.cell(1).table().in_grace_period());
    let (client, session) = new_client(&mut harness);
    token(&harness.call(client, acquire(session, 1, NAME, 0))[0]);
}

/// The old cell may have advanced past the backup. A watcher must not wait for a revision that will never
/// exist.
#[test]
fn watch_from_old_epoch_gets_compacted() {
    let backup = backup();
    let mut harness = serving(&backup, 1);
    for since in [backup.token, backup.token + 1_000_000] {
        let watcher = harness.connect(harness.leader());
        let since = Revision(since);
        let watch = Watch { path: NAME, is_prefix: false, since, at_least: since };
        assert_eq!(harness.call(watcher, Request::Watch(watch)), ["COMPACTED"]);
        let restarted = Watch { since: Revision(0), ..watch };
        let replies = harness.call(watcher, Request::Watch(restarted));
        assert!(replies.len() == 1 && replies[0].starts_with("state "), "{replies:?}");
    }
}

#[test]
fn period_of_one_namespace_continues_after_a_snapshot_and_a_failover() {
    let mut harness = serving(&backup(), 1);
    let client = harness.connect(harness.leader());
    let end = |namespace| Request::Admin(AdminRequest::EndGracePeriod { namespace });
    assert!(harness.call(client, end("a/b"))[0].starts_with("INVALID"));
    assert_eq!(harness.call(client, end("free")), ["OK"]);
    harness.advance(1_000);
    for node in 1..=3 {
        harness.take_snapshot(node);
        harness.crash(node);
        harness.start(node);
    }
    harness.advance_until(5_000, Harness::has_leader);
    harness.fail_over();
    let (client, session) = new_client(&mut harness);
    token(&harness.call(client, acquire(session, 1, "/ls/free/b", 0))[0]);
    assert_eq!(harness.call(client, acquire(session, 2, NAME, 0)), ["TIMED_OUT grace_left_ms=59000"]);
}
