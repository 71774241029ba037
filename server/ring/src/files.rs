//! File and directory operations.
//!
//! All operations go through [`Ring::start`], which takes ownership of the memory passed to the kernel. Reads
//! and writes use explicit offsets.
#![allow(unsafe_code)]

use std::ffi::CString;
use std::io;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use io_uring::opcode;
use io_uring::types::{Fd, FsyncFlags};

use crate::aligned::{AlignedBuf, Pinned};
use crate::completion::Token;
use crate::descriptor::File;
use crate::op::{Op, OpId};
use crate::ring::{Ring, entry_on};

/// The durability guarantee of a completed write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The data and the metadata needed to read it are on disk (RWF_DSYNC).
    Durable,
    /// Not durable until a later sync.
    Volatile,
}

/// Mode for [`Ring::open`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// Open an existing file read-write with O_DIRECT.
    Direct,
    /// Create or truncate a file, and open it read-write with O_DIRECT.
    DirectTruncated,
    /// Open a directory so that it can be synced.
    Directory,
}

/// New files are accessible only to their owner.
const CREATE_MODE: u32 = 0o600;

impl Ring {
    /// Writes `buffer[range]` at `offset`. With O_DIRECT, both must be aligned to the logical block size.
    pub fn write(
        &self,
        file: File,
        buffer: AlignedBuf,
        range: Range<usize>,
        offset: u64,
        durability: Durability,
        token: Token,
    ) -> OpId {
        let len = transfer_len(&buffer, &range);
        let base = buffer[range].as_ptr();
        let flags = match durability {
            Durability::Durable => libc::RWF_DSYNC,
            Durability::Volatile => 0,
        };
        let entry = entry_on!(self.target(file.0), |fd| {
            opcode::Write::new(fd, base, len).offset(offset).rw_flags(flags).build()
        });
        // SAFETY: the range is within the buffer, whose heap memory the operation owns.
        unsafe { self.start(Op::Write { token, file: file.0, buffer }, entry) }
    }

    /// Reads up to `range.len()` bytes at `offset` into `buffer[range]`.
    pub fn read(
        &self,
        file: File,
        buffer: AlignedBuf,
        range: Range<usize>,
        offset: u64,
        token: Token,
    ) -> OpId {
        let len = transfer_len(&buffer, &range);
        // Derive the pointer from the allocation, so that it is valid for writes.
        let base = buffer.base().wrapping_add(range.start);
        let entry =
            entry_on!(self.target(file.0), |fd| opcode::Read::new(fd, base, len).offset(offset).build());
        // SAFETY: `transfer_len` checked that the range is within the buffer, whose heap memory the operation
        // owns.
        unsafe { self.start(Op::Read { token, file: file.0, buffer }, entry) }
    }

    /// Syncs a file's data and metadata, or a directory's entries (fsync).
    pub fn sync(&self, file: File, token: Token) -> OpId {
        let entry = entry_on!(self.target(file.0), |fd| opcode::Fsync::new(fd).build());
        // SAFETY: the entry refers to no memory.
        unsafe { self.start(Op::Sync { token, file: file.0 }, entry) }
    }

    /// Syncs a file's data and the metadata needed to read it (fdatasync).
    pub fn sync_data(&self, file: File, token: Token) -> OpId {
        let entry = entry_on!(self.target(file.0), |fd| {
            opcode::Fsync::new(fd).flags(FsyncFlags::DATASYNC).build()
        });
        // SAFETY: the entry refers to no memory.
        unsafe { self.start(Op::Sync { token, file: file.0 }, entry) }
    }

    /// Allocates space in the file, extending it.
    pub fn allocate(&self, file: File, offset: u64, len: u64, token: Token) -> OpId {
        let entry =
            entry_on!(self.target(file.0), |fd| opcode::Fallocate::new(fd, len).offset(offset).build());
        // SAFETY: the entry refers to no memory.
        unsafe { self.start(Op::Allocate { token, file: file.0 }, entry) }
    }

    /// Deallocates a byte range, which then reads as zeros. The file size is unchanged.
    pub fn punch_hole(&self, file: File, offset: u64, len: u64, token: Token) -> OpId {
        let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        let entry = entry_on!(self.target(file.0), |fd| {
            opcode::Fallocate::new(fd, len).offset(offset).mode(mode).build()
        });
        // SAFETY: the entry refers to no memory.
        unsafe { self.start(Op::Allocate { token, file: file.0 }, entry) }
    }

    /// Returns the file size. Synchronous, because the kernel has it cached.
    ///
    /// # Errors
    ///
    /// Fails if the file is closed or `fstat` fails.
    pub fn file_bytes(&self, file: File) -> io::Result<u64> {
        let descriptors = self.descriptors.borrow();
        let fd = descriptors.fd(file.0).ok_or(io::ErrorKind::NotFound)?;
        Ok(u64::try_from(rustix::fs::fstat(fd)?.st_size).unwrap_or(0))
    }

    /// Returns the available space on the file system containing `file`. Synchronous, because the kernel has
    /// it cached.
    ///
    /// # Errors
    ///
    /// Fails if the file is closed or `fstatvfs` fails.
    pub fn free_bytes(&self, file: File) -> io::Result<u64> {
        let descriptors = self.descriptors.borrow();
        let fd = descriptors.fd(file.0).ok_or(io::ErrorKind::NotFound)?;
        let stat = rustix::fs::fstatvfs(fd)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    /// Opens a file or directory.
    ///
    /// # Errors
    ///
    /// Fails if the path contains a NUL byte. Other errors are reported in the completion.
    pub fn open(&self, path: &Path, mode: OpenMode, token: Token) -> io::Result<OpId> {
        let path = pinned_path(path)?;
        let flags = libc::O_CLOEXEC
            | match mode {
                OpenMode::Direct => libc::O_DIRECT | libc::O_RDWR,
                OpenMode::DirectTruncated => libc::O_DIRECT | libc::O_RDWR | libc::O_CREAT | libc::O_TRUNC,
                OpenMode::Directory => libc::O_DIRECTORY | libc::O_RDONLY,
            };
        let name = path_pointer(&path);
        let entry = opcode::OpenAt::new(Fd(libc::AT_FDCWD), name).flags(flags).mode(CREATE_MODE).build();
        // SAFETY: the operation owns the pinned path.
        Ok(unsafe { self.start(Op::Open { token, path }, entry) })
    }

    /// Renames a file, replacing `to` if it exists.
    ///
    /// # Errors
    ///
    /// Fails if a path contains a NUL byte. Other errors are reported in the completion.
    pub fn rename(&self, from: &Path, to: &Path, token: Token) -> io::Result<OpId> {
        let (from, to) = (pinned_path(from)?, pinned_path(to)?);
        let cwd = Fd(libc::AT_FDCWD);
        let entry = opcode::RenameAt::new(cwd, path_pointer(&from), cwd, path_pointer(&to)).build();
        // SAFETY: the operation owns both pinned paths.
        Ok(unsafe { self.start(Op::Rename { token, from, to }, entry) })
    }

    /// Removes a file.
    ///
    /// # Errors
    ///
    /// Fails if the path contains a NUL byte. Other errors are reported in the completion.
    pub fn unlink(&self, path: &Path, token: Token) -> io::Result<OpId> {
        let path = pinned_path(path)?;
        let entry = opcode::UnlinkAt::new(Fd(libc::AT_FDCWD), path_pointer(&path)).build();
        // SAFETY: the operation owns the pinned path.
        Ok(unsafe { self.start(Op::Unlink { token, path }, entry) })
    }
}

/// Returns the length of `range`. Panics if it is out of bounds.
fn transfer_len(buffer: &AlignedBuf, range: &Range<usize>) -> u32 {
    assert!(range.start <= range.end && range.end <= buffer.len(), "transfer range is out of bounds");
    u32::try_from(range.len()).expect("a transfer is shorter than 4 GiB")
}

fn pinned_path(path: &Path) -> io::Result<Pinned<CString>> {
    Ok(Pinned::new(CString::new(path.as_os_str().as_bytes())?))
}

fn path_pointer(path: &Pinned<CString>) -> *const libc::c_char {
    // SAFETY: the pointer refers to a valid string that is not modified while the handle lives.
    unsafe { (*path.as_ptr()).as_ptr() }
}
