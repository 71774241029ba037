//! Backpressure on clients that do not read their replies.

use lockstep_wire::SessionId;
use lockstep_wire::limit::VALUE_BYTES_MAX;
use lockstep_wire::list::{List, ListTarget};
use lockstep_wire::request::{Acquire, Mode, Request};

use super::harness::Harness;
use super::requests::{mutation, open};
use crate::{ConnectionId, Input};

const NAME: &str = "/ls/a/crowded";
const GET_LOCK: Request<'static> = Request::GetLock { name: NAME };

/// Creates a lock whose view is 60 KB.
fn create_large_lock(harness: &mut Harness) {
    let client = harness.connect(1);
    let replies = harness.call(client, open(1, 60_000));
    let session: u64 = replies[0].split(' ').nth(2).unwrap().parse().unwrap();
    for holder in 1..=60 {
        let acquire = Acquire {
            mode: Mode::Shared,
            value: &[7; VALUE_BYTES_MAX],
            ..Acquire::exclusive(mutation(SessionId(session), holder), NAME)
        };
        assert!(harness.call(client, Request::Acquire(acquire))[0].starts_with("OK token"));
    }
}

fn make_writable(harness: &mut Harness, connection: ConnectionId) {
    assert_eq!(std::mem::take(&mut harness.awaiting_writable), [connection]);
    harness.step(1, Input::Writable { connection });
    harness.settle();
}

#[test]
fn backpressure_is_per_connection() {
    let page = Request::List(List { target: ListTarget::Holders { name: NAME }, after: &[] });
    for request in [GET_LOCK, page] {
        let mut harness = Harness::serving(1);
        create_large_lock(&mut harness);
        check_backpressure(&mut harness, request);
    }
}

fn check_backpressure(harness: &mut Harness, request: Request<'_>) {
    let [greedy, other] = [harness.connect(1), harness.connect(1)];
    for _ in 0..20 {
        harness.send(greedy, request);
    }
    harness.settle();
    let first = harness.take_replies(greedy).len();
    assert!((4..=6).contains(&first), "{first} views of 60 KB");
    assert_eq!(harness.call(other, request).len(), 1);
    let mut received = first;
    while received < 20 {
        make_writable(harness, greedy);
        let more = harness.take_replies(greedy).len();
        assert!((1..=6).contains(&more), "{more} more");
        received += more;
    }
    assert_eq!((received, harness.pending_calls()), (20, 0));
}

#[test]
fn disconnect_drops_deferred_views() {
    let mut harness = Harness::serving(1);
    create_large_lock(&mut harness);
    let greedy = harness.connect(1);
    for _ in 0..20 {
        harness.send(greedy, GET_LOCK);
    }
    harness.settle();
    let received = harness.take_replies(greedy).len();
    harness.disconnect(greedy);
    harness.step(1, Input::Writable { connection: greedy });
    harness.settle();
    assert!(received < 20 && harness.take_replies(greedy).is_empty());
}

#[test]
fn connections_that_stop_reading_leave_deferred_reads_for_another_flow() {
    let mut harness = Harness::serving(1);
    create_large_lock(&mut harness);
    let mut rejections = |address, reads| {
        let connection = harness.connect_from(1, address);
        (0..reads).for_each(|_| harness.send(connection, GET_LOCK));
        harness.settle();
        harness.take_replies(connection).iter().filter(|reply| reply.starts_with("OVERLOADED")).count()
    };
    let rejected: usize = (0..5).map(|_| rejections("10.0.0.1:1", 9_000)).sum();
    assert!(
        rejected >= 45_000 - 32_768 - 50,
        "deferred reads are bounded, but only {rejected} were rejected"
    );
    assert_eq!(rejections("10.0.0.2:1", 1_000), 0);
}
