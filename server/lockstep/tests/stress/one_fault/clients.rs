//! The holders and the background traffic of a row. Each client has its own connection and thread.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use lockstep_client::admin::Listing;
use lockstep_client::{Client, Config};
use serde_json::{Value, json};

use super::CELL;
use crate::cluster::Cluster;
use crate::load::longest_gap;
use crate::support::block_on;
use crate::support::http::http_post;

/// Of each kind.
const HOLDERS: u32 = 12;
/// The default.
const TTL: Duration = Duration::from_secs(10);
const VALUE: [u8; 1_024] = [7; 1_024];
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Ends the threads' loops when it is dropped.
#[derive(Default)]
struct Stop(Arc<AtomicBool>);

impl Stop {
    /// Returns a function that waits for `interval`, and then tells whether to go on.
    fn pacer(&self, interval: Duration) -> impl Fn() -> bool + use<> {
        let is_stopped = Arc::clone(&self.0);
        move || {
            thread::sleep(interval);
            !is_stopped.load(Ordering::Relaxed)
        }
    }
}

impl Drop for Stop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn connect(cluster: &Cluster, endpoint: SocketAddr) -> Client {
    let mut config = Config::new([endpoint.to_string()]);
    config.credentials.tls.clone_from(&cluster.tls);
    block_on(Client::connect_on_new_thread(config)).expect("a client connects")
}

/// Idle clients with one lock each. Their keep-alives are spread over the whole interval.
#[derive(Default)]
pub(super) struct Holders {
    stop: Stop,
    /// Each returns whether it has kept its lock.
    threads: Vec<JoinHandle<bool>>,
}

impl Holders {
    pub(super) fn native(cluster: &Cluster, endpoints: &[SocketAddr], kind: &str) -> Holders {
        let mut holders = Holders::default();
        for (number, endpoint) in (0..HOLDERS).zip(endpoints.iter().cycle()) {
            let client = connect(cluster, *endpoint);
            let lock = client.lock(format!("/ls/app/{kind}-{number}")).value(VALUE);
            let guard = block_on(lock.acquire()).expect("the lock is free");
            let goes_on = holders.stop.pacer(POLL_INTERVAL);
            holders.threads.push(thread::spawn(move || {
                let _client = client;
                while guard.is_held() && goes_on() {}
                guard.is_held()
            }));
            thread::sleep(TTL / 3 / HOLDERS);
        }
        holders
    }

    pub(super) fn proxied(proxy: SocketAddr) -> Holders {
        let mut holders = Holders::default();
        for number in 0..HOLDERS {
            let mut renewed_at = Instant::now();
            let open = json!({ "namespace": "app", "client_id": "caller", "ttl_ms": TTL.as_millis() });
            let session = call(proxy, "open-session", &open).expect("a session opens")["session"].take();
            let acquire =
                json!({ "session": session, "name": format!("/ls/app/proxied-{number}"), "request_id": 1 });
            call(proxy, "acquire", &acquire).expect("the lock is free");
            let goes_on = holders.stop.pacer(POLL_INTERVAL);
            holders.threads.push(thread::spawn(move || {
                while goes_on() {
                    let sent_at = Instant::now();
                    let is_renewed = renewed_at.elapsed() >= TTL / 3
                        && call(proxy, "keep-alive", &json!({ "session": session })).is_some();
                    if renewed_at.elapsed() >= TTL {
                        return false;
                    } else if is_renewed {
                        renewed_at = sent_at;
                    }
                }
                true
            }));
            thread::sleep(TTL / 3 / HOLDERS);
        }
        holders
    }

    pub(super) fn count_lost(self) -> usize {
        drop(self.stop);
        self.threads.into_iter().map(|it| usize::from(!it.join().expect("a holder does not panic"))).sum()
    }
}

fn call(proxy: SocketAddr, method: &str, request: &Value) -> Option<Value> {
    let (code, response) = http_post(proxy, &format!("/v1/{method}"), &request.to_string());
    let (_, body) = response.split_once("\r\n\r\n").expect("a body");
    (code == 200).then(|| serde_json::from_str(body).expect("the body is JSON"))
}

/// Clients that start at each member.
#[derive(Default)]
pub(super) struct Traffic {
    stop: Stop,
    /// Each returns the times of its successful writes.
    writers: Vec<JoinHandle<Vec<Instant>>>,
}

/// The longest times without a successful write.
pub(super) struct Gaps {
    pub(super) of_cell: Duration,
    pub(super) of_client: Duration,
}

impl Traffic {
    /// A large write has about 1.4 KiB.
    pub(super) fn start_writers(&mut self, cluster: &Cluster, is_large: bool) {
        for node in &cluster.nodes {
            let client = connect(cluster, node.client);
            let name = format!("/ls/app/writer-{}", node.id);
            let lock = if is_large {
                client.lock(name + &"/long-name".repeat(40)).value(VALUE)
            } else {
                client.lock(name)
            };
            let goes_on = self.stop.pacer(POLL_INTERVAL);
            let write = async move {
                let mut successes = Vec::new();
                while goes_on() {
                    let Ok(Some(guard)) = lock.try_acquire().await else { continue };
                    successes.push(Instant::now());
                    if guard.release().await.is_ok() {
                        successes.push(Instant::now());
                    }
                }
                successes
            };
            self.writers.push(thread::spawn(|| block_on(write)));
        }
    }

    pub(super) fn start_readers(&self, cluster: &Cluster) {
        for node in &cluster.nodes {
            let client = connect(cluster, node.client);
            let list =
                async move || client.list(CELL, Listing::Locks { path: "/ls/app".to_owned() }).next().await;
            block_on(list()).expect("the locks are listed");
            let goes_on = self.stop.pacer(4 * POLL_INTERVAL);
            thread::spawn(move || {
                while goes_on() {
                    // A read may time out during the fault.
                    let _ = block_on(list());
                }
            });
        }
    }

    pub(super) fn finish(self, since: Instant) -> Gaps {
        let end = Instant::now();
        drop(self.stop);
        let writes: Vec<_> =
            self.writers.into_iter().map(|it| it.join().expect("a writer does not panic")).collect();
        Gaps {
            of_cell: longest_gap(&writes.concat(), since, end),
            of_client: writes.iter().map(|it| longest_gap(it, since, end)).max().expect("there are writers"),
        }
    }
}
