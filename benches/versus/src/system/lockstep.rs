//! Lockstep: `lockstep serve` processes, used through the public client API.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::bail;
use lockstep_client::clock::Time;
use lockstep_client::session::{Condition, Session};
use lockstep_client::{Client as Api, Config};
use lockstep_local::cluster::{Cluster, free_port};
use lockstep_local::process::{Process, layout};
use lockstep_wire::{CellId, cell_of};

use super::{System, directory};
use crate::failover::Replicated;
use crate::library::Target;
use crate::load::{self, Client as _, Connection as _, Servers as _};
use crate::workload::{KEEP_ALIVE_INTERVAL, NAMESPACE, TTL, Work, Workload};

/// The default of `cluster.cells`.
const CELLS: u16 = 8;
/// The nodes share one machine.
const SHARDS: u16 = 1;
/// With the default of 64, five new nodes would still be zero-filling their spare segments after the warm-up.
const SEGMENT_MIB: u64 = 16;
/// A leader that moved during a long measurement would spread its CPU time over two processes.
const CONFIG: &str = "cell_memory_mib = 2048\n[timing]\nrebalance_delay_ms = 0";

/// Time to sleep after a keep-alive. Jitter makes the next one at most 10% early.
const KEEP_ALIVE_GAP_MIN: Duration = KEEP_ALIVE_INTERVAL.saturating_sub(Duration::from_millis(300));
/// Short enough that two keep-alives are never counted as one.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct Lockstep {
    pub(crate) cluster: Cluster,
    prefer_leader: bool,
    /// The member of the next connection. A random one would make a lone client's result depend on luck.
    next_member: AtomicUsize,
}

impl Lockstep {
    /// Starts the nodes and waits until every cell has a leader.
    pub(crate) fn start(
        system: System,
        program: &Path,
        parent_dir: &Path,
        nodes: usize,
    ) -> anyhow::Result<Lockstep> {
        Ok(Lockstep::launch(system, Lockstep::format(program, parent_dir, nodes)?))
    }

    /// Like [`Lockstep::start`], with mutual TLS on all ports. Also issues the certificate `client`.
    pub(crate) fn start_with_tls(
        program: &Path,
        parent_dir: &Path,
        nodes: usize,
    ) -> anyhow::Result<Lockstep> {
        let mut cluster = Lockstep::format(program, parent_dir, nodes)?;
        cluster.enable_tls("");
        cluster.cert("certs", "client client");
        Ok(Lockstep::launch(System::Lockstep, cluster))
    }

    fn format(program: &Path, parent_dir: &Path, nodes: usize) -> anyhow::Result<Cluster> {
        lockstep_local::use_program(program.to_owned());
        let addresses: Vec<_> = (0..nodes).map(|_| (free_port(), free_port())).collect();
        let directory = directory(parent_dir, System::Lockstep)?;
        Ok(Cluster::format_at(directory, &addresses, layout(CELLS, SHARDS), SEGMENT_MIB, CONFIG))
    }

    fn launch(system: System, mut cluster: Cluster) -> Lockstep {
        cluster.start_all();
        for cell in 0..CELLS {
            cluster.leader(CellId(cell));
        }
        let next_member = AtomicUsize::new(cluster.leader(cell_of(NAMESPACE, CELLS)) + 1);
        Lockstep { cluster, prefer_leader: system == System::Direct, next_member }
    }
}

impl Target for Lockstep {
    fn endpoint(&self) -> String {
        let members = self.cluster.endpoints();
        members[self.next_member.fetch_add(1, Ordering::Relaxed) % members.len()].to_string()
    }

    fn certs(&self) -> Option<PathBuf> {
        self.cluster.tls.is_some().then(|| self.cluster.tls_file(""))
    }
}

impl load::Servers for Lockstep {
    type Connection = Connection;

    fn processes(&self) -> Vec<u32> {
        self.cluster.processes.iter().flatten().map(Process::id).collect()
    }

    async fn connect(&self) -> anyhow::Result<Connection> {
        let mut config = Config::new([self.endpoint()]);
        config.prefer_leader = self.prefer_leader;
        Ok(Connection(Api::connect(config).await?))
    }
}

impl Replicated for Lockstep {
    async fn leader(&self) -> anyhow::Result<&Process> {
        let leader = self.cluster.leader(cell_of(NAMESPACE, CELLS));
        Ok(self.cluster.processes[leader].as_ref().expect("the leader is running"))
    }

    async fn open_client(&self) -> anyhow::Result<impl AsyncFnMut() -> anyhow::Result<()>> {
        let mut client = self.connect().await?.open(Workload::One, Workload::One.lock(0)).await?;
        Ok(async move || client.acquire_and_release().await)
    }
}

/// The client opens one connection per cell in use, and all locks are in one cell.
#[derive(Clone)]
pub(crate) struct Connection(Api);

impl load::Connection for Connection {
    type Client = Client;

    async fn open(&self, workload: Workload, lock: String) -> anyhow::Result<Client> {
        let ttl = match workload.work() {
            Work::Pairs | Work::Handoffs => TTL,
            // The client sends three keep-alives per TTL.
            Work::KeepAlives => 3 * KEEP_ALIVE_INTERVAL,
        };
        let session = self.0.open_session(&lock, ttl).await?;
        Ok(Client { _connection: self.clone(), safe_until: session.safe_until(), session, lock })
    }
}

pub(crate) struct Client {
    session: Session,
    lock: String,
    /// The local deadline at the last observed keep-alive.
    safe_until: Time,
    _connection: Connection,
}

impl load::Client for Client {
    async fn acquire_and_release(&mut self) -> anyhow::Result<()> {
        let guard = self.session.acquire(&self.lock).await?;
        guard.release().await?;
        Ok(())
    }

    /// The client sends keep-alives itself, so this waits for the local deadline to advance.
    async fn keep_alive(&mut self) -> anyhow::Result<()> {
        tokio::time::sleep(KEEP_ALIVE_GAP_MIN).await;
        loop {
            if let Condition::Ended(reason) = self.session.condition() {
                bail!("session ended: {reason:?}");
            }
            let safe_until = self.session.safe_until();
            if safe_until != self.safe_until {
                self.safe_until = safe_until;
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
