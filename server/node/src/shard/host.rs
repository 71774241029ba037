//! Executes a shard's I/O on a driver and translates completions and mailbox messages into events.
//! Contains no protocol logic.

use std::collections::BTreeMap;
use std::io;
use std::net::{Shutdown, SocketAddr};
use std::ops::DerefMut;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use lockstep_core::hello::Port;
use lockstep_core::{Cell, ConnectionId, Directory, Input};
use lockstep_io::net::{SocketOptions, outgoing};
use lockstep_io::storage::LogDisk;
use lockstep_io::{Completion, Driver, GroupId, Socket, Token};
use lockstep_shard::{
    DialTarget, Disk, Event, Host, LogEvent, Network, Observer, ReadMode, Shard, ShardExit,
};
use lockstep_wal::Log;
use lockstep_wal::disk::{DiskOp, ShardId};
use lockstep_wire::CellId;

use super::handoff::Handoff;
use super::tls_layer::TlsLayer;
use super::{CLIENT_BUFFERS, PEER_BUFFERS, ShardError, ShardPlan, kernel};
use crate::acceptor::{Acceptor, Ingress};
use crate::locations::Locations;
use crate::ports::PEER_USER_TIMEOUT;
use crate::report::Reporter;
use crate::resolver::Resolver;

/// Start of the tokens that are not tied to a connection, far above all connection tokens.
const FIRST_RESERVED_TOKEN: u64 = u64::MAX - 64;
const DISK: Token = Token(FIRST_RESERVED_TOKEN + 8);

/// How often an unanswered connect is compared with the current addresses of its name.
const CONNECT_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// How often the disk operations that lack a descriptor or a thread are retried.
const DISK_RETRY_INTERVAL: Duration = Duration::from_millis(50);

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

/// A TCP connect that has had no answer.
struct Connect {
    name: String,
    address: SocketAddr,
    checked_at: Instant,
}

/// The [`Host`] of a real node, on either backend.
pub(super) struct SystemHost<'d> {
    pub(super) driver: &'d dyn Driver,
    clients: GroupId,
    members: GroupId,
    acceptors: Vec<Acceptor>,
    pub(super) tls_layer: TlsLayer,
    disk: LogDisk,
    disk_retried_at: Instant,
    resolver: Resolver,
    connects: BTreeMap<ConnectionId, Connect>,
    locations: Locations,
    shard: u16,
    ingress: Arc<Ingress>,
    pub(super) reporter: Reporter,
}

impl<'d> SystemHost<'d> {
    /// Creates the host, taking any listeners out of `plan`.
    pub(super) fn new(driver: &'d dyn Driver, plan: &mut ShardPlan) -> Result<SystemHost<'d>, ShardError> {
        let group = |(count, bytes)| {
            driver.add_buffer_group(count, bytes).map_err(kernel("cannot register receive buffers"))
        };
        let listeners = plan
            .listeners
            .take()
            .into_iter()
            .flat_map(|it| [(Port::Client, it.client), (Port::Peer, it.peer)]);
        let acceptors: io::Result<_> =
            listeners.map(|(port, fd)| Acceptor::new(port, fd, Arc::clone(&plan.ingress))).collect();
        let mut disk =
            LogDisk::new(driver, &plan.directory, DISK).map_err(kernel("cannot open the data directory"))?;
        disk.open_segments(driver, ShardId(plan.shard)).map_err(kernel("cannot open the WAL"))?;
        Ok(SystemHost {
            shard: plan.shard,
            ingress: Arc::clone(&plan.ingress),
            driver,
            clients: group(CLIENT_BUFFERS)?,
            members: group(PEER_BUFFERS)?,
            acceptors: acceptors.map_err(kernel("cannot start the acceptor threads"))?,
            tls_layer: TlsLayer::new(plan.shard, plan.ingress.tls.clone()),
            disk,
            disk_retried_at: Instant::now(),
            resolver: plan.resolver.clone(),
            connects: BTreeMap::new(),
            locations: plan.locations.clone(),
            reporter: Reporter::new(plan.identity.node),
        })
    }

    /// Handles a message from the shard's mailbox.
    pub(super) fn on_handoff(
        &mut self,
        handoff: Handoff,
        shard: &mut Shard<Socket>,
    ) -> Result<(), ShardExit> {
        match handoff {
            // The deny-list changed during the handshake.
            Handoff::Accepted { state, .. } if self.tls_layer.denies(&state) => Ok(()),
            Handoff::Accepted { fd, port, transport, bytes, state, .. } => {
                let socket = self.driver.adopt_socket(fd);
                self.tls_layer.adopt(socket, state);
                shard.on_event(Event::Accepted { port, socket, transport, bytes: &bytes }, self)
            }
            Handoff::Step { cell, step } => shard.step(cell, Input::Relayed(&step), self),
            Handoff::DialStep { id, result, output } => self.on_dial_step(id, result, output, shard),
            Handoff::Scrape { scraper, reply } => {
                if !reply.is_closed() {
                    let _ =
                        reply.send(shard.cells().iter().map(|(id, cell)| scraper.read(*id, cell)).collect());
                }
                Ok(())
            }
            Handoff::BackupWarning { .. } | Handoff::DirectoryLost if shard.is_stopping() => Ok(()),
            Handoff::DirectoryLost => shard.step_all(|_| Input::DirectoryLost, self),
            Handoff::BackupWarning { text, is_rolled_back } => {
                shard.step_all(|_| Input::BackupWarning { text: &text, is_rolled_back }, self)
            }
        }
    }

    /// Fails the connects whose name has moved. The address of a deleted pod or machine usually drops
    /// packets, so they would otherwise last until their timeout.
    pub(super) fn check_connects(
        &mut self,
        now: Instant,
        shard: &mut Shard<Socket>,
    ) -> Result<(), ShardExit> {
        let mut moved = Vec::new();
        for (id, connect) in &mut self.connects {
            if now >= connect.checked_at + CONNECT_CHECK_INTERVAL {
                connect.checked_at = now;
                if !self.resolver.look_up(&connect.name, now).contains(&connect.address) {
                    moved.push(*id);
                }
            }
        }
        for id in moved {
            // Failing one lane of a link closes the others.
            if let Some(Connect { name, .. }) = self.connects.remove(&id) {
                let error = format!("{name} no longer has this address");
                shard.on_event(Event::DialFailed { id, error, is_refused: false }, self)?;
            }
        }
        Ok(())
    }

    /// Continues the disk operations that have found no free descriptor or thread.
    pub(super) fn retry_disk(&mut self, now: Instant) {
        if now >= self.disk_retried_at + DISK_RETRY_INTERVAL
            && let Some(shortage) = self.disk.retry_postponed(self.driver)
        {
            self.disk_retried_at = now;
            self.reporter.disk_postponed(shortage);
        }
    }

    /// Sends bytes without encrypting them.
    pub(super) fn send_raw(&self, id: ConnectionId, socket: Socket, bytes: Vec<u8>) {
        self.driver.send(socket, bytes, token(id, SocketOp::Send));
    }
}

/// Delivers a completion to the shard.
pub(super) fn deliver(
    completion: Completion<'_>,
    shard: &mut Shard<Socket>,
    host: &mut SystemHost<'_>,
) -> Result<(), ShardExit> {
    // Wakers only interrupt the wait. The mailbox is checked in every iteration.
    let Some(token) = completion.token() else { return Ok(()) };
    if host.disk.owns(token) {
        host.disk.on_completion(host.driver, completion, |done| shard.on_disk_done(done));
        return Ok(());
    }
    let id = connection(token);
    let event = match completion {
        Completion::Received { bytes, is_armed, .. } => {
            return host.on_socket_event(
                id,
                Event::Received { id, bytes: &bytes, is_still_reading: is_armed },
                shard,
            );
        }
        Completion::ReceiveStarved { .. } | Completion::ReceiveStopped { .. } => {
            Event::Received { id, bytes: &[], is_still_reading: false }
        }
        Completion::EndOfStream { .. } | Completion::ReceiveFailed { .. } => Event::Disconnected { id },
        Completion::Sent { buffer, result, .. } => Event::Sent { id, buffer, is_complete: result.is_ok() },
        Completion::Connected { result: Ok(()), .. } => {
            host.connects.remove(&id);
            Event::Connected { id }
        }
        Completion::Connected { result: Err(error), .. } => Event::DialFailed {
            id,
            is_refused: error.kind() == io::ErrorKind::ConnectionRefused,
            error: error.to_string(),
        },
        Completion::Closed { .. } => Event::Closed { id },
        other => unreachable!("unexpected completion: {other:?}"),
    };
    host.on_socket_event(id, event, shard)
}

impl Network for SystemHost<'_> {
    type Socket = Socket;

    fn dial(&mut self, id: ConnectionId, target: DialTarget<'_>) -> Result<(Socket, String), String> {
        let now = Instant::now();
        let addresses = self.resolver.look_up(target.address, now);
        if addresses.is_empty() {
            return Err(format!("cannot resolve {}", target.address));
        }
        let address = addresses[target.failures % addresses.len()];
        let options = SocketOptions { user_timeout: Some(PEER_USER_TIMEOUT), ..SocketOptions::default() };
        let fd = outgoing(address, None, &options).map_err(|error| {
            self.reporter.accept_failed(&error);
            format!("cannot create a socket for {address}: {error}")
        })?;
        let socket = self.driver.adopt_socket(fd);
        self.tls_layer.on_dial(id, socket, target.node);
        self.driver.connect(socket, address, token(id, SocketOp::Connect));
        self.connects.insert(id, Connect { name: target.address.to_owned(), address, checked_at: now });
        Ok((socket, address.to_string()))
    }

    fn read(&mut self, id: ConnectionId, socket: Socket, reading: ReadMode) {
        self.tls_layer.bind(id, socket);
        let token = token(id, SocketOp::Receive);
        match reading {
            ReadMode::Once(bytes_max) => {
                let bytes_max = u32::try_from(bytes_max).expect("the read size fits in a u32");
                self.driver.receive(socket, self.clients, bytes_max, token);
            }
            ReadMode::Client => {
                self.driver.receive_multishot(socket, self.clients, token);
            }
            ReadMode::Peer => {
                self.driver.receive_multishot(socket, self.members, token);
            }
        }
    }

    fn stop_reading(&mut self, socket: Socket) {
        self.driver.stop_receive(socket);
    }

    fn send(&mut self, id: ConnectionId, socket: Socket, mut bytes: Vec<u8>) {
        self.tls_layer.bind(id, socket);
        self.tls_layer.encrypt(id, &mut bytes);
        self.send_raw(id, socket, bytes);
    }

    fn shutdown_write(&mut self, socket: Socket) {
        self.driver.shutdown(socket, Shutdown::Write);
    }

    fn close(&mut self, id: ConnectionId, socket: Socket) {
        self.tls_layer.bind(id, socket);
        self.tls_layer.end(id);
        self.connects.remove(&id);
        self.driver.close(socket, token(id, SocketOp::Close));
    }

    fn accept(&mut self, port: Port) {
        self.acceptors.iter().filter(|acceptor| acceptor.port == port).for_each(Acceptor::start);
    }

    fn stop_accepting(&mut self, port: Port) {
        self.acceptors.iter().filter(|acceptor| acceptor.port == port).for_each(Acceptor::stop);
    }

    fn set_receive_barrier(&mut self) -> bool {
        self.driver.set_receive_barrier()
    }

    fn exempt_from_barrier(&mut self, socket: Socket) -> Option<u64> {
        self.driver.exempt_from_barrier(socket)
    }

    fn received_bytes(&mut self, socket: Socket) -> u64 {
        self.driver.received_bytes(socket)
    }

    fn is_receive_barrier_reached(&mut self) -> bool {
        self.driver.receive_barrier_reached()
    }
}

impl Disk for SystemHost<'_> {
    fn start_disk_op(&mut self, op: DiskOp, log: &mut Log) {
        self.ingress.mailboxes[usize::from(self.shard)].segments.publish(log);
        self.disk.start(self.driver, op, |bytes| log.fill(op.id, bytes));
    }

    fn free_bytes(&mut self) -> Option<u64> {
        Some(self.disk.free_bytes())
    }
}

impl Host for SystemHost<'_> {
    fn wall_clock_ms(&mut self) -> u64 {
        let unix_time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(unix_time.as_millis()).unwrap_or(u64::MAX)
    }

    fn directory(&mut self) -> impl DerefMut<Target = Directory> {
        self.locations.lock()
    }

    fn save_directory(&mut self) {
        self.locations.save();
    }

    fn discard(&mut self, replica: Cell) {
        // If no thread can be started, the replica is freed here.
        drop(std::thread::Builder::new().name("discard".to_owned()).spawn(move || drop(replica)));
    }

    fn other_connections(&self) -> usize {
        let others =
            self.ingress.mailboxes.iter().enumerate().filter(|(shard, _)| *shard != usize::from(self.shard));
        others.map(|(_, mailbox)| mailbox.connections.load(Ordering::Relaxed)).sum()
    }

    fn poll_node_ready_to_exit(&mut self) -> bool {
        let mailboxes = &self.ingress.mailboxes;
        mailboxes[usize::from(self.shard)].is_ready_to_exit.store(true, Ordering::Relaxed);
        mailboxes.iter().all(|mailbox| mailbox.is_ready_to_exit.load(Ordering::Relaxed))
    }

    fn relay(&mut self, cell: CellId, step: &[u8]) {
        if let Some(shard) = self.ingress.placement.shard_of(cell) {
            self.ingress.mailboxes[usize::from(shard)].push(Handoff::Step { cell, step: step.to_vec() });
        }
    }
}

impl Observer<Socket> for SystemHost<'_> {
    fn log(&mut self, event: LogEvent<'_, Socket>) {
        let disk = &self.disk;
        self.reporter.log(self.driver, &event, || (disk.path().display().to_string(), disk.free_bytes()));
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
