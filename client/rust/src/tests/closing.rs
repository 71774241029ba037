//! Closing a client stops its work, but keeps each lock until that work has ended.

use std::future::pending;
use std::pin::Pin;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::{Log, NAME, OTHER, TTL};
use crate::testing::Cell;
use crate::{Error, ErrorKind, Lock, LockHandle, blocking};

const SECOND: Duration = Duration::from_secs(1);
const MOMENT: Duration = Duration::from_millis(100);

pub(super) type Run = Pin<Box<dyn Future<Output = Result<(), Error>>>>;

/// Starts a block and stops polling it, so that its work cannot end.
pub(super) async fn stuck(lock: Lock) -> (Run, LockHandle) {
    let (sender, handle) = tokio::sync::oneshot::channel();
    let mut run: Run = Box::pin(lock.run(async move |handle| {
        sender.send(handle).unwrap();
        pending().await
    }));
    assert!(timeout(MOMENT, &mut run).await.is_err());
    (run, handle.await.unwrap())
}

#[tokio::test(start_paused = true)]
async fn only_the_locks_of_running_blocks_outlast_the_close() {
    let log = Log::capture();
    let cell = Cell::new();
    let client = cell.client();
    let [explicit, busy] = ["/ls/demo/explicit", "/ls/demo/busy"];
    let (first, handle) = stuck(client.lock(NAME)).await;
    let (last, _) = stuck(client.lock(OTHER)).await;
    let guard = client.lock(explicit).acquire().await.unwrap();
    let _occupied = cell.occupy(busy);
    let waiter = tokio::spawn(client.lock(busy).run(async |_| Ok::<_, Error>(())));
    sleep(MOMENT).await;

    let started = Instant::now();
    client.clone().close().await;
    assert_eq!(started.elapsed(), 2 * SECOND);
    assert!(handle.is_stop_requested() && handle.fence().is_err() && !guard.is_held());
    assert!(!cell.is_held(explicit));
    assert!(matches!(waiter.await.unwrap(), Err(Error::Closed { .. })));
    assert_eq!(cell.client().get(busy).await.unwrap().waiters_total, 0);
    assert!(matches!(client.lock(explicit).acquire().await, Err(Error::Closed { .. })));
    client.close().await;

    sleep(10 * TTL).await;
    assert!(cell.is_held(NAME) && cell.is_held(OTHER));
    assert_eq!(first.await.unwrap_err().kind(), ErrorKind::Lost);
    assert!(!cell.is_held(NAME) && cell.is_held(OTHER));
    drop(last);
    timeout(MOMENT, cell.wait_until_free(OTHER)).await.unwrap();
    let text = log.finish();
    assert_eq!(
        (text.matches("WARN").count(), text.matches("close is still pending").count()),
        (1, 1),
        "{text}"
    );
}

#[tokio::test(start_paused = true)]
async fn pending_close_names_three_locks_whose_work_is_still_running() {
    let log = Log::capture();
    let cell = Cell::new();
    let client = cell.client();
    tokio::spawn(client.lock("/ls/demo/a").run(async |_| pending::<Result<(), Error>>().await));
    let _guard = client.lock("/ls/demo/b").acquire().await.unwrap();
    let _run = stuck(client.locks(["c", "d", "e", "f"].map(|name| format!("/ls/demo/{name}")))).await;
    client.close().await;
    let text = log.finish();
    let warnings: Vec<_> = text.lines().filter(|line| line.contains("close is still pending")).collect();
    assert!(
        matches!(warnings[..], [line] if line.contains("\"/ls/demo/c, /ls/demo/d, /ls/demo/e\"")),
        "{text}"
    );
}

#[tokio::test(start_paused = true)]
async fn unconfirmed_close_without_work_is_not_logged() {
    let log = Log::capture();
    let cell = Cell::new();
    let client = cell.client();
    tokio::spawn(client.partitions(NAME, 2).run(async |_| pending::<Result<(), Error>>().await));
    sleep(SECOND).await;
    cell.partition(&client);
    client.close().await;
    sleep(2 * TTL).await;
    assert!(!log.finish().contains("close is still pending"));
}

#[tokio::test(start_paused = true)]
async fn prompt_work_does_not_delay_the_close() {
    let log = Log::capture();
    let cell = Cell::new();
    let client = cell.client();
    tokio::spawn(client.lock(NAME).lock_delay(TTL).run(async |_| pending::<Result<(), Error>>().await));
    tokio::spawn(client.partitions(OTHER, 100).run(async |_| pending::<Result<(), Error>>().await));
    sleep(SECOND).await;
    timeout(MOMENT, client.close()).await.unwrap();
    assert!(!cell.is_held(&format!("{OTHER}/members")) && !cell.is_held(&format!("{OTHER}/partitions")));
    assert!(cell.client().lock(NAME).try_acquire().await.unwrap().is_some());
    sleep(2 * TTL).await;
    assert!(!log.finish().contains("WARN"));
}

#[tokio::test(start_paused = true)]
async fn release_that_races_the_close_is_not_logged_as_a_loss() {
    let log = Log::capture();
    for is_release_first in [true, false] {
        let cell = Cell::new();
        let client = cell.client();
        let guard = client.lock(NAME).acquire().await.unwrap();
        if is_release_first {
            let _ = tokio::join!(biased; guard.release(), client.close());
        } else {
            let _ = tokio::join!(biased; client.close(), guard.release());
        }
        assert!(!cell.is_held(NAME));
    }
    assert!(!log.finish().contains("lock lost"));
}

#[tokio::test(start_paused = true)]
async fn reentrant_lock_lasts_until_its_last_block_ends() {
    let cell = Cell::new();
    let client = cell.client();
    let lock = client.lock(NAME).reentrant("job");
    let _guard = lock.acquire().await.unwrap();
    let (outer, _) = stuck(lock.clone()).await;
    let (inner, _) = stuck(lock).await;
    client.close().await;
    inner.await.unwrap_err();
    sleep(SECOND).await;
    assert!(cell.is_held(NAME));
    outer.await.unwrap_err();
    assert!(!cell.is_held(NAME));
}

#[tokio::test(start_paused = true)]
async fn set_keeps_its_lock_delay_only_if_it_is_lost_before_its_block_ends() {
    for loss in ["never", "before the close", "after the close"] {
        let cell = Cell::new();
        let client = cell.client();
        let (run, _) = stuck(client.locks([NAME, OTHER]).lock_delay(2 * TTL)).await;
        if loss == "before the close" {
            cell.revoke(OTHER);
            sleep(MOMENT).await;
        }
        client.close().await;
        if loss == "after the close" {
            cell.revoke(OTHER);
        }
        sleep(10 * TTL).await;
        assert!(cell.is_held(NAME), "{loss}");
        run.await.unwrap_err();
        let ended = Instant::now();
        drop(cell.client().lock(NAME).wait(10 * TTL).acquire().await.unwrap());
        assert_eq!(ended.elapsed() >= 2 * TTL, loss != "never", "{loss}");
    }
}

#[tokio::test(start_paused = true)]
async fn closed_worker_keeps_only_the_partitions_whose_work_is_running() {
    let cell = Cell::new();
    let client = cell.client();
    let worker = client.partitions(NAME, 2).join().unwrap();
    let [prompt, stuck] = [worker.next().await.unwrap().unwrap(), worker.next().await.unwrap().unwrap()];
    let indexes = [prompt.index(), stuck.index()];
    client.close().await;
    assert!(stuck.is_stop_requested() && stuck.fence().is_err());

    let rival = cell.client().partitions(NAME, 2).join().unwrap();
    let next = async |limit| timeout(limit, rival.next()).await.map(|guard| guard.unwrap().unwrap());
    assert!(next(SECOND).await.is_err());
    drop(prompt);
    let first = next(MOMENT).await.unwrap();
    assert!(next(10 * TTL).await.is_err());
    drop(stuck);
    assert_eq!([first.index(), next(MOMENT).await.unwrap().index()], indexes);
    assert!(matches!(worker.next().await, Err(Error::Closed { .. })));
    assert_eq!(cell.client().get(&format!("{NAME}/members")).await.unwrap().holders_total, 1);
}

#[test]
fn blocking_leader_can_close_its_own_client() {
    let cell = Cell::new();
    let client = blocking::Client::from(cell.client());
    let result = client.lock(NAME).lead(|handle| {
        client.clone().close();
        assert!(handle.is_stop_requested() && cell.is_held(NAME));
        Ok(())
    });
    assert!(matches!(result, Err(Error::Closed { .. })));
    assert!(!cell.is_held(NAME));
}
