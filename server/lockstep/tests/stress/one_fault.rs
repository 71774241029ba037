//! One member's fault costs no holder its lock (`docs/design/partial-faults.md`).
//!
//! Each row has its own cluster: three nodes in network namespaces, with TLS and default settings.
//! `LOCKSTEP_FAULTS` selects rows, for example `Deaf,MtuWrites`.

mod clients;

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use lockstep_local::skip;
use lockstep_wire::CellId;
use rustix::process::Signal;

use self::clients::{Holders, Traffic};
use crate::cluster::{Cluster, SEGMENT_MIB};
use crate::network::{Network, without_route};
use crate::nodes::configure;
use crate::process::{Process, SINGLE_CELL, format};
use crate::support::tls::cli_as;
use crate::volume::{Undo, Volume};
use crate::{WAIT_TIMEOUT, directory, wait_until};

const CELL: CellId = CellId(0);
const NODES: usize = 3;
/// Its clients can reach only the balancer.
const OUTSIDE_SITE: usize = NODES;
const BALANCER: &str = "10.0.0.100:7400";
const CONFIG: &str = "admins = ['cert:admin']";
const FAULT_DURATION: Duration = Duration::from_secs(25);
/// The repair must not cost a lock either.
const RECOVERY_DURATION: Duration = Duration::from_secs(10);
const WRITE_GAP_MAX: Duration = Duration::from_secs(5);
/// The clusters mostly wait, so several run at once.
const CONCURRENT_FAULTS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Crash,
    Freeze,
    /// No packet passes in either direction.
    Cut,
    /// The member can send, but receives nothing.
    Deaf,
    /// Its packets above 1,400 bytes are dropped, while a client writes large entries.
    MtuWrites,
    /// The same, while other clients read large replies.
    MtuReads,
    /// It can receive, but sends nothing.
    Mute,
    /// It gets 0.1% of a core.
    Starved,
    /// Its uplink has 128 kbit/s.
    Narrow,
    /// Its uplink has 256 kbit/s, and a queue of 5 s.
    Bloated,
    /// It loses 30% of the packets in each direction.
    Loss,
    HungDisk,
    FullDisk,
}

const FAULTS: [Fault; 13] = [
    Fault::Crash,
    Fault::Freeze,
    Fault::Cut,
    Fault::Deaf,
    Fault::MtuWrites,
    Fault::MtuReads,
    Fault::Mute,
    Fault::Starved,
    Fault::Narrow,
    Fault::Bloated,
    Fault::Loss,
    Fault::HungDisk,
    Fault::FullDisk,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Leader,
    Follower,
}

#[test]
fn one_faulty_member_costs_no_lock() {
    without_route(|| {
        if let Err(reason) = Network::build(2).and_then(|it| it.reconnect(0)) {
            return skip(format!("needs network namespaces and nftables: {reason}"));
        }
        let mut faults = FAULTS.to_vec();
        if let Ok(names) = std::env::var("LOCKSTEP_FAULTS") {
            let find = |name| FAULTS.into_iter().find(|fault| format!("{fault:?}") == name);
            faults = names.split(',').map(|name| find(name).expect("LOCKSTEP_FAULTS names faults")).collect();
        }
        println!(
            "\n| Fault | Member | Lost: direct | Balanced | Proxied | Write gap of the cell | Of one client |"
        );
        let mut failures = 0;
        for faults in faults.chunks(CONCURRENT_FAULTS) {
            let mut rows = Vec::new();
            for &fault in faults {
                rows.extend(
                    [Role::Leader, Role::Follower].map(|role| thread::spawn(move || run_row(fault, role))),
                );
            }
            failures += rows.into_iter().filter_map(|row| row.join().err()).count();
        }
        assert_eq!(failures, 0, "rows have failed");
    });
}

fn run_row(fault: Fault, role: Role) {
    let network = Network::build(4).expect("the network is built");
    (0..NODES).for_each(|node| network.cut(OUTSIDE_SITE, node));
    let root = directory();
    let volumes: Vec<_> = (0..NODES)
        .filter(|_| matches!(fault, Fault::HungDisk | Fault::FullDisk))
        .map(|node| {
            Volume::mount(root.path().join(format!("volume-{node}"))).expect("a loop device is mounted")
        })
        .collect();
    network.run_at_switch(|| {
        let cluster = start_cluster(&network, &volumes);
        Row { cluster, network: &network, volumes: &volumes, fault, role }.run();
    });
}

fn start_cluster(network: &Network, volumes: &[Volume]) -> Cluster {
    let addresses = network.node_addresses(NODES);
    let mut cluster = Cluster::format_at(directory(), &addresses, SINGLE_CELL, SEGMENT_MIB, CONFIG);
    for (index, volume) in volumes.iter().enumerate() {
        let node = &mut cluster.nodes[index];
        node.data = volume.path.join("data");
        format(&node.data, node.id, Some(&cluster.id), SINGLE_CELL, SEGMENT_MIB);
        configure(&cluster, index, CONFIG);
    }
    cluster.enable_tls("");
    for node in &cluster.nodes {
        cluster
            .cert("certs", &format!("node node-{} --force --host {},10.0.0.100", node.id, node.client.ip()));
    }
    (0..NODES).for_each(|node| network.run_at(node, || cluster.start_node(node)));
    cluster.leader(CELL);
    // The proxy's callers have no credentials.
    let policy = cluster.directory.path().join("policy.toml");
    fs::write(&policy, "[principals.anonymous]\n[namespaces.app]\nlock = ['anonymous']")
        .expect("the policy is written");
    cli_as(&cluster, "admin").ok(&format!("policy apply {}", policy.display()));
    cluster
}

/// Starts HAProxy without health checks, which a half-broken node may pass.
fn start_balancer(cluster: &Cluster) -> Process {
    let mut config = format!(
        "global\n maxconn 500\n nbthread 1\n\
         listen lockstep\n bind {BALANCER}\n mode tcp\n balance roundrobin\n timeout connect 1s\n timeout \
         client 2m\n timeout server 2m\n retries 2\n option redispatch 1\n"
    );
    for node in &cluster.nodes {
        config += &format!(" server node{} {}\n", node.id, node.client);
    }
    let path = cluster.directory.path().join("haproxy.cfg");
    fs::write(&path, config).expect("the configuration is written");
    let mut command = Command::new("haproxy");
    command.args(["-db", "-f"]).arg(path);
    let balancer = Process::spawn(command);
    wait_until("HAProxy listens", WAIT_TIMEOUT, || std::net::TcpStream::connect(BALANCER).ok());
    balancer
}

struct Row<'r> {
    cluster: Cluster,
    network: &'r Network,
    volumes: &'r [Volume],
    fault: Fault,
    role: Role,
}

impl Row<'_> {
    fn run(&mut self) {
        let Row { fault, role, .. } = *self;
        let cluster = &self.cluster;
        let _balancer = start_balancer(cluster);
        let (_proxy, proxy) = cluster.start_proxy(&["--plaintext".to_owned()]).expect("the proxy starts");
        let balancer: SocketAddr = BALANCER.parse().expect("an address");
        let holders = [
            Holders::native(cluster, &cluster.endpoints(), "direct"),
            self.network.run_at(OUTSIDE_SITE, || Holders::native(cluster, &[balancer], "balanced")),
            Holders::proxied(proxy),
        ];
        let mut traffic = Traffic::default();
        traffic.start_writers(
            cluster,
            matches!(fault, Fault::MtuWrites | Fault::MtuReads | Fault::Bloated | Fault::FullDisk),
        );
        if !matches!(fault, Fault::MtuWrites | Fault::Bloated) {
            traffic.start_readers(cluster);
        }
        thread::sleep(Duration::from_secs(1));
        let node = (cluster.leader(CELL) + usize::from(role == Role::Follower)) % NODES;
        let start = Instant::now();
        let undo = self.inject(node);
        thread::sleep(FAULT_DURATION);
        let healthy = self.cluster.nodes[(node + 1) % NODES].client;
        let is_mtu = matches!(fault, Fault::MtuWrites | Fault::MtuReads);
        let health = is_mtu.then(|| cli_as(&self.cluster, "admin").at(&[healthy]).run("health").stdout);
        drop(undo);
        self.repair(node);
        thread::sleep(RECOVERY_DURATION);
        let gaps = traffic.finish(start);
        let lost = holders.map(Holders::count_lost);
        let [direct, balanced, proxied] = lost;
        let [cell, client] = [gaps.of_cell, gaps.of_client].map(|gap| gap.as_secs_f64());
        println!(
            "| {fault:?} | {role:?} | {direct} | {balanced} | {proxied} | {cell:.1} s | {client:.1} s |"
        );
        let log = self.cluster.process(node).stderr();
        assert!(lost == [0; 3] && gaps.of_cell <= WRITE_GAP_MAX, "{fault:?} {role:?}\n{log}");
        if let Some(health) = health {
            assert!(health.contains("MTU") && log.contains("MTU"), "{health}\n{log}");
        }
        match fault {
            Fault::HungDisk => assert!(log.contains("WAL writes are stalled"), "{log}"),
            Fault::FullDisk => assert!(log.contains("no disk space"), "{log}"),
            _ => {}
        }
        self.cluster.await_caught_up(node, CELL);
    }

    fn inject(&mut self, node: usize) -> Option<Undo> {
        let network = self.network;
        let drop_packets =
            |hook, filter| network.drop_packets(node, hook, filter).expect("the rule is added");
        match self.fault {
            Fault::Crash => drop(self.cluster.kill(node)),
            Fault::Freeze => self.cluster.process(node).freeze(),
            Fault::Cut => network.isolate(node).expect("the rules are added"),
            Fault::Deaf => drop_packets("input", ""),
            Fault::Mute => network.drop_in_transit(node, ""),
            Fault::MtuWrites | Fault::MtuReads => network.drop_in_transit(node, "ip length > 1400"),
            Fault::Loss => {
                drop_packets("input", "numgen random mod 100 < 30");
                network.drop_in_transit(node, "numgen random mod 100 < 30");
            }
            Fault::Narrow => {
                return Some(network.run_at(node, || limit_uplink("rate 128kbit latency 400ms")));
            }
            Fault::Bloated => return Some(network.run_at(node, || limit_uplink("rate 256kbit latency 5s"))),
            Fault::Starved => return Some(starve(self.cluster.process(node).id())),
            Fault::HungDisk => return Some(self.volumes[node].freeze()),
            Fault::FullDisk => return Some(self.volumes[node].fill()),
        }
        None
    }

    fn repair(&mut self, node: usize) {
        self.network.repair();
        match self.fault {
            Fault::Crash => self.network.run_at(node, || self.cluster.start_node(node)),
            Fault::Freeze => self.cluster.process(node).signal(Signal::CONT),
            _ => {}
        }
    }
}

fn limit_uplink(limits: &str) -> Undo {
    let change = format!("tc qdisc add dev eth0 root tbf burst 4k {limits}");
    Undo::after(&change, "tc qdisc del dev eth0 root", Path::new("sh")).expect("the rate is limited")
}

/// Gives a process 1 ms of CPU time per second, with cgroup v1 or v2.
fn starve(process: u32) -> Undo {
    let v1 = Path::new("/sys/fs/cgroup/cpu");
    let root = if v1.is_dir() { v1 } else { Path::new("/sys/fs/cgroup") };
    let limit = if v1.is_dir() {
        "echo 1000000 >cpu.cfs_period_us && echo 1000 >cpu.cfs_quota_us"
    } else {
        "echo 1000 1000000 >cpu.max"
    };
    let change = format!(r#"mkdir "$0" && cd "$0" && echo {process} >cgroup.procs && {limit}"#);
    let undo = format!(r#"cd ..; echo {process} >cgroup.procs; rmdir "$0""#);
    Undo::after(&change, &undo, &root.join(format!("lockstep-test-{process}"))).expect("a cgroup is created")
}
