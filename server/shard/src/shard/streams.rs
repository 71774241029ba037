//! Handles the messages on trunks, and keeps streams in step with their cells (`docs/design/streams.md`).
//!
//! A leader treats a stream as one more client connection. [`crate::forwarding`] is the member's side.

use std::fmt::Debug;

use lockstep_core::hello::{HelloRejection, election_timeout};
use lockstep_core::limits::{INPUT_PER_ITERATION, INPUT_QUANTUM};
use lockstep_core::{ConnectionId, Input};
use lockstep_wire::frame::Frame;
use lockstep_wire::reply::Rejection;
use lockstep_wire::request::Request;
use lockstep_wire::stream::{Origin, StreamId, StreamMessage};
use lockstep_wire::transport::KeyPrefix;
use lockstep_wire::{CellId, CellSet, Retry, Status, Term, mutant};

use super::Shard;
use crate::connections::{Forwarded, Stage};
use crate::forwarding::{Forwarder, Path};
use crate::host::{Host, LogEvent, Remote, ShardExit};
use crate::tenants::Slot;
use crate::trunks::{self, Dialer};

/// The clients that are notified of a change per iteration: as many as the input budgets serve. A new leader
/// would otherwise miss its first heartbeats.
const NOTICES_PER_ITERATION: usize = 2 * INPUT_PER_ITERATION / INPUT_QUANTUM;

impl<S: Copy + Debug> Shard<S> {
    /// Replaces the deny-list, and closes the forwarded clients that are on it. The host closes the others.
    ///
    /// # Errors
    ///
    /// See [`Shard::step`].
    pub fn set_deny_list(
        &mut self,
        keys: &[KeyPrefix],
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        self.step_all(|_| Input::DenyList(keys), host)?;
        for id in self.trunks.forwarded(|_, _| true) {
            if let Some((cell, Forwarded { key, address })) = self.connections.forwarded(id)
                && let Err(HelloRejection { detail, .. }) = self.cells()[&cell].check_deny_list(key)
            {
                host.log(LogEvent::Unauthenticated { from: Remote::Forwarded(address), detail: &detail });
                self.close_connection(id, false, host)?;
            }
        }
        Ok(())
    }

    /// Registers an incoming trunk. Its predecessor may be half open, and its streams would count against
    /// quotas.
    pub(super) fn on_trunk_accepted(
        &mut self,
        id: ConnectionId,
        dialer: Dialer,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let stale =
            self.trunks.forwarded(|_, other| (other.node, other.shard) == (dialer.node, dialer.shard));
        self.trunks.insert(id, Some(dialer));
        stale.into_iter().try_for_each(|client| self.reset_forwarded(client, host))
    }

    /// Handles a frame on a trunk. The inner error is the other node's protocol violation. No client can
    /// cause one.
    pub(super) fn on_trunk_frame(
        &mut self,
        trunk: ConnectionId,
        frame: &Frame<'_>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<Result<(), String>, ShardExit> {
        let message = match StreamMessage::decode(frame) {
            Ok(StreamMessage::Probe(padding)) => return self.on_probe(trunk, padding, host).map(Ok),
            Ok(message) => message,
            Err(error) => return Ok(Err(error.to_string())),
        };
        let stream = StreamId(frame.header.correlation.0);
        let Some(id) = self.trunks.client(trunk, stream) else {
            if let StreamMessage::Start { term, origin } = message {
                self.on_stream_start(trunk, frame.header.cell, stream, term, &origin, host)?;
            }
            return Ok(Ok(()));
        };
        let is_leader = self.connections.forwarded(id).is_some();
        let Some((_, end)) = self.connections.stream(id) else { return Ok(Ok(())) };
        match message {
            StreamMessage::Frames(frames) => {
                if !end.on_received(frames.len()) {
                    return Ok(Err("a stream exceeded its credit".to_owned()));
                } else if is_leader {
                    self.on_bytes(id, frames, host)?;
                    self.on_input_decoded(id);
                } else {
                    self.forwarder().on_replies(id, frames);
                }
            }
            StreamMessage::Credit(bytes) => {
                end.on_credit(bytes);
                self.connections.schedule_stream(id);
            }
            StreamMessage::Reset if !is_leader => self.forwarder().reset(id, host),
            StreamMessage::Reset | StreamMessage::Close => {
                self.trunks.unbind(id, None, &mut self.connections);
                let keeps_input = is_leader && message == StreamMessage::Close;
                if !(keeps_input && self.deferred.defer_disconnect(id)) {
                    self.close_connection(id, false, host)?;
                }
            }
            StreamMessage::Refused { status, detail } if !is_leader && status.retry() != Retry::Done => {
                self.forwarder().refuse(id, Rejection::new(status, detail), host);
            }
            StreamMessage::Start { .. } | StreamMessage::Refused { .. } | StreamMessage::Probe(_) => {
                return Ok(Err("unexpected message on a stream".to_owned()));
            }
        }
        Ok(Ok(()))
    }

    /// Admits a forwarded client as its Hello would be admitted, or refuses it.
    fn on_stream_start(
        &mut self,
        trunk: ConnectionId,
        cell: CellId,
        stream: StreamId,
        term: Term,
        origin: &Origin<'_>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        self.update_path(cell, host)?;
        let (Some(dialer), Some(socket)) = (self.trunks.dialer(trunk), self.connections.socket(trunk)) else {
            return Ok(());
        };
        let Some(replica) = self.cells.get(cell).filter(|_| self.forwarding.path(cell) == Path::Local(term))
        else {
            let refusal =
                StreamMessage::Refused { status: Status::NotLeader, detail: "the leader has stepped down" };
            trunks::send(trunk, cell, stream, &refusal, &mut self.connections);
            return Ok(());
        };
        let transport = origin.transport(&dialer.transport);
        mutant!(StreamTakesLinkIdentity, transport = dialer.transport.clone());
        let address = origin.address(&dialer.transport);
        let key = origin.certificate.map_or(KeyPrefix::NONE, |it| it.key);
        let id = self.connections.next_id();
        let admitted = replica.check_deny_list(key).and_then(|()| {
            let caller = replica.authenticate_as(origin.is_proxy, &transport, origin.credentials.0)?;
            self.tenants.admit(id, cell, replica, &caller, Slot::Stream)?;
            Ok(caller)
        });
        match admitted {
            Ok(caller) => {
                let stage = Stage::Client { cell, flow: caller.flow() };
                self.connections.insert_forwarded(stage, Forwarded { address, key });
                mutant!(StreamKeepsTrunkSocket, {
                    self.connections.get(id).expect("it was just inserted").socket = Some(socket);
                });
                self.trunks.bind(trunk, stream, id, &mut self.connections);
                host.on_forwarded(id, socket, stream, origin, &caller);
                self.step(cell, Input::Connected { connection: id, caller: &caller }, host)
            }
            Err(HelloRejection { status, detail }) => {
                self.metrics.authentication_failures += 1;
                host.log(LogEvent::Unauthenticated { from: Remote::Forwarded(address), detail: &detail });
                let refusal = StreamMessage::Refused { status, detail: &detail };
                trunks::send(trunk, cell, stream, &refusal, &mut self.connections);
                Ok(())
            }
        }
    }

    /// Returns a forwarded client's credit once its backlog is empty, so that a barrier that waits for it
    /// ends.
    pub(super) fn on_input_decoded(&mut self, id: ConnectionId) {
        if self.connections.forwarded(id).is_some() && !self.deferred.has_bytes(id) {
            trunks::return_credit(id, 0, &mut self.connections);
        }
    }

    /// Ends the streams of members that have gone silent. Their clients move to other members, and must not
    /// count twice against `max_connections`.
    pub(super) fn reset_silent_members(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        for cell in self.cells.ids().iter() {
            let raft = self.cells()[&cell].raft();
            let clients = self.trunks.forwarded(|_, dialer| raft.is_follower_silent(dialer.node, self.now));
            self.reset_forwarded_of(cell, clients, host)?;
        }
        Ok(())
    }

    /// Follows the leadership changes of the `stepped` cells, and moves the streams' frames to the trunks.
    pub(super) fn flush_streams(
        &mut self,
        stepped: CellSet,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        stepped.iter().try_for_each(|cell| self.update_path(cell, host))?;
        for _ in 0..NOTICES_PER_ITERATION {
            let Some(id) = self.forwarding.poll_due() else { break };
            self.advance_client(id, host)?;
        }
        self.fill_trunks(host);
        Ok(())
    }

    pub(super) fn update_path(
        &mut self,
        cell: CellId,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let Some(replica) = self.cells.get(cell) else { return Ok(()) };
        let election_min = election_timeout(&self.config.identity.timing);
        let previous = self.forwarding.update_path(cell, replica, &mut self.peers, election_min, self.now);
        if let Some(Path::Local(_)) = previous {
            // The last replies may spare the clients an unknown outcome.
            self.fill_trunks(host);
            self.reset_forwarded_of(cell, self.trunks.forwarded(|_, _| true), host)?;
        }
        Ok(())
    }

    pub(super) fn advance_client(
        &mut self,
        connection: ConnectionId,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        let Some((cell, correlation)) = self.forwarder().advance(connection, host) else { return Ok(()) };
        self.step(cell, Input::Request { connection, correlation, request: Request::OpenStream }, host)
    }

    /// Ends a forwarded client's stream. Its member keeps the connection.
    pub(super) fn reset_forwarded(
        &mut self,
        id: ConnectionId,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        self.trunks.unbind(id, Some(StreamMessage::Reset), &mut self.connections);
        self.close_connection(id, false, host)
    }

    pub(super) fn reset_forwarded_of(
        &mut self,
        cell: CellId,
        mut clients: Vec<ConnectionId>,
        host: &mut impl Host<Socket = S>,
    ) -> Result<(), ShardExit> {
        clients.retain(|id| self.connections.forwarded(*id).is_some_and(|(own, _)| own == cell));
        clients.into_iter().try_for_each(|id| self.reset_forwarded(id, host))
    }

    fn fill_trunks(&mut self, host: &mut impl Host<Socket = S>) {
        let mut served = Vec::new();
        self.trunks.fill(&mut self.connections, &mut served);
        for id in served {
            self.connections.on_stream_output_taken(id, host);
        }
    }

    pub(super) fn forwarder(&mut self) -> Forwarder<'_, S> {
        Forwarder {
            forwarding: &mut self.forwarding,
            trunks: &mut self.trunks,
            connections: &mut self.connections,
            metrics: &mut self.metrics,
            cells: self.cells.replicas(),
        }
    }
}
