//! Errors for unmet host requirements.
//!
//! Each message is self-contained: it states the limit, its current value and the required value.

use std::fmt;
use std::path::PathBuf;

/// A requirement that the host does not meet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeError {
    /// The kernel has no io_uring (ENOSYS).
    IoUringMissing {
        /// The kernel release.
        release: String,
    },
    /// io_uring is disabled by `kernel.io_uring_disabled`.
    IoUringDisabled {
        /// The value of the setting.
        level: String,
    },
    /// io_uring failed with ENOSYS or EPERM under a seccomp filter.
    IoUringFiltered,
    /// io_uring is denied by another mechanism, such as SELinux.
    IoUringForbidden,
    /// The kernel's io_uring lacks SINGLE_ISSUER and DEFER_TASKRUN.
    KernelTooOld {
        /// The kernel release.
        release: String,
    },
    /// The kernel's io_uring lacks some features or operations.
    FeaturesMissing {
        /// Names of the missing features and operations.
        missing: Vec<&'static str>,
        /// The kernel release.
        release: String,
    },
    /// Ring creation failed for another reason.
    RingFailed {
        /// The OS error message.
        error: String,
    },
    /// The memlock limit is too low for the rings; limits in bytes, `None` is unlimited.
    LockedMemory {
        /// The soft limit.
        soft: Option<u64>,
        /// The hard limit.
        hard: Option<u64>,
        /// The required limit.
        needed: u64,
    },
    /// The open file limit is too low and could not be raised.
    OpenFiles {
        /// The soft limit.
        soft: u64,
        /// The hard limit; `None` is unlimited.
        hard: Option<u64>,
        /// The required limit.
        needed: u64,
    },
    /// The data directory cannot be opened or is not writable.
    DirectoryUnusable {
        /// The data directory.
        directory: PathBuf,
        /// The OS error message.
        error: String,
    },
    /// The file system refuses O_DIRECT, so writes go through the page cache.
    NoDirectIo {
        /// The data directory.
        directory: PathBuf,
        /// The file system type.
        filesystem: String,
    },
    /// The data directory is on an overlay mount that ignores syncs.
    VolatileOverlay {
        /// The data directory.
        directory: PathBuf,
    },
    /// The file system allocates new blocks for every write, so preallocation reserves no space for the log.
    CopyOnWrite {
        /// The data directory.
        directory: PathBuf,
        /// The file system type.
        filesystem: String,
    },
    /// The mount options of the data directory could not be read.
    MountUnknown,
    /// A durable write in the data directory failed.
    DirectIo {
        /// The data directory.
        directory: PathBuf,
        /// The file system type.
        filesystem: String,
        /// The OS error message.
        error: String,
    },
}

pub(super) fn format_limit(limit: Option<u64>) -> String {
    match limit {
        None => "unlimited".to_owned(),
        Some(bytes) => format!("{} KiB", bytes.div_ceil(1024)),
    }
}

impl fmt::Display for ProbeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::IoUringMissing { release } => {
                write!(f, "this kernel ({release}) does not support io_uring")
            }
            Self::IoUringDisabled { level } => write!(
                f,
                "io_uring is disabled for this process: kernel.io_uring_disabled is {level}, but must \
                 be 0 (or 1, with membership in kernel.io_uring_group)"
            ),
            Self::IoUringFiltered => {
                f.write_str("io_uring is blocked by a seccomp filter, as in most containers")
            }
            Self::IoUringForbidden => f.write_str("io_uring is denied by a security policy, such as SELinux"),
            Self::NoDirectIo { directory, filesystem } => write!(
                f,
                "{} is on {filesystem}, which does not support O_DIRECT; using synced buffered writes",
                directory.display()
            ),
            Self::MountUnknown => f.write_str("syncs were not checked: the mount options are unavailable"),
            Self::VolatileOverlay { directory } => write!(
                f,
                "{} is on a volatile overlay mount, where syncs do nothing; a host crash can lose \
                 acknowledged writes",
                directory.display()
            ),
            Self::CopyOnWrite { directory, filesystem } => write!(
                f,
                "{} is on {filesystem}, a copy-on-write file system, where overwriting the log needs free \
                 space; if it fills up, the node can crash, and may not restart until space is freed",
                directory.display()
            ),
            Self::KernelTooOld { release } => write!(
                f,
                "io_uring in this kernel ({release}) lacks SINGLE_ISSUER and DEFER_TASKRUN, which Linux 6.1 \
                 and later have"
            ),
            Self::FeaturesMissing { missing, release } => {
                write!(f, "io_uring in this kernel ({release}) lacks {}", missing.join(", "))
            }
            Self::RingFailed { error } => {
                write!(f, "failed to create an io_uring of the required size: {error}")
            }
            Self::LockedMemory { soft, hard, needed } => write!(
                f,
                "the memlock limit (RLIMIT_MEMLOCK) is {} (hard limit {}), but {} are needed for the \
                 rings",
                format_limit(*soft),
                format_limit(*hard),
                format_limit(Some(*needed))
            ),
            Self::OpenFiles { soft, hard, needed } => write!(
                f,
                "the open file limit (RLIMIT_NOFILE) is {soft} (hard limit {}), but {needed} are needed",
                hard.map_or("unlimited".to_owned(), |hard| hard.to_string())
            ),
            Self::DirectoryUnusable { directory, error } => {
                write!(f, "the data directory {} cannot be written: {error}", directory.display())
            }
            Self::DirectIo { directory, filesystem, error } => write!(
                f,
                "durable write failed in the data directory {} on {filesystem}: {error}; the file \
                 system must support RWF_DSYNC",
                directory.display()
            ),
        }
    }
}

impl std::error::Error for ProbeError {}

impl ProbeError {
    /// Returns a suggested fix for the operator.
    pub fn remedy(&self) -> String {
        match self {
            Self::IoUringMissing { .. } | Self::KernelTooOld { .. } | Self::FeaturesMissing { .. } => {
                "for io_uring, run Linux 6.1 or later, built with CONFIG_IO_URING; otherwise use --io epoll"
                    .to_owned()
            }
            Self::IoUringDisabled { .. } => "set it with: sysctl -w kernel.io_uring_disabled=0".to_owned(),
            Self::IoUringFiltered | Self::IoUringForbidden => {
                "allow io_uring_setup, io_uring_enter and io_uring_register, or use --io epoll".to_owned()
            }
            Self::MountUnknown => "check that the directory exists and /proc is mounted".to_owned(),
            Self::VolatileOverlay { .. } => "put the data directory on a volume".to_owned(),
            Self::RingFailed { .. } => "check the OS error and the cgroup memory limit".to_owned(),
            Self::LockedMemory { needed, .. } => format!(
                "raise it (systemd: LimitMEMLOCK={needed}; shell, as root: ulimit -l {}), \
                 or grant CAP_IPC_LOCK",
                needed.div_ceil(1024)
            ),
            Self::OpenFiles { needed, .. } => {
                format!(
                    "raise it (systemd: LimitNOFILE={needed}; shell, as root: ulimit -n {needed}), \
                     or allow fewer connections"
                )
            }
            Self::DirectoryUnusable { .. } => {
                "create it, make it writable for this user, or free space on its disk".to_owned()
            }
            Self::DirectIo { .. } | Self::NoDirectIo { .. } | Self::CopyOnWrite { .. } => {
                "put the data directory on ext4 or xfs on a local disk".to_owned()
            }
        }
    }
}
