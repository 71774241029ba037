//! Tests of leader election against an in-memory cell.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{Log, NAME};
use crate::driver::handle::CloseMode;
use crate::testing::Cell;
use crate::{Error, LockHandle, Shutdown, blocking};

const SECOND: Duration = Duration::from_secs(1);

fn failure() -> Result<(), Error> {
    Err(Error::Backlog { operation: "working".to_owned() })
}

fn resign(handle: &LockHandle, result: Result<(), Error>) -> Result<(), Error> {
    handle.resign();
    result
}

#[tokio::test(start_paused = true)]
async fn error_after_resigning_is_returned() {
    let lead = Cell::new().client().lock(NAME).lead(async |handle| resign(&handle, failure()));
    assert_eq!(timeout(SECOND, lead).await, Ok(failure()));
}

#[tokio::test(start_paused = true)]
async fn error_after_a_loss_or_a_release_request_is_logged() {
    let log = Log::capture();
    let cell = Cell::new();
    let mut terms = 0;
    let lead = cell.client().lock(NAME).lead(async |handle| {
        terms += 1;
        match terms {
            1 => cell.revoke(NAME),
            2 => {
                cell.request_release(NAME);
                handle.stop_requested().await;
            }
            _ => return Ok(()),
        }
        failure()
    });
    assert_eq!(timeout(SECOND, lead).await, Ok(Ok(())));
    assert_eq!(log.finish().matches(&failure().unwrap_err().to_string()).count(), 2);
}

#[tokio::test(start_paused = true)]
async fn only_work_that_fails_by_itself_logs_the_end_of_its_election() {
    for ending in ["failure", "resignation", "success", "shutdown", "close"] {
        let log = Log::capture();
        let client = Cell::new().client();
        let shutdown = Shutdown::new();
        let lead = client.lock(NAME).lead_until(shutdown.triggered(), async |handle| {
            match ending {
                "resignation" => handle.resign(),
                "success" => return Ok(()),
                "shutdown" => {
                    shutdown.trigger();
                    handle.stop_requested().await;
                }
                "close" => drop(client.start_close(CloseMode::AfterBlocks)),
                _ => {}
            }
            failure()
        });
        assert_eq!(lead.await.is_ok(), ending == "success");
        let error = failure().unwrap_err().to_string();
        let text = log.finish();
        let warnings: Vec<_> = text.lines().filter(|line| line.contains("election ended")).collect();
        assert_eq!(warnings.len(), usize::from(matches!(ending, "failure" | "resignation")), "{ending}");
        assert!(warnings.iter().all(|line| line.contains(NAME) && line.contains(&error)), "{text}");
    }
}

#[test]
fn failed_blocking_work_logs_the_end_of_its_election() {
    let log = Log::capture();
    let client = blocking::Client::from(Cell::new().client());
    assert_eq!(client.lock(NAME).lead(|_| failure()), failure());
    assert_eq!(log.finish().matches("election ended").count(), 1);
}

#[tokio::test(start_paused = true)]
async fn standby_waits_briefly_for_its_cancel() {
    for outage in [SECOND / 10, 60 * SECOND] {
        let cell = Cell::new();
        let client = cell.client();
        let _leader = cell.occupy(NAME);
        let shutdown = Shutdown::new();
        let standby = tokio::spawn(client.lock(NAME).lead_until(shutdown.triggered(), async |_| failure()));
        sleep(SECOND).await;
        cell.partition(&client);
        shutdown.trigger();
        let network = cell.clone();
        tokio::spawn(async move {
            sleep(outage).await;
            network.reconnect(&client);
        });
        assert_eq!(timeout(3 * SECOND, standby).await.unwrap().unwrap(), Ok(None));
        let waiters = cell.client().get(NAME).await.unwrap().waiters_total;
        assert_eq!(waiters == 0, outage < SECOND);
    }
}

#[tokio::test(start_paused = true)]
async fn short_terms_back_off() {
    let mut terms = 0;
    let lead = Cell::new().client().lock(NAME).lead(async |handle| {
        terms += 1;
        resign(&handle, if terms < 100 { Ok(()) } else { failure() })
    });
    assert!(timeout(3 * SECOND, lead).await.is_err());
    assert_eq!(terms, 7);
}

#[tokio::test(start_paused = true)]
async fn spawned_lead_keeps_moved_state_across_terms() {
    let mut fences = Vec::new();
    let lead = tokio::spawn(Cell::new().client().lock(NAME).lead(async move |handle| {
        fences.push(handle.fence()?);
        if fences.len() < 3 {
            handle.resign();
        }
        Ok::<_, Error>(fences.len())
    }));
    assert_eq!(timeout(SECOND, lead).await.unwrap().unwrap(), Ok(3));
}

#[tokio::test(start_paused = true)]
async fn spawned_campaign_borrows_mutably() {
    let mut campaign = Cell::new().client().lock(NAME).campaign();
    let task = tokio::spawn(async move {
        let mut terms = 0;
        for _ in 0..2 {
            let term = campaign.next().await?.run(async |handle| {
                terms += 1;
                handle.set_value(terms.to_string()).await
            });
            term.await?;
        }
        Ok::<_, Error>(terms)
    });
    assert_eq!(task.await.unwrap(), Ok(2));
}

#[tokio::test(start_paused = true)]
async fn shutdown_dequeues_the_standby_and_lets_the_leader_finish() {
    let cell = Cell::new();
    let shutdown = Shutdown::new();
    let client = cell.client();
    let spawn = || {
        tokio::spawn(client.lock(NAME).lead_until(shutdown.triggered(), async |handle| {
            handle.stop_requested().await;
            sleep(60 * SECOND).await;
            handle.slot()
        }))
    };
    let leader = spawn();
    cell.wait_until_held(NAME).await;
    let standby = spawn();
    sleep(SECOND).await;
    assert_eq!(client.get(NAME).await.unwrap().waiters_total, 1);
    shutdown.trigger();
    assert_eq!(standby.await.unwrap(), Ok(None));
    sleep(SECOND).await;
    let lock = client.get(NAME).await.unwrap();
    assert_eq!((lock.holders_total, lock.waiters_total), (1, 0));
    assert_eq!(leader.await.unwrap(), Ok(Some(0)));
    assert_eq!(spawn().await.unwrap(), Ok(None), "no term starts after the signal");
}

#[test]
fn blocking_lead_returns_only_its_own_errors_and_stops_on_shutdown() {
    let cell = Cell::new();
    let shutdown = Shutdown::new();
    let mut terms = 0;
    let lock = blocking::Client::from(cell.client()).lock(NAME);
    let result = lock.clone().lead(|handle| {
        terms += 1;
        assert!(terms <= 2);
        handle.resign();
        assert!(handle.is_stop_requested() && handle.fence().is_ok());
        if terms == 2 {
            return failure();
        }
        cell.revoke(NAME);
        handle.blocking_lost();
        handle.fence().map(drop)
    });
    assert_eq!(result, failure());
    let _other = cell.occupy(NAME);
    assert!(lock.try_acquire().unwrap().is_none());
    std::thread::scope(|scope| {
        scope.spawn(|| shutdown.trigger());
        assert_eq!(lock.lead_until(&shutdown, |_| failure()), Ok(None));
    });
}

#[tokio::test(start_paused = true)]
async fn cleanup_after_resigning_runs_under_the_lock_and_returns_its_error() {
    let cell = Cell::new();
    let lead = cell.client().lock(NAME).lead(async |handle| {
        handle.resign();
        handle.stop_requested().await;
        sleep(SECOND).await;
        assert!(cell.is_held(NAME) && handle.fence().is_ok());
        failure()
    });
    assert_eq!(timeout(2 * SECOND, lead).await, Ok(failure()));
    timeout(SECOND, cell.wait_until_free(NAME)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn endless_cleanup_is_cancelled_on_timeout_or_loss() {
    for (is_revoked, limit) in [(false, 3 * SECOND), (true, SECOND)] {
        let cell = Cell::new();
        let leadership = cell.client().lock(NAME).campaign().next().await.unwrap();
        let term = leadership.run(async |handle| {
            handle.resign();
            if is_revoked {
                cell.revoke(NAME);
            }
            std::future::pending::<Result<(), Error>>().await
        });
        assert_eq!(timeout(limit, term).await, Ok(Ok(None)));
        timeout(SECOND, cell.wait_until_free(NAME)).await.unwrap();
    }
}

#[test]
fn shutdown_asks_blocking_work_to_stop() {
    let shutdown = Shutdown::new();
    let lock = blocking::Client::from(Cell::new().client()).lock(NAME);
    let result = lock.lead_until(&shutdown, |handle| {
        assert!(!handle.blocking_stop_requested(Duration::from_millis(1)));
        shutdown.trigger();
        assert!(handle.is_stop_requested());
        handle.fence().map(|_| handle)
    });
    assert!(result.unwrap().unwrap().fence().is_err());
}
