//! File system drivers for the WAL.
//!
//! - [`DataDirectory`] does blocking I/O for formatting and recovery.
//! - [`LogDisk`] executes a running log's operations on a [`Driver`](crate::Driver).
//! - [`ReadOnlyDirectory`] inspects a directory that may be in use.
//!
//! The first two use O_DIRECT where the file system supports it. They make writes durable with RWF_DSYNC,
//! which on a buffered file is a write followed by `fdatasync`. Interrupted calls and short transfers
//! are retried internally, so every returned error is final.

mod directory;
mod log_disk;
mod read_only;
mod space;

pub use directory::DataDirectory;
pub use log_disk::{LogDisk, Shortage};
pub use read_only::ReadOnlyDirectory;

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use lockstep_wal::disk::DiskError;
use rustix::fs::{Advice, OFlags, StatVfs, fadvise, openat};
use rustix::io::Errno;

use crate::driver::CREATE_MODE;

/// Like `openat`, but falls back to buffered I/O if `flags` contains O_DIRECT and the file system refuses it.
///
/// Drops the file's cached pages, so that reads show what is on the disk. A page stays cached and clean after
/// its sync has failed or its sector was damaged, and some file systems accept O_DIRECT but ignore it.
///
/// # Errors
///
/// Returns any other error from `openat`, or that of `fadvise`.
pub fn open_or_buffered(
    directory: impl AsFd,
    path: impl AsRef<Path>,
    flags: OFlags,
) -> rustix::io::Result<OwnedFd> {
    let file = match openat(&directory, path.as_ref(), flags, CREATE_MODE) {
        // The kernel creates the file before it refuses O_DIRECT.
        Err(Errno::INVAL) if flags.contains(OFlags::DIRECT) => {
            openat(&directory, path.as_ref(), flags - OFlags::DIRECT - OFlags::EXCL, CREATE_MODE)?
        }
        outcome => outcome?,
    };
    fadvise(&file, 0, None, Advice::DontNeed)?;
    Ok(file)
}

/// Returns the free space. File systems that report no size, such as ramfs and some FUSE ones, count as 1
/// PiB.
fn available_bytes(stat: &StatVfs) -> u64 {
    if stat.f_blocks == 0 { 1 << 50 } else { stat.f_bavail.saturating_mul(stat.f_frsize) }
}

fn disk_error(error: &io::Error) -> DiskError {
    match error.raw_os_error() {
        Some(libc::ENOSPC | libc::EDQUOT) => DiskError::NoSpace,
        Some(libc::ENOENT) => DiskError::NotFound,
        Some(libc::EEXIST) => DiskError::AlreadyExists,
        Some(errno) => DiskError::Io(errno),
        // Errors without an errno originate in this crate, such as a NUL in a path or a zero-length write.
        None => DiskError::Io(libc::EIO),
    }
}
