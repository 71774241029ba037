//! Clusters of several node groups. All nodes start empty, and share one configuration.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU8, Ordering};

use lockstep_wire::{CellId, namespace_in_cell};
use tempfile::TempDir;

use super::cli::{Cli, expect_exit};
use super::cluster::free_port;
use super::process::Process;
use super::{WAIT_TIMEOUT, directory, wait_until};

/// Nodes that are named after their loopback addresses, and use the same ports.
///
/// An initial member's number is its id. A later node gets the next id for which `id % cells` is one of its
/// cells.
pub(crate) struct Fleet {
    /// By node number, from 1. Declared first, so that the nodes are killed before the directory is removed.
    processes: Vec<Option<Process>>,
    directory: TempDir,
    subnet: u8,
    /// The client, peer and HTTP ports.
    ports: [u16; 3],
    cells: u16,
    /// The credentials of client commands.
    pub(crate) flags: Vec<String>,
    /// The environment of nodes and commands.
    pub(crate) variables: Vec<(&'static str, String)>,
}

impl Fleet {
    /// Starts a cluster of one group, and waits until every cell has a leader.
    #[track_caller]
    pub(crate) fn start(nodes: u8, cells: u16) -> Fleet {
        let mut fleet = Fleet::configure(nodes, cells, "");
        fleet.init(nodes);
        fleet
    }

    /// Writes the configuration. `settings` may refer to the test's directory as `ROOT`.
    pub(crate) fn configure(nodes: u8, cells: u16, settings: &str) -> Fleet {
        static NEXT: AtomicU8 = AtomicU8::new(1);
        let subnet = NEXT.fetch_add(1, Ordering::Relaxed);
        let ports = [(); 3].map(|()| free_port().port());
        let fleet = Fleet {
            processes: Vec::new(),
            directory: directory(),
            subnet,
            ports,
            cells,
            flags: Vec::new(),
            variables: Vec::new(),
        };
        let names: Vec<String> = (1..=nodes).map(|node| fleet.name(node)).collect();
        let [client, peer, http] = ports;
        let text = format!(
            "data = 'ROOT/{{name}}'\nlisten.http = '{{name}}:{http}'\n{settings}\n\
             [cluster]\nmembers = {names:?}\ncells = {cells}\nshards = 1\nsegment_mib = 1\n\
             client = '{{name}}:{client}'\npeer = '{{name}}:{peer}'\n"
        );
        fleet.offline().write("config", &text.replace("ROOT", fleet.directory.path().to_str().unwrap()));
        fleet
    }

    /// Starts the initial members and creates the cluster, without the wait for peers.
    #[track_caller]
    pub(crate) fn init(&mut self, nodes: u8) {
        self.start_nodes(&Vec::from_iter(1..=nodes));
        self.cli(1).expect("init --ignore-peers --timeout 35s", 0, "initialized cluster");
    }

    /// Starts or restarts nodes. One without data waits to be added.
    pub(crate) fn start_nodes(&mut self, nodes: &[u8]) {
        for node in nodes {
            self.kill(*node);
            let process = self.offline().spawn(&format!("serve --config config --name {}", self.name(*node)));
            self.processes[usize::from(*node)] = Some(process);
        }
    }

    /// Starts the empty nodes `to`, and moves `cells` to them through node `via`. Returns the command's
    /// stdout.
    #[track_caller]
    pub(crate) fn move_cells(&mut self, via: u8, cells: &str, to: &[u8]) -> String {
        self.start_nodes(to);
        let mut command = self.cli(via).spawn(&self.move_line(cells, to));
        // A move has up to nine steps per cell, and each queries every member several times.
        command.wait(9 * WAIT_TIMEOUT).expect("the move ends");
        let output = expect_exit(command, 0, "");
        assert!(output.stdout.contains("moved to"), "{output:?}");
        output.stdout
    }

    /// Returns the command line of a move.
    pub(crate) fn move_line(&self, cells: &str, to: &[u8]) -> String {
        let targets: Vec<String> = to.iter().map(|node| self.client(*node).to_string()).collect();
        format!("cells move {cells} --to {}", targets.join(","))
    }

    /// Starts a command, and returns it once it has announced `steps` membership changes or has exited.
    #[track_caller]
    pub(crate) fn run_until_step(&self, via: u8, line: &str, steps: usize) -> Process {
        let mut command = self.cli(via).spawn(line);
        wait_until("the command reaches the step", 2 * WAIT_TIMEOUT, || {
            (command.stderr().matches("lockstep: cell ").count() >= steps || !command.is_running())
                .then_some(())
        });
        command
    }

    /// Checks that the members of a cell are exactly `nodes`, and that all of them vote.
    #[track_caller]
    pub(crate) fn assert_members(&self, cell: u16, nodes: &[u8]) {
        let json = self.cli(nodes[0]).eventually(&format!("members --cell {cell} --json"), 0, "").json();
        let members = json["cells"][0]["members"].as_array().expect("a list");
        let is_voter = |node: &u8| {
            members
                .iter()
                .any(|member| member["client"] == self.client(*node).to_string() && member["voter"] == true)
        };
        assert!(members.len() == nodes.len() && nodes.iter().all(is_voter), "{nodes:?}: {json}");
    }

    /// Kills a node if it is running.
    pub(crate) fn kill(&mut self, node: u8) {
        let index = usize::from(node);
        self.processes.resize_with(self.processes.len().max(index + 1), || None);
        self.processes[index] = None;
    }

    /// Kills a node and deletes its data directory.
    pub(crate) fn wipe(&mut self, node: u8) {
        self.kill(node);
        std::fs::remove_dir_all(self.data(node)).unwrap();
    }

    pub(crate) fn process(&self, node: u8) -> &Process {
        self.processes[usize::from(node)].as_ref().expect("the node is running")
    }

    pub(crate) fn name(&self, node: u8) -> String {
        self.client(node).ip().to_string()
    }

    pub(crate) fn client(&self, node: u8) -> SocketAddr {
        (Ipv4Addr::new(127, 0, self.subnet, node), self.ports[0]).into()
    }

    pub(crate) fn http(&self, node: u8) -> SocketAddr {
        (self.client(node).ip(), self.ports[2]).into()
    }

    pub(crate) fn data(&self, node: u8) -> PathBuf {
        self.directory.path().join(self.name(node))
    }

    /// Returns a namespace whose initial cell is `cell`.
    pub(crate) fn namespace(&self, cell: u16) -> String {
        namespace_in_cell("n", CellId(cell), self.cells)
    }

    /// Runs commands that need no connection.
    pub(crate) fn offline(&self) -> Cli {
        self.variables
            .iter()
            .fold(Cli::new(self.directory.path()), |cli, (name, value)| cli.with_env(name, value))
    }

    /// Runs client commands that know only one node.
    pub(crate) fn cli(&self, node: u8) -> Cli {
        self.offline().at(&[self.client(node)]).with_flags(&self.flags)
    }
}
