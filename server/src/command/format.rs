//! `lockstep format`: initializes a data directory for a new or an existing cluster.

mod join;
mod security;

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use lockstep_cli::{CredentialArgs, block_on, parse_address, parse_endpoint, print, print_stderr};
use lockstep_node::NodeError;
use lockstep_node::format::{DEFAULT_CELLS, FormatOptions, Sizing, format, random_cluster};
use lockstep_wire::{CellSet, ClusterId, NodeId};

use super::report_server_exit;

/// Initialize a node's data directory.
///
/// Run this once, before the node's first `serve`. With --join, the node id and cluster settings are fetched
/// from a running cluster, and a configuration file is written. If the cluster uses TLS, pass the new node's
/// certificate and key.
#[derive(Debug, Args)]
pub(crate) struct FormatArgs {
    /// Data directory; created if missing
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Node id, as in the configuration. Never reuse an id for another machine or directory
    #[arg(
        long,
        value_name = "ID",
        value_parser = clap::value_parser!(u16).range(1..),
        required_unless_present = "join"
    )]
    node: Option<u16>,
    /// Cluster id printed when the first node was formatted (default: generate a new id)
    #[arg(long, value_name = "HEX", value_parser = parse_cluster)]
    cluster: Option<ClusterId>,
    /// Number of cells (Raft groups). Must match on all nodes and cannot be changed (default: 8)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=64))]
    cells: Option<u16>,
    /// Number of shards, each with its own thread and WAL. May differ between nodes (default: one per cell, as far as
    /// cores and disk space allow)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=64))]
    shards: Option<u16>,
    /// WAL segment size in MiB (default: 64, or less on a small volume)
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u64).range(1..=1024))]
    segment_mib: Option<u64>,
    /// Comma-separated endpoints of a running cluster to join
    #[arg(
        long,
        value_name = "HOST:PORT,...",
        value_delimiter = ',',
        value_parser = parse_endpoint,
        requires_all = ["client", "peer", "config"]
    )]
    join: Vec<String>,
    /// Cells to host, such as `3` or `0,4-7`: those of the group to join, or those that will move to this node
    /// (with --join; default: all, if the cluster has one group)
    #[arg(long, value_name = "CELLS", requires = "join")]
    host_cells: Option<CellSet>,
    /// Client address to advertise (with --join)
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_address, requires = "join")]
    client: Option<String>,
    /// Peer address to advertise (with --join)
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_address, requires = "join")]
    peer: Option<String>,
    /// Configuration file to create; must not exist (with --join)
    #[arg(long, value_name = "FILE", requires = "join")]
    config: Option<PathBuf>,
    /// Let the node listen without TLS on addresses other than loopback (with --join)
    #[arg(long, requires = "join")]
    insecure: bool,
    #[command(flatten)]
    credentials: CredentialArgs,
}

impl FormatArgs {
    fn sizing(&self) -> Sizing {
        Sizing { shards: self.shards, segment_bytes: self.segment_mib.map(|mib| mib << 20), cpus: None }
    }
}

/// Formats the directory and prints the next steps.
pub(crate) fn run(arguments: &FormatArgs) -> u8 {
    match (arguments.node, &arguments.client, &arguments.peer, &arguments.config) {
        (_, Some(client), Some(peer), Some(config)) => {
            block_on(join::run(arguments, &join::NewNode { client, peer, config }))
        }
        (Some(node), ..) => report_server_exit(format_initial_member(arguments, node)),
        (None, ..) => unreachable!("clap requires --node, or --join with its options"),
    }
}

fn format_initial_member(arguments: &FormatArgs, node: u16) -> Result<()> {
    let cluster = match arguments.cluster {
        Some(cluster) => cluster,
        None => random_cluster()?,
    };
    let cells = arguments.cells.unwrap_or(DEFAULT_CELLS);
    prepare(
        &arguments.data,
        &FormatOptions {
            cluster,
            node: NodeId(node),
            cells,
            hosted: CellSet::all(cells),
            sizing: arguments.sizing(),
        },
    )?;
    if arguments.cluster.is_none() {
        let cells = if cells == DEFAULT_CELLS { String::new() } else { format!(" --cells {cells}") };
        print(&format!("format the other nodes with --cluster {cluster}{cells}"));
    }
    Ok(())
}

/// Formats the directory and prints the result.
fn prepare(data: &Path, plan: &FormatOptions) -> Result<(), NodeError> {
    let formatted = format(data, plan)?;
    if let Some(warning) = &formatted.warning {
        print_stderr(warning);
    }
    print(&format!("formatted {} for node {} of cluster {}", data.display(), plan.node, plan.cluster));
    print(&formatted.to_string());
    Ok(())
}

fn parse_cluster(text: &str) -> Result<ClusterId, String> {
    let invalid = || "expected 32 hexadecimal digits, as printed by `lockstep format`".to_owned();
    if text.len() != 32 || !text.is_ascii() {
        return Err(invalid());
    }
    let mut bytes = [0; 16];
    for (byte, pair) in bytes.iter_mut().zip(text.as_bytes().chunks_exact(2)) {
        let pair = std::str::from_utf8(pair).map_err(|_| invalid())?;
        *byte = u8::from_str_radix(pair, 16).map_err(|_| invalid())?;
    }
    match bytes {
        [0, ..] if bytes == [0; 16] => Err("the all-zero cluster id is reserved".to_owned()),
        _ => Ok(ClusterId(bytes)),
    }
}
