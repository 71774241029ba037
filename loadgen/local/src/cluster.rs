//! A cluster of `lockstep serve` processes.
//!
//! Ports are chosen outside the ephemeral range, so that a restarted node finds its ports free.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use lockstep_tls::ClientTls;
use lockstep_wire::{CellId, ReplicaRole};
use tempfile::TempDir;

use crate::connection::{Connection, NodeStatus};
use crate::process::{Layout, Process, SINGLE_CELL, format, try_format};
use crate::{WAIT_TIMEOUT, cleanup, directory, program, wait_until};

/// Default WAL segment size in tests. Small, so that segments get recycled.
pub const SEGMENT_MIB: u64 = 1;

/// The paths and addresses of a node.
#[derive(Clone, Debug)]
pub struct NodeSpec {
    /// Node id, starting at 1.
    pub id: u16,
    /// Data directory.
    pub data: PathBuf,
    /// Configuration file.
    pub config: PathBuf,
    /// Client listen address.
    pub client: SocketAddr,
    /// Peer listen address.
    pub peer: SocketAddr,
}

impl NodeSpec {
    /// Places a node's files in its cluster's `directory`.
    pub fn new(directory: &Path, id: u16, client: SocketAddr, peer: SocketAddr) -> NodeSpec {
        let data = directory.join(format!("data-{id}"));
        NodeSpec { id, data, config: directory.join(format!("node-{id}.toml")), client, peer }
    }
}

/// A local cluster. Dropping it kills the nodes and removes its directory.
#[derive(Debug)]
pub struct Cluster {
    /// The process of each running node. Declared first, so that the nodes are killed before the directory is
    /// removed.
    pub processes: Vec<Option<Process>>,
    /// Contains all data directories and configuration files.
    pub directory: TempDir,
    /// The cluster's id.
    pub id: String,
    /// Cell and shard counts.
    pub layout: Layout,
    /// All nodes, running or not.
    pub nodes: Vec<NodeSpec>,
    /// The `admin` client, after [`Cluster::enable_tls`].
    pub tls: Option<ClientTls>,
}

impl Cluster {
    /// Formats `nodes` nodes on loopback without starting them. `extra_config` is inserted into each
    /// configuration file before the TOML tables.
    pub fn format(nodes: u16, layout: Layout, extra_config: &str) -> Cluster {
        let addresses: Vec<_> = (0..nodes).map(|_| (free_port(), free_port())).collect();
        Cluster::format_at(directory(), &addresses, layout, SEGMENT_MIB, extra_config)
    }

    /// Formats one node per `(client, peer)` address pair without starting them.
    pub fn format_at(
        directory: TempDir,
        addresses: &[(SocketAddr, SocketAddr)],
        layout: Layout,
        segment_mib: u64,
        extra_config: &str,
    ) -> Cluster {
        Cluster::try_format_at(directory, addresses, layout, segment_mib, extra_config)
            .expect("failed to format the nodes")
    }

    /// Fallible version of [`Cluster::format_at`].
    ///
    /// # Errors
    /// Fails if a data directory or a configuration file cannot be written.
    pub fn try_format_at(
        directory: TempDir,
        addresses: &[(SocketAddr, SocketAddr)],
        layout: Layout,
        segment_mib: u64,
        extra_config: &str,
    ) -> io::Result<Cluster> {
        cleanup::register_directory(directory.path().to_owned());
        let nodes: Vec<NodeSpec> = (1..)
            .zip(addresses)
            .map(|(id, (client, peer))| NodeSpec::new(directory.path(), id, *client, *peer))
            .collect();
        let mut id: Option<String> = None;
        for node in &nodes {
            let cluster_id = try_format(&node.data, node.id, id.as_deref(), layout, segment_mib)?;
            id.get_or_insert(cluster_id);
            std::fs::write(&node.config, config(node, &nodes, extra_config))?;
        }
        let processes = nodes.iter().map(|_| None).collect();
        let id = id.expect("a cluster has nodes");
        Ok(Cluster { directory, id, layout, nodes, processes, tls: None })
    }

    /// Formats and starts a cluster, and waits until every cell has a leader.
    #[track_caller]
    pub fn start(nodes: u16) -> Cluster {
        let mut cluster = Cluster::format(nodes, SINGLE_CELL, "");
        cluster.start_all();
        cluster.leader(CellId(0));
        cluster
    }

    /// Starts an additional node that waits to join, as after an interrupted `members add`. Returns its
    /// index.
    pub fn add_node(&mut self, extra_config: &str) -> usize {
        self.add_node_at(free_port(), free_port(), extra_config)
    }

    /// Like [`Cluster::add_node`], at the given addresses.
    pub fn add_node_at(&mut self, client: SocketAddr, peer: SocketAddr, extra_config: &str) -> usize {
        let id = self.nodes.last().expect("a cluster has nodes").id + 1;
        let node = NodeSpec::new(self.directory.path(), id, client, peer);
        format(&node.data, id, Some(&self.id), self.layout, SEGMENT_MIB);
        mark_joining(&node, &self.nodes);
        std::fs::write(&node.config, config(&node, std::slice::from_ref(&node), extra_config))
            .expect("failed to write the config");
        self.nodes.push(node);
        self.processes.push(None);
        self.start_node(self.nodes.len() - 1);
        self.nodes.len() - 1
    }

    /// Starts every node that is not running.
    pub fn start_all(&mut self) {
        for index in 0..self.nodes.len() {
            if self.processes[index].is_none() {
                self.start_node(index);
            }
        }
    }

    /// Starts a node.
    pub fn start_node(&mut self, index: usize) {
        let config = self.nodes[index].config.display().to_string();
        self.processes[index] = Some(Process::start(["serve", "--config", &config]));
    }

    /// Starts a node that also supports the test feature level, as the next release would. This needs a build
    /// with debug assertions.
    pub fn start_next_version(&mut self, index: usize) {
        let mut command = Command::new(program());
        command.env("LOCKSTEP_TEST_LEVEL", "1").args(["serve", "--config"]).arg(&self.nodes[index].config);
        self.processes[index] = Some(Process::spawn(command));
    }

    /// Starts a node under `ulimit <limit>`.
    pub fn start_limited(&mut self, index: usize, limit: &str) {
        let mut command = Command::new("sh");
        command.args(["-c", &format!("ulimit {limit} && exec \"$@\""), "sh"]);
        command.arg(program()).args(["serve", "--config"]).arg(&self.nodes[index].config);
        self.processes[index] = Some(Process::spawn(command));
    }

    /// Kills a node with SIGKILL and returns its stderr.
    pub fn kill(&mut self, index: usize) -> String {
        let mut process = self.processes[index].take().expect("node is not running");
        process.kill();
        process.stderr()
    }

    /// Kills all nodes and deletes their data directories.
    pub fn wipe(&mut self) {
        for (process, node) in self.processes.iter_mut().zip(&self.nodes) {
            *process = None;
            std::fs::remove_dir_all(&node.data).expect("failed to delete the data directory");
        }
    }

    /// Returns the process of a running node.
    pub fn process(&mut self, index: usize) -> &mut Process {
        self.processes[index].as_mut().expect("node is not running")
    }

    /// Returns the client addresses of all nodes.
    pub fn endpoints(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.client).collect()
    }

    /// Returns a node's view of a cell, or `None` if the node is unreachable or does not host it.
    pub fn node_status(&self, index: usize, cell: CellId) -> Option<NodeStatus> {
        self.processes[index].as_ref()?;
        Connection::open_with(self.nodes[index].client, cell, self.tls.as_ref()).ok()?.status().ok()
    }

    /// Returns the indexes of a cell's members, running or not, as the member at `index` knows them. Empty if
    /// that node is unreachable or does not host the cell.
    pub fn members(&self, index: usize, cell: CellId) -> Vec<usize> {
        let connection = Connection::open_with(self.nodes[index].client, cell, self.tls.as_ref());
        let members = connection.map(|connection| connection.members).unwrap_or_default();
        (0..self.nodes.len())
            .filter(|index| members.contains(&self.nodes[*index].client.to_string()))
            .collect()
    }

    /// Returns the leader with the highest term among `nodes`.
    pub fn leader_among(&self, nodes: &[usize], cell: CellId) -> Option<usize> {
        let all =
            nodes.iter().filter_map(|index| self.node_status(*index, cell).map(|status| (*index, status)));
        let leaders = all.filter(|(_, status)| status.role == ReplicaRole::Leader);
        leaders.max_by_key(|(_, status)| status.term).map(|(index, _)| index)
    }

    /// Waits for a leader and returns its index.
    #[track_caller]
    pub fn leader(&self, cell: CellId) -> usize {
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        wait_until("a leader", WAIT_TIMEOUT, || self.leader_among(&all, cell))
    }

    /// Waits until a node has stored and applied everything that the other nodes have committed so far.
    #[track_caller]
    pub fn await_caught_up(&self, index: usize, cell: CellId) {
        let others: Vec<usize> = (0..self.nodes.len()).filter(|other| *other != index).collect();
        let committed =
            others.iter().filter_map(|other| self.node_status(*other, cell)).map(|status| status.committed);
        let committed = committed.max().expect("no other node is reachable");
        wait_until("the restarted node has caught up", WAIT_TIMEOUT, || {
            self.node_status(index, cell).filter(|status| status.applied.min(status.durable) >= committed)
        });
    }

    /// Waits until all running nodes have stored and applied the same entries, then asserts that their digests
    /// match.
    #[track_caller]
    pub fn assert_converged(&self, cell: CellId) {
        let running = (0..self.nodes.len()).filter(|index| self.processes[*index].is_some());
        let running: Vec<usize> = running.collect();
        let states = wait_until("all nodes have the same applied index", WAIT_TIMEOUT, || {
            let status: Option<Vec<_>> = running
                .iter()
                .map(|index| self.node_status(*index, cell).filter(|status| status.durable >= status.applied))
                .map(|status| status.map(|status| (status.applied, status.digest)))
                .collect();
            let status = status?;
            status.iter().all(|(applied, _)| *applied == status[0].0).then_some(status)
        });
        assert!(states.iter().all(|state| *state == states[0]), "the digests differ: {states:x?}");
    }

    /// Waits for a node to exit. Returns its exit status and stderr.
    #[track_caller]
    pub fn wait(&mut self, index: usize, timeout: Duration) -> (std::process::ExitStatus, String) {
        let mut process = self.processes[index].take().expect("node is not running");
        let status = process.wait(timeout).expect("node did not exit in time");
        (status, process.stderr())
    }
}

/// Renders a node's configuration file. `nodes` are the initial members, in id order.
pub fn config(node: &NodeSpec, nodes: &[NodeSpec], extra_config: &str) -> String {
    let members = nodes.iter().map(|NodeSpec { id, client, peer, .. }| {
        format!("  {{ name = 'n{id}', client = '{client}', peer = '{peer}' }},\n")
    });
    let members: String = members.collect();
    // Applies if the node formats its directory itself, as in a restore.
    let mut extra_config = extra_config.to_owned();
    if !extra_config.contains("segment_mib") {
        extra_config.insert_str(0, &format!("cluster.segment_mib = {SEGMENT_MIB}\n"));
    }
    format!(
        "data = {:?}\nname = 'n{}'\ncluster.members = [\n{members}]\n{extra_config}\n",
        node.data, node.id
    )
}

/// Records in a formatted directory that its node joins `contacts`, as `lockstep members add` would.
pub fn mark_joining(node: &NodeSpec, contacts: &[NodeSpec]) {
    let contacts = contacts.iter().map(|NodeSpec { id, client, peer, .. }| {
        format!("{{ id = {id}, client = '{client}', peer = '{peer}' }},")
    });
    let text = format!("name = 'n{0}'\nnode = {0}\nnodes = [{1}]\n", node.id, contacts.collect::<String>());
    std::fs::write(node.data.join("join.toml"), text).expect("failed to write the contacts");
}

/// Returns a loopback address with an unused port.
#[track_caller]
pub fn free_port() -> SocketAddr {
    const FIRST: u16 = 12_000;
    const COUNT: u16 = 18_000;
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // Concurrent test processes start at different offsets.
    let offset = u16::try_from(std::process::id() % 600).expect("offset fits in u16") * 30;
    wait_until("a free port", WAIT_TIMEOUT, || {
        let index = NEXT.fetch_add(1, Ordering::Relaxed);
        let port = FIRST + offset.wrapping_add(index) % COUNT;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        TcpListener::bind(address).ok().map(|_| address)
    })
}
