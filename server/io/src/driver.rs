//! The interface that both backends implement.

use std::io;
use std::net::{Shutdown, SocketAddr};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{Mode, OFlags};

use crate::{AlignedBuf, Completion, File, Socket, Token, Waker};

/// Completion-based I/O for one thread.
///
/// Each event-loop iteration calls [`submit_and_wait`](Self::submit_and_wait) and then drains
/// [`completions`](Self::completions). All methods take `&self`, so operations can be started while a
/// completion's bytes are borrowed.
///
/// Leases rely on two rules, which the conformance tests check on every backend:
///
/// 1. Sockets are read before `completions` returns, never while iterating. No event is therefore newer than
///    a clock reading taken after that call.
/// 2. A [receive barrier](SocketIo::set_receive_barrier) is reached only after all earlier input is
///    delivered.
pub trait Driver: SocketIo + FileIo {
    /// A handle that wakes this driver from any thread.
    fn waker(&self) -> Waker;

    /// Submits all queued operations and waits for a completion or the timeout.
    ///
    /// A timeout of `None` waits indefinitely. The call does not wait if completions are already pending.
    ///
    /// # Errors
    ///
    /// Any error is fatal: the driver is unusable afterwards.
    fn submit_and_wait(&self, timeout: Option<Duration>) -> io::Result<()>;

    /// Submits all queued operations without waiting. Useful before a long computation.
    ///
    /// Completions are delivered after the next wait.
    ///
    /// # Errors
    ///
    /// Same as [`Self::submit_and_wait`].
    fn submit(&self) -> io::Result<()>;

    /// Returns the completions that are ready now. Later ones are left for the next iteration.
    fn completions(&self) -> Completions<'_>;
}

/// The socket operations of a [`Driver`].
pub trait SocketIo {
    /// Adds a group of `count` receive buffers (a power of two, at most 32,768) of `size` bytes each.
    ///
    /// # Errors
    ///
    /// Fails if there are too many groups or the kernel rejects the registration.
    fn add_buffer_group(&self, count: u16, size: u32) -> io::Result<GroupId>;

    /// Takes ownership of a stream socket or listener. It must be in blocking mode; the driver never blocks
    /// on it.
    fn adopt_socket(&self, fd: OwnedFd) -> Socket;

    /// Cancels the socket's in-flight operations and closes it. Its last completion is
    /// [`Completion::Closed`](crate::Completion::Closed).
    ///
    /// Closing with unread data sends a TCP reset, which may discard the last bytes sent. To ensure delivery,
    /// first shut down the write half and read to end of stream.
    fn close(&self, socket: Socket, token: Token);

    /// Records how much unread data each socket holds, so that [`Self::receive_barrier_reached`] can report
    /// when all of it has been delivered. Replaces any previous barrier.
    ///
    /// Returns `false` and does nothing if completions are pending, so drain them first. Costs one `FIONREAD`
    /// per socket that has unread data, and nothing for idle sockets.
    #[must_use]
    fn set_receive_barrier(&self) -> bool;

    /// Whether [`Driver::completions`] has delivered all bytes that arrived before the last
    /// [`Self::set_receive_barrier`].
    ///
    /// Sockets that have since ended or closed are ignored. A socket without an armed receive
    /// holds back the barrier until it is re-armed and delivers its data.
    fn receive_barrier_reached(&self) -> bool;

    /// Lets the current barrier be reached without this socket's data. If any was outstanding, returns the
    /// value of [`Self::received_bytes`] at which it will have been delivered.
    fn exempt_from_barrier(&self, socket: Socket) -> Option<u64>;

    /// Total bytes that [`Driver::completions`] has delivered from this socket.
    fn received_bytes(&self, socket: Socket) -> u64;

    /// Accepts connections until it fails or the listener is closed.
    fn accept_multishot(&self, listener: Socket, token: Token);

    /// Receives into the group's buffers until end of stream, buffer exhaustion or close. Panics if
    /// the socket already has a receive in flight.
    fn receive_multishot(&self, socket: Socket, group: GroupId, token: Token);

    /// Receives at most `len_max` bytes into one of the group's buffers. Further data stays in the socket.
    /// Panics if the socket already has a receive in flight.
    fn receive(&self, socket: Socket, group: GroupId, len_max: u32, token: Token);

    /// Ends the socket's multishot receive with [`Completion::ReceiveStopped`], unless it ends otherwise
    /// first. Data may still be delivered until then. Does nothing if the receive has ended or is already
    /// stopping.
    fn stop_receive(&self, socket: Socket);

    /// Sends the whole buffer. At most one send may be in flight on a socket.
    fn send(&self, socket: Socket, buffer: Vec<u8>, token: Token);

    /// Connects the socket.
    fn connect(&self, socket: Socket, address: SocketAddr, token: Token);

    /// Shuts down one or both halves of a connection, or stops a listener. Takes effect immediately. Does
    /// nothing if the socket is already disconnected.
    fn shutdown(&self, socket: Socket, how: Shutdown);

    /// Returns the remote address, if the socket is connected.
    fn peer_address(&self, socket: Socket) -> Option<SocketAddr>;
}

/// The file operations of a [`Driver`].
///
/// No method waits for a disk, because another thread runs each operation.
/// Operations with different tokens from a range of [`LogDisk::TOKENS`](crate::storage::LogDisk::TOKENS)
/// never queue behind each other.
pub trait FileIo {
    /// Keeps `lock` open until the driver is dropped and all file operations that start after this call have
    /// ended, even if the process exits first. A write can stay in the block layer for any length of time.
    ///
    /// # Errors
    ///
    /// Fails if a ring cannot register the file. It can hold only one lock.
    fn hold_lock(&self, lock: Arc<OwnedFd>) -> io::Result<()>;

    /// Takes ownership of a file or directory.
    fn adopt_file(&self, fd: OwnedFd) -> File;

    /// Returns another descriptor for the file.
    ///
    /// # Errors
    ///
    /// Fails if the file is closed, or the process has no free descriptor.
    fn duplicate(&self, file: File) -> io::Result<OwnedFd>;

    /// Closes the file after its in-flight operations complete.
    fn close_file(&self, file: File, token: Token);

    /// Writes `buffer[range]` at `offset`. With O_DIRECT, both must be aligned to the logical block size.
    fn write(
        &self,
        file: File,
        buffer: AlignedBuf,
        range: Range<usize>,
        offset: u64,
        durability: Durability,
        token: Token,
    );

    /// Reads up to `range.len()` bytes at `offset` into `buffer[range]`.
    fn read(&self, file: File, buffer: AlignedBuf, range: Range<usize>, offset: u64, token: Token);

    /// Syncs a file's data and metadata, or a directory's entries (fsync).
    fn sync(&self, file: File, token: Token);

    /// Opens a file for reading and writing.
    ///
    /// # Errors
    ///
    /// May fail if the path contains a NUL byte. Other errors are reported in the completion.
    fn open(&self, path: &Path, mode: OpenMode, token: Token) -> io::Result<()>;

    /// Renames a file, replacing `to` if it exists.
    ///
    /// # Errors
    ///
    /// May fail if a path contains a NUL byte. Other errors are reported in the completion.
    fn rename(&self, from: &Path, to: &Path, token: Token) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    ///
    /// May fail if the path contains a NUL byte. Other errors are reported in the completion.
    fn unlink(&self, path: &Path, token: Token) -> io::Result<()>;
}

/// Identifies a group of receive buffers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct GroupId(pub(crate) u16);

/// The durability guarantee of a completed write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The data and the metadata needed to read it are on disk (RWF_DSYNC).
    Durable,
    /// Not durable until a later sync.
    Volatile,
}

/// Options for [`FileIo::open`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenMode {
    /// Create the file, or truncate it if it exists.
    pub create: bool,
    /// Use O_DIRECT. The open fails with EINVAL if the file system does not support it.
    pub direct: bool,
}

/// New files are accessible only to their owner.
pub(crate) const CREATE_MODE: Mode = Mode::RUSR.union(Mode::WUSR);

impl OpenMode {
    pub(crate) fn flags(self) -> OFlags {
        let mut flags = OFlags::RDWR | OFlags::CLOEXEC;
        flags.set(OFlags::CREATE | OFlags::TRUNC, self.create);
        flags.set(OFlags::DIRECT, self.direct);
        flags
    }
}

pub(crate) trait CompletionQueue {
    /// Removes the oldest entry. Returns `None` if that entry is internal to the backend.
    fn pop(&self) -> Option<Completion<'_>>;
}

/// Iterator over the completions that were ready when it was created.
pub struct Completions<'d> {
    queue: &'d dyn CompletionQueue,
    remaining: Range<usize>,
}

impl<'d> Completions<'d> {
    pub(crate) fn new(queue: &'d dyn CompletionQueue, len: usize) -> Self {
        Self { queue, remaining: 0..len }
    }
}

impl<'d> Iterator for Completions<'d> {
    type Item = Completion<'d>;

    fn next(&mut self) -> Option<Completion<'d>> {
        self.remaining.find_map(|_| self.queue.pop())
    }
}
