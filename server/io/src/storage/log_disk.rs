//! Executes a running log's disk operations on a [`Driver`].
//!
//! Each lane has its own buffer and at most one operation in flight. A batch is a single O_DIRECT write with
//! RWF_DSYNC to an open file, so the commit path does not allocate.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lockstep_wal::Log;
use lockstep_wal::disk::{Action, DiskDone, DiskError, DiskOp, FileName, Lane, ShardId};
use lockstep_wal::layout::{
    BATCH_BYTES_MAX, BLOCK_BYTES, READ_BYTES_MAX, SNAPSHOT_WRITE_BYTES_MAX, ZERO_CHUNK_BYTES,
};
use rustix::fs::OFlags;

use super::directory::{DataDirectory, list};
use super::space::Space;
use super::{disk_error, open_or_buffered};
use crate::aligned::AlignedBuf;
use crate::completion::{Completion, Token};
use crate::descriptor::File;
use crate::driver::{Driver, Durability, OpenMode};

const LANES: usize = 4;
/// The token offset of a close, which has no lane.
const CLOSE_TOKEN: u64 = LANES as u64;

/// The files, buffers and in-flight operations of one log.
pub struct LogDisk {
    path: PathBuf,
    first_token: u64,
    directory: File,
    files: BTreeMap<FileName, File>,
    lanes: [LaneState; LANES],
    space: Space,
    /// Buffer for zero-filling segments. `None` while a write uses it.
    zeros: Option<AlignedBuf>,
}

struct LaneState {
    /// `None` while an operation uses it.
    buffer: Option<AlignedBuf>,
    running: Option<RunningOp>,
    /// Why the running operation waits for [`LogDisk::retry_postponed`].
    postponed_by: Option<Shortage>,
}

/// A temporary lack of resources, because of which the kernel did not run an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// The process or the system has no free file descriptor.
    Descriptors,
    /// io_uring cannot start a worker thread (ECANCELED), or the kernel lacks another resource (EAGAIN).
    Threads,
}

impl Shortage {
    fn of(completion: &Completion<'_>) -> Option<Shortage> {
        let error = match completion {
            Completion::Opened { result, .. } => result.as_ref().err(),
            Completion::Written { result, .. } | Completion::Read { result, .. } => result.as_ref().err(),
            Completion::Synced { result, .. }
            | Completion::Renamed { result, .. }
            | Completion::Unlinked { result, .. } => result.as_ref().err(),
            _ => None,
        };
        match (completion, error?.raw_os_error()?) {
            (Completion::Opened { .. }, libc::EMFILE | libc::ENFILE) => Some(Shortage::Descriptors),
            // Only a driver's drop cancels file operations, and it delivers no completions. So this
            // operation never ran.
            (_, libc::ECANCELED) => Some(Shortage::Threads),
            // A sync that ran and failed may have discarded its pages, so that a retry would succeed.
            (Completion::Synced { .. }, _) => None,
            (_, libc::EAGAIN) => Some(Shortage::Threads),
            _ => None,
        }
    }
}

#[derive(Clone, Copy)]
struct RunningOp {
    op: DiskOp,
    /// Bytes transferred so far.
    transferred: usize,
    /// Cleared to retry an open after the file system refused O_DIRECT.
    direct: bool,
}

impl LogDisk {
    /// Number of consecutive tokens that a driver uses.
    pub const TOKENS: u64 = LANES as u64 + 1;

    /// Creates a driver for a data directory, whose lock then lasts until the last operation has ended. It
    /// uses [`TOKENS`](Self::TOKENS) consecutive tokens, starting at `first_token`.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be resolved, opened or measured, if `driver` cannot hold its lock, or if
    /// no thread can be started.
    pub fn new(driver: &dyn Driver, data: &DataDirectory, first_token: Token) -> io::Result<Self> {
        driver.hold_lock(Arc::clone(&data.directory))?;
        // An absolute path is unaffected by changes of the working directory.
        let path = data.path().canonicalize()?;
        let directory: OwnedFd = std::fs::File::open(&path)?.into();
        let lane =
            |len| LaneState { buffer: Some(AlignedBuf::zeroed(len)), running: None, postponed_by: None };
        Ok(Self {
            space: Space::start(directory.try_clone()?)?,
            directory: driver.adopt_file(directory),
            path,
            first_token: first_token.0,
            files: BTreeMap::new(),
            lanes: [
                lane(BATCH_BYTES_MAX),
                lane(BLOCK_BYTES),
                lane(READ_BYTES_MAX),
                lane(SNAPSHOT_WRITE_BYTES_MAX),
            ],
            zeros: Some(AlignedBuf::zeroed(ZERO_CHUNK_BYTES)),
        })
    }

    /// Opens the segments of `shard` before their first use, so that the log keeps working if someone empties
    /// the directory. Call this before the first operation. It blocks.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be listed, or a segment cannot be opened.
    pub fn open_segments(&mut self, driver: &dyn Driver, shard: ShardId) -> io::Result<()> {
        let directory: OwnedFd = std::fs::File::open(&self.path)?.into();
        for (file, _) in list(&directory).map_err(io::Error::other)? {
            if matches!(file, FileName::Segment { shard: owner, .. } if owner == shard) {
                let flags = OFlags::RDWR | OFlags::DIRECT | OFlags::CLOEXEC;
                let fd = open_or_buffered(&directory, file.to_string(), flags)?;
                self.files.insert(file, driver.adopt_file(fd));
            }
        }
        Ok(())
    }

    /// Whether `token` belongs to this driver.
    pub fn owns(&self, token: Token) -> bool {
        (self.first_token..self.first_token + Self::TOKENS).contains(&token.0)
    }

    /// Whether an operation of the lane is in flight.
    pub fn is_busy(&self, lane: Lane) -> bool {
        self.lanes[lane_index(lane)].running.is_some()
    }

    /// Starts an operation. For [`Action::Write`] and [`Action::Extend`], `fill` supplies the data.
    ///
    /// Panics if the lane is busy. The log never issues an operation on a busy lane.
    pub fn start(&mut self, driver: &dyn Driver, op: DiskOp, fill: impl FnOnce(&mut [u8])) {
        let index = lane_index(op.lane);
        let lane = &mut self.lanes[index];
        assert!(lane.running.is_none(), "lane is busy");
        lane.running = Some(RunningOp { op, transferred: 0, direct: true });
        match op.action {
            Action::Write { len, .. } | Action::Extend { len, .. } => fill(&mut lane.buffer_for(len)[..len]),
            Action::Read { len, .. } => {
                lane.buffer_for(len);
            }
            Action::WriteZeros { len, .. } => {
                assert!(len <= ZERO_CHUNK_BYTES, "zero-fill write is too large")
            }
            Action::Create { .. }
            | Action::Sync { .. }
            | Action::Rename { .. }
            | Action::Remove { .. }
            | Action::SyncDirectory => {}
        }
        self.submit(driver, index);
    }

    /// Starts all of the log's pending operations. Call once per iteration, before submitting.
    pub fn start_all(&mut self, driver: &dyn Driver, log: &mut Log) {
        while let Some(op) = log.poll_op() {
            self.start(driver, op, |bytes| log.fill(op.id, bytes));
        }
        self.retry_postponed(driver);
    }

    /// Resubmits the operations that a [`Shortage`] has postponed. To the log, they are only slow. Returns the
    /// cause of one, if there were any.
    pub fn retry_postponed(&mut self, driver: &dyn Driver) -> Option<Shortage> {
        let mut cause = None;
        for index in 0..LANES {
            if let Some(shortage) = self.lanes[index].postponed_by.take() {
                self.submit(driver, index);
                cause = Some(shortage);
            }
        }
        cause
    }

    /// The data directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The space available to the log at the last measurement, including space not yet reclaimed from removed
    /// files.
    pub fn free_bytes(&self) -> u64 {
        self.space.free_bytes()
    }

    /// Handles a completion that this driver [`owns`](Self::owns). Calls `on_done` if it finishes a log
    /// operation.
    pub fn on_completion(
        &mut self,
        driver: &dyn Driver,
        completion: Completion<'_>,
        on_done: impl FnOnce(DiskDone<'_>),
    ) {
        let Some(token) = completion.token() else { return };
        assert!(self.owns(token), "completion belongs to another driver");
        let Some(index) = usize::try_from(token.0 - self.first_token).ok().filter(|index| *index < LANES)
        else {
            // A file was closed.
            return;
        };
        let running = self.lanes[index].running.expect("lane has a running operation");
        let action = running.op.action;
        if let Some(shortage) = Shortage::of(&completion) {
            if let Completion::Written { buffer, .. } | Completion::Read { buffer, .. } = completion {
                self.return_buffer(index, action, buffer);
            }
            self.lanes[index].postponed_by = Some(shortage);
            return;
        }
        let outcome = match completion {
            Completion::Opened { result: Err(error), .. }
                if running.direct && error.raw_os_error() == Some(libc::EINVAL) =>
            {
                self.lanes[index].running = Some(RunningOp { direct: false, ..running });
                Outcome::Continue
            }
            Completion::Opened { result, .. } => self.on_opened(driver, action, result),
            Completion::Written { buffer, result, .. } => {
                self.return_buffer(index, action, buffer);
                self.on_transferred(index, result, DiskError::Io(libc::EIO))
            }
            Completion::Read { buffer, result, .. } => {
                self.return_buffer(index, action, buffer);
                self.on_transferred(index, result, DiskError::EndOfFile)
            }
            Completion::Synced { result, .. } => outcome_of(result),
            Completion::Renamed { result, .. } => {
                if let (Ok(()), Action::Rename { from, to }) = (&result, action) {
                    self.on_renamed(driver, from, to);
                }
                outcome_of(result)
            }
            Completion::Unlinked { result, .. } => {
                if let (Ok(()), Action::Remove { file }) = (&result, action) {
                    self.on_removed(driver, file);
                }
                outcome_of(result)
            }
            other => unreachable!("unexpected completion in the log driver: {other:?}"),
        };
        match outcome {
            Outcome::Continue => self.submit(driver, index),
            Outcome::Done(result) => {
                self.lanes[index].running = None;
                if result == Err(DiskError::NotFound)
                    && let Action::Rename { from: file, .. } | Action::Remove { file } = action
                {
                    // Someone else has deleted the file, whose space is in use until it is closed.
                    self.close_if_open(driver, file);
                }
                let bytes = match action {
                    Action::Read { len, .. } => {
                        &self.lanes[index].buffer.as_ref().expect("buffer was returned")[..len]
                    }
                    _ => &[],
                };
                on_done(DiskDone { op: running.op.id, result: result.map(|()| bytes) });
            }
        }
    }

    /// Submits the next step of the lane's operation.
    fn submit(&mut self, driver: &dyn Driver, index: usize) {
        let RunningOp { op, transferred, direct } =
            self.lanes[index].running.expect("lane has a running operation");
        let token = Token(self.first_token + index as u64);
        match op.action {
            Action::Write { file, offset, len } => {
                let Some(file) = self.get_or_open(driver, file, direct, token) else { return };
                let buffer = self.lanes[index].buffer.take().expect("idle lane has its buffer");
                let at = offset + transferred as u64;
                driver.write(file, buffer, transferred..len, at, Durability::Durable, token);
            }
            Action::Extend { file, offset, len } => {
                let Some(file) = self.get_or_open(driver, file, direct, token) else { return };
                let buffer = self.lanes[index].buffer.take().expect("idle lane has its buffer");
                let at = offset + transferred as u64;
                driver.write(file, buffer, transferred..len, at, Durability::Volatile, token);
            }
            Action::WriteZeros { file, offset, len } => {
                let Some(file) = self.get_or_open(driver, file, direct, token) else { return };
                let zeros = self.zeros.take().expect("only the background lane writes zeros");
                driver.write(
                    file,
                    zeros,
                    0..len - transferred,
                    offset + transferred as u64,
                    Durability::Volatile,
                    token,
                );
            }
            Action::Read { file, offset, len } => {
                let Some(file) = self.get_or_open(driver, file, direct, token) else { return };
                let buffer = self.lanes[index].buffer.take().expect("idle lane has its buffer");
                driver.read(file, buffer, transferred..len, offset + transferred as u64, token);
            }
            Action::Sync { file } => {
                let Some(file) = self.get_or_open(driver, file, direct, token) else { return };
                driver.sync(file, token);
            }
            Action::Create { file } => {
                self.close_if_open(driver, file);
                self.open(driver, file, OpenMode { create: true, direct }, token);
            }
            Action::Rename { from, to } => {
                driver
                    .rename(&self.path_of(from), &self.path_of(to), token)
                    .expect("file names contain no NUL");
            }
            Action::Remove { file } => {
                // Keep the file open, so that the unlink does not free all its blocks at once.
                let Some(_) = self.get_or_open(driver, file, direct, token) else { return };
                driver.unlink(&self.path_of(file), token).expect("file names contain no NUL");
            }
            Action::SyncDirectory => {
                driver.sync(self.directory, token);
            }
        }
    }

    /// Returns the file if it is open. Otherwise starts opening it; the step is resubmitted when that
    /// completes.
    fn get_or_open(&self, driver: &dyn Driver, file: FileName, direct: bool, token: Token) -> Option<File> {
        let open = self.files.get(&file).copied();
        if open.is_none() {
            self.open(driver, file, OpenMode { create: false, direct }, token);
        }
        open
    }

    fn open(&self, driver: &dyn Driver, file: FileName, mode: OpenMode, token: Token) {
        driver.open(&self.path_of(file), mode, token).expect("file names contain no NUL");
    }

    fn on_opened(&mut self, driver: &dyn Driver, action: Action, result: io::Result<OwnedFd>) -> Outcome {
        let fd = match result {
            Ok(fd) => fd,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Outcome::Continue,
            Err(error) => return Outcome::Done(Err(disk_error(&error))),
        };
        let (file, outcome) = match action {
            Action::Create { file } => (file, Outcome::Done(Ok(()))),
            Action::Write { file, .. }
            | Action::WriteZeros { file, .. }
            | Action::Extend { file, .. }
            | Action::Read { file, .. }
            | Action::Sync { file }
            | Action::Remove { file } => (file, Outcome::Continue),
            Action::Rename { .. } | Action::SyncDirectory => {
                unreachable!("this action does not open a file")
            }
        };
        // Replace any handle that another lane opened concurrently.
        self.close_if_open(driver, file);
        self.files.insert(file, driver.adopt_file(fd));
        outcome
    }

    fn on_transferred(&mut self, index: usize, result: io::Result<usize>, short_error: DiskError) -> Outcome {
        let running = self.lanes[index].running.as_mut().expect("lane has a running operation");
        let (Action::Write { len, .. }
        | Action::WriteZeros { len, .. }
        | Action::Extend { len, .. }
        | Action::Read { len, .. }) = running.op.action
        else {
            unreachable!("action is not a read or write")
        };
        match result {
            Ok(0) if running.transferred < len => Outcome::Done(Err(short_error)),
            Ok(count) => {
                running.transferred += count;
                if running.transferred == len {
                    Outcome::Done(Ok(()))
                } else if running.transferred.is_multiple_of(BLOCK_BYTES)
                    // If a disk with smaller blocks has just filled up, the next write says so.
                    || matches!(running.op.action, Action::WriteZeros { .. })
                {
                    Outcome::Continue
                } else {
                    // The remainder is unaligned, so O_DIRECT cannot transfer it.
                    Outcome::Done(Err(short_error))
                }
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Outcome::Continue,
            Err(error) => Outcome::Done(Err(disk_error(&error))),
        }
    }

    fn on_renamed(&mut self, driver: &dyn Driver, from: FileName, to: FileName) {
        self.close_if_open(driver, to);
        if let Some(handle) = self.files.remove(&from) {
            self.files.insert(to, handle);
        }
    }

    /// Queues an unlinked file for reclamation.
    fn on_removed(&mut self, driver: &dyn Driver, file: FileName) {
        let Some(handle) = self.files.remove(&file) else { return };
        // Without a free descriptor, the close frees all the blocks at once.
        if let Ok(fd) = driver.duplicate(handle) {
            self.space.reclaim(fd);
        }
        self.close(driver, handle);
    }

    /// Closes the file, if it is open, once nothing is in flight on it.
    fn close_if_open(&mut self, driver: &dyn Driver, file: FileName) {
        if let Some(handle) = self.files.remove(&file) {
            self.close(driver, handle);
        }
    }

    fn close(&self, driver: &dyn Driver, file: File) {
        driver.close_file(file, Token(self.first_token + CLOSE_TOKEN));
    }

    fn return_buffer(&mut self, index: usize, action: Action, buffer: AlignedBuf) {
        match action {
            Action::WriteZeros { .. } => self.zeros = Some(buffer),
            _ => self.lanes[index].buffer = Some(buffer),
        }
    }

    fn path_of(&self, file: FileName) -> PathBuf {
        self.path.join(file.to_string())
    }
}

impl LaneState {
    /// Returns the lane's buffer, growing it if necessary. The initial sizes should make that unnecessary.
    fn buffer_for(&mut self, len: usize) -> &mut AlignedBuf {
        if self.buffer.as_ref().is_none_or(|buffer| buffer.len() < len) {
            self.buffer = Some(AlignedBuf::zeroed(len));
        }
        self.buffer.as_mut().expect("allocated above")
    }
}

/// The state of a log operation after a driver completion.
enum Outcome {
    /// The operation needs another step.
    Continue,
    Done(Result<(), DiskError>),
}

fn outcome_of(result: io::Result<()>) -> Outcome {
    match result {
        Ok(()) => Outcome::Done(Ok(())),
        Err(error) if error.kind() == io::ErrorKind::Interrupted => Outcome::Continue,
        Err(error) => Outcome::Done(Err(disk_error(&error))),
    }
}

fn lane_index(lane: Lane) -> usize {
    match lane {
        Lane::Commit => 0,
        Lane::Background => 1,
        Lane::Read => 2,
        Lane::Snapshot => 3,
    }
}
