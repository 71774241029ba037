//! Tests of the async client against a fake cell over TCP.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;
use lockstep_wire::reply::EndReason;
use lockstep_wire::request::kind;
use lockstep_wire::{ClusterId, NodeId, Status, Term};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use crate::admin::{self, SnapshotDownload};
use crate::api::session::Hold;
use crate::core::{Condition, LossReason};
use crate::fake::{CELL, FakeCell, Port, SNAPSHOT};
use crate::latency::latency_limit;
use crate::{Client, Config, Error, ErrorKind};

mod allocation;
mod documented;
mod election;
mod hold_options;
mod lease;
mod lock;
mod watch;

const NAME: &str = "/ls/demo/job";

#[derive(Default)]
struct Shared {
    cell: FakeCell,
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

/// A fake cell behind a TCP listener.
#[derive(Clone)]
struct Server {
    shared: Arc<Mutex<Shared>>,
    address: String,
}

impl Server {
    async fn start() -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = Server { shared: Arc::default(), address };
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

    fn with<T>(&self, change: impl FnOnce(&mut FakeCell) -> T) -> T {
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

    async fn wait_until(&self, description: &str, mut predicate: impl FnMut(&FakeCell) -> bool) {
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

async fn hold(client: &Client, name: &str) -> Result<Hold, Error> {
    client.session(name).await?.acquire(name).await
}

async fn try_hold(client: &Client, name: &str) -> Result<Hold, Error> {
    client.lock(name).wait(Duration::ZERO).acquire_in(&client.session(name).await?).await
}

#[tokio::test]
async fn hold_is_valid_until_released() {
    let server = Server::start().await;
    let client = server.client().await;
    let guard = hold(&client, NAME).await.unwrap();
    assert!(guard.is_held());
    assert_eq!(guard.token().ok(), server.with(|cell| cell.holder(NAME).map(|claim| claim.token)));
    assert_eq!(guard.fence(), guard.token());
    assert!(guard.remaining() + latency_limit(Duration::from_secs(2)) > Duration::from_secs(10));
    assert!(client.check(NAME, guard.token().unwrap(), None).await.unwrap().is_current);
    assert_eq!(client.get(NAME).await.unwrap().holders.len(), 1);
    assert_eq!(guard.session().info().await.unwrap().claims.len(), 1);
    guard.release().await.unwrap();
    assert_eq!(server.with(|cell| cell.holder(NAME).cloned()), None);
}

#[tokio::test]
async fn dropped_hold_is_released() {
    let server = Server::start().await;
    let client = server.client().await;
    drop(hold(&client, NAME).await.unwrap());
    server.wait_until("the lock is free", |cell| cell.holder(NAME).is_none()).await;
    drop(try_hold(&client, NAME).await.unwrap());
}

#[tokio::test]
async fn dropped_acquire_leaves_no_claim() {
    let server = Server::start().await;
    let client = server.client().await;
    let occupant = server.with(|cell| cell.occupy(NAME));
    let waiting = hold(&client, NAME);
    let waited = tokio::time::timeout(Duration::from_millis(200), waiting).await;
    assert!(waited.is_err(), "the acquire is still queued");
    server.wait_until("only the occupant remains", |cell| cell.locks[NAME].len() == 1).await;
    server.with(|cell| cell.vacate(occupant));
    // Cancel at varying points. Any grant that races with the cancel must be released.
    for us in 0..100 {
        let _ = tokio::time::timeout(Duration::from_micros(us * 10), hold(&client, NAME)).await;
    }
    server.wait_until("the lock is free", |cell| cell.holder(NAME).is_none()).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(server.with(|cell| cell.locks.is_empty()));
}

#[tokio::test]
async fn busy_and_invalid_locks_have_clear_errors() {
    let server = Server::start().await;
    let client = server.client().await;
    let _guard = hold(&client, NAME).await.unwrap();
    let error = try_hold(&client, NAME).await.unwrap_err();
    expect_test::expect!["/ls/demo/job is busy: it has another holder, a waiter or a delay"]
        .assert_eq(&error.to_string());
    let error = hold(&client, "job").await.unwrap_err();
    expect_test::expect![[r#""job": lock name must start with /ls/, as in /ls/demo/job; nothing was sent"#]]
        .assert_eq(&error.to_string());
}

#[tokio::test]
async fn hold_survives_a_reconnect() {
    let server = Server::start().await;
    let client = server.client().await;
    let guard = hold(&client, NAME).await.unwrap();
    server.disconnect_all();
    server
        .wait_until("the session is attached again", |cell| cell.received.contains(&"GetSession".to_owned()))
        .await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(guard.is_held());
    guard.release().await.unwrap();
}

#[tokio::test]
async fn session_end_notifies_its_holds() {
    let server = Server::start().await;
    let client = server.client().await;
    let session = client.open_session(NAME, Duration::from_secs(5)).await.unwrap();
    let guard = session.acquire(NAME).await.unwrap();
    server.with(|cell| cell.end_session(session.id().id, EndReason::Expired, true));
    let reason = tokio::time::timeout(latency_limit(Duration::from_secs(2)), guard.lost()).await.unwrap();
    assert_eq!(reason, LossReason::Ended(EndReason::Expired));
    assert!(!guard.is_held());
    assert_eq!(guard.token().ok(), None);
    assert!(matches!(guard.release().await, Err(Error::SessionEnded { .. })));
    assert!(matches!(session.acquire(NAME).await, Err(Error::SessionEnded { .. })));
    // The client's shared session is unaffected.
    drop(hold(&client, NAME).await.unwrap());
}

#[tokio::test]
async fn hold_is_at_risk_at_the_lease_deadline() {
    let server = Server::start().await;
    let client = server.client().await;
    let session = client.open_session(NAME, Duration::from_secs(1)).await.unwrap();
    let guard = session.acquire(NAME).await.unwrap();
    server.with(|cell| cell.ignores_keep_alives = true);
    server.disconnect_all();
    server.with(|cell| cell.leader_hint = Some(String::new()));
    let deadline = guard.safe_until();
    tokio::time::timeout(latency_limit(Duration::from_secs(3)), guard.at_risk()).await.unwrap();
    assert!(crate::runtime::clock::now() >= deadline);
    assert!(!guard.is_held());
    assert_eq!(session.condition(), Condition::Jeopardy);
    server.with(|cell| {
        cell.ignores_keep_alives = false;
        cell.leader_hint = None;
    });
    let mut conditions = session.conditions();
    let is_safe = conditions.wait_for(|condition| *condition == Condition::Safe);
    tokio::time::timeout(latency_limit(Duration::from_secs(5)), is_safe).await.unwrap().unwrap();
    assert!(guard.is_held());
}

#[tokio::test]
async fn session_closes_with_its_last_handle() {
    let server = Server::start().await;
    let client = server.client().await;
    let session = client.open_session(NAME, Duration::from_secs(5)).await.unwrap();
    let guard = session.acquire(NAME).await.unwrap();
    drop(session);
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(guard.is_held(), "a hold keeps its session open");
    drop(guard);
    server.wait_until("no session is left", |cell| cell.session_ids().is_empty()).await;
}

#[tokio::test]
async fn connect_error_names_the_endpoints() {
    let mut config = Config::new(["127.0.0.1:1"]);
    config.call_timeout = Duration::from_millis(300);
    let error = Client::connect(config).await.unwrap_err();
    expect_test::expect!["connecting to the cluster at 127.0.0.1:1: cell unavailable (127.0.0.1:1: Connection refused (os error 111)); not executed, safe to retry"]
        .assert_eq(&error.to_string());
    let error = Client::connect(Config::new::<String>([])).await.unwrap_err();
    assert!(matches!(error, Error::Invalid { .. }));
}

#[tokio::test]
async fn unresponsive_endpoints_do_not_delay_connect() {
    let server = Server::start().await;
    // Accepts connections but never responds.
    let unresponsive = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let unresponsive = unresponsive.local_addr().map(|address| (unresponsive, address.to_string())).unwrap();
    for _ in 0..6 {
        let mut config = Config::new([&unresponsive.1, &server.address, &unresponsive.1]);
        // Shorter than one attempt timeout.
        config.call_timeout = latency_limit(Duration::from_millis(800));
        let client = Client::connect(config).await.unwrap();
        assert!(client.get(NAME).await.is_ok());
    }
}

#[tokio::test]
async fn member_reports_its_status() {
    let server = Server::start().await;
    let status = admin::status_of(
        &server.address,
        (ClusterId::default(), CELL),
        latency_limit(Duration::from_secs(1)),
        &crate::Credentials::default(),
    )
    .await
    .unwrap();
    assert_eq!(status.role, "leader");
    let endpoints = [server.address.clone()];
    assert_eq!(
        admin::cluster_at(&endpoints, latency_limit(Duration::from_secs(1)), &crate::Credentials::default())
            .await
            .unwrap()
            .cells,
        1
    );
}

#[tokio::test]
async fn leadership_transfer_is_not_retried() {
    let server = Server::start().await;
    let transfer = async || {
        admin::transfer_leader(
            &server.address,
            (ClusterId::default(), CELL),
            Some(NodeId(3)),
            latency_limit(Duration::from_secs(5)),
            &crate::Credentials::default(),
        )
        .await
    };
    assert_eq!(transfer().await, Ok((NodeId(3), Term(2))));
    server.with(|cell| cell.transfer_rejection = Some(Status::NoQuorum));
    let error = transfer().await.unwrap_err();
    assert!(matches!(error, Error::Rejected { status: Status::NoQuorum, .. }), "{error}");
    server.with(|cell| cell.transfer_rejection = Some(Status::OutcomeUnknown));
    assert_eq!(transfer().await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    let received =
        server.with(|cell| cell.received.iter().filter(|received| *received == "TransferLeader 3").count());
    assert_eq!(received, 3, "no reply triggers a retry");
}

#[tokio::test]
async fn snapshot_downloads_in_chunks_until_gone() {
    let server = Server::start().await;
    server.with(|cell| {
        cell.snapshot = vec![vec![7; SNAPSHOT_CHUNK_BYTES_MAX], b"end".to_vec()];
        cell.rejections.push_back((kind::SAVE_SNAPSHOT, Status::Overloaded));
    });
    let download = SnapshotDownload::connect(
        vec![server.address.clone()],
        (ClusterId::default(), CELL),
        &crate::Credentials::default(),
    )
    .unwrap();
    let first = download.begin().await.unwrap().unwrap();
    assert_eq!(
        (first.snapshot, first.is_last, first.bytes.len()),
        (SNAPSHOT, false, SNAPSHOT_CHUNK_BYTES_MAX)
    );
    let next = download.next(first.snapshot, 1).await.unwrap().unwrap();
    assert_eq!((next.is_last, &next.bytes[..]), (true, &b"end"[..]));
    server.with(|cell| cell.snapshot.clear());
    assert_eq!(download.next(first.snapshot, 1).await, Ok(None));
    let received =
        server.with(|cell| cell.received.iter().filter(|received| received.contains("0157")).count());
    assert_eq!(received, 1, "an overload rejection is retried");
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
        admin::cluster_at(&endpoints, Duration::from_millis(50), &crate::Credentials::default()).await;
    let Err(Error::Unavailable { last_error, .. }) = result else { panic!("{result:?}") };
    assert!(endpoints.iter().all(|endpoint| last_error.contains(endpoint)), "{last_error}");
}
