//! Bounds on the work and memory that many connections can cause together.

use lockstep_flow::{Class, Ledger};
use lockstep_wire::lease::LeaseAction;
use lockstep_wire::list::{List, ListTarget};
use lockstep_wire::request::{Acquire, Mode, Request, SessionProof};
use lockstep_wire::{FencingToken, RequestId, Rows, SessionId};

use super::harness::Harness;
use super::leases::{ONE, lease, take};
use super::requests::{acquire, cancel, mutation, nonce, open};
use crate::limits::{
    PENDING_READS, PENDING_SESSION_ROWS, QUERY_ROWS_PER_ITERATION, ROWS_PER_REQUEST, WRITE_BACKLOG,
};
use crate::table::Limits;
use crate::{CACHE_BYTES_MAX, ConnectionId, Input};

const NAME: &str = "/ls/a/b";
const GET_LOCK: Request<'static> = Request::GetLock { name: NAME };

fn single_node(configure: impl FnOnce(&mut Harness)) -> (Harness, ConnectionId) {
    let mut harness = Harness::unstarted(1, Limits::default(), CACHE_BYTES_MAX);
    configure(&mut harness);
    harness.start(1);
    harness.advance_until(5_000, Harness::has_leader);
    let connection = harness.connect(1);
    (harness, connection)
}

/// Gives a semaphore 1,024 holders and 1,024 waiters. Returns one of their sessions.
fn fill_semaphore(harness: &mut Harness, connection: ConnectionId) -> SessionId {
    let sessions: Vec<_> = (0..64).map(|client| harness.open(connection, client, 60_000)).collect();
    for session in &sessions {
        for id in 1..=32 {
            let exclusive = Acquire::exclusive(mutation(*session, id), NAME);
            let acquire = Acquire { mode: Mode::from_permits(1_024), wait_ms: 60_000, ..exclusive };
            let scanned = harness.cell(1).table().scanned();
            assert_eq!(harness.call(connection, Request::Acquire(acquire)).len(), 1);
            assert!(harness.cell(1).table().scanned() - scanned <= 3 * 1_024);
        }
    }
    assert!(harness.cell(1).table().lock(NAME).holders().map(|holder| holder.slot).eq(0..1_024));
    sessions[0]
}

/// Runs iterations until `count` replies have arrived. Returns the most that one iteration produced.
fn largest_batch(harness: &mut Harness, connections: &[ConnectionId], mut count: usize) -> usize {
    let mut largest = 0;
    for _ in 0..count + 2 {
        harness.step(1, Input::EndOfIteration);
        let replies: usize = connections.iter().map(|it| harness.take_replies(*it).len()).sum();
        count -= replies;
        largest = largest.max(replies);
        if count == 0 {
            return largest;
        }
        assert!(harness.cell(1).deadline() <= harness.now, "deferred work is due immediately");
    }
    panic!("{count} replies are missing");
}

#[test]
fn expensive_reads_are_spread_over_iterations() {
    let (mut harness, connection) = single_node(|harness| harness.apply_per_iteration = 32);
    let session = fill_semaphore(&mut harness, connection);
    let list = |target, after| Request::List(List { target, after });
    for request in [
        GET_LOCK,
        Request::GetSession { session },
        Request::CheckToken { name: NAME, token: FencingToken(1), session },
        list(ListTarget::Locks { path: "" }, &[]),
        list(ListTarget::Holders { name: NAME }, &[]),
        // Scans the whole queue and returns no rows.
        list(ListTarget::Waiters { name: NAME }, &[255; 8]),
        list(ListTarget::Sessions, &[]),
        list(ListTarget::Claims { session }, &[]),
    ] {
        let readers: Vec<_> = (0..40).map(|_| harness.connect(1)).collect();
        readers.iter().for_each(|reader| harness.send(*reader, request));
        let largest = largest_batch(&mut harness, &readers, 40);
        assert!(largest <= 10, "{largest} replies to {request:?}");
    }
}

#[test]
fn cell_with_most_of_the_write_backlog_gets_most_of_the_apply_budget() {
    for (entries, expected) in [(500, 32), (WRITE_BACKLOG / 2, 5 * 32)] {
        let (mut harness, connection) = single_node(|harness| {
            harness.cells = 8;
            harness.apply_per_iteration = 64;
        });
        let revoke = Request::Revoke { name: "/ls/demo/a", session: SessionId(1), acquire_id: RequestId(1) };
        harness.hold_disk(1);
        (0..entries).for_each(|_| harness.send(connection, revoke));
        harness.settle();
        harness.release_disk(1);
        let first = harness.take_replies(connection).len();
        assert!((expected..=4 * expected).contains(&first), "{first} of {entries}");
    }
}

#[test]
fn scans_count_towards_apply_budget() {
    let (mut harness, connection) = single_node(|harness| harness.apply_per_iteration = 32);
    let session = fill_semaphore(&mut harness, connection);
    harness.hold_disk(1);
    (33..=62).for_each(|id| harness.submit(connection, acquire(session, id, NAME, 0)));
    harness.release_disk(1);
    let left = 30 - harness.take_replies(connection).len();
    assert_eq!(largest_batch(&mut harness, &[connection], left), 6);
}

#[test]
fn flow_that_fills_the_queues_before_a_round_costs_another_no_read_or_keep_alive() {
    let unattached = [SessionId(9); 4];
    for request in
        [GET_LOCK, Request::KeepAlive(Rows::Slice(&unattached)), Request::KeepAlive(Rows::Slice(&[]))]
    {
        let mut harness = Harness::serving(3);
        let [flooder, other] =
            ["10.0.0.1:1", "10.0.0.2:1"].map(|it| harness.connect_from(harness.leader(), it));
        let [own, session] = [(flooder, 1), (other, 2)].map(|(it, client)| harness.open(it, client, 60_000));
        (0..2 * PENDING_READS).for_each(|_| harness.send(flooder, request));
        assert!(harness.take_replies(flooder).len() >= PENDING_READS * 9 / 10, "the rest was rejected");
        harness.send(flooder, Request::KeepAlive(Rows::Slice(&[own])));
        assert!(harness.take_replies(flooder).is_empty(), "a session's first keep-alive is never shed");
        (0..1_000).for_each(|_| harness.send(other, request));
        harness.send(other, Request::KeepAlive(Rows::Slice(&[session])));
        assert!(harness.take_replies(other).is_empty(), "all are pending");
    }
}

#[test]
fn read_confirmed_after_disconnect_leaves_no_state() {
    let mut harness = Harness::serving(3);
    let leader = harness.leader();
    let before = format!("{:?}", harness.cell(leader).backpressure);
    let reader = harness.connect(leader);
    harness.send(reader, GET_LOCK);
    harness.disconnect(reader);
    harness.advance(100);
    assert_eq!(format!("{:?}", harness.cell(leader).backpressure), before);
}

#[test]
fn attach_batches_are_bounded_and_spread_over_iterations() {
    let (mut harness, connection) = single_node(|_| {});
    let proofs = [SessionProof { session: SessionId(9), nonce: nonce(9) }; 1_024];
    let share = Ledger::share(PENDING_SESSION_ROWS, Class::Release) / (ROWS_PER_REQUEST + proofs.len());
    let other = harness.connect(1);
    // Attaches wait for this entry.
    harness.hold_disk(1);
    harness.submit(connection, open(1, 60_000));
    (0..2 * share).for_each(|_| harness.send(connection, Request::AttachSessions(Rows::Slice(&proofs))));
    let admitted = 2 * share - harness.take_replies(connection).len();
    assert!((share..=share + 2).contains(&admitted), "{admitted} of {share}");
    assert!(harness.attach(other, SessionId(9), 9).is_empty(), "another connection's attach is pending");
    harness.release_disk(1);
    let left = admitted + 1 - harness.take_replies(connection).len();
    assert_eq!(largest_batch(&mut harness, &[connection], left), QUERY_ROWS_PER_ITERATION / proofs.len());
}

#[test]
fn unseen_outcomes_count_towards_the_memory_quota() {
    const QUOTA: usize = 100 * 512;
    let (mut harness, connection) = single_node(|harness| harness.state_bytes_max = QUOTA);
    let sessions: Vec<_> = (0..79).map(|client| harness.open(connection, client, 60_000)).collect();
    let (honest, flooders) = sessions.split_first().unwrap();
    assert!(harness.call(connection, acquire(*honest, 1, NAME, 0))[0].starts_with("OK"));
    for session in flooders {
        (2..66).for_each(|id| harness.send(connection, cancel(*session, id, 1)));
        harness.settle();
    }
    assert!(harness.take_replies(connection).iter().any(|reply| reply.starts_with("NO_SPACE")));
    assert!((QUOTA * 5 / 4..2 * QUOTA).contains(&harness.cell(1).table().memory_bytes()));
    assert!(harness.call(connection, cancel(*honest, 2, 1))[0].starts_with("OK"));
}

fn queue_readers(harness: &mut Harness, connection: ConnectionId) {
    for client in 1..=100 {
        let reader = Acquire::exclusive(mutation(harness.open(connection, client, 60_000), 1), NAME);
        harness.call(connection, Request::Acquire(Acquire { mode: Mode::Shared, wait_ms: 9_000, ..reader }));
    }
}

#[test]
fn client_entry_leaves_a_large_handover_to_reaping() {
    for closes in [false, true] {
        let (mut harness, connection) = single_node(|_| {});
        let holder = harness.open(connection, 0, 60_000);
        harness.call(connection, acquire(holder, 1, NAME, 0));
        queue_readers(&mut harness, connection);
        harness.call(
            connection,
            if closes { Request::CloseSession { session: holder } } else { cancel(holder, 2, 1) },
        );
        let tokens: Vec<_> = harness.cell(1).table().lock(NAME).holders().map(|it| it.token).collect();
        let inline = tokens.iter().filter(|token| **token == tokens[0]).count();
        assert_eq!((inline, tokens.len()), (if closes { 17 } else { 16 }, 100));
    }
}

#[test]
fn entries_on_wide_locks_cost_more() {
    let (mut harness, connection) = single_node(|_| {});
    fill_semaphore(&mut harness, connection);
    let other = harness.connect_from(1, "10.0.0.2:1");
    let try_lease = |name| lease(name, ONE, take(1_000, 0));
    let closed = harness.open(other, 100, 60_000);
    // Of 4,096, each entry takes 17. After a close, the first takes 256 for the dead holds that it may find.
    for (closes, admitted) in [(true, 228), (false, 242)] {
        if closes {
            harness.send(other, Request::CloseSession { session: closed });
        }
        (0..1_000).for_each(|_| harness.send(connection, try_lease(NAME)));
        harness.send(connection, lease(NAME, ONE, LeaseAction::Renew { ttl_ms: 0 }));
        harness.submit(other, try_lease(NAME));
        harness.advance(10);
        let [rejected, others] = [connection, other]
            .map(|it| harness.take_replies(it).iter().filter(|it| it.starts_with("OVERLOADED")).count());
        assert_eq!((1_000 - rejected, others), (admitted, 0));
    }
}

#[test]
fn reaping_fits_the_cells_share_of_an_iteration() {
    let (mut harness, connection) = single_node(|harness| harness.apply_per_iteration = 64);
    let holder = harness.open(connection, 0, 60_000);
    harness.call(connection, acquire(holder, 1, NAME, 0));
    queue_readers(&mut harness, connection);
    harness.call(connection, cancel(holder, 2, 1));
    harness.advance(20);
    let tokens: Vec<_> = harness.cell(1).table().lock(NAME).holders().map(|it| it.token).collect();
    assert_eq!(tokens.chunk_by(PartialEq::eq).map(<[_]>::len).collect::<Vec<_>>(), [16, 31, 31, 22]);
}
