//! Hostile and refused callers of the dashboard, the metrics and the proxy.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use lockstep_client::{BearerToken, Client, Config, LockGuard};
use lockstep_local::latency::latency_limit;
use serde_json::Value;
use socket2::{Domain, Socket, Type};

use crate::WAIT_TIMEOUT;
use crate::cli::{Cli, await_stderr};
use crate::cluster::{Cluster, free_port};
use crate::nodes::await_retired;
use crate::policy::two_tenants;
use crate::support::disaster::tls_flags;
use crate::support::groups::Fleet;
use crate::support::http::http_get;
use crate::support::reserve_files;

/// No node connects from this address.
const CALLER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 77);

fn connect(address: SocketAddr) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.bind(&SocketAddr::from((CALLER, 0)).into()).unwrap();
    socket.connect(&address.into()).unwrap();
    TcpStream::from(socket)
}

/// Returns the response, which is empty if the server closes the connection without one.
fn call(address: SocketAddr, request: &str, token: &str) -> String {
    let mut stream = connect(address);
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let authorization = if token.is_empty() { "" } else { &format!("Authorization: Bearer {token}\r\n") };
    let body = r#"{"name":"/ls/shop/job"}"#;
    let message = format!(
        "{request} HTTP/1.1\r\nHost: {address}\r\n{authorization}Connection: close\r\n\
         Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut response = String::new();
    let _ = stream.write_all(message.as_bytes()).and_then(|()| stream.read_to_string(&mut response));
    response
}

fn token(cluster: &Cluster, name: &str) -> String {
    Cli::of(cluster).read(name).trim().to_owned()
}

/// Makes `pay` hold 2,048 registrations of workers with as much stuck work as a value can list.
async fn register_workers(cluster: &Cluster) -> Vec<LockGuard> {
    let mut config = Config::from(&cluster.nodes[0].client.to_string());
    config.credentials.token = Some(token(cluster, "pay").parse().unwrap());
    config.ttl = Duration::from_secs(60);
    let client = Client::connect(config).await.unwrap();
    let stuck: Vec<String> = (0..265).map(|index| (2 * index).to_string()).collect();
    let value = format!("count=1000 stuck={}", stuck.join(","));
    let register = async |pool| {
        client.lock(format!("/ls/pay/p{pool}/members")).shared().value(value.as_str()).acquire().await
    };
    stream::iter(0..2_048).map(register).buffer_unordered(32).try_collect().await.unwrap()
}

#[test]
fn overview_has_a_bounded_size() {
    let http = free_port();
    let cluster = two_tenants(&format!("listen.http = '{http}'"));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _workers = runtime.block_on(register_workers(&cluster));
    let response = call(http, "GET /api/overview", &token(&cluster, "pay"));
    assert!((1..600 * 1024).contains(&response.len()), "{} bytes", response.len());
    let json: Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert_eq!(json["activity"]["workers_partial"], true);
    assert_eq!(json["activity"]["workers"][0]["state"], "stuck");
}

#[test]
fn quota_of_one_viewer_is_named_and_is_not_the_health_of_the_cluster() {
    let http = free_port();
    let cluster = two_tenants(&format!("listen.http = '{http}'"));
    let cli = Cli::of(&cluster);
    cli.write("both.toml", &cli.read("both.toml").replacen("tokens", "max_connections = 1\ntokens", 1));
    cli.ok("policy apply both.toml --token-file root");
    let [pay, shop] = ["pay", "shop"].map(|name| token(&cluster, name));
    // The viewer's own client fills the quota, and leaves no connection for its health check.
    crate::wait_until("the refusal is reported", WAIT_TIMEOUT, || {
        let response = call(http, "GET /api/overview", &pay);
        assert!(!response.contains("unavailable"), "{response}");
        response.contains("max_connections = 1").then_some(())
    });
    crate::wait_until("another viewer gets its own result", WAIT_TIMEOUT, || {
        let response = call(http, "GET /api/overview", &shop);
        assert!(!response.contains("max_connections") && !response.contains("unavailable"), "{response}");
        response.contains(r#""state":"healthy""#).then_some(())
    });
}

#[test]
fn flood_of_one_viewer_fails_no_probe_and_no_other_scrape() {
    let http = free_port();
    let cluster = two_tenants(&format!("listen.http = '{http}'"));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _workers = runtime.block_on(register_workers(&cluster));
    let [pay, shop] = ["pay", "shop"].map(|name| token(&cluster, name));
    let is_done = AtomicBool::new(false);
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut failures = Vec::new();
    std::thread::scope(|scope| {
        for request in ["GET /api/overview", "GET /metrics"].repeat(12) {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) && Instant::now() < deadline {
                    call(http, request, &pay);
                }
            });
        }
        for request in ["GET /livez", "GET /readyz", "GET /metrics"].repeat(4) {
            std::thread::sleep(Duration::from_millis(100));
            let start = Instant::now();
            let response = call(http, request, &shop);
            let elapsed = start.elapsed();
            if !response.starts_with("HTTP/1.1 200") || elapsed > latency_limit(Duration::from_secs(2)) {
                failures.push(format!("{request}: {:?} after {elapsed:?}", response.lines().next()));
            }
        }
        is_done.store(true, Ordering::Relaxed);
    });
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn host_that_fills_the_port_fails_no_probe_of_another() {
    let Some(_files) = reserve_files() else { return };
    let http = free_port();
    let mut cluster = two_tenants(&format!("listen.http = '{http}'"));
    let mut connections = Vec::new();
    for _ in 0..8 {
        // Fewer than the listen backlog. The port holds at most 256.
        connections.extend((0..100).map(|_| connect(http)));
        assert_eq!(http_get(http, "/livez").0, 200);
    }
    await_stderr(cluster.process(0), "evicted a connection");
}

/// Sends `request` with each kind of wrong token, to a new node each time, since the log has a rate limit.
fn assert_refusals_are_logged(listener: &str, request: &str) {
    for wrong in [BearerToken::from_random([9; 32]).expose(), "lst_malformed"] {
        let address = free_port();
        let mut cluster = two_tenants(&format!("{listener} = '{address}'"));
        let cli = Cli::of(&cluster);
        // A plaintext proxy connects as `anonymous`.
        cli.write("both.toml", &format!("[principals.anonymous]\n{}", cli.read("both.toml")));
        cli.ok("policy apply both.toml --token-file root");
        let valid = token(&cluster, "shop");
        let line = format!("from={CALLER}:");
        if listener == "proxy.listen" {
            crate::wait_until("the proxy is ready", WAIT_TIMEOUT, || {
                call(address, "GET /readyz", "").starts_with("HTTP/1.1 200").then_some(())
            });
        }
        assert!(call(address, request, &valid).starts_with("HTTP/1.1 200"));
        assert!(!cluster.process(0).stderr().contains(&line));
        for _ in 0..30 {
            call(address, request, wrong);
        }
        let log = await_stderr(cluster.process(0), &line);
        assert!(log.matches(&line).count() <= 5 && !log.contains("lst_"), "{log}");
    }
}

#[test]
fn wrong_token_at_the_dashboard_is_logged_with_its_address() {
    assert_refusals_are_logged("listen.http", "GET /api/overview");
}

#[test]
fn wrong_token_of_a_scrape_is_logged_with_its_address() {
    assert_refusals_are_logged("listen.http", "GET /metrics");
}

#[test]
fn wrong_token_at_the_proxy_is_logged_with_its_address() {
    assert_refusals_are_logged("proxy.listen", "POST /v1/get-lock");
}

#[test]
fn missing_credentials_are_not_logged_but_a_missing_permission_is() {
    let http = free_port();
    let mut cluster = two_tenants(&format!("listen.http = '{http}'"));
    assert!(call(http, "GET /metrics", "").starts_with("HTTP/1.1 200"));
    assert!(call(http, "GET /api/overview", "").starts_with("HTTP/1.1 401"));
    let response = call(http, "GET /api/lock?name=/ls/shop/job", &token(&cluster, "pay"));
    assert!(response.starts_with("HTTP/1.1 403"), "{response}");
    let from = format!("from={CALLER}:");
    let log = await_stderr(cluster.process(0), &from);
    assert!(log.lines().filter(|line| line.contains(&from)).all(|line| line.contains("token:pay")), "{log}");
}

#[test]
fn removed_node_with_an_old_deny_list_serves_no_denied_certificate() {
    let tls = "tls = { ca = 'ROOT/certs/ca.crt', cert = 'ROOT/certs/{name}.crt', \
        key = 'ROOT/certs/{name}.key', deny_list = 'ROOT/denied-{name}' }";
    let mut fleet = Fleet::configure(1, 1, &format!("admins = ['cert:ops', 'cert:root']\n{tls}"));
    let offline = fleet.offline();
    for command in ["ca prod", "client ops", "client root"] {
        offline.ok(&format!("cert {command}"));
    }
    for name in [1, 2].map(|node| fleet.name(node)) {
        offline.ok(&format!("cert node {name} --host {name}"));
        offline.write(&format!("denied-{name}"), "");
    }
    let flags = |name| tls_flags(name).split(' ').map(str::to_owned).collect::<Vec<_>>();
    fleet.flags = flags("root");
    fleet.init(1);
    fleet.move_cells(1, "0", &[2]);
    await_retired(fleet.process(1), 1);
    let view = |fleet: &Fleet| {
        crate::wait_until("the dashboard reaches the cell", WAIT_TIMEOUT, || {
            let response = crate::setup::get(&offline, fleet.http(1), "/api/lock?name=/ls/shop/job");
            (!response.starts_with("HTTP/1.1 503")).then_some(response)
        })
    };
    let response = view(&fleet);
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");

    offline.write(&format!("denied-{}", fleet.name(2)), &offline.ok("cert show --fingerprint certs/ops.crt"));
    fleet.cli(2).with_flags(&flags("ops")).eventually("whoami", 77, "deny-list");
    // New connections are refused first. The wait is far shorter than the life of a viewer's connection.
    let response = crate::wait_until("the cell has the new list", WAIT_TIMEOUT, || {
        Some(view(&fleet)).filter(|response| !response.starts_with("HTTP/1.1 200"))
    });
    assert!(response.starts_with("HTTP/1.1 401") && response.contains("deny-list"), "signed in: {response}");
    fleet.start_nodes(&[1]);
    await_stderr(fleet.process(1), "serving");
    let response = view(&fleet);
    assert!(response.starts_with("HTTP/1.1 401") && response.contains("deny-list"), "{response}");
}
