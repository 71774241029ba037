//! Socket operations on io_uring.
//!
//! All operations go through [`Ring::start`], which takes ownership of the memory passed to the kernel. The
//! caller must keep at most one send in flight per socket, because partial sends could otherwise interleave.
#![allow(unsafe_code)]

use std::io;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::OwnedFd;

use io_uring::types::Fd;
use io_uring::{opcode, squeue};
use socket2::SockAddr;

use crate::aligned::Pinned;
use crate::completion::Token;
use crate::descriptor::Socket;
use crate::driver::{GroupId, SocketIo};
use crate::group::BufferGroup;
use crate::op::Op;
use crate::ring::{IGNORED, Ring};

/// `MSG_WAITALL` makes the kernel resume partial sends. `MSG_NOSIGNAL` turns SIGPIPE into an error.
const SEND_FLAGS: i32 = libc::MSG_NOSIGNAL | libc::MSG_WAITALL;
/// Maximum number of bytes per send call.
const SEND_BYTES_MAX: u32 = 1 << 30;

impl SocketIo for Ring {
    fn add_buffer_group(&self, count: u16, size: u32) -> io::Result<GroupId> {
        let group = BufferGroup::new(count, size);
        let mut groups = self.groups.borrow_mut();
        let id = u16::try_from(groups.len()).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
        let uring = self.uring.borrow();
        // SAFETY: the slots are `count` page-aligned entries. Moving the group into the table does not move
        // its memory, which lives until the ring is dropped (or is leaked with it).
        unsafe { uring.submitter().register_buf_ring_with_flags(group.slots_address(), count, id, 0)? };
        group.provide_all();
        groups.push(group);
        Ok(GroupId(id))
    }

    fn adopt_socket(&self, fd: OwnedFd) -> Socket {
        // Not registered: the kernel closes a killed process's registered files about 30 ms late (measured on
        // 6.18), which would delay failure detection by its peers.
        self.descriptors.borrow_mut().insert_socket(fd)
    }

    fn close(&self, socket: Socket, token: Token) {
        if self.descriptors.borrow_mut().begin_close(socket.0, token) {
            self.start_close(socket.0);
        } else {
            self.cancel_all_on(socket.0);
        }
    }

    fn set_receive_barrier(&self) -> bool {
        // The barrier is exact. With DEFER_TASKRUN, the kernel reads from sockets only during this thread's
        // system calls. With no completions pending, each byte is therefore either delivered or still in its
        // socket.
        if self.has_completions() {
            return false;
        }
        self.descriptors.borrow_mut().set_barrier();
        true
    }

    fn receive_barrier_reached(&self) -> bool {
        self.descriptors.borrow().behind_barrier() == 0
    }

    fn exempt_from_barrier(&self, socket: Socket) -> Option<u64> {
        self.descriptors.borrow_mut().clear_barrier(socket.0)
    }

    fn received_bytes(&self, socket: Socket) -> u64 {
        self.descriptors.borrow_mut().received(socket.0)
    }

    fn accept_multishot(&self, listener: Socket, token: Token) {
        let entry = opcode::AcceptMulti::new(self.target(listener.0)).flags(libc::SOCK_CLOEXEC).build();
        // SAFETY: the entry refers to no memory.
        unsafe { self.start(Op::Accept { token, listener: listener.0 }, entry) }
    }

    fn receive_multishot(&self, socket: Socket, group: GroupId, token: Token) {
        self.descriptors.borrow_mut().receive_started(socket.0);
        let entry = opcode::RecvMulti::new(self.target(socket.0), group.0).build();
        // SAFETY: the entry refers to the group's buffers only.
        let id =
            unsafe { self.start_with_id(Op::Receive { token, socket: socket.0, group: group.0 }, entry) };
        self.descriptors.borrow_mut().get_open(socket.0).multishot = Some(id);
    }

    fn stop_receive(&self, socket: Socket) {
        let Some(id) = self.descriptors.borrow_mut().get_open(socket.0).multishot.take() else { return };
        let cancel = opcode::AsyncCancel::new(id.user_data()).build();
        // SAFETY: the entry refers to no memory.
        unsafe { self.push(cancel.user_data(IGNORED)) };
    }

    fn receive(&self, socket: Socket, group: GroupId, len_max: u32, token: Token) {
        self.descriptors.borrow_mut().receive_started(socket.0);
        let len = len_max.min(self.group_buffer_size(group));
        let entry =
            opcode::Recv::new(self.target(socket.0), std::ptr::null_mut(), len).buf_group(group.0).build();
        let entry = entry.flags(squeue::Flags::BUFFER_SELECT);
        // SAFETY: the entry refers to the group's buffers only.
        unsafe { self.start(Op::Receive { token, socket: socket.0, group: group.0 }, entry) }
    }

    fn send(&self, socket: Socket, buffer: Vec<u8>, token: Token) {
        if self.descriptors.borrow_mut().send_queued(socket.0, self.iterations.get()) {
            self.inline_sends.set(self.inline_sends.get() + 1);
        }
        let entry = build_send(self.target(socket.0), &buffer);
        // SAFETY: the operation owns the vector, whose heap memory is not modified until completion.
        unsafe { self.start(Op::Send { token, socket: socket.0, buffer, sent: 0 }, entry) }
    }

    fn connect(&self, socket: Socket, address: SocketAddr, token: Token) {
        let address = Pinned::new(SockAddr::from(address));
        // SAFETY: the address was just allocated and is not aliased.
        let (pointer, len) = unsafe { ((*address.as_ptr()).as_ptr(), (*address.as_ptr()).len()) };
        let entry = opcode::Connect::new(self.target(socket.0), pointer.cast(), len).build();
        // SAFETY: the operation owns the pinned address.
        unsafe { self.start(Op::Connect { token, socket: socket.0, address }, entry) }
    }

    fn shutdown(&self, socket: Socket, how: Shutdown) {
        self.descriptors.borrow().shutdown(socket, how);
    }

    fn peer_address(&self, socket: Socket) -> Option<SocketAddr> {
        self.descriptors.borrow().peer_address(socket)
    }
}

pub(crate) fn build_send(target: Fd, bytes: &[u8]) -> squeue::Entry {
    // Larger buffers are handled as partial sends.
    let len = u32::try_from(bytes.len()).unwrap_or(SEND_BYTES_MAX).min(SEND_BYTES_MAX);
    opcode::Send::new(target, bytes.as_ptr(), len).flags(SEND_FLAGS).build()
}
