//! Tests of common situations: health checks, nested acquires and short time limits.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::{Log, NAME, OTHER, TTL};
use crate::testing::Cell;
use crate::{Error, ErrorKind, Lock, LockGuard, blocking};

const OWN_HOLD: &str = "this client holds it";
const LIMIT: Duration = Duration::from_millis(200);
const SECOND: Duration = Duration::from_secs(1);

async fn fail_to_acquire(lock: Lock, is_lease: bool) -> Error {
    if is_lease {
        lock.lease(60 * TTL).acquire().await.unwrap_err()
    } else {
        lock.acquire().await.unwrap_err()
    }
}

#[tokio::test(start_paused = true)]
async fn every_builder_of_the_leading_client_knows_until_the_deadline() {
    let cell = Cell::new();
    let client = cell.client();
    let election = client.lock(NAME);
    let mut campaign = client.lock(NAME).campaign();
    assert!(!election.is_leader());
    let term = campaign.next().await.unwrap();
    assert!(election.is_leader());
    assert!(blocking::Client::from(client.clone()).lock(NAME).is_leader());
    assert!(!cell.client().lock(NAME).is_leader());
    assert!(!client.locks([NAME, OTHER]).is_leader());
    drop(term);
    assert!(!election.is_leader());

    let reader = client.lock(NAME).shared().acquire().await.unwrap();
    assert!(!election.is_leader());
    drop(reader);

    let _term = campaign.next().await.unwrap();
    cell.partition(&client);
    assert!(election.is_leader());
    sleep(TTL).await;
    assert!(!election.is_leader());
}

#[tokio::test(start_paused = true)]
async fn busy_error_says_whether_this_client_is_the_holder() {
    let cell = Cell::new();
    let client = cell.client();
    let _guard = client.lock(NAME).acquire().await.unwrap();
    for wait in [Duration::ZERO, LIMIT] {
        for is_lease in [false, true] {
            let own = fail_to_acquire(client.lock(NAME).wait(wait), is_lease).await.to_string();
            assert!(own.contains(OWN_HOLD), "{own}");
            let foreign = fail_to_acquire(cell.client().lock(NAME).wait(wait), is_lease).await.to_string();
            assert!(foreign.ends_with(&format!("held by {}", client.id())), "{foreign}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn long_wait_for_an_own_hold_is_logged_once_per_hold() {
    let log = Log::capture();
    let client = Cell::new().client();
    for is_lease in [false, true] {
        let lock = client.lock(NAME).wait(3 * TTL);
        let _guard = lock.acquire().await.unwrap();
        tokio::join!(fail_to_acquire(lock.clone(), is_lease), fail_to_acquire(lock, is_lease));
    }
    // The last of these waits for over 10 s, but behind two holds.
    let take_turn = async |delay| {
        sleep(delay).await;
        let _guard = client.lock(OTHER).acquire().await.unwrap();
        sleep(9 * SECOND).await;
    };
    tokio::join!(take_turn(SECOND), take_turn(2 * SECOND), take_turn(3 * SECOND));
    let text = log.finish();
    assert_eq!(text.matches(OWN_HOLD).count(), 2, "{text}");
    assert_eq!(text.matches(NAME).count(), 2, "{text}");
}

#[tokio::test(start_paused = true)]
async fn short_limit_is_kept_when_an_outage_starts_during_the_wait() {
    for is_lease in [false, true] {
        let cell = Cell::new();
        let client = cell.client();
        let occupied = cell.occupy(NAME);
        let started = Instant::now();
        let (error, ()) = tokio::join!(fail_to_acquire(client.lock(NAME).wait(LIMIT), is_lease), async {
            sleep(LIMIT / 2).await;
            cell.partition(&client);
            drop(occupied);
        });
        assert_eq!(started.elapsed().as_millis(), 450);
        assert_eq!(error.kind(), ErrorKind::Busy);
        assert!(cell.is_held(NAME), "there was no late grant");
        cell.reconnect(&client);
        timeout(3 * SECOND, cell.wait_until_free(NAME)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn close_waits_for_the_cancel_of_a_lease() {
    let cell = Cell::new();
    let client = cell.client();
    let occupied = cell.occupy(NAME);
    let builder = client.lock(NAME).lease(60 * TTL);
    let mut acquire = Box::pin(builder.acquire());
    assert!(timeout(LIMIT, &mut acquire).await.is_err());
    cell.partition(&client);
    drop(occupied);
    drop(acquire);
    let close = async {
        client.clone().close().await;
        assert!(!cell.is_held(NAME));
    };
    tokio::join!(close, async {
        sleep(LIMIT).await;
        cell.reconnect(&client);
    });
}

#[tokio::test(start_paused = true)]
async fn grant_that_expired_unseen_is_not_reported_as_unexecuted() {
    let cell = Cell::new();
    let client = cell.client();
    let occupied = cell.occupy(NAME);
    // The wait outlasts the session, so the last attempt fails to open another.
    let lock = client.lock(NAME).wait(12 * TTL).min_hold(60 * TTL);
    let grant_unseen = async {
        sleep(SECOND).await;
        cell.partition(&client);
        drop(occupied);
    };
    let error = tokio::join!(lock.acquire(), grant_unseen).0.unwrap_err();
    assert!(cell.client().lock(NAME).try_acquire().await.unwrap().is_none(), "no grant has left a min-hold");
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
    assert_eq!(lock.acquire().await.unwrap_err().kind(), ErrorKind::Unavailable);
}

/// Tries the lock in a session that has expired, before the client can know that.
async fn try_in_expired_session(cell: &Cell, min_hold: Duration) -> Result<Option<LockGuard>, Error> {
    let client = cell.client();
    let _guard = client.lock(OTHER).acquire().await.unwrap();
    cell.partition(&client);
    cell.wait_until_free(OTHER).await;
    let reconnect = async {
        sleep(LIMIT).await;
        cell.reconnect(&client);
    };
    let lock = client.lock(NAME).min_hold(min_hold);
    tokio::join!(lock.try_acquire(), reconnect).0
}

#[tokio::test(start_paused = true)]
async fn try_starts_over_if_its_session_no_longer_exists() {
    for min_hold in [Duration::ZERO, TTL] {
        assert!(try_in_expired_session(&Cell::new(), min_hold).await.unwrap().is_some());
    }
    let cell = Cell::new();
    let _occupied = cell.occupy(NAME);
    assert!(try_in_expired_session(&cell, Duration::ZERO).await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn repeated_try_does_not_report_a_min_hold_that_may_be_its_own_as_busy() {
    let cell = Cell::new();
    drop(cell.client().lock(NAME).min_hold(60 * TTL).acquire().await.unwrap());
    let error = try_in_expired_session(&cell, 60 * TTL).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
}
