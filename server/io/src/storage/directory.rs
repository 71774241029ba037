//! Blocking access to a data directory at startup. A running log uses [`LogDisk`](super::LogDisk) instead.
//!
//! [`DataDirectory`] takes the advisory lock that excludes other processes. It shares the lock with the
//! driver of each `LogDisk`, because a write that landed after the unlock would damage the next node's log.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lockstep_wal::disk::{DiskError, FileName, Storage, StorageRead};
use lockstep_wal::layout::BLOCK_BYTES;
use rustix::fs::{AtFlags, Dir, FlockOperation, Mode, OFlags, SeekFrom};
use rustix::io::{Errno, ReadWriteFlags};

use super::{disk_error, open_or_buffered};
use crate::aligned::AlignedBuf;

/// How long to retry a contended lock. The kernel closes a killed process's files shortly after it exits, and
/// files held by a ring later still.
const LOCK_TIMEOUT: Duration = Duration::from_millis(1000);
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Size of the bounce buffer for I/O on unaligned memory.
pub(super) const BOUNCE_BYTES: usize = 256 * 1024;

/// A data directory accessed with blocking I/O.
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    /// Holds the flock. Unlike a lock file, the directory cannot be removed while it contains a log.
    pub(super) directory: Arc<OwnedFd>,
    is_locked: bool,
    files: BTreeMap<FileName, OwnedFd>,
    bounce: AlignedBuf,
}

impl DataDirectory {
    /// Opens an existing directory without modifying it.
    ///
    /// # Errors
    ///
    /// Fails if `path` is not an accessible directory, its files belong to another user, or its file system is
    /// read-only.
    pub fn open(path: &Path) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = Arc::new(rustix::fs::open(path, flags, Mode::empty())?);
        check_access(&directory, OFlags::RDWR)?;
        let bounce = AlignedBuf::zeroed(BOUNCE_BYTES);
        Ok(Self { path: path.to_owned(), directory, is_locked: false, files: BTreeMap::new(), bounce })
    }

    /// Durably creates the directory and any missing ancestors, and opens it.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from these steps.
    pub fn create(path: &Path) -> io::Result<Self> {
        create_all(path, |parent| std::fs::File::open(parent)?.sync_all())?;
        Self::open(path)
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    fn open_file(&self, file: FileName, flags: OFlags) -> Result<OwnedFd, DiskError> {
        let flags = flags | OFlags::RDWR | OFlags::CLOEXEC;
        retry_open(|| open_or_buffered(&self.directory, file.to_string(), flags))
    }

    fn file(&mut self, file: FileName) -> Result<(&OwnedFd, &mut AlignedBuf), DiskError> {
        if !self.files.contains_key(&file) {
            let fd = self.open_file(file, OFlags::DIRECT)?;
            self.files.insert(file, fd);
        }
        Ok((&self.files[&file], &mut self.bounce))
    }
}

/// Explains the two usual reasons why the files cannot be opened with `access`.
pub(super) fn check_access(directory: &OwnedFd, access: OFlags) -> io::Result<()> {
    let flags = access | OFlags::NONBLOCK | OFlags::CLOEXEC;
    for (file, _) in list(directory).map_err(io::Error::other)? {
        let name = file.to_string();
        match rustix::fs::openat(directory, &name, flags, Mode::empty()) {
            Err(Errno::ACCESS) => {
                let stat = rustix::fs::statat(directory, &name, AtFlags::empty())?;
                let message = format!(
                    "permission denied: files such as {name} belong to uid {}, with mode {:o}. \
                     Run this as the server's user, who must own every file, with mode 600. If root created \
                     them by mistake, give the data directory to that user with `chown -R`",
                    stat.st_uid,
                    stat.st_mode & 0o777
                );
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
            }
            Err(Errno::ROFS) => {
                let message = "the file system is read-only; nothing was changed. If the kernel's log shows \
                    that it was remounted after an error, repair it first. Then mount it read-write";
                return Err(io::Error::new(io::ErrorKind::ReadOnlyFilesystem, message));
            }
            Ok(_) | Err(_) => {}
        }
    }
    Ok(())
}

/// Creates `path`, then calls `sync` on its parent and on the parent of every other new directory.
fn create_all(path: &Path, sync: impl FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    let missing = std::path::absolute(path)?.ancestors().take_while(|ancestor| !ancestor.exists()).count();
    std::fs::create_dir_all(path)?;
    match path.canonicalize()?.ancestors().skip(1).take(missing.max(1)).try_for_each(sync) {
        // The operator has created the directory, in a parent that may have mode 711 or be on squashfs.
        Err(error)
            if missing == 0
                && matches!(error.raw_os_error(), Some(libc::EACCES | libc::EINVAL | libc::EROFS)) =>
        {
            Ok(())
        }
        outcome => outcome,
    }
}

pub(super) fn retry<T>(mut call: impl FnMut() -> rustix::io::Result<T>) -> Result<T, DiskError> {
    loop {
        match call() {
            Err(Errno::INTR) => {}
            outcome => return outcome.map_err(|errno| disk_error(&errno.into())),
        }
    }
}

/// Like [`retry`], for a call that opens a file.
pub(super) fn retry_open<T>(open: impl FnMut() -> rustix::io::Result<T>) -> Result<T, DiskError> {
    retry(open)
        .map_err(|error| if let DiskError::Io(errno) = error { DiskError::CannotOpen(errno) } else { error })
}

pub(super) fn assert_aligned(offset: u64, len: usize) {
    assert!(
        offset.is_multiple_of(BLOCK_BYTES as u64) && len.is_multiple_of(BLOCK_BYTES),
        "transfer of {len} bytes at offset {offset} is not block-aligned"
    );
}

/// Lists the Lockstep files in the directory with their sizes.
pub(super) fn list(directory: &OwnedFd) -> Result<Vec<(FileName, u64)>, DiskError> {
    let mut files = Vec::new();
    for entry in retry_open(|| Dir::read_from(directory))? {
        let entry = entry.map_err(|errno| disk_error(&errno.into()))?;
        let Some(file) = entry.file_name().to_str().ok().and_then(FileName::parse) else { continue };
        match retry(|| rustix::fs::statat(directory, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW)) {
            Ok(stat) => files.push((file, u64::try_from(stat.st_size).unwrap_or(0))),
            // Another shard's running log renamed or removed the file during the listing.
            Err(DiskError::NotFound) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(files)
}

/// Fills `bytes` from a file that is open with O_DIRECT.
pub(super) fn read_at(
    fd: &OwnedFd,
    bounce: &mut AlignedBuf,
    offset: u64,
    bytes: &mut [u8],
) -> Result<(), DiskError> {
    let mut done = 0;
    while done < bytes.len() {
        let want = (bytes.len() - done).min(bounce.len());
        let len = retry(|| rustix::io::pread(fd, &mut bounce[..want], offset + done as u64))?;
        if len == 0 {
            return Err(DiskError::EndOfFile);
        }
        if len < want && !len.is_multiple_of(BLOCK_BYTES) {
            // The file ends mid-block, so another read would be unaligned and return nothing.
            return Err(DiskError::EndOfFile);
        }
        bytes[done..done + len].copy_from_slice(&bounce[..len]);
        done += len;
    }
    Ok(())
}

/// Locks the directory until `fd` is closed.
pub(super) fn lock_with_retry(fd: &OwnedFd) -> Result<(), DiskError> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match rustix::fs::flock(fd, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(()),
            Err(Errno::INTR) => {}
            Err(Errno::WOULDBLOCK) if Instant::now() < deadline => std::thread::sleep(LOCK_RETRY_DELAY),
            Err(Errno::WOULDBLOCK) => return Err(DiskError::Locked),
            Err(errno) => return Err(disk_error(&errno.into())),
        }
    }
}

impl StorageRead for DataDirectory {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        list(&self.directory)
    }

    fn read(&mut self, file: FileName, offset: u64, bytes: &mut [u8]) -> Result<(), DiskError> {
        assert_aligned(offset, bytes.len());
        let (fd, bounce) = self.file(file)?;
        read_at(fd, bounce, offset, bytes)
    }
}

impl Storage for DataDirectory {
    fn lock(&mut self) -> Result<(), DiskError> {
        if !self.is_locked {
            lock_with_retry(&self.directory)?;
            self.is_locked = true;
        }
        Ok(())
    }

    fn create(&mut self, file: FileName) -> Result<(), DiskError> {
        let fd = self.open_file(file, OFlags::CREATE | OFlags::EXCL | OFlags::DIRECT)?;
        self.files.insert(file, fd);
        Ok(())
    }

    fn write_durable(&mut self, file: FileName, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        assert_aligned(offset, bytes.len());
        let (fd, bounce) = self.file(file)?;
        let mut done = 0;
        while done < bytes.len() {
            let want = (bytes.len() - done).min(bounce.len());
            bounce[..want].copy_from_slice(&bytes[done..done + want]);
            let slices = [IoSlice::new(&bounce[..want])];
            let at = offset + done as u64;
            let len = retry(|| rustix::io::pwritev2(fd, &slices, at, ReadWriteFlags::DSYNC))?;
            if len == 0 || !len.is_multiple_of(BLOCK_BYTES) {
                return Err(DiskError::Io(libc::EIO));
            }
            done += len;
        }
        Ok(())
    }

    fn write_zeros(&mut self, file: FileName, offset: u64, len: usize) -> Result<(), DiskError> {
        let (fd, bounce) = self.file(file)?;
        bounce.fill(0);
        let mut done = 0;
        while done < len {
            let want = (len - done).min(bounce.len());
            match retry(|| rustix::io::pwrite(fd, &bounce[..want], offset + done as u64))? {
                0 => return Err(DiskError::Io(libc::EIO)),
                written => done += written,
            }
        }
        Ok(())
    }

    fn holes(&mut self, file: FileName) -> Result<Vec<Range<u64>>, DiskError> {
        let (fd, _) = self.file(file)?;
        let len = retry(|| rustix::fs::seek(fd, SeekFrom::End(0)))?;
        // ENXIO means that the rest of the file has nothing of that kind.
        let seek = |to| match retry(|| rustix::fs::seek(fd, to)) {
            Err(DiskError::Io(libc::ENXIO)) => Ok(len),
            result => result,
        };
        let mut holes = Vec::new();
        let mut start = seek(SeekFrom::Hole(0))?;
        while start < len {
            let end = seek(SeekFrom::Data(start))?;
            holes.push(start..end);
            start = seek(SeekFrom::Hole(end))?;
        }
        Ok(holes)
    }

    fn sync(&mut self, file: FileName) -> Result<(), DiskError> {
        let (fd, _) = self.file(file)?;
        retry(|| rustix::fs::fsync(fd))
    }

    fn rename(&mut self, from: FileName, to: FileName) -> Result<(), DiskError> {
        retry(|| rustix::fs::renameat(&self.directory, from.to_string(), &self.directory, to.to_string()))?;
        self.files.remove(&to);
        if let Some(fd) = self.files.remove(&from) {
            self.files.insert(to, fd);
        }
        Ok(())
    }

    fn remove(&mut self, file: FileName) -> Result<(), DiskError> {
        self.files.remove(&file);
        retry(|| rustix::fs::unlinkat(&self.directory, file.to_string(), AtFlags::empty()))
    }

    fn sync_directory(&mut self) -> Result<(), DiskError> {
        retry(|| rustix::fs::fsync(&self.directory))
    }

    fn free_bytes(&mut self) -> Result<u64, DiskError> {
        let stat = retry(|| rustix::fs::fstatvfs(&self.directory))?;
        Ok(super::available_bytes(&stat))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parent_of_every_new_directory_is_synced() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        let mut synced = Vec::new();
        create_all(&root.join("a/b/c"), |parent| {
            synced.push(parent.to_owned());
            Ok(())
        })
        .unwrap();
        assert_eq!(synced, [root.join("a/b"), root.join("a"), root]);
    }

    #[test]
    fn only_an_existing_directory_may_have_a_parent_that_cannot_be_synced() {
        let root = tempfile::tempdir().unwrap();
        let fail_with = |errno| move |_: &Path| Err(io::Error::from_raw_os_error(errno));
        for errno in [libc::EACCES, libc::EINVAL, libc::EROFS] {
            let path = root.path().join(errno.to_string());
            create_all(&path, fail_with(errno)).expect_err("the new directory is not durable");
            create_all(&path, fail_with(errno)).expect("the directory exists");
            create_all(&path, fail_with(libc::EIO)).expect_err("the disk has failed");
        }
    }
}
