//! The proxies under test, if the load goes through `lockstep proxy`.

pub(crate) mod usage;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use anyhow::{Context, ensure};
use lockstep_client::TlsOptions;
use lockstep_local::cluster::Cluster;
use lockstep_local::process::Process;
use lockstep_tls::PemFile;
use lockstep_tls::rustls::{self, ClientConfig, ConfigBuilder, RootCertStore, WantsVerifier};

use super::{caps, credentials, query};

/// The memory budget of a local proxy for HTTP clients. Their connections reach the open file limit first.
const HTTP_MEMORY_MIB: u32 = 4_096;

/// Selects a proxy instead of the native protocol.
#[derive(Clone, Debug, Default, clap::Args)]
#[group(skip)]
#[command(next_help_heading = "Proxy (capacity, deploy, pairs, heartbeats, storm and failover)")]
pub(crate) struct Options {
    /// Send the load through these proxies. Without a value, one is started for the local cluster
    #[arg(long, global = true, num_args = 0.., require_equals = true, value_delimiter = ',')]
    #[arg(value_name = "HOST:PORT", value_parser = query::endpoint)]
    pub(crate) proxy: Option<Vec<String>>,
    /// Call the proxy as the Go and Node.js libraries do, instead of with gRPC: JSON over HTTP/2, with a
    /// connection for each client. `capacity` and `deploy` always do
    #[arg(long, global = true, requires = "proxy")]
    pub(crate) http: bool,
    /// Worker threads of the local proxy [default: 1]
    #[arg(long, global = true, requires = "proxy", value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) proxy_threads: Option<u16>,
}

impl Options {
    /// Checks that the proxies belong to the same kind of cluster as the nodes.
    pub(crate) fn validate(&self, is_cluster_local: bool) -> anyhow::Result<()> {
        let Some(endpoints) = &self.proxy else { return Ok(()) };
        ensure!(
            endpoints.is_empty() == is_cluster_local && (is_cluster_local || self.proxy_threads.is_none()),
            "use --proxy=HOST:PORT together with --endpoints, or a plain --proxy and --proxy-threads for the \
             local cluster"
        );
        Ok(())
    }
}

/// How the clients call a proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Grpc,
    Http,
}

/// The proxies under test.
#[derive(Debug)]
pub(crate) struct Proxies {
    /// Connections are assigned to these round-robin.
    pub(crate) endpoints: Vec<String>,
    pub(crate) tls: Option<ClientConfig>,
    pub(crate) protocol: Protocol,
    pub(crate) is_local: bool,
}

static SELECTED: OnceLock<&Proxies> = OnceLock::new();

/// Returns the proxies that every fleet uses, or `None` for the native protocol.
pub(crate) fn selected() -> Option<&'static Proxies> {
    SELECTED.get().copied()
}

/// Makes every later fleet use `proxies`.
pub(crate) fn select(proxies: &'static Proxies) {
    SELECTED.get_or_init(|| proxies);
}

/// Returns the proxies, if any, and the process of the one that was started for `cluster`. Fails if a TLS
/// file is invalid, or the proxy does not start.
pub(crate) fn configure(
    options: &Options,
    cluster: Option<&Cluster>,
) -> anyhow::Result<(Option<&'static Proxies>, Option<Process>)> {
    let Some(endpoints) = &options.proxy else { return Ok((None, None)) };
    let tls = credentials::credentials().tls.map(|tls| tls_config(tls.options())).transpose()?;
    let (endpoints, process) = match cluster {
        Some(cluster) => {
            let mut flags = Vec::from_iter(options.proxy_threads.map(|count| format!("--threads={count}")));
            flags.extend(options.http.then(|| format!("--memory-mib={HTTP_MEMORY_MIB}")));
            let (process, address) = cluster.start_proxy(&flags).context("failed to start the proxy")?;
            caps::attach_proxy(process.id())?;
            (vec![address.to_string()], Some(process))
        }
        None => (endpoints.clone(), None),
    };
    let protocol = if options.http { Protocol::Http } else { Protocol::Grpc };
    let proxies = Proxies { endpoints, tls, protocol, is_local: process.is_some() };
    Ok((Some(Box::leak(Box::new(proxies))), process))
}

#[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds much faster than aws-lc")]
pub(crate) fn tls_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports TLS 1.3")
}

/// Builds an ordinary client's settings. The native client's accept only the certificates of nodes.
fn tls_config(options: &TlsOptions) -> anyhow::Result<ClientConfig> {
    let read = |path: &PathBuf| PemFile::read(path, "--tls-ca or --tls-cert")?.chain();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(read(options.ca.as_ref().context("TLS needs a CA bundle")?)?);
    let builder = tls_builder().with_root_certificates(roots);
    let mut config = match options.cert.as_ref().zip(options.key.as_ref()) {
        Some((cert, key)) => {
            builder.with_client_auth_cert(read(cert)?, PemFile::read(key, "--tls-key")?.private_key()?)?
        }
        None => builder.with_no_client_auth(),
    };
    // The simulated clients would otherwise share their session tickets.
    config.resumption = rustls::client::Resumption::disabled();
    Ok(config)
}
