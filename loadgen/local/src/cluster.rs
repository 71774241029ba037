//! Several `lockstep serve` processes that make one cluster.
//!
//! Invariant: ports lie outside of the range from which the kernel takes those of outgoing connections, so that a node that
//! comes back finds its own free.

use std::fmt::Write as _;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use lockstep_wire::CellId;
use tempfile::TempDir;

use crate::connection::{Connection, Known};
use crate::process::{Layout, ONE, Process, format, try_format};
use crate::{PATIENCE, directory, interruption, program, until};

/// The size of a segment unless a test wants another one: small, so that logs go around.
pub const SEGMENT_MIB: u64 = 1;

/// Where a node is, and what it is told.
#[derive(Clone, Debug)]
pub struct Place {
    /// Its number, from 1 on.
    pub id: u16,
    /// Its data directory.
    pub data: PathBuf,
    /// Its configuration file.
    pub config: PathBuf,
    /// Where it serves clients.
    pub client: SocketAddr,
    /// Where it serves members.
    pub peer: SocketAddr,
}

/// A cluster; its directory goes with it.
#[derive(Debug)]
pub struct Cluster {
    /// The process of each node that runs. First, so that nobody writes into the directory any more when it goes.
    pub processes: Vec<Option<Process>>,
    /// Where everything of it lies.
    pub directory: TempDir,
    /// The cluster's id.
    pub id: String,
    /// Its cells and shards.
    pub layout: Layout,
    /// Every node.
    pub places: Vec<Place>,
}

impl Cluster {
    /// Formats `nodes` nodes on loopback; nothing runs yet. `more` is added to each configuration, before its tables.
    pub fn format(nodes: u16, layout: Layout, more: &str) -> Cluster {
        let addresses: Vec<_> = (0..nodes).map(|_| (free_port(), free_port())).collect();
        Cluster::format_at(directory(), &addresses, layout, SEGMENT_MIB, more)
    }

    /// Formats a node in the directory for each pair of addresses, those for clients and for members; nothing runs yet.
    pub fn format_at(
        directory: TempDir,
        addresses: &[(SocketAddr, SocketAddr)],
        layout: Layout,
        segment_mib: u64,
        more: &str,
    ) -> Cluster {
        Cluster::try_format_at(directory, addresses, layout, segment_mib, more)
            .expect("the nodes can be formatted")
    }

    /// Like [`Cluster::format_at`], for a program that explains a failure to its user.
    ///
    /// # Errors
    /// When the disk does not take the nodes' files.
    pub fn try_format_at(
        directory: TempDir,
        addresses: &[(SocketAddr, SocketAddr)],
        layout: Layout,
        segment_mib: u64,
        more: &str,
    ) -> io::Result<Cluster> {
        interruption::will_remove(directory.path().to_owned());
        let places: Vec<Place> = (1..)
            .zip(addresses)
            .map(|(id, (client, peer))| Place {
                id,
                data: directory.path().join(format!("data-{id}")),
                config: directory.path().join(format!("node-{id}.toml")),
                client: *client,
                peer: *peer,
            })
            .collect();
        let mut id: Option<String> = None;
        for place in &places {
            let drawn = try_format(&place.data, place.id, id.as_deref(), layout, segment_mib)?;
            id.get_or_insert(drawn);
            std::fs::write(&place.config, config(place, &places, more))?;
        }
        let processes = places.iter().map(|_| None).collect();
        let id = id.expect("a cluster has nodes");
        Ok(Cluster { directory, id, layout, places, processes })
    }

    /// Formats and starts a cluster, and waits until every cell has a leader.
    #[track_caller]
    pub fn start(nodes: u16) -> Cluster {
        let mut cluster = Cluster::format(nodes, ONE, "");
        cluster.start_all();
        cluster.leader(CellId(0));
        cluster
    }

    /// Formats one more node and starts it as one that waits to be added.
    pub fn add_place(&mut self, more: &str) -> usize {
        self.add_place_at(free_port(), free_port(), more)
    }

    /// Likewise, at these addresses; whoever had them before is gone.
    pub fn add_place_at(&mut self, client: SocketAddr, peer: SocketAddr, more: &str) -> usize {
        let id = self.places.last().expect("a cluster has nodes").id + 1;
        let place = Place {
            id,
            data: self.directory.path().join(format!("data-{id}")),
            config: self.directory.path().join(format!("node-{id}.toml")),
            client,
            peer,
        };
        format(&place.data, id, Some(&self.id), self.layout, SEGMENT_MIB);
        let others = self.places.iter().filter(|other| other.client != client).cloned();
        let listed: Vec<Place> = others.chain([place.clone()]).collect();
        std::fs::write(&place.config, config(&place, &listed, &format!("join = true\n{more}")))
            .expect("a file can be written");
        self.places.push(place);
        self.processes.push(None);
        self.start_node(self.places.len() - 1);
        self.places.len() - 1
    }

    /// Starts every node that does not run.
    pub fn start_all(&mut self) {
        for at in 0..self.places.len() {
            if self.processes[at].is_none() {
                self.start_node(at);
            }
        }
    }

    /// Starts a node.
    pub fn start_node(&mut self, at: usize) {
        let config = self.places[at].config.display().to_string();
        self.processes[at] = Some(Process::start(["serve", "--config", &config]));
    }

    /// Starts a node from a shell that sets a limit first, as `ulimit` says it.
    pub fn start_limited(&mut self, at: usize, limit: &str) {
        let mut command = Command::new("sh");
        command.args(["-c", &format!("ulimit {limit} && exec \"$@\""), "sh"]);
        command.arg(program()).args(["serve", "--config"]).arg(&self.places[at].config);
        self.processes[at] = Some(Process::spawn(command));
    }

    /// Ends a node as a loss of power would, and gives what it had said on stderr.
    pub fn kill(&mut self, at: usize) -> String {
        let mut process = self.processes[at].take().expect("the node runs");
        process.kill();
        process.complained()
    }

    /// The process of a node that runs.
    pub fn process(&mut self, at: usize) -> &mut Process {
        self.processes[at].as_mut().expect("the node runs")
    }

    /// Where clients connect.
    pub fn endpoints(&self) -> Vec<SocketAddr> {
        self.places.iter().map(|place| place.client).collect()
    }

    /// What a node says of a cell; none when it does not answer.
    pub fn known(&self, at: usize, cell: CellId) -> Option<Known> {
        self.processes[at].as_ref()?;
        Connection::open(self.places[at].client, cell).ok()?.status().ok()
    }

    /// The node that leads, looked for among those that are named.
    pub fn leader_among(&self, nodes: &[usize], cell: CellId) -> Option<usize> {
        let all = nodes.iter().filter_map(|at| self.known(*at, cell).map(|known| (*at, known)));
        let leaders = all.filter(|(_, known)| known.role == "leader");
        leaders.max_by_key(|(_, known)| known.term).map(|(at, _)| at)
    }

    /// The node that leads, once there is one.
    #[track_caller]
    pub fn leader(&self, cell: CellId) -> usize {
        let all: Vec<usize> = (0..self.places.len()).collect();
        until("a leader", PATIENCE, || self.leader_among(&all, cell))
    }

    /// Waits until a node that came back has what the leader had committed when it did.
    #[track_caller]
    pub fn await_caught_up(&self, at: usize, cell: CellId) {
        let others: Vec<usize> = (0..self.places.len()).filter(|other| *other != at).collect();
        let committed =
            others.iter().filter_map(|other| self.known(*other, cell)).map(|known| known.committed);
        let committed = committed.max().expect("another node answers");
        until("a node that came back has caught up", PATIENCE, || {
            self.known(at, cell).filter(|known| known.applied >= committed)
        });
    }

    /// Waits until every node has applied the same entries, and holds their digests against each other.
    #[track_caller]
    pub fn agree(&self, cell: CellId) {
        let running = (0..self.places.len()).filter(|at| self.processes[*at].is_some());
        let running: Vec<usize> = running.collect();
        let states = until("every node has applied the same", PATIENCE, || {
            let known: Option<Vec<_>> = running
                .iter()
                .map(|at| self.known(*at, cell).map(|known| (known.applied, known.digest)))
                .collect();
            let known = known?;
            known.iter().all(|(applied, _)| *applied == known[0].0).then_some(known)
        });
        assert!(states.iter().all(|state| *state == states[0]), "the digests differ: {states:x?}");
    }

    /// Waits for the end of a node that was told to stop, and says whether it ended well.
    #[track_caller]
    pub fn wait(&mut self, at: usize, patience: Duration) -> (std::process::ExitStatus, String) {
        let mut process = self.processes[at].take().expect("the node runs");
        let status = process.wait(patience).expect("the node ends");
        (status, process.complained())
    }
}

/// The configuration of a node.
pub fn config(place: &Place, places: &[Place], more: &str) -> String {
    let mut text = format!("data = {:?}\nnode = {}\n{more}\n", place.data, place.id);
    for Place { id, client, peer, .. } in places {
        write!(text, "[[nodes]]\nid = {id}\nclient = \"{client}\"\npeer = \"{peer}\"\n")
            .expect("a string takes everything");
    }
    text
}

/// A port of this machine that nobody has.
#[track_caller]
pub fn free_port() -> SocketAddr {
    const FIRST: u16 = 12_000;
    const COUNT: u16 = 18_000;
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // Two runs at once begin at different places.
    let own = u16::try_from(std::process::id() % 600).expect("less than 600") * 30;
    until("a free port", PATIENCE, || {
        let at = NEXT.fetch_add(1, Ordering::Relaxed);
        let port = FIRST + own.wrapping_add(at) % COUNT;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        TcpListener::bind(address).ok().map(|_| address)
    })
}
