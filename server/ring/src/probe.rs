//! Startup checks of host requirements.
//!
//! Each check performs the real operation, such as creating the rings or making a durable O_DIRECT write in
//! the data directory, and yields a [`CheckResult`]. Resource limits are raised where permitted. Checks clean
//! up after themselves, even on failure, and do not measure performance.

mod error;

use std::fmt;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};

use io_uring::{IoUring, Probe, opcode};
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::{Errno, ReadWriteFlags};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub use error::ProbeError;

use crate::aligned::AlignedBuf;
use crate::ring::{Ring, RingConfig};

/// The resources that the server requires from the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Requirements {
    /// The data directory, which must exist.
    pub directory: PathBuf,
    /// Number of rings (one per shard).
    pub rings: u32,
    /// Configuration of each ring.
    pub ring: RingConfig,
    /// Each ring's receive buffer groups, as `(count, size in bytes)`.
    pub buffer_groups: Vec<(u16, u32)>,
    /// Number of file descriptors for clients, peers and log files, plus a margin.
    pub open_files: u64,
}

/// A host requirement to check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum HostCheck {
    /// io_uring is available to this process.
    IoUring,
    /// io_uring supports the required features and opcodes.
    RingFeatures,
    /// The open file limit is high enough.
    OpenFiles,
    /// The rings and their buffers fit within the memlock limit.
    LockedMemory,
    /// The data directory supports durable O_DIRECT writes.
    DirectIo,
}

impl HostCheck {
    /// Explains why the server has this requirement.
    pub fn rationale(self) -> &'static str {
        match self {
            Self::IoUring => "the server uses io_uring for all network and disk I/O and has no fallback",
            Self::RingFeatures => {
                "the shard loop relies on deferred task work, multishot receives, provided buffers and ring messages"
            }
            Self::LockedMemory => {
                "some kernels count ring memory against the memlock limit (6.18 does, unless the \
                 process has CAP_IPC_LOCK)"
            }
            Self::OpenFiles => "every client connection, peer link and log segment uses a file descriptor",
            Self::DirectIo => {
                "a grant is acknowledged only after its log write is durable, using O_DIRECT with \
                 RWF_DSYNC"
            }
        }
    }
}

impl fmt::Display for HostCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::IoUring => "io_uring",
            Self::RingFeatures => "io_uring features",
            Self::LockedMemory => "locked memory",
            Self::OpenFiles => "open files",
            Self::DirectIo => "direct durable writes",
        })
    }
}

/// The outcome of one check.
#[derive(Debug)]
pub struct CheckResult {
    /// The check that was run.
    pub check: HostCheck,
    /// A human-readable summary, or the unmet requirement.
    pub outcome: Result<String, ProbeError>,
}

/// Runs all checks in [`HostCheck`] order. Checks that depend on io_uring are skipped if it is unavailable.
pub fn run_checks(requirements: &Requirements) -> Vec<CheckResult> {
    let mut results = Vec::new();
    let memory_needed = ring_bytes(requirements);
    raise_limit(Resource::Memlock, memory_needed);
    // The kernel rejects a registered file table larger than RLIMIT_NOFILE.
    let files_needed = requirements.open_files.max(u64::from(requirements.ring.registered_files));
    match small_ring(memory_needed) {
        Ok(uring) => {
            let version = format!("available, kernel {}", kernel_release());
            results.push(CheckResult { check: HostCheck::IoUring, outcome: Ok(version) });
            results.push(CheckResult { check: HostCheck::RingFeatures, outcome: check_features(&uring) });
            drop(uring);
            // Check RLIMIT_NOFILE first: the rings' file tables count against it, and this check gives the
            // clearer error.
            results
                .push(CheckResult { check: HostCheck::OpenFiles, outcome: check_open_files(files_needed) });
            results.push(CheckResult {
                check: HostCheck::LockedMemory,
                outcome: check_locked_memory(requirements),
            });
        }
        Err(error) => {
            results.push(CheckResult { check: HostCheck::IoUring, outcome: Err(error) });
            results
                .push(CheckResult { check: HostCheck::OpenFiles, outcome: check_open_files(files_needed) });
        }
    }
    results.push(CheckResult { check: HostCheck::DirectIo, outcome: direct_io(&requirements.directory) });
    results
}

/// Verifies that the server can start on this host.
///
/// # Errors
///
/// Returns the first unmet requirement.
pub fn require(requirements: &Requirements) -> Result<(), ProbeError> {
    run_checks(requirements).into_iter().try_for_each(|result| result.outcome.map(|_| ()))
}

/// Creates a minimal ring with the same setup flags as [`Ring`].
fn small_ring(memory_needed: u64) -> Result<IoUring, ProbeError> {
    let plain = IoUring::new(2).map_err(|error| ring_setup_error(&error, memory_needed))?;
    drop(plain);
    IoUring::builder()
        .setup_single_issuer()
        .setup_defer_taskrun()
        .setup_taskrun_flag()
        .setup_submit_all()
        .build(2)
        .map_err(|error| match error.raw_os_error() {
            Some(libc::EINVAL) => ProbeError::KernelTooOld { release: kernel_release() },
            _ => ring_setup_error(&error, memory_needed),
        })
}

fn ring_setup_error(error: &io::Error, memory_needed: u64) -> ProbeError {
    match error.raw_os_error() {
        Some(libc::ENOSYS) => ProbeError::IoUringMissing { release: kernel_release() },
        Some(libc::EPERM | libc::EACCES) => {
            let setting = std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled").unwrap_or_default();
            match setting.trim() {
                level @ ("1" | "2") => ProbeError::IoUringDisabled { level: level.to_owned() },
                _ => ProbeError::IoUringForbidden,
            }
        }
        Some(libc::ENOMEM) => {
            let (soft, hard) = limit(Resource::Memlock);
            ProbeError::LockedMemory { soft, hard, needed: memory_needed }
        }
        _ => ProbeError::RingFailed { error: error.to_string() },
    }
}

const PAGE: u64 = 4096;

fn check_features(uring: &IoUring) -> Result<String, ProbeError> {
    let parameters = uring.params();
    let features = [
        ("NODROP", parameters.is_feature_nodrop()),
        ("SUBMIT_STABLE", parameters.is_feature_submit_stable()),
        ("FAST_POLL", parameters.is_feature_fast_poll()),
        ("EXT_ARG", parameters.is_feature_ext_arg()),
        ("CQE_SKIP", parameters.is_feature_skip_cqe_on_success()),
    ];
    let mut operations = Probe::new();
    uring
        .submitter()
        .register_probe(&mut operations)
        .map_err(|error| ProbeError::RingFailed { error: error.to_string() })?;
    let required = [
        ("ACCEPT", opcode::Accept::CODE),
        ("CONNECT", opcode::Connect::CODE),
        ("RECV", opcode::Recv::CODE),
        ("SEND", opcode::Send::CODE),
        ("SENDMSG", opcode::SendMsg::CODE),
        ("SHUTDOWN", opcode::Shutdown::CODE),
        ("CLOSE", opcode::Close::CODE),
        ("ASYNC_CANCEL", opcode::AsyncCancel::CODE),
        ("MSG_RING", opcode::MsgRingData::CODE),
        ("TIMEOUT", opcode::Timeout::CODE),
        ("READ", opcode::Read::CODE),
        ("WRITE", opcode::Write::CODE),
        ("FSYNC", opcode::Fsync::CODE),
        ("FALLOCATE", opcode::Fallocate::CODE),
        ("OPENAT", opcode::OpenAt::CODE),
        ("RENAMEAT", opcode::RenameAt::CODE),
        ("UNLINKAT", opcode::UnlinkAt::CODE),
    ];
    let missing: Vec<&'static str> = features
        .into_iter()
        .filter_map(|(name, is_supported)| (!is_supported).then_some(name))
        .chain(
            required.into_iter().filter_map(|(name, code)| (!operations.is_supported(code)).then_some(name)),
        )
        .collect();
    if missing.is_empty() {
        Ok(format!("all {} features and {} operations", features.len(), required.len()))
    } else {
        Err(ProbeError::FeaturesMissing { missing, release: kernel_release() })
    }
}

/// Creates all rings at the same time, as the server does.
fn check_locked_memory(requirements: &Requirements) -> Result<String, ProbeError> {
    let outcome = make_rings(requirements);
    let (soft, hard) = limit(Resource::Memlock);
    match outcome {
        Ok(()) => Ok(format!(
            "created {} ring(s) with their buffers; memlock limit {}",
            requirements.rings,
            error::format_limit(soft)
        )),
        Err(error) if error.raw_os_error() == Some(libc::ENOMEM) => {
            Err(ProbeError::LockedMemory { soft, hard, needed: ring_bytes(requirements) })
        }
        Err(error) => Err(ProbeError::RingFailed { error: error.to_string() }),
    }
}

fn make_rings(requirements: &Requirements) -> io::Result<()> {
    let mut rings = Vec::new();
    for _ in 0..requirements.rings {
        let ring = Ring::new(requirements.ring)?;
        for (count, size) in &requirements.buffer_groups {
            ring.add_buffer_group(*count, *size)?;
        }
        rings.push(ring);
    }
    Ok(())
}

/// Estimates the locked memory in bytes: queues and buffer rings, rounded up to pages. The buffers themselves
/// are not locked.
fn ring_bytes(requirements: &Requirements) -> u64 {
    let pages = |bytes: u64| bytes.next_multiple_of(PAGE);
    let queues = pages(64 * u64::from(requirements.ring.submission_entries))
        + pages(
            16 * u64::from(requirements.ring.completion_entries)
                + 4 * u64::from(requirements.ring.submission_entries)
                + 512,
        );
    let groups: u64 = requirements.buffer_groups.iter().map(|(count, _)| pages(16 * u64::from(*count))).sum();
    // Doubled, because recently closed rings (including the probe's) still count for a while.
    2 * u64::from(requirements.rings) * (queues + groups)
}

fn check_open_files(needed: u64) -> Result<String, ProbeError> {
    let (before, _) = limit(Resource::Nofile);
    if before.is_some_and(|soft| soft < needed) {
        raise_limit(Resource::Nofile, needed);
    }
    let (soft, hard) = limit(Resource::Nofile);
    match soft {
        Some(soft) if soft < needed => Err(ProbeError::OpenFiles { soft, hard, needed }),
        Some(soft) if before != Some(soft) => Ok(format!(
            "limit raised to {soft} (hard limit {}), {needed} needed",
            hard.map_or("unlimited".into(), |h| h.to_string())
        )),
        Some(soft) => Ok(format!("limit {soft}, {needed} needed")),
        None => Ok(format!("no limit, {needed} needed")),
    }
}

/// Returns `(soft, hard)`. `None` means unlimited.
fn limit(resource: Resource) -> (Option<u64>, Option<u64>) {
    let limit = getrlimit(resource);
    (limit.current, limit.maximum)
}

/// Raises the soft limit towards `needed`, as far as the hard limit or the process's privileges allow.
fn raise_limit(resource: Resource, needed: u64) {
    let Rlimit { current, maximum } = getrlimit(resource);
    if current.is_none_or(|soft| soft >= needed) {
        return;
    }
    let raised = maximum.map_or(needed, |hard| hard.min(needed));
    // Errors are ignored because the caller reads the limit again.
    let _ = setrlimit(resource, Rlimit { current: Some(raised), maximum });
    if raised < needed {
        let _ = setrlimit(resource, Rlimit { current: Some(needed), maximum: Some(needed) });
    }
}

/// Durably writes one block to a temporary file in `directory` and returns a human-readable summary.
///
/// A full disk is not an error: an existing log needs no free space to start, and retries allocation later.
///
/// # Errors
///
/// Fails if the directory is not writable or its file system rejects O_DIRECT or RWF_DSYNC.
pub fn direct_io(directory: &Path) -> Result<String, ProbeError> {
    let unusable = |error: Errno| ProbeError::DirectoryUnusable {
        directory: directory.to_owned(),
        error: io::Error::from(error).to_string(),
    };
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let opened = rustix::fs::open(directory, flags, Mode::empty()).map_err(unusable)?;
    let filesystem =
        rustix::fs::fstatfs(&opened).map(|status| filesystem_name(status.f_type)).map_err(unusable)?;
    let name = format!(".probe-{}", std::process::id());
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::TRUNC | OFlags::CLOEXEC;
    let full =
        || Ok(format!("test write skipped because {filesystem} is full; the log will wait for free space"));
    // Open without O_DIRECT first, to distinguish an unwritable directory from missing O_DIRECT support.
    match rustix::fs::openat(&opened, &name, flags, Mode::RUSR | Mode::WUSR) {
        Ok(plain) => drop(plain),
        Err(Errno::NOSPC | Errno::DQUOT) => return full(),
        Err(error) => return Err(unusable(error)),
    }
    let outcome = write_direct(&opened, &name);
    let removal = rustix::fs::unlinkat(&opened, &name, AtFlags::empty());
    match outcome {
        Ok(()) => {
            removal.map_err(unusable)?;
            Ok(format!("a 4,096-byte O_DIRECT write with RWF_DSYNC succeeded on {filesystem}"))
        }
        // Unsupported file systems reject O_DIRECT at open, which succeeded. Nothing more can be tested on a
        // full disk.
        Err(Errno::NOSPC | Errno::DQUOT) => {
            removal.map_err(unusable)?;
            full()
        }
        Err(error) => Err(ProbeError::DirectIo {
            directory: directory.to_owned(),
            filesystem,
            error: io::Error::from(error).to_string(),
        }),
    }
}

fn write_direct(directory: impl std::os::fd::AsFd, name: &str) -> rustix::io::Result<()> {
    let flags = OFlags::RDWR | OFlags::DIRECT | OFlags::CLOEXEC;
    let file = rustix::fs::openat(directory, name, flags, Mode::empty())?;
    let block = AlignedBuf::zeroed(4096);
    let written = rustix::io::retry_on_intr(|| {
        rustix::io::pwritev2(&file, &[IoSlice::new(&block)], 0, ReadWriteFlags::DSYNC)
    })?;
    if written == block.len() { Ok(()) } else { Err(Errno::IO) }
}

fn kernel_release() -> String {
    rustix::system::uname().release().to_string_lossy().into_owned()
}

/// Returns the type of the file system containing `path`.
///
/// # Errors
///
/// Fails if `statfs` fails.
pub fn filesystem(path: &Path) -> io::Result<String> {
    Ok(filesystem_name(rustix::fs::statfs(path)?.f_type))
}

/// Maps a `statfs` magic number to a file system name.
fn filesystem_name(magic: i64) -> String {
    let name = match magic {
        0xef53 => "ext4",
        0x5846_5342 => "xfs",
        0x9123_683e => "btrfs",
        0x0102_1994 => "tmpfs",
        0x8584_58f6 => "ramfs",
        0x794c_7630 => "overlayfs",
        0x6969 => "nfs",
        0x2fc1_2fc1 => "zfs",
        0xf2f5_2010 => "f2fs",
        0x6573_5546 => "fuse",
        0x0102_1997 => "9p",
        0xff53_4d42 => "cifs",
        _ => return format!("file system {magic:#x}"),
    };
    name.to_owned()
}
