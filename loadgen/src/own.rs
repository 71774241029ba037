//! A cluster of the load generator's own, for a run that names none.
//!
//! Invariant: the cluster ends with its value, and with an interruption of this program. Deliberately absent: load.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use lockstep_local::cluster::{Cluster, free_port};
use lockstep_local::process::{self, Layout, last_words, layout};
use lockstep_local::{PATIENCE, find_program, interruption};
use lockstep_wire::CellId;
use tempfile::TempDir;

use crate::output::progress;

/// Members, as many as a cluster in production has.
const NODES: u16 = 5;
/// Cells, as many as `lockstep format` makes unless it is told otherwise.
pub const CELLS: u16 = 8;
/// The size of a log segment unless the configuration says otherwise.
const SEGMENT_MIB: u64 = 64;
/// A log needs the segment that is being written and the next one.
const SEGMENTS_MIN: u64 = 2;
/// The pause between two looks for a leader.
const PAUSE: Duration = Duration::from_millis(5);
/// A cluster is at rest when its nodes write less than so many bytes in so much time.
const STILL: (f64, Duration) = (256.0 * 1024.0, Duration::from_millis(300));

/// The shape and the place of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
#[group(skip)]
#[command(next_help_heading = "The cluster that is started without --endpoints")]
pub struct Options {
    /// Cells of the cluster [default: 8]
    #[arg(long, global = true, value_parser = clap::value_parser!(u16).range(1..))]
    pub cells: Option<u16>,
    /// Shards of each node [default: 1]
    #[arg(long, global = true, value_parser = clap::value_parser!(u16).range(1..))]
    pub shards: Option<u16>,
    /// A directory on the disk that the nodes write to [default: beside `lockstep`]
    #[arg(long, global = true, value_name = "DIR")]
    pub disk: Option<PathBuf>,
}

/// Starts five `lockstep serve` processes on this machine, and waits until they are ready to be measured.
///
/// # Errors
/// When `lockstep` is missing, the disk is full, or a node does not start.
pub fn start(options: &Options) -> anyhow::Result<Cluster> {
    let program = program()?;
    interruption::clean_up();
    let layout = layout(options.cells.unwrap_or(CELLS), options.shards.unwrap_or(1));
    let mut cluster = format(directory(options.disk.as_deref())?, NODES, layout, "")?;
    progress(&format!("Starting a cluster on this machine: {NODES} processes of {}.", program.display()));
    cluster.start_all();
    // The cluster would spread its leaders like this after half a minute, in the middle of a run.
    prepare(&mut cluster, |cell| cell % usize::from(NODES))?;
    Ok(cluster)
}

/// Gives each cell its leader, and waits until the nodes have filled their first segments with zeros.
pub(crate) fn prepare(cluster: &mut Cluster, leader_of: impl Fn(usize) -> usize) -> anyhow::Result<()> {
    leaders(cluster)?;
    let written =
        || -> f64 { cluster.processes.iter().flatten().filter_map(|node| written_bytes(node.id())).sum() };
    let deadline = Instant::now() + PATIENCE;
    while Instant::now() < deadline {
        let before = written();
        std::thread::sleep(STILL.1);
        if written() - before < STILL.0 {
            break;
        }
    }
    (0..usize::from(cluster.layout.cells)).try_for_each(|cell| hand_over(cluster, cell, leader_of(cell)))
}

/// What a process has sent to disks, O_DIRECT or not, in bytes.
pub(crate) fn written_bytes(process: u32) -> Option<f64> {
    let text = std::fs::read_to_string(format!("/proc/{process}/io")).ok()?;
    text.lines().find_map(|line| line.strip_prefix("write_bytes: "))?.trim().parse().ok()
}

/// A new directory under `disk`, or else beside `lockstep`.
pub(crate) fn directory(disk: Option<&Path>) -> anyhow::Result<TempDir> {
    let program = program()?;
    let parent = disk.or(program.parent()).context("`lockstep` lies in no directory")?;
    match tempfile::Builder::new().prefix("cluster-").tempdir_in(parent) {
        Ok(directory) => Ok(directory),
        Err(error) => bail!(
            "no directory for the cluster can be made in {} ({}): name another place with --disk",
            parent.display(),
            error.kind()
        ),
    }
}

/// Formats the nodes of a cluster. `more` is added to each configuration.
pub(crate) fn format(directory: TempDir, nodes: u16, layout: Layout, more: &str) -> anyhow::Result<Cluster> {
    let disk = directory.path().parent().unwrap_or(directory.path()).display().to_string();
    let space =
        rustix::fs::statvfs(directory.path()).with_context(|| format!("looking at the disk under {disk}"))?;
    let free_mib = space.f_bavail.saturating_mul(space.f_frsize) >> 20;
    let needed_mib = u64::from(nodes) * u64::from(layout.shards) * SEGMENTS_MIN * SEGMENT_MIB;
    ensure!(
        free_mib >= needed_mib,
        "the disk under {disk} has {free_mib} MiB free, and the logs of {nodes} nodes need {needed_mib} MiB: make room, \
         or name another place with --disk"
    );
    let addresses: Vec<_> = (0..nodes).map(|_| (free_port(), free_port())).collect();
    Cluster::try_format_at(directory, &addresses, layout, SEGMENT_MIB, more)
        .with_context(|| format!("no cluster can be formatted under {disk}"))
}

/// Waits until each cell has a leader, and gives the leaders' places in the order of the cells.
pub(crate) fn leaders(cluster: &mut Cluster) -> anyhow::Result<Vec<usize>> {
    let nodes: Vec<usize> = (0..cluster.places.len()).collect();
    let deadline = Instant::now() + PATIENCE;
    loop {
        ensure_running(cluster)?;
        let leaders = (0..cluster.layout.cells).map(|cell| cluster.leader_among(&nodes, CellId(cell)));
        if let Some(leaders) = leaders.collect() {
            return Ok(leaders);
        }
        ensure!(
            Instant::now() < deadline,
            "a cell of the cluster on this machine has no leader after {PATIENCE:?}: `lockstep check-host` shows whether \
             the disk is too slow"
        );
        std::thread::sleep(PAUSE);
    }
}

/// Makes the node at this place the leader of a cell.
pub(crate) fn hand_over(cluster: &Cluster, cell: usize, to: usize) -> anyhow::Result<()> {
    let (node, cell) = (cluster.places[to].id.to_string(), cell.to_string());
    let endpoints = endpoints(cluster).join(",");
    let deadline = Instant::now() + PATIENCE;
    // On a busy machine a hand-over may run out of time, or another member may win the election.
    loop {
        let (status, _, complained) =
            process::run(["transfer-leader", "--to", &node, "--cell", &cell, "--endpoints", &endpoints]);
        if status.success() {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "cell {cell} could not be given to node {node}: {}",
            last_words(&complained)
        );
        std::thread::sleep(PAUSE);
    }
}

/// Where clients connect.
pub fn endpoints(cluster: &Cluster) -> Vec<String> {
    cluster.endpoints().iter().map(ToString::to_string).collect()
}

/// Looks whether a node has ended by itself. Four nodes would go on, with figures that are not those of five.
///
/// # Errors
/// With the reason that the node gave.
pub fn ensure_running(cluster: &mut Cluster) -> anyhow::Result<()> {
    for (place, process) in cluster.places.iter().zip(&mut cluster.processes) {
        if let Some(process) = process
            && let Some(status) = process.wait(Duration::ZERO)
        {
            bail!(
                "node {} has ended ({status}); its last line was: {}",
                place.id,
                last_words(&process.complained())
            );
        }
    }
    Ok(())
}

/// Finds `lockstep`. `cargo run` builds only the program that it runs, so a missing `lockstep` is built here.
fn program() -> anyhow::Result<PathBuf> {
    if find_program().is_none()
        && let (Some(cargo), Some(package)) = (env::var_os("CARGO"), env::var_os("CARGO_MANIFEST_DIR"))
    {
        let own = env::current_exe().context("finding this program")?;
        let (target, profile) = built_as(&own).context("this program lies in no directory of cargo's")?;
        progress("Building `lockstep`, which the cluster is made of.");
        let mut build = Command::new(cargo);
        build.args(["build", "--package", "lockstep", "--profile", profile, "--target-dir"]).arg(target);
        let status = build.current_dir(package).status().context("running cargo to build `lockstep`")?;
        ensure!(status.success(), "`lockstep` could not be built: see what cargo says above");
    }
    find_program().context(
        "there is no `lockstep` beside this program to start a cluster with: put it there (cargo build --release), or \
         name the members of another cluster with --endpoints",
    )
}

/// The target directory and the profile with which cargo has built a program.
fn built_as(program: &Path) -> Option<(&Path, &str)> {
    let directory = program.parent()?;
    let name = directory.file_name()?.to_str()?;
    Some((directory.parent()?, if name == "debug" { "dev" } else { name }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lockstep_is_built_like_the_load_generator() {
        assert_eq!(built_as(Path::new("/t/release/loadgen")), Some((Path::new("/t"), "release")));
        assert_eq!(built_as(Path::new("/t/debug/loadgen")), Some((Path::new("/t"), "dev")));
    }

    #[test]
    fn a_disk_without_room_is_refused_in_one_sentence() {
        let directory = tempfile::tempdir().expect("a directory");
        let refusal =
            format(directory, u16::MAX, layout(1, u16::MAX), "").expect_err("no disk is that large");
        let refusal = format!("{refusal:#}");
        assert!(
            refusal.contains("MiB free") && refusal.contains("--disk") && !refusal.contains('\n'),
            "{refusal}"
        );
    }
}
