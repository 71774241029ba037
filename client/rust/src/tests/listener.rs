//! The events that a listener receives.

use std::sync::{Arc, Mutex};

use tokio::time::{sleep, timeout};

use super::*;
use crate::Listener;
use crate::testing::Cell;

const SECOND: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Events(Mutex<Vec<String>>);

impl Events {
    fn push(&self, event: String) {
        self.0.lock().unwrap().push(event);
    }

    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

impl Listener for Events {
    fn on_acquire(&self, _: &str, waited: Duration, error: Option<&Error>) {
        let outcome = error.map_or("granted".to_owned(), |error| format!("{:?}", error.kind()));
        self.push(format!("{outcome} {}", waited.as_secs()));
    }

    fn on_release(&self, _: &str, held: Duration) {
        self.push(format!("held {}", held.as_secs()));
    }

    fn on_loss(&self, _: &str, _: &Error) {
        self.push("lost".to_owned());
        panic!("a faulty listener must not stop the driver");
    }

    fn on_retry(&self, operation: &str, _: &Error) {
        self.push(operation.to_owned());
    }
}

fn start() -> (Cell, Client, Arc<Events>) {
    let cell = Cell::new();
    let events = Arc::new(Events::default());
    let client = cell.client_with_listener(Arc::<Events>::clone(&events));
    (cell, client, events)
}

#[tokio::test(start_paused = true)]
async fn every_acquire_and_hold_is_timed() {
    let (_cell, client, events) = start();
    let lock = client.lock(NAME);
    let guard = lock.acquire().await.unwrap();
    assert!(lock.try_acquire().await.unwrap().is_none());
    assert!(timeout(2 * SECOND, lock.acquire()).await.is_err());
    guard.release().await.unwrap();
    assert_eq!(events.take(), ["granted 0", "Busy 0", "Busy 2", "held 2"]);

    let _hold = hold(&client, OTHER).await.unwrap();
    client.close().await;
    assert_eq!(events.take(), ["granted 0", "held 0"]);
}

#[tokio::test(start_paused = true)]
async fn loss_is_reported_once_even_if_only_the_release_reveals_it() {
    let (cell, client, events) = start();
    for is_noticed in [true, false] {
        let guard = client.lock(NAME).acquire().await.unwrap();
        cell.revoke(NAME);
        if is_noticed {
            guard.lost().await;
        }
        assert!(guard.release().await.unwrap_err().is_loss());
        let mut seen = events.take();
        seen.sort();
        assert_eq!(seen, ["granted 0", "held 0", "lost"]);
    }
    let lease = client.lock(NAME).lease(TTL).acquire().await.unwrap();
    cell.revoke(NAME);
    assert!(lease.release().await.is_err());
    assert_eq!(events.take(), ["granted 0", "lost"]);
}

#[tokio::test(start_paused = true)]
async fn outage_is_reported_as_retries() {
    let (cell, client, events) = start();
    let _guard = client.lock(NAME).acquire().await.unwrap();
    cell.partition(&client);
    sleep(TTL / 2).await;
    assert_eq!(events.take()[..2], ["granted 0", "connect"]);
}
