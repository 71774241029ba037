//! The command `load`: concurrent callers, each of which acquires and releases its own lock in a loop.

use std::time::{Duration, Instant};

use lockstep_client::{Error, Lock};
use tokio::task::JoinSet;

#[derive(Default)]
struct Counts {
    pairs: u64,
    errors: u64,
}

pub(crate) async fn run(id: String, locks: Vec<Lock>, duration: Duration) {
    let ends_at = Instant::now() + duration;
    let mut callers = JoinSet::new();
    for lock in locks {
        callers.spawn(call_until(lock, ends_at));
    }
    let mut total = Counts::default();
    while let Some(counts) = callers.join_next().await {
        let counts = counts.expect("a caller does not panic");
        total.pairs += counts.pairs;
        total.errors += counts.errors;
    }
    println!("loaded {id} {} {}", total.pairs, total.errors);
}

async fn call_until(lock: Lock, ends_at: Instant) -> Counts {
    let mut counts = Counts::default();
    while Instant::now() < ends_at {
        match acquire_and_release(&lock).await {
            Ok(()) => counts.pairs += 1,
            Err(error) => {
                eprintln!("{error}");
                counts.errors += 1;
                // An immediate error would otherwise starve the other tasks.
                tokio::task::yield_now().await;
            }
        }
    }
    counts
}

async fn acquire_and_release(lock: &Lock) -> Result<(), Error> {
    lock.acquire().await?.release().await
}
