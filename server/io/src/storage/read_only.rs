//! Read-only access to a data directory that a running node may be using.
//!
//! The directory is locked only on request. To get a consistent view, *freeze* a shard before reading it.
//! Sealed segments are memory-mapped, and the others are copied back to front. The log grows front to back,
//! so the copy contains everything that precedes any batch in it. A snapshot file is immutable under its
//! final name and is simply mapped. On a running node, the last batches in the view may not be durable yet.
//!
//! Mapped pages are never accessed through references, and are populated just before each access.
#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use lockstep_wal::disk::{DiskError, FileName, ShardId, StorageRead};
use lockstep_wal::sealed_segments;
use lockstep_wire::{CellId, LogIndex};
use memmap2::{Advice, MmapOptions, MmapRaw};
use rustix::fs::{Mode, OFlags};

use super::directory::{
    BOUNCE_BYTES, assert_aligned, check_access, list, lock_with_retry, read_at, retry_open,
};
use super::{disk_error, open_or_buffered};
use crate::aligned::AlignedBuf;

/// A read-only view of a data directory.
#[derive(Debug)]
pub struct ReadOnlyDirectory {
    directory: OwnedFd,
    bounce: AlignedBuf,
    /// The directory listing at the time of the freeze.
    listing: Option<Vec<(FileName, u64)>>,
    sealed: BTreeMap<FileName, MmapRaw>,
    unsealed: BTreeMap<FileName, Vec<u8>>,
}

impl ReadOnlyDirectory {
    /// Opens an existing directory.
    ///
    /// # Errors
    ///
    /// Fails if `path` is not an accessible directory, or its files belong to another user.
    pub fn open(path: &Path) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = rustix::fs::open(path, flags, Mode::empty())?;
        check_access(&directory, OFlags::RDONLY)?;
        Ok(Self {
            directory,
            bounce: AlignedBuf::zeroed(BOUNCE_BYTES),
            listing: None,
            sealed: BTreeMap::new(),
            unsealed: BTreeMap::new(),
        })
    }

    /// Locks the directory, so that no node can start on it until `self` is dropped.
    ///
    /// # Errors
    ///
    /// Returns [`DiskError::Locked`] if the directory is in use.
    pub fn lock(&mut self) -> Result<(), DiskError> {
        lock_with_retry(&self.directory)
    }

    /// Captures the current contents of a shard's segments, replacing any previous freeze. Copies the
    /// unsealed segments (usually three) into memory.
    ///
    /// # Errors
    ///
    /// Fails if a segment cannot be listed, opened, mapped or read.
    pub fn freeze(&mut self, shard: ShardId) -> Result<(), DiskError> {
        self.unfreeze();
        let mut listing = self.list()?;
        listing.sort_unstable();
        let sealed = sealed_segments(self, shard)?;
        for (file, bytes) in listing.iter().rev() {
            let FileName::Segment { shard: owner, .. } = file else { continue };
            if *owner != shard {
                continue;
            }
            if sealed.contains(file) {
                let map = map(self.open_file(*file, OFlags::empty())?, *bytes)?;
                self.sealed.insert(*file, map);
            } else {
                let copy = self.copy_backwards(*file, *bytes)?;
                self.unsealed.insert(*file, copy);
            }
        }
        self.listing = Some(listing);
        Ok(())
    }

    /// Maps a snapshot file, replacing any previous freeze. The mapping survives an unlink, but reads return
    /// zeros once the node reclaims the file's blocks.
    ///
    /// # Errors
    ///
    /// Returns [`DiskError::NotFound`] if the snapshot does not exist, or an I/O error if it cannot be
    /// mapped.
    pub fn freeze_snapshot(&mut self, cell: CellId, index: LogIndex) -> Result<(), DiskError> {
        self.unfreeze();
        let file = FileName::Snapshot { cell, index };
        let listing = self.list()?;
        let (_, bytes) = *listing.iter().find(|(found, _)| *found == file).ok_or(DiskError::NotFound)?;
        let map = map(self.open_file(file, OFlags::empty())?, bytes)?;
        self.sealed.insert(file, map);
        self.listing = Some(listing);
        Ok(())
    }

    /// Discards the frozen view. Later reads see the live files.
    pub fn unfreeze(&mut self) {
        self.listing = None;
        self.sealed.clear();
        self.unsealed.clear();
    }

    fn copy_backwards(&mut self, file: FileName, bytes: u64) -> Result<Vec<u8>, DiskError> {
        let fd = self.open_file(file, OFlags::DIRECT)?;
        let len = usize::try_from(bytes).map_err(|_| DiskError::Io(libc::EFBIG))?;
        // The log only writes whole blocks, so ignore a trailing partial block.
        let mut copy = vec![0; len - len % lockstep_wal::layout::BLOCK_BYTES];
        let mut offset = copy.len() as u64;
        for chunk in copy.rchunks_mut(BOUNCE_BYTES) {
            offset -= chunk.len() as u64;
            read_at(&fd, &mut self.bounce, offset, chunk)?;
        }
        Ok(copy)
    }

    fn open_file(&self, file: FileName, extra_flags: OFlags) -> Result<OwnedFd, DiskError> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | extra_flags;
        retry_open(|| open_or_buffered(&self.directory, file.to_string(), flags))
    }
}

impl StorageRead for ReadOnlyDirectory {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        match &self.listing {
            Some(listing) => Ok(listing.clone()),
            None => list(&self.directory),
        }
    }

    fn read(&mut self, file: FileName, offset: u64, bytes: &mut [u8]) -> Result<(), DiskError> {
        assert_aligned(offset, bytes.len());
        if let Some(copy) = self.unsealed.get(&file) {
            let from = usize::try_from(offset).map_err(|_| DiskError::EndOfFile)?;
            let part =
                copy.get(from..).and_then(|rest| rest.get(..bytes.len())).ok_or(DiskError::EndOfFile)?;
            bytes.copy_from_slice(part);
            return Ok(());
        }
        if self.sealed.get(&file).is_some_and(|map| copy_mapped(map, offset, bytes).is_ok()) {
            return Ok(());
        }
        // The file is not mapped or its pages are unreadable. In the latter case, a direct read reports the
        // cause.
        let fd = self.open_file(file, OFlags::DIRECT)?;
        read_at(&fd, &mut self.bounce, offset, bytes)
    }
}

fn map(fd: OwnedFd, bytes: u64) -> Result<MmapRaw, DiskError> {
    let len = usize::try_from(bytes).map_err(|_| DiskError::Io(libc::EFBIG))?;
    // Use a raw mapping, because another process can change the contents: the node may recycle a sealed
    // segment under a new name.
    MmapOptions::new().len(len).map_raw_read_only(&File::from(fd)).map_err(|error| disk_error(&error))
}

/// Fills `bytes` from the mapping at `offset`.
fn copy_mapped(map: &MmapRaw, offset: u64, bytes: &mut [u8]) -> Result<(), DiskError> {
    let from = usize::try_from(offset).map_err(|_| DiskError::EndOfFile)?;
    if from.checked_add(bytes.len()).is_none_or(|end| end > map.len()) {
        return Err(DiskError::EndOfFile);
    }
    // Populate the pages first, so that a truncated file or bad sector gives an error instead of SIGBUS.
    // SIGBUS remains possible if, before the copy, the file is truncated (Lockstep never truncates segments)
    // or a page is evicted and its sector fails.
    map.advise_range(Advice::PopulateRead, from, bytes.len()).map_err(|error| disk_error(&error))?;
    // SAFETY: the range is within the mapping (checked above), which is readable and outlives the borrow of
    // `map`. `bytes` is exclusively borrowed, so the two do not overlap. No reference to the mapping is
    // created. A byte that another process modifies during the copy is read as either its old or new value,
    // and the log's checksums detect inconsistencies.
    unsafe { std::ptr::copy_nonoverlapping(map.as_ptr().add(from), bytes.as_mut_ptr(), bytes.len()) };
    Ok(())
}
