//! Unattended start, following `docs/ops/unattended.md`. All nodes share one configuration file.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU8, Ordering};

use lockstep_client::Credentials;
use lockstep_client::admin::provision;
use lockstep_wire::provision::Assignment;
use lockstep_wire::{ClusterId, Rows};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::cluster::free_port;
use crate::process::Process;
use crate::support::http::http_get;
use crate::support::tls::run_with;
use crate::{WAIT_TIMEOUT, directory, wait_until};

/// Nodes that are named after their loopback addresses, and use the same ports.
struct Pods {
    processes: [Option<Process>; 4],
    directory: TempDir,
    subnet: u8,
    /// The client, peer and HTTP ports.
    ports: [u16; 3],
    /// The credentials of commands.
    flags: Vec<String>,
}

impl Pods {
    /// Writes the configuration. `settings` may refer to the test's directory as `ROOT`.
    fn new(members: usize, settings: &str) -> Pods {
        static NEXT: AtomicU8 = AtomicU8::new(100);
        let (subnet, ports) = (NEXT.fetch_add(4, Ordering::Relaxed), [(); 3].map(|()| free_port().port()));
        let pods =
            Pods { processes: Default::default(), directory: directory(), subnet, ports, flags: Vec::new() };
        let (names, [client, peer, http]) = ((0..members).map(|at| pods.name(at)).collect::<Vec<_>>(), ports);
        let text = format!(
            "data = 'ROOT/{{name}}'\nlisten.http = '{{name}}:{http}'\n{settings}\n\
             [unattended]\nmembers = {names:?}\ncells = 2\nsegment_mib = 1\n\
             client = '{{name}}:{client}'\npeer = '{{name}}:{peer}'\n"
        );
        std::fs::write(pods.path("config"), text.replace("ROOT", pods.directory.path().to_str().unwrap()))
            .unwrap();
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
        let config = self.path("config").display().to_string();
        self.processes[at] = Some(Process::start(["serve", "--config", &config, "--name", &self.name(at)]));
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
        wait_until(prefix, WAIT_TIMEOUT, || {
            let log = self.processes[at].as_ref().unwrap().stderr();
            let (_, rest) = log.split_once(&format!("run `lockstep {prefix}"))?;
            Some(format!("{prefix}{}", rest.split_once('`')?.0))
        })
    }

    /// Runs a command, by default against node `at`, and checks its exit code and output.
    #[track_caller]
    fn expect(&self, at: usize, command: &str, code: i32, text: &str) -> String {
        let (actual, output) = self.run(at, command);
        assert!(actual == Some(code) && output.contains(text), "{command}: {actual:?}: {output}");
        output
    }

    fn run(&self, at: usize, command: &str) -> (Option<i32>, String) {
        run_with(self.flags.clone(), &format!("--endpoints {} --timeout 18s {command}", self.address(at, 0)))
    }

    fn token(&self) -> u64 {
        self.expect(0, "lock /ls/a/job -- printenv LOCKSTEP_TOKEN", 0, "")
            .lines()
            .next()
            .unwrap()
            .parse()
            .unwrap()
    }

    #[track_caller]
    fn await_voters(&self, expected: &[u64]) {
        wait_until("the voters are healthy", WAIT_TIMEOUT, || {
            (self.run(0, "health").0 == Some(0)).then_some(())
        });
        let json: Value = serde_json::from_str(&self.expect(0, "members --json", 0, "")).unwrap();
        for cell in json["cells"].as_array().unwrap() {
            let members = cell["members"].as_array().unwrap().iter();
            let voters: Vec<_> =
                members.filter(|it| it["voter"] == true).map(|it| it["node"].clone()).collect();
            assert_eq!(voters, expected);
        }
    }
}

fn cluster_id(output: &str) -> String {
    output.rsplit_once("cluster ").unwrap().1[..32].to_owned()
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
    pods.expect(1, "health --timeout 3s", 2, "unavailable: waiting for init");
    let check = format!("serve --check --config {} --name {}", pods.path("config").display(), pods.name(1));
    assert_eq!(run_with(Vec::new(), &check).0, Some(0), "a waiting node can be checked");
    pods.expect(1, "init --timeout 500ms", 69, &pods.address(2, 0).to_string());
    assert!(pods.is_empty(0) && pods.is_empty(1));

    let mut runs = [(); 2].map(|()| Process::start(format!("{init} --timeout 18s").split(' ')));
    pods.start(2);
    let [first, second] = runs.each_mut().map(|run| {
        assert!(run.wait(WAIT_TIMEOUT).unwrap().success(), "{}", run.stderr());
        cluster_id(&run.stdout())
    });
    assert_eq!(first, second);
    pods.expect(2, "lock /ls/a/job -- true", 0, "");
    pods.expect(0, "init", 0, &format!("cluster {first} is already initialized"));

    // One surviving volume is enough to prevent a second cluster.
    (0..2).for_each(|at| pods.lose_volume(at));
    (0..2).for_each(|at| pods.start(at));
    pods.expect(0, "init", 0, &format!("cluster {first} is already initialized"));
    wait_until("the advice covers quorum loss", WAIT_TIMEOUT, || {
        http_get(pods.address(0, 2), "/readyz").1.contains("Recover from quorum loss").then_some(())
    });
    pods.expect(2, "health --timeout 3s", 2, "node 1 has an empty data directory");
    pods.lose_volume(2);
    pods.start(2);
    pods.logged_command(2, "init");
    pods.expect(0, "lock /ls/a/job --timeout 1s -- true", 69, "waiting for `lockstep init`");
    assert!((0..3).all(|at| pods.is_empty(at)));
    let waiting = pods.processes[2].as_mut().unwrap();
    waiting.signal(Signal::TERM);
    assert!(waiting.wait(WAIT_TIMEOUT).unwrap().success());
    pods.start(2);
    assert_ne!(cluster_id(&pods.expect(0, "init", 0, "initialized cluster")), first);
}

#[test]
fn directory_formatted_by_hand_starts_only_after_a_restore() {
    let mut pods = Pods::new(1, "");
    let [data, backup] = [&*pods.name(0), "backup"].map(|name| pods.path(name).display().to_string());
    let offline = |command: String, code| {
        let (actual, output) = run_with(Vec::new(), &command);
        assert_eq!(actual, Some(code), "{command}: {output}");
        output
    };
    pods.start(0);
    let cluster = cluster_id(&pods.expect(0, "init", 0, "initialized cluster"));
    let origin = format!("cluster {cluster}, 2 cells\n");
    pods.expect(0, &format!("snapshot save {backup}"), 0, &origin);
    assert!(offline(format!("snapshot inspect {backup}"), 0).starts_with(&origin));

    pods.lose_volume(0);
    offline(format!("format --data {data} --node 1 --cluster {cluster} --cells 2 --segment-mib 1"), 0);
    let restore = format!(
        "restore --config {} --name {} --grace 0s {backup}",
        pods.path("config").display(),
        pods.name(0)
    );
    offline(restore.clone(), 2);
    for reason in ["formatted by hand and not restored", "a restore was interrupted"] {
        pods.start(0);
        let node = pods.processes[0].as_mut().unwrap();
        assert_eq!(node.wait(WAIT_TIMEOUT).unwrap().code(), Some(78));
        assert!(node.stderr().contains(reason), "{}", node.stderr());
        std::fs::write(format!("{data}/restoring"), "").unwrap();
    }

    offline(format!("{restore} --epoch 1"), 0);
    for _ in 0..2 {
        pods.start(0);
        assert_eq!(pods.token() >> 48, 1);
    }
}

#[test]
fn init_refuses_to_finish_a_restore() {
    let mut pods = Pods::new(2, "");
    (0..2).for_each(|at| pods.start(at));
    let cluster = cluster_id(&pods.expect(0, "init", 0, "initialized cluster"));
    let [config, backup] = ["config", "backup"].map(|name| pods.path(name).display().to_string());
    pods.expect(0, &format!("snapshot save {backup}"), 0, "");
    (0..2).for_each(|at| pods.lose_volume(at));
    (0..2).for_each(|at| pods.start(at));
    let restore = |name: &str, code, text: &str| {
        let line = format!("restore --config {config} --name {name} --epoch 4 --grace 0s {backup}");
        let (actual, output) = run_with(Vec::new(), &line);
        assert!(actual == Some(code) && output.contains(text), "{actual:?}: {output}");
    };
    restore("stranger", 70, "not in `unattended.members`");
    pods.logged_command(0, "init");
    restore(&pods.name(0), 0, &format!("node 1 of cluster {cluster} restored"));
    wait_until("the empty node advises a restore", WAIT_TIMEOUT, || {
        http_get(pods.address(1, 2), "/readyz").1.contains("run the same `lockstep restore`").then_some(())
    });
    pods.expect(0, "health --timeout 3s", 2, "run the same `lockstep restore`");
    for command in ["init", "init --ignore-backups"] {
        pods.expect(1, command, 70, "was restored from a backup");
    }
    assert!(pods.is_empty(1));

    // The waiting nodes need no restart.
    restore(&pods.name(1), 0, "node 2 of");
    assert_eq!(pods.token() >> 48, 4);
}

#[test]
fn every_cell_accepts_a_path_filter() {
    let mut pods = Pods::new(1, "");
    pods.start(0);
    pods.expect(0, "init", 0, "initialized cluster");
    pods.expect(0, "blocked /ls/a", 0, "no clients are waiting");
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
    let (address, cluster) = (pods.address(0, 0).to_string(), ClusterId([7; 16]));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let send =
        |assignment| runtime.block_on(provision(&address, assignment, WAIT_TIMEOUT, &Credentials::default()));
    let empty = send(None).unwrap().unwrap();
    let assignment = Assignment {
        nonce: empty.nonce,
        cluster,
        node: empty.node,
        contacts: Rows::Slice(&[]),
        ignores_backups: false,
    };
    send(Some(Assignment { nonce: !empty.nonce, ..assignment })).unwrap_err();
    send(Some(assignment)).unwrap();
    pods.expect(1, "init", 0, &format!("initialized cluster {cluster}"));
}

#[test]
fn lost_volumes_are_replaced_and_a_node_is_added_with_the_logged_commands() {
    let mut pods = Pods::new(3, "");
    (0..3).for_each(|at| pods.start(at));
    pods.expect(0, "init", 0, "initialized cluster");
    // In the end, no id in the configuration is a member.
    for (at, old, voters) in [(0, 1, [2, 3, 4]), (1, 2, [3, 4, 5]), (2, 3, [4, 5, 6])] {
        let (other, address) = ((at + 1) % 3, pods.address(at, 0));
        pods.lose_volume(at);
        pods.start(at);
        let replace = pods.logged_command(at, &format!("members replace {old} {address}"));
        if old == 1 {
            pods.expect(at, "init", 0, "already initialized");
            pods.expect(other, &format!("members add {address}"), 70, "members replace 1");
            let output =
                pods.expect(other, &format!("members replace 2 {address}"), 70, "nothing was changed");
            assert!(output.contains("members replace 1"), "{output}");
            wait_until("health names the command", WAIT_TIMEOUT, || {
                pods.run(other, "health --timeout 3s").1.contains("members replace 1").then_some(())
            });
            assert!(pods.is_empty(at));
        }
        pods.expect(other, &replace, 0, &format!("node {} replaced node {old}\n", voters[2]));
        pods.await_voters(&voters);
    }
    pods.start(3);
    pods.expect(0, &pods.logged_command(3, "members add"), 0, "node 7 added as a learner");
    pods.expect(0, "members promote 7", 0, "node 7 is a voter");
    pods.processes = Default::default();
    (0..4).for_each(|at| pods.start(at));
    pods.await_voters(&[4, 5, 6, 7]);
    pods.expect(3, "lock /ls/a/job -- true", 0, "");
}

#[test]
fn secured_nodes_accept_only_an_administrator() {
    let tls = "tls = { ca = 'ROOT/ca.crt', cert = 'ROOT/node.crt', key = 'ROOT/node.key' }";
    let mut pods = Pods::new(2, &format!("admins = ['cert:ops']\n{tls}"));
    let (root, hosts) =
        (pods.directory.path().display().to_string(), [0, 1, 2].map(|at| pods.name(at)).join(","));
    for command in ["ca prod", "client ops", "client shop", &format!("node node --host {hosts}")] {
        let (code, output) = run_with(Vec::new(), &format!("cert {command} --dir {root}"));
        assert_eq!(code, Some(0), "{output}");
    }
    let flags = |name| {
        let flags =
            format!("--tls-ca={root}/ca.crt --tls-cert={root}/{name}.crt --tls-key={root}/{name}.key");
        flags.split(' ').map(str::to_owned).collect()
    };
    (0..3).for_each(|at| pods.start(at));
    pods.flags = flags("shop");
    pods.expect(0, "init", 77, "`admins`");
    pods.flags = flags("ops");
    pods.expect(0, "init", 0, "initialized cluster");
    pods.expect(0, &pods.logged_command(2, "members add"), 0, "node 3 added as a learner");
}
