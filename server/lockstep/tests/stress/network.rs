//! A partitionable network. Each node and client group has its own network namespace, connected to a bridge
//! in another namespace.
//!
//! The namespaces are anonymous, so they disappear however the test ends, and the host's network is
//! untouched. A cut silently drops packets in one direction. The simulator covers delay and loss.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

const HELPER_TIMEOUT: Duration = Duration::from_secs(5);
/// The environment variable that marks the child process of [`without_route`].
const ISOLATED: &str = "LOCKSTEP_TEST_ISOLATED";

/// Runs a test's body in a network namespace that has only loopback, so that dialing a site from the wrong
/// place cannot reach the host's network.
///
/// The test is repeated in a child process. Moving its thread would not be enough, because the client library
/// shares a thread among all tests. On a host without namespaces or `ip`, the body runs here, and
/// [`Network::build`] fails.
pub(super) fn without_route(body: impl FnOnce()) {
    if is_isolated() || namespace().and_then(|it| ip(&it, "link set lo up")).is_err() {
        return body();
    }
    let thread = std::thread::current();
    let test = thread.name().expect("a test's thread has the test's name");
    let mut command = Command::new("unshare");
    command.args(["--net", "sh", "-c", r#"ip link set lo up && exec "$@""#, "sh"]);
    command.arg(std::env::current_exe().expect("the test program exists"));
    command.args(["--exact", test, "--nocapture"]).env(ISOLATED, "1").stdout(Stdio::piped());
    let mut child = command.spawn().expect("`unshare` starts");
    let output = BufReader::new(child.stdout.take().expect("the output is piped"));
    let mut has_run = false;
    for line in output.lines().map_while(Result::ok) {
        has_run |= line == "running 1 test";
        println!("{line}");
    }
    assert!(child.wait().expect("the child exits").success(), "{test} failed in its namespace");
    assert!(has_run, "no test is named {test}");
}

fn is_isolated() -> bool {
    std::env::var_os(ISOLATED).is_some()
}

/// A network namespace with one address.
#[derive(Debug)]
struct Site {
    namespace: File,
    address: Ipv4Addr,
}

#[derive(Debug)]
pub(super) struct Network {
    switch: File,
    sites: Vec<Site>,
}

impl Network {
    /// Builds a network, or returns the reason why this host cannot. Panics outside [`without_route`].
    pub(super) fn build(sites: u8) -> Result<Network, String> {
        let switch = namespace()?;
        ip(&switch, "link add br0 type bridge")?;
        assert!(is_isolated(), "a test that uses private addresses must run inside `without_route`");
        ip(&switch, "addr add 10.0.0.100/24 dev br0")?;
        ip(&switch, "link set br0 up")?;
        ip(&switch, "link set lo up")?;
        let sites = (1..=sites).map(|number| Site::build(&switch, number)).collect::<Result<_, _>>()?;
        let network = Network { switch, sites };
        network.probe()?;
        Ok(network)
    }

    /// Returns the client and peer addresses of nodes at the first sites.
    pub(super) fn node_addresses(&self, nodes: usize) -> Vec<(SocketAddr, SocketAddr)> {
        let addresses = |site: &Site| ((site.address, 7400).into(), (site.address, 7401).into());
        self.sites[..nodes].iter().map(addresses).collect()
    }

    /// Runs a closure in a site's namespace. Its threads and child processes inherit the namespace.
    pub(super) fn run_at<T: Send>(&self, site: usize, run: impl FnOnce() -> T + Send) -> T {
        in_namespace(&self.sites[site].namespace, run)
    }

    /// Runs a closure in the bridge's namespace, which no cut affects.
    pub(super) fn run_at_switch<T: Send>(&self, run: impl FnOnce() -> T + Send) -> T {
        in_namespace(&self.switch, run)
    }

    /// Drops all packets from one site to another. The link must not already be cut.
    pub(super) fn cut(&self, from: usize, to: usize) {
        self.rule("add", from, to).expect("failed to cut the link");
    }

    /// Undoes a cut.
    pub(super) fn heal(&self, from: usize, to: usize) {
        self.rule("del", from, to).expect("failed to heal the link");
    }

    /// Drops all packets to and from a site, with nftables.
    pub(super) fn isolate(&self, site: usize) -> Result<(), String> {
        self.drop_packets(site, "input", "")?;
        self.drop_packets(site, "output", "")
    }

    /// Drops the packets that match an nftables expression at one of a site's hooks.
    pub(super) fn drop_packets(&self, site: usize, hook: &str, filter: &str) -> Result<(), String> {
        add_drop_rule(&self.sites[site].namespace, hook, filter)
    }

    /// Drops a site's matching packets after they have left it, so that its kernel cannot tell.
    pub(super) fn drop_in_transit(&self, site: usize, filter: &str) {
        let filter = format!("ip saddr {} {filter}", self.sites[site].address);
        for namespace in self.namespaces() {
            add_drop_rule(namespace, "input", &filter).expect("the rule is added");
        }
    }

    /// Limits the traffic to a site, with parameters of `tc`'s token bucket filter.
    pub(super) fn limit_downlink(&self, site: usize, limits: &str) {
        let arguments = format!("qdisc add dev v{} root tbf {limits}", site + 1);
        run_tool(&self.switch, "tc", &arguments).expect("the rate is limited");
    }

    /// The bytes that a site has received, including packet headers.
    pub(super) fn received_bytes(&self, site: usize) -> u64 {
        let table = self.run_at(site, || std::fs::read_to_string("/proc/thread-self/net/dev"));
        let table = table.expect("the counters can be read");
        let (_, counters) = table.split_once("eth0:").expect("the site has an interface");
        counters.split_whitespace().next().and_then(|bytes| bytes.parse().ok()).expect("a number")
    }

    /// Removes all nftables rules.
    pub(super) fn repair(&self) {
        for namespace in self.namespaces() {
            run_tool(namespace, "nft", "flush ruleset").expect("the rules are removed");
        }
    }

    fn namespaces(&self) -> impl Iterator<Item = &File> {
        self.sites.iter().map(|site| &site.namespace).chain([&self.switch])
    }

    /// Undoes [`Network::isolate`].
    pub(super) fn reconnect(&self, site: usize) -> Result<(), String> {
        run_tool(&self.sites[site].namespace, "nft", "flush ruleset")
    }

    fn rule(&self, verb: &str, from: usize, to: usize) -> Result<(), String> {
        let source = self.sites[from].address;
        ip(&self.sites[to].namespace, &format!("rule {verb} pref 10 from {source} iif eth0 blackhole"))
    }

    /// Checks that cuts work: some kernels accept the rule but ignore it.
    fn probe(&self) -> Result<(), String> {
        let address = SocketAddr::from((self.sites[1].address, 7400));
        let listener =
            self.run_at(1, || std::net::TcpListener::bind(address)).map_err(|error| error.to_string())?;
        let passes = || {
            self.run_at(0, || {
                std::net::TcpStream::connect_timeout(&address, Duration::from_millis(200)).is_ok()
            })
        };
        if !passes() {
            return Err("no connectivity between namespaces".to_owned());
        }
        self.rule("add", 0, 1)?;
        let passed_a_cut = passes();
        self.rule("del", 0, 1)?;
        drop(listener);
        if passed_a_cut { Err("blackhole rules have no effect".to_owned()) } else { Ok(()) }
    }
}

impl Site {
    fn build(switch: &File, number: u8) -> Result<Site, String> {
        let namespace = namespace()?;
        let path = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
        ip(switch, &format!("link add v{number} type veth peer name p{number}"))?;
        ip(switch, &format!("link set p{number} netns {path}"))?;
        ip(switch, &format!("link set v{number} master br0 up"))?;
        let address = Ipv4Addr::new(10, 0, 0, number);
        ip(&namespace, &format!("link set p{number} name eth0"))?;
        ip(&namespace, &format!("addr add {address}/24 dev eth0"))?;
        ip(&namespace, "link set eth0 up")?;
        ip(&namespace, "link set lo up")?;
        // Blackhole rules must take precedence over the local routing table.
        ip(&namespace, "rule add pref 100 lookup local")?;
        ip(&namespace, "rule del pref 0 lookup local")?;
        Ok(Site { namespace, address })
    }
}

/// Runs a closure on a new thread inside `namespace`.
fn in_namespace<T: Send>(namespace: &File, run: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
                .expect("enter network namespace");
            run()
        });
        match thread.join() {
            Ok(result) => result,
            Err(panic) => std::panic::resume_unwind(panic),
        }
    })
}

/// Creates an anonymous network namespace.
fn namespace() -> Result<File, String> {
    // A child creates the namespace. The open file keeps it alive after the child is killed.
    let mut command = Command::new("unshare");
    command.args(["--net", "sleep", "60"]).stdin(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| format!("unshare: {error}"))?;
    let opened = open_namespace(&mut child);
    // The child may have exited already.
    let _ = child.kill();
    let output = child.wait_with_output().map_err(|error| format!("unshare: {error}"))?;
    opened.ok_or_else(|| String::from_utf8_lossy(&output.stderr).trim().to_owned())
}

fn open_namespace(child: &mut Child) -> Option<File> {
    let path = PathBuf::from(format!("/proc/{}/ns/net", child.id()));
    let own = std::fs::read_link("/proc/self/ns/net").ok()?;
    let deadline = Instant::now() + HELPER_TIMEOUT;
    while Instant::now() < deadline && child.try_wait().ok()?.is_none() {
        if std::fs::read_link(&path).is_ok_and(|link| link != own) {
            return File::open(&path).ok();
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    None
}

fn add_drop_rule(namespace: &File, hook: &str, filter: &str) -> Result<(), String> {
    let chain = format!("add chain ip test {hook}_chain {{ type filter hook {hook} priority 0 ; }}");
    let rules = format!("add table ip test ; {chain} ; add rule ip test {hook}_chain {filter} drop");
    run_tool(namespace, "nft", &rules)
}

fn ip(namespace: &File, arguments: &str) -> Result<(), String> {
    run_tool(namespace, "ip", arguments)
}

/// Runs a program in a namespace. Fails on a non-zero exit status.
fn run_tool(namespace: &File, program: &str, arguments: &str) -> Result<(), String> {
    let output = in_namespace(namespace, || {
        Command::new(program).args(arguments.split_whitespace()).stdin(Stdio::null()).output()
    });
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(format!("{program} {arguments}: {}", String::from_utf8_lossy(&output.stderr).trim()))
}

#[test]
fn private_addresses_have_no_route_outside_the_network() {
    without_route(|| {
        let network = match Network::build(2) {
            Ok(network) => network,
            Err(reason) => return lockstep_local::skip(format!("needs network namespaces: {reason}")),
        };
        // Connecting a UDP socket looks up the route, but sends nothing.
        let socket = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).expect("a socket");
        let error = socket.connect((network.sites[0].address, 7400)).expect_err("there is no route");
        assert_eq!(error.kind(), std::io::ErrorKind::NetworkUnreachable);
    });
}
