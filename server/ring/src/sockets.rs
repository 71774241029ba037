//! Socket operations: accept, receive, send, connect and shutdown.
//!
//! All operations go through [`Ring::start`], which takes ownership of the memory passed to the kernel. The
//! caller must keep at most one send in flight per socket, because partial sends could otherwise interleave.
#![allow(unsafe_code)]

use std::net::{Shutdown, SocketAddr};

use io_uring::{opcode, squeue};
use socket2::SockAddr;

use crate::aligned::Pinned;
use crate::completion::Token;
use crate::descriptor::{Key, Socket};
use crate::op::{Op, OpId};
use crate::ring::{GroupId, Ring, Target, entry_on};

/// Pointer to the unsent data.
pub(crate) enum Outgoing {
    Bytes(*const u8, usize),
    Message(*const libc::msghdr),
}

/// `MSG_WAITALL` makes the kernel resume partial sends. `MSG_NOSIGNAL` turns SIGPIPE into an error.
const SEND_FLAGS: i32 = libc::MSG_NOSIGNAL | libc::MSG_WAITALL;
/// Maximum number of bytes per send call.
const SEND_BYTES_MAX: u32 = 1 << 30;

impl Ring {
    /// Accepts connections until it fails or is cancelled.
    pub fn accept_multishot(&self, listener: Socket, token: Token) -> OpId {
        let entry = entry_on!(self.target(listener.0), |fd| {
            opcode::AcceptMulti::new(fd).flags(libc::SOCK_CLOEXEC).build()
        });
        // SAFETY: the entry refers to no memory.
        unsafe { self.start(Op::Accept { token, listener: listener.0 }, entry) }
    }

    /// Accepts one connection.
    pub fn accept(&self, listener: Socket, token: Token) -> OpId {
        let (address, len) = (std::ptr::null_mut(), std::ptr::null_mut());
        let entry = entry_on!(self.target(listener.0), |fd| {
            opcode::Accept::new(fd, address, len).flags(libc::SOCK_CLOEXEC).build()
        });
        // SAFETY: the entry refers to no memory; the address pointers are null.
        unsafe { self.start(Op::Accept { token, listener: listener.0 }, entry) }
    }

    /// Receives into the group's buffers until end of stream, buffer exhaustion or cancellation. Panics if
    /// the socket already has a receive in flight.
    pub fn receive_multishot(&self, socket: Socket, group: GroupId, token: Token) -> OpId {
        self.descriptors.borrow_mut().receive_started(socket.0);
        let entry = entry_on!(self.target(socket.0), |fd| opcode::RecvMulti::new(fd, group.0).build());
        // SAFETY: the entry refers to the group's buffers only.
        unsafe { self.start(Op::Receive { token, socket: socket.0, group: group.0 }, entry) }
    }

    /// Receives at most `len_max` bytes into one of the group's buffers. Further data stays in the socket, so
    /// it can be passed to another owner. Panics if the socket already has a receive in flight.
    pub fn receive(&self, socket: Socket, group: GroupId, len_max: u32, token: Token) -> OpId {
        self.descriptors.borrow_mut().receive_started(socket.0);
        let len = len_max.min(self.group_buffer_size(group));
        let entry = entry_on!(self.target(socket.0), |fd| {
            opcode::Recv::new(fd, std::ptr::null_mut(), len).buf_group(group.0).build()
        });
        let entry = entry.flags(squeue::Flags::BUFFER_SELECT);
        // SAFETY: the entry refers to the group's buffers only.
        unsafe { self.start(Op::Receive { token, socket: socket.0, group: group.0 }, entry) }
    }

    /// Sends the whole buffer. At most one send may be in flight on a socket.
    pub fn send(&self, socket: Socket, buffer: Vec<u8>, token: Token) -> OpId {
        let bytes = Outgoing::Bytes(buffer.as_ptr(), buffer.len());
        let entry = self.send_entry(socket.0, &bytes);
        // SAFETY: the operation owns the vector, whose heap memory is not modified until completion.
        unsafe {
            self.start(Op::Send { token, socket: socket.0, buffer, sent: 0, is_cancelled: false }, entry)
        }
    }

    /// Sends all buffers, in order, as one stream of bytes. At most one send may be in flight on a socket.
    pub fn send_vectored(&self, socket: Socket, buffers: Vec<Vec<u8>>, token: Token) -> OpId {
        let message = self.spare_message();
        // SAFETY: no operation uses a spare message, and this is its only handle.
        let state = unsafe { &mut *message.as_ptr() };
        state.load(buffers);
        let header = state.prepare_header();
        let entry = self.send_entry(socket.0, &Outgoing::Message(header));
        // SAFETY: the operation owns the pinned message, which contains the header and owns the iovecs and
        // buffers.
        unsafe {
            self.start(Op::SendVectored { token, socket: socket.0, message, is_cancelled: false }, entry)
        }
    }

    /// Queues the rest of a send whose operation is still in the table.
    pub(crate) fn send_rest(&self, id: OpId, socket: Key, rest: Outgoing) {
        let entry = build_send(self.target_of_op(socket), &rest);
        // SAFETY: the operation is still in the table and owns the memory, as for the first submission.
        unsafe { self.push(entry.user_data(id.user_data())) };
    }

    fn send_entry(&self, socket: Key, bytes: &Outgoing) -> squeue::Entry {
        if self.descriptors.borrow_mut().send_queued(socket, self.iterations.get()) {
            self.inline_sends.set(self.inline_sends.get() + 1);
        }
        build_send(self.target(socket), bytes)
    }

    /// Connects the socket.
    pub fn connect(&self, socket: Socket, address: SocketAddr, token: Token) -> OpId {
        let address = Pinned::new(SockAddr::from(address));
        // SAFETY: the address was just allocated and is not aliased.
        let (pointer, len) = unsafe { ((*address.as_ptr()).as_ptr(), (*address.as_ptr()).len()) };
        let entry =
            entry_on!(self.target(socket.0), |fd| opcode::Connect::new(fd, pointer.cast(), len).build());
        // SAFETY: the operation owns the pinned address.
        unsafe { self.start(Op::Connect { token, socket: socket.0, address }, entry) }
    }

    /// Shuts down one half of the connection or both.
    pub fn shutdown(&self, socket: Socket, half: Shutdown, token: Token) -> OpId {
        let half = match half {
            Shutdown::Read => libc::SHUT_RD,
            Shutdown::Write => libc::SHUT_WR,
            Shutdown::Both => libc::SHUT_RDWR,
        };
        let entry = entry_on!(self.target(socket.0), |fd| opcode::Shutdown::new(fd, half).build());
        // SAFETY: the entry refers to no memory.
        unsafe { self.start(Op::Shutdown { token, socket: socket.0 }, entry) }
    }
}

fn build_send(target: Target, bytes: &Outgoing) -> squeue::Entry {
    entry_on!(target, |fd| match *bytes {
        Outgoing::Bytes(base, len) => {
            // Larger buffers are handled as partial sends.
            let len = u32::try_from(len).unwrap_or(SEND_BYTES_MAX).min(SEND_BYTES_MAX);
            opcode::Send::new(fd, base, len).flags(SEND_FLAGS).build()
        }
        Outgoing::Message(header) =>
            opcode::SendMsg::new(fd, header).flags(SEND_FLAGS.cast_unsigned()).build(),
    })
}
