//! `lockstep dev`.

use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;
use lockstep_inspect::text::pluralize;
use lockstep_io::probe;
use lockstep_node::IoMode;
use lockstep_node::dev::{DevCluster, Topology};
use lockstep_node::format::DEFAULT_CELLS;
use lockstep_proxy::Proxy;

use super::logging::{self, LogFormat};
use super::shutdown;
use crate::http;
use crate::startup::proxy;

/// Run a local development cluster in a single process.
///
/// Its fences start near 10^17, as they can after a restore. Never send them to a resource that another
/// cluster protects: it would then reject that cluster's lower fences.
#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// Replicas per cell: 1, 3, 5 or 7 (default: 5, or as in the existing data)
    #[arg(long, value_name = "COUNT", value_parser = parse_replicas)]
    replicas: Option<u16>,
    /// Number of cells (default: 8, or as in the existing data)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=64))]
    cells: Option<u16>,
    /// Data directory (default: a temporary directory, removed on exit)
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Client address of the first replica; the others use consecutive ports. Port 0 picks free ports
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:7400")]
    listen: SocketAddr,
    /// Address of the dashboard and metrics (default: the IP of --listen, with a free port)
    #[arg(long, value_name = "IP:PORT")]
    http_listen: Option<SocketAddr>,
    /// Address of the gRPC and HTTP API (default: the IP of --listen, with port 7410 if that uses port 7400,
    /// or else a free port)
    #[arg(long, value_name = "IP:PORT")]
    proxy_listen: Option<SocketAddr>,
    /// Host names that HTTP requests may use, besides localhost and IP addresses
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    hosts: Vec<String>,
    /// Allow listen addresses other than loopback. Connections are not encrypted
    #[arg(long)]
    insecure: bool,
    /// I/O backend: auto, uring or epoll
    #[arg(long, env = "LOCKSTEP_IO", value_name = "BACKEND", default_value = "auto")]
    io: IoMode,
}

/// Runs the cluster until it receives a shutdown signal.
pub(crate) fn run(arguments: &DevArgs) -> Result<()> {
    let proxy_port = if arguments.listen.port() == DEFAULT_ENDPOINT.port() { proxy::DEFAULT_PORT } else { 0 };
    let proxy_address = arguments.proxy_listen.unwrap_or(SocketAddr::new(arguments.listen.ip(), proxy_port));
    for address in [arguments.listen, proxy_address].into_iter().chain(arguments.http_listen) {
        ensure!(
            arguments.insecure || address.ip().is_loopback(),
            "refusing to listen on {address} without TLS; \
             pass --insecure if every host on the network is trusted",
        );
    }
    let _log_guard = logging::init("warn", LogFormat::Text);
    let temporary = match arguments.data {
        Some(_) => None,
        None => Some(temporary_directory()?),
    };
    let data = match (&arguments.data, &temporary) {
        (Some(data), _) => data.clone(),
        (None, Some(temporary)) => temporary.path().join("cluster"),
        (None, None) => unreachable!("a temporary directory exists unless --data is set"),
    };
    let existing =
        Topology::load(&data)?.unwrap_or(Topology { replicas: DEFAULT_REPLICAS, cells: DEFAULT_CELLS });
    let shape = Topology {
        replicas: arguments.replicas.unwrap_or(existing.replicas),
        cells: arguments.cells.unwrap_or(existing.cells),
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let signals = runtime.block_on(async { shutdown::Signals::listen(shutdown::OnHangUp::Stop) })?;
    let cluster = DevCluster::start(&data, shape, arguments.listen, arguments.io)?;
    let endpoints = cluster.endpoints.iter().map(SocketAddr::to_string).collect();
    let config = proxy::config(endpoints, None, &arguments.hosts, "--hosts", None);
    let proxy = Proxy::start(proxy::bind(proxy_address)?, config).context("cannot start the proxy")?;
    let dashboard = serve_dashboard(&cluster, arguments)?;
    print_banner(&cluster, proxy.url(), dashboard, shape, arguments, &data);
    runtime.block_on(shutdown::wait(signals, cluster.nodes, Some(proxy)))
}

/// Starts the HTTP port of the first node, and returns its address.
fn serve_dashboard(cluster: &DevCluster, arguments: &DevArgs) -> Result<SocketAddr> {
    // The usual HTTP port is the client port of the third replica.
    let listener = http::bind(arguments.http_listen.unwrap_or(SocketAddr::new(arguments.listen.ip(), 0)))?;
    let address = listener.local_addr()?;
    http::serve(listener, cluster.nodes[0].status_handle(), arguments.hosts.clone(), cluster.endpoints[0])?;
    Ok(address)
}

fn print_banner(
    cluster: &DevCluster,
    url: &str,
    dashboard: SocketAddr,
    shape: Topology,
    arguments: &DevArgs,
    data: &Path,
) {
    let endpoints: Vec<String> = cluster.endpoints.iter().map(SocketAddr::to_string).collect();
    let endpoints = endpoints.join(",");
    let command = std::env::args().next().unwrap_or_else(|| "lockstep".to_owned());
    let option = if cluster.endpoints[0] == DEFAULT_ENDPOINT {
        String::new()
    } else {
        format!(" --endpoints {endpoints}")
    };
    // The cluster is usable even if stdout is closed.
    let _ = writeln!(
        std::io::stdout(),
        "lockstep {}: {}, {}, data in {}{}\nendpoints: {endpoints}\nproxy: {url}\n\
         dashboard: http://{dashboard}\n\n\
         Try this in another terminal:\n  {command} lock{option} /ls/demo/job -- sh -c 'echo fence \
         $LOCKSTEP_FENCE'\n  {command} status{option}\n\n\
         Press Ctrl-C to stop.",
        env!("CARGO_PKG_VERSION"),
        pluralize(shape.replicas, "replica"),
        pluralize(shape.cells, "cell"),
        data.display(),
        if arguments.data.is_some() { "" } else { " (temporary)" },
    );
}

fn parse_replicas(text: &str) -> Result<u16, String> {
    match text.parse() {
        Ok(replicas @ (1 | 3 | 5 | 7)) => Ok(replicas),
        _ => Err("must be 1, 3, 5 or 7".to_owned()),
    }
}

const DEFAULT_REPLICAS: u16 = 5;

/// The default value of `--endpoints`.
const DEFAULT_ENDPOINT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7_400);

/// Creates a temporary directory, preferably on a disk. A container may have no writable disk.
fn temporary_directory() -> Result<tempfile::TempDir> {
    let mut candidates = [std::env::temp_dir(), "/var/tmp".into(), ".".into(), "/dev/shm".into()];
    candidates
        .sort_by_key(|path| probe::filesystem(path).is_ok_and(|name| name == "tmpfs" || name == "ramfs"));
    let create = |parent| tempfile::Builder::new().prefix("lockstep-dev-").tempdir_in(parent).ok();
    candidates.iter().find_map(create).context("no writable temporary directory found; pass --data DIR")
}
