//! The per-iteration apply budget.

use lockstep_wire::SessionId;
use lockstep_wire::request::Request;

use super::harness::Harness;
use super::requests::acquire;
use crate::table::Limits;
use crate::{CACHE_BYTES_MAX, ConnectionId, Input};

/// One acquire per iteration: the entry and its outcome each cost 1.
const BUDGET: usize = 2;

fn name(number: u64) -> String {
    format!("/ls/apply/{number}")
}

/// A cell with a tiny apply budget, and a session with `count` uncommitted acquires.
fn with_uncommitted(members: u16, count: u64) -> (Harness, ConnectionId, SessionId) {
    let mut harness = Harness::unstarted(members, Limits::default(), CACHE_BYTES_MAX);
    harness.apply_per_iteration = BUDGET;
    (1..=members).for_each(|node| harness.start(node));
    harness.advance_until(5_000, Harness::has_leader);
    let connection = harness.connect(harness.leader());
    let session = harness.open(connection, 1, 60_000);
    (1..=members).for_each(|node| harness.hold_disk(node));
    for number in 1..=count {
        harness.send(connection, acquire(session, number, &name(number), 0));
    }
    harness.settle();
    (harness, connection, session)
}

#[test]
fn apply_is_bounded_per_iteration_and_resumes_immediately() {
    let (mut harness, connection, _) = with_uncommitted(1, 100);
    let before = harness.cell(1).applied();
    harness.release_disk(1);
    let committed = harness.cell(1).raft().committed();
    assert_eq!(committed.0, before.0 + 100, "one write commits all entries");
    let mut iterations = 0;
    while harness.cell(1).applied() < committed {
        assert!(harness.cell(1).deadline() <= harness.now, "the next tick is due immediately");
        let applied = harness.cell(1).applied();
        harness.step(1, Input::Tick);
        assert!(harness.cell(1).applied().0 <= applied.0 + 1, "one acquire per iteration");
        harness.step(1, Input::Tick);
        assert!(harness.cell(1).applied().0 <= applied.0 + 1, "this iteration's budget is spent");
        harness.step(1, Input::EndOfIteration);
        iterations += 1;
        assert!(iterations <= 200, "apply did not finish");
    }
    assert!(iterations >= 90, "{iterations} iterations");
    assert!(harness.cell(1).deadline() > harness.now);
    harness.settle();
    assert_eq!(harness.take_replies(connection).len(), 100, "every acquire got a reply");
}

#[test]
fn read_waits_until_read_index_is_applied() {
    let (mut harness, connection, session) = with_uncommitted(3, 50);
    let leader = harness.leader();
    (1..=3).for_each(|node| harness.release_disk(node));
    let applied = harness.cell(leader).applied();
    let committed = harness.cell(leader).raft().committed();
    assert!(applied.0 + 10 < committed.0, "expected a backlog: applied {applied} of {committed}");
    let reader = harness.connect(leader);
    harness.submit(reader, Request::GetLock { name: &name(50) });
    harness.keep_alive(connection, session);
    let (confirmed, begun) = harness.cell(leader).raft().rounds().unwrap();
    assert_eq!(confirmed, begun, "the round of the read is confirmed");
    assert!(harness.cell(leader).applied() < committed);
    assert!(harness.take_replies(reader).is_empty(), "no reply until the backlog is applied");
    harness.advance(20);
    assert_eq!(harness.take_replies(reader), [format!("OK held by: {session}, waiting:")]);
    assert_eq!(harness.take_replies(connection).len(), 51, "one keep-alive and 50 grants");
}

#[test]
fn no_snapshot_starts_during_replay() {
    let (mut harness, _, _) = with_uncommitted(1, 20);
    harness.release_disk(1);
    // Outside startup replay, a snapshot starts regardless of the backlog.
    assert!(harness.cell(1).raft().has_more_to_apply());
    harness.step(1, Input::SnapshotDue);
    harness.settle();
    assert_eq!(harness.snapshots(1).len(), 1);
    let through = harness.cell(1).raft().last_index();
    harness.crash(1);
    harness.start(1);
    harness.advance_until(5_000, |harness| harness.cell(1).raft().is_leader());
    harness.settle();
    let mut iterations = 0;
    while harness.cell(1).applied() < through {
        harness.step(1, Input::SnapshotDue);
        harness.step(1, Input::EndOfIteration);
        iterations += 1;
        assert!(iterations <= 40, "apply did not finish");
    }
    assert!(iterations >= 10, "{iterations} iterations");
    harness.advance(1_000);
    assert_eq!(harness.snapshots(1).len(), 1, "a snapshot started during replay");
    harness.step(1, Input::SnapshotDue);
    harness.advance(1_000);
    let newest = harness.snapshots(1).last().expect("a snapshot was due").index;
    assert_eq!(newest, harness.cell(1).applied());
}
