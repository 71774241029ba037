//! Framed connections on one ring, flushed once per event-loop iteration.
//!
//! Each connection has at most one send in flight. Output written in the meantime goes into the next send.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use lockstep_io::net::{SocketOptions, outgoing};
use lockstep_io::{Completion, Driver, GroupId, Ring, Socket, SocketIo, Token};
use lockstep_wire::frame::{Assembler, Frame};

const OP_RECEIVE: u64 = 0;
const OP_SEND: u64 = 1;
const OP_CONNECT: u64 = 2;

fn token(index: usize, op: u64) -> Token {
    Token(index as u64 * 4 + op)
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ReceiveConfig {
    /// Buffer group for received bytes.
    pub(crate) group: GroupId,
    /// Maximum size of an incoming frame.
    pub(crate) frame_bytes_max: usize,
}

struct Connection {
    socket: Socket,
    receive_config: ReceiveConfig,
    assembler: Assembler,
    /// Output for the next flush.
    out: Vec<u8>,
    spare: Vec<u8>,
    is_sending: bool,
    is_dirty: bool,
}

impl Connection {
    fn flush(&mut self, ring: &Ring, token: Token) {
        if !self.is_sending && !self.out.is_empty() {
            self.is_sending = true;
            let bytes = std::mem::replace(&mut self.out, std::mem::take(&mut self.spare));
            ring.send(self.socket, bytes, token);
        }
    }
}

/// A set of connections, indexed in creation order.
pub(crate) struct Connections<'r> {
    ring: &'r Ring,
    all: Vec<Connection>,
    /// Connections written to since the last flush.
    dirty: Vec<usize>,
}

impl<'r> Connections<'r> {
    pub(crate) fn new(ring: &'r Ring) -> Connections<'r> {
        Connections { ring, all: Vec::new(), dirty: Vec::new() }
    }

    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    /// Starts connecting. Completion is reported to [`Handler::on_connected`].
    pub(crate) fn dial(&mut self, to: SocketAddr, receive_config: ReceiveConfig) -> anyhow::Result<()> {
        let socket = self.ring.adopt_socket(outgoing(to, None, &SocketOptions::default())?);
        self.ring.connect(socket, to, token(self.len(), OP_CONNECT));
        self.add(socket, receive_config);
        Ok(())
    }

    /// Adds an accepted connection.
    pub(crate) fn adopt(&mut self, fd: OwnedFd, receive_config: ReceiveConfig) {
        self.add(self.ring.adopt_socket(fd), receive_config);
        self.arm_receive(self.len() - 1);
    }

    fn add(&mut self, socket: Socket, receive_config: ReceiveConfig) {
        self.all.push(Connection {
            socket,
            receive_config,
            assembler: Assembler::default(),
            out: Vec::new(),
            spare: Vec::new(),
            is_sending: false,
            is_dirty: false,
        });
    }

    fn arm_receive(&self, index: usize) {
        let Connection { socket, receive_config, .. } = &self.all[index];
        self.ring.receive_multishot(*socket, receive_config.group, token(index, OP_RECEIVE));
    }

    /// Returns a connection's output buffer and marks it dirty.
    pub(crate) fn out(&mut self, index: usize) -> &mut Vec<u8> {
        let connection = &mut self.all[index];
        if !std::mem::replace(&mut connection.is_dirty, true) {
            self.dirty.push(index);
        }
        &mut connection.out
    }

    /// Sends buffered output. If a send is in flight, the output follows when it completes.
    pub(crate) fn flush(&mut self) {
        for index in self.dirty.drain(..) {
            self.all[index].is_dirty = false;
            self.all[index].flush(self.ring, token(index, OP_SEND));
        }
    }
}

/// Handles the events of a set of connections.
pub(crate) trait Handler<'r> {
    fn connections(&mut self) -> &mut Connections<'r>;

    /// Called when an outgoing connection is established.
    fn on_connected(&mut self, index: usize);

    fn on_frame(&mut self, index: usize, frame: &Frame<'_>, now: Instant) -> anyhow::Result<()>;

    /// Handles disconnects and completions that belong to no connection. Fails by default.
    fn on_other(&mut self, index: usize, completion: Completion<'_>) -> anyhow::Result<()> {
        bail!("connection {index} closed: {completion:?}")
    }

    /// Waits for completions and handles all of them. Returns the wake-up time.
    fn poll(&mut self, timeout: Duration) -> anyhow::Result<Instant> {
        let ring = self.connections().ring;
        ring.submit_and_wait(Some(timeout)).context("io_uring submission failed")?;
        let now = Instant::now();
        for completion in ring.completions() {
            self.on_completion(completion, now)?;
        }
        Ok(now)
    }

    fn on_completion(&mut self, completion: Completion<'_>, now: Instant) -> anyhow::Result<()> {
        let number = completion.token().map_or(0, |token| token.0 / 4);
        let index = usize::try_from(number).expect("index fits in usize");
        match completion {
            Completion::Received { bytes, is_armed, .. } => {
                self.on_bytes(index, &bytes, now)?;
                drop(bytes);
                if !is_armed {
                    self.connections().arm_receive(index);
                }
            }
            Completion::ReceiveStarved { .. } => self.connections().arm_receive(index),
            Completion::Sent { mut buffer, result, .. } => {
                result.context("send failed")?;
                buffer.clear();
                let connections = self.connections();
                let connection = &mut connections.all[index];
                connection.spare = buffer;
                connection.is_sending = false;
                connection.flush(connections.ring, token(index, OP_SEND));
            }
            Completion::Connected { result, .. } => {
                result.context("connect failed")?;
                self.on_connected(index);
                self.connections().arm_receive(index);
            }
            other => self.on_other(index, other)?,
        }
        Ok(())
    }

    fn on_bytes(&mut self, index: usize, bytes: &[u8], now: Instant) -> anyhow::Result<()> {
        let connection = &mut self.connections().all[index];
        let frame_bytes_max = connection.receive_config.frame_bytes_max;
        let mut assembler = std::mem::take(&mut connection.assembler);
        let mut rest = bytes;
        while let Some(frame) = assembler.next(&mut rest, frame_bytes_max)? {
            self.on_frame(index, &frame, now)?;
        }
        self.connections().all[index].assembler = assembler;
        Ok(())
    }
}
