//! etcd: one lease per client, and the lock recipe of etcd's `concurrency` package.
//!
//! An uncontended acquire is one transaction. Contended acquires use the server-side lock service. Clients
//! connect to the leader, because forwarding through a follower is expensive, especially for keep-alives.
//!
//! Members get only their names, directories, addresses, certificates and timing. Without TLS, these are
//! flags that etcd 3.4 to 3.7 share.

use std::collections::{HashMap, VecDeque};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, ensure};
use etcd_client::{
    Client as Api, Compare, CompareOp, GetOptions, LockOptions, PutOptions, SortOrder, SortTarget, Txn,
    TxnOp, TxnOpResponse,
};
use lockstep_local::cluster::free_port;
use lockstep_local::process::Process;
use tempfile::TempDir;
use tokio::sync::{mpsc, oneshot};

use super::{System, directory, wait_until_ready};
use crate::failover::Replicated;
use crate::library;
use crate::load::{self, KeepAliveTimer};
use crate::workload::{TTL, Work, Workload};

/// TTL of the placeholder lease that opens a keep-alive stream. It must outlast any measurement.
const CONNECTION_TTL_SECONDS: i64 = 86_400;
const STREAM_ENDED: &str = "keep-alive stream closed";
/// The default of etcd's `--election-timeout`.
pub(crate) const ELECTION_MS_DEFAULT: u64 = 1_000;
/// The ratio between etcd's default election timeout and heartbeat interval.
const HEARTBEATS_PER_ELECTION: u64 = 10;
const RETRY_DELAY: Duration = Duration::from_millis(2);

#[derive(Clone, Copy)]
pub(crate) struct Tls<'t> {
    /// The result of [`issue_certificates`].
    pub(crate) certs: &'t Path,
    /// Plaintext between the members favors etcd, whose followers forward every keep-alive to the leader.
    pub(crate) includes_peers: bool,
}

pub(crate) struct Etcd {
    /// Declared first, so that the processes stop before the directory is removed.
    pub(crate) members: Vec<Process>,
    /// The plaintext client URL of each member.
    urls: Vec<String>,
    /// Their client URLs with mutual TLS. Empty without certificates.
    pub(crate) tls_urls: Vec<String>,
    certs: Option<PathBuf>,
    /// The index of the first leader.
    pub(crate) leader: usize,
    heartbeat_ms: u64,
    _directory: TempDir,
}

impl Etcd {
    pub(crate) async fn start(
        program: &Path,
        parent_dir: &Path,
        count: usize,
        election_ms: u64,
    ) -> anyhow::Result<Etcd> {
        Etcd::start_with(program, parent_dir, count, election_ms, None).await
    }

    /// With `tls`, the members require mutual TLS on a second client port.
    pub(crate) async fn start_with(
        program: &Path,
        parent_dir: &Path,
        count: usize,
        election_ms: u64,
        tls: Option<Tls<'_>>,
    ) -> anyhow::Result<Etcd> {
        let directory = directory(parent_dir, System::Etcd)?;
        let new_urls = |scheme| Vec::from_iter((0..count).map(|_| format!("{scheme}://{}", free_port())));
        let urls = new_urls("http");
        let tls_urls = if tls.is_some() { new_urls("https") } else { Vec::new() };
        let peers = new_urls(if tls.is_some_and(|tls| tls.includes_peers) { "https" } else { "http" });
        let names = Vec::from_iter((1..=count).map(|number| format!("member-{number}")));
        let cluster: Vec<String> =
            names.iter().zip(&peers).map(|(name, peer)| format!("{name}={peer}")).collect();
        let cluster = cluster.join(",");
        let heartbeat_ms = election_ms / HEARTBEATS_PER_ELECTION;
        let start = |index: usize| {
            let name = &names[index];
            let peer = &peers[index];
            let mut client = urls[index].clone();
            let mut command = Command::new(program);
            // Ignore the user's own etcd configuration.
            for (variable, _) in std::env::vars_os() {
                let is_other = variable.to_str().is_some_and(|name| name.starts_with("ETCD_"));
                if is_other && variable != "ETCD_UNSUPPORTED_ARCH" {
                    command.env_remove(variable);
                }
            }
            command.args(["--name", name]).arg("--data-dir").arg(directory.path().join(name));
            if let Some(tls) = tls {
                client = format!("{client},{}", tls_urls[index]);
                require_tls(&mut command, tls);
            }
            command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
            command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
            command.args(["--initial-cluster", &cluster, "--initial-cluster-state", "new"]);
            command.arg(format!("--election-timeout={election_ms}"));
            command.arg(format!("--heartbeat-interval={heartbeat_ms}"));
            Process::spawn(command)
        };
        let mut members: Vec<Process> = (0..count).map(start).collect();
        let leader = wait_until_ready(System::Etcd, &mut members, async || leader_of(&urls).await).await?;
        let certs = tls.map(|tls| tls.certs.to_owned());
        Ok(Etcd { members, urls, tls_urls, certs, leader, heartbeat_ms, _directory: directory })
    }
}

/// Returns a new directory in `data` with the certificates `ca`, `member` and `client`. `lockstep` issues
/// them, so that both systems verify the same kind.
pub(crate) fn issue_certificates(lockstep: &Path, data: &Path) -> anyhow::Result<TempDir> {
    let directory = directory(data, System::Etcd)?;
    for words in ["ca local", "node member --host 127.0.0.1", "client client"] {
        let mut command = Command::new(lockstep);
        let output =
            command.arg("cert").args(words.split(' ')).arg("--dir").arg(directory.path()).output()?;
        ensure!(
            output.status.success(),
            "cannot issue a certificate: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Ok(directory)
}

fn require_tls(command: &mut Command, tls: Tls<'_>) {
    for prefix in ["--"].into_iter().chain(tls.includes_peers.then_some("--peer-")) {
        command.arg(format!("{prefix}client-cert-auth"));
        command.arg(format!("{prefix}trusted-ca-file")).arg(tls.certs.join("ca.crt"));
        command.arg(format!("{prefix}cert-file")).arg(tls.certs.join("member.crt"));
        command.arg(format!("{prefix}key-file")).arg(tls.certs.join("member.key"));
    }
    // Without a separate HTTP port, etcd serves gRPC over TLS through Go's slower HTTP server, and warns
    // about it.
    command.arg(format!("--listen-client-http-urls=https://{}", free_port()));
}

/// Returns the leader's index once every member knows a leader.
async fn leader_of(urls: &[String]) -> Option<usize> {
    let mut found = None;
    for (index, url) in urls.iter().enumerate() {
        let status = Api::connect([url], None).await.ok()?.status().await.ok()?;
        if status.leader() == 0 {
            return None;
        }
        if status.header()?.member_id() == status.leader() {
            found = Some(index);
        }
    }
    found
}

impl Replicated for Etcd {
    async fn leader(&self) -> anyhow::Result<&Process> {
        Ok(&self.members[leader_of(&self.urls).await.context("etcd lost its leader before the fault")?])
    }

    async fn open_client(&self) -> anyhow::Result<impl AsyncFnMut() -> anyhow::Result<()>> {
        let attempt_timeout = Duration::from_millis(self.heartbeat_ms);
        let mut endpoints = Endpoints { members: VecDeque::new(), attempt_timeout };
        for url in &self.urls {
            let mut api = Api::connect([url], None).await?;
            // The connection is lazy, and must not be opened during the gap.
            api.status().await?;
            endpoints.members.push_back(api);
        }
        endpoints.members.rotate_left(self.leader);
        // The lease outlasts the round, so it needs no keep-alives.
        let lease = endpoints.members[0].lease_grant(i64::try_from(TTL.as_secs())?, None).await?.id();
        let lock = Workload::One.lock(0);
        Ok(async move || {
            let own = endpoints.retry(async |api| acquire_uncontended(api, &lock, lease).await).await;
            endpoints.retry(async |api| Ok(api.delete(own.as_str(), None).await?)).await;
            Ok(())
        })
    }
}

/// A connection to every member, with the one in use first.
///
/// `etcd_client`'s own balancer would keep sending a share of the requests to a silent member.
struct Endpoints {
    members: VecDeque<Api>,
    /// A follower forwards requests to a dead leader without reporting an error, so a long timeout would hide
    /// how soon the cluster recovers.
    attempt_timeout: Duration,
}

impl Endpoints {
    /// Repeats an idempotent request until it succeeds, and moves to the next member after each failure. The
    /// caller must limit the total time.
    async fn retry<T>(&mut self, request: impl AsyncFn(&mut Api) -> anyhow::Result<T>) -> T {
        loop {
            if let Ok(Ok(response)) =
                tokio::time::timeout(self.attempt_timeout, request(&mut self.members[0])).await
            {
                return response;
            }
            self.members.rotate_left(1);
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

impl library::Target for Etcd {
    fn endpoint(&self) -> String {
        let urls = if self.certs.is_some() { &self.tls_urls } else { &self.urls };
        urls[self.leader].clone()
    }

    fn certs(&self) -> Option<PathBuf> {
        self.certs.clone()
    }
}

impl load::Servers for Etcd {
    type Connection = Connection;

    fn processes(&self) -> Vec<u32> {
        self.members.iter().map(Process::id).collect()
    }

    async fn connect(&self) -> anyhow::Result<Connection> {
        let mut api = Api::connect([&self.urls[self.leader]], None).await?;
        let keep_alives = KeepAliveStream::start(&mut api).await?;
        Ok(Connection { api, keep_alives })
    }
}

#[derive(Clone)]
pub(crate) struct Connection {
    api: Api,
    keep_alives: KeepAliveStream,
}

impl load::Connection for Connection {
    type Client = Client;

    async fn open(&self, workload: Workload, lock: String) -> anyhow::Result<Client> {
        let mut api = self.api.clone();
        let keep_alives = self.keep_alives.clone();
        let lease = api.lease_grant(i64::try_from(TTL.as_secs())?, None).await?.id();
        if workload.work() != Work::KeepAlives {
            let keep_alives = keep_alives.clone();
            // Runs until the runtime shuts down or the lease expires.
            tokio::spawn(async move {
                while keep_alives.renew(lease).await.is_ok() {
                    tokio::time::sleep(TTL / 3).await;
                }
            });
        }
        let is_uncontended = workload.work() == Work::Pairs;
        Ok(Client { api, lease, lock, is_uncontended, keep_alives, timer: KeepAliveTimer::new() })
    }
}

/// Pending keep-alives by lease id. The response is the TTL, or 0 if the lease expired.
type Waiting = Arc<Mutex<HashMap<i64, oneshot::Sender<i64>>>>;

/// One stream shared by all leases of a connection, as in etcd's official client.
#[derive(Clone)]
struct KeepAliveStream {
    leases: mpsc::UnboundedSender<i64>,
    waiting: Waiting,
}

impl KeepAliveStream {
    async fn start(api: &mut Api) -> anyhow::Result<KeepAliveStream> {
        // `etcd_client` needs a lease to open the stream.
        let first = api.lease_grant(CONNECTION_TTL_SECONDS, None).await?.id();
        let (mut keeper, mut responses) = api.lease_keep_alive(first).await?;
        let (leases, mut due) = mpsc::unbounded_channel();
        let waiting = Waiting::default();
        tokio::spawn(async move {
            while let Some(lease) = due.recv().await {
                keeper.id = lease;
                if keeper.keep_alive().await.is_err() {
                    break;
                }
            }
        });
        let pending = Arc::clone(&waiting);
        tokio::spawn(async move {
            while let Ok(Some(response)) = responses.message().await {
                if let Some(waiting) = lock(&pending).remove(&response.id()) {
                    // The client may have been dropped.
                    let _ = waiting.send(response.ttl());
                }
            }
            lock(&pending).clear();
        });
        Ok(KeepAliveStream { leases, waiting })
    }

    async fn renew(&self, lease: i64) -> anyhow::Result<()> {
        let (response, ttl) = oneshot::channel();
        lock(&self.waiting).insert(lease, response);
        self.leases.send(lease).context(STREAM_ENDED)?;
        ensure!(ttl.await.context(STREAM_ENDED)? > 0, "the lease has expired");
        Ok(())
    }
}

fn lock(waiting: &Waiting) -> MutexGuard<'_, HashMap<i64, oneshot::Sender<i64>>> {
    waiting.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) struct Client {
    api: Api,
    lease: i64,
    lock: String,
    is_uncontended: bool,
    keep_alives: KeepAliveStream,
    /// Used only by the keep-alive workload.
    timer: KeepAliveTimer,
}

/// Creates the lease's key and reads the head of the wait queue in one transaction. Returns the key.
async fn acquire_uncontended(api: &mut Api, lock: &str, lease: i64) -> anyhow::Result<String> {
    let prefix = format!("{lock}/");
    let own = format!("{prefix}{lease:x}");
    let oldest = GetOptions::new().with_prefix().with_sort(SortTarget::Create, SortOrder::Ascend);
    let first = TxnOp::get(prefix, Some(oldest.with_limit(1)));
    let enter = TxnOp::put(own.as_str(), "", Some(PutOptions::new().with_lease(lease)));
    let is_new = Compare::create_revision(own.as_str(), CompareOp::Equal, 0);
    let transaction = Txn::new().when([is_new]).and_then([enter, first.clone()]).or_else([first]);
    let responses = api.txn(transaction).await?.op_responses();
    let is_first = matches!(responses.last(), Some(TxnOpResponse::Get(queue))
        if queue.kvs().first().is_some_and(|first| first.key() == own.as_bytes()));
    ensure!(is_first, "{lock} is not free");
    Ok(own)
}

impl load::Client for Client {
    async fn acquire_and_release(&mut self) -> anyhow::Result<()> {
        if self.is_uncontended {
            let own = acquire_uncontended(&mut self.api, &self.lock, self.lease).await?;
            self.api.delete(own, None).await?;
        } else {
            let options = LockOptions::new().with_lease(self.lease);
            let held = self.api.lock(self.lock.as_str(), Some(options)).await?;
            self.api.unlock(held.key()).await?;
        }
        Ok(())
    }

    async fn keep_alive(&mut self) -> anyhow::Result<()> {
        self.timer.wait().await;
        self.keep_alives.renew(self.lease).await
    }
}
