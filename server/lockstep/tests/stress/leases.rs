//! Mass expiry of leases. `LOCKSTEP_LEASES` overrides their number.

use std::time::{Duration, Instant};

use lockstep_client::Client;
use lockstep_wire::{CellId, ReplicaRole};
use tokio::task::JoinSet;

use crate::cluster::Cluster;
use crate::load::client_config;
use crate::{WAIT_TIMEOUT, env_number, wait_until};

const CELL: CellId = CellId(0);
const TASKS: usize = 256;
const SESSIONS: u64 = 20;

#[tokio::test]
async fn leases_that_expire_together_cost_no_election_or_session() {
    let cluster = Cluster::start(3);
    let count = env_number("LOCKSTEP_LEASES").unwrap_or(100_000);
    let mut config = client_config(&cluster.endpoints());
    config.ttl = Duration::from_secs(2);
    let client = Client::connect(config.clone()).await.expect("a client");
    let expiry = Instant::now() + Duration::from_secs(30);
    let mut tasks = JoinSet::new();
    for first in 0..TASKS as u64 {
        let client = client.clone();
        tasks.spawn(async move {
            for number in (first..count).step_by(TASKS) {
                let lease = client.lock(format!("/ls/mass/{number}")).lease(expiry - Instant::now());
                assert!(lease.try_acquire().await.expect("the lease is granted in time").is_some());
            }
        });
    }
    tasks.join_all().await;
    let mut guards = Vec::new();
    for number in 0..SESSIONS {
        let client = Client::connect(config.clone()).await.expect("a client");
        guards.push(client.lock(format!("/ls/bystander/{number}")).acquire().await.expect("a lock"));
    }

    tokio::time::sleep_until((expiry - Duration::from_secs(2)).into()).await;
    let leader = cluster.leader(CELL);
    let status = || cluster.node_status(leader, CELL).expect("the leader responds");
    let before = status();
    assert_eq!(before.locks, count + SESSIONS, "no lease expires early");
    // Checking a guard makes even a brief jeopardy count as a loss.
    let check_guards = || assert!(guards.iter().all(|guard| guard.is_held()), "a session was in jeopardy");
    wait_until("the leases expire", WAIT_TIMEOUT, || {
        check_guards();
        (status().locks == SESSIONS).then_some(())
    });
    println!("{count} leases were gone {:.0?} after their deadline", expiry.elapsed());
    let settled = Instant::now() + 2 * config.ttl;
    wait_until("two session TTLs pass", WAIT_TIMEOUT, || {
        check_guards();
        (Instant::now() >= settled).then_some(())
    });
    let after = status();
    assert_eq!((after.role, after.term, after.sessions), (ReplicaRole::Leader, before.term, SESSIONS));
    cluster.assert_converged(CELL);
}
