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
use procfs::process::Process;
use rustix::fs::{AtFlags, FsWord, Mode, OFlags};
use rustix::io::{Errno, ReadWriteFlags};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub use error::ProbeError;

use crate::aligned::AlignedBuf;
use crate::storage::open_or_buffered;
use crate::{Backend, IoMode, Ring, RingConfig, SocketIo};

/// Starts the name of every file that a host check or measurement briefly creates in a data directory. A
/// crash can leave such a file behind.
pub const SCRATCH_PREFIX: &str = ".probe-";

// The `statfs` magic numbers of the copy-on-write file systems.
const BCACHEFS: FsWord = 0xca45_1a4e;
const BTRFS: FsWord = 0x9123_683e;
const ZFS: FsWord = 0x2fc1_2fc1;

/// The resources that the server requires from the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Requirements {
    /// The data directory, which must exist.
    pub directory: PathBuf,
    /// The requested backend.
    pub io: IoMode,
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
    /// The mount does not ignore syncs.
    Syncs,
    /// The file system overwrites data in place.
    Overwrites,
}

impl HostCheck {
    fn concerns_io_uring(self) -> bool {
        matches!(self, Self::IoUring | Self::RingFeatures | Self::LockedMemory)
    }

    /// Explains why the server has this requirement.
    pub fn rationale(self) -> &'static str {
        match self {
            Self::IoUring => {
                "without io_uring, the server falls back to epoll, which needs more system calls"
            }
            Self::Syncs => "a node that loses acknowledged writes can cause a lock to be granted twice",
            Self::Overwrites => "on a full disk, a node keeps running by overwriting its preallocated log",
            Self::RingFeatures => {
                "the shard loop relies on deferred task work, multishot receives and provided buffers"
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
            Self::Syncs => "syncs",
            Self::Overwrites => "overwrites in place",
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
    /// Whether the outcome prevents the server from starting. Other errors are warnings.
    pub is_fatal: bool,
}

/// Runs all checks in [`HostCheck`] order. Checks that depend on io_uring are skipped if it is unavailable or
/// epoll was requested.
pub fn run_checks(requirements: &Requirements) -> Vec<CheckResult> {
    let needs_io_uring = requirements.io == IoMode::Only(Backend::Uring);
    let mut results = Vec::new();
    let mut record = |check: HostCheck, outcome: Result<String, ProbeError>| {
        let is_fatal = match outcome {
            Ok(_)
            | Err(
                ProbeError::NoDirectIo { .. }
                | ProbeError::VolatileOverlay { .. }
                | ProbeError::MountUnknown
                | ProbeError::CopyOnWrite { .. },
            ) => false,
            Err(_) => needs_io_uring || !check.concerns_io_uring(),
        };
        results.push(CheckResult { check, outcome, is_fatal });
    };
    let mut has_io_uring = false;
    if requirements.io != IoMode::Only(Backend::Epoll) {
        let memory_needed = ring_bytes(requirements);
        raise_limit(Resource::Memlock, memory_needed);
        match small_ring(memory_needed) {
            Ok(uring) => {
                has_io_uring = true;
                record(HostCheck::IoUring, Ok(format!("available, kernel {}", kernel_release())));
                record(HostCheck::RingFeatures, check_features(&uring));
            }
            Err(error) => record(HostCheck::IoUring, Err(error)),
        }
    }
    record(HostCheck::OpenFiles, check_open_files(requirements.open_files));
    if has_io_uring {
        record(HostCheck::LockedMemory, check_locked_memory(requirements));
    }
    record(HostCheck::DirectIo, direct_io(&requirements.directory));
    record(HostCheck::Syncs, check_syncs(&requirements.directory));
    // `DirectIo` has reported a directory that cannot be examined.
    if let Ok(status) = rustix::fs::statfs(&requirements.directory) {
        record(HostCheck::Overwrites, check_overwrites(&requirements.directory, status.f_type));
    }
    results
}

/// Verifies that the server can start on this host. Returns the backend to use and the warnings to log.
///
/// # Errors
///
/// Returns the first unmet requirement.
pub fn require(requirements: &Requirements) -> Result<(Backend, Vec<String>), ProbeError> {
    let mut backend = match requirements.io {
        IoMode::Auto => Backend::Uring,
        IoMode::Only(backend) => backend,
    };
    let mut warnings = Vec::new();
    for CheckResult { check, outcome, is_fatal } in run_checks(requirements) {
        let Err(error) = outcome else { continue };
        if is_fatal {
            return Err(error);
        } else if !check.concerns_io_uring() {
            warnings.push(format!("{error}. For production, {}", error.remedy()));
        } else if backend == Backend::Uring {
            backend = Backend::Epoll;
            warnings.push(format!("using the epoll backend: {error}"));
        }
    }
    Ok((backend, warnings))
}

/// Checks that this process can use io_uring and may lock `memlock_bytes` of memory for it.
///
/// # Errors
///
/// Returns the reason why it cannot.
pub fn io_uring(memlock_bytes: u64) -> Result<(), ProbeError> {
    raise_limit(Resource::Memlock, memlock_bytes);
    check_features(&small_ring(memlock_bytes)?)?;
    match limit(Resource::Memlock) {
        (soft @ Some(bytes), hard) if bytes < memlock_bytes => {
            Err(ProbeError::LockedMemory { soft, hard, needed: memlock_bytes })
        }
        _ => Ok(()),
    }
}

/// Returns whether a thread can wait in io_uring without the kernel counting that time as iowait, or `None`
/// if the server cannot use io_uring.
pub fn can_avoid_iowait() -> Option<bool> {
    Some(small_ring(0).ok()?.params().is_feature_no_iowait())
}

fn check_overwrites(directory: &Path, magic: FsWord) -> Result<String, ProbeError> {
    let filesystem = filesystem_name(magic);
    if [BCACHEFS, BTRFS, ZFS].contains(&magic) {
        return Err(ProbeError::CopyOnWrite { directory: directory.to_owned(), filesystem });
    }
    Ok(format!("{filesystem} is not a known copy-on-write file system"))
}

fn check_syncs(directory: &Path) -> Result<String, ProbeError> {
    let mounts = Process::myself().and_then(|process| process.mountinfo());
    let (Ok(stat), Ok(mounts)) = (rustix::fs::stat(directory), mounts) else {
        return Err(ProbeError::MountUnknown);
    };
    let device = format!("{}:{}", rustix::fs::major(stat.st_dev), rustix::fs::minor(stat.st_dev));
    let is_volatile = mounts.into_iter().filter(|mount| mount.majmin == device).any(|mount| {
        // The spelling depends on the kernel version.
        mount.super_options.contains_key("volatile")
            || mount.super_options.get("fsync").is_some_and(|mode| mode.as_deref() == Some("volatile"))
    });
    if is_volatile {
        return Err(ProbeError::VolatileOverlay { directory: directory.to_owned() });
    }
    Ok("not a volatile overlay mount".to_owned())
}

fn has_seccomp_filter() -> bool {
    let status = Process::myself().and_then(|process| process.status());
    status.is_ok_and(|status| status.seccomp == Some(libc::SECCOMP_MODE_FILTER))
}

/// Creates a minimal ring with the same setup flags as [`Ring`].
fn small_ring(memory_needed: u64) -> Result<IoUring, ProbeError> {
    // A filter can allow `io_uring_setup` and still block `io_uring_enter`.
    IoUring::new(2)
        .and_then(|plain| plain.submit())
        .map_err(|error| ring_setup_error(&error, memory_needed))?;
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
        // Podman's default filter returns ENOSYS, and Docker's EPERM.
        Some(libc::ENOSYS) if has_seccomp_filter() => ProbeError::IoUringFiltered,
        Some(libc::ENOSYS) => ProbeError::IoUringMissing { release: kernel_release() },
        Some(libc::EPERM | libc::EACCES) => {
            let setting = std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled").unwrap_or_default();
            match setting.trim() {
                level @ ("1" | "2") => ProbeError::IoUringDisabled { level: level.to_owned() },
                _ if has_seccomp_filter() => ProbeError::IoUringFiltered,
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

fn check_features(uring: &IoUring) -> Result<String, ProbeError> {
    let parameters = uring.params();
    let features = [
        ("NODROP", parameters.is_feature_nodrop()),
        ("SUBMIT_STABLE", parameters.is_feature_submit_stable()),
        ("FAST_POLL", parameters.is_feature_fast_poll()),
        ("EXT_ARG", parameters.is_feature_ext_arg()),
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
        ("CLOSE", opcode::Close::CODE),
        ("ASYNC_CANCEL", opcode::AsyncCancel::CODE),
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
    let pages = |bytes: u64| bytes.next_multiple_of(rustix::param::page_size() as u64);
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
/// Fails if the directory is not writable or the write fails. [`ProbeError::NoDirectIo`] means that only a
/// buffered write succeeded, which is sufficient.
pub fn direct_io(directory: &Path) -> Result<String, ProbeError> {
    let unusable = |error: Errno| ProbeError::DirectoryUnusable {
        directory: directory.to_owned(),
        error: io::Error::from(error).to_string(),
    };
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let opened = rustix::fs::open(directory, flags, Mode::empty()).map_err(unusable)?;
    let filesystem =
        rustix::fs::fstatfs(&opened).map(|status| filesystem_name(status.f_type)).map_err(unusable)?;
    let name = format!("{SCRATCH_PREFIX}{}", std::process::id());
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
        Ok(is_direct) => {
            removal.map_err(unusable)?;
            if !is_direct {
                return Err(ProbeError::NoDirectIo { directory: directory.to_owned(), filesystem });
            }
            Ok(format!("a 4,096-byte O_DIRECT write with RWF_DSYNC succeeded on {filesystem}"))
        }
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

/// Returns whether the write used O_DIRECT.
fn write_direct(directory: impl std::os::fd::AsFd, name: &str) -> rustix::io::Result<bool> {
    let flags = OFlags::RDWR | OFlags::DIRECT | OFlags::CLOEXEC;
    let file = open_or_buffered(directory, name, flags)?;
    let block = AlignedBuf::zeroed(4096);
    let written = rustix::io::retry_on_intr(|| {
        rustix::io::pwritev2(&file, &[IoSlice::new(&block)], 0, ReadWriteFlags::DSYNC)
    })?;
    if written == block.len() {
        Ok(rustix::fs::fcntl_getfl(&file)?.contains(OFlags::DIRECT))
    } else {
        Err(Errno::IO)
    }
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
fn filesystem_name(magic: FsWord) -> String {
    let name = match magic {
        0xef53 => "ext4",
        0x5846_5342 => "xfs",
        BCACHEFS => "bcachefs",
        BTRFS => "btrfs",
        0x0102_1994 => "tmpfs",
        0x8584_58f6 => "ramfs",
        0x794c_7630 => "overlayfs",
        0x6969 => "nfs",
        ZFS => "zfs",
        0xf2f5_2010 => "f2fs",
        0x6573_5546 => "fuse",
        0x0102_1997 => "9p",
        0xff53_4d42 => "cifs",
        _ => return format!("file system {magic:#x}"),
    };
    name.to_owned()
}
