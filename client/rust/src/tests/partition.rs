//! Tests of partitions against an in-memory cell.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::{NAME, TTL};
use crate::testing::Cell;
use crate::{Client, Error, ErrorKind, Partition, Shutdown, blocking, partition_of};

const MEMBERS: &str = "/ls/demo/job/members";
const SLOTS: &str = "/ls/demo/job/partitions";
const SECOND: Duration = Duration::from_secs(1);

/// A worker whose work stops at once.
struct Process {
    client: Client,
    started: Arc<Mutex<Vec<Partition>>>,
    shutdown: Shutdown,
    task: JoinHandle<Result<(), Error>>,
}

impl Process {
    async fn start(cell: &Cell, count: u32) -> Process {
        let client = cell.client();
        let started = Arc::new(Mutex::new(Vec::new()));
        let shutdown = Shutdown::new();
        let log = Arc::clone(&started);
        let pool = client.partitions(NAME, count).address(client.id());
        let task = tokio::spawn(pool.run_until(shutdown.triggered(), async move |partition| {
            log.lock().unwrap().push(partition.clone());
            partition.stop_requested().await;
            Ok(())
        }));
        sleep(SECOND).await;
        Process { client, started, shutdown, task }
    }

    /// The valid fences by partition.
    fn owned(&self) -> BTreeMap<u32, u64> {
        let started = self.started.lock().unwrap();
        started.iter().filter_map(|it| Some((it.index(), it.fence().ok()?.0))).collect()
    }

    async fn stop(self) {
        self.shutdown.trigger();
        assert_eq!(timeout(SECOND, self.task).await.unwrap().unwrap(), Ok(()));
        sleep(SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn thousand_partitions_are_divided_and_stay_put() {
    let cell = Cell::new();
    let first = Process::start(&cell, 1_000).await;
    assert_eq!(first.owned().len(), 1_000);
    let second = Process::start(&cell, 1_000).await;
    let third = Process::start(&cell, 1_000).await;
    sleep(10 * TTL).await;
    let all = [&first, &second, &third];
    assert_eq!(all.map(|it| it.owned().len()), [334, 333, 333]);
    assert_eq!(all.map(|it| it.started.lock().unwrap().len()), [1_000, 500, 333]);
    first.stop().await;
    assert_eq!([second.owned().len(), third.owned().len()], [500, 500]);
}

#[tokio::test(start_paused = true)]
async fn new_count_waits_for_the_old_workers() {
    let cell = Cell::new();
    let old = Process::start(&cell, 4).await;
    let new = Process::start(&cell, 8).await;
    assert_eq!([old.owned().len(), new.owned().len()], [4, 0]);
    let highest = old.owned().into_values().max().unwrap();
    old.stop().await;
    assert_eq!(new.owned().into_values().filter(|fence| *fence > highest).count(), 8);
}

#[tokio::test(start_paused = true)]
async fn disconnected_worker_is_replaced_and_joins_again() {
    let cell = Cell::new();
    let workers = [Process::start(&cell, 4).await, Process::start(&cell, 4).await];
    cell.partition(&workers[0].client);
    sleep(TTL + SECOND).await;
    assert_eq!(workers.each_ref().map(|it| it.owned().len()), [0, 4]);
    cell.reconnect(&workers[0].client);
    sleep(2 * TTL).await;
    assert_eq!(workers.each_ref().map(|it| it.owned().len()), [2, 2]);
}

#[tokio::test(start_paused = true)]
async fn revokes_restart_the_work_with_a_higher_fence() {
    let cell = Cell::new();
    let worker = Process::start(&cell, 1).await;
    for lock in [SLOTS, MEMBERS] {
        for revoke in [Cell::request_release, Cell::revoke] {
            let before = worker.owned()[&0];
            revoke(&cell, lock);
            sleep(SECOND).await;
            assert!(worker.owned()[&0] > before, "{lock}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn guard_keeps_only_its_own_partition() {
    let cell = Cell::new();
    let worker = cell.client().partitions(NAME, 4).join().unwrap();
    let guard = worker.next().await.unwrap().unwrap();
    drop(worker);
    let next = Process::start(&cell, 4).await;
    sleep(5 * TTL).await;
    assert!(guard.is_stop_requested() && guard.fence().is_ok());
    assert_eq!(next.started.lock().unwrap().len(), 3);
    let partition = guard.partition();
    drop(guard);
    assert!(partition.fence().is_err());
    sleep(SECOND).await;
    assert_eq!(next.owned().len(), 4);
}

#[tokio::test(start_paused = true)]
async fn stuck_work_costs_only_its_partition_after_a_loss() {
    let cell = Cell::new();
    let worker = cell.client().partitions(NAME, 8).id("a").join().unwrap();
    let granted = async || {
        let mut guards = Vec::new();
        while let Ok(guard) = timeout(5 * SECOND, worker.next()).await {
            guards.push(guard.unwrap().unwrap());
        }
        guards
    };
    let mut guards = granted().await;
    cell.revoke(MEMBERS);
    let stuck = guards.remove(3);
    stuck.stop_requested().await;
    assert!(stuck.fence().is_err());
    drop(guards);
    let resumed = granted().await;
    assert_eq!(resumed.len(), 7);
    assert_eq!(member_value(&cell).await, format!("count=8 id=a stuck={}", stuck.index()));
    drop(stuck);
    assert_eq!(granted().await.len(), 1);
    assert_eq!(member_value(&cell).await, "count=8 id=a");
}

async fn member_value(cell: &Cell) -> String {
    String::from_utf8(cell.client().get(MEMBERS).await.unwrap().holders.remove(0).value).unwrap()
}

#[tokio::test(start_paused = true)]
async fn revoked_stuck_slot_is_granted_again_and_handed_over_without_its_work() {
    let cell = Cell::new();
    let worker = cell.client().partitions(NAME, 1).join().unwrap();
    let stuck = worker.next().await.unwrap().unwrap();
    cell.revoke(SLOTS);
    assert!(timeout(TTL, worker.next()).await.is_err());
    assert!(cell.is_held(SLOTS));
    worker.leave();
    assert_eq!(Process::start(&cell, 1).await.owned().len(), 1);
    assert!(timeout(TTL, worker.next()).await.is_err(), "the call waits for the work");
    drop(stuck);
    assert!(worker.next().await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn only_failed_work_restarts_and_slow_work_is_cancelled() {
    let cell = Cell::new();
    let runs = [AtomicU32::new(0), AtomicU32::new(0)];
    let run = cell.client().partitions(NAME, 2).run_until(sleep(3 * SECOND), async |partition| {
        runs[partition.index() as usize].fetch_add(1, Ordering::Relaxed);
        if partition.index() == 1 {
            std::future::pending::<()>().await;
        }
        Err(Error::Backlog { operation: "working".to_owned() })
    });
    assert_eq!(timeout(6 * SECOND, run).await, Ok(Ok(())));
    assert_eq!(runs.map(AtomicU32::into_inner), [6, 1]);
    assert!(!cell.is_held(MEMBERS));
}

#[tokio::test(start_paused = true)]
async fn dropping_the_future_or_closing_the_client_leaves() {
    let cell = Cell::new();
    Process::start(&cell, 4).await.task.abort();
    let worker = Process::start(&cell, 8).await;
    assert_eq!(worker.owned().len(), 8);
    worker.client.close().await;
    assert!(matches!(timeout(SECOND, worker.task).await, Ok(Ok(Err(Error::Closed { .. })))));
}

#[tokio::test(start_paused = true)]
async fn observer_routes_keys_to_their_owners() {
    let cell = Cell::new();
    let mut observer = cell.client().observe_partitions(NAME);
    assert_eq!(observer.next().await.unwrap().owner_of("key"), None);
    let workers = [Process::start(&cell, 7).await, Process::start(&cell, 7).await];
    let assignment = observer.next().await.unwrap();
    for key in ["a", "b", "c", "d", "e"] {
        let index = partition_of(key, 7).unwrap();
        let owner = workers.iter().find(|it| it.owned().contains_key(&index)).unwrap();
        assert_eq!(assignment.owner_of(key).unwrap().value, owner.client.id().as_bytes());
    }
    assert_eq!(partition_of("123456789", 1_000), Ok(0xCBF4_3926 % 1_000));
}

#[tokio::test(start_paused = true)]
async fn invalid_options_are_rejected() {
    let client = Cell::new().client();
    let long = format!("/ls/demo/{}", "n".repeat(494));
    for name in ["orders", "/ls/demo", "/ls/demo/job/", &long] {
        assert_eq!(client.partitions(name, 4).join().unwrap_err().kind(), ErrorKind::Invalid);
        assert_eq!(client.observe_partitions(name).next().await.unwrap_err().kind(), ErrorKind::Invalid);
    }
    for count in [0, 1_001] {
        assert!(client.partitions(NAME, count).join().is_err());
        assert!(partition_of("key", count).is_err());
    }
    assert!(client.partitions(NAME, 4).address([0; 1_025]).join().is_err());
    for id in ["a leaving", "a\n", "é", &"i".repeat(256)] {
        assert_eq!(client.partitions(NAME, 4).id(id).join().unwrap_err().kind(), ErrorKind::Invalid);
    }
}

#[test]
fn blocking_work_gets_a_thread_per_partition() {
    let cell = Cell::new();
    let shutdown = Shutdown::new();
    let started = AtomicU32::new(0);
    let result =
        blocking::Client::from(cell.client()).partitions(NAME, 3).run_until(&shutdown, |partition| {
            if started.fetch_add(1, Ordering::Relaxed) == 2 {
                shutdown.trigger();
            }
            partition.blocking_stop_requested(Duration::MAX);
            partition.fence().map(drop)
        });
    assert_eq!(result, Ok(()));
    assert!(!cell.is_held(MEMBERS));
}

#[test]
#[should_panic(expected = "thread panicked")]
fn panic_in_blocking_work_stops_the_other_threads() {
    let _ = blocking::Client::from(Cell::new().client()).partitions(NAME, 3).run(|partition| {
        assert_ne!(partition.index(), 2);
        partition.blocking_stop_requested(Duration::MAX);
        Ok::<_, Error>(())
    });
}
