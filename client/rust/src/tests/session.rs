//! Tests of explicit sessions and their holds.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{NAME, TTL, hold};
use crate::testing::Cell;
use crate::{EndReason, Error, Listener, LossReason};

#[tokio::test(start_paused = true)]
async fn hold_is_valid_until_released_or_dropped() {
    let cell = Cell::new();
    let client = cell.client();
    let held = hold(&client, NAME).await.unwrap();
    assert_eq!(held.token(), Ok(client.get(NAME).await.unwrap().holders[0].token));
    assert_eq!(held.fence(), held.token());
    assert!(held.is_held() && held.remaining() > TTL * 9 / 10);
    assert!(client.check(NAME, held.token().unwrap(), None).await.unwrap().is_current);
    assert_eq!(held.session().info().await.unwrap().claims.len(), 1);
    held.release().await.unwrap();
    assert!(!cell.is_held(NAME));
    drop(hold(&client, NAME).await.unwrap());
    timeout(TTL, cell.wait_until_free(NAME)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn dropped_acquire_leaves_no_claim() {
    let cell = Cell::new();
    let client = cell.client();
    let occupied = cell.occupy(NAME);
    assert!(timeout(TTL, hold(&client, NAME)).await.is_err(), "the acquire is still queued");
    drop(occupied);
    // Any grant that races with the drop must be released.
    for polls in 0..20 {
        let yields = async {
            for _ in 0..polls {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            biased;
            () = yields => {}
            _ = hold(&client, NAME) => {}
        }
        sleep(TTL).await;
        assert!(!cell.is_held(NAME), "dropped after {polls} polls");
    }
}

#[tokio::test(start_paused = true)]
async fn busy_and_invalid_locks_have_clear_errors() {
    let client = Cell::new().client();
    let held = hold(&client, NAME).await.unwrap();
    let error = client.lock(NAME).wait(Duration::ZERO).acquire_in(held.session()).await.unwrap_err();
    assert_eq!(error.to_string(), format!("{NAME} is busy: held by {}", client.id()));
    let error = hold(&client, "job").await.unwrap_err();
    expect_test::expect![[r#""job": lock name must start with /ls/, as in /ls/demo/job; nothing was sent"#]]
        .assert_eq(&error.to_string());
}

#[tokio::test(start_paused = true)]
async fn ended_session_loses_its_holds_and_is_replaced() {
    let cell = Cell::new();
    let client = cell.client();
    let held = hold(&client, NAME).await.unwrap();
    let session = held.session().clone();
    cell.client().end_session(session.id()).await.unwrap();
    assert_eq!(timeout(TTL, held.lost()).await, Ok(LossReason::Ended(EndReason::Revoked)));
    assert!(!held.is_held() && held.token().is_err());
    assert!(matches!(held.release().await, Err(Error::SessionEnded { .. })));
    assert!(matches!(session.acquire(NAME).await, Err(Error::SessionEnded { .. })));
    assert!(client.lock(NAME).acquire().await.unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn session_closes_with_its_last_handle() {
    let client = Cell::new().client();
    let session = client.open_session(NAME, TTL).await.unwrap();
    let name = session.id();
    let held = session.acquire(NAME).await.unwrap();
    drop(session);
    sleep(TTL).await;
    assert!(held.is_held(), "a hold keeps its session open");
    drop(held);
    sleep(TTL / 10).await;
    assert_eq!(client.end_session(name).await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn close_continues_after_its_timeout() {
    let cell = Cell::new();
    let client = cell.client();
    let session = client.open_session(NAME, 6 * TTL).await.unwrap();
    let _held = session.acquire(NAME).await.unwrap();
    cell.partition(&client);
    assert!(session.close().await.is_err());
    cell.reconnect(&client);
    sleep(2 * TTL).await;
    assert!(!cell.is_held(NAME));
}

/// This cell expires the session first, so only the client's attempts to connect show the close.
#[tokio::test(start_paused = true)]
async fn failed_release_of_a_lost_hold_starts_the_close_of_its_abandoned_session() {
    #[derive(Debug)]
    struct Retries(AtomicU32);
    impl Listener for Retries {
        fn on_retry(&self, _: &str, _: &Error) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    let cell = Cell::new();
    let retries = Arc::new(Retries(AtomicU32::new(0)));
    let client = cell.client_with_listener(retries.clone());
    let held = hold(&client, NAME).await.unwrap();
    cell.partition(&client);
    assert_eq!(held.lost().await, LossReason::Unconfirmed);
    sleep(TTL).await;
    retries.0.store(0, Ordering::Relaxed);
    sleep(TTL).await;
    assert_eq!(retries.0.load(Ordering::Relaxed), 0);
    assert!(matches!(held.release().await, Err(Error::SessionEnded { .. })));
    sleep(TTL).await;
    assert!(retries.0.load(Ordering::Relaxed) > 0);
}
