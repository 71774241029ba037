//! Plans, and work under locks: what an application sees, against a cell in memory whose time is paused, and against a member that
//! listens.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use lockstep_wire::reply::EndReason;
use tokio::time::{sleep, timeout};

use super::{NAME, Server};
use crate::testing::Cell;
use crate::{Error, ErrorKind, blocking};

const TTL: Duration = Duration::from_secs(10);
const OTHER: &str = "/ls/demo/other";

async fn forever() -> Result<(), Error> {
    std::future::pending().await
}

#[tokio::test(start_paused = true)]
async fn work_runs_once_under_its_lock_which_is_free_afterwards() {
    let cell = Cell::new();
    let (one, two) = (cell.client(), cell.client());
    let fence = one.lock(NAME).run(async |held| held.fence()).await.unwrap();
    let next = two.lock(NAME).within(Duration::ZERO).run(async |held| held.fence()).await.unwrap();
    assert!(next > fence);
    let failed = one.lock(NAME).run(async |_| Err::<(), _>(Error::NotHeld { name: "mine".to_owned() })).await;
    assert_eq!(failed, Err(Error::NotHeld { name: "mine".to_owned() }), "an error of the work is passed on");
    assert!(!cell.is_held(NAME));
}

#[tokio::test(start_paused = true)]
async fn work_whose_lock_is_lost_is_dropped_and_its_fence_withheld() {
    let cell = Cell::new();
    let client = cell.client();
    let guard = client.lock(NAME).acquire().await.unwrap();
    let held = guard.held();
    cell.take_away(NAME);
    held.lost().await;
    assert_eq!(held.fence().unwrap_err().kind(), ErrorKind::Lost);
    drop(guard);
    let working = {
        let client = client.clone();
        tokio::spawn(async move { client.lock(NAME).run(async |_| forever().await).await })
    };
    cell.until_held(NAME).await;
    let _other = cell.occupy(NAME);
    assert_eq!(working.await.unwrap().unwrap_err().kind(), ErrorKind::Lost);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_is_cut_off_stops_before_the_next_one_has_the_lock() {
    let cell = Cell::new();
    let (one, two) = (cell.client(), cell.client());
    let guard = one.lock(NAME).acquire().await.unwrap();
    let held = guard.held();
    let began = tokio::time::Instant::now();
    cell.cut_off(&one);
    held.ends_in(Duration::from_secs(3)).await;
    assert_eq!(began.elapsed().as_millis(), 10_000 - 3_000 - 15, "a TTL of 10 s has a margin of 15 ms");
    assert!(held.is_held());
    cell.reconnect(&one);
    sleep(TTL).await;
    assert!(held.left() > TTL / 2, "it was heard in time");
    cell.cut_off(&one);
    let next = two.lock(NAME).acquire().await.unwrap();
    assert!(!held.is_held() && next.is_held());
    assert!(one.lock(NAME).within(Duration::from_secs(1)).acquire().await.is_err(), "nobody hears it");
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_loses_its_lock_stands_by_again_and_ends_when_its_work_does() {
    let cell = Cell::new();
    let client = cell.client();
    let turns = Arc::new(AtomicU32::new(0));
    let leading = {
        let turns = Arc::clone(&turns);
        tokio::spawn(async move {
            let lock = client.lock(NAME).show("10.0.0.1:80");
            lock.lead(async |_| match turns.fetch_add(1, Ordering::Relaxed) {
                0 => forever().await.map(|()| 0),
                turn => Ok::<_, Error>(turn),
            })
            .await
        })
    };
    cell.until_held(NAME).await;
    let other = cell.occupy(NAME);
    sleep(Duration::from_secs(100)).await;
    assert_eq!(turns.load(Ordering::Relaxed), 1, "somebody else leads");
    drop(other);
    assert_eq!(leading.await.unwrap(), Ok(1));
}

#[tokio::test(start_paused = true)]
async fn who_waits_gives_up_in_time_and_is_told_that_somebody_else_has_it() {
    let cell = Cell::new();
    let _other = cell.occupy(NAME);
    for (within, most) in
        [(Duration::ZERO, 1), (Duration::from_millis(7), 7), (Duration::from_secs(2), 2_000)]
    {
        let began = tokio::time::Instant::now();
        let busy = cell.client().lock(NAME).within(within).acquire().await.unwrap_err();
        assert_eq!(busy.kind(), ErrorKind::Busy, "{busy}");
        assert!(began.elapsed() <= Duration::from_millis(most), "{:?}", began.elapsed());
    }
    let invalid = cell.client().lock("worker").acquire().await.unwrap_err();
    assert_eq!(invalid.kind(), ErrorKind::Invalid, "no waiting mends that: {invalid}");
}

#[tokio::test(start_paused = true)]
async fn several_locks_are_all_held_or_none_whatever_order_they_are_named_in() {
    let cell = Cell::new();
    let mut tasks = Vec::new();
    let client = cell.client();
    for task in 0..50 {
        let client = client.clone();
        tasks.push(tokio::spawn(async move {
            let names = if task % 2 == 0 { [NAME, OTHER] } else { [OTHER, NAME] };
            let work = async |held: crate::Held| {
                sleep(Duration::from_millis(10)).await;
                assert_eq!(held.fence().unwrap_err().kind(), ErrorKind::Invalid);
                Ok::<_, Error>((held.fence_of(NAME)?, held.fence_of(OTHER)?))
            };
            client.locks(names).run(work).await
        }));
    }
    for task in tasks {
        task.await.unwrap().unwrap();
    }
    let other = cell.occupy(OTHER);
    assert!(cell.client().locks([OTHER, NAME]).within(Duration::from_secs(1)).acquire().await.is_err());
    sleep(Duration::from_millis(1)).await;
    assert!(!cell.is_held(NAME), "none of them is kept");
    drop(other);
}

#[tokio::test(start_paused = true)]
async fn readers_hold_together_and_a_writer_waits_for_them() {
    let cell = Cell::new();
    let read = || cell.client().lock(NAME).shared();
    let (one, two) = (read().acquire().await.unwrap(), read().acquire().await.unwrap());
    let write = cell.client().lock(NAME);
    let writing = tokio::spawn(async move { write.acquire().await.map(|guard| guard.is_held()) });
    sleep(Duration::from_millis(1)).await;
    let late = read().within(Duration::ZERO).acquire().await.unwrap_err();
    assert_eq!(late.kind(), ErrorKind::Busy, "a writer is ahead");
    drop((one, two));
    assert_eq!(writing.await.unwrap(), Ok(true));
}

#[tokio::test(start_paused = true)]
async fn a_semaphore_has_so_many_holders_each_in_the_lowest_free_slot() {
    let cell = Cell::new();
    let plan = cell.client().lock(NAME).permits(3).within(Duration::ZERO);
    let mut guards = Vec::new();
    for slot in 0..3 {
        guards.push(plan.acquire().await.unwrap());
        assert_eq!(guards.last().unwrap().slot(), Ok(slot));
    }
    assert_eq!(plan.acquire().await.unwrap_err().kind(), ErrorKind::Busy);
    let old = guards.remove(1).fence().unwrap();
    let next = plan.acquire().await.unwrap();
    assert!(next.slot() == Ok(1) && next.fence().unwrap() > old);
}

#[tokio::test(start_paused = true)]
async fn a_plan_that_cannot_work_is_refused_before_anything_is_waited_for() {
    let cell = Cell::new();
    let (client, _other) = (cell.client(), cell.occupy(NAME));
    let lock = || client.lock(NAME);
    for plan in [lock().permits(0), lock().permits(65_536), client.locks([NAME, "z"]), client.locks([""; 0])]
    {
        assert_eq!(plan.within(TTL).acquire().await.unwrap_err().kind(), ErrorKind::Invalid);
    }
}

#[tokio::test(start_paused = true)]
async fn work_takes_no_further_step_when_its_process_wakes_past_the_deadline() {
    let (cell, steps) = (Cell::new(), AtomicU32::new(0));
    let outcome = cell.client().lock(NAME).run(async |_| {
        tokio::time::advance(TTL).await;
        steps.fetch_add(1, Ordering::Relaxed);
        Ok::<_, Error>(())
    });
    assert_eq!(outcome.await.unwrap_err().kind(), ErrorKind::Lost);
    assert_eq!(steps.into_inner(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_loss_that_was_told_is_final_and_frees_the_lock_although_the_session_comes_back() {
    let cell = Cell::new();
    let guard = cell.client().lock(NAME).acquire().await.unwrap();
    // The cell was suspended as well, and does not count that time against its sessions.
    tokio::time::advance(TTL).await;
    guard.lost().await;
    timeout(TTL / 10, cell.until_free(NAME)).await.unwrap();
    sleep(2 * TTL).await;
    assert!(guard.fence().is_err());
    assert_eq!(guard.release().await.unwrap_err().kind(), ErrorKind::Lost);
}

#[tokio::test(start_paused = true)]
async fn a_reentrant_lock_is_held_until_the_last_guard_of_its_owner_is_gone() {
    let cell = Cell::new();
    let lock = cell.client().lock(NAME).within(TTL);
    let mine = lock.clone().reentrant("mine");
    let outer = mine.acquire().await.unwrap();
    assert_eq!(mine.clone().shared().run(async |held| held.fence()).await, outer.fence());
    let inner = mine.acquire().await.unwrap();
    outer.release().await.unwrap();
    for stranger in
        [lock.clone(), lock.reentrant("yours"), cell.client().lock(NAME).within(TTL).reentrant("mine")]
    {
        assert_eq!(stranger.acquire().await.unwrap_err().kind(), ErrorKind::Busy);
    }
    let fence = inner.fence().unwrap();
    drop(inner);
    assert!(
        mine.acquire().await.unwrap().fence().unwrap() > fence,
        "a hold that is being given back is not joined"
    );
}

#[tokio::test(start_paused = true)]
async fn a_reentrant_acquire_joins_neither_a_wait_nor_a_weaker_nor_a_lost_hold() {
    let cell = Cell::new();
    let write = cell.client().lock(NAME).reentrant("mine");
    let read = write.clone().shared();
    let other = cell.occupy(NAME);
    let (first, ()) = tokio::join!(read.acquire(), async {
        sleep(TTL).await;
        assert!(matches!(read.acquire().await, Err(Error::OwnerWaits { .. })));
        drop(other);
    });
    let first = first.unwrap();
    assert_eq!(write.acquire().await.unwrap_err().kind(), ErrorKind::Invalid);
    cell.take_away(NAME);
    first.lost().await;
    assert_eq!(read.acquire().await.unwrap_err().kind(), ErrorKind::Lost);
    drop(first);
    assert!(write.acquire().await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn an_observer_sees_leaders_proclaim_resign_and_stand_again() {
    let cell = Cell::new();
    let mut holder = cell.client().holder(NAME);
    assert_eq!(holder.next().await, Ok(None));
    for name in ["a", "b"] {
        let ready = format!("{name} is ready");
        tokio::spawn(cell.client().lock(NAME).show(name).lead(async move |held| {
            held.show(&*ready).await?;
            sleep(TTL).await;
            held.resign();
            forever().await
        }));
        cell.until_held(NAME).await;
    }
    for shown in ["a", "a is ready", "b", "b is ready", "a"] {
        assert_eq!(holder.next().await.unwrap().unwrap().data, shown.as_bytes());
        assert!(!holder.is_after_gap());
    }
}

#[tokio::test(start_paused = true)]
async fn an_observer_that_was_away_for_too_long_is_told_of_the_gap() {
    let cell = Cell::new();
    let (observer, busy) = (cell.client(), cell.client().lock(NAME).show([0; 1_024]));
    let mut holder = observer.holder(NAME);
    assert_eq!((holder.next().await, holder.is_after_gap()), (Ok(None), false));
    cell.cut_off(&observer);
    for _ in 0..10_000 {
        busy.acquire().await.unwrap().release().await.unwrap();
    }
    cell.reconnect(&observer);
    assert_eq!((holder.next().await, holder.is_after_gap()), (Ok(None), true));
    let _guard = busy.acquire().await.unwrap();
    assert!(holder.next().await.unwrap().is_some() && !holder.is_after_gap());
}

#[tokio::test(start_paused = true)]
async fn a_closed_client_leads_and_waits_no_more() {
    let cell = Cell::new();
    let client = cell.client();
    let tasks = [(); 2].map(|()| tokio::spawn(client.lock(NAME).lead(async |_| forever().await)));
    cell.until_held(NAME).await;
    client.close().await;
    for task in tasks {
        assert!(matches!(timeout(TTL, task).await, Ok(Ok(Err(Error::Closed { .. })))));
        assert!(!cell.is_held(NAME));
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_holds_more_locks_than_a_session_may() {
    let names = (0..2_500).map(|at| format!("{NAME}/{at}"));
    assert!(Cell::new().client().locks(names).acquire().await.unwrap().is_held());
}

#[test]
fn blocking_work_cannot_overlook_a_loss_and_a_blocking_leader_stands_by_again() {
    let cell = Cell::new();
    let client = blocking::Client::from(cell.client());
    let careless = client.lock(NAME).run(|_| {
        cell.take_away(NAME);
        Ok::<_, Error>(())
    });
    assert_eq!(careless.unwrap_err().kind(), ErrorKind::Lost);
    let mut terms = 0;
    let seen = client.lock(NAME).lead(|held| {
        terms += 1;
        if terms == 1 {
            cell.take_away(NAME);
            held.blocking_lost();
        }
        held.blocking_show(format!("term {terms}"))?;
        client.holder(NAME).next()
    });
    assert_eq!(seen.unwrap().unwrap().data, b"term 2");
}

#[test]
fn limits_work_on_an_executor_without_timers() {
    let cell = Cell::new();
    let client = cell.client();
    cell.cut_off(&client);
    let plan = client.lock(NAME).within(Duration::from_millis(20));
    let bare = tokio::runtime::Builder::new_current_thread().build().unwrap();
    assert_eq!(bare.block_on(plan.acquire()).unwrap_err().kind(), ErrorKind::NotDone);
}

#[tokio::test]
async fn a_limit_holds_also_when_the_members_are_silent() {
    let server = Server::start().await;
    let client = server.client().await;
    let _opens_a_session = client.lock(OTHER).acquire().await.unwrap();
    server.with(|cell| cell.is_slow = true);
    let began = Instant::now();
    let error = client.lock(NAME).within(Duration::from_millis(300)).acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unknown, "{error}");
    assert!(began.elapsed() < Duration::from_millis(900), "{:?}", began.elapsed());
}

#[tokio::test]
async fn an_ended_session_is_replaced_behind_the_users_back() {
    let server = Server::start().await;
    let client = server.client().await;
    let guard = client.lock(NAME).acquire().await.unwrap();
    let session = server.with(|cell| cell.session_ids()[0]);
    server.with(|cell| cell.end_session(session, EndReason::Expired, true));
    timeout(Duration::from_secs(2), guard.lost()).await.unwrap();
    assert!(guard.fence().is_err());
    assert!(client.lock(NAME).acquire().await.unwrap().is_held());
}

/// More tasks than a session may have acquires under way.
#[tokio::test]
async fn a_crowd_that_waits_for_one_lock_keeps_nobody_from_another() {
    let server = Server::start().await;
    let client = server.client().await;
    let first = client.lock(NAME).acquire().await.unwrap();
    let crowd: Vec<_> = (0..100)
        .map(|_| {
            let client = client.clone();
            tokio::spawn(async move { client.lock(NAME).run(async |held| held.fence()).await })
        })
        .collect();
    server.until("all of them stand in line", |cell| cell.locks[NAME].len() == 101).await;
    let other = client.lock(OTHER).within(Duration::from_secs(5)).acquire().await.unwrap();
    drop((first, other));
    for task in crowd {
        task.await.unwrap().unwrap();
    }
}

/// The process may end right after the last handle is dropped, with all its threads.
#[test]
fn what_is_dropped_last_has_left_the_process() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let server = runtime.block_on(Server::start());
    for _ in 0..20 {
        let client = blocking::Client::connect(&*server.address).unwrap();
        let guard = client.lock(NAME).acquire().unwrap();
        assert!(guard.fence().is_ok());
        drop((guard, client));
        // Whatever is on its way is in the kernel by now: no thread of the client is needed any more.
        let began = Instant::now();
        runtime.block_on(server.until("the lock is free", |cell| cell.holder(NAME).is_none()));
        assert!(began.elapsed() < Duration::from_millis(500));
    }
}
