//! `lockstep check-host`: runs the host checks of `lockstep_tuning` against a node's requirements.

use std::path::PathBuf;

use clap::Args;
use lockstep_cli::{exit, print};
use lockstep_node::{CONNECTIONS_MIN, IoMode, host_requirements};
use lockstep_tuning::{check_host, is_sufficient};
use serde_json::json;

/// Check that this host can run a node.
///
/// Prints each finding with its impact and a suggested fix. Exits with 1 if a requirement is missing.
/// Benchmarks the disk for 3 seconds using small temporary files.
#[derive(Args, Debug)]
pub(crate) struct CheckHostArgs {
    /// Planned data directory, or any directory on the same disk
    #[arg(value_name = "DIR", default_value = ".")]
    directory: PathBuf,
    /// Planned number of shards (one thread each)
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    shards: u32,
    /// Expected number of concurrent client connections
    #[arg(
        long,
        value_name = "COUNT",
        default_value_t = CONNECTIONS_MIN,
        value_parser = clap::value_parser!(u64).range(1..=10_000_000)
    )]
    connections: u64,
    /// I/O backend: auto, uring or epoll
    #[arg(long, env = "LOCKSTEP_IO", value_name = "BACKEND", default_value = "auto")]
    io: IoMode,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(arguments: &CheckHostArgs) -> u8 {
    let (observations, figures) = check_host(&host_requirements(
        &arguments.directory,
        arguments.io,
        arguments.shards,
        arguments.connections,
    ));
    let passed = is_sufficient(&observations);
    if arguments.json {
        print(&json!({ "sufficient": passed, "observations": observations, "figures": figures }).to_string());
    } else {
        let texts: Vec<String> = observations.iter().map(ToString::to_string).collect();
        print(&texts.join("\n"));
        if !passed {
            print("\na node cannot start on this host: fix the items marked MISSING");
        }
    }
    if passed { 0 } else { exit::HOST_UNSUITABLE }
}
