//! Measures durable write latency.
//!
//! The measurements are bounded in time and disk space, and leave no files behind.

use std::fs;
use std::io::{self, IoSlice};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant};

use lockstep_io::AlignedBuf;
use lockstep_io::probe::SCRATCH_PREFIX;
use lockstep_io::storage::open_or_buffered;
use rustix::fs::{CWD, OFlags};
use rustix::io::ReadWriteFlags;
use serde::Serialize;

/// Concurrency levels to measure. Each shard of a node is one writer.
const WRITERS: [u32; 4] = [1, 2, 4, 8];
/// Duration of the measurement at each concurrency level.
const WRITE_DURATION: Duration = Duration::from_millis(600);
/// Size of each writer's file. Writes wrap around.
const FILE_BYTES: u64 = 4 * 1024 * 1024;
const BLOCK_BYTES: usize = 4096;
/// Size of the writes that fill a file. Each waits for the disk and then for a CPU, so they must be few.
const FILL_BYTES: usize = 1024 * 1024;

/// The measured performance of a host.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Measurements {
    /// Number of CPUs available to the process.
    pub cores: u32,
    /// Latency of durable 4 KiB writes to zero-filled space, by ascending concurrency.
    pub durable_writes: Vec<DurableWrites>,
}

/// Durable write latency at one concurrency level.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct DurableWrites {
    /// Number of concurrent writers, each writing sequentially to its own file.
    pub writers: u32,
    /// Median latency in microseconds.
    pub p50_us: u128,
    /// 99th percentile.
    pub p99_us: u128,
    /// Maximum.
    pub max_us: u128,
}

impl Measurements {
    /// Measures this host and the disk that holds `directory`. Takes about 3 s.
    ///
    /// # Errors
    ///
    /// Fails if durable writes to the directory fail.
    pub fn measure(directory: &Path) -> io::Result<Measurements> {
        let writes = WRITERS.iter().map(|writers| measure_concurrent_writes(directory, *writers));
        Ok(Measurements {
            cores: thread::available_parallelism()
                .map_or(1, |cores| u32::try_from(cores.get()).unwrap_or(u32::MAX)),
            durable_writes: writes.collect::<io::Result<_>>()?,
        })
    }
}

fn measure_concurrent_writes(directory: &Path, writers: u32) -> io::Result<DurableWrites> {
    let files: io::Result<Vec<OwnedFd>> =
        (0..writers).map(|number| create_scratch_file(directory, number)).collect();
    let files = files?;
    let barrier = Barrier::new(files.len());
    let times: io::Result<Vec<Vec<Duration>>> = thread::scope(|scope| {
        let writers: Vec<_> = files.iter().map(|file| scope.spawn(|| run_writer(file, &barrier))).collect();
        writers.into_iter().map(|writer| writer.join().expect("a writer does not panic")).collect()
    });
    let mut times = times?.concat();
    times.sort_unstable();
    let [p50_us, p99_us, max_us] =
        [50, 99, 100].map(|percent| times[(times.len() - 1) * percent / 100].as_micros());
    Ok(DurableWrites { writers, p50_us, p99_us, max_us })
}

/// Creates a zero-filled file, unlinked so that a crash leaves nothing behind.
fn create_scratch_file(directory: &Path, number: u32) -> io::Result<OwnedFd> {
    let path = directory.join(format!("{SCRATCH_PREFIX}latency-{}-{number}", std::process::id()));
    // A crash before the unlink leaves the file behind, and process ids repeat.
    _ = fs::remove_file(&path);
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::DIRECT | OFlags::CLOEXEC;
    let file = open_or_buffered(CWD, &path, flags)?;
    fs::remove_file(&path)?;
    let zeros = AlignedBuf::zeroed(FILL_BYTES);
    for offset in (0..FILE_BYTES).step_by(FILL_BYTES) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measuring_leaves_no_files() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/tuning-figures");
        fs::create_dir_all(&directory).expect("the directory is created");
        let measurements = Measurements::measure(&directory).expect("the measurement succeeds");
        assert!(measurements.cores > 0, "{measurements:?}");
        assert_eq!(measurements.durable_writes.iter().map(|it| it.writers).collect::<Vec<_>>(), WRITERS);
        assert!(
            measurements.durable_writes.iter().all(|it| it.p50_us <= it.p99_us && it.max_us > 0),
            "{measurements:?}"
        );
        assert_eq!(fs::read_dir(&directory).expect("the directory exists").count(), 0);
    }

    #[test]
    fn missing_directory_returns_os_error() {
        let error =
            Measurements::measure(Path::new("/nowhere/at/all")).expect_err("there is no such directory");
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }
}
