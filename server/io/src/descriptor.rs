//! Bookkeeping for the files and sockets that a driver owns.
//!
//! A descriptor is passed to the kernel only while its slot is open. A slot is reused only after all its
//! operations have completed and it is closed, so an operation can never hit a reused descriptor number.
//! Using a stale handle panics.

use std::io;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use socket2::SockRef;

use crate::op::OpId;
use crate::readable::ReadableSet;
use crate::{Token, net};

/// A generational index into the descriptor table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) index: u32,
    generation: u32,
}

/// Handle to a socket. Valid only for the driver that owns it, until it is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Socket(pub(crate) Key);

/// Handle to a file. Valid only for the driver that owns it, until `close_file`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct File(pub(crate) Key);

pub(crate) struct Descriptor {
    generation: u32,
    /// Shared with a disk worker only while its operation is in flight.
    fd: Option<Arc<OwnedFd>>,
    is_socket: bool,
    ops_in_flight: u32,
    /// The ids of those operations on io_uring.
    op_ids: Vec<OpId>,
    closing: Option<Token>,
    is_receiving: bool,
    /// The multishot receive on io_uring, until it ends or is cancelled.
    pub(crate) multishot: Option<OpId>,
    /// Total bytes delivered to the caller.
    received: u64,
    /// The value of `received` at which the receive barrier is reached.
    barrier: Option<u64>,
    /// The iteration in which the in-flight send was queued.
    send_iteration: u64,
    /// Whether the last send completed within the wait that submitted it.
    sends_inline: bool,
}

/// The descriptor table of one driver.
pub(crate) struct Descriptors {
    slots: Vec<Descriptor>,
    free: Vec<u32>,
    readable: ReadableSet,
    /// The sockets that had unread data when the barrier was set.
    barrier_sockets: Vec<Key>,
    behind_barrier: usize,
}

impl Descriptors {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self {
            slots: Vec::new(),
            free: Vec::new(),
            readable: ReadableSet::new()?,
            barrier_sockets: Vec::new(),
            behind_barrier: 0,
        })
    }

    pub(crate) fn insert_socket(&mut self, fd: OwnedFd) -> Socket {
        Socket(self.insert(fd, true))
    }

    pub(crate) fn insert_file(&mut self, fd: OwnedFd) -> File {
        File(self.insert(fd, false))
    }

    fn insert(&mut self, fd: OwnedFd, is_socket: bool) -> Key {
        let index = self.free.pop().unwrap_or_else(|| {
            let index = u32::try_from(self.slots.len()).expect("fewer descriptors than 2^32");
            self.slots.push(Descriptor {
                generation: 0,
                fd: None,
                is_socket: false,
                ops_in_flight: 0,
                op_ids: Vec::new(),
                closing: None,
                is_receiving: false,
                multishot: None,
                received: 0,
                barrier: None,
                send_iteration: 0,
                sends_inline: true,
            });
            index
        });
        if is_socket {
            self.readable.insert(&fd, index);
        }
        let slot = &mut self.slots[index as usize];
        slot.fd = Some(Arc::new(fd));
        slot.is_socket = is_socket;
        slot.received = 0;
        slot.sends_inline = true;
        Key { index, generation: slot.generation }
    }

    /// Returns an open or closing descriptor. Panics on a stale handle.
    fn slot(&mut self, key: Key) -> &mut Descriptor {
        let slot = &mut self.slots[key.index as usize];
        assert_eq!(slot.generation, key.generation, "a handle was used after its descriptor was closed");
        slot
    }

    /// Returns an open descriptor. Panics if it is closing or closed.
    pub(crate) fn get_open(&mut self, key: Key) -> &mut Descriptor {
        let slot = self.slot(key);
        assert!(
            slot.fd.is_some() && slot.closing.is_none(),
            "a handle was used after its descriptor was closed"
        );
        slot
    }

    pub(crate) fn fd(&self, key: Key) -> Option<&Arc<OwnedFd>> {
        let slot = &self.slots[key.index as usize];
        if slot.generation == key.generation { slot.fd.as_ref() } else { None }
    }

    pub(crate) fn shutdown(&self, socket: Socket, how: Shutdown) {
        if let Some(fd) = self.fd(socket.0) {
            // Fails only if the connection has already ended.
            let _ = SockRef::from(fd).shutdown(how);
        }
    }

    pub(crate) fn peer_address(&self, socket: Socket) -> Option<SocketAddr> {
        net::peer_address(self.fd(socket.0)?).ok()
    }

    pub(crate) fn is_socket(&mut self, key: Key) -> bool {
        self.slot(key).is_socket
    }

    pub(crate) fn duplicate(&self, file: File) -> io::Result<OwnedFd> {
        self.fd(file.0).ok_or(io::ErrorKind::NotFound)?.try_clone()
    }

    /// Keeps the files with an operation in flight open for good. A kernel worker looks up the descriptor only
    /// when it starts the operation, and must not find another file under that number.
    pub(crate) fn leak_busy_files(&mut self) {
        for slot in self.slots.iter_mut().filter(|slot| !slot.is_socket && slot.ops_in_flight > 0) {
            std::mem::forget(slot.fd.take());
        }
    }

    pub(crate) fn op_ids(&mut self, key: Key) -> &mut Vec<OpId> {
        &mut self.slot(key).op_ids
    }

    pub(crate) fn op_started(&mut self, key: Key) {
        self.slot(key).ops_in_flight += 1;
    }

    /// Records a final completion. Returns `true` if a pending close can now proceed.
    pub(crate) fn op_ended(&mut self, key: Key) -> bool {
        let slot = self.slot(key);
        slot.ops_in_flight -= 1;
        slot.ops_in_flight == 0 && slot.closing.is_some() && slot.fd.is_some()
    }

    pub(crate) fn close_token(&mut self, key: Key) -> Option<Token> {
        self.slot(key).closing
    }

    pub(crate) fn is_closing(&mut self, key: Key) -> bool {
        self.slot(key).closing.is_some()
    }

    /// Marks the descriptor as closing. Returns `true` if it is idle and can be closed immediately.
    pub(crate) fn begin_close(&mut self, key: Key, token: Token) -> bool {
        self.clear_barrier(key);
        let slot = self.get_open(key);
        slot.closing = Some(token);
        slot.ops_in_flight == 0
    }

    /// Takes the descriptor out of its slot.
    pub(crate) fn take_for_close(&mut self, key: Key) -> OwnedFd {
        let slot = self.slot(key);
        let fd = slot.fd.take().and_then(Arc::into_inner).expect("the descriptor is open and idle");
        if slot.is_socket {
            self.readable.remove(&fd, key.index);
        }
        fd
    }

    /// Records a completed close. Frees the slot, and returns the caller's token.
    pub(crate) fn close_ended(&mut self, key: Key) -> Option<Token> {
        let slot = self.slot(key);
        let token = slot.closing.take();
        slot.generation = slot.generation.wrapping_add(1);
        self.free.push(key.index);
        token
    }

    /// Records the start of a receive. A second concurrent receive is a bug: all incoming data would wake it
    /// spuriously.
    pub(crate) fn receive_started(&mut self, key: Key) {
        let was_receiving = std::mem::replace(&mut self.get_open(key).is_receiving, true);
        assert!(!was_receiving, "a receive is already in flight on this socket");
    }

    pub(crate) fn receive_ended(&mut self, key: Key) {
        let slot = self.slot(key);
        slot.is_receiving = false;
        slot.multishot = None;
    }

    pub(crate) fn record_received(&mut self, key: Key, len: usize) {
        let slot = self.slot(key);
        slot.received += len as u64;
        if slot.barrier.is_some_and(|barrier| slot.received >= barrier) {
            slot.barrier = None;
            self.behind_barrier -= 1;
        }
    }

    /// Records a queued send. Returns whether it is expected to complete within the wait that submits it.
    pub(crate) fn send_queued(&mut self, key: Key, iteration: u64) -> bool {
        let slot = self.get_open(key);
        slot.send_iteration = iteration;
        slot.sends_inline
    }

    /// Records that a send completed in `iteration`.
    pub(crate) fn send_ended(&mut self, key: Key, iteration: u64) {
        let slot = self.slot(key);
        slot.sends_inline = iteration <= slot.send_iteration + 1;
    }

    /// Removes the barrier from a socket. Returns its stream position, unless it was reached.
    pub(crate) fn clear_barrier(&mut self, key: Key) -> Option<u64> {
        let position = self.slot(key).barrier.take();
        self.behind_barrier -= usize::from(position.is_some());
        position
    }

    pub(crate) fn received(&mut self, key: Key) -> u64 {
        self.slot(key).received
    }

    /// Sets a barrier after the unread bytes of each socket that has any.
    pub(crate) fn set_barrier(&mut self) {
        for key in self.barrier_sockets.drain(..) {
            self.slots[key.index as usize].barrier = None;
        }
        for index in self.readable.poll() {
            let slot = &mut self.slots[index as usize];
            if let (Some(fd), None) = (&slot.fd, slot.closing)
                && let Ok(unread @ 1..) = rustix::io::ioctl_fionread(fd)
            {
                slot.barrier = Some(slot.received + unread);
                self.barrier_sockets.push(Key { index, generation: slot.generation });
            }
        }
        self.behind_barrier = self.barrier_sockets.len();
    }

    /// Number of sockets with undelivered bytes from before the barrier.
    pub(crate) fn behind_barrier(&self) -> usize {
        self.behind_barrier
    }
}
