//! The security settings in the configuration that `lockstep format --join` writes.

use std::net::ToSocketAddrs;
use std::path::{Path, absolute};

use anyhow::{Context, Result, ensure};
use lockstep_client::{Tls, TlsOptions};
use lockstep_tls::{ServerOptions, ServerTls};
use toml::{Table, Value};

/// Returns the TOML that lets the node listen on its client and peer `addresses`. It may end with a table.
pub(super) fn settings(tls: Option<&Tls>, is_insecure: bool, addresses: [&str; 2]) -> Result<String> {
    let text = if is_insecure { "insecure = true\n" } else { "" };
    if let Some(tls) = tls {
        return Ok(format!("{text}\n[tls]\n{}", tls_table(tls.options().clone(), addresses[0])?));
    }
    for address in addresses {
        let is_loopback =
            || address.to_socket_addrs().is_ok_and(|mut all| all.all(|it| it.ip().is_loopback()));
        ensure!(
            is_insecure || is_loopback(),
            "{address} is not a loopback address: pass --tls-ca, --tls-cert and --tls-key, or --insecure"
        );
    }
    Ok(text.to_owned())
}

fn tls_table(options: TlsOptions, client: &str) -> Result<Table> {
    const ADVICE: &str = "--tls-cert and --tls-key must be the new node's certificate and key";
    let TlsOptions { ca, cert, key, cluster, node_names, server_name } = options;
    let ((ca, cert), key) = ca.zip(cert).zip(key).context(ADVICE)?;
    let mut table = Table::new();
    for (name, path) in [("ca", ca), ("cert", cert), ("key", key)] {
        table.insert(name.to_owned(), Value::try_from::<&Path>(&absolute(path)?)?);
    }
    table.extend(cluster.map(|name| ("cluster".to_owned(), name.into())));
    if !node_names.is_empty() {
        table.insert("node_names".to_owned(), node_names.into());
    }
    let mut files = ServerTls::load(table.clone().try_into::<ServerOptions>()?).context(ADVICE)?;
    // With --tls-server-name, certificates need not name their hosts.
    ensure!(
        files.require_host(client)
            || server_name.is_some_and(|name| files.require_host(&format!("{name}:0"))),
        "the certificate is not valid for {client}; {ADVICE}"
    );
    Ok(table)
}
