//! Online and offline backups.

use lockstep_wire::request::{AdminRequest, Request};
use lockstep_wire::{LogIndex, SnapshotId};

use super::harness::Harness;
use super::requests::acquire;
use super::snapshot::{digest, grow};
use crate::table::Limits;
use crate::{ConnectionId, Input};

const NAME: &str = "/ls/a/b";

fn save(snapshot: SnapshotId, chunk: u32) -> Request<'static> {
    Request::Admin(AdminRequest::SaveSnapshot { snapshot, chunk })
}

fn begin() -> Request<'static> {
    save(SnapshotId::default(), 0)
}

/// Requests every chunk after the first and returns the replies.
fn read_remaining(harness: &mut Harness, connection: ConnectionId, snapshot: SnapshotId) -> Vec<String> {
    let mut replies: Vec<String> = Vec::new();
    for chunk in 1.. {
        replies.extend(harness.call(connection, save(snapshot, chunk)));
        if replies.last().is_none_or(|line| !line.starts_with("OK") || line.ends_with("last")) {
            break;
        }
    }
    replies
}

/// The newest snapshot of member 1.
fn newest(harness: &Harness) -> SnapshotId {
    *harness.snapshots(1).last().expect("a snapshot exists")
}

fn chunk(number: u32, snapshot: SnapshotId) -> String {
    format!("OK chunk {number} of {snapshot}")
}

#[test]
fn save_streams_applied_state_in_order() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let client = harness.connect(leader);
    grow(&mut harness, client, 10..30);
    let a = harness.connect(leader);
    let applied = harness.cell(leader).applied();
    let replies = harness.call(a, begin());
    let snapshot = harness.snapshots(leader)[0];
    assert_eq!((snapshot.index, &replies[..]), (applied, &[chunk(0, snapshot)][..]));
    // Later commits are not part of the save.
    grow(&mut harness, client, 30..31);
    let rest = read_remaining(&mut harness, a, snapshot);
    assert!(rest.len() > 2, "{rest:?}");
    for (line, number) in rest[..rest.len() - 1].iter().zip(1..) {
        assert_eq!(*line, chunk(number, snapshot));
    }
    assert!(rest.last().is_some_and(|line| line.ends_with(" last")));
    // The save is finished. The next one takes a new snapshot.
    assert_eq!(harness.call(a, save(snapshot, 1)), ["COMPACTED"]);
    harness.submit(a, begin());
    assert_eq!(harness.snapshots(leader).len(), 2);
}

#[test]
fn up_to_date_snapshot_is_reused() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    harness.take_snapshot(leader);
    let snapshot = harness.snapshots(leader)[0];
    let a = harness.connect(leader);
    for _ in 0..3 {
        assert_eq!(harness.call(a, begin()), [chunk(0, snapshot) + " last"]);
    }
    assert_eq!(harness.snapshots(leader), [snapshot]);
}

#[test]
fn stale_in_progress_snapshot_is_not_used() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let client = harness.connect(leader);
    grow(&mut harness, client, 10..12);
    harness.hold_snapshots(leader);
    harness.take_snapshot(leader);
    grow(&mut harness, client, 12..13);
    let applied = harness.cell(leader).applied();
    let a = harness.connect(leader);
    harness.submit(a, begin());
    assert_eq!(harness.take_replies(a), [""; 0]);
    harness.release_snapshots(leader);
    harness.advance(60);
    let snapshots = harness.snapshots(leader);
    assert_eq!((snapshots.len(), snapshots[1].index), (2, applied));
    assert_eq!(harness.take_replies(a), [chunk(0, snapshots[1]) + " last"]);
}

#[test]
fn save_requires_confirmed_leadership() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let follower = harness.follower();
    let b = harness.connect(follower);
    let hint = format!("NOT_LEADER ask node {leader} at node{leader}:4600");
    assert_eq!(harness.call(b, begin()), [hint]);
    let a = harness.connect(leader);
    harness.isolate(leader);
    harness.submit(a, begin());
    assert_eq!(harness.take_replies(a), [""; 0]);
    assert_eq!(harness.snapshots(leader), []);
    harness.advance(5_000);
    assert_eq!(harness.take_replies(a), ["NOT_LEADER"]);
}

#[test]
fn step_down_fails_pending_saves() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let [waiting, idle] = [harness.connect(leader), harness.connect(leader)];
    grow(&mut harness, idle, 10..30);
    harness.submit(idle, begin());
    let snapshot = harness.snapshots(leader)[0];
    grow(&mut harness, idle, 30..31);
    harness.hold_snapshots(leader);
    harness.submit(waiting, begin());
    harness.fail_over();
    harness.advance(1_500);
    assert_eq!(harness.take_replies(waiting), ["NOT_LEADER"]);
    assert_eq!(harness.pending_calls(), 0);
    // The save does not resume when the node regains leadership.
    harness.heal();
    harness.release_snapshots(leader);
    harness.advance(2_000);
    let to = harness.connect(harness.leader());
    let now = harness.leader();
    assert!(
        harness.call(to, Request::Admin(AdminRequest::TransferLeader { to: lockstep_wire::NodeId(leader) }))
            [0]
        .starts_with("OK")
    );
    assert_ne!(now, leader);
    harness.take_replies(idle);
    assert_eq!(harness.call(idle, save(snapshot, 1)), ["COMPACTED"]);
}

#[test]
fn saves_are_limited_per_connection_and_cell() {
    let mut harness = Harness::serving(1);
    let client = harness.connect(1);
    grow(&mut harness, client, 10..30);
    harness.hold_snapshots(1);
    let all: Vec<ConnectionId> = (0..5).map(|_| harness.connect(1)).collect();
    for a in &all[..4] {
        harness.submit(*a, begin());
    }
    assert_eq!(
        harness.call(all[0], begin()),
        ["OVERLOADED (a save is already in progress on this connection)"]
    );
    let full = ["OVERLOADED (too many saves in progress in this cell)"];
    assert_eq!(harness.call(all[4], begin()), full);
    harness.release_snapshots(1);
    let snapshot = harness.snapshots(1)[0];
    for a in &all[..4] {
        assert_eq!(harness.take_replies(*a), [chunk(0, snapshot)], "all saves share one snapshot");
    }
    assert_eq!(harness.snapshots(1), [snapshot]);
    assert_eq!(harness.call(all[0], save(snapshot, 2)), ["INVALID (chunk: expected 1)"]);
    assert_eq!(harness.call(all[0], save(snapshot, 0)), ["INVALID (chunk: expected 1)"]);
    assert_eq!(harness.call(all[0], save(SnapshotId::default(), 1)), ["COMPACTED"]);
    // A disconnect frees capacity, and so does an idle timeout.
    assert_eq!(harness.call(all[4], begin()), full);
    harness.disconnect(all[3]);
    assert_eq!(harness.call(all[4], begin()), [chunk(0, snapshot)]);
    harness.advance(8_000);
    harness.submit(all[1], save(snapshot, 1));
    harness.take_replies(all[1]);
    harness.advance(3_000);
    let late = harness.connect(1);
    assert_eq!(harness.call(late, begin()), [chunk(0, harness.snapshots(1)[1])]);
    assert_eq!(harness.call(all[0], save(snapshot, 1)), ["COMPACTED"], "the longest-idle save was evicted");
    assert_eq!(harness.call(all[1], save(snapshot, 2)), [chunk(2, snapshot)]);
}

#[test]
fn pipelined_chunks_arrive_in_order() {
    let mut harness = Harness::serving(1);
    let [client, a] = [harness.connect(1), harness.connect(1)];
    grow(&mut harness, client, 10..60);
    harness.submit(a, begin());
    let snapshot = harness.snapshots(1)[0];
    assert_eq!(harness.take_replies(a), [chunk(0, snapshot)]);
    let mut replies = Vec::new();
    for first in (1..).step_by(6) {
        for number in first..first + 6 {
            harness.send(a, save(snapshot, number));
        }
        harness.settle();
        replies.extend(harness.take_replies(a));
        if replies.last().is_some_and(|line| line == "COMPACTED") {
            break;
        }
    }
    let chunks = replies.iter().position(|line| line.ends_with(" last")).expect("the last chunk arrives") + 1;
    assert!(chunks > 6, "{chunks}");
    for (line, number) in replies.iter().zip(1..).take(chunks) {
        assert!(line.starts_with(&chunk(number, snapshot)), "{line}");
    }
    assert!(replies[chunks..].iter().all(|line| line == "COMPACTED"), "no chunks follow the last");
    assert_eq!(harness.call(a, begin()), [chunk(0, newest(&harness))], "the finished save was cleaned up");
}

#[test]
fn no_second_snapshot_before_first_record_is_durable() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let [client, a] = [harness.connect(leader), harness.connect(leader)];
    grow(&mut harness, client, 10..12);
    harness.hold_disk(leader);
    harness.submit(a, begin());
    // The followers form a majority, so the leader keeps applying.
    grow(&mut harness, client, 12..14);
    harness.advance(300);
    let [snapshot] = harness.snapshots(leader)[..] else {
        panic!("expected one snapshot: {:?}", harness.snapshots(leader))
    };
    assert_eq!(harness.take_replies(a), [""; 0], "the snapshot record is not durable yet");
    harness.release_disk(leader);
    assert_eq!(harness.take_replies(a), [chunk(0, snapshot) + " last"]);
}

#[test]
fn save_does_not_evict_snapshot_in_use() {
    let mut harness = Harness::serving(1);
    let client = harness.connect(1);
    let [a, b, c] = [harness.connect(1), harness.connect(1), harness.connect(1)];
    grow(&mut harness, client, 10..30);
    harness.submit(a, begin());
    grow(&mut harness, client, 30..31);
    harness.submit(b, begin());
    grow(&mut harness, client, 31..32);
    let [older, newer] = harness.snapshots(1)[..] else { panic!("expected two snapshots") };
    assert_eq!(
        (harness.take_replies(a), harness.take_replies(b)),
        (vec![chunk(0, older)], vec![chunk(0, newer)])
    );
    let rejected = ["OVERLOADED (a new snapshot would evict one that is being saved or sent)"];
    assert_eq!(harness.call(c, begin()), rejected);
    assert_eq!(harness.snapshots(1), [older, newer]);
    assert!(read_remaining(&mut harness, a, older).last().is_some_and(|line| line.ends_with(" last")));
    // The older snapshot is no longer in use.
    harness.submit(c, begin());
    assert_eq!(harness.take_replies(c), [chunk(0, newest(&harness))]);
    // The snapshot of `b` can be evicted after the idle timeout.
    grow(&mut harness, client, 32..33);
    harness.advance(11_000);
    harness.submit(a, begin());
    assert_eq!(harness.take_replies(a), [chunk(0, newest(&harness))]);
}

#[test]
fn missing_snapshot_is_reported_and_retaken() {
    let mut harness = Harness::serving(1);
    let a = harness.connect(1);
    grow(&mut harness, a, 10..30);
    harness.submit(a, begin());
    let snapshot = harness.snapshots(1)[0];
    harness.take_replies(a);
    harness.remove_snapshot(1, snapshot);
    assert_eq!(harness.call(a, save(snapshot, 1)), ["COMPACTED"]);
    assert_eq!(harness.call(a, begin()), [chunk(0, snapshot)], "the same state has the same snapshot id");
    assert_eq!(harness.snapshots(1), [snapshot]);
}

#[test]
fn save_fails_on_full_disk() {
    let mut harness = Harness::serving(1);
    let a = harness.connect(1);
    harness.fill_disk(1, true);
    assert_eq!(
        harness.call(a, begin()),
        ["NO_SPACE (the leader has no disk space for a snapshot, or its data directory is missing)"]
    );
    harness.fill_disk(1, false);
    harness.submit(a, begin());
    assert_eq!(harness.take_replies(a), [""; 0], "the snapshot is retried after 1 s");
    harness.advance(1_100);
    assert_eq!(harness.take_replies(a), [chunk(0, harness.snapshots(1)[0]) + " last"]);
}

/// Both read the same chunks of the same snapshot.
#[test]
fn concurrent_save_and_install_each_get_their_chunks() {
    let mut harness = Harness::uncached(3);
    let leader = harness.leader();
    let follower = harness.follower();
    let client = harness.connect(leader);
    harness.crash(follower);
    grow(&mut harness, client, 10..60);
    harness.take_snapshot(leader);
    let snapshot = harness.snapshots(leader)[0];
    harness.recycle(leader, snapshot.index);
    let a = harness.connect(leader);
    assert_eq!(harness.call(a, begin()), [chunk(0, snapshot)]);
    harness.hold_snapshots(follower);
    harness.start(follower);
    harness.advance(200);
    let mut replies = Vec::new();
    for number in 1.. {
        harness.release_chunk(follower);
        // Interleave the two readers.
        harness.send(a, save(snapshot, number));
        harness.step(leader, Input::Tick);
        harness.settle();
        replies.extend(harness.take_replies(a));
        if replies.last().is_none_or(|line| line.ends_with("last")) {
            break;
        }
    }
    harness.release_snapshots(follower);
    harness.advance_until(5_000, |harness| digest(harness, follower) == digest(harness, leader));
    let chunks = replies.len() + 1;
    assert!(chunks > 8, "{chunks} chunks");
    for (line, number) in replies.iter().zip(1..) {
        assert!(line.starts_with(&chunk(number, snapshot)), "{line}");
    }
    assert_eq!(harness.chunks_sent(), chunks, "the follower was sent each chunk once");
    assert_eq!(harness.snapshots(follower), [snapshot]);
}

/// The completed read must not be mistaken for a follower's.
#[test]
fn chunk_for_closed_connection_is_dropped() {
    let mut harness = Harness::serving(1);
    let a = harness.connect(1);
    let session = harness.open(a, 1, 10_000);
    harness.submit(a, acquire(session, 1, NAME, 0));
    harness.take_replies(a);
    harness.take_snapshot(1);
    let b = harness.connect(1);
    harness.send(b, begin());
    harness.step(1, Input::EndOfIteration);
    harness.disconnect(b);
    assert_eq!(harness.take_replies(b), [""; 0]);
    assert_eq!(harness.call(a, begin()), [chunk(0, harness.snapshots(1)[0]) + " last"]);
    assert!(harness.snapshots(1)[0].index > LogIndex(0));
}

/// An offline replica cannot know whether its last entry committed.
#[test]
fn last_state_includes_uncommitted_entries() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let a = harness.connect(leader);
    let session = harness.open(a, 1, 60_000);
    harness.submit(a, acquire(session, 1, NAME, 0));
    harness.take_snapshot(leader);
    harness.submit(a, acquire(session, 2, "/ls/a/committed", 0));
    harness.isolate(leader);
    harness.submit(a, acquire(session, 3, "/ls/a/not", 0));
    let applied = harness.cell(leader).applied();
    for recycled in [LogIndex(0), harness.snapshots(leader)[0].index] {
        harness.recycle(leader, recycled);
        let (last, table) =
            harness.restored(leader).into_last_state(Limits::default()).expect("the log has a last state");
        assert_eq!((last.index, table.applied()), (applied.next(), applied.next()));
        assert_eq!(last.term, harness.cell(leader).raft().term());
        assert_eq!((table.locks_len(), table.holds_len()), (3, 3), "{recycled} recycled");
    }
}

#[test]
fn compacted_log_without_snapshot_has_no_last_state() {
    let mut harness = Harness::serving(1);
    let a = harness.connect(1);
    harness.open(a, 1, 60_000);
    harness.take_snapshot(1);
    let snapshot = harness.snapshots(1)[0];
    harness.recycle(1, snapshot.index);
    harness.remove_snapshot(1, snapshot);
    let error = harness.restored(1).into_last_state(Limits::default()).expect_err("no state to restore");
    assert!(error.contains("the log is compacted"), "{error}");
    let error = crate::Restore::new().into_last_state(Limits::default()).expect_err("no state to restore");
    assert_eq!(error, "the log has no entries");
}
