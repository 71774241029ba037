//! File system drivers for the WAL.
//!
//! - [`DataDirectory`] does blocking I/O for formatting and recovery.
//! - [`LogDisk`] executes a running log's operations on a [`Ring`](crate::Ring).
//! - [`ReadOnlyDirectory`] inspects a directory that may be in use.
//!
//! The first two use O_DIRECT and make writes durable with RWF_DSYNC. Interrupted calls and short transfers
//! are retried internally, so every returned error is final.

mod directory;
mod log_disk;
mod read_only;

pub use directory::DataDirectory;
pub use log_disk::LogDisk;
pub use read_only::ReadOnlyDirectory;

use std::io;

use lockstep_wal::disk::DiskError;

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
