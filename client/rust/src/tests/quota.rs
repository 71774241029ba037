//! Tests of acquires that a quota refuses, as a full cell does.

use std::time::Duration;

use lockstep_wire::policy::{ANONYMOUS, Permission, Policy, Quotas};
use tokio::time::{Instant, sleep};

use super::{NAME, OTHER, TTL};
use crate::testing::Cell;
use crate::{CellId, Client, Error, ErrorKind, LockGuard};

const WAIT: Duration = Duration::from_secs(2);

/// Returns the hold that uses up the quota of the namespace.
async fn fill(client: &Client) -> LockGuard {
    let mut policy = Policy::default();
    let principal = policy.declare(ANONYMOUS);
    principal.is_cluster_admin = true;
    principal.grants.insert("demo".to_owned(), Permission::Lock);
    policy.namespaces.insert("demo".to_owned(), Quotas { locks_max: 1, ..Quotas::NONE });
    client.apply_policy(CellId(0), 1, &policy).await.unwrap();
    client.lock(OTHER).acquire().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn refusal_is_reported_at_the_end_of_the_wait() {
    let client = Cell::new().client();
    let _full = fill(&client).await;
    for wait in [Duration::ZERO, Duration::from_millis(10), WAIT, 6 * TTL] {
        let lock = client.lock(NAME).wait(wait);
        let lease = lock.clone().lease(TTL);
        let started = Instant::now();
        for error in [lock.acquire().await.unwrap_err(), lease.acquire().await.unwrap_err()] {
            assert_eq!(error.kind(), ErrorKind::Unavailable);
            assert!(error.to_string().contains("max_locks = 1"), "{error}");
        }
        assert_eq!(started.elapsed(), 2 * wait);
    }
}

#[tokio::test(start_paused = true)]
async fn room_at_the_end_of_the_wait_is_used() {
    let client = Cell::new().client();
    let full = fill(&client).await;
    let release = async {
        sleep(WAIT - Duration::from_millis(5)).await;
        full.release().await
    };
    let acquire = client.lock(NAME).wait(WAIT).run(async |_| Ok::<_, Error>(()));
    tokio::try_join!(acquire, release).unwrap();
}

#[tokio::test(start_paused = true)]
async fn unanswered_retry_has_an_unknown_outcome_and_names_the_quota() {
    let cell = Cell::new();
    let client = cell.client();
    let _full = fill(&client).await;
    let lock = client.lock(NAME).wait(WAIT);
    let partition = async {
        sleep(WAIT / 2).await;
        cell.partition(&client);
    };
    let error = tokio::join!(lock.acquire(), partition).0.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown);
    assert!(error.to_string().contains("max_locks = 1"), "{error}");
}
