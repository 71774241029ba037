//! `lockstep proxy`.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use lockstep_cli::{parse_endpoint, print};
use lockstep_client::internal::cluster_id_from_env;
use lockstep_node::{NodeError, resolve_listen_address};
use lockstep_proxy::upstream::UpstreamConfig;
use lockstep_proxy::{Config, Memory, Proxy};
use lockstep_tls::{ClientOptions, ServerOptions, ServerTls};

use super::logging::LogFormat;
use super::{run_logged, shutdown};
use crate::startup::proxy;

/// Serve the gRPC and HTTP API.
///
/// A proxy holds no state, so any number can run behind a load balancer. With TLS, it uses one certificate
/// from `lockstep cert proxy` for both its callers and the cluster. See docs/ops/proxy.md.
#[derive(Debug, Args)]
pub(crate) struct ProxyArgs {
    /// Address for gRPC, HTTP, metrics and probes
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7410", value_parser = parse_listen)]
    listen: String,
    /// Comma-separated cluster endpoints. If LOCKSTEP_CLUSTER_ID is set, nodes of other clusters are skipped
    #[arg(long, env = "LOCKSTEP_ENDPOINTS", value_name = "HOST:PORT,...", default_value = "127.0.0.1:7400")]
    #[arg(global = true, value_delimiter = ',', value_parser = parse_endpoint)]
    endpoints: Vec<String>,
    /// Host names that plaintext HTTP requests may use, besides localhost and IP addresses
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    hosts: Vec<String>,
    /// Allow plaintext on an address other than loopback. Tokens are still accepted only over loopback
    #[arg(long)]
    insecure: bool,
    /// Number of threads
    #[arg(long, value_name = "COUNT", default_value = "1")]
    threads: NonZeroUsize,
    /// Memory budget for connections, requests and watches
    #[arg(long, value_name = "MIB", default_value_t = Memory::DEFAULT_MIB)]
    #[arg(value_parser = clap::value_parser!(u32).range(i64::from(Memory::MIB_MIN)..))]
    memory_mib: u32,
    /// Connection limit (default: 32 per MiB of the budget, or what the open file limit allows)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    max_connections: Option<u32>,
    /// How long to keep serving after SIGTERM, so that load balancers see the failing probes
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = humantime::parse_duration)]
    drain_delay: Duration,
    /// Format of logs and fatal errors on stderr
    #[arg(long, value_enum, default_value = "text", value_name = "FORMAT")]
    log_format: LogFormat,
    #[command(flatten)]
    tls: ClientOptions,
    /// File with the fingerprints of denied client certificates
    #[arg(long, value_name = "FILE", help_heading = "TLS options", requires = "tls-ca")]
    tls_deny_list: Option<PathBuf>,
    /// Name patterns that identify clients whose certificates have no role URI
    #[arg(long, value_name = "PATTERNS", value_delimiter = ',', help_heading = "TLS options")]
    tls_client_names: Vec<String>,
    /// Name patterns that identify proxies, if this one's certificate has no role URI
    #[arg(long, value_name = "PATTERNS", value_delimiter = ',', help_heading = "TLS options")]
    tls_proxy_names: Vec<String>,
    /// Reject connections without a certificate, including probes
    #[arg(long, help_heading = "TLS options", requires = "tls-ca")]
    require_client_cert: bool,
    /// Listen in plaintext, and use TLS only for the cluster. Suits a sidecar on loopback
    #[arg(long, help_heading = "TLS options", conflicts_with_all = ["require_client_cert", "tls_deny_list"])]
    plaintext: bool,
}

fn parse_listen(text: &str) -> Result<String, &'static str> {
    let has_port = text.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    has_port.then(|| text.to_owned()).ok_or("expected host:port, such as 127.0.0.1:7410")
}

/// Runs the proxy until it has shut down.
pub(crate) fn run(arguments: &ProxyArgs) -> u8 {
    run_logged(arguments.log_format, || serve(arguments))
}

fn serve(arguments: &ProxyArgs) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let signals = runtime.block_on(async { shutdown::Signals::listen(shutdown::OnHangUp::Ignore) })?;
    let cluster = cluster_id_from_env()?;
    let address = resolve_listen_address(&arguments.listen)?;
    let upstream_tls = arguments.tls.clone().load().map_err(NodeError::from)?;
    // Loaded even for a plaintext listener, to check the certificate's role and report its expiry.
    let files = server_options(arguments)?.map(ServerTls::load_proxy).transpose().map_err(NodeError::from)?;
    let tls = files.map(proxy::reload).transpose()?;
    let is_plaintext = arguments.plaintext || tls.is_none();
    if is_plaintext && !address.ip().is_loopback() {
        ensure!(
            arguments.insecure,
            "refusing to listen on {address} without TLS; configure TLS (see docs/ops/proxy.md), \
             or pass --insecure if every host on the network is trusted"
        );
        tracing::warn!(%address, "listening without TLS because --insecure is set");
    }
    let mut hosts = arguments.hosts.clone();
    hosts.extend(arguments.listen.rsplit_once(':').map(|(host, _)| host.to_owned()));
    let defaults = proxy::config(
        arguments.endpoints.clone(),
        upstream_tls,
        &hosts,
        "--hosts",
        Some(arguments.memory_mib),
    );
    let config = Config {
        upstream: UpstreamConfig { cluster, ..defaults.upstream },
        tls,
        is_plaintext,
        connections_max: arguments.max_connections.map_or(defaults.connections_max, |count| count as usize),
        threads: arguments.threads,
        drain_delay: arguments.drain_delay,
        ..defaults
    };
    let proxy = Proxy::start(proxy::bind(address)?, config).context("cannot start the proxy")?;
    print(&format!("proxy: {}", proxy.url()));
    tracing::info!(url = proxy.url(), endpoints = arguments.endpoints.join(","), "serving");
    runtime.block_on(shutdown::wait(signals, Vec::new(), Some(proxy)))?;
    tracing::info!("stopped");
    Ok(())
}

fn server_options(arguments: &ProxyArgs) -> Result<Option<ServerOptions>> {
    let ClientOptions { ca: Some(ca), cert, key, cluster, node_names, .. } = arguments.tls.clone() else {
        return Ok(None);
    };
    let (Some(cert), Some(key)) = (cert, key) else {
        bail!("a proxy needs --tls-cert and --tls-key; create them with `lockstep cert proxy`");
    };
    Ok(Some(ServerOptions {
        ca,
        cert,
        key,
        cluster,
        node_names,
        deny_list: arguments.tls_deny_list.clone(),
        require_client_cert: arguments.require_client_cert,
        proxy_names: arguments.tls_proxy_names.clone(),
        client_names: arguments.tls_client_names.clone(),
        ..ServerOptions::default()
    }))
}
