//! Measures durable write latency and loopback messaging cost for capacity planning.
//!
//! The measurements are bounded in time and disk space, and leave no files behind.

use std::fs;
use std::io::{self, IoSlice, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant};

use lockstep_ring::AlignedBuf;
use lockstep_ring::storage::open_or_buffered;
use rustix::fs::{CWD, OFlags};
use rustix::io::ReadWriteFlags;
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::background::BackgroundLoad;
use crate::durations::Durations;

/// Concurrency levels to measure. Each shard of a node is one writer.
const WRITERS: [u32; 4] = [1, 2, 4, 8];
/// Duration of the measurement at each concurrency level.
const WRITE_DURATION: Duration = Duration::from_millis(600);
/// Size of each writer's file. Writes wrap around.
const FILE_BYTES: u64 = 4 * 1024 * 1024;
const BLOCK_BYTES: usize = 4096;
/// Round trips per batch. Only the cheapest batch is used, to filter out interference.
const EXCHANGES: usize = 1_000;
const BATCHES: usize = 12;
const MESSAGE_BYTES: usize = 128;

/// The measured performance of a host. Capacity planning reads its JSON form.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Measurements {
    /// Number of CPUs available to the process.
    pub cores: u32,
    /// Fraction of total CPU capacity (0 to 1) used by other processes during the measurement, if known.
    pub busy_elsewhere: Option<f64>,
    /// CPU time of a loopback round trip between two threads on one core, in microseconds.
    pub exchange_cpu_us: f64,
    /// Latency of a loopback round trip between two unpinned threads.
    pub exchanges: Durations,
    /// Latency of durable 4 KiB writes to zero-filled space, by ascending concurrency.
    pub durable_writes: Vec<DurableWrites>,
}

/// Durable write latency at one concurrency level.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DurableWrites {
    /// Number of concurrent writers, each writing sequentially to its own file.
    pub writers: u32,
    /// The write latencies.
    pub times: Durations,
}

impl Measurements {
    /// Measures this host and the disk that holds `directory`. Takes about 3 s.
    ///
    /// # Errors
    ///
    /// Fails if durable writes to the directory or loopback connections fail.
    pub fn measure(directory: &Path) -> io::Result<Measurements> {
        let (background, before) = (BackgroundLoad::start(), cpu_time(ClockId::ProcessCPUTime));
        let (exchange_cpu_us, exchanges) = (exchange_on_one_core()?, exchange()?.1);
        let durable_writes = durable_writes(directory, &WRITERS)?;
        let own = cpu_time(ClockId::ProcessCPUTime).saturating_sub(before);
        Ok(Measurements {
            cores: thread::available_parallelism()
                .map_or(1, |cores| u32::try_from(cores.get()).unwrap_or(u32::MAX)),
            busy_elsewhere: background.share(own),
            exchange_cpu_us,
            exchanges,
            durable_writes,
        })
    }
}

/// Measures durable writes in `directory` at each concurrency level in `writers`.
///
/// # Errors
///
/// Fails if a file cannot be created or written.
pub fn durable_writes(directory: &Path, writers: &[u32]) -> io::Result<Vec<DurableWrites>> {
    let measure = |writers: &u32| {
        Ok(DurableWrites { writers: *writers, times: measure_concurrent_writes(directory, *writers)? })
    };
    writers.iter().map(measure).collect()
}

fn measure_concurrent_writes(directory: &Path, writers: u32) -> io::Result<Durations> {
    let files: io::Result<Vec<OwnedFd>> =
        (0..writers).map(|number| create_scratch_file(directory, number)).collect();
    let files = files?;
    let barrier = Barrier::new(files.len());
    let times: io::Result<Vec<Vec<Duration>>> = thread::scope(|scope| {
        let writers: Vec<_> = files.iter().map(|file| scope.spawn(|| run_writer(file, &barrier))).collect();
        writers.into_iter().map(|writer| writer.join().expect("a writer does not panic")).collect()
    });
    Ok(Durations::from_samples(&times?.concat()))
}

/// Creates a zero-filled file, unlinked so that a crash leaves nothing behind.
fn create_scratch_file(directory: &Path, number: u32) -> io::Result<OwnedFd> {
    let path = directory.join(format!(".latency-sample-{}-{number}", std::process::id()));
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::DIRECT | OFlags::CLOEXEC;
    let file = open_or_buffered(CWD, &path, flags)?;
    fs::remove_file(&path)?;
    let zeros = AlignedBuf::zeroed(BLOCK_BYTES);
    for offset in (0..FILE_BYTES).step_by(BLOCK_BYTES) {
        write(&file, &zeros, offset, ReadWriteFlags::empty())?;
    }
    rustix::fs::fsync(&file)?;
    Ok(file)
}

fn run_writer(file: &OwnedFd, barrier: &Barrier) -> io::Result<Vec<Duration>> {
    let mut block = AlignedBuf::zeroed(BLOCK_BYTES);
    block.fill(0x5a);
    let mut times = Vec::new();
    barrier.wait();
    let started_at = Instant::now();
    for offset in (0..FILE_BYTES).step_by(BLOCK_BYTES).cycle() {
        let before = Instant::now();
        write(file, &block, offset, ReadWriteFlags::DSYNC)?;
        times.push(before.elapsed());
        if started_at.elapsed() > WRITE_DURATION {
            break;
        }
    }
    Ok(times)
}

fn write(file: &OwnedFd, block: &[u8], offset: u64, flags: ReadWriteFlags) -> io::Result<()> {
    let written =
        rustix::io::retry_on_intr(|| rustix::io::pwritev2(file, &[IoSlice::new(block)], offset, flags))?;
    if written == block.len() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
}

/// CPU time per round trip with both threads pinned to one core, in microseconds. Unpinned, the result would
/// vary with thread placement.
fn exchange_on_one_core() -> io::Result<f64> {
    let pinned = thread::spawn(|| {
        let mut core = CpuSet::new();
        core.set(sched_getcpu());
        sched_setaffinity(None, &core)?;
        Ok(exchange()?.0)
    });
    pinned.join().expect("measuring does not panic")
}

/// Runs loopback round trips between two threads. Returns the CPU time per round trip of the cheapest batch,
/// in microseconds, and the latencies.
fn exchange() -> io::Result<(f64, Durations)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let mut client = TcpStream::connect(listener.local_addr()?)?;
    let (mut server, _) = listener.accept()?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    // Move the client socket into the closure, so that an early return closes it and stops the echo thread.
    thread::scope(move |scope| {
        // Each reply carries the echo thread's CPU time so far.
        let echo = scope.spawn(move || -> io::Result<()> {
            let mut message = [0; MESSAGE_BYTES];
            for _ in 0..BATCHES * EXCHANGES {
                server.read_exact(&mut message)?;
                let used = cpu_time(ClockId::ThreadCPUTime).as_secs_f64();
                message[..8].copy_from_slice(&used.to_le_bytes());
                server.write_all(&message)?;
            }
            Ok(())
        });
        let mut times = Vec::with_capacity(BATCHES * EXCHANGES);
        let (mut cpu_min, mut before) = (f64::MAX, None);
        for _ in 0..BATCHES {
            let mut message = [0; MESSAGE_BYTES];
            for _ in 0..EXCHANGES {
                let sent = Instant::now();
                client.write_all(&message)?;
                client.read_exact(&mut message)?;
                times.push(sent.elapsed());
            }
            let server_cpu = f64::from_le_bytes(message[..8].try_into().expect("eight bytes"));
            let used = server_cpu + cpu_time(ClockId::ThreadCPUTime).as_secs_f64();
            if let Some(before) = before.replace(used) {
                cpu_min = cpu_min.min(used - before);
            }
        }
        echo.join().expect("the echo thread does not panic")?;
        #[allow(clippy::cast_precision_loss, reason = "a small constant")]
        let exchanges = EXCHANGES as f64;
        Ok((cpu_min * 1e6 / exchanges, Durations::from_samples(&times)))
    })
}

fn cpu_time(clock: ClockId) -> Duration {
    let time = clock_gettime(clock);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measuring_leaves_no_files() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/tuning-figures");
        fs::create_dir_all(&directory).expect("the directory is created");
        let measurements = Measurements::measure(&directory).expect("the measurement succeeds");
        assert!(measurements.cores > 0 && measurements.exchange_cpu_us > 0.0, "{measurements:?}");
        assert_eq!(measurements.durable_writes.iter().map(|it| it.writers).collect::<Vec<_>>(), WRITERS);
        assert!(
            measurements.durable_writes.iter().all(|it| it.times.validation_error().is_none()),
            "{measurements:?}"
        );
        assert_eq!(measurements.exchanges.count(), (BATCHES * EXCHANGES) as u64);
        assert_eq!(fs::read_dir(&directory).expect("the directory exists").count(), 0);
    }

    #[test]
    fn missing_directory_returns_os_error() {
        let error =
            Measurements::measure(Path::new("/nowhere/at/all")).expect_err("there is no such directory");
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }
}
