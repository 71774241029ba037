//! Background load through the client library.
//!
//! Every grant is checked: tokens must increase per lock, and the hold must be valid until it is released.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use lockstep_client::session::{Hold, Session};
use lockstep_client::{Client, Config, Error};
use lockstep_wire::FencingToken;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::{WAIT_TIMEOUT, wait_until};

/// Holds that each task keeps to the end.
const KEPT_MAX: usize = 12;
/// Tasks, each with a session of its own.
const TASKS: usize = 8;
/// Successes within each [`WAIT_TIMEOUT`] that count as progress.
const PROGRESS_MIN: usize = 20;
/// The time between a task's holds in a [light](Load::start_light) load.
const LIGHT_PAUSE: Duration = Duration::from_secs(1);

pub(crate) fn client_config(endpoints: &[SocketAddr]) -> Config {
    let mut config = Config::new(endpoints.iter().map(SocketAddr::to_string));
    config.ttl = Duration::from_secs(10);
    config
}

/// A running background load.
#[derive(Debug)]
pub(crate) struct Load {
    runtime: Runtime,
    client: Client,
    tasks: Vec<JoinHandle<()>>,
    records: Arc<Records>,
}

#[derive(Debug, Default)]
struct Records {
    stop: AtomicBool,
    is_light: watch::Sender<bool>,
    successes: Mutex<Vec<Instant>>,
    failures: Mutex<Vec<String>>,
    kept: Mutex<Vec<(Hold, FencingToken)>>,
    /// The greatest token of each contended name.
    tokens: Mutex<BTreeMap<String, FencingToken>>,
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Load {
    /// Starts the load on the cell that owns `namespace`.
    pub(crate) fn start(endpoints: &[SocketAddr], namespace: &str) -> Load {
        Load::start_with(client_config(endpoints), namespace)
    }

    /// Like [`Load::start`], for a test that measures no gaps. Except in a full run, the load is slow unless
    /// the test waits for it, so that it leaves the CPU to other tests.
    pub(crate) fn start_light(endpoints: &[SocketAddr], namespace: &str) -> Load {
        let load = Load::start(endpoints, namespace);
        load.records.is_light.send_replace(!lockstep_cases::is_full());
        load
    }

    pub(crate) fn start_with(config: Config, namespace: &str) -> Load {
        Load::start_connecting(Client::connect(config), namespace)
    }

    /// Like [`Load::start`], with an I/O thread of its own, in the caller's network namespace.
    #[allow(dead_code, reason = "only the stress tests use it")]
    pub(crate) fn start_on_new_thread(endpoints: &[SocketAddr], namespace: &str) -> Load {
        Load::start_connecting(Client::connect_on_new_thread(client_config(endpoints)), namespace)
    }

    fn start_connecting(connecting: impl Future<Output = Result<Client, Error>>, namespace: &str) -> Load {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("create runtime");
        let client = runtime.block_on(connecting).expect("a client connects");
        let records = Arc::new(Records::default());
        let tasks = (0..TASKS)
            .map(|number| {
                let client = client.clone();
                let records = Arc::clone(&records);
                let namespace = namespace.to_owned();
                runtime.spawn(async move { work(&client, &records, &namespace, number).await })
            })
            .collect();
        Load { runtime, client, tasks, records }
    }

    pub(crate) fn successes(&self) -> usize {
        lock(&self.records.successes).len()
    }

    /// Waits for `count` more successful operations, at whatever rate the machine allows.
    #[track_caller]
    pub(crate) fn await_successes(&self, count: usize) {
        let target = self.successes() + count;
        let was_light = self.records.is_light.send_replace(false);
        let mut seen = self.successes();
        while seen < target {
            let next = target.min(seen + PROGRESS_MIN);
            seen = wait_until("the load makes progress", WAIT_TIMEOUT, || {
                Some(self.successes()).filter(|successes| *successes >= next)
            });
        }
        self.records.is_light.send_replace(was_light);
    }

    /// Returns the longest time without a success in `from..to`.
    pub(crate) fn longest_gap(&self, from: Instant, to: Instant) -> Duration {
        longest_gap(&lock(&self.records.successes), from, to)
    }

    /// Asserts that the cell still has every kept hold, and returns their number.
    #[track_caller]
    pub(crate) fn verify_kept(&self) -> usize {
        let kept = lock(&self.records.kept);
        for (guard, token) in kept.iter() {
            assert!(guard.is_held(), "the client has lost {}", guard.name());
            let checked =
                self.runtime.block_on(self.client.check(guard.name(), *token, Some(guard.session().id())));
            let checked = checked.expect("no reply from the cell");
            assert!(checked.is_current, "{} with token {token} is lost: {checked:?}", guard.name());
        }
        kept.len()
    }

    /// Stops the load and asserts that no call failed.
    #[track_caller]
    pub(crate) fn finish(self) {
        self.records.stop.store(true, Ordering::Relaxed);
        self.records.is_light.send_replace(false);
        for task in self.tasks {
            self.runtime.block_on(task).expect("a task does not panic");
        }
        self.runtime.block_on(async {
            let kept = std::mem::take(&mut *lock(&self.records.kept));
            for (guard, _) in kept {
                guard.release().await.expect("release failed");
            }
        });
        assert_eq!(lock(&self.records.failures).as_slice(), [] as [String; 0], "calls have failed");
    }
}

/// Returns the longest part of `from..to` that contains none of `successes`.
pub(crate) fn longest_gap(successes: &[Instant], from: Instant, to: Instant) -> Duration {
    let mut times: Vec<Instant> = successes.iter().copied().filter(|at| (from..to).contains(at)).collect();
    times.extend([from, to]);
    times.sort_unstable();
    times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}

async fn work(client: &Client, records: &Records, namespace: &str, number: usize) {
    let anything = format!("/ls/{namespace}/anything");
    let session = match client.open_session(&anything, Duration::from_secs(10)).await {
        Ok(session) => session,
        Err(error) => return lock(&records.failures).push(format!("opening: {error}")),
    };
    let mut iteration = 0;
    let mut kept = 0;
    let mut is_light = records.is_light.subscribe();
    while !records.stop.load(Ordering::Relaxed) {
        iteration += 1;
        let name = match iteration % 4 {
            0 => format!("/ls/{namespace}/contended"),
            _ => format!("/ls/{namespace}/task-{number}"),
        };
        if let Err(error) = hold_once(&session, records, &name).await {
            lock(&records.failures).push(error);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        if iteration % 16 == 1 && kept < KEPT_MAX {
            kept += 1;
            match session.acquire(&format!("/ls/{namespace}/kept-{number}-{kept}")).await {
                Ok(guard) => {
                    let token = guard.token().unwrap_or_default();
                    lock(&records.kept).push((guard, token));
                }
                Err(error) => lock(&records.failures).push(format!("keeping: {error}")),
            }
        }
        let _ = tokio::time::timeout(LIGHT_PAUSE, is_light.wait_for(|is_light| !is_light)).await;
    }
}

async fn hold_once(session: &Session, records: &Records, name: &str) -> Result<(), String> {
    let guard = session.acquire(name).await.map_err(|error| format!("acquiring: {error}"))?;
    lock(&records.successes).push(Instant::now());
    let token = guard.token().map_err(|_| format!("{name} was granted and is not held"))?;
    let previous = lock(&records.tokens).insert(name.to_owned(), token);
    if previous.is_some_and(|previous| previous >= token) {
        return Err(format!("{name} was granted with token {token} after {previous:?}"));
    }
    guard.release().await.map_err(|error| format!("releasing: {error}"))?;
    lock(&records.successes).push(Instant::now());
    Ok(())
}
