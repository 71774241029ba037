//! The I/O baseline: five nodes that do a cell's network and disk I/O, without consensus or locks (see
//! `docs/reference/performance.md`).
//!
//! The leader writes each request, forwards it to the followers, and replies once it is durable on three of
//! five disks. Threads, sockets, checksummed frames, record sizes and batching match a real cell. Each node
//! has one ring and at most one `O_DIRECT` + `RWF_DSYNC` write in flight, into zero-filled space. The files
//! cannot be replayed.

mod disk;
mod follower;
mod leader;

use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, anyhow};
use lockstep_io::net::{self, SocketOptions};
use lockstep_io::{Ring, RingConfig, Token};

/// Number of nodes.
pub const NODES: usize = 5;
/// Number of disks that must confirm a write. The leader's need not be one of them.
const MAJORITY: usize = NODES / 2 + 1;
/// Same ring and receive buffer sizes as a shard.
const RING: RingConfig = RingConfig { submission_entries: 1_024, completion_entries: 8_192 };
const CLIENT_BUFFERS: (u16, u32) = (256, 16 * 1024);
const PEER_BUFFERS: (u16, u32) = (64, 64 * 1024);
/// Maximum time between checks of the stop flag.
const POLL_TIMEOUT: Duration = Duration::from_millis(50);

/// Tokens for operations that belong to no connection.
const ACCEPT: Token = Token(u64::MAX);
const WRITE: Token = Token(u64::MAX - 1);

/// Arguments for running one node as a separate process.
#[derive(Debug, clap::Args)]
pub struct NodeArguments {
    /// Data file; overwritten if it exists.
    file: PathBuf,
    /// Follower addresses; makes this node the leader.
    #[arg(long)]
    follower: Vec<SocketAddr>,
}

/// Prints the listen address on stdout, then runs one node until it is killed.
///
/// # Errors
///
/// Fails on any socket, disk or io_uring error.
pub fn run_node(arguments: &NodeArguments) -> anyhow::Result<()> {
    let (listener, address) = listen()?;
    let file = disk::prepare(&arguments.file)?;
    println!("{address}");
    let ring = Ring::new(RING).context("failed to set up io_uring")?;
    let stop = AtomicBool::new(false);
    match arguments.follower.as_slice() {
        [] => follower::run(&ring, &stop, file, listener),
        followers => leader::run(&ring, &stop, file, listener, address, followers),
    }
}

/// A baseline with one process per node. The processes are killed on drop.
#[derive(Debug)]
pub struct Processes {
    /// The leader's client address.
    pub address: SocketAddr,
    nodes: Vec<Child>,
}

impl Processes {
    /// Starts the nodes with their files in `data`. The `node` subcommand of `program` must call
    /// [`run_node`].
    ///
    /// # Errors
    ///
    /// Fails if a node cannot be spawned or does not print its address.
    pub fn start(program: &Path, data: &Path) -> anyhow::Result<Processes> {
        let mut processes =
            Processes { address: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), nodes: Vec::new() };
        let mut followers = Vec::new();
        for number in (0..NODES).rev() {
            let mut command = Command::new(program);
            command.arg("node").arg(data.join(format!("baseline-{number}"))).stdout(Stdio::piped());
            if number == 0 {
                command.args(
                    followers.iter().flat_map(|at: &SocketAddr| ["--follower".to_owned(), at.to_string()]),
                );
            }
            let mut node = command.spawn().context("failed to spawn a baseline node")?;
            let stdout = node.stdout.take().expect("stdout is piped");
            processes.nodes.push(node);
            let mut line = String::new();
            BufReader::new(stdout).read_line(&mut line)?;
            processes.address = line
                .trim()
                .parse()
                .with_context(|| format!("node {number} printed an invalid address: {line:?}"))?;
            followers.push(processes.address);
        }
        Ok(processes)
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            // A node that already exited has printed its own error.
            let _ = node.kill();
            let _ = node.wait();
        }
    }
}

/// A baseline with one thread per node.
#[derive(Debug)]
pub struct Baseline {
    /// The leader's client address.
    pub address: SocketAddr,
    stop: Arc<AtomicBool>,
    nodes: Vec<JoinHandle<anyhow::Result<()>>>,
}

impl Baseline {
    /// Starts the nodes with zero-filled files in the existing directory `data`.
    ///
    /// # Errors
    ///
    /// Fails if a listener, file or thread cannot be created.
    pub fn start(data: &Path) -> anyhow::Result<Baseline> {
        let stop = Arc::new(AtomicBool::new(false));
        let (client, address) = listen()?;
        let mut nodes = Vec::new();
        let mut followers = Vec::new();
        for number in 1..NODES {
            let (listener, address) = listen()?;
            followers.push(address);
            let file = disk::prepare(&data.join(format!("baseline-{number}")))?;
            let stop = Arc::clone(&stop);
            nodes.push(spawn(number, stop, move |ring, stop| follower::run(ring, stop, file, listener))?);
        }
        let file = disk::prepare(&data.join("baseline-0"))?;
        let leader_stop = Arc::clone(&stop);
        nodes.push(spawn(0, leader_stop, move |ring, stop| {
            leader::run(ring, stop, file, client, address, &followers)
        })?);
        Ok(Baseline { address, stop, nodes })
    }

    /// Stops all nodes.
    ///
    /// # Errors
    ///
    /// Returns the first error of any node.
    pub fn stop(self) -> anyhow::Result<()> {
        self.stop.store(true, Ordering::Release);
        let mut outcome = Ok(());
        for node in self.nodes {
            let result = node.join().unwrap_or_else(|_| Err(anyhow!("a baseline node panicked")));
            outcome = outcome.and(result);
        }
        outcome
    }
}

fn listen() -> anyhow::Result<(OwnedFd, SocketAddr)> {
    let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let listener = net::listen(any_port, 1_024, &SocketOptions::default()).context("cannot listen")?;
    let address = net::local_address(&listener)?;
    Ok((listener, address))
}

fn spawn(
    number: usize,
    stop: Arc<AtomicBool>,
    body: impl FnOnce(&Ring, &AtomicBool) -> anyhow::Result<()> + Send + 'static,
) -> anyhow::Result<JoinHandle<anyhow::Result<()>>> {
    let thread = std::thread::Builder::new().name(format!("baseline-{number}")).spawn(move || {
        let ring = Ring::new(RING).context("failed to set up io_uring")?;
        body(&ring, &stop).with_context(|| format!("baseline node {number}"))
    });
    thread.context("failed to spawn a node thread")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::{Load, drive};
    use crate::setup::find_leader;

    #[test]
    fn baseline_serves_the_benchmark_client() {
        lockstep_local::skip_unless!(lockstep_io::probe::io_uring(4 << 20));
        let data = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).expect("a directory");
        let baseline = Baseline::start(data.path()).expect("baseline starts");
        let leader = find_leader(&[baseline.address], Duration::from_secs(5)).expect("baseline is serving");
        let load = Load {
            connections: 3,
            depth: 2,
            warm_up: Duration::from_millis(10),
            measured: Duration::from_millis(200),
        };
        let measurement = drive(leader, &load).expect("all requests succeed");
        baseline.stop().expect("no node failed");
        assert!(measurement.writes > 0 && measurement.acquire.len() <= measurement.writes);
    }
}
