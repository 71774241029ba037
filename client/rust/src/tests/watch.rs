//! Tests of watches against an in-memory cell with paused time.

use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use futures_core::Stream;
use lockstep_wire::limit::WATCHES_PER_CONNECTION_MAX;
use tokio::time::timeout;

use super::NAME;
use crate::testing::Cell;
use crate::{Change, Error};

async fn next<S: Stream + Unpin>(stream: &mut S) -> Option<S::Item> {
    let item = poll_fn(|cx| Pin::new(&mut *stream).poll_next(cx));
    timeout(Duration::from_secs(60), item).await.expect("the stream is stuck")
}

#[tokio::test(start_paused = true)]
async fn close_ends_existing_and_new_watches() {
    let client = Cell::new().client();
    let mut watch = client.watch(NAME);
    let mut observer = client.observe(NAME);
    assert!(next(&mut watch).await.unwrap().unwrap().is_initial_state);
    assert_eq!(next(&mut observer).await, Some(Ok(None)));
    client.clone().close().await;
    assert_eq!(next(&mut watch).await, None);
    assert_eq!(next(&mut observer).await, None);
    assert_eq!(next(&mut client.watch(NAME)).await, None);
    assert!(matches!(watch.next().await, Err(Error::Closed { .. })));
}

#[tokio::test(start_paused = true)]
async fn stream_ends_after_an_error() {
    let client = Cell::new().client();
    for mut watch in [client.watch("job"), client.watch("/ls/demo"), client.watch_prefix("/ls")] {
        assert!(matches!(next(&mut watch).await, Some(Err(Error::Invalid { .. }))));
        assert_eq!(next(&mut watch).await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn watches_beyond_the_connection_limit_resume_after_a_partition() {
    let cell = Cell::new();
    let client = cell.client();
    let mut watches: Vec<_> = (0..=WATCHES_PER_CONNECTION_MAX).map(|_| client.watch(NAME)).collect();
    for watch in &mut watches {
        assert_eq!(next(watch).await.unwrap().unwrap().changes, []);
    }
    // The replacement fits on the full connection only if the dropped watch was cancelled.
    drop(watches.swap_remove(0));
    assert!(next(&mut client.watch(NAME)).await.unwrap().is_ok());
    cell.partition(&client);
    let _occupied = cell.occupy(NAME);
    cell.reconnect(&client);
    for watch in &mut watches {
        let batch = next(watch).await.unwrap().unwrap();
        assert!(!batch.is_initial_state && matches!(batch.changes[..], [Change::Held(_)]), "{batch:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_consumer_misses_nothing_and_blocks_no_other_watch() {
    let client = Cell::new().client();
    let guard = client.lock(NAME).acquire().await.unwrap();
    let mut slow = client.observe(NAME);
    let mut fast = client.observe(NAME);
    assert_eq!(next(&mut slow).await, next(&mut fast).await);
    let values = (0..1_500).map(|number| format!("{number:1024}"));
    for value in values.clone() {
        guard.set_value(&*value).await.unwrap();
        assert_eq!(next(&mut fast).await.unwrap().unwrap().unwrap().value, value.as_bytes());
    }
    for value in values {
        assert_eq!(next(&mut slow).await.unwrap().unwrap().unwrap().value, value.as_bytes());
    }
}

#[tokio::test(start_paused = true)]
async fn acquire_timeout_keeps_the_cause() {
    let cell = Cell::new();
    let client = cell.client();
    cell.partition(&client);
    let error = client.lock(NAME).wait(Duration::from_secs(1)).acquire().await.unwrap_err();
    assert!(error.to_string().contains("partitioned by the test"), "{error}");
}
