//! File and directory operations on io_uring.
//!
//! All operations go through [`Ring::start_on_worker`], which takes ownership of the memory passed to the
//! kernel. Reads and writes use explicit offsets.
#![allow(unsafe_code)]

use std::ffi::CString;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use io_uring::opcode;
use io_uring::types::Fd;

use crate::aligned::{AlignedBuf, Pinned};
use crate::completion::Token;
use crate::descriptor::File;
use crate::driver::{CREATE_MODE, Durability, FileIo, OpenMode};
use crate::op::Op;
use crate::ring::Ring;

impl FileIo for Ring {
    /// The kernel closes the registered files of a ring only after its last operation has completed. That
    /// order is not a documented interface, so process tests check it.
    fn hold_lock(&self, lock: Arc<OwnedFd>) -> io::Result<()> {
        self.uring.borrow().submitter().register_files(&[lock.as_raw_fd()])
    }

    fn adopt_file(&self, fd: OwnedFd) -> File {
        self.descriptors.borrow_mut().insert_file(fd)
    }

    fn duplicate(&self, file: File) -> io::Result<OwnedFd> {
        self.descriptors.borrow().duplicate(file)
    }

    fn close_file(&self, file: File, token: Token) {
        if self.descriptors.borrow_mut().begin_close(file.0, token) {
            self.start_close(file.0);
        }
    }

    fn write(
        &self,
        file: File,
        buffer: AlignedBuf,
        range: Range<usize>,
        offset: u64,
        durability: Durability,
        token: Token,
    ) {
        let len = transfer_len(&buffer, &range);
        let base = buffer[range].as_ptr();
        let flags = match durability {
            Durability::Durable => libc::RWF_DSYNC,
            Durability::Volatile => 0,
        };
        let entry = opcode::Write::new(self.target(file.0), base, len).offset(offset).rw_flags(flags).build();
        // SAFETY: the range is within the buffer, whose heap memory the operation owns.
        unsafe { self.start_on_worker(Op::Write { token, file: file.0, buffer }, entry) }
    }

    fn read(&self, file: File, buffer: AlignedBuf, range: Range<usize>, offset: u64, token: Token) {
        let len = transfer_len(&buffer, &range);
        // Derive the pointer from the allocation, so that it is valid for writes.
        let base = buffer.base().wrapping_add(range.start);
        let entry = opcode::Read::new(self.target(file.0), base, len).offset(offset).build();
        // SAFETY: `transfer_len` checked that the range is within the buffer, whose heap memory the operation
        // owns.
        unsafe { self.start_on_worker(Op::Read { token, file: file.0, buffer }, entry) }
    }

    fn sync(&self, file: File, token: Token) {
        let entry = opcode::Fsync::new(self.target(file.0)).build();
        // SAFETY: the entry refers to no memory.
        unsafe { self.start_on_worker(Op::Sync { token, file: file.0 }, entry) }
    }

    fn open(&self, path: &Path, mode: OpenMode, token: Token) -> io::Result<()> {
        let path = pinned_path(path)?;
        let flags = mode.flags().bits().cast_signed();
        let name = path_pointer(&path);
        let entry =
            opcode::OpenAt::new(Fd(libc::AT_FDCWD), name).flags(flags).mode(CREATE_MODE.bits()).build();
        // SAFETY: the operation owns the pinned path.
        unsafe { self.start_on_worker(Op::Open { token, path }, entry) };
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path, token: Token) -> io::Result<()> {
        let from = pinned_path(from)?;
        let to = pinned_path(to)?;
        let cwd = Fd(libc::AT_FDCWD);
        let entry = opcode::RenameAt::new(cwd, path_pointer(&from), cwd, path_pointer(&to)).build();
        // SAFETY: the operation owns both pinned paths.
        unsafe { self.start_on_worker(Op::Rename { token, from, to }, entry) };
        Ok(())
    }

    fn unlink(&self, path: &Path, token: Token) -> io::Result<()> {
        let path = pinned_path(path)?;
        let entry = opcode::UnlinkAt::new(Fd(libc::AT_FDCWD), path_pointer(&path)).build();
        // SAFETY: the operation owns the pinned path.
        unsafe { self.start_on_worker(Op::Unlink { token, path }, entry) };
        Ok(())
    }
}

/// Returns the length of `range`. Panics if it is out of bounds.
pub(crate) fn transfer_len(buffer: &AlignedBuf, range: &Range<usize>) -> u32 {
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
