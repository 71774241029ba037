//! Executes a shard's I/O on io_uring and translates completions into events. Contains no protocol logic.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use lockstep_core::ConnectionId;
use lockstep_core::hello::Port;
use lockstep_ring::net::{SocketOptions, outgoing};
use lockstep_ring::storage::LogDisk;
use lockstep_ring::{Completion, DoorbellId, GroupId, Ring, Socket, Token};
use lockstep_shard::{DialTarget, Event, Host, LogEvent, ReadMode, Shard, ShardExit};
use lockstep_wal::Log;
use lockstep_wal::disk::DiskOp;
use rustix::net::{Shutdown, shutdown};

use super::handoff::{Handoff, Mailboxes};
use super::{CLIENT_BUFFERS, PEER_BUFFERS, ShardError, ShardPlan, kernel};
use crate::report::Reporter;
use crate::resolver::Resolver;

/// Start of the tokens that are not tied to a connection, far above all connection tokens.
const FIRST_RESERVED_TOKEN: u64 = u64::MAX - 64;
const ACCEPT_CLIENTS: Token = Token(FIRST_RESERVED_TOKEN);
const ACCEPT_PEERS: Token = Token(FIRST_RESERVED_TOKEN + 1);
const DISK: Token = Token(FIRST_RESERVED_TOKEN + 8);

/// `TCP_USER_TIMEOUT` for peer links. Without it, retransmission backoff can stall a link after a partition
/// heals for as long as the partition lasted.
const PEER_USER_TIMEOUT: Duration = Duration::from_secs(3);

/// A socket operation, stored in the low bits of its token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SocketOp {
    Receive = 0,
    Send = 1,
    Connect = 2,
    Close = 3,
}

/// Number of token bits below the connection id.
const OP_BITS: u32 = 2;

fn token(id: ConnectionId, op: SocketOp) -> Token {
    Token(id.0 << OP_BITS | op as u64)
}

fn connection(token: Token) -> ConnectionId {
    ConnectionId(token.0 >> OP_BITS)
}

/// The io_uring implementation of [`Host`].
pub(super) struct RingHost<'r> {
    ring: &'r Ring,
    clients: GroupId,
    members: GroupId,
    listeners: Option<(Socket, Socket)>,
    disk: LogDisk,
    mailboxes: Mailboxes,
    doorbells: BTreeMap<u16, DoorbellId>,
    resolver: Resolver,
    removed: Arc<AtomicU16>,
    reporter: Reporter,
}

impl<'r> RingHost<'r> {
    /// Creates the host, taking any listeners out of `plan`.
    pub(super) fn new(ring: &'r Ring, plan: &mut ShardPlan) -> Result<RingHost<'r>, ShardError> {
        let group = |(count, bytes)| {
            ring.add_buffer_group(count, bytes).map_err(kernel("cannot register receive buffers"))
        };
        let listeners = plan.listeners.take();
        Ok(RingHost {
            ring,
            clients: group(CLIENT_BUFFERS)?,
            members: group(PEER_BUFFERS)?,
            listeners: listeners
                .map(|listeners| (ring.adopt_socket(listeners.client), ring.adopt_socket(listeners.peer))),
            disk: LogDisk::new(ring, &plan.data, DISK).map_err(kernel("cannot open the data directory"))?,
            mailboxes: Arc::clone(&plan.mailboxes),
            doorbells: BTreeMap::new(),
            resolver: plan.resolver.clone(),
            removed: Arc::clone(&plan.removed),
            reporter: Reporter::new(plan.identity.node),
        })
    }
}

/// Delivers a completion to the shard.
pub(super) fn deliver(
    completion: Completion<'_>,
    shard: &mut Shard<Socket>,
    host: &mut RingHost<'_>,
) -> Result<(), ShardExit> {
    // Doorbells and wakers only interrupt the wait. The mailbox is checked in every iteration.
    let Some(token) = completion.token() else { return Ok(()) };
    if host.disk.owns(token) {
        host.disk.on_completion(host.ring, completion, |done| shard.on_disk_done(done));
        return Ok(());
    }
    let id = connection(token);
    let event = match completion {
        Completion::Accepted { fd, is_armed, .. } => {
            let port = port_of(token);
            if !is_armed {
                host.accept(port);
            }
            Event::Accepted { port, socket: host.ring.adopt_socket(fd) }
        }
        // The listeners were shut down.
        Completion::AcceptFailed { .. } if host.listeners.is_none() => return Ok(()),
        Completion::AcceptFailed { error, .. } => {
            host.reporter.accept_failed(&error);
            Event::AcceptFailed { port: port_of(token) }
        }
        Completion::Received { bytes, is_armed, .. } => {
            return shard.on_event(Event::Received { id, bytes: &bytes, is_still_reading: is_armed }, host);
        }
        Completion::ReceiveStarved { .. } => Event::Received { id, bytes: &[], is_still_reading: false },
        Completion::EndOfStream { .. } | Completion::ReceiveFailed { .. } => Event::Disconnected { id },
        Completion::Sent { buffer, result, .. } => Event::Sent { id, buffer, is_complete: result.is_ok() },
        Completion::Connected { result: Ok(()), .. } => Event::Connected { id },
        Completion::Connected { result: Err(error), .. } => Event::DialFailed {
            id,
            is_refused: error.kind() == io::ErrorKind::ConnectionRefused,
            error: error.to_string(),
        },
        Completion::Closed { .. } => Event::Closed { id },
        other => unreachable!("unexpected completion: {other:?}"),
    };
    shard.on_event(event, host)
}

fn port_of(token: Token) -> Port {
    if token == ACCEPT_CLIENTS { Port::Client } else { Port::Peer }
}

impl Host for RingHost<'_> {
    type Socket = Socket;

    fn dial(&mut self, id: ConnectionId, target: DialTarget<'_>) -> Result<(Socket, String), String> {
        let addresses = self.resolver.look_up(target.address);
        if addresses.is_empty() {
            return Err(format!("cannot resolve {}", target.address));
        }
        let address = addresses[target.failures % addresses.len()];
        let options = SocketOptions { user_timeout: Some(PEER_USER_TIMEOUT), ..SocketOptions::default() };
        let fd = outgoing(address, None, &options).map_err(|error| {
            self.reporter.accept_failed(&error);
            format!("cannot create a socket for {address}: {error}")
        })?;
        let socket = self.ring.adopt_socket(fd);
        self.ring.connect(socket, address, token(id, SocketOp::Connect));
        Ok((socket, address.to_string()))
    }

    fn read(&mut self, id: ConnectionId, socket: Socket, reading: ReadMode) {
        let token = token(id, SocketOp::Receive);
        match reading {
            ReadMode::Once(bytes_max) => {
                let bytes_max = u32::try_from(bytes_max).expect("first frame size fits in a u32");
                self.ring.receive(socket, self.clients, bytes_max, token);
            }
            ReadMode::Client => {
                self.ring.receive_multishot(socket, self.clients, token);
            }
            ReadMode::Peer => {
                self.ring.receive_multishot(socket, self.members, token);
            }
        }
    }

    fn send(&mut self, id: ConnectionId, socket: Socket, bytes: Vec<u8>) {
        self.ring.send(socket, bytes, token(id, SocketOp::Send));
    }

    fn shutdown_write(&mut self, socket: Socket) {
        // On failure, the socket is closed when the process exits shortly afterwards.
        let _ = self.ring.with_socket(socket, |fd| shutdown(fd, Shutdown::Write));
    }

    fn close(&mut self, id: ConnectionId, socket: Socket) {
        self.ring.close(socket, token(id, SocketOp::Close));
    }

    fn migrate(&mut self, socket: Socket, shard: u16, port: Port, bytes: Vec<u8>) -> bool {
        let Some(fd) = self.ring.detach_socket(socket) else {
            unreachable!("no operation is in flight between two receives")
        };
        let mailbox = &self.mailboxes[usize::from(shard)];
        if mailbox.push(Handoff { fd, port, bytes }).is_err() {
            return false;
        }
        // A shard that has not started yet checks its mailbox when it does.
        if let Some(doorbell) = mailbox.doorbell() {
            let ring = self.ring;
            let id = self.doorbells.entry(shard).or_insert_with(|| ring.connect_doorbell(doorbell));
            ring.ring_doorbell(*id, 0);
        }
        true
    }

    fn accept(&mut self, port: Port) {
        if let Some((client, peer)) = self.listeners {
            match port {
                Port::Client => self.ring.accept_multishot(client, ACCEPT_CLIENTS),
                Port::Peer => self.ring.accept_multishot(peer, ACCEPT_PEERS),
            };
        }
    }

    fn stop_accepting(&mut self) {
        for socket in self.listeners.take().into_iter().flat_map(|(client, peer)| [client, peer]) {
            // On failure, the listener is closed when the process exits shortly afterwards.
            let _ = self.ring.with_socket(socket, |fd| shutdown(fd, Shutdown::Both));
        }
    }

    fn set_receive_barrier(&mut self) -> bool {
        self.ring.set_receive_barrier()
    }

    fn is_receive_barrier_reached(&mut self) -> bool {
        self.ring.receive_barrier_reached()
    }

    fn start_disk_op(&mut self, op: DiskOp, log: &mut Log) {
        self.disk.start(self.ring, op, |bytes| log.fill(op.id, bytes));
    }

    fn free_bytes(&mut self) -> Option<u64> {
        self.disk.free_bytes(self.ring).ok()
    }

    fn wall_clock_ms(&mut self) -> u64 {
        let unix_time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(unix_time.as_millis()).unwrap_or(u64::MAX)
    }

    fn has_space_to_reclaim(&self) -> bool {
        self.disk.can_reclaim()
    }

    fn reclaim_step(&mut self) {
        self.disk.reclaim_step(self.ring);
    }

    fn count_removal(&mut self) -> u16 {
        self.removed.fetch_add(1, Ordering::AcqRel) + 1
    }

    fn log(&mut self, event: LogEvent<'_, Socket>) {
        let disk = &self.disk;
        self.reporter.log(self.ring, &event, || {
            (disk.path().display().to_string(), disk.free_bytes(self.ring).unwrap_or(0))
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_encodes_connection_id() {
        for op in [SocketOp::Receive, SocketOp::Send, SocketOp::Connect, SocketOp::Close] {
            let id = ConnectionId(77 << 20 | 5);
            assert_eq!(connection(token(id, op)), id);
        }
    }
}
