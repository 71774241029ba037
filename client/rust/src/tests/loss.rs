//! A loss is final, but the cell keeps the lock of a running block until that block has ended.

use std::time::Duration;

use tokio::time::{Instant, advance, sleep, timeout};

use super::closing::stuck;
use super::{Log, NAME, OTHER, TTL};
use crate::driver::handle::CloseMode;
use crate::testing::Cell;
use crate::{Client, Error, ErrorKind, LockHandle};

const SECOND: Duration = Duration::from_secs(1);
const KEPT: &str = "lost lock is still kept";

/// Passes the local deadline, and lets the session recover before the cell expires it.
async fn interrupt(cell: &Cell, client: &Client, handles: &[&LockHandle]) {
    cell.partition(client);
    advance(handles[0].remaining()).await;
    assert!(handles.iter().all(|handle| !handle.is_held()));
    cell.reconnect(client);
    sleep(2 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn only_the_locks_of_running_blocks_outlast_a_loss() {
    let log = Log::capture();
    let cell = Cell::new();
    let client = cell.client();
    let [single, explicit, elected] = ["/ls/demo/single", "/ls/demo/explicit", "/ls/demo/elected"];
    let (first, single_handle) = stuck(client.lock(single)).await;
    let (last, set_handle) = stuck(client.locks([NAME, OTHER])).await;
    let guard = client.lock(explicit).acquire().await.unwrap();
    let leadership = client.lock(elected).campaign().next().await.unwrap();
    let leader = leadership.guard.handle();
    let mut term = Box::pin(leadership.run(async |_| std::future::pending::<Result<(), Error>>().await));
    assert!(timeout(SECOND, &mut term).await.is_err());

    interrupt(&cell, &client, &[&single_handle, &set_handle, &guard, &leader]).await;
    assert!(!cell.is_held(explicit) && !cell.is_held(elected));
    sleep(10 * TTL).await;
    assert!([single, NAME, OTHER].iter().all(|name| cell.is_held(name)));
    assert!(single_handle.fence().is_err() && !client.lock(single).is_leader());
    assert_eq!(first.await.unwrap_err().kind(), ErrorKind::Lost);
    assert!(!cell.is_held(single) && cell.is_held(NAME), "the end of a block waits for its release");
    drop(last);
    sleep(SECOND).await;
    assert!(!cell.is_held(NAME) && !cell.is_held(OTHER));
    let text = log.finish();
    assert_eq!((text.matches("lock lost").count(), text.matches(KEPT).count()), (5, 1), "{text}");
}

#[tokio::test(start_paused = true)]
async fn block_that_ends_in_the_outage_does_not_wait() {
    for is_closed in [false, true] {
        let log = Log::capture();
        let cell = Cell::new();
        let client = cell.client();
        let (run, handle) = stuck(client.lock(NAME)).await;
        cell.partition(&client);
        handle.lost().await;
        if is_closed {
            client.clone().close().await;
        }
        sleep(SECOND).await;
        assert_eq!(timeout(SECOND, run).await.unwrap().unwrap_err().kind(), ErrorKind::Lost);
        sleep(2 * TTL).await;
        assert!(!log.finish().contains(KEPT));
    }
}

#[tokio::test(start_paused = true)]
async fn kept_lock_outlasts_a_close_and_then_keeps_its_lock_delay() {
    for close in [None, Some(CloseMode::AfterBlocks), Some(CloseMode::Now)] {
        for delay in [Duration::ZERO, 2 * TTL] {
            let cell = Cell::new();
            let client = cell.client();
            let (run, handle) = stuck(client.lock(NAME).lock_delay(delay)).await;
            interrupt(&cell, &client, &[&handle]).await;
            drop(close.map(|mode| client.start_close(mode)));
            if close != Some(CloseMode::Now) {
                sleep(10 * TTL).await;
                assert!(cell.is_held(NAME), "{close:?}, {delay:?}");
                run.await.unwrap_err();
            }
            let ended = Instant::now();
            drop(cell.client().lock(NAME).wait(10 * TTL).acquire().await.unwrap());
            assert!((delay..=2 * delay + SECOND).contains(&ended.elapsed()), "{close:?}, {delay:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn hold_that_the_cell_ends_is_not_reported_as_kept() {
    for ending in ["max-hold", "later max-hold", "revoke", "later revoke", "expiry"] {
        let log = Log::capture();
        let cell = Cell::new();
        let client = cell.client();
        let max_hold = match ending {
            "max-hold" => 2 * SECOND,
            "later max-hold" => TTL + 5 * SECOND,
            _ => Duration::ZERO,
        };
        let (_run, handle) = stuck(client.lock(NAME).max_hold(max_hold)).await;
        if ending.starts_with("later") {
            interrupt(&cell, &client, &[&handle]).await;
        }
        if ending.ends_with("revoke") {
            cell.revoke(NAME);
        } else if ending == "expiry" {
            cell.partition(&client);
        }
        handle.lost().await;
        // The cell does not count the jump in `interrupt` toward a max-hold.
        timeout(2 * TTL, cell.wait_until_free(NAME)).await.expect(ending);
        cell.reconnect(&client);
        sleep(2 * TTL).await;
        assert!(!log.finish().contains(KEPT), "{ending}");
    }
}

#[tokio::test(start_paused = true)]
async fn reentrant_lock_outlasts_a_loss_until_its_last_block_ends() {
    let cell = Cell::new();
    let client = cell.client();
    let lock = client.lock(NAME).reentrant("job");
    let _guard = lock.acquire().await.unwrap();
    let (outer, handle) = stuck(lock.clone()).await;
    let (inner, _) = stuck(lock).await;
    interrupt(&cell, &client, &[&handle]).await;
    inner.await.unwrap_err();
    sleep(SECOND).await;
    assert!(cell.is_held(NAME));
    outer.await.unwrap_err();
    assert!(!cell.is_held(NAME));
}

#[tokio::test(start_paused = true)]
async fn block_does_not_start_after_its_lost_lock_was_released() {
    let cell = Cell::new();
    let client = cell.client();
    let mut guard = client.lock(NAME).acquire().await.unwrap();
    interrupt(&cell, &client, &[&guard]).await;
    assert_eq!(guard.start_block().map_err(|error| error.kind()), Err(ErrorKind::Lost));
}

#[tokio::test(start_paused = true)]
async fn second_loss_of_a_session_gets_its_own_warning() {
    let log = Log::capture();
    let cell = Cell::new();
    let client = cell.client();
    let mut runs = Vec::new();
    for name in [NAME, OTHER] {
        let (run, handle) = stuck(client.lock(name)).await;
        runs.push(run);
        interrupt(&cell, &client, &[&handle]).await;
        sleep(2 * TTL).await;
    }
    assert_eq!(log.finish().matches(KEPT).count(), 2);
}
