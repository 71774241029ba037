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
use hdrhistogram::Histogram;
use lockstep_benches::cpu::{cpu_time, keep_apart};
use lockstep_benches::describe_machine;
use lockstep_benches::large_state::{Clients, LargeState};
use lockstep_benches::pace::{Course, Pace, Rate, Sample, drive};
use lockstep_benches::setup::{CELL, find_leader};
use lockstep_benches::table::{Bench, Client, Hold};
use lockstep_benches::windows::{Kind, Seen, Watch, Window, above_percent, neighbours};
use lockstep_core::SNAPSHOT_SLICE_BYTES;
use lockstep_core::table::{Limits, TableLoader};
use lockstep_local::cleanup;
use lockstep_local::cluster::{NodeSpec, config, free_port};
use lockstep_local::connection::Connection;
use lockstep_local::process::{Process, SINGLE_CELL, format};
use lockstep_ring::storage::{DataDirectory, ReadOnlyDirectory};
use lockstep_wal::disk::{FileName, StorageRead};
use lockstep_wal::layout::SNAPSHOT_WRITE_BYTES_MAX;
use lockstep_wal::{SnapshotId, encode_snapshot_chunk, load_snapshot};
use lockstep_wire::LogIndex;
use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;
use rustix::time::{ClockId, clock_gettime};

const NODE: u16 = 1;
/// Interval between checks for a serving node, and thus the resolution of the measurement.
const POLL_INTERVAL: Duration = Duration::from_micros(200);
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of snapshots after which the log has reached its steady-state length.
const SNAPSHOTS: usize = 3;
/// Snapshots whose slices are timed.
const SNAPSHOTS_SLICED: usize = 5;
/// Pairs of entries that are timed in one window.
const WINDOW: usize = 20_000;
/// Windows without a snapshot under way, and as many with one.
const WINDOWS: usize = 10;
/// Connections that drive a node.
const CONNECTIONS: usize = 64;
/// How long it may take until a load has its pace.
const PACE_MAX: Duration = Duration::from_secs(60);
/// How long the windows under load may take together.
const LOAD_MAX: Duration = Duration::from_secs(500);
/// The load unless another one is asked for, in writes a second: as the state is one cell's, its part of the 33,000 that a node
/// with eight cells is made for.
const RATE: u32 = 4_125;
/// What is promised: by how many percent medians differ at most, how long the longest slice of a snapshot is, and by how many
/// us a snapshot delays one write of a thousand.
const MEDIANS_PERCENT_MAX: f64 = 5.0;
const SLICE_MAX: Duration = Duration::from_millis(2);
const DELAY_US_MAX: f64 = 2_000.0;
/// The longest time of an entry that is told apart, in ns.
const ENTRY_NS_MAX: u64 = 1_000_000_000;
/// Steps of constant work before a slice, which take about as long as that.
const CONSTANT_WORK: u64 = 400_000;
/// Reads, likewise, and the places that they go around: 256 MiB of them.
const CONSTANT_READS: u32 = 1_600;
const PLACES: u32 = 1 << 26;
/// Pairs of entries between two slices: a thousand a piece are what a busy cell applies while the disk takes one.
const BETWEEN_SLICES: usize = 500;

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
    /// Windows of a node under load with a snapshot under way, and as many without one; 0 for no load.
    #[arg(long, default_value_t = 18)]
    windows: usize,
    /// The load in writes a second.
    #[arg(long, default_value_t = RATE, value_parser = clap::value_parser!(u32).range(10..))]
    rate: u32,
    /// The load as a part of what the node reaches, instead.
    #[arg(long, conflicts_with = "rate", value_parser = share)]
    share: Option<f64>,
    /// Data directory on a real disk [default: next to this executable].
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

fn share(text: &str) -> Result<f64, String> {
    let value: f64 = text.parse().map_err(|_| format!("`{text}` is not a number"))?;
    if (0.01..=0.95).contains(&value) { Ok(value) } else { Err(format!("{text} is not from 0.01 to 0.95")) }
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
    let Prepared { fresh, holders, late, snapshot, mut bench, mut clients } =
        prepare(directory.path(), &arguments)?;
    println!(
        "{} sessions, {} locks, {} entries; latest snapshot at index {}",
        bench.table.sessions_len(),
        bench.table.locks_len(),
        bench.index,
        snapshot.index
    );
    println!();
    slices(&mut bench, &mut clients, snapshot);
    windows(&mut bench, &mut clients)?;
    // Free this memory for the node under test.
    drop((bench, clients));
    measure_snapshot_load(&late, snapshot, arguments.runs)?;
    println!();
    println!("node startup                           p50       worst");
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
        print_times(&format!("{label}: serving"), &mut times(|start| start.serving));
        print_times("  CPU time", &mut times(|start| start.serving_cpu));
        print_times(&format!("{label}: first session"), &mut times(|start| start.granting));
        print_times("  CPU time", &mut times(|start| start.granting_cpu));
    }
    println!();
    if arguments.windows > 0 {
        under_load(&fresh, holders, &arguments)?;
    }
    Ok(())
}

/// The data directories and state under test.
struct Prepared {
    /// A data directory just after a snapshot.
    fresh: PathBuf,
    /// The clients and their holds in `fresh`.
    holders: Vec<(Client, Vec<Hold>)>,
    /// The same directory just before the next snapshot completes: the worst case for replay.
    late: PathBuf,
    /// The latest snapshot in both directories.
    snapshot: SnapshotId,
    bench: Bench,
    clients: Clients,
}

fn prepare(directory: &Path, arguments: &Arguments) -> anyhow::Result<Prepared> {
    let (fresh, late) = (directory.join("fresh"), directory.join("late"));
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
    let holders = large.clients.holders();
    large.churn_until_snapshot_due()?;
    large.churn_until_snapshot_done(snapshot.index)?;
    let LargeState { mut bench, clients, .. } = large;
    bench.record_entries(false);
    Ok(Prepared { fresh, holders, late, snapshot, bench, clients })
}

/// Writes whole snapshots while entries go on, and says what each slice adds to a turn of the shard: making it, the log's copy
/// of a piece when it is the last one of that, and the disk's copy when enough pieces have come together. Once by the clock, and
/// once by the time that this thread had the processor, which is what is left when the machine has other work, too.
///
/// What a virtual machine's host does meanwhile is in both, at random places; what is long by itself is so again at the same
/// place of the next snapshot. So the longest slice is judged twice: by the median of the longest of each snapshot, which has what
/// the host does in it, and with each slice as the median of its times, which leaves out what does not come at one place twice.
/// Above stand the longest ones as they were, and how many were too long, of slices and of work that never changes.
fn slices(bench: &mut Bench, clients: &mut Clients, snapshot: SnapshotId) {
    let memory = places_to_read();
    let sliced: Vec<Sliced> =
        (0..SNAPSHOTS_SLICED).map(|_| write_in_slices(bench, clients, snapshot, &memory)).collect();
    let count: usize = sliced.iter().map(|sliced| sliced.elapsed.len()).sum();
    println!("a slice of a snapshot, {count} of {SNAPSHOTS_SLICED} snapshots");
    let of = |times: fn(&Sliced) -> &Vec<Duration>| sliced.iter().map(|it| &**times(it)).collect::<Vec<_>>();
    let (by_the_clock, of_work) = (of(|it| &it.elapsed), of(|it| &it.worked));
    print_slices("by the clock", &by_the_clock);
    print_slices("of work", &of_work);
    print_slices("constant work between them, by the clock", &of(|it| &it.constant));
    print_slices("constant reads between them, by the clock", &of(|it| &it.reading));
    for (label, times) in [("by the clock", by_the_clock), ("of work", of_work)] {
        let judged = [
            ("the median over snapshots", median_longest(&times)),
            ("each slice as the median of its times", longest_median(&times)),
        ];
        for (how, longest) in judged {
            verdict(
                &format!(
                    "the longest slice adds less than {SLICE_MAX:?} to a turn, {label}, {how}: {} us",
                    longest.as_micros()
                ),
                longest < SLICE_MAX,
            );
        }
    }
}

/// Prints what the slices of each snapshot took, or what stands beside them.
fn print_slices(label: &str, snapshots: &[&[Duration]]) {
    let mut all = snapshots.concat();
    all.sort_unstable();
    let longest: Vec<u128> =
        snapshots.iter().filter_map(|times| times.iter().max()).map(Duration::as_micros).collect();
    println!(
        "  {label}: p50 {} us, p99 {} us, the longest of each snapshot {longest:?} us, {} not below {SLICE_MAX:?}",
        all[all.len() / 2].as_micros(),
        all[all.len() * 99 / 100].as_micros(),
        all.iter().filter(|time| **time >= SLICE_MAX).count()
    );
}

/// The longest slice of a snapshot, the median over the snapshots.
fn median_longest(snapshots: &[&[Duration]]) -> Duration {
    let mut longest: Vec<Duration> =
        snapshots.iter().filter_map(|times| times.iter().max().copied()).collect();
    longest.sort_unstable();
    longest[longest.len() / 2]
}

/// The longest of the slices, each as the median of its times, of which every snapshot has one.
fn longest_median(snapshots: &[&[Duration]]) -> Duration {
    let slices = snapshots.iter().map(|times| times.len()).max().unwrap_or(0);
    let middles = (0..slices).map(|at| {
        let mut times: Vec<Duration> = snapshots.iter().filter_map(|times| times.get(at).copied()).collect();
        times.sort_unstable();
        times[times.len() / 2]
    });
    middles.max().expect("a snapshot has a slice")
}

/// What the slices of one snapshot took.
#[derive(Debug, Default)]
struct Sliced {
    elapsed: Vec<Duration>,
    worked: Vec<Duration>,
    /// What [`constant_work`] took between them.
    constant: Vec<Duration>,
    /// Likewise [`constant_reads`].
    reading: Vec<Duration>,
}

fn write_in_slices(bench: &mut Bench, clients: &mut Clients, snapshot: SnapshotId, memory: &[u32]) -> Sliced {
    let Sliced { mut elapsed, mut worked, mut constant, mut reading } = Sliced::default();
    let (mut chunk, mut extents) = (Vec::new(), Vec::new());
    let mut buffer = vec![1; SNAPSHOT_WRITE_BYTES_MAX];
    bench.table.begin_snapshot();
    let (mut number, mut place) = (0, 0);
    loop {
        let started = Instant::now();
        constant_work();
        constant.push(started.elapsed());
        let started = Instant::now();
        place = constant_reads(memory, place);
        reading.push(started.elapsed());
        let (started, work_begun) = (Instant::now(), worked_so_far());
        let room = SNAPSHOT_CHUNK_BYTES_MAX - chunk.len();
        let is_last = bench.table.write_snapshot(&mut chunk, room.min(SNAPSHOT_SLICE_BYTES));
        if is_last || chunk.len() == SNAPSHOT_CHUNK_BYTES_MAX {
            encode_snapshot_chunk(CELL, snapshot, number, is_last, &chunk, &mut extents);
            chunk.clear();
            number += 1;
        }
        if is_last || extents.len() == SNAPSHOT_WRITE_BYTES_MAX {
            black_box(&mut buffer)[..extents.len()].copy_from_slice(&extents);
            extents.clear();
        }
        worked.push(worked_so_far() - work_begun);
        elapsed.push(started.elapsed());
        if is_last {
            break;
        }
        for _ in 0..BETWEEN_SLICES {
            let (client, name, hold) = clients.next_hold();
            bench.reacquire(client, &name, hold);
        }
    }
    while bench.table.free_garbage_slice() {}
    Sliced { elapsed, worked, constant, reading }
}

/// Needs no memory: what makes it longer at one time than at another is the machine.
fn constant_work() {
    let steps =
        (0..CONSTANT_WORK).fold(1_u64, |seen, step| (seen ^ step).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    black_box(steps);
}

/// Goes through memory as a slice does, from one place to another that is not near: each read waits for the one before. Gives
/// where to go on.
fn constant_reads(memory: &[u32], place: u32) -> u32 {
    (0..CONSTANT_READS).fold(place, |place, _| memory[place as usize])
}

/// Memory for [`constant_reads`]: each place has the next one, and all are on one way around.
fn places_to_read() -> Vec<u32> {
    // A linear congruential generator has its full period here, because the increment is odd and the factor 1 modulo 4; places
    // that follow each other are far apart.
    (0..PLACES).map(|place| place.wrapping_mul(0x0019_660d).wrapping_add(0x3c6e_f35f) % PLACES).collect()
}

/// How long this thread has had a processor.
fn worked_so_far() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::try_from(time).expect("it is not negative")
}

/// Times entries in windows that take turns: without a snapshot, and from the beginning of one on, when most is copied.
fn windows(bench: &mut Bench, clients: &mut Clients) -> anyhow::Result<()> {
    let times = || Histogram::new_with_bounds(1, ENTRY_NS_MAX, 3);
    let (mut without, mut meanwhile) = (times()?, times()?);
    for _ in 0..WINDOWS {
        window(bench, clients, &mut without);
        bench.table.begin_snapshot();
        window(bench, clients, &mut meanwhile);
        bench.table.abandon_snapshot();
        while bench.table.free_garbage_slice() {}
    }
    for (label, times) in [("without a snapshot", &without), ("while one is written", &meanwhile)] {
        println!(
            "an entry {label}: p50 {} ns, p99 {} ns",
            times.value_at_quantile(0.5),
            times.value_at_quantile(0.99)
        );
    }
    println!("medians: {:.2} x", ratio(meanwhile.value_at_quantile(0.5), without.value_at_quantile(0.5)));
    Ok(())
}

fn window(bench: &mut Bench, clients: &mut Clients, times: &mut Histogram<u64>) {
    for _ in 0..WINDOW {
        let (client, name, hold) = clients.next_hold();
        let started = Instant::now();
        bench.reacquire(client, black_box(&name), hold);
        // Two entries.
        times.saturating_record(u64::try_from(started.elapsed().as_nanos()).unwrap_or(u64::MAX) / 2);
    }
}

/// Drives a node with all its locks at a fixed pace, and compares the windows in which it wrote a snapshot with those in
/// which it wrote none.
fn under_load(data: &Path, holders: Vec<(Client, Vec<Hold>)>, arguments: &Arguments) -> anyhow::Result<()> {
    let rate = match arguments.share {
        Some(share) => Rate::Share(share),
        None => Rate::PerSecond(f64::from(arguments.rate)),
    };
    let (process, address) = spawn(data)?;
    let leader = find_leader(&[address], START_TIMEOUT)?;
    let locks = Connection::open(leader, CELL)?.status()?.locks;
    // Else windows differ by where the kernel puts node and driver, and by more than what is looked for.
    let apart = if keep_apart(process.id())? { ", driven from another processor" } else { "" };
    let course = Course::default();
    let pace = Pace { connections: CONNECTIONS.min(holders.len()), rate };
    let (samples, windows) = thread::scope(|scope| {
        let load = scope.spawn(|| drive(leader, holders, &pace, &course));
        let watch = Watch {
            process: &process,
            staging: data.join(FileName::SnapshotStaging { cell: CELL }.to_string()),
            is_loaded: &|| !load.is_finished(),
        };
        let windows = watch.wait_for_pace(&course, PACE_MAX).and_then(|pace| {
            println!("a node under load at {pace:.0} writes/s{apart}");
            watch.run(arguments.windows, Instant::now() + LOAD_MAX)
        });
        course.end();
        // If it failed, the windows did for that reason.
        let samples = load.join().map_err(|_| anyhow::anyhow!("the load has panicked"))??;
        anyhow::Ok((samples, windows?))
    })?;
    let left = Connection::open(leader, CELL)?.status()?.locks;
    ensure!(left >= locks - locks / 4, "of {locks} locks {left} are left: the load has lost sessions");
    report(&samples, &windows)
}

fn report(samples: &[Sample], windows: &[Window]) -> anyhow::Result<()> {
    let of = |kind| Seen::of(samples, windows, &|_, found| found == kind);
    let (without, meanwhile, after) = (of(Kind::Without)?, of(Kind::Meanwhile)?, of(Kind::After)?);
    println!("                     windows  seconds  writes/s  node busy        p50        p99      p99.9");
    for (label, seen) in
        [("without a snapshot", &without), ("while it writes one", &meanwhile), ("just after one", &after)]
    {
        println!(
            "  {label:<19} {:>6} {:>8.1} {:>9.0} {:>8.0} % {:>7.0} us {:>7.0} us {:>7.0} us",
            seen.windows,
            seen.elapsed.as_secs_f64(),
            seen.writes_per_second(),
            seen.busy_percent(),
            seen.us(0.5),
            seen.us(0.99),
            seen.us(0.999)
        );
    }
    // Of each window by itself, so that one that something else has disturbed says no more than another one.
    let medians = |kind| -> anyhow::Result<Vec<f64>> {
        let of_kind = (0..windows.len()).filter(|at| windows[*at].kind == kind);
        let seen = of_kind.map(|wanted| Seen::of(samples, windows, &|at, _| at == wanted));
        seen.filter(|seen| seen.as_ref().map_or(true, |seen| seen.answered > 0))
            .map(|seen| Ok(seen?.us(0.5)))
            .collect()
    };
    println!("  p50 of each window in us, without: {:.0?}", medians(Kind::Without)?);
    println!("  p50 of each window in us, meanwhile: {:.0?}", medians(Kind::Meanwhile)?);
    let (mut above, mut beginnings, mut ends) = (Vec::new(), Vec::new(), Vec::new());
    for (quiet, written) in neighbours(windows) {
        let of = |window| Seen::of(samples, &[window], &|_, _| true);
        let (without, meanwhile) = (of(quiet)?, of(written)?);
        if !without.latency.is_empty() && !meanwhile.latency.is_empty() {
            let percent = above_percent(meanwhile.us(0.5), without.us(0.5));
            above.push(percent);
            if written.from < quiet.from { &mut ends } else { &mut beginnings }.push(percent);
        }
    }
    if let (Some(beginning), Some(end)) = (median(&mut beginnings), median(&mut ends)) {
        let whole = above_percent(meanwhile.us(0.5), without.us(0.5));
        println!(
            "  p50 with a snapshot above that without: {beginning:+.1} % where one begins, {end:+.1} % where it ends, {whole:+.1} % in all"
        );
    }
    println!("  p50 with a snapshot above that of the seconds beside it without one, in %: {above:.1?}");
    let Some(above) = median(&mut above) else {
        println!("  no window was long enough to tell");
        return Ok(());
    };
    verdict(
        &format!(
            "medians with and without a snapshot differ by less than {MEDIANS_PERCENT_MAX} %: {above:+.1} % in the middle"
        ),
        above.abs() < MEDIANS_PERCENT_MAX,
    );
    let delay = meanwhile.us(0.999) - without.us(0.999);
    verdict(
        &format!("a snapshot delays p99.9 by less than {DELAY_US_MAX} us: {delay:+.0} us"),
        delay < DELAY_US_MAX,
    );
    Ok(())
}

/// The middle one, or between the two that are, if there is any.
fn median(values: &mut [f64]) -> Option<f64> {
    values.sort_unstable_by(f64::total_cmp);
    let (low, high) = (values.get(values.len().saturating_sub(1) / 2)?, values.get(values.len() / 2)?);
    Some(low.midpoint(*high))
}

fn verdict(label: &str, holds: bool) {
    println!("  {}: {label}", if holds { "holds" } else { "does not hold" });
}

#[expect(clippy::cast_precision_loss, reason = "nanoseconds of an entry are few")]
fn ratio(one: u64, other: u64) -> f64 {
    one as f64 / other as f64
}

/// Times loading the snapshot with reads (as at startup) and with `mmap`, each from a cold page cache.
fn measure_snapshot_load(data: &Path, snapshot: SnapshotId, runs: usize) -> anyhow::Result<()> {
    let file = FileName::Snapshot { cell: CELL, index: snapshot.index };
    let cached = std::fs::File::open(data.join(file.to_string()))?;
    let (mut read, mut mapped) = (Vec::new(), Vec::new());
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
    println!("loading a snapshot of {} MiB             p50       worst", cached.metadata()?.len() >> 20);
    print_times("read", &mut read);
    print_times("mapped", &mut mapped);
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
    let (client, peer) = (free_port(), free_port());
    let node =
        NodeSpec { id: NODE, data: data.to_owned(), config: data.with_extension("toml"), client, peer };
    std::fs::write(&node.config, config(&node, std::slice::from_ref(&node), ""))?;
    let mut process = Process::start(["serve".as_ref(), "--config".as_ref(), node.config.as_os_str()]);
    while !process.stderr().contains(" serving ") {
        ensure!(process.is_running(), "node exited: {}", process.stderr());
        thread::sleep(POLL_INTERVAL);
    }
    Ok((process, client))
}

fn print_times(label: &str, times: &mut [Duration]) {
    times.sort_unstable();
    let ms = |at: usize| times[at].as_millis();
    println!("  {label:<36} {:>5} ms    {:>5} ms", ms(times.len() / 2), ms(times.len() - 1));
}
