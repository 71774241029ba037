//! The interface between the log and its disk driver.
//!
//! A running log issues [`DiskOp`]s and receives [`DiskDone`]s without blocking. The driver owns the files
//! and aligned buffers. Formatting and recovery use the blocking [`StorageRead`] and [`Storage`] traits.
//!
//! All offsets and lengths are multiples of [`BLOCK_BYTES`](crate::layout::BLOCK_BYTES), as O_DIRECT
//! requires. Only zeros may be written at the edge of a [hole](Storage::holes), which the file system has
//! aligned. The driver must retry short transfers and interrupted calls itself; the log treats reported
//! errors as final.
//!
//! # Driving a running log
//!
//! ```text
//! while let Some(op) = log.poll_op() {
//!     // Action::Write, Action::Extend: fill an aligned buffer: log.fill(op.id, &mut buffer[..len])
//!     // submit; ops of one log may complete in any order
//! }
//! on completion: log.on_disk_done(DiskDone { op: op.id, result })
//! ```
//!
//! Each [`Lane`] has at most one operation in flight, so a log needs four buffers: `BATCH_BYTES_MAX` for
//! commits, one block for the background lane, `READ_BYTES_MAX` for reads and `SNAPSHOT_WRITE_BYTES_MAX` for
//! snapshots. The driver may throttle the background and snapshot lanes by delaying them, but should never
//! delay commits.

use std::fmt;
use std::ops::Range;

use lockstep_wire::{CellId, LogIndex};

/// Identifies a shard: the part of a node that runs on one core and has its own log. Starts at 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(pub u16);

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A segment's sequence number within its shard. Starts at 1 and is never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SegmentSequence(pub u64);

impl SegmentSequence {
    /// The segment after this one.
    pub fn next(self) -> SegmentSequence {
        SegmentSequence(self.0 + 1)
    }
}

impl fmt::Display for SegmentSequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A file in the data directory, which has no subdirectories.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FileName {
    /// The directory's identity, stored as two copies.
    Superblock,
    /// The superblock while it is being written.
    SuperblockStaging,
    /// An empty file that exists while formatting is in progress.
    FormatMarker,
    /// A segment of a shard's log.
    Segment {
        /// The owning shard.
        shard: ShardId,
        /// The segment's sequence number.
        sequence: SegmentSequence,
    },
    /// A new segment that is being zero-filled. At most one per shard.
    Staging {
        /// The owning shard.
        shard: ShardId,
    },
    /// A complete snapshot, owned by the log that holds the cell's records. It takes effect once its snapshot
    /// record is durable.
    Snapshot {
        /// The owning cell.
        cell: CellId,
        /// Index of the last entry that the snapshot covers.
        index: LogIndex,
    },
    /// A snapshot that is being written. At most one per cell.
    SnapshotStaging {
        /// The owning cell.
        cell: CellId,
    },
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FileName::Superblock => f.write_str("superblock"),
            FileName::SuperblockStaging => f.write_str("superblock.staging"),
            FileName::FormatMarker => f.write_str("formatting"),
            FileName::Segment { shard, sequence } => {
                write!(f, "shard-{:05}.{:020}.wal", shard.0, sequence.0)
            }
            FileName::Staging { shard } => write!(f, "shard-{:05}.staging", shard.0),
            FileName::Snapshot { cell, index } => write!(f, "cell-{:05}.{:020}.snapshot", cell.0, index.0),
            FileName::SnapshotStaging { cell } => write!(f, "cell-{:05}.staging", cell.0),
        }
    }
}

impl FileName {
    /// Parses a directory entry name. Returns `None` for unrelated files.
    pub fn parse(name: &str) -> Option<FileName> {
        let parsed = match name {
            "superblock" => FileName::Superblock,
            "superblock.staging" => FileName::SuperblockStaging,
            "formatting" => FileName::FormatMarker,
            other => match other.strip_prefix("cell-") {
                Some(suffix) => FileName::parse_cell_file(suffix)?,
                None => FileName::parse_shard_file(other.strip_prefix("shard-")?)?,
            },
        };
        // Accept only the canonical form, so that `shard-0.1.wal` cannot shadow segment 1.
        (parsed.to_string() == name).then_some(parsed)
    }

    fn parse_shard_file(name: &str) -> Option<FileName> {
        let (shard, rest) = name.split_once('.')?;
        let shard = ShardId(shard.parse().ok()?);
        if rest == "staging" {
            return Some(FileName::Staging { shard });
        }
        let sequence = SegmentSequence(rest.strip_suffix(".wal")?.parse().ok()?);
        Some(FileName::Segment { shard, sequence })
    }

    fn parse_cell_file(name: &str) -> Option<FileName> {
        let (cell, rest) = name.split_once('.')?;
        let cell = CellId(cell.parse().ok()?);
        if rest == "staging" {
            return Some(FileName::SnapshotStaging { cell });
        }
        let index = LogIndex(rest.strip_suffix(".snapshot")?.parse().ok()?);
        Some(FileName::Snapshot { cell, index })
    }
}

/// Identifies a disk operation. Unique within one run of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub u64);

/// A class of disk operations. Each lane has at most one operation in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Batch and seal writes. Latency-critical.
    Commit,
    /// Segment preallocation and recycling. May be delayed.
    Background,
    /// Reads for lagging followers.
    Read,
    /// Snapshot writes and removals. May be delayed.
    Snapshot,
}

/// A disk operation requested by a running log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskOp {
    /// The id to return in [`DiskDone::op`].
    pub id: OpId,
    /// The lane that the operation occupies until it completes.
    pub lane: Lane,
    /// The I/O to perform.
    pub action: Action,
}

/// The I/O performed by a [`DiskOp`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Durably writes (RWF_DSYNC) the bytes supplied by [`Log::fill`](crate::Log::fill). The file exists and
    /// the range is preallocated.
    Write {
        /// The file to write.
        file: FileName,
        /// File offset in bytes.
        offset: u64,
        /// Length in bytes.
        len: usize,
    },
    /// Creates an empty file, or truncates an existing one.
    Create {
        /// The file to create.
        file: FileName,
    },
    /// Extends the file, or fills a hole, by writing actual zeros with O_DIRECT, not with fallocate. Need not
    /// be durable.
    WriteZeros {
        /// The file to write.
        file: FileName,
        /// File offset in bytes.
        offset: u64,
        /// Length in bytes, at most `ZERO_CHUNK_BYTES`.
        len: usize,
    },
    /// Appends the bytes supplied by [`Log::fill`](crate::Log::fill). Need not be durable, because an
    /// [`Action::Sync`] follows.
    Extend {
        /// The file to write.
        file: FileName,
        /// File offset in bytes.
        offset: u64,
        /// Length in bytes, at most `SNAPSHOT_WRITE_BYTES_MAX`.
        len: usize,
    },
    /// Makes the file's data and size durable (fsync).
    Sync {
        /// The file to sync.
        file: FileName,
    },
    /// Renames a file. Open handles stay valid under the new name. `to` exists only when a snapshot is
    /// rewritten, and is then replaced.
    Rename {
        /// The current name.
        from: FileName,
        /// The new name.
        to: FileName,
    },
    /// Removes the file.
    Remove {
        /// The file to remove.
        file: FileName,
    },
    /// Makes creations, renames and removals durable (fsync of the directory).
    SyncDirectory,
    /// Reads `len` bytes and returns them in [`DiskDone::result`].
    Read {
        /// The file to read.
        file: FileName,
        /// File offset in bytes.
        offset: u64,
        /// Length in bytes, at most `READ_BYTES_MAX`.
        len: usize,
    },
}

/// The completion of a [`DiskOp`].
#[derive(Clone, Copy, Debug)]
pub struct DiskDone<'a> {
    /// The completed operation.
    pub op: OpId,
    /// On success, the data for [`Action::Read`] and an empty slice for other actions.
    pub result: Result<&'a [u8], DiskError>,
}

/// An error from a disk operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskError {
    /// The file system is full (ENOSPC, EDQUOT).
    NoSpace,
    /// The file does not exist.
    NotFound,
    /// The file already exists.
    AlreadyExists,
    /// The directory is in use by another process, or by a pending operation of one that has exited.
    Locked,
    /// The requested range extends past the end of the file.
    EndOfFile,
    /// An existing file, or the directory, cannot be opened, with the errno. This says nothing about its
    /// contents: the file system may be read-only, or the process may lack a descriptor.
    CannotOpen(i32),
    /// Any other error, with its errno.
    Io(i32),
}

impl fmt::Display for DiskError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DiskError::NoSpace => f.write_str("no space left on the device"),
            DiskError::NotFound => f.write_str("no such file"),
            DiskError::AlreadyExists => f.write_str("file already exists"),
            DiskError::Locked => f.write_str(
                "the data directory is in use by another process, or a stopped node still has a write \
                 pending on a slow or hung disk",
            ),
            DiskError::EndOfFile => f.write_str("unexpected end of file"),
            DiskError::CannotOpen(errno) => {
                write!(f, "cannot be opened: {}", std::io::Error::from_raw_os_error(*errno))
            }
            // For example, "Permission denied (os error 13)".
            DiskError::Io(errno) => std::io::Error::from_raw_os_error(*errno).fmt(f),
        }
    }
}

impl std::error::Error for DiskError {}

/// Blocking, read-only access to a data directory.
pub trait StorageRead {
    /// Lists the Lockstep files with their sizes in bytes, in any order. Unrelated files are skipped.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be read.
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError>;

    /// Fills `bytes` from `offset`. Offset and length are block-aligned; the buffer's address need not be.
    ///
    /// # Errors
    ///
    /// Fails if the file is missing, too short or unreadable.
    fn read(&mut self, file: FileName, offset: u64, bytes: &mut [u8]) -> Result<(), DiskError>;
}

/// Blocking, read-write access to a data directory, used before the shard loop starts.
pub trait Storage: StorageRead {
    /// Locks the directory exclusively, until this handle is dropped and the operations of its logs have
    /// ended. Idempotent.
    ///
    /// The lock is an flock on the directory itself, so there is no lock file to delete by mistake. Retries
    /// briefly, because the kernel releases a killed process's lock only after tearing down its rings.
    ///
    /// # Errors
    ///
    /// Returns [`DiskError::Locked`] if another handle holds the lock.
    fn lock(&mut self) -> Result<(), DiskError>;

    /// Creates an empty file.
    ///
    /// # Errors
    ///
    /// Returns [`DiskError::AlreadyExists`] if the file exists, or an I/O error.
    fn create(&mut self, file: FileName) -> Result<(), DiskError>;

    /// Durably writes `bytes`, extending the file if necessary. Offset and length must be block-aligned; the
    /// buffer's address need not be.
    ///
    /// # Errors
    ///
    /// Fails if the file is missing, the disk is full or the write fails.
    fn write_durable(&mut self, file: FileName, offset: u64, bytes: &[u8]) -> Result<(), DiskError>;

    /// Performs an [`Action::WriteZeros`].
    ///
    /// # Errors
    ///
    /// Fails if the file is missing, the disk is full or the write fails.
    fn write_zeros(&mut self, file: FileName, offset: u64, len: usize) -> Result<(), DiskError>;

    /// Lists the byte ranges of the file to which nothing was written, in ascending order. They are aligned to
    /// the file system's blocks, which may be smaller than the log's.
    ///
    /// # Errors
    ///
    /// Fails if the file is missing, or on an I/O error.
    fn holes(&mut self, file: FileName) -> Result<Vec<Range<u64>>, DiskError>;

    /// Syncs the file (fsync). Recovery calls this first, because after a kill, readable data may not be
    /// durable yet.
    ///
    /// # Errors
    ///
    /// Fails if the file is missing or the sync fails.
    fn sync(&mut self, file: FileName) -> Result<(), DiskError>;

    /// Renames a file, replacing `to` if it exists.
    ///
    /// # Errors
    ///
    /// Fails if `from` is missing, or on an I/O error.
    fn rename(&mut self, from: FileName, to: FileName) -> Result<(), DiskError>;

    /// Removes the file.
    ///
    /// # Errors
    ///
    /// Fails if the file is missing, or on an I/O error.
    fn remove(&mut self, file: FileName) -> Result<(), DiskError>;

    /// Makes creations, renames and removals durable.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be synced.
    fn sync_directory(&mut self) -> Result<(), DiskError>;

    /// Returns the available disk space in bytes.
    ///
    /// # Errors
    ///
    /// Fails if the file system cannot be queried.
    fn free_bytes(&mut self) -> Result<u64, DiskError>;
}
