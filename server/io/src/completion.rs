//! Completion events returned by a driver.
//!
//! Every operation yields exactly one final completion, which returns any buffers it was given. For multishot
//! operations, `is_armed` indicates whether more completions follow. Cancelled operations fail with
//! `ECANCELED`.
#![allow(unsafe_code)]

use std::fmt;
use std::io;
use std::ops::Deref;
use std::os::fd::OwnedFd;
use std::ptr::NonNull;

use crate::aligned::AlignedBuf;
use crate::driver::GroupId;
use crate::epoll::BufferPool;
use crate::ring::Ring;

/// An opaque, caller-chosen identifier that is returned with each completion of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Token(pub u64);

/// Received bytes. Dropping the chunk returns the buffer to its group.
///
/// Drop it within the current event-loop iteration: until then, its group is short one buffer.
pub struct Chunk<'r>(pub(crate) ChunkBuffer<'r>);

pub(crate) enum ChunkBuffer<'r> {
    Provided { ring: &'r Ring, group: GroupId, buffer_id: u16, base: NonNull<u8>, len: usize },
    Pooled { pool: BufferPool, buffer: Vec<u8>, len: usize },
}

impl Deref for Chunk<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.0 {
            ChunkBuffer::Provided { base, len, .. } => {
                // SAFETY: the buffer is zero-initialized, and the kernel has written `len` bytes and released
                // it. It is not provided again until `drop`. The group's memory lives as long as the ring,
                // which `self` borrows.
                unsafe { std::slice::from_raw_parts(base.as_ptr(), *len) }
            }
            ChunkBuffer::Pooled { buffer, len, .. } => &buffer[..*len],
        }
    }
}

impl Drop for Chunk<'_> {
    fn drop(&mut self) {
        match &mut self.0 {
            ChunkBuffer::Provided { ring, group, buffer_id, .. } => ring.recycle_buffer(*group, *buffer_id),
            ChunkBuffer::Pooled { pool, buffer, .. } => pool.borrow_mut().push(std::mem::take(buffer)),
        }
    }
}

impl fmt::Debug for Chunk<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Chunk({} bytes)", self.len())
    }
}

/// The result of an operation, or a wake-up from another thread.
#[derive(Debug)]
pub enum Completion<'r> {
    /// A connection was accepted. The caller owns it and may set options before calling
    /// [`adopt_socket`](crate::SocketIo::adopt_socket).
    Accepted {
        /// The accept's token.
        token: Token,
        /// The connection, with the options inherited from its listener.
        fd: OwnedFd,
        /// Whether the accept is still active. If not, it must be re-armed to accept more connections.
        is_armed: bool,
    },
    /// The accept failed. On EMFILE, ENFILE, ENOMEM or ENOBUFS, re-arm it after a delay.
    AcceptFailed {
        /// The accept's token.
        token: Token,
        /// The cause.
        error: io::Error,
    },
    /// At least one byte was received.
    Received {
        /// The receive's token.
        token: Token,
        /// The received data.
        bytes: Chunk<'r>,
        /// Whether the receive is still active. If not, it must be re-armed to receive more data.
        is_armed: bool,
    },
    /// The receive was stopped on request. Further data stays in the socket.
    ReceiveStopped {
        /// The receive's token.
        token: Token,
    },
    /// The group ran out of buffers. No data is lost; re-arm the receive after dropping some chunks.
    ReceiveStarved {
        /// The receive's token.
        token: Token,
    },
    /// The peer closed the connection or shut down its write half. The receive is no longer armed.
    EndOfStream {
        /// The receive's token.
        token: Token,
    },
    /// The receive failed and is no longer armed.
    ReceiveFailed {
        /// The receive's token.
        token: Token,
        /// The cause.
        error: io::Error,
    },
    /// A send completed. On error, some bytes may have been sent.
    Sent {
        /// The send's token.
        token: Token,
        /// The buffer, unchanged, for reuse.
        buffer: Vec<u8>,
        /// `Ok` if the kernel accepted all bytes.
        result: io::Result<()>,
    },
    /// A connect completed.
    Connected {
        /// The connect's token.
        token: Token,
        /// `Ok` if the socket is connected.
        result: io::Result<()>,
    },
    /// A socket or file was closed. Follows the final completion of every operation on it.
    Closed {
        /// The close's token.
        token: Token,
    },
    /// A write completed.
    Written {
        /// The write's token.
        token: Token,
        /// The buffer.
        buffer: AlignedBuf,
        /// Number of bytes written. The write may be short.
        result: io::Result<usize>,
    },
    /// A read completed.
    Read {
        /// The read's token.
        token: Token,
        /// The buffer, filled from the start of the requested range.
        buffer: AlignedBuf,
        /// Number of bytes read. The read is short at end of file.
        result: io::Result<usize>,
    },
    /// A sync completed.
    Synced {
        /// The sync's token.
        token: Token,
        /// `Ok` if all earlier writes are durable.
        result: io::Result<()>,
    },
    /// An open completed.
    Opened {
        /// The open's token.
        token: Token,
        /// The opened file, to be passed to [`adopt_file`](crate::FileIo::adopt_file).
        result: io::Result<OwnedFd>,
    },
    /// A rename completed.
    Renamed {
        /// The rename's token.
        token: Token,
        /// The result of the rename.
        result: io::Result<()>,
    },
    /// An unlink completed.
    Unlinked {
        /// The removal's token.
        token: Token,
        /// The result of the unlink.
        result: io::Result<()>,
    },
    /// A [`Waker`](crate::Waker) was invoked at least once since the previous `Woken`.
    Woken,
}

impl Completion<'_> {
    /// Returns the operation's token, or `None` for a wake-up.
    pub fn token(&self) -> Option<Token> {
        match self {
            Self::Accepted { token, .. }
            | Self::AcceptFailed { token, .. }
            | Self::Received { token, .. }
            | Self::ReceiveStarved { token }
            | Self::ReceiveStopped { token }
            | Self::EndOfStream { token }
            | Self::ReceiveFailed { token, .. }
            | Self::Sent { token, .. }
            | Self::Connected { token, .. }
            | Self::Closed { token }
            | Self::Written { token, .. }
            | Self::Read { token, .. }
            | Self::Synced { token, .. }
            | Self::Opened { token, .. }
            | Self::Renamed { token, .. }
            | Self::Unlinked { token, .. } => Some(*token),
            Self::Woken => None,
        }
    }
}
