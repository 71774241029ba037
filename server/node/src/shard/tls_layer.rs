//! The layer between a shard's sockets and its connections, which encrypts them if the node uses TLS.
//!
//! The shard sees only plaintext. Every completed read yields one `Event::Received` with all of its records,
//! so the driver's receive barrier also covers this layer.

use std::collections::HashMap;

use lockstep_core::hello::Port;
use lockstep_core::{ConnectionId, Input, Span, Time};
use lockstep_io::Socket;
use lockstep_shard::{Event, Host, LogEvent, Network, Observer, ReadMode, Shard, ShardExit};
use lockstep_tls::{Certificate, Channel, ChannelError, DenyList, Fingerprint};
use lockstep_wire::NodeId;
use tokio::sync::OwnedSemaphorePermit;

use super::host::SystemHost;
use crate::tls::{DialStep, Tls};

/// How often a shard looks for reloaded settings and expired certificates.
const CHECK_INTERVAL: Span = Span::from_ms(250);
const HANDSHAKE_READ: ReadMode = ReadMode::Once(4_096);
const DENIED: &str = "TLS: the remote certificate is on the deny-list";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// An outgoing connection whose handshake is incomplete. The shard has not seen it connect.
    Dialing,
    Open,
    /// Failed, revoked or closing. Input is dropped.
    Ended,
}

/// The host's state for one connection.
#[derive(Debug)]
pub(crate) struct SocketState {
    phase: Phase,
    /// `None` for plaintext, and while the TLS thread runs a [`DialStep`].
    channel: Option<Channel>,
    /// The dialed node.
    peer: Option<NodeId>,
    fingerprint: Option<Fingerprint>,
    /// When to close the connection, in Unix seconds. Never for peers, so that a date cannot cost the quorum.
    not_after: u64,
    _descriptor: Option<OwnedSemaphorePermit>,
}

impl SocketState {
    pub(crate) fn inbound(
        port: Port,
        channel: Option<Channel>,
        certificate: Option<&Certificate>,
        descriptor: OwnedSemaphorePermit,
    ) -> SocketState {
        SocketState {
            phase: Phase::Open,
            channel,
            peer: None,
            fingerprint: certificate.map(|it| it.fingerprint),
            not_after: certificate.filter(|_| port == Port::Client).map_or(u64::MAX, |it| it.not_after),
            _descriptor: Some(descriptor),
        }
    }

    fn is_denied(&self, denied: &DenyList) -> bool {
        self.fingerprint.is_some_and(|fingerprint| denied.contains(&fingerprint))
    }
}

/// The TLS state of all sockets of one shard.
#[derive(Debug)]
pub(super) struct TlsLayer {
    shard: u16,
    tls: Option<Tls>,
    by_id: HashMap<ConnectionId, (Socket, SocketState)>,
    /// Adopted sockets, until the shard's first operation on them reveals their connection id.
    unbound: HashMap<Socket, SocketState>,
    /// Reusable buffer for decrypted input.
    plaintext: Vec<u8>,
    check_due: Time,
    /// The deny-list that all open sockets were checked against.
    denied: DenyList,
    /// A lower bound of [`SocketState::not_after`].
    earliest_expiry: u64,
    /// The warning that the cells report.
    warning: String,
}

impl TlsLayer {
    pub(super) fn new(shard: u16, tls: Option<Tls>) -> TlsLayer {
        let (by_id, unbound, plaintext, denied, warning) = Default::default();
        let check_due = Time(0);
        let earliest_expiry = u64::MAX;
        TlsLayer { shard, tls, by_id, unbound, plaintext, check_due, denied, earliest_expiry, warning }
    }

    pub(super) fn on_dial(&mut self, id: ConnectionId, socket: Socket, peer: NodeId) {
        let state = SocketState {
            phase: if self.tls.is_some() { Phase::Dialing } else { Phase::Open },
            channel: None,
            peer: Some(peer),
            fingerprint: None,
            not_after: u64::MAX,
            _descriptor: None,
        };
        self.by_id.insert(id, (socket, state));
    }

    /// Whether the connection's certificate is on the current deny-list.
    pub(super) fn denies(&self, state: &SocketState) -> bool {
        state.is_denied(&self.denied)
    }

    /// Keeps the state of an inbound socket until [`TlsLayer::bind`] reveals its connection id.
    pub(super) fn adopt(&mut self, socket: Socket, state: SocketState) {
        self.earliest_expiry = self.earliest_expiry.min(state.not_after);
        self.unbound.insert(socket, state);
    }

    /// Records the connection id of an adopted socket. Call this before any operation on it.
    pub(super) fn bind(&mut self, id: ConnectionId, socket: Socket) {
        if !self.unbound.is_empty() {
            self.by_id.extend(self.unbound.remove_entry(&socket).map(|entry| (id, entry)));
        }
    }

    pub(super) fn encrypt(&mut self, id: ConnectionId, bytes: &mut Vec<u8>) {
        if self.tls.is_some() {
            self.get(id).channel.as_mut().expect("the shard sends only after the handshake").encrypt(bytes);
        }
    }

    /// Drops all further input of a connection.
    pub(super) fn end(&mut self, id: ConnectionId) {
        self.get(id).phase = Phase::Ended;
    }

    fn get(&mut self, id: ConnectionId) -> &mut SocketState {
        &mut self.by_id.get_mut(&id).expect("every connection has a socket state").1
    }
}

impl SystemHost<'_> {
    /// Passes a socket event to the shard, unless it belongs to a TLS handshake.
    pub(super) fn on_socket_event(
        &mut self,
        id: ConnectionId,
        event: Event<'_, Socket>,
        shard: &mut Shard<Socket>,
    ) -> Result<(), ShardExit> {
        let TlsLayer { by_id, tls, shard: number, .. } = &mut self.tls_layer;
        if matches!(event, Event::Closed { .. }) {
            by_id.remove(&id);
            return shard.on_event(event, self);
        }
        let Some(tls) = tls else { return shard.on_event(event, self) };
        let &mut (socket, ref mut state) = by_id.get_mut(&id).expect("every connection has a socket state");
        let step = |channel, input| tls.submit(DialStep { shard: *number, id, channel, input });
        match (state.phase, event) {
            (Phase::Open, Event::Received { bytes, is_still_reading, .. }) => {
                return self.on_ciphertext(id, bytes, is_still_reading, shard);
            }
            (Phase::Dialing, Event::Connected { .. }) => step(None, Vec::new()),
            (Phase::Dialing, Event::Received { bytes, .. }) => step(state.channel.take(), bytes.to_vec()),
            // If the send failed, the read fails too.
            (Phase::Dialing, Event::Sent { .. }) => self.read(id, socket, HANDSHAKE_READ),
            (Phase::Ended, Event::Connected { .. } | Event::Received { .. }) => {}
            (_, event) => return shard.on_event(event, self),
        }
        Ok(())
    }

    fn on_ciphertext(
        &mut self,
        id: ConnectionId,
        input: &[u8],
        is_armed: bool,
        shard: &mut Shard<Socket>,
    ) -> Result<(), ShardExit> {
        let mut plaintext = std::mem::take(&mut self.tls_layer.plaintext);
        plaintext.clear();
        let channel = self.tls_layer.get(id).channel.as_mut().expect("an open TLS socket has a channel");
        let result = channel.decrypt(input, &mut plaintext);
        // After an error, the shard must not start another read.
        let is_still_reading = is_armed || result.is_err();
        shard.on_event(Event::Received { id, bytes: &plaintext, is_still_reading }, self)?;
        self.tls_layer.plaintext = plaintext;
        match result {
            Ok(()) => Ok(()),
            Err(ChannelError::Failed(reason)) => self.fail(id, &reason, shard),
            Err(ChannelError::Closed) => {
                self.tls_layer.end(id);
                shard.on_event(Event::Disconnected { id }, self)
            }
        }
    }

    /// Logs a TLS failure and makes the shard close the connection.
    fn fail(&mut self, id: ConnectionId, reason: &str, shard: &mut Shard<Socket>) -> Result<(), ShardExit> {
        let (socket, SocketState { phase, peer, .. }) = self.tls_layer.by_id[&id];
        if phase == Phase::Ended {
            return Ok(());
        }
        self.tls_layer.end(id);
        let Some(node) = peer else {
            self.reporter.tls_closed(self.driver, socket, reason);
            return shard.on_event(Event::Disconnected { id }, self);
        };
        self.log(LogEvent::PeerHandshakeFailed { node, detail: reason });
        // The peer's process is running, so this must not trigger a fast election.
        shard.on_event(Event::DialFailed { id, error: reason.to_owned(), is_refused: false }, self)
    }

    /// Continues an outgoing handshake with the result from the TLS thread.
    pub(super) fn on_dial_step(
        &mut self,
        id: ConnectionId,
        result: Result<Channel, String>,
        output: Vec<u8>,
        shard: &mut Shard<Socket>,
    ) -> Result<(), ShardExit> {
        // The attempt may have timed out.
        let Some(&(socket, SocketState { phase: Phase::Dialing, .. })) = self.tls_layer.by_id.get(&id) else {
            return Ok(());
        };
        if !output.is_empty() {
            self.send_raw(id, socket, output);
        } else if result.as_ref().is_ok_and(Channel::is_handshaking) {
            self.read(id, socket, HANDSHAKE_READ);
        }
        let denied = DenyList::clone(&self.tls_layer.denied);
        let state = self.tls_layer.get(id);
        let channel = match result {
            Ok(channel) => state.channel.insert(channel),
            Err(reason) => return self.fail(id, &reason, shard),
        };
        if channel.is_handshaking() {
            return Ok(());
        }
        state.fingerprint = channel.remote_certificate().map(|certificate| certificate.fingerprint);
        if state.is_denied(&denied) {
            return self.fail(id, DENIED, shard);
        }
        state.phase = Phase::Open;
        shard.on_event(Event::Connected { id }, self)
    }

    /// Publishes the TLS warning to the cells, and closes the connections of denied and expired certificates.
    pub(super) fn check_certificates(
        &mut self,
        now: Time,
        shard: &mut Shard<Socket>,
    ) -> Result<(), ShardExit> {
        let Some(tls) = self.tls_layer.tls.as_ref().filter(|_| now >= self.tls_layer.check_due) else {
            return Ok(());
        };
        let state = tls.state();
        let unix_time = self.wall_clock_ms() / 1_000;
        self.tls_layer.check_due = now + CHECK_INTERVAL;
        if state.warning != self.tls_layer.warning && !shard.is_stopping() {
            self.tls_layer.warning.clone_from(&state.warning);
            shard.step_all(|_| Input::TlsWarning(&state.warning), self)?;
            shard.step_all(|_| Input::CertificateExpired(state.is_expired), self)?;
        }
        if !DenyList::ptr_eq(&self.tls_layer.denied, &state.denied) && !shard.is_stopping() {
            let keys: Vec<_> = state.denied.iter().map(Fingerprint::prefix).collect();
            shard.set_deny_list(&keys, self)?;
        }
        let TlsLayer { by_id, denied, earliest_expiry, .. } = &mut self.tls_layer;
        if DenyList::ptr_eq(denied, &state.denied) && unix_time <= *earliest_expiry {
            return Ok(());
        }
        *denied = DenyList::clone(&state.denied);
        *earliest_expiry = u64::MAX;
        let mut revoked = Vec::new();
        for (id, (_, socket)) in by_id {
            if socket.is_denied(denied) {
                revoked.push((*id, DENIED));
            } else if socket.not_after < unix_time {
                revoked.push((*id, "TLS: the remote certificate has expired"));
            } else {
                *earliest_expiry = socket.not_after.min(*earliest_expiry);
            }
        }
        revoked.into_iter().try_for_each(|(id, reason)| self.fail(id, reason, shard))
    }
}
