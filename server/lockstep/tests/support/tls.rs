//! Clusters with mutual TLS.

use std::fs;
use std::path::Path;

use super::cli::Cli;
use super::cluster::Cluster;
use super::process::Layout;

/// Keeps a busy test machine from causing an election.
pub(crate) const SLOW_ELECTIONS: &str = "timing.election_ms_min = 2000\ntiming.election_ms_max = 2500";

/// Formats a cluster with mutual TLS and an empty deny-list. Every second node uses epoll.
pub(crate) fn format(nodes: u16, layout: Layout, extra_config: &str) -> Cluster {
    let mut cluster =
        Cluster::format(nodes, layout, &format!("timing.rebalance_delay_ms = 0\n{extra_config}"));
    cluster.enable_tls(&format!("require_client_cert = true\ndeny_list = {:?}", cluster.tls_file("denied")));
    replace(&cluster.tls_file("denied"), "");
    for node in cluster.nodes.iter().skip(1).step_by(2) {
        replace(&node.config, &format!("io = \"epoll\"\n{}", read(&node.config)));
    }
    cluster
}

pub(crate) fn read(path: &Path) -> String {
    fs::read_to_string(path).expect("read file")
}

/// Replaces a file atomically.
pub(crate) fn replace(path: &Path, text: &str) {
    let temporary = path.with_extension("new");
    fs::write(&temporary, text).and_then(|()| fs::rename(&temporary, path)).expect("replace file");
}

/// Runs commands against the first node, with the certificate `name`.
pub(crate) fn cli_as(cluster: &Cluster, name: &str) -> Cli {
    Cli::of(cluster).at(&[cluster.nodes[0].client]).with_flags(&cluster.tls_flags(name))
}
