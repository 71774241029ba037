//! Measures the startup time of a node with a large state.
//!
//! Each start is a separate single-node process on real files. It is timed from spawn until it logs that it
//! is serving, and until it opens its first session.

use std::hint::black_box;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Parser;
use lockstep_benches::large_state::{Clients, LargeState};
use lockstep_benches::setup::{CELL, find_leader};
use lockstep_benches::table::Bench;
use lockstep_benches::{describe_machine, slices};
use lockstep_core::table::{Limits, TableLoader};
use lockstep_io::storage::{DataDirectory, ReadOnlyDirectory};
use lockstep_local::cleanup;
use lockstep_local::cluster::{NodeSpec, config, free_port};
use lockstep_local::process::{Process, SINGLE_CELL, cpu_time, format};
use lockstep_local::summary::{median, table};
use lockstep_wal::disk::{FileName, StorageRead};
use lockstep_wal::{SnapshotId, load_snapshot};
use lockstep_wire::LogIndex;

const NODE: u16 = 1;
/// Interval between checks for a serving node, and thus the resolution of the measurement.
const POLL_INTERVAL: Duration = Duration::from_micros(200);
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of snapshots after which the log has reached its steady-state length.
const SNAPSHOTS: usize = 3;

/// Measure restarts of a node with many sessions and locks.
#[derive(Debug, Parser)]
struct Arguments {
    /// Number of starts per scenario.
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// Number of sessions.
    #[arg(long, default_value_t = 200_000)]
    sessions: u64,
    /// Locks held by each session.
    #[arg(long, default_value_t = 5)]
    locks_each: u64,
    /// WAL segment size in MiB.
    #[arg(long, default_value_t = 64)]
    segment_mib: u64,
    /// Data directory on a real disk [default: next to this executable].
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    cleanup::install_signal_handler();
    ensure!(
        arguments.runs > 0 && arguments.sessions > 0 && arguments.locks_each > 0,
        "--runs, --sessions and --locks-each must be positive"
    );
    let parent_dir = match &arguments.data {
        Some(directory) => directory.clone(),
        None => std::env::current_exe()?.parent().context("executable has no parent directory")?.to_owned(),
    };
    std::fs::create_dir_all(&parent_dir).with_context(|| format!("{}", parent_dir.display()))?;
    let directory = tempfile::Builder::new().prefix("restart-").tempdir_in(&parent_dir)?;
    cleanup::register_directory(directory.path().to_owned());
    println!("{}", describe_machine(&parent_dir));
    let Prepared { fresh, late, snapshot, mut bench, mut clients } = prepare(directory.path(), &arguments)?;
    println!(
        "{} sessions, {} locks, {} entries; latest snapshot at index {}",
        bench.table.sessions_len(),
        bench.table.locks_len(),
        bench.index,
        snapshot.index
    );
    println!();
    slices::measure(&mut bench, &mut clients, snapshot);
    // Free this memory for the node under test.
    drop((bench, clients));
    measure_snapshot_load(&late, snapshot, arguments.runs)?;
    println!();
    let mut table = table(["node startup", "p50", "worst"]);
    for (label, data) in [("shortest replay", &fresh), ("longest replay", &late)] {
        let mut starts = Vec::new();
        for _ in 0..arguments.runs {
            starts.push(StartupTimes::measure(data)?);
            // With a small state, the node may finish a snapshot before it is killed, which would shorten the
            // next start.
            if newest_snapshot(data)? != Some(snapshot.index) {
                println!("  (skipping remaining runs: the node wrote a new snapshot)");
                break;
            }
        }
        let times = |time: fn(&StartupTimes) -> Duration| starts.iter().map(time).collect::<Vec<_>>();
        table.add_row(row(&format!("{label}: serving"), &times(|start| start.serving)));
        table.add_row(row("  CPU time", &times(|start| start.serving_cpu)));
        table.add_row(row(&format!("{label}: first session"), &times(|start| start.granting)));
        table.add_row(row("  CPU time", &times(|start| start.granting_cpu)));
    }
    println!("{table}");
    Ok(())
}

/// The data directories and state under test.
struct Prepared {
    /// A data directory just after a snapshot.
    fresh: PathBuf,
    /// The same directory just before the next snapshot completes: the worst case for replay.
    late: PathBuf,
    /// The latest snapshot in both directories.
    snapshot: SnapshotId,
    bench: Bench,
    clients: Clients,
}

fn prepare(directory: &Path, arguments: &Arguments) -> anyhow::Result<Prepared> {
    let fresh = directory.join("fresh");
    let late = directory.join("late");
    format(&late, NODE, None, SINGLE_CELL, arguments.segment_mib);
    StartupTimes::measure(&late).context("bootstrapping the node")?;
    let mut large = LargeState::fill(&late, arguments.sessions, arguments.locks_each)?;
    let mut snapshot = large.take_snapshot()?;
    for _ in 1..SNAPSHOTS {
        large.churn_until_snapshot_due()?;
        snapshot = large.take_snapshot()?;
    }
    std::fs::create_dir(&fresh)?;
    for entry in std::fs::read_dir(&late)? {
        let entry = entry?;
        let copy = fresh.join(entry.file_name());
        std::fs::copy(entry.path(), &copy)?;
        // Evict the copy from the page cache, as if the node had written it with `O_DIRECT`.
        let copy = std::fs::File::open(copy)?;
        copy.sync_all()?;
        rustix::fs::fadvise(&copy, 0, None, rustix::fs::Advice::DontNeed)?;
    }
    large.churn_until_snapshot_due()?;
    large.churn_until_snapshot_done(snapshot.index)?;
    let LargeState { mut bench, clients, .. } = large;
    bench.record_entries(false);
    Ok(Prepared { fresh, late, snapshot, bench, clients })
}

/// Times loading the snapshot with reads (as at startup) and with `mmap`, each from a cold page cache.
fn measure_snapshot_load(data: &Path, snapshot: SnapshotId, runs: usize) -> anyhow::Result<()> {
    let file = FileName::Snapshot { cell: CELL, index: snapshot.index };
    let cached = std::fs::File::open(data.join(file.to_string()))?;
    let mut read = Vec::new();
    let mut mapped = Vec::new();
    let mut times = [(false, &mut read), (true, &mut mapped)];
    for _ in 0..runs {
        for (is_mapped, times) in &mut times {
            rustix::fs::fadvise(&cached, 0, None, rustix::fs::Advice::DontNeed)?;
            let started = Instant::now();
            if *is_mapped {
                let mut directory = ReadOnlyDirectory::open(data)?;
                let frozen = directory.freeze_snapshot(CELL, snapshot.index);
                frozen.map_err(|error| anyhow::anyhow!("{file}: {error}"))?;
                load(&mut directory, snapshot)?;
            } else {
                load(&mut DataDirectory::open(data)?, snapshot)?;
            }
            times.push(started.elapsed());
        }
    }
    println!();
    let title = format!("loading a snapshot of {} MiB", cached.metadata()?.len() >> 20);
    let mut table = table([title.as_str(), "p50", "worst"]);
    table.add_row(row("read", &read));
    table.add_row(row("mapped", &mapped));
    println!("{table}");
    Ok(())
}

fn load(storage: &mut dyn StorageRead, snapshot: SnapshotId) -> anyhow::Result<()> {
    let mut loader = TableLoader::new(Limits::default());
    let mut failed = None;
    load_snapshot(storage, CELL, snapshot, &mut |bytes| failed = failed.or(loader.push(bytes).err()))?;
    if let Some(error) = failed {
        return Err(error.into());
    }
    // Exclude deallocation from the timing.
    std::mem::forget(black_box(loader.finish()?));
    Ok(())
}

/// Timings of one node start.
struct StartupTimes {
    /// Time from spawn until the node logs that it is serving.
    serving: Duration,
    /// CPU time used during `serving`.
    serving_cpu: Duration,
    /// Time from spawn until the first session is open.
    granting: Duration,
    /// CPU time used during `granting`.
    granting_cpu: Duration,
}

impl StartupTimes {
    /// Starts a node process, times it, and kills it.
    fn measure(data: &Path) -> anyhow::Result<StartupTimes> {
        let started = Instant::now();
        let (process, address) = spawn(data)?;
        let serving = started.elapsed();
        let serving_cpu = cpu_time(process.id())?;
        find_leader(&[address], START_TIMEOUT)?;
        Ok(StartupTimes {
            serving,
            serving_cpu,
            granting: started.elapsed(),
            granting_cpu: cpu_time(process.id())?,
        })
    }
}

fn newest_snapshot(data: &Path) -> anyhow::Result<Option<LogIndex>> {
    let files = ReadOnlyDirectory::open(data)?.list();
    let files = files.map_err(|error| anyhow::anyhow!("{}: {error}", data.display()))?;
    let index = |(file, _)| {
        let FileName::Snapshot { index, .. } = file else { return None };
        Some(index)
    };
    Ok(files.into_iter().filter_map(index).max())
}

/// Spawns a node, waits until it is serving, and returns it with its client address.
fn spawn(data: &Path) -> anyhow::Result<(Process, SocketAddr)> {
    let client = free_port();
    let peer = free_port();
    let node =
        NodeSpec { id: NODE, data: data.to_owned(), config: data.with_extension("toml"), client, peer };
    std::fs::write(&node.config, config(&node, std::slice::from_ref(&node), "cell_memory_mib = 2048"))?;
    let mut process = Process::start(["serve".as_ref(), "--config".as_ref(), node.config.as_os_str()]);
    let deadline = Instant::now() + START_TIMEOUT;
    while !process.stderr().contains(" serving ") {
        ensure!(
            Instant::now() < deadline,
            "node is not serving after {START_TIMEOUT:?}: {}",
            process.stderr()
        );
        ensure!(process.is_running(), "node exited: {}", process.stderr());
        thread::sleep(POLL_INTERVAL);
    }
    Ok((process, client))
}

fn row(label: &str, times: &[Duration]) -> [String; 3] {
    let ms = times.iter().map(|time| time.as_secs_f64() * 1e3);
    let p50 = median(ms.clone()).expect("there is at least one run");
    [label.to_owned(), format!("{p50:.0} ms"), format!("{:.0} ms", ms.fold(0.0, f64::max))]
}
