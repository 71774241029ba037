//! What a host can do, measured: how long a durable write takes, and what a message costs.
//!
//! This is what capacity planning needs to know of a host. Invariant: measuring is bounded in time and space, and its files are
//! removed. Deliberately absent: a verdict on the figures.

use std::fs;
use std::io::{self, IoSlice, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant};

use lockstep_ring::AlignedBuf;
use rustix::fs::{Mode, OFlags};
use rustix::io::ReadWriteFlags;
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::bystanders::Bystanders;
use crate::durations::Durations;

/// How many write at once, in one measurement after the other: as many logs share a disk as a node has shards.
const WRITERS: [u32; 4] = [1, 2, 4, 8];
/// How long each of them takes.
const WRITING: Duration = Duration::from_millis(600);
/// The file of each writer; it goes round.
const FILE_BYTES: u64 = 4 * 1024 * 1024;
const BLOCK_BYTES: usize = 4096;
/// Messages there and back in one slice. The cheapest slice counts: what others did in the rest is not this host's cost.
const EXCHANGES: usize = 1_000;
const SLICES: usize = 12;
const MESSAGE_BYTES: usize = 128;

/// See the module.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Figures {
    /// Processors that a process may use.
    pub cores: u32,
    /// The part of all processors, from 0 to 1, that others used meanwhile; nothing when the kernel does not say.
    pub busy_elsewhere: Option<f64>,
    /// Processor time that two threads on one core need for a message there and back over loopback, in us.
    pub exchange_cpu_us: f64,
    /// How long such a message took: two threads that wake each other.
    pub exchanges: Durations,
    /// Durable writes of 4 KiB into zeroed space, by how many wrote at once, in rising order.
    pub durable_writes: Vec<DurableWrites>,
}

/// How long durable writes took.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DurableWrites {
    /// How many wrote at once, each into a file of its own, one write after the other.
    pub writers: u32,
    /// How long the writes took.
    pub times: Durations,
}

impl Figures {
    /// Measures this host, and the disk under a directory, for about three seconds.
    ///
    /// # Errors
    /// When the directory does not take durable writes, or nothing can be sent over loopback.
    pub fn measure(directory: &Path) -> io::Result<Figures> {
        let (bystanders, before) = (Bystanders::begin(), cpu_time(ClockId::ProcessCPUTime));
        let (exchange_cpu_us, exchanges) = (exchange_on_one_core()?, exchange()?.1);
        let durable_writes = durable_writes(directory, &WRITERS)?;
        let own = cpu_time(ClockId::ProcessCPUTime).saturating_sub(before);
        Ok(Figures {
            cores: thread::available_parallelism()
                .map_or(1, |cores| u32::try_from(cores.get()).unwrap_or(u32::MAX)),
            busy_elsewhere: bystanders.share(own),
            exchange_cpu_us,
            exchanges,
            durable_writes,
        })
    }
}

/// Measures durable writes under a directory, with so many writers at once, one measurement after the other.
///
/// # Errors
/// When the directory does not take them.
pub fn durable_writes(directory: &Path, writers: &[u32]) -> io::Result<Vec<DurableWrites>> {
    let measure =
        |writers: &u32| Ok(DurableWrites { writers: *writers, times: write_at_once(directory, *writers)? });
    writers.iter().map(measure).collect()
}

fn write_at_once(directory: &Path, writers: u32) -> io::Result<Durations> {
    let files: io::Result<Vec<OwnedFd>> = (0..writers).map(|number| prepare(directory, number)).collect();
    let files = files?;
    let together = Barrier::new(files.len());
    let times: io::Result<Vec<Vec<Duration>>> = thread::scope(|scope| {
        let writers: Vec<_> = files.iter().map(|file| scope.spawn(|| write_on(file, &together))).collect();
        writers.into_iter().map(|writer| writer.join().expect("a writer does not panic")).collect()
    });
    Ok(Durations::of(&times?.concat()))
}

/// A file without a name, so that nothing is left of it, whatever happens. Every block was written with zeros.
fn prepare(directory: &Path, number: u32) -> io::Result<OwnedFd> {
    let path = directory.join(format!(".latency-sample-{}-{number}", std::process::id()));
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::DIRECT | OFlags::CLOEXEC;
    let file = rustix::fs::open(&path, flags, Mode::RUSR | Mode::WUSR)?;
    fs::remove_file(&path)?;
    let zeros = AlignedBuf::zeroed(BLOCK_BYTES);
    for offset in (0..FILE_BYTES).step_by(BLOCK_BYTES) {
        write(&file, &zeros, offset, ReadWriteFlags::empty())?;
    }
    rustix::fs::fsync(&file)?;
    Ok(file)
}

fn write_on(file: &OwnedFd, together: &Barrier) -> io::Result<Vec<Duration>> {
    let mut block = AlignedBuf::zeroed(BLOCK_BYTES);
    block.fill(0x5a);
    let mut times = Vec::new();
    together.wait();
    let began = Instant::now();
    for offset in (0..FILE_BYTES).step_by(BLOCK_BYTES).cycle() {
        let before = Instant::now();
        write(file, &block, offset, ReadWriteFlags::DSYNC)?;
        times.push(before.elapsed());
        if began.elapsed() > WRITING {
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

/// What an exchange costs when both threads share a core, in us. Left to the scheduler, the cost is that of one core
/// or of two by chance, and a plan would change with it.
fn exchange_on_one_core() -> io::Result<f64> {
    let pinned = thread::spawn(|| {
        let mut core = CpuSet::new();
        core.set(sched_getcpu());
        sched_setaffinity(None, &core)?;
        Ok(exchange()?.0)
    });
    pinned.join().expect("measuring does not panic")
}

/// Sends messages there and back between two threads: what one costs their processors at least, in us, and how long they took.
fn exchange() -> io::Result<(f64, Durations)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let mut near = TcpStream::connect(listener.local_addr()?)?;
    let (mut far, _) = listener.accept()?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    // This end goes with the closure, so that the other one ends, too, whatever happens.
    thread::scope(move |scope| {
        // The other end says what its thread has used so far, in each message.
        let echo = scope.spawn(move || -> io::Result<()> {
            let mut message = [0; MESSAGE_BYTES];
            for _ in 0..SLICES * EXCHANGES {
                far.read_exact(&mut message)?;
                let used = cpu_time(ClockId::ThreadCPUTime).as_secs_f64();
                message[..8].copy_from_slice(&used.to_le_bytes());
                far.write_all(&message)?;
            }
            Ok(())
        });
        let mut times = Vec::with_capacity(SLICES * EXCHANGES);
        let (mut least, mut before) = (f64::MAX, None);
        for _ in 0..SLICES {
            let mut message = [0; MESSAGE_BYTES];
            for _ in 0..EXCHANGES {
                let sent = Instant::now();
                near.write_all(&message)?;
                near.read_exact(&mut message)?;
                times.push(sent.elapsed());
            }
            let far = f64::from_le_bytes(message[..8].try_into().expect("eight bytes"));
            let used = far + cpu_time(ClockId::ThreadCPUTime).as_secs_f64();
            if let Some(before) = before.replace(used) {
                least = least.min(used - before);
            }
        }
        echo.join().expect("the other end does not panic")?;
        #[allow(clippy::cast_precision_loss, reason = "it is a thousand")]
        let exchanges = EXCHANGES as f64;
        Ok((least * 1e6 / exchanges, Durations::of(&times)))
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
    fn a_host_is_measured_and_its_directory_left_as_it_was() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/tuning-figures");
        fs::create_dir_all(&directory).expect("a directory can be made");
        let figures = Figures::measure(&directory).expect("it can be measured");
        assert!(figures.cores > 0 && figures.exchange_cpu_us > 0.0, "{figures:?}");
        assert_eq!(figures.durable_writes.iter().map(|it| it.writers).collect::<Vec<_>>(), WRITERS);
        assert!(figures.durable_writes.iter().all(|it| it.times.objection().is_none()), "{figures:?}");
        assert_eq!(figures.exchanges.count(), (SLICES * EXCHANGES) as u64);
        assert_eq!(fs::read_dir(&directory).expect("it is there").count(), 0);
    }

    #[test]
    fn where_nothing_can_be_written_the_kernel_says_why() {
        let error = Figures::measure(Path::new("/nowhere/at/all")).expect_err("there is no such directory");
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }
}
