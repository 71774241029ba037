//! `lockstep check-host`: runs the host checks of `lockstep_tuning` against a node's requirements.

use std::path::PathBuf;

use clap::Args;
use lockstep_cli::{exit, print};
use lockstep_inspect::status::report::{shard_columns, shard_json};
use lockstep_inspect::table;
use lockstep_inspect::text::pluralize;
use lockstep_io::storage::DataDirectory;
use lockstep_node::format::{DEFAULT_CELLS, Sizing};
use lockstep_node::{
    CONNECTIONS_MIN, IoMode, NodeSize, ShardCount, ShardCpus, assign_cpus, host_requirements,
};
use lockstep_tuning::{Check, CheckStatus, check_host, is_sufficient};
use lockstep_wal::Superblock;
use lockstep_wire::{Placement, ShardView};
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
    /// Planned number of cells (default: the directory's if it is formatted, or else 8)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=64))]
    cells: Option<u16>,
    /// Planned number of shards (default: the directory's if it is formatted, or else what a new node would
    /// choose)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=64))]
    shards: Option<u16>,
    /// CPUs to pin the shards to, as in the configuration's `shard_cpus`, such as 4-7
    #[arg(long, value_name = "LIST")]
    shard_cpus: Option<ShardCpus>,
    /// Expected number of concurrent client connections
    #[arg(
        long,
        value_name = "COUNT",
        default_value_t = CONNECTIONS_MIN,
        value_parser = clap::value_parser!(u32).range(1..=10_000_000)
    )]
    connections: u32,
    /// Plan for an embedded proxy, which takes half of the open file limit
    #[arg(long)]
    proxy: bool,
    /// I/O backend: auto, uring or epoll
    #[arg(long, env = "LOCKSTEP_IO", value_name = "BACKEND", default_value = "auto")]
    io: IoMode,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(arguments: &CheckHostArgs) -> u8 {
    let (placement, summary) = plan_shards(arguments);
    let (shards, shards_check) = check_shards(placement, &summary, arguments.shard_cpus.as_ref());
    let (mut observations, figures) = check_host(&host_requirements(
        &arguments.directory,
        arguments.io,
        NodeSize { placement, has_proxy: arguments.proxy },
        arguments.connections,
    ));
    observations.push(shards_check);
    let passed = is_sufficient(&observations);
    if arguments.json {
        let shards: Vec<_> = shards.iter().map(shard_json).collect();
        let report = json!({
            "sufficient": passed,
            "observations": observations,
            "figures": figures,
            "shards": shards,
        });
        print(&report.to_string());
    } else {
        let texts: Vec<String> = observations.iter().map(ToString::to_string).collect();
        print(&(texts.join("\n") + &table::indented(shards.iter().map(shard_columns))));
        if !passed {
            print("\nthis host does not meet the requirements: fix the items marked MISSING");
        }
    }
    if passed { 0 } else { exit::HOST_UNSUITABLE }
}

/// Returns the placement that the directory has or would get, and a description of its shard count.
fn plan_shards(arguments: &CheckHostArgs) -> (Placement, String) {
    let directory = DataDirectory::open(&arguments.directory).ok();
    let superblock = directory.and_then(|mut directory| Superblock::load(&mut directory).ok());
    if let (Some(superblock), None, None) = (superblock, arguments.cells, arguments.shards) {
        return (superblock.placement(), format!("{} (as formatted)", pluralize(superblock.shards, "shard")));
    }
    let cells = arguments.cells.or(superblock.map(|it| it.cells)).unwrap_or(DEFAULT_CELLS);
    let sizing = Sizing { shards: arguments.shards, segment_bytes: None, cpus: arguments.shard_cpus.clone() };
    let shards = ShardCount::choose(&arguments.directory, cells, &sizing);
    (Placement::new(cells, shards.count), shards.to_string())
}

/// Returns the shards, or none if they cannot run, and the finding about them.
fn check_shards(placement: Placement, summary: &str, cpus: Option<&ShardCpus>) -> (Vec<ShardView>, Check) {
    let check = |status, advice: Option<&str>| {
        let rationale =
            "each shard is one thread with its own WAL, and a cell cannot use more than its shard's core";
        Check::new("shards", status, summary, rationale, advice)
    };
    if placement.shards > placement.cells.count() {
        let advice = "each shard needs a cell: lower --shards or raise --cells";
        return (Vec::new(), check(CheckStatus::Missing, Some(advice)));
    }
    match assign_cpus(placement, cpus) {
        Err(error) => (Vec::new(), check(CheckStatus::Missing, Some(&error.to_string()))),
        Ok(shards) if cpus.is_some_and(ShardCpus::has_siblings) => {
            let advice = "some of these CPUs share a physical core; list one CPU per core (`lscpu -e`)";
            (shards, check(CheckStatus::Warning, Some(advice)))
        }
        Ok(shards) => (shards, check(CheckStatus::Ok, None)),
    }
}
