//! Creates clusters, following `docs/ops/setup.md`. All nodes share one configuration file.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU8, Ordering};

use lockstep_client::Credentials;
use lockstep_client::admin::provision;
use lockstep_wire::provision::Assignment;
use lockstep_wire::{ClusterId, Rows};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::cli::{Cli, Output, await_stderr, await_stdout, expect_exit};
use crate::cluster::free_port;
use crate::process::Process;
use crate::support::http::http_get;
use crate::{WAIT_TIMEOUT, block_on, directory, wait_until};

/// Nodes that are named after their loopback addresses, and use the same ports.
struct Pods {
    processes: [Option<Process>; 4],
    directory: TempDir,
    subnet: u8,
    /// The client, peer and HTTP ports.
    ports: [u16; 3],
    /// The credentials of client commands.
    flags: Vec<String>,
}

impl Pods {
    /// Writes the configuration. `settings` may refer to the test's directory as `ROOT`.
    fn new(members: usize, settings: &str) -> Pods {
        static NEXT: AtomicU8 = AtomicU8::new(100);
        let subnet = NEXT.fetch_add(4, Ordering::Relaxed);
        let ports = [(); 3].map(|()| free_port().port());
        let pods =
            Pods { processes: Default::default(), directory: directory(), subnet, ports, flags: Vec::new() };
        let names = (0..members).map(|at| pods.name(at)).collect::<Vec<_>>();
        let [client, peer, http] = ports;
        let text = format!(
            "data = 'ROOT/{{name}}'\nlisten.http = '{{name}}:{http}'\n{settings}\n\
             [cluster]\nmembers = {names:?}\ncells = 2\nshards = 2\nsegment_mib = 1\n\
             client = '{{name}}:{client}'\npeer = '{{name}}:{peer}'\n"
        );
        pods.offline().write("config", &text.replace("ROOT", pods.directory.path().to_str().unwrap()));
        pods
    }

    fn address(&self, at: usize, port: usize) -> SocketAddr {
        (Ipv4Addr::new(127, 0, 0, self.subnet + u8::try_from(at).unwrap()), self.ports[port]).into()
    }

    fn name(&self, at: usize) -> String {
        self.address(at, 0).ip().to_string()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Starts or restarts a node.
    fn start(&mut self, at: usize) {
        self.processes[at] = None;
        self.processes[at] =
            Some(self.offline().spawn(&format!("serve --config config --name {}", self.name(at))));
    }

    fn lose_volume(&mut self, at: usize) {
        self.processes[at] = None;
        std::fs::remove_dir_all(self.path(&self.name(at))).unwrap();
    }

    fn is_empty(&self, at: usize) -> bool {
        std::fs::read_dir(self.path(&self.name(at))).unwrap().next().is_none()
    }

    /// Waits for a logged command that starts with `prefix`, and returns it without `lockstep`.
    #[track_caller]
    fn logged_command(&self, at: usize, prefix: &str) -> String {
        let start = format!("run `lockstep {prefix}");
        wait_until(prefix, WAIT_TIMEOUT, || {
            let log = self.processes[at].as_ref().unwrap().stderr();
            Some(format!("{prefix}{}", log.split_once(&start)?.1.split_once('`')?.0))
        })
    }

    /// Runs commands that need no connection.
    fn offline(&self) -> Cli {
        Cli::new(self.directory.path())
    }

    /// Runs client commands, by default against node `at`.
    fn cli(&self, at: usize) -> Cli {
        let flags = [&self.flags[..], &["--timeout=18s".to_owned()]].concat();
        self.offline().at(&[self.address(at, 0)]).with_flags(&flags)
    }

    /// Returns the epoch of a new token.
    fn epoch(&self) -> u64 {
        self.cli(0).ok("lock /ls/a/job -- printenv LOCKSTEP_TOKEN").trim().parse::<u64>().unwrap() >> 48
    }

    #[track_caller]
    fn await_voters(&self, expected: &[u64]) {
        self.cli(0).eventually("health", 0, "");
        assert_eq!([0, 1].map(|cell| self.cli(0).voters(cell)), [expected; 2]);
    }

    /// Waits until a node's readiness probe contains `text`.
    #[track_caller]
    fn await_advice(&self, at: usize, text: &str) {
        await_stderr(self.processes[at].as_ref().unwrap(), "the data directory is empty");
        wait_until(text, WAIT_TIMEOUT, || http_get(self.address(at, 2), "/readyz").1.find(text));
    }
}

#[track_caller]
fn await_ok(address: SocketAddr, path: &str) {
    wait_until(path, WAIT_TIMEOUT, || (http_get(address, path).0 == 200).then_some(()));
}

fn cluster_id(output: &Output) -> String {
    output.stdout.rsplit_once("cluster ").unwrap().1[..32].to_owned()
}

#[test]
fn cluster_starts_only_after_init_and_never_after_losing_all_volumes() {
    let mut pods = Pods::new(3, "");
    (0..2).for_each(|at| pods.start(at));
    let init = pods.logged_command(1, "init");
    assert_eq!(http_get(pods.address(1, 2), "/livez").0, 200);
    assert_eq!(http_get(pods.address(1, 2), "/metrics").0, 200);
    let (code, body) = http_get(pods.address(1, 2), "/readyz");
    assert!(code == 503 && body.contains("waiting for `lockstep init`"), "{body}");
    pods.cli(1).eventually("health --timeout 3s", 2, "unavailable: waiting for init");
    pods.offline().ok(&format!("serve --check --config config --name {}", pods.name(1)));
    pods.cli(1).eventually("init --timeout 500ms", 69, &pods.address(2, 0).to_string());
    assert!(pods.is_empty(0) && pods.is_empty(1));

    let runs = [(); 2].map(|()| pods.cli(0).spawn(&init));
    pods.start(2);
    let [first, second] = runs.map(|run| cluster_id(&expect_exit(run, 0, "")));
    assert_eq!(first, second);
    pods.cli(2).ok("lock /ls/a/job -- true");
    pods.cli(0).expect("init", 0, &format!("cluster {first} is already initialized"));

    for log in pods.processes.iter().flatten().map(Process::stderr) {
        assert!(!log.contains("quorum loss"), "{log}");
    }

    // One surviving volume is enough to prevent a second cluster.
    (0..2).for_each(|at| pods.lose_volume(at));
    (0..2).for_each(|at| pods.start(at));
    pods.await_advice(0, "no leader now. If a majority has lost its data, follow \"Recover from quorum loss");
    pods.await_advice(1, "no leader now");
    for at in [0, 2] {
        pods.cli(at).expect("init", 70, "leave cells 0 and 1 without a majority");
    }
    let top = wait_until("a member answers `top` in time", 3 * WAIT_TIMEOUT, || {
        Some(pods.cli(2).run("top --timeout 8s")).filter(|top| top.contains("Recover from quorum loss"))
    });
    assert_eq!(format!("{top:?}").matches("Recover from quorum loss").count(), 1, "{top:?}");
    pods.cli(2).eventually("health --timeout 3s", 2, "node 1 has an empty data directory");
    pods.lose_volume(2);
    pods.start(2);
    pods.logged_command(2, "init");
    pods.cli(0).eventually("lock /ls/a/job --timeout 1s -- true", 69, "waiting for `lockstep init`");
    assert!((0..3).all(|at| pods.is_empty(at)));
    let waiting = pods.processes[2].take().unwrap();
    waiting.signal(Signal::TERM);
    expect_exit(waiting, 0, "");
    pods.start(2);
    pods.cli(0).expect("init", 70, &format!("of cluster {first} has dialed this node"));
    assert_ne!(cluster_id(&pods.cli(0).expect("init --ignore-peers", 0, "initialized cluster")), first);
}

#[test]
fn proxy_is_ready_before_init_only_on_request_and_if_it_reaches_a_node() {
    let mut pods = Pods::new(1, "");
    let address = free_port();
    let proxy = pods.offline().spawn(&format!("proxy --listen {address} --endpoints {}", pods.address(0, 0)));
    await_stdout(&proxy, "proxy: ");
    assert_eq!(http_get(address, "/readyz?allow-uninitialized").0, 503);
    pods.start(0);
    await_ok(address, "/readyz?allow-uninitialized");
    assert_eq!(http_get(address, "/readyz").0, 503);
    pods.cli(0).expect("init", 0, "initialized cluster");
    await_ok(address, "/readyz");
}

#[test]
fn interrupted_restore_is_discarded_but_no_other_data() {
    let mut pods = Pods::new(1, "");
    let offline = pods.offline();
    let name = pods.name(0);
    pods.start(0);
    let cluster = cluster_id(&pods.cli(0).expect("init", 0, "initialized cluster"));
    let origin = format!("cluster {cluster}, 2 cells\n");
    pods.cli(0).expect("snapshot save backup", 0, &origin);
    offline.prints("snapshot inspect backup", &origin);

    pods.lose_volume(0);
    let restore = format!("restore --config config --name {name} --grace 0s backup");
    offline.expect(&restore, 2, "");
    offline.ok(&format!("{restore} --epoch 1"));
    offline.write(&format!("{name}/restoring"), "");
    pods.start(0);
    pods.logged_command(0, "init");
    assert!(pods.is_empty(0));

    offline.ok(&format!("{restore} --epoch 2"));
    assert_eq!(pods.epoch(), 2);
    pods.processes[0] = None;
    offline.write(&format!("{name}/restoring"), "");
    offline.fails(&format!("serve --config config --name {name}"), 70, "data that no restore wrote");
    std::fs::remove_file(pods.path(&format!("{name}/restoring"))).unwrap();
    pods.start(0);
    assert_eq!(pods.epoch(), 2);
}

#[test]
fn init_refuses_to_finish_a_restore() {
    let mut pods = Pods::new(2, "");
    let offline = pods.offline();
    (0..2).for_each(|at| pods.start(at));
    let cluster = cluster_id(&pods.cli(0).expect("init", 0, "initialized cluster"));
    pods.cli(0).ok("snapshot save backup");
    (0..2).for_each(|at| pods.lose_volume(at));
    pods.start(0);
    let restore = |name: &str| format!("restore --config config --name {name} --epoch 4 --grace 0s backup");
    offline.fails(&restore("stranger"), 70, "not in `cluster.members`");
    offline.prints(&restore(&pods.name(1)), &format!("cluster {cluster} restored"));
    pods.lose_volume(1);
    pods.start(1);
    pods.await_advice(1, "run it again on the same host");
    pods.cli(0).eventually("health --timeout 3s", 2, "run it again on the same host");
    for command in ["init", "init --ignore-backups"] {
        pods.cli(1).expect(command, 70, "was restored from a backup");
    }
    assert!(pods.is_empty(1));

    offline.ok(&restore(&pods.name(1)));
    assert_eq!(pods.epoch(), 4);
}

#[test]
fn every_cell_accepts_a_path_filter() {
    let mut pods = Pods::new(1, "");
    pods.start(0);
    pods.cli(0).expect("init", 0, "initialized cluster");
    pods.cli(0).expect("blocked /ls/a", 0, "no clients are waiting");
    wait_until("both cells reply to the dashboard", WAIT_TIMEOUT, || {
        let (code, body) = http_get(pods.address(0, 2), "/api/overview?path=/ls/a");
        (code == 200 && !body.contains("\"error\"")).then_some(())
    });
}

#[test]
fn interrupted_init_resumes_with_the_same_id() {
    let mut pods = Pods::new(2, "");
    (0..2).for_each(|at| pods.start(at));
    pods.logged_command(0, "init");
    let address = pods.address(0, 0).to_string();
    let cluster = ClusterId([7; 16]);
    let send = |assignment| block_on(provision(&address, assignment, WAIT_TIMEOUT, &Credentials::default()));
    let empty = send(None).unwrap().unwrap();
    let assignment = Assignment {
        nonce: empty.nonce,
        cluster,
        node: empty.node,
        contacts: Rows::Slice(&[]),
        hosted: lockstep_wire::CellSet::all(2),
        ignores_backups: false,
        ignores_peers: true,
    };
    send(Some(Assignment { nonce: !empty.nonce, ..assignment })).unwrap_err();
    send(Some(assignment)).unwrap();
    pods.cli(1).expect("init", 0, &format!("initialized cluster {cluster}"));
}

#[test]
fn lost_volumes_are_replaced_and_a_node_is_added_with_the_logged_commands() {
    let mut pods = Pods::new(3, "");
    (0..3).for_each(|at| pods.start(at));
    pods.cli(0).expect("init", 0, "initialized cluster");
    // In the end, no id in the configuration is a member.
    for (at, old, voters) in [(0, 1, [2, 3, 4]), (1, 2, [3, 4, 5]), (2, 3, [4, 5, 6])] {
        let other = (at + 1) % 3;
        let address = pods.address(at, 0);
        pods.lose_volume(at);
        pods.start(at);
        let replace = pods.logged_command(at, &format!("members replace {old} {address}"));
        if old == 1 {
            pods.cli(at).expect("init", 0, "already initialized");
            pods.cli(other).expect(&format!("members add {address}"), 70, "members replace 1");
            let output =
                pods.cli(other).expect(&format!("members replace 2 {address}"), 70, "nothing was changed");
            assert!(output.contains("members replace 1"), "{output:?}");
            pods.cli(other).eventually("health --timeout 3s", 1, "members replace 1");
            assert!(pods.is_empty(at));
        }
        pods.cli(other).expect(&replace, 0, &format!("node {} replaced node {old}\n", voters[2]));
        pods.await_voters(&voters);
    }
    pods.start(3);
    pods.cli(0).expect(&pods.logged_command(3, "members add"), 0, "node 7 added as a learner");
    let http = pods.address(3, 2);
    await_ok(http, "/readyz?require-cells");
    let (code, body) = http_get(http, "/readyz?require-voter");
    assert!(code == 503 && body.contains("does not vote in cell 1"), "{body}");
    pods.cli(0).expect("members promote 7", 0, "node 7 is a voter");
    await_ok(http, "/readyz?require-voter");
    pods.processes = Default::default();
    (0..4).for_each(|at| pods.start(at));
    pods.await_voters(&[4, 5, 6, 7]);
    pods.cli(3).ok("lock /ls/a/job -- true");
}

#[test]
fn secured_nodes_accept_only_an_administrator() {
    let tls = "tls = { ca = 'ROOT/ca.crt', cert = 'ROOT/node.crt', key = 'ROOT/node.key' }";
    let mut pods = Pods::new(2, &format!("admins = ['cert:ops']\n{tls}"));
    let hosts = [0, 1, 2].map(|at| pods.name(at)).join(",");
    for command in ["ca prod", "client ops", "client shop", &format!("node node --host {hosts}")] {
        pods.offline().ok(&format!("cert {command} --dir ."));
    }
    let flags = |name| {
        vec!["--tls-ca=ca.crt".to_owned(), format!("--tls-cert={name}.crt"), format!("--tls-key={name}.key")]
    };
    (0..3).for_each(|at| pods.start(at));
    pods.flags = flags("shop");
    pods.cli(0).expect("init", 77, "`admins`");
    pods.flags = flags("ops");
    pods.cli(0).expect("init", 0, "initialized cluster");
    pods.cli(0).expect(&pods.logged_command(2, "members add"), 0, "node 3 added as a learner");
}

/// Starts node 0 of three on the data of a cluster that had only that node.
fn start_after_trial() -> Pods {
    let mut pods = Pods::new(3, "");
    let config = pods.offline().read("config");
    let others = format!(", {:?}, {:?}", pods.name(1), pods.name(2));
    pods.offline().write("config", &config.replace(&others, ""));
    pods.start(0);
    pods.cli(0).expect("init --ignore-peers", 0, "initialized cluster");
    pods.cli(0).expect("init", 0, "already initialized");
    pods.offline().write("config", &config);
    pods.start(0);
    pods.cli(0).eventually("health", 0, "healthy");
    pods
}

#[test]
fn init_refuses_the_data_of_a_one_node_trial_until_it_is_removed() {
    let mut pods = start_after_trial();
    let all = pods.offline().at(&[0, 1, 2].map(|at| pods.address(at, 0)));
    all.fails("init --timeout 1s", 69, &pods.address(1, 0).to_string());
    (1..3).for_each(|at| pods.start(at));
    let refusal = format!("{} has the data of a one-node cluster", pods.address(0, 0));
    all.fails("init", 70, &refusal);
    pods.cli(2).fails("init", 70, &refusal);
    // The node's configuration is not visible from outside.
    pods.cli(0).fails("init", 0, "the cluster has only one node");
    assert!(pods.is_empty(1) && pods.is_empty(2));

    pods.processes = Default::default();
    pods.lose_volume(0);
    (0..3).for_each(|at| pods.start(at));
    all.prints("init --timeout 18s", "initialized cluster");
    pods.await_voters(&[1, 2, 3]);
}

#[test]
fn init_passes_once_a_one_node_cluster_has_had_other_members() {
    let mut pods = start_after_trial();
    (1..3).for_each(|at| pods.start(at));
    let all = pods.offline().at(&[0, 1, 2].map(|at| pods.address(at, 0)));
    all.fails("init", 70, "lockstep members add");
    pods.cli(0).ok(&format!("members add {}", pods.address(1, 0)));
    pods.cli(0).ok("members promote 2");
    all.prints("init", "already initialized");
    pods.cli(0).ok("members remove 2");
    all.prints("init", "already initialized");
}
