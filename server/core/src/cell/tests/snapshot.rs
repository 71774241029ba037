//! Taking snapshots under load, restarting from them, and installing them on lagging followers.

use lockstep_wire::entry::{Command, SessionCommand};
use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;
use lockstep_wire::peer::PeerMessage;
use lockstep_wire::{
    Epoch, LogIndex, NodeId, Nonce, SessionId, SnapshotChunk, SnapshotId, SnapshotOutcome, SnapshotReply,
    Term,
};

use super::harness::Harness;
use super::requests::{acquire, release, token};
use crate::cell::snapshots::progress::finish_loading;
use crate::table::{Limits, Table, TableLoader};
use crate::{ConnectionId, Input, SnapshotRead, Span, Time};

const NAME: &str = "/ls/a/b";
/// Locks of each session that `grow` opens.
const LOCKS: u64 = 40;

/// Opens sessions that hold many locks with long names: about 24 KiB of state each.
pub(super) fn grow(harness: &mut Harness, connection: ConnectionId, clients: std::ops::Range<u64>) {
    for client in clients {
        let session = harness.open(connection, client, 60_000);
        for lock in 1..=LOCKS {
            let name = format!("/ls/{client}/{lock}/{}", "x".repeat(491));
            harness.submit(connection, acquire(session, lock, &name, 0));
        }
    }
    harness.take_replies(connection);
}

/// A three-member cell with one client that holds a lock.
struct Fixture {
    harness: Harness,
    leader: u16,
    follower: u16,
    client: ConnectionId,
    session: SessionId,
    token: u64,
}

fn fixture() -> Fixture {
    let mut harness = Harness::uncached(3);
    let leader = harness.leader();
    let follower = harness.follower();
    let client = harness.connect(leader);
    let session = harness.open(client, 1, 60_000);
    let granted = harness.call(client, acquire(session, 1, NAME, 0));
    Fixture { leader, follower, client, session, token: token(&granted[0]), harness }
}

/// Crashes the follower, grows the state and compacts the leader's log. Returns the leader's snapshot.
fn leave_behind(fixture: &mut Fixture, sessions: u64) -> SnapshotId {
    let leader = fixture.leader;
    let follower = fixture.follower;
    fixture.harness.crash(follower);
    grow(&mut fixture.harness, fixture.client, 10..10 + sessions);
    fixture.harness.take_snapshot(leader);
    let snapshot = *fixture.harness.snapshots(leader).last().expect("a snapshot was taken");
    fixture.harness.recycle(leader, snapshot.index);
    snapshot
}

pub(super) fn digest(harness: &Harness, node: u16) -> (LogIndex, u64) {
    (harness.cell(node).applied(), harness.cell(node).table().digest())
}

/// A single member with pacing enabled that has staged the first chunk of a multi-chunk snapshot.
fn paced() -> (Harness, ConnectionId, SessionId) {
    let mut harness = Harness::serving(1);
    let client = harness.connect(1);
    let session = harness.open(client, 1, 60_000);
    grow(&mut harness, client, 10..30);
    harness.skips_snapshot_pacing = false;
    harness.take_snapshot(1);
    assert_eq!(slices(&mut harness), FIRST_CHUNK_SLICES, "the first chunk is not paced");
    (harness, client, session)
}

const FIRST_CHUNK_SLICES: usize = SNAPSHOT_CHUNK_BYTES_MAX.div_ceil(crate::SNAPSHOT_SLICE_BYTES);

/// Writes one slice per iteration while the next is due within 1 ms. Returns the count.
fn slices(harness: &mut Harness) -> usize {
    let mut made = 0;
    while harness.cell(1).slice_deadline() <= harness.now + Span::from_ms(1) {
        harness.now = harness.now.max(harness.cell(1).slice_deadline());
        harness.step(1, Input::SliceDue);
        harness.settle();
        made += 1;
    }
    made
}

#[test]
fn slices_are_paced_after_first_chunk() {
    let (mut harness, ..) = paced();
    let mut made = FIRST_CHUNK_SLICES;
    while harness.snapshots(1).is_empty() {
        let due = harness.cell(1).slice_deadline();
        assert!(due > harness.now && due <= harness.now + Span::from_ms(16), "{due:?} at {:?}", harness.now);
        harness.step(1, Input::SliceDue);
        assert_eq!(harness.cell(1).slice_deadline(), due, "an early SliceDue is ignored");
        harness.now = due;
        harness.step(1, Input::Tick);
        assert_eq!(harness.cell(1).slice_deadline(), due, "a tick does not write a slice");
        assert_eq!(slices(&mut harness), 1);
        made += 1;
    }
    let bytes = harness.snapshot_bytes(1, harness.snapshots(1)[0]).len();
    let whole = bytes / SNAPSHOT_CHUNK_BYTES_MAX;
    let rest = bytes % SNAPSHOT_CHUNK_BYTES_MAX;
    assert_eq!(made, whole * FIRST_CHUNK_SLICES + rest.div_ceil(crate::SNAPSHOT_SLICE_BYTES));
}

#[test]
fn snapshot_keeps_pace_with_wal_growth() {
    let (mut harness, ..) = paced();
    let mut before = FIRST_CHUNK_SLICES;
    // Beyond this range, one slice might finish the snapshot.
    for millionths in (0..850_000).step_by(10_000) {
        harness.step(1, Input::LogBudgetUsed { millionths });
        let (written, records) = harness.cell(1).table().snapshot_progress().unwrap();
        let is_behind = (written as u64) * 875_000 < (records as u64) * millionths;
        let made = slices(&mut harness);
        assert_eq!(made > 0, is_behind, "{written} of {records} at {millionths}");
        assert!(made <= 3, "{made} slices in one step");
        before += made;
        assert!(harness.snapshots(1).is_empty());
    }
    assert!(before > 2 * FIRST_CHUNK_SLICES, "{before} slices");
    harness.step(1, Input::LogBudgetUsed { millionths: 875_000 });
    assert_eq!(
        harness.cell(1).slice_deadline(),
        harness.now + Span::from_ms(1),
        "commits can run between slices"
    );
    slices(&mut harness);
    assert_eq!(harness.snapshots(1).len(), 1, "the snapshot is complete");
    assert!(!harness.cell(1).snapshots.is_taking());
}

#[test]
fn pacing_resets_between_snapshots() {
    let (mut harness, client, _) = paced();
    harness.step(1, Input::LogBudgetUsed { millionths: 900_000 });
    slices(&mut harness);
    grow(&mut harness, client, 30..32);
    harness.take_snapshot(1);
    assert_eq!(slices(&mut harness), FIRST_CHUNK_SLICES);
    assert!(harness.cell(1).slice_deadline() > harness.now);
}

#[test]
fn commits_between_slices_do_not_affect_snapshot() {
    let Fixture { mut harness, leader, follower, client, session, token: held } = fixture();
    grow(&mut harness, client, 10..30);
    harness.advance(60);
    harness.take_snapshot(follower);
    let undisturbed = harness.snapshots(follower)[0];
    harness.skips_snapshot_pacing = false;
    harness.take_snapshot(leader);
    harness.submit(client, release(session, 2, 1, NAME, held));
    let mut rounds = 0;
    let mut copies = None;
    while harness.snapshots(leader).is_empty() {
        // In the middle of a chunk: modify a lock in the snapshot, add a lock, open a session and send a
        // keep-alive.
        harness.advance(4);
        rounds += 1;
        let grown = format!("/ls/{}/{}/{}", 29 - rounds % 20, 1 + rounds % LOCKS, "x".repeat(491));
        harness.submit(client, acquire(session, 1 + 2 * rounds, &format!("/ls/new/{rounds}"), 0));
        harness.submit(client, acquire(session, 2 + 2 * rounds, &grown, 60_000));
        if rounds % 5 == 0 {
            harness.open(client, 1_000 + rounds, 60_000);
        }
        harness.keep_alive(client, session);
        copies = copies.max(harness.cell(leader).table().snapshot_copies_len());
        assert!(rounds < 1_000, "the snapshot did not finish");
    }
    assert!(rounds > 10 && copies > Some(1), "{rounds} rounds, {copies:?} copies");
    harness.take_replies(client);
    assert_eq!(harness.snapshots(leader), [undisturbed]);
    assert!(harness.snapshot_bytes(leader, undisturbed) == harness.snapshot_bytes(follower, undisturbed));
}

#[test]
fn lagging_follower_catches_up_by_snapshot() {
    let mut fixture = fixture();
    let snapshot = leave_behind(&mut fixture, 20);
    let Fixture { mut harness, leader, follower, client, session, .. } = fixture;
    let term = harness.cell(leader).raft().term();
    harness.submit(client, acquire(session, 2, "/ls/a/behind", 0));
    harness.start(follower);
    harness.advance_until(5_000, |harness| digest(harness, follower) == digest(harness, leader));
    assert_eq!(harness.snapshots(follower), [snapshot]);
    assert_eq!(harness.snapshot_bytes(follower, snapshot), harness.snapshot_bytes(leader, snapshot));
    assert_eq!(harness.cell(leader).raft().term(), term, "the install caused an election");
    // The installed snapshot is durable, so the follower recovers from it after a crash.
    harness.recycle(follower, snapshot.index);
    harness.crash(follower);
    harness.start(follower);
    harness.advance_until(5_000, |harness| digest(harness, follower) == digest(harness, leader));
    assert_eq!(harness.load_errors(follower), [""; 0]);
}

#[test]
fn replaced_table_is_freed_incrementally() {
    let mut fixture = fixture();
    grow(&mut fixture.harness, fixture.client, 100..110);
    leave_behind(&mut fixture, 20);
    let Fixture { mut harness, leader, follower, client, session, .. } = fixture;
    harness.start(follower);
    harness.advance_until(5_000, |harness| harness.cell(follower).snapshots.garbage.len() > 0);
    assert!(harness.cell(follower).deadline() < Time::NEVER);
    harness.submit(client, acquire(session, 2, "/ls/a/meanwhile", 0));
    harness.advance_until(5_000, |harness| harness.cell(follower).snapshots.garbage.len() == 0);
    assert_eq!(harness.take_replies(client).len(), 1, "commits continue");
    harness.advance_until(5_000, |harness| digest(harness, follower) == digest(harness, leader));
}

#[test]
fn install_preserves_request_results() {
    let mut fixture = fixture();
    leave_behind(&mut fixture, 5);
    let Fixture { mut harness, leader, follower, session, token: granted, .. } = fixture;
    harness.start(follower);
    harness.advance_until(5_000, |harness| digest(harness, follower) == digest(harness, leader));
    let third = (1..=3).find(|node| *node != leader && *node != follower).unwrap();
    harness.crash(leader);
    // Delay the third member, to favor the follower in the election.
    harness.hold_disk(third);
    harness.advance(30);
    harness.release_disk(third);
    harness.advance_until(5_000, |harness| harness.has_leader());
    let client = harness.connect(harness.leader());
    harness.attach(client, session, 1);
    assert_eq!(harness.call(client, acquire(session, 1, NAME, 0)), [format!("OK token {granted} holders 1")]);
}

#[test]
fn install_resumes_after_reconnect() {
    let mut fixture = fixture();
    let snapshot = leave_behind(&mut fixture, 30);
    let Fixture { mut harness, leader, follower, .. } = fixture;
    harness.hold_snapshots(follower);
    harness.start(follower);
    harness.advance(200);
    assert!(harness.release_chunk(follower) && harness.release_chunk(follower), "chunks arrive");
    let sent = harness.chunks_sent();
    harness.break_link(leader, follower);
    harness.release_chunk(follower);
    harness.heal_link(leader, follower);
    harness.release_snapshots(follower);
    harness.advance_until(5_000, |harness| digest(harness, follower) == digest(harness, leader));
    let chunks = harness.snapshot_bytes(leader, snapshot).len().div_ceil(SNAPSHOT_CHUNK_BYTES_MAX);
    // At most one send window and one probe chunk are sent twice.
    let resent = harness.chunks_sent() - chunks;
    assert!(resent <= 9, "{sent} chunks before the break, {chunks} in total, {resent} resent");
    assert!(sent >= 3);
}

#[test]
fn slow_install_resends_few_chunks() {
    let mut fixture = fixture();
    let snapshot = leave_behind(&mut fixture, 100);
    let Fixture { mut harness, leader, follower, .. } = fixture;
    let chunks = harness.snapshot_bytes(leader, snapshot).len().div_ceil(SNAPSHOT_CHUNK_BYTES_MAX);
    harness.hold_snapshots(follower);
    harness.start(follower);
    for _ in 0..chunks {
        harness.advance(2_500);
        assert!(harness.release_chunk(follower));
    }
    assert_eq!(harness.snapshots(follower), [snapshot]);
    // A timeout before the first reply or after the last chunk repeats only the first chunk.
    assert!(harness.chunks_sent() <= chunks + 3, "{} chunks instead of {chunks}", harness.chunks_sent());
}

#[test]
fn silent_follower_cannot_keep_the_transfer() {
    let mut harness = Harness::uncached(5);
    let leader = harness.leader();
    let silent = harness.follower();
    let waiting = (1..=5).find(|node| ![leader, silent].contains(node)).unwrap();
    harness.crash(silent);
    harness.crash(waiting);
    let client = harness.connect(leader);
    grow(&mut harness, client, 10..15);
    harness.take_snapshot(leader);
    harness.recycle(leader, harness.snapshots(leader)[0].index);
    harness.bulk_cut_to = Some(silent);
    harness.start(silent);
    harness.advance(70_000);
    harness.start(waiting);
    harness.advance_until(17_000, |harness| !harness.snapshots(waiting).is_empty());
    harness.bulk_cut_to = None;
    harness.advance_until(17_000, |harness| !harness.snapshots(silent).is_empty());
}

#[test]
fn install_resumes_after_failover() {
    let mut fixture = fixture();
    let snapshot = leave_behind(&mut fixture, 60);
    let Fixture { mut harness, leader, follower, .. } = fixture;
    let third = (1..=3).find(|node| *node != leader && *node != follower).unwrap();
    harness.advance(60);
    harness.take_snapshot(third);
    harness.recycle(third, snapshot.index);
    assert_eq!(
        harness.snapshot_bytes(third, snapshot),
        harness.snapshot_bytes(leader, snapshot),
        "snapshots are canonical"
    );
    harness.hold_snapshots(follower);
    harness.start(follower);
    harness.advance(200);
    assert!(harness.release_chunk(follower) && harness.release_chunk(follower));
    harness.crash(leader);
    harness.release_snapshots(follower);
    harness.advance_until(5_000, |harness| {
        harness.has_leader() && digest(harness, follower) == digest(harness, third)
    });
    assert_eq!(harness.leader(), third, "the follower is too far behind to lead");
    assert_eq!(harness.snapshots(follower), [snapshot]);
    let chunks = harness.snapshot_bytes(leader, snapshot).len().div_ceil(SNAPSHOT_CHUNK_BYTES_MAX);
    let resent = harness.chunks_sent() - chunks;
    assert!(resent <= 9, "{chunks} chunks in total, {resent} resent");
}

#[test]
fn obsolete_install_is_aborted() {
    for is_complete in [false, true] {
        let mut fixture = fixture();
        leave_behind(&mut fixture, if is_complete { 5 } else { 60 });
        let Fixture { mut harness, leader, follower, .. } = fixture;
        let third = (1..=3).find(|node| *node != leader && *node != follower).unwrap();
        harness.hold_snapshots(follower);
        harness.start(follower);
        harness.advance(200);
        // The third member still has the entries and becomes leader.
        harness.isolate(leader);
        harness.advance_until(5_000, |harness| harness.has_leader() && harness.leader() == third);
        harness.advance_until(5_000, |harness| digest(harness, follower) == digest(harness, third));
        let applied = harness.cell(follower).applied();
        if is_complete {
            harness.release_snapshots(follower);
            assert_eq!(harness.cell(follower).applied(), applied, "the applied index regressed");
        } else {
            harness.take_snapshot(follower);
            harness.release_snapshots(follower);
        }
        harness.take_snapshot(follower);
        assert_eq!(harness.snapshots(follower).last().unwrap().index, harness.cell(follower).applied());
        assert_eq!(digest(&harness, follower), digest(&harness, third));
    }
}

#[test]
fn corrupt_snapshot_falls_back_to_older_one() {
    let mut fixture = fixture();
    let Fixture { ref mut harness, leader, follower, client, .. } = fixture;
    harness.take_snapshot(follower);
    grow(harness, client, 10..12);
    harness.take_snapshot(follower);
    let [older, newer] = harness.snapshots(follower)[..] else { panic!("expected two snapshots") };
    harness.recycle(follower, older.index);
    harness.crash(follower);
    harness.corrupt_snapshot(follower, newer);
    harness.start(follower);
    assert_eq!(harness.load_errors(follower).len(), 1);
    harness.advance_until(5_000, |harness| digest(harness, follower) == digest(harness, leader));
}

#[test]
fn member_without_state_fetches_snapshot_and_does_not_campaign() {
    let mut fixture = fixture();
    let Fixture { ref mut harness, leader, follower, client, .. } = fixture;
    harness.take_snapshot(follower);
    let only = harness.snapshots(follower)[0];
    harness.recycle(follower, only.index);
    harness.crash(follower);
    harness.corrupt_snapshot(follower, only);
    grow(harness, client, 10..12);
    harness.isolate(follower);
    harness.start(follower);
    let term = harness.cell(follower).raft().term();
    harness.advance(5_000);
    assert_eq!(harness.cell(follower).raft().term(), term, "the follower campaigned without state");
    assert_eq!(harness.cell(follower).applied(), LogIndex(0));
    harness.heal();
    harness.advance_until(5_000, |harness| digest(harness, follower) == digest(harness, leader));
    assert!(harness.snapshots(leader)[0].index > only.index, "the leader took a snapshot for the follower");
}

#[test]
fn member_without_state_is_not_resent_old_snapshot() {
    let mut fixture = fixture();
    let sent = leave_behind(&mut fixture, 20);
    let Fixture { mut harness, leader, follower, client, .. } = fixture;
    harness.start(follower);
    harness.advance_until(5_000, |harness| digest(harness, follower) == digest(harness, leader));
    grow(&mut harness, client, 100..102);
    harness.advance(60);
    harness.take_snapshot(follower);
    harness.take_snapshot(leader);
    let own = *harness.snapshots(follower).last().unwrap();
    assert!(own.index > sent.index && harness.snapshots(leader) == [sent, own]);
    harness.recycle(follower, own.index);
    harness.crash(follower);
    harness.corrupt_snapshot(follower, sent);
    harness.corrupt_snapshot(follower, own);
    harness.start(follower);
    // Nothing new commits, so the leader cannot take another snapshot.
    harness.advance_until(5_000, |harness| digest(harness, follower) == digest(harness, leader));
}

#[test]
fn single_member_with_corrupt_snapshot_halts() {
    let mut harness = Harness::serving(1);
    let a = harness.connect(1);
    harness.open(a, 1, 60_000);
    harness.take_snapshot(1);
    let only = harness.snapshots(1)[0];
    harness.recycle(1, only.index);
    harness.crash(1);
    harness.corrupt_snapshot(1, only);
    harness.start(1);
    harness.advance(10);
    let halted = harness.halted(1).expect("the member halts without usable state");
    assert!(halted.contains("cannot be loaded") && halted.contains("backup"), "{halted}");
    assert!(halted.contains("the whole cluster"), "a cell cannot be restored alone: {halted}");
}

#[test]
fn snapshot_is_retried_after_full_disk() {
    let mut harness = Harness::serving(1);
    let a = harness.connect(1);
    let session = harness.open(a, 1, 60_000);
    harness.fill_disk(1, true);
    harness.take_snapshot(1);
    assert_eq!(harness.snapshots(1), []);
    harness.fill_disk(1, false);
    harness.take_snapshot(1);
    assert_eq!(harness.snapshots(1), [], "the retry is delayed");
    token(&harness.call(a, acquire(session, 1, NAME, 0))[0]);
    harness.advance(1_000);
    harness.take_snapshot(1);
    assert_eq!(harness.snapshots(1).len(), 1);
}

#[test]
fn install_is_retried_after_full_disk() {
    let mut fixture = fixture();
    leave_behind(&mut fixture, 3);
    let Fixture { mut harness, leader, follower, .. } = fixture;
    harness.fill_disk(follower, true);
    harness.start(follower);
    harness.advance(3_000);
    assert_eq!(harness.snapshots(follower), []);
    assert!(harness.chunks_sent() < 10, "{} chunks sent to a full disk", harness.chunks_sent());
    harness.fill_disk(follower, false);
    harness.advance_until(5_000, |harness| digest(harness, follower) == digest(harness, leader));
}

#[test]
fn install_truncates_conflicting_entries() {
    let mut fixture = fixture();
    let Fixture { ref mut harness, leader, client, session, .. } = fixture;
    // The leader appends entries that are never replicated.
    let old = leader;
    harness.isolate(old);
    for id in 2..6 {
        harness.submit(client, acquire(session, id, &format!("/ls/lost/{id}"), 0));
    }
    harness.advance_until(5_000, |harness| harness.has_leader() && harness.leader() != old);
    let new = harness.leader();
    let other = harness.connect(new);
    grow(harness, other, 10..16);
    harness.take_snapshot(new);
    let snapshot = harness.snapshots(new)[0];
    harness.recycle(new, snapshot.index);
    harness.break_link(old, new);
    harness.heal();
    harness.heal_link(old, new);
    harness.advance_until(5_000, |harness| digest(harness, old) == digest(harness, new));
    assert_eq!(harness.snapshots(old), [snapshot]);
    harness.crash(old);
    harness.start(old);
    harness.advance_until(5_000, |harness| digest(harness, old) == digest(harness, new));
    assert_eq!(harness.cell(old).table().locks_len(), harness.cell(new).table().locks_len());
}

#[test]
fn unchanged_state_takes_no_snapshot() {
    let mut harness = Harness::serving(1);
    let a = harness.connect(1);
    harness.open(a, 1, 60_000);
    harness.take_snapshot(1);
    harness.take_snapshot(1);
    assert_eq!(harness.snapshots(1).len(), 1);
}

#[test]
fn member_without_a_state_counts_for_a_majority_while_it_waits() {
    let mut fixture = fixture();
    let Fixture { ref mut harness, leader, follower, client, session, .. } = fixture;
    harness.take_snapshot(follower);
    let only = harness.snapshots(follower)[0];
    harness.recycle(follower, only.index);
    harness.crash(follower);
    harness.corrupt_snapshot(follower, only);
    let third = (1..=3).find(|node| *node != leader && *node != follower).unwrap();
    harness.crash(third);
    harness.hold_snapshots(leader);
    harness.start(follower);
    harness.advance(2_000);
    token(&harness.call(client, acquire(session, 2, "/ls/a/meanwhile", 0))[0]);
    assert_eq!(harness.cell(follower).applied(), LogIndex(0), "the follower must not have state yet");
    harness.release_snapshots(leader);
    harness.advance_until(5_000, |harness| digest(harness, follower) == digest(harness, leader));
}

#[test]
fn snapshot_is_installed_where_the_log_has_no_entry_left() {
    let mut fixture = fixture();
    let Fixture { ref mut harness, follower, .. } = fixture;
    harness.advance(60);
    harness.take_snapshot(follower);
    let own = harness.snapshots(follower)[0];
    harness.recycle(follower, own.index);
    let snapshot = leave_behind(&mut fixture, 20);
    let Fixture { mut harness, leader, follower, .. } = fixture;
    harness.start(follower);
    harness.advance_until(5_000, |harness| digest(harness, follower) == digest(harness, leader));
    assert_eq!(harness.snapshots(follower), [own, snapshot]);
    harness.crash(follower);
    harness.start(follower);
    harness.advance_until(5_000, |harness| digest(harness, follower) == digest(harness, leader));
}

#[test]
fn snapshot_index_does_not_regress_after_fallback() {
    let mut harness = Harness::serving(1);
    let a = harness.connect(1);
    harness.open(a, 1, 60_000);
    harness.take_snapshot(1);
    harness.open(a, 2, 60_000);
    harness.take_snapshot(1);
    let [older, newer] = harness.snapshots(1)[..] else { panic!("expected two snapshots") };
    harness.recycle(1, older.index);
    harness.crash(1);
    harness.corrupt_snapshot(1, newer);
    harness.start(1);
    // Before anything is committed.
    harness.take_snapshot(1);
    harness.advance_until(5_000, |harness| harness.cell(1).applied() > newer.index);
    harness.take_snapshot(1);
    assert!(harness.snapshots(1).last().unwrap().index > newer.index);
}

#[test]
fn isolated_replica_replaces_corrupt_snapshot() {
    let Fixture { mut harness, leader, follower, .. } = fixture();
    let a = harness.connect(leader);
    for client in [8, 9] {
        harness.open(a, client, 60_000);
        harness.advance(60);
        harness.take_snapshot(follower);
    }
    let [older, newer] = harness.snapshots(follower)[..] else { panic!("expected two snapshots") };
    harness.recycle(follower, older.index);
    (1..=3).for_each(|node| harness.crash(node));
    harness.corrupt_snapshot(follower, newer);
    harness.start(follower);
    harness.advance(1_000);
    assert_eq!(harness.cell(follower).applied(), newer.index, "entries covered by a snapshot are committed");
    harness.take_snapshot(follower);
    assert_eq!(harness.cell(follower).raft().newest_snapshot(), Some(newer));
}

#[test]
fn unreadable_snapshot_is_retaken_without_a_requester() {
    let mut harness = Harness::serving(1);
    harness.take_snapshot(1);
    let [snapshot] = harness.snapshots(1)[..] else { panic!("expected one snapshot") };
    harness.step(1, Input::SnapshotRead(SnapshotRead { snapshot, chunk: 0, found: None }));
    assert_eq!(harness.cell(1).raft().newest_snapshot(), None);
    harness.take_snapshot(1);
    assert_eq!(harness.cell(1).raft().newest_snapshot(), Some(snapshot), "nothing was written since");
}

#[test]
fn invalid_snapshot_messages_have_no_effect() {
    let Fixture { mut harness, leader, follower, .. } = fixture();
    harness.advance(60);
    let before = [leader, follower].map(|node| digest(&harness, node));
    let term = harness.cell(leader).raft().term();
    let full = vec![7; SNAPSHOT_CHUNK_BYTES_MAX];
    let id = |index, term| SnapshotId { index: LogIndex(index), term: Term(term) };
    let ahead = harness.cell(leader).applied().0 + 100;
    for snapshot in
        [id(0, 1), id(ahead, 0), id(ahead, term.0 + 1), id(1 << 48, 1), id(u64::MAX, 1), id(ahead, 1)]
    {
        for (chunk, is_last) in [(0, false), (0, true), (1, true), (u32::MAX, false), (u32::MAX, true)] {
            let bytes = if is_last { &b"what"[..] } else { &full };
            let message = PeerMessage::SnapshotChunk(SnapshotChunk { term, snapshot, chunk, is_last, bytes });
            harness.step(follower, Input::Peer { from: NodeId(leader), message });
            harness.settle();
        }
        let statuses = [
            SnapshotOutcome::NeedChunk { chunk: 0 },
            SnapshotOutcome::NeedChunk { chunk: u32::MAX },
            SnapshotOutcome::Installed,
            SnapshotOutcome::Rejected,
            SnapshotOutcome::Missing,
        ];
        for status in statuses {
            let message = PeerMessage::SnapshotReply(SnapshotReply { term, snapshot, outcome: status });
            harness.step(leader, Input::Peer { from: NodeId(follower), message });
            harness.settle();
        }
    }
    harness.advance(2_000);
    assert_eq!([leader, follower].map(|node| digest(&harness, node)), before);
    assert_eq!(harness.snapshots(follower), []);
    assert_eq!((harness.halted(leader), harness.halted(follower)), (None, None));
    assert_eq!(harness.cell(leader).raft().term(), term);
}

#[test]
fn index_mismatch_leaves_state_in_loader() {
    let mut table = Table::new(Epoch(0), Limits::default());
    let open = Command::Session(SessionCommand::OpenSession {
        client_id: "c",
        ttl_ms: 9_000,
        nonce: Nonce([7; 16]),
        principal: Default::default(),
        is_proxied: false,
    });
    table.apply(LogIndex(1), &open, &mut Vec::new());
    let mut bytes = Vec::new();
    table.begin_snapshot();
    assert!(table.write_snapshot(&mut bytes, usize::MAX));
    let mut loader = TableLoader::new(Limits::default());
    loader.push(&bytes).unwrap();
    let other = SnapshotId { index: LogIndex(2), term: Term(1) };
    assert_eq!(
        finish_loading(&mut loader, other).unwrap_err(),
        "index mismatch: the snapshot contains the state at entry 1"
    );
    assert!(loader.free_slice());
}
