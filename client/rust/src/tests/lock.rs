//! Tests of the `Lock` API.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{Log, NAME, OTHER, TTL};
use crate::testing::Cell;
use crate::{Error, ErrorKind, blocking};

async fn forever() -> Result<(), Error> {
    std::future::pending().await
}

#[tokio::test(start_paused = true)]
async fn run_releases_the_lock_afterwards() {
    let cell = Cell::new();
    let one = cell.client();
    let two = cell.client();
    let fence = one.lock(NAME).run(async |handle| handle.fence()).await.unwrap();
    let next = two.lock(NAME).wait(Duration::ZERO).run(async |handle| handle.fence()).await.unwrap();
    assert!(next > fence);
    let failed = one.lock(NAME).run(async |_| Err::<(), _>(Error::NotHeld { name: "mine".to_owned() })).await;
    assert_eq!(failed, Err(Error::NotHeld { name: "mine".to_owned() }), "the closure's error is propagated");
    assert!(!cell.is_held(NAME));
}

#[tokio::test(start_paused = true)]
async fn lost_lock_cancels_work_and_withholds_the_fence() {
    let cell = Cell::new();
    let client = cell.client();
    let guard = client.lock(NAME).acquire().await.unwrap();
    let handle = guard.handle();
    cell.revoke(NAME);
    handle.lost().await;
    assert_eq!(handle.fence().unwrap_err().kind(), ErrorKind::Lost);
    drop(guard);
    let working = {
        let client = client.clone();
        tokio::spawn(async move { client.lock(NAME).run(async |_| forever().await).await })
    };
    cell.wait_until_held(NAME).await;
    let _other = cell.occupy(NAME);
    assert_eq!(working.await.unwrap().unwrap_err().kind(), ErrorKind::Lost);
}

#[tokio::test(start_paused = true)]
async fn partitioned_client_stops_before_the_next_grant() {
    let cell = Cell::new();
    let one = cell.client();
    let two = cell.client();
    let guard = one.lock(NAME).acquire().await.unwrap();
    let handle = guard.handle();
    let started = tokio::time::Instant::now();
    cell.partition(&one);
    handle.expires_within(Duration::from_secs(3)).await;
    assert_eq!(started.elapsed().as_millis(), 10_000 - 3_000 - 15, "a TTL of 10 s has a margin of 15 ms");
    assert!(handle.is_held());
    cell.reconnect(&one);
    sleep(TTL).await;
    assert!(handle.remaining() > TTL / 2, "the lease was renewed in time");
    cell.partition(&one);
    let next = two.lock(NAME).acquire().await.unwrap();
    assert!(!handle.is_held() && next.is_held());
    assert!(
        one.lock(NAME).wait(Duration::from_secs(1)).acquire().await.is_err(),
        "the client is partitioned"
    );
}

#[tokio::test(start_paused = true)]
async fn lead_reacquires_a_lost_lock() {
    let cell = Cell::new();
    let client = cell.client();
    let terms = Arc::new(AtomicU32::new(0));
    let leading = {
        let terms = Arc::clone(&terms);
        tokio::spawn(async move {
            let lock = client.lock(NAME).value("10.0.0.1:80");
            lock.lead(async move |_| match terms.fetch_add(1, Ordering::Relaxed) {
                0 => forever().await.map(|()| 0),
                term => Ok::<_, Error>(term),
            })
            .await
        })
    };
    cell.wait_until_held(NAME).await;
    let other = cell.occupy(NAME);
    sleep(Duration::from_secs(100)).await;
    assert_eq!(terms.load(Ordering::Relaxed), 1, "another client leads");
    drop(other);
    assert_eq!(leading.await.unwrap(), Ok(1));
}

#[tokio::test(start_paused = true)]
async fn wait_times_out_as_busy() {
    let cell = Cell::new();
    let _other = cell.occupy(NAME);
    for (wait, elapsed_ms_max) in
        [(Duration::ZERO, 1), (Duration::from_millis(7), 7), (Duration::from_secs(2), 2_000)]
    {
        let started = tokio::time::Instant::now();
        let busy = cell.client().lock(NAME).wait(wait).acquire().await.unwrap_err();
        assert_eq!(busy.kind(), ErrorKind::Busy, "{busy}");
        assert!(busy.to_string().contains(": held by "), "{busy}");
        assert!(started.elapsed() <= Duration::from_millis(elapsed_ms_max), "{:?}", started.elapsed());
    }
    let invalid = cell.client().lock("worker").acquire().await.unwrap_err();
    assert_eq!(invalid.kind(), ErrorKind::Invalid, "invalid names are not retried: {invalid}");
}

#[tokio::test(start_paused = true)]
async fn multiple_locks_are_all_or_none_in_any_order() {
    let cell = Cell::new();
    let mut tasks = Vec::new();
    let client = cell.client();
    for task in 0..50 {
        let client = client.clone();
        tasks.push(tokio::spawn(async move {
            let names = if task % 2 == 0 { [NAME, OTHER] } else { [OTHER, NAME] };
            let work = async |handle: crate::LockHandle| {
                sleep(Duration::from_millis(10)).await;
                assert_eq!(handle.fence().unwrap_err().kind(), ErrorKind::Invalid);
                Ok::<_, Error>((handle.fence_of(NAME)?, handle.fence_of(OTHER)?))
            };
            client.locks(names).run(work).await
        }));
    }
    for task in tasks {
        task.await.unwrap().unwrap();
    }
    let other = cell.occupy(OTHER);
    assert!(cell.client().locks([OTHER, NAME]).wait(Duration::from_secs(1)).acquire().await.is_err());
    sleep(Duration::from_millis(1)).await;
    assert!(!cell.is_held(NAME), "no lock stays held");
    drop(other);
}

#[tokio::test(start_paused = true)]
async fn writer_waits_for_shared_holders() {
    let cell = Cell::new();
    let read = || cell.client().lock(NAME).shared();
    let one = read().acquire().await.unwrap();
    let two = read().acquire().await.unwrap();
    let write = cell.client().lock(NAME);
    let writing = tokio::spawn(async move { write.acquire().await.map(|guard| guard.is_held()) });
    sleep(Duration::from_millis(1)).await;
    let late = read().wait(Duration::ZERO).acquire().await.unwrap_err();
    assert_eq!(late.kind(), ErrorKind::Busy, "a writer is ahead");
    drop((one, two));
    assert_eq!(writing.await.unwrap(), Ok(true));
}

#[tokio::test(start_paused = true)]
async fn semaphore_limits_holders_and_reuses_the_lowest_slot() {
    let cell = Cell::new();
    let builder = cell.client().lock(NAME).permits(3).wait(Duration::ZERO);
    let mut guards = Vec::new();
    for slot in 0..3 {
        guards.push(builder.acquire().await.unwrap());
        assert_eq!(guards.last().unwrap().slot(), Ok(slot));
    }
    assert_eq!(builder.acquire().await.unwrap_err().kind(), ErrorKind::Busy);
    let old = guards.remove(1).fence().unwrap();
    let next = builder.acquire().await.unwrap();
    assert!(next.slot() == Ok(1) && next.fence().unwrap() > old);
}

#[tokio::test(start_paused = true)]
async fn invalid_options_fail_before_waiting() {
    let cell = Cell::new();
    let client = cell.client();
    let _other = cell.occupy(NAME);
    let lock = || client.lock(NAME);
    for builder in
        [lock().permits(0), lock().permits(65_536), client.locks([NAME, "z"]), client.locks([""; 0])]
    {
        assert_eq!(builder.wait(TTL).acquire().await.unwrap_err().kind(), ErrorKind::Invalid);
    }
}

#[tokio::test(start_paused = true)]
async fn work_is_not_polled_after_the_deadline() {
    let cell = Cell::new();
    let steps = AtomicU32::new(0);
    let outcome = cell.client().lock(NAME).run(async |_| {
        tokio::time::advance(TTL).await;
        steps.fetch_add(1, Ordering::Relaxed);
        Ok::<_, Error>(())
    });
    assert_eq!(outcome.await.unwrap_err().kind(), ErrorKind::Lost);
    assert_eq!(steps.into_inner(), 0);
}

#[tokio::test(start_paused = true)]
async fn reported_loss_is_final_even_if_the_session_recovers() {
    let cell = Cell::new();
    let guard = cell.client().lock(NAME).acquire().await.unwrap();
    // The cell is suspended too, and does not count that time against sessions.
    tokio::time::advance(TTL).await;
    guard.lost().await;
    timeout(TTL / 10, cell.wait_until_free(NAME)).await.unwrap();
    sleep(2 * TTL).await;
    assert!(guard.fence().is_err());
    assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::Lost);
}

#[tokio::test(start_paused = true)]
async fn reentrant_lock_is_released_with_its_last_guard() {
    let cell = Cell::new();
    let lock = cell.client().lock(NAME).wait(TTL);
    let mine = lock.clone().reentrant("mine");
    let outer = mine.acquire().await.unwrap();
    assert_eq!(mine.clone().shared().run(async |handle| handle.fence()).await, outer.fence());
    let inner = mine.acquire().await.unwrap();
    outer.release().await.unwrap();
    for other_owner in
        [lock.clone(), lock.reentrant("yours"), cell.client().lock(NAME).wait(TTL).reentrant("mine")]
    {
        assert_eq!(other_owner.acquire().await.unwrap_err().kind(), ErrorKind::Busy);
    }
    let fence = inner.fence().unwrap();
    drop(inner);
    assert!(
        mine.acquire().await.unwrap().fence().unwrap() > fence,
        "a hold that is being released is not joined"
    );
}

#[tokio::test(start_paused = true)]
async fn reentrant_acquire_rejects_pending_weaker_and_lost_holds() {
    let cell = Cell::new();
    let write = cell.client().lock(NAME).reentrant("mine");
    let read = write.clone().shared();
    let other = cell.occupy(NAME);
    let (first, ()) = tokio::join!(read.acquire(), async {
        sleep(TTL).await;
        assert!(matches!(read.acquire().await, Err(Error::OwnerWaiting { .. })));
        drop(other);
    });
    let first = first.unwrap();
    assert_eq!(write.acquire().await.unwrap_err().kind(), ErrorKind::Invalid);
    cell.revoke(NAME);
    first.lost().await;
    assert_eq!(read.acquire().await.unwrap_err().kind(), ErrorKind::Lost);
    drop(first);
    assert!(write.acquire().await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn observer_sees_leader_and_value_changes() {
    let cell = Cell::new();
    let mut observer = cell.client().observe(NAME);
    assert_eq!(observer.next().await, Ok(None));
    for name in ["a", "b"] {
        let ready = format!("{name} is ready");
        tokio::spawn(cell.client().lock(NAME).value(name).lead(async move |handle| {
            handle.set_value(&*ready).await?;
            sleep(TTL).await;
            handle.resign();
            forever().await
        }));
        cell.wait_until_held(NAME).await;
    }
    for expected in ["a", "a is ready", "b", "b is ready", "a"] {
        assert_eq!(observer.next().await.unwrap().unwrap().value, expected.as_bytes());
        assert!(!observer.is_after_gap());
    }
}

#[tokio::test(start_paused = true)]
async fn observer_reports_a_gap_after_compaction() {
    let cell = Cell::new();
    let client = cell.client();
    let busy = cell.client().lock(NAME).value([0; 1_024]);
    let mut observer = client.observe(NAME);
    assert_eq!((observer.next().await, observer.is_after_gap()), (Ok(None), false));
    cell.partition(&client);
    for _ in 0..10_000 {
        busy.acquire().await.unwrap().release().await.unwrap();
    }
    cell.reconnect(&client);
    assert_eq!((observer.next().await, observer.is_after_gap()), (Ok(None), true));
    let _guard = busy.acquire().await.unwrap();
    assert!(observer.next().await.unwrap().is_some() && !observer.is_after_gap());
}

#[tokio::test(start_paused = true)]
async fn close_stops_leading_and_waiting() {
    let cell = Cell::new();
    let client = cell.client();
    let tasks = [(); 2].map(|()| tokio::spawn(client.lock(NAME).lead(async |_| forever().await)));
    cell.wait_until_held(NAME).await;
    client.close().await;
    for task in tasks {
        assert!(matches!(timeout(TTL, task).await, Ok(Ok(Err(Error::Closed { .. })))));
        assert!(!cell.is_held(NAME));
    }
}

#[tokio::test(start_paused = true)]
async fn client_can_exceed_the_per_session_hold_limit() {
    let names = (0..2_500).map(|at| format!("{NAME}/{at}"));
    assert!(Cell::new().client().locks(names).acquire().await.unwrap().is_held());
}

#[test]
fn blocking_run_reports_loss_and_lead_reacquires() {
    let cell = Cell::new();
    let client = blocking::Client::from(cell.client());
    let unchecked = client.lock(NAME).run(|_| {
        cell.revoke(NAME);
        Ok::<_, Error>(())
    });
    assert_eq!(unchecked.unwrap_err().kind(), ErrorKind::Lost);
    let mut terms = 0;
    let seen = client.lock(NAME).lead(|handle| {
        terms += 1;
        if terms == 1 {
            cell.revoke(NAME);
            handle.blocking_lost();
        }
        handle.blocking_set_value(format!("term {terms}"))?;
        client.observe(NAME).next()
    });
    assert_eq!(seen.unwrap().unwrap().value, b"term 2");
}

#[test]
fn timeouts_work_on_an_executor_without_timers() {
    let cell = Cell::new();
    let client = cell.client();
    cell.partition(&client);
    let builder = client.lock(NAME).wait(Duration::from_millis(20));
    let bare = tokio::runtime::Builder::new_current_thread().build().unwrap();
    assert_eq!(bare.block_on(builder.acquire()).unwrap_err().kind(), ErrorKind::Unavailable);
}

/// Uses more tasks than one session's limit on pending acquires.
#[tokio::test(start_paused = true)]
async fn many_waiters_do_not_block_other_locks() {
    let client = Cell::new().client();
    let first = client.lock(NAME).acquire().await.unwrap();
    let waiters: Vec<_> = (0..100)
        .map(|_| {
            let client = client.clone();
            tokio::spawn(async move { client.lock(NAME).run(async |handle| handle.fence()).await })
        })
        .collect();
    sleep(TTL).await;
    assert_eq!(client.get(NAME).await.unwrap().waiters_total, 100);
    let other = client.lock(OTHER).wait(TTL).acquire().await.unwrap();
    drop((first, other));
    for task in waiters {
        task.await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn try_acquire_distinguishes_a_taken_lock_from_an_outage() {
    let cell = Cell::new();
    let client = cell.client();
    let _guard = client.lock(NAME).try_acquire().await.unwrap().unwrap();
    assert!(client.lock(NAME).try_acquire().await.unwrap().is_none());
    cell.partition(&client);
    assert!(client.lock(OTHER).try_acquire().await.is_err());
}

#[tokio::test(start_paused = true)]
async fn session_distinguishes_holders_with_the_same_token() {
    let cell = Cell::new();
    let client = cell.client();
    let other = cell.occupy(NAME);
    let mine = client.lock(NAME).permits(3);
    let theirs = cell.client().lock(NAME).permits(3);
    let (one, sibling, two, ()) = tokio::try_join!(mine.acquire(), mine.acquire(), theirs.acquire(), async {
        sleep(TTL).await;
        drop(other);
        Ok(())
    })
    .unwrap();
    let token = one.token().unwrap();
    let session = one.session().unwrap();
    assert_eq!((sibling.token(), two.token()), (Ok(token), Ok(token)));
    assert_eq!(client.revoke(NAME, token, session).await, Ok(true));
    assert_eq!(client.revoke(NAME, token, session).await, Ok(false));
    assert!(!client.check(NAME, token, Some(session)).await.unwrap().is_current);
    assert!(client.check(NAME, token, two.session().ok()).await.unwrap().is_current);
    assert!(matches!(client.check(NAME, token, None).await, Err(Error::AmbiguousToken { .. })));
}

#[tokio::test(start_paused = true)]
async fn wait_bounds_a_try_during_an_outage() {
    let cell = Cell::new();
    let client = cell.client();
    drop(client.lock(OTHER).acquire().await.unwrap());
    cell.partition(&client);
    let started = tokio::time::Instant::now();
    let wait = Duration::from_millis(300);
    client.lock(NAME).wait(wait).try_acquire().await.unwrap_err();
    assert!(started.elapsed() <= wait, "{:?}", started.elapsed());
    cell.reconnect(&client);
    sleep(TTL).await;
    assert!(!cell.is_held(NAME));
}

#[tokio::test(start_paused = true)]
async fn retries_are_logged_and_each_lost_lock_once() {
    let log = Log::capture();
    let cell = Cell::new();
    let mut expected = Vec::new();
    let client = cell.client();
    drop(client.lock(OTHER).acquire().await.unwrap());
    client.lock(OTHER).acquire().await.unwrap().resign();
    for reason in ["revoked", "not confirmed by the cluster in time", "closed"] {
        let guard = client.lock(NAME).acquire().await.unwrap();
        if reason != "closed" {
            expected.push(format!("lock={NAME:?} fence={} reason={reason:?}", guard.fence().unwrap()));
        }
        match reason {
            "revoked" => cell.revoke(NAME),
            "closed" => client.clone().close().await,
            _ => cell.partition(&client),
        }
        guard.lost().await;
        sleep(TTL).await;
        cell.reconnect(&client);
        assert!(guard.release().await.is_err());
    }
    let text = log.finish();
    let losses: Vec<_> = text.lines().filter_map(|line| Some(line.split_once("lock lost ")?.1)).collect();
    assert_eq!(losses, expected);
    assert!((1..10).contains(&text.matches("cannot reach the cluster; retrying").count()), "{text}");
}

#[tokio::test(start_paused = true)]
async fn exclusive_token_is_stale_if_a_reader_takes_over_during_the_check() {
    let cell = Cell::new();
    let client = cell.client();
    let writer = client.lock(NAME).acquire().await.unwrap();
    let mut check = std::pin::pin!(client.check(NAME, writer.token().unwrap(), None));
    // Poll once, so that only the first of its reads precedes the handoff.
    assert!(crate::api::shutdown::unless(check.as_mut(), async {}).await.is_some());
    sleep(Duration::from_secs(1)).await;
    writer.release().await.unwrap();
    let _reader = client.lock(NAME).shared().acquire().await.unwrap();
    assert!(!check.await.unwrap().is_current);
}

#[tokio::test(start_paused = true)]
async fn close_fails_a_waiter_without_a_retry() {
    let cell = Cell::new();
    let client = cell.client();
    let _other = cell.occupy(NAME);
    let lock = client.lock(NAME);
    let (result, ()) = tokio::join!(lock.acquire(), async {
        sleep(TTL).await;
        client.close().await;
    });
    assert_eq!(result.unwrap_err(), Error::Closed { operation: format!("acquiring {NAME}") });
}

#[tokio::test(start_paused = true)]
async fn concurrent_tries_in_an_outage_fail_together() {
    let cell = Cell::new();
    let client = cell.client();
    cell.partition(&client);
    let lock = client.lock(NAME);
    let started = tokio::time::Instant::now();
    let (first, second) = tokio::join!(lock.try_acquire(), lock.try_acquire());
    assert!(first.is_err() && second.is_err());
    assert_eq!(started.elapsed().as_secs(), client.call_timeout().as_secs());
}
