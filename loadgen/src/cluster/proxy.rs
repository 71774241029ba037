//! The proxies under test, if the load goes through `lockstep proxy`.

pub(crate) mod usage;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use anyhow::Context;
use lockstep_client::TlsOptions;
use lockstep_local::cluster::Cluster;
use lockstep_local::process::Process;
use lockstep_tls::PemFile;
use lockstep_tls::rustls::{self, ClientConfig, ConfigBuilder, RootCertStore, WantsVerifier};

use super::{caps, credentials, local, query};

/// Selects the gRPC proxy instead of the native protocol.
#[derive(Clone, Debug, Default, clap::Args)]
#[group(skip)]
#[command(next_help_heading = "gRPC proxy (pairs, heartbeats, storm and failover)")]
pub(crate) struct Options {
    /// Send the load through these proxies. Without a value, one is started for the local cluster
    #[arg(long, global = true, num_args = 0.., require_equals = true, value_delimiter = ',')]
    #[arg(value_name = "HOST:PORT", value_parser = query::endpoint)]
    pub(crate) proxy: Option<Vec<String>>,
    /// Worker threads of the local proxy [default: 1]
    #[arg(long, global = true, requires = "proxy", value_name = "N")]
    pub(crate) proxy_threads: Option<u16>,
}

/// The proxies under test.
#[derive(Debug)]
pub(crate) struct Proxies {
    /// Connections are assigned to these round-robin.
    pub(crate) endpoints: Vec<String>,
    pub(crate) tls: Option<ClientConfig>,
    local: Option<LocalProxy>,
}

#[derive(Debug)]
struct LocalProxy {
    pid: u32,
    /// The HTTP endpoints of its cluster.
    nodes: Vec<String>,
}

static PROXIES: OnceLock<Proxies> = OnceLock::new();

/// Returns the proxies, or `None` for the native protocol.
pub(crate) fn selected() -> Option<&'static Proxies> {
    PROXIES.get()
}

/// Selects the proxies, if any, for the rest of the process. Returns the one that was started for `cluster`.
/// Fails if the options do not match the kind of cluster, a TLS file is invalid, or the proxy does not start.
pub(crate) fn configure(options: &Options, cluster: Option<&Cluster>) -> anyhow::Result<Option<Process>> {
    let Some(endpoints) = &options.proxy else { return Ok(None) };
    let tls = credentials::credentials().tls.map(|tls| tls_config(tls.options())).transpose()?;
    let (endpoints, local, process) = match (cluster, endpoints.is_empty()) {
        (Some(cluster), true) => {
            let threads = Vec::from_iter(options.proxy_threads.map(|count| format!("--threads={count}")));
            let (process, address) = cluster.start_proxy(&threads).context("failed to start the proxy")?;
            caps::attach_proxy(process.id())?;
            let local = LocalProxy { pid: process.id(), nodes: local::http_endpoints(cluster) };
            (vec![address.to_string()], Some(local), Some(process))
        }
        (None, false) if options.proxy_threads.is_none() => (endpoints.clone(), None, None),
        _ => anyhow::bail!(
            "use --proxy=HOST:PORT together with --endpoints, or a plain --proxy and --proxy-threads for the \
             local cluster"
        ),
    };
    PROXIES.get_or_init(|| Proxies { endpoints, tls, local });
    Ok(process)
}

#[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds much faster than aws-lc")]
pub(crate) fn tls_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports TLS 1.3")
}

/// Builds an ordinary gRPC client's settings. The native client's accept only the certificates of nodes.
fn tls_config(options: &TlsOptions) -> anyhow::Result<ClientConfig> {
    let read = |path: &PathBuf| PemFile::read(path)?.chain();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(read(options.ca.as_ref().context("TLS needs a CA bundle")?)?);
    let builder = tls_builder().with_root_certificates(roots);
    let mut config = match options.cert.as_ref().zip(options.key.as_ref()) {
        Some((cert, key)) => {
            builder.with_client_auth_cert(read(cert)?, PemFile::read(key)?.private_key()?)?
        }
        None => builder.with_no_client_auth(),
    };
    // The simulated clients would otherwise share their session tickets.
    config.resumption = rustls::client::Resumption::disabled();
    Ok(config)
}
