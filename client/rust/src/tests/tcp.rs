//! Tests that need real sockets, the client's own thread, or a member that misbehaves.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use lockstep_client_core::Condition;
use lockstep_client_core::testing::faulty::{FaultyCell, Port};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::{NAME, OTHER, TTL, hold};
use crate::{Client, Config, Error, ErrorKind, admin, blocking};

/// A busy machine cannot meet a wall-clock bound, so only CI checks it.
fn latency_limit(bound: Duration) -> Duration {
    let is_checked = std::env::var_os("LOCKSTEP_CHECK_LATENCY").is_some_and(|value| value == "1");
    if is_checked { bound } else { bound.max(Duration::from_secs(20)) }
}

struct Shared {
    cell: FaultyCell,
    ports: BTreeMap<Port, mpsc::UnboundedSender<Vec<u8>>>,
    last: Port,
}

impl Shared {
    fn flush(&mut self) {
        for (port, bytes) in std::mem::take(&mut self.cell.sent) {
            if let Some(out) = self.ports.get(&port) {
                let _ = out.send(bytes);
            }
        }
    }
}

/// A cell behind a TCP listener.
#[derive(Clone)]
pub(super) struct Server {
    shared: Arc<Mutex<Shared>>,
    pub(super) address: String,
}

impl Server {
    pub(super) async fn start() -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let shared = Shared { cell: FaultyCell::serving(), ports: BTreeMap::new(), last: 0 };
        let server = Server { shared: Arc::new(Mutex::new(shared)), address };
        let shared = Arc::clone(&server.shared);
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let shared = Arc::clone(&shared);
                let (out, mut frames) = mpsc::unbounded_channel::<Vec<u8>>();
                let port = {
                    let mut shared = shared.lock().unwrap();
                    shared.last += 1;
                    let port = shared.last;
                    shared.ports.insert(port, out);
                    port
                };
                tokio::spawn(async move {
                    let mut buffer = [0; 4096];
                    loop {
                        tokio::select! {
                            read = stream.read(&mut buffer) => match read {
                                Ok(count) if count > 0 => {
                                    let mut shared = shared.lock().unwrap();
                                    shared.cell.receive(port, &buffer[..count]);
                                    shared.flush();
                                }
                                _ => break,
                            },
                            frame = frames.recv() => match frame {
                                Some(bytes) if stream.write_all(&bytes).await.is_ok() => {}
                                _ => break,
                            },
                        }
                    }
                    let mut shared = shared.lock().unwrap();
                    shared.ports.remove(&port);
                    shared.cell.disconnect(port);
                });
            }
        });
        server
    }

    fn with<T>(&self, change: impl FnOnce(&mut FaultyCell) -> T) -> T {
        let mut shared = self.shared.lock().unwrap();
        let value = change(&mut shared.cell);
        shared.flush();
        value
    }

    fn disconnect_all(&self) {
        self.shared.lock().unwrap().ports.clear();
    }

    async fn client(&self) -> Client {
        let mut config = Config::new([self.address.clone()]);
        config.call_timeout = Duration::from_secs(60);
        Client::connect(config).await.unwrap()
    }

    async fn wait_until(&self, description: &str, mut predicate: impl FnMut(&FaultyCell) -> bool) {
        let start = Instant::now();
        while !self.with(|cell| predicate(cell)) {
            assert!(
                start.elapsed() < latency_limit(Duration::from_secs(5)),
                "timed out waiting until {description}"
            );
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
}

#[tokio::test]
async fn hold_is_at_risk_at_the_local_deadline() {
    let server = Server::start().await;
    let client = server.client().await;
    let session = client.open_session(NAME, Duration::from_secs(1)).await.unwrap();
    let guard = session.acquire(NAME).await.unwrap();
    server.with(|cell| cell.faults.ignores_keep_alives = true);
    server.disconnect_all();
    server.with(|cell| cell.faults.is_leaderless = true);
    let deadline = guard.safe_until();
    timeout(latency_limit(Duration::from_secs(3)), guard.at_risk()).await.unwrap();
    assert!(crate::clock::now() >= deadline);
    assert!(!guard.is_held());
    assert_eq!(session.condition(), Condition::Jeopardy);
    server.with(|cell| {
        cell.faults.ignores_keep_alives = false;
        cell.faults.is_leaderless = false;
    });
    let mut conditions = session.conditions();
    let is_safe = conditions.wait_for(|condition| *condition == Condition::Safe);
    timeout(latency_limit(Duration::from_secs(5)), is_safe).await.unwrap().unwrap();
    assert!(guard.is_held());
}

#[tokio::test]
async fn connect_error_names_the_endpoints() {
    let mut config = Config::new(["127.0.0.1:1"]);
    config.call_timeout = Duration::from_millis(300);
    let error = Client::connect(config).await.unwrap_err();
    expect_test::expect!["connecting to the cluster at 127.0.0.1:1: cluster unavailable (127.0.0.1:1: Connection refused (os error 111)); not executed, safe to retry"]
        .assert_eq(&error.to_string());
    let error = Client::connect(Config::new::<String>([])).await.unwrap_err();
    assert!(matches!(error, Error::Invalid { .. }));
}

#[tokio::test]
async fn connect_skips_unresponsive_endpoints() {
    let server = Server::start().await;
    // Accepts connections but never responds.
    let unresponsive = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let unresponsive = unresponsive.local_addr().map(|address| (unresponsive, address.to_string())).unwrap();
    for _ in 0..6 {
        let mut config = Config::new([&unresponsive.1, &server.address, &unresponsive.1]);
        // If latency is checked, this is shorter than a link's wait for a silent endpoint.
        config.call_timeout = latency_limit(Duration::from_millis(800));
        let client = Client::connect(config).await.unwrap();
        assert!(client.get(NAME).await.is_ok());
    }
}

#[tokio::test]
async fn first_lock_uses_the_connection_of_the_discovery() {
    let server = Server::start().await;
    let mut counts = Vec::new();
    for _ in 0..5 {
        let before = server.shared.lock().unwrap().last;
        let started = Instant::now();
        let endpoints = ["127.0.0.1:1", &server.address, &server.address, "127.0.0.1:2"];
        let client = Client::connect(Config::new(endpoints)).await.unwrap();
        hold(&client, NAME).await.unwrap().release().await.unwrap();
        counts.push((
            server.shared.lock().unwrap().last - before,
            started.elapsed() < latency_limit(Duration::from_millis(250)),
        ));
    }
    // A refusal starts the next endpoint at once. On a busy machine, a slow reply does too.
    assert!(counts.iter().filter(|count| **count == (1, true)).count() >= 4, "{counts:?}");
}

#[tokio::test]
async fn discovery_keeps_its_attempt_when_a_call_times_out() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let config = Config::from(listener.local_addr().unwrap().to_string());
    let client = Client::connect_lazy(Config { call_timeout: Duration::from_millis(50), ..config }).unwrap();
    assert_eq!(client.get(NAME).await.unwrap_err().kind(), ErrorKind::Unavailable);
    let (mut stream, _) = listener.accept().unwrap();
    stream.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    assert!(stream.read_to_end(&mut Vec::new()).is_err(), "the connection is still open");
    drop(client);
    stream.set_read_timeout(Some(latency_limit(Duration::from_millis(900)))).unwrap();
    assert!(stream.read_to_end(&mut Vec::new()).is_ok(), "the node is spared the handshake");
}

#[tokio::test]
async fn forked_child_holds_nothing_and_gets_an_error() {
    let server = Server::start().await;
    let held = hold(&server.client().await, NAME).await.unwrap();
    let (mut reader, mut writer) = std::io::pipe().unwrap();
    let fork::Fork::Parent(child) = fork::fork().unwrap() else {
        let acquire = std::pin::pin!(held.session().acquire(NAME));
        let result = acquire.poll(&mut Context::from_waker(Waker::noop())).map_err(|error| error.to_string());
        let _ = write!(writer, "{} {result:?}", held.is_held());
        std::process::exit(0);
    };
    drop(writer);
    let mut report = String::new();
    reader.read_to_string(&mut report).unwrap();
    fork::waitpid(child).unwrap();
    let error = "acquiring /ls/demo/job: a client cannot be used after fork; reconnect in the child process";
    assert_eq!(report, format!("false Ready(Err({error:?}))"));
    held.release().await.unwrap();
}

#[tokio::test]
async fn failed_discovery_reports_every_endpoint() {
    let listeners = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let endpoints = listeners.each_ref().map(|listener| listener.local_addr().unwrap().to_string());
    let result =
        admin::cluster_at(&endpoints, None, Duration::from_millis(50), &crate::Credentials::default()).await;
    let Err(Error::Unavailable { last_error, .. }) = result else { panic!("{result:?}") };
    assert!(endpoints.iter().all(|endpoint| last_error.contains(endpoint)), "{last_error}");
}

#[tokio::test]
async fn wait_times_out_when_members_are_unresponsive() {
    let server = Server::start().await;
    let client = server.client().await;
    let _opens_a_session = client.lock(OTHER).acquire().await.unwrap();
    server.with(|cell| cell.faults.is_slow = true);
    let started = Instant::now();
    let error = client.lock(NAME).wait(Duration::from_millis(300)).acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
    assert!(started.elapsed() < latency_limit(Duration::from_millis(900)), "{:?}", started.elapsed());
}

/// The process may exit right after dropping the last handle.
#[test]
fn dropping_the_last_handle_flushes_releases() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let server = runtime.block_on(Server::start());
    for _ in 0..20 {
        let client = blocking::Client::connect(&*server.address).unwrap();
        let guard = client.lock(NAME).acquire().unwrap();
        assert!(guard.fence().is_ok());
        drop((guard, client));
        // The release is already in the socket buffer, so it no longer depends on the client thread.
        let started = Instant::now();
        runtime.block_on(server.wait_until("the lock is free", |cell| cell.claims(NAME) == 0));
        assert!(started.elapsed() < latency_limit(Duration::from_millis(500)));
    }
}

#[tokio::test]
async fn lazy_client_reports_an_outage_and_can_be_closed() {
    assert!(Client::connect_lazy("no port").is_err());
    let config = Config { call_timeout: Duration::from_millis(50), ..Config::from("127.0.0.1:1") };
    let client = Client::connect_lazy(config).unwrap();
    assert_eq!(client.get(NAME).await.unwrap_err().kind(), ErrorKind::Unavailable);
    let lock = client.lock(NAME);
    let mut watch = client.watch(NAME);
    let all = async { tokio::join!(lock.acquire(), watch.next(), client.close()) };
    let closed = timeout(TTL, all).await.unwrap();
    assert!(matches!(closed, (Err(Error::Closed { .. }), Err(Error::Closed { .. }), ())), "{closed:?}");
}

#[tokio::test]
async fn lazy_client_reports_the_cause_when_the_wait_expires() {
    let lock = Client::connect_lazy("127.0.0.1:1").unwrap().lock(NAME).wait(Duration::from_millis(100));
    for _ in 0..50 {
        if lock.acquire().await.unwrap_err().to_string().contains("Connection refused") {
            return;
        }
    }
    panic!("the cause was never reported");
}

#[tokio::test]
async fn run_reports_a_session_end_that_only_the_release_reveals() {
    let server = Server::start().await;
    let run = server.client().await.lock(NAME).run(async |handle| {
        let session = handle.session()?.id;
        server.with(|cell| cell.faults.omits_events = true);
        server.with(|cell| cell.end_session(session));
        Ok::<_, Error>(())
    });
    assert_eq!(run.await.unwrap_err().kind(), ErrorKind::Lost);
}

#[tokio::test]
async fn unconfirmed_session_makes_an_acquire_unavailable() {
    let server = Server::start().await;
    let config = Config { call_timeout: Duration::from_millis(300), ..Config::from(&server.address) };
    let client = Client::connect_lazy(config).unwrap();
    timeout(TTL, async { while client.get(NAME).await.is_err() {} }).await.unwrap();
    server.with(|cell| cell.faults.is_slow = true);
    let error = client.lock(NAME).try_acquire().await.unwrap_err();
    assert!(error.to_string().starts_with(&format!("acquiring {NAME}: cluster unavailable")), "{error}");
}
