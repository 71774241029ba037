//! Measures the time from a crashed holder's last renewal to the next grant.

use std::thread;
use std::time::{Duration, Instant};

use lockstep_local::latency::latency_limit;
use lockstep_wire::CellId;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::Request;

use crate::cluster::Cluster;
use crate::nodes::{connect, start_steady_cluster, start_timed_cluster};
use crate::session::RawSession;
use crate::wait_until;

const CELL: CellId = CellId(0);
const NAME: &str = "/ls/expiry/job";
const TTL_MS: u32 = 10_000;
/// The default TTL and its expiry margin.
const TAKEOVER_MIN: Duration = Duration::from_secs(11);
const LATE_MAX: Duration = Duration::from_millis(250);

/// Takes the lock and goes silent. Returns when the last renewal was sent.
fn hold_and_crash(cluster: &Cluster) -> Instant {
    let mut connection = connect(cluster, CELL);
    let mut holder = RawSession::open(&mut connection, "holder", TTL_MS);
    holder.lock(&mut connection, NAME, b"");
    let renewed = Instant::now();
    holder.attach(&mut connection);
    renewed
}

/// Returns the time from `renewed` until the lock is free.
fn await_expiry(cluster: &Cluster, renewed: Instant) -> Duration {
    let mut connection = connect(cluster, CELL);
    wait_until("the holder expires", 6 * TAKEOVER_MIN, || {
        if let Ok(response) = connection.call(&Request::GetLock { name: NAME })
            && let Reply::Lock(lock) = response.reply()
        {
            return (lock.holders_total == 0).then_some(());
        }
        // The leader has changed, or is stalled.
        connection = connect(cluster, CELL);
        None
    });
    renewed.elapsed()
}

#[test]
fn stable_leader_leaves_the_margin_after_a_holders_deadline() {
    let cluster = start_steady_cluster();
    let renewed = hold_and_crash(&cluster);
    let freed = await_expiry(&cluster, renewed);
    println!("free after {freed:?}");
    assert!(freed >= TAKEOVER_MIN, "free after {freed:?}");
    assert!(freed < TAKEOVER_MIN + latency_limit(LATE_MAX), "free after {freed:?}");
}

#[test]
fn new_leader_leaves_the_margin_after_a_holders_deadline() {
    let mut cluster = start_timed_cluster();
    let renewed = hold_and_crash(&cluster);
    let leader = cluster.leader(CELL);
    // The leader has just logged half a TTL of silence, so the failover itself adds almost no time.
    thread::sleep(Duration::from_millis(5_150).saturating_sub(renewed.elapsed()));
    cluster.kill(leader);
    let freed = await_expiry(&cluster, renewed);
    println!("free after {freed:?}");
    assert!(freed >= TAKEOVER_MIN, "free after {freed:?}");
    assert!(freed < TAKEOVER_MIN + latency_limit(Duration::from_secs(2)), "free after {freed:?}");
}
