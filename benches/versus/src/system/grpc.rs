//! Lockstep over gRPC: the same nodes behind one `lockstep proxy`, used through generated stubs.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context, bail};
use lockstep_local::process::Process;
use lockstep_proxy::v1::lock_service_client::LockServiceClient;
use lockstep_proxy::v1::{
    AcquireRequest, KeepAliveStreamRequest, KeepAliveStreamResponse, OpenSessionRequest, Outcome,
    ReleaseRequest,
};
use tokio::sync::{mpsc, oneshot};
use tonic::codegen::tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::{Channel, Endpoint};

use super::lockstep::Lockstep;
use crate::failover::Replicated;
use crate::library;
use crate::load::{self, Client as _, Connection as _, KeepAliveTimer, Servers as _};
use crate::workload::{KEEP_ALIVE_INTERVAL, NAMESPACE, TTL, Work, Workload};

const STREAM_ENDED: &str = "the keep-alive stream ended";
/// Longer than any measurement.
const WAIT_MS: u32 = 2 * 3_600_000;

type Api = LockServiceClient<Channel>;

pub(crate) struct Grpc {
    proxy: Process,
    address: SocketAddr,
    nodes: Lockstep,
}

impl Grpc {
    pub(crate) fn start(program: &Path, parent_dir: &Path, nodes: usize) -> anyhow::Result<Grpc> {
        Grpc::in_front_of(Lockstep::start(super::System::Grpc, program, parent_dir, nodes)?)
    }

    /// Starts the proxy, which requires mutual TLS if the nodes do.
    pub(crate) fn in_front_of(nodes: Lockstep) -> anyhow::Result<Grpc> {
        let (proxy, address) = nodes.cluster.start_proxy(&[]).context("starting the proxy")?;
        Ok(Grpc { proxy, address, nodes })
    }
}

impl library::Target for Grpc {
    fn endpoint(&self) -> String {
        self.address.to_string()
    }

    fn certs(&self) -> Option<PathBuf> {
        self.nodes.certs()
    }
}

impl load::Servers for Grpc {
    type Connection = Connection;

    fn processes(&self) -> Vec<u32> {
        [self.nodes.processes(), vec![self.proxy.id()]].concat()
    }

    async fn connect(&self) -> anyhow::Result<Connection> {
        let api = Api::new(Endpoint::from_shared(format!("http://{}", self.address))?.connect().await?);
        let (keep_alives, requests) = mpsc::unbounded_channel();
        let connection = Connection { api, keep_alives, waiting: Arc::default(), sequence: Arc::default() };
        let mut api = connection.api.clone();
        let waiting = Arc::clone(&connection.waiting);
        tokio::spawn(async move {
            if let Ok(mut replies) = api.keep_alive_stream(UnboundedReceiverStream::new(requests)).await {
                while let Ok(Some(reply)) = replies.get_mut().message().await {
                    if let Some(waiter) = lock(&waiting).remove(&reply.sequence) {
                        // The client may have been dropped.
                        let _ = waiter.send(reply);
                    }
                }
            }
            lock(&waiting).clear();
        });
        Ok(connection)
    }
}

impl Replicated for Grpc {
    async fn leader(&self) -> anyhow::Result<&Process> {
        self.nodes.leader().await
    }

    async fn open_client(&self) -> anyhow::Result<impl AsyncFnMut() -> anyhow::Result<()>> {
        let mut client = self.connect().await?.open(Workload::One, Workload::One.lock(0)).await?;
        Ok(async move || client.acquire_and_release().await)
    }
}

/// Pending keep-alives by sequence number.
type Waiting = HashMap<u64, oneshot::Sender<KeepAliveStreamResponse>>;

fn lock(waiting: &Mutex<Waiting>) -> MutexGuard<'_, Waiting> {
    waiting.lock().unwrap_or_else(PoisonError::into_inner)
}

/// As with etcd, all sessions of a connection share one keep-alive stream.
#[derive(Clone)]
pub(crate) struct Connection {
    api: Api,
    keep_alives: mpsc::UnboundedSender<KeepAliveStreamRequest>,
    waiting: Arc<Mutex<Waiting>>,
    sequence: Arc<AtomicU64>,
}

impl Connection {
    async fn renew(&self, session: &str) -> anyhow::Result<()> {
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
        let (waiter, reply) = oneshot::channel();
        lock(&self.waiting).insert(sequence, waiter);
        let request = KeepAliveStreamRequest { session: session.to_owned(), sequence };
        self.keep_alives.send(request).ok().context(STREAM_ENDED)?;
        match reply.await.context(STREAM_ENDED)?.error {
            Some(error) => bail!("{}: {}", error.reason, error.message),
            None => Ok(()),
        }
    }
}

impl load::Connection for Connection {
    type Client = Client;

    async fn open(&self, workload: Workload, lock: String) -> anyhow::Result<Client> {
        let is_idle = workload.work() == Work::KeepAlives;
        let ttl = if is_idle { 3 * KEEP_ALIVE_INTERVAL } else { TTL };
        let request = OpenSessionRequest {
            namespace: NAMESPACE.to_owned(),
            client_id: "versus".to_owned(),
            ttl_ms: ttl.as_millis().try_into()?,
        };
        let session = self.api.clone().open_session(request).await?.into_inner().session;
        if !is_idle {
            let connection = self.clone();
            let session = session.clone();
            // Runs until the runtime shuts down. An expired session fails the client's calls.
            tokio::spawn(async move {
                loop {
                    tokio::time::sleep(TTL / 3).await;
                    let _ = connection.renew(&session).await;
                }
            });
        }
        Ok(Client { connection: self.clone(), session, lock, request_id: 1, timer: KeepAliveTimer::new() })
    }
}

pub(crate) struct Client {
    connection: Connection,
    session: String,
    lock: String,
    /// Advances once an acquire is released, so that a failed call is repeated rather than abandoned.
    request_id: u64,
    /// Used only by the keep-alive workload.
    timer: KeepAliveTimer,
}

impl load::Client for Client {
    async fn acquire_and_release(&mut self) -> anyhow::Result<()> {
        let api = &mut self.connection.api;
        let reply = loop {
            let session = self.session.clone();
            let name = self.lock.clone();
            let request = AcquireRequest {
                session,
                name,
                request_id: self.request_id,
                wait_ms: WAIT_MS,
                ..Default::default()
            };
            let reply = api.acquire(request).await?.into_inner();
            if reply.outcome() != Outcome::Queued {
                break reply;
            }
        };
        let token = reply.grant.context("the lock was not granted")?.token;
        let request =
            ReleaseRequest { session: self.session.clone(), name: self.lock.clone(), token, request_id: 0 };
        // `released` is false if the proxy repeated the release during a failover.
        api.release(request).await?;
        self.request_id += 1;
        Ok(())
    }

    async fn keep_alive(&mut self) -> anyhow::Result<()> {
        self.timer.wait().await;
        self.connection.renew(&self.session).await
    }
}
