//! Tests of lock-delay, max-hold, min-hold and release requests against an in-memory cell.

use std::future::pending;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::{NAME, hold};
use crate::testing::Cell;
use crate::{Error, ErrorKind, blocking};

const SECOND: Duration = Duration::from_secs(1);
/// Sorts before `NAME`.
const EARLIER: &str = "/ls/a/a";

/// Returns the whole seconds until another client gets the lock.
async fn seconds_until_granted(cell: &Cell) -> u64 {
    let start = Instant::now();
    drop(cell.client().lock(NAME).wait(100 * SECOND).acquire().await.unwrap());
    start.elapsed().as_secs()
}

#[tokio::test(start_paused = true)]
async fn max_hold_counts_from_the_grant_and_ends_locally_first() {
    let cell = Cell::new();
    let occupied = cell.occupy(NAME);
    let lock = cell.client().lock(NAME).max_hold(5 * SECOND);
    let (guard, ()) = tokio::join!(lock.acquire(), async {
        sleep(3 * SECOND).await;
        drop(occupied);
    });
    let guard = guard.unwrap();
    let start = Instant::now();
    guard.lost().await;
    assert!((4_400..4_500).contains(&start.elapsed().as_millis()), "{:?}", start.elapsed());
    assert!(cell.is_held(NAME) && guard.fence().is_err());
    assert_eq!(seconds_until_granted(&cell).await, 0);
}

#[tokio::test(start_paused = true)]
async fn dropping_the_client_at_max_hold_keeps_the_lock_delay() {
    let cell = Cell::new();
    let lock = cell.client().lock(NAME).max_hold(SECOND).lock_delay(20 * SECOND);
    let result = lock.run(async |_| pending::<Result<(), Error>>().await).await;
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Lost);
    assert_eq!(seconds_until_granted(&cell).await, 20);
}

#[tokio::test(start_paused = true)]
async fn lock_delay_applies_to_an_abandoned_hold_but_not_a_released_one() {
    let cell = Cell::new();
    let client = cell.client();
    let session = client.session(NAME).await.unwrap();
    let lock = client.lock(NAME).lock_delay(20 * SECOND);
    drop(lock.acquire().await.unwrap());
    assert_eq!(seconds_until_granted(&cell).await, 0);
    lock.acquire_in(&session).await.unwrap().abandon();
    assert_eq!(seconds_until_granted(&cell).await, 20);
}

#[tokio::test(start_paused = true)]
async fn set_keeps_every_lock_delay_only_if_it_is_lost() {
    for ending in ["release", "drop", "resign", "close"] {
        for (is_lost, delay, expected) in [(true, 20, 20..=31), (true, 0, 0..=0), (false, 20, 0..=0)] {
            let cell = Cell::new();
            let client = cell.client();
            let guard = client.locks([EARLIER, NAME]).lock_delay(delay * SECOND).acquire().await.unwrap();
            if is_lost {
                cell.revoke(EARLIER);
                guard.lost().await;
            }
            match ending {
                "release" => assert_eq!(guard.release().await.is_err(), is_lost),
                "drop" => drop(guard),
                "resign" => guard.resign(),
                _ => client.clone().close().await,
            }
            let seconds = seconds_until_granted(&cell).await;
            assert!(expected.contains(&seconds), "{ending}, lost: {is_lost}, delay: {delay}: {seconds} s");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn end_of_any_lock_fails_every_fence_of_its_set() {
    let names = ["/ls/app/a", "/ls/app/b", "/ls/app/c"];
    for (ended, has_max_hold) in names.into_iter().flat_map(|name| [(name, false), (name, true)]) {
        let cell = Cell::new();
        let client = cell.client();
        let lock = client.lock(ended).reentrant("job");
        let _outer = if has_max_hold { lock.max_hold(2 * SECOND) } else { lock }.acquire().await.unwrap();
        let set = client.locks(names).reentrant("job").acquire().await.unwrap();
        assert!(names.iter().all(|name| set.fence_of(name).is_ok()));
        if has_max_hold {
            assert!(set.remaining() <= 2 * SECOND, "{ended}");
            tokio::time::advance(set.remaining()).await;
        } else {
            cell.revoke(ended);
            sleep(SECOND).await;
        }
        assert!(names.iter().all(|name| set.fence_of(name).is_err()), "{ended}, {has_max_hold}");
    }
}

#[tokio::test(start_paused = true)]
async fn release_request_for_any_lock_reaches_its_earlier_and_later_sets() {
    let names = ["/ls/app/a", "/ls/app/b", "/ls/app/c"];
    for requested in names {
        let cell = Cell::new();
        let lock = cell.client().locks(names).reentrant("job");
        let earlier = lock.acquire().await.unwrap();
        assert!(!earlier.is_release_requested());
        cell.request_release(requested);
        timeout(SECOND, earlier.release_requested()).await.unwrap();
        let later = lock.acquire().await.unwrap();
        for set in [earlier, later] {
            assert!(set.is_release_requested() && set.is_stop_requested() && set.is_held(), "{requested}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn lost_set_leaves_a_reentrant_lock_held_and_keeps_its_lock_delay() {
    let cell = Cell::new();
    let client = cell.client();
    let outer = client.lock(NAME).reentrant("job").lock_delay(20 * SECOND).acquire().await.unwrap();
    let set = client.locks([EARLIER, NAME]).reentrant("job").acquire().await.unwrap();
    cell.revoke(EARLIER);
    set.lost().await;
    drop(set);
    assert!(outer.is_held());
    outer.release().await.unwrap();
    assert_eq!(seconds_until_granted(&cell).await, 20);
}

#[tokio::test(start_paused = true)]
async fn min_hold_blocks_until_it_ends_or_is_cleared() {
    let cell = Cell::new();
    let client = cell.client();
    let lock = client.lock(NAME).min_hold(30 * SECOND);
    lock.acquire().await.unwrap().release().await.unwrap();
    assert!(lock.try_acquire().await.unwrap().is_none());
    let delay = client.get(NAME).await.unwrap().delays.remove(0);
    assert_eq!(client.clear_delay(NAME, &delay).await, Ok(true));
    drop(lock.try_acquire().await.unwrap().unwrap());
    assert_eq!(seconds_until_granted(&cell).await, 30);
    let _guard = lock.acquire().await.unwrap();
    let _occupied = cell.occupy(NAME);
    assert_eq!(client.get(NAME).await.unwrap().holders[0].client_id, "occupant");
}

#[tokio::test(start_paused = true)]
async fn release_request_is_redelivered_after_a_reconnect() {
    let cell = Cell::new();
    let client = cell.client();
    let mut holds = Vec::new();
    // More holds than fit in a session view.
    for number in 0..300 {
        holds.push(hold(&client, &format!("{NAME}/{number}")).await.unwrap());
    }
    for hold in [&holds[0], &holds[299]] {
        cell.partition(&client);
        cell.request_release(hold.name());
        cell.reconnect(&client);
        timeout(5 * SECOND, hold.release_requested()).await.unwrap();
        assert!(hold.is_held());
    }
    assert_eq!(holds.iter().filter(|hold| hold.is_release_requested()).count(), 2);
}

#[tokio::test(start_paused = true)]
async fn leader_stops_its_work_before_it_releases_on_request() {
    let cell = Cell::new();
    tokio::spawn(cell.client().lock(NAME).lead(async |_| pending::<Result<(), Error>>().await));
    cell.wait_until_held(NAME).await;
    cell.request_release(NAME);
    assert_eq!(seconds_until_granted(&cell).await, 2);
    sleep(2 * SECOND).await;
    assert!(cell.is_held(NAME), "the former leader campaigns again");
}

#[test]
fn blocking_leader_keeps_the_lock_until_its_work_returns() {
    let cell = Cell::new();
    let mut terms = 0;
    let client = blocking::Client::from(cell.client());
    let result = client.lock(NAME).lead(|handle| {
        terms += 1;
        if terms == 1 {
            cell.request_release(NAME);
            assert!(handle.blocking_stop_requested(Duration::MAX) && handle.fence().is_ok());
            assert_eq!(client.get(NAME)?.holders_total, 1);
        }
        handle.fence().map(drop)
    });
    assert_eq!((result, terms), (Ok(()), 2));
}

#[tokio::test(start_paused = true)]
async fn lease_released_after_its_local_deadline_keeps_its_lock_delay() {
    for is_resumed in [false, true] {
        let cell = Cell::new();
        let client = cell.client();
        let mut lease = client.lock(NAME).lock_delay(20 * SECOND).lease(60 * SECOND).acquire().await.unwrap();
        if is_resumed {
            lease = client.renew_lease(NAME, lease.key(), 60 * SECOND).await.unwrap();
        }
        tokio::time::sleep(lease.remaining()).await;
        assert!(matches!(lease.release().await, Err(crate::Error::NotHeld { .. })));
        // The lease expires a second after its local deadline.
        assert_eq!(seconds_until_granted(&cell).await, 21);
    }
}
