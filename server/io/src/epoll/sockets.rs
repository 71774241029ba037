//! Socket operations on edge-triggered epoll.
//!
//! Every operation is attempted once when submitted, and again after each readiness event. Readable sockets
//! share their group's buffers in round-robin order, which bounds the input per iteration.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};
use std::rc::Rc;
use std::{io, mem};

use mio::Interest;
use mio::event::Event;
use mio::unix::SourceFd;
use rustix::io::{Errno, ioctl_fionbio, retry_on_intr};
use rustix::net::{self, RecvFlags, SendFlags, SocketFlags};

use super::{BufferPool, Epoll, State};
use crate::completion::ChunkBuffer;
use crate::descriptor::Key;
use crate::{Chunk, Completion, GroupId, Socket, SocketIo, Token};

/// Maximum number of connections accepted from a listener at a time.
const ACCEPTS_MAX: usize = 64;
/// Maximum number of reads from one socket per iteration.
const READS_MAX: usize = 8;

pub(super) struct Group {
    pool: BufferPool,
    /// Sockets that are receiving into this group and may have data.
    readable: VecDeque<Key>,
}

impl Group {
    pub(super) fn can_receive(&self) -> bool {
        !self.readable.is_empty() && !self.pool.borrow().is_empty()
    }
}

pub(super) struct SocketState {
    key: Key,
    ops: Pending,
    /// Fails all operations: the socket is closing, or could not be registered.
    error: Option<Errno>,
    is_runnable: bool,
    /// The stream has ended. No further event will come, so read until the end is seen.
    is_read_closed: bool,
    /// TCP urgent data was seen. A read stops at the urgent mark, and the rest causes no new event.
    has_urgent_data: bool,
}

#[derive(Default)]
struct Pending {
    accept: Option<Token>,
    connect: Option<(Token, SocketAddr)>,
    send: Option<PendingSend>,
    receive: Option<PendingReceive>,
}

struct PendingSend {
    token: Token,
    buffer: Vec<u8>,
    sent: usize,
}

#[derive(Clone, Copy)]
struct PendingReceive {
    token: Token,
    group: GroupId,
    /// `None` for a multishot receive.
    len_max: Option<u32>,
    /// Whether the socket is in [`Group::readable`].
    is_queued: bool,
    /// The receive ends at its next turn instead of reading.
    is_stopping: bool,
}

/// Returns `None` if the socket was closed after its key was queued.
fn lookup(sockets: &mut [Option<SocketState>], key: Key) -> Option<&mut SocketState> {
    sockets.get_mut(key.index as usize)?.as_mut().filter(|socket| socket.key == key)
}

impl SocketState {
    /// Advances the connect, send and accept. Returns whether more can be done without a readiness event.
    fn run(&mut self, fd: &OwnedFd, mut complete: impl FnMut(Completion<'static>)) -> bool {
        let usable = self.error.map_or(Ok(()), Err);
        if let Some((token, address)) = self.ops.connect {
            // On Linux, repeating the call reports the outcome of the attempt in progress.
            match usable.and_then(|()| ioctl_fionbio(fd, true)).and_then(|()| net::connect(fd, &address)) {
                Err(Errno::INPROGRESS | Errno::ALREADY | Errno::INTR) => {}
                result => {
                    self.ops.connect = None;
                    complete(Completion::Connected { token, result: result.map_err(Into::into) });
                }
            }
        }
        if let Some(mut send) = self.ops.send.take() {
            // A send that was queued just before a close still gets one attempt.
            let result = match send.advance(fd) {
                Err(Errno::AGAIN) => self.error.map(Err),
                result => Some(result),
            };
            match result {
                Some(result) => complete(Completion::Sent {
                    token: send.token,
                    buffer: send.buffer,
                    result: result.map_err(Into::into),
                }),
                None => self.ops.send = Some(send),
            }
        }
        if let Some(error) = self.error
            && let Some(receive) = self.ops.receive.take()
        {
            complete(Completion::ReceiveFailed { token: receive.token, error: error.into() });
        }
        let Some(token) = self.ops.accept else { return false };
        let usable = usable.and_then(|()| ioctl_fionbio(fd, true));
        for _ in 0..ACCEPTS_MAX {
            match usable.and_then(|()| net::accept_with(fd, SocketFlags::CLOEXEC)) {
                Ok(fd) => complete(Completion::Accepted { token, fd, is_armed: true }),
                Err(Errno::INTR | Errno::CONNABORTED) => {}
                Err(Errno::AGAIN) => return false,
                Err(error) => {
                    self.ops.accept = None;
                    complete(Completion::AcceptFailed { token, error: error.into() });
                    return false;
                }
            }
        }
        true
    }
}

impl PendingSend {
    fn advance(&mut self, fd: &OwnedFd) -> Result<(), Errno> {
        while self.sent < self.buffer.len() {
            let rest = &self.buffer[self.sent..];
            self.sent += retry_on_intr(|| net::send(fd, rest, SendFlags::DONTWAIT | SendFlags::NOSIGNAL))?;
        }
        Ok(())
    }
}

impl State {
    fn schedule(&mut self, key: Key) -> &mut SocketState {
        let socket = lookup(&mut self.sockets, key).expect("the socket is open");
        if !mem::replace(&mut socket.is_runnable, true) {
            self.runnable.push_back(key);
        }
        socket
    }

    fn start_op(&mut self, Socket(key): Socket) -> &mut Pending {
        self.descriptors.get_open(key);
        self.descriptors.op_started(key);
        &mut self.schedule(key).ops
    }

    fn start_receive(&mut self, socket: Socket, group: GroupId, len_max: Option<u32>, token: Token) {
        self.descriptors.receive_started(socket.0);
        self.start_op(socket).receive =
            Some(PendingReceive { token, group, len_max, is_queued: false, is_stopping: false });
        self.queue_read(socket.0);
    }

    fn queue_read(&mut self, key: Key) {
        if let Some(receive) = lookup(&mut self.sockets, key).and_then(|socket| socket.ops.receive.as_mut())
            && !mem::replace(&mut receive.is_queued, true)
        {
            self.groups[usize::from(receive.group.0)].readable.push_back(key);
        }
    }

    pub(super) fn on_socket_event(&mut self, event: &Event) {
        let Some(socket) = &mut self.sockets[event.token().0] else { return };
        let key = socket.key;
        socket.is_read_closed |= event.is_read_closed() || event.is_error();
        socket.has_urgent_data |= event.is_priority();
        if event.is_readable() || socket.is_read_closed {
            self.queue_read(key);
        }
        self.schedule(key);
    }

    pub(super) fn run_sockets(&mut self) {
        for _ in 0..self.runnable.len() {
            let Some(key) = self.runnable.pop_front() else { break };
            let Some((socket, fd)) = lookup(&mut self.sockets, key).zip(self.descriptors.fd(key)) else {
                continue;
            };
            socket.is_runnable = socket.run(fd, |completion| self.ready.push_back((Some(key), completion)));
            if socket.is_runnable {
                self.runnable.push_back(key);
            }
        }
    }

    pub(super) fn run_receives(&mut self) {
        for group in 0..self.groups.len() {
            for _ in 0..READS_MAX {
                let Group { pool, readable } = &self.groups[group];
                let count = readable.len().min(pool.borrow().len());
                for _ in 0..count {
                    self.receive_next(group);
                }
            }
        }
    }

    /// Reads once from the group's first readable socket. The group must have a free buffer.
    fn receive_next(&mut self, group: usize) {
        let Group { pool, readable } = &mut self.groups[group];
        let Some(key) = readable.pop_front() else { return };
        let Some((socket, fd)) = lookup(&mut self.sockets, key).zip(self.descriptors.fd(key)) else { return };
        let Some(receive @ PendingReceive { token, len_max, .. }) = socket.ops.receive.take() else { return };
        if receive.is_stopping {
            return self.ready.push_back((Some(key), Completion::ReceiveStopped { token }));
        }
        let mut buffer = pool.borrow_mut().pop().expect("the group has a free buffer");
        let capacity = buffer.len().min(len_max.unwrap_or(u32::MAX) as usize);
        let result =
            retry_on_intr(|| net::recv(fd, &mut buffer[..capacity], RecvFlags::DONTWAIT).map(|(len, _)| len));
        let bytes = Chunk(ChunkBuffer::Pooled { pool: Rc::clone(pool), buffer, len: result.unwrap_or(0) });
        let completion = match result {
            Err(Errno::AGAIN) => {
                socket.ops.receive = Some(PendingReceive { is_queued: false, ..receive });
                return;
            }
            Err(error) => Completion::ReceiveFailed { token, error: error.into() },
            Ok(0) => Completion::EndOfStream { token },
            Ok(_) if len_max.is_some() => Completion::Received { token, bytes, is_armed: false },
            Ok(len) => {
                // A short read has drained the socket, which saves the call that would return EAGAIN.
                let is_queued = len == capacity || socket.is_read_closed || socket.has_urgent_data;
                if is_queued {
                    readable.push_back(key);
                }
                socket.ops.receive = Some(PendingReceive { is_queued, ..receive });
                Completion::Received { token, bytes, is_armed: true }
            }
        };
        self.ready.push_back((Some(key), completion));
    }

    /// Discards the state of a socket that is being closed. Returns `false` for a file.
    pub(super) fn forget_socket(&mut self, key: Key, fd: &OwnedFd) -> bool {
        let is_socket = self.sockets.get_mut(key.index as usize).and_then(Option::take).is_some();
        if is_socket {
            // Fails only if the registration failed.
            let _ = self.poll.registry().deregister(&mut SourceFd(&fd.as_raw_fd()));
        }
        is_socket
    }
}

impl SocketIo for Epoll {
    fn add_buffer_group(&self, count: u16, size: u32) -> io::Result<GroupId> {
        let groups = &mut self.state.borrow_mut().groups;
        let id = u16::try_from(groups.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
        let buffers = (0..count).map(|_| vec![0; size as usize]).collect();
        groups.push(Group { pool: Rc::new(RefCell::new(buffers)), readable: VecDeque::new() });
        Ok(GroupId(id))
    }

    fn adopt_socket(&self, fd: OwnedFd) -> Socket {
        let State { poll, descriptors, sockets, .. } = &mut *self.state.borrow_mut();
        let raw = fd.as_raw_fd();
        let Socket(key) = descriptors.insert_socket(fd);
        let index = key.index as usize;
        let registered = poll.registry().register(
            &mut SourceFd(&raw),
            mio::Token(index),
            Interest::READABLE | Interest::WRITABLE | Interest::PRIORITY,
        );
        let error = registered.err().map(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO));
        sockets.resize_with(sockets.len().max(index + 1), || None);
        sockets[index] = Some(SocketState {
            key,
            ops: Pending::default(),
            error,
            is_runnable: false,
            is_read_closed: false,
            has_urgent_data: false,
        });
        Socket(key)
    }

    fn close(&self, socket: Socket, token: Token) {
        let mut state = self.state.borrow_mut();
        if state.descriptors.begin_close(socket.0, token) {
            state.closable.push(socket.0);
        } else {
            state.schedule(socket.0).error = Some(Errno::CANCELED);
        }
    }

    fn set_receive_barrier(&self) -> bool {
        let mut state = self.state.borrow_mut();
        if !state.ready.is_empty() {
            return false;
        }
        state.descriptors.set_barrier();
        true
    }

    fn receive_barrier_reached(&self) -> bool {
        self.state.borrow().descriptors.behind_barrier() == 0
    }

    fn exempt_from_barrier(&self, socket: Socket) -> Option<u64> {
        self.state.borrow_mut().descriptors.clear_barrier(socket.0)
    }

    fn received_bytes(&self, socket: Socket) -> u64 {
        self.state.borrow_mut().descriptors.received(socket.0)
    }

    fn accept_multishot(&self, listener: Socket, token: Token) {
        let previous = self.state.borrow_mut().start_op(listener).accept.replace(token);
        assert!(previous.is_none(), "an accept is already in flight on this socket");
    }

    fn receive_multishot(&self, socket: Socket, group: GroupId, token: Token) {
        self.state.borrow_mut().start_receive(socket, group, None, token);
    }

    fn stop_receive(&self, Socket(key): Socket) {
        let mut state = self.state.borrow_mut();
        if let Some(receive) = lookup(&mut state.sockets, key).and_then(|socket| socket.ops.receive.as_mut())
            && receive.len_max.is_none()
        {
            // Completing it here would leave a completion pending, which prevents setting a barrier.
            receive.is_stopping = true;
            state.queue_read(key);
        }
    }

    fn receive(&self, socket: Socket, group: GroupId, len_max: u32, token: Token) {
        self.state.borrow_mut().start_receive(socket, group, Some(len_max), token);
    }

    fn send(&self, socket: Socket, buffer: Vec<u8>, token: Token) {
        let previous =
            self.state.borrow_mut().start_op(socket).send.replace(PendingSend { token, buffer, sent: 0 });
        assert!(previous.is_none(), "a send is already in flight on this socket");
    }

    fn connect(&self, socket: Socket, address: SocketAddr, token: Token) {
        self.state.borrow_mut().start_op(socket).connect = Some((token, address));
    }

    fn shutdown(&self, socket: Socket, how: Shutdown) {
        self.state.borrow().descriptors.shutdown(socket, how);
    }

    fn peer_address(&self, socket: Socket) -> Option<SocketAddr> {
        self.state.borrow().descriptors.peer_address(socket)
    }
}
