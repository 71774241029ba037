//! Takes an attempt from its Hello, through `OpenStream`, to its adoption as the link's connection.

use lockstep_wire::frame::{Frame, FrameError};
use lockstep_wire::hello::HelloReply;
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::reply::{Event, LeaderView, Rejection, Reply};
use lockstep_wire::request::kind;
use lockstep_wire::{DecodeResult, Lineage, NodeId, Status};

use super::{Dialer, DialerEvent, Member, State, Stream, Target};
use crate::link::attempts::{Attempt, Stage};
use crate::link::handshake::{Stranger, describe_rejection};
use crate::link::history::Obstacle;
use crate::link::silence::Doubt;
use crate::outcome::{Action, ConnectionId, Failure};
use crate::time::Time;
use crate::view::NodeInfo;

const NOT_A_CLIENT_PORT: &str = "expected a Hello reply; this may not be a Lockstep node's client port";
const NO_LEADER: &str = "no known leader";
/// A cell that opens a stream within this time is not overloaded.
const PROMPT_MS: u64 = 300;

impl Dialer {
    pub(in crate::link) fn on_connected(&mut self, connection: ConnectionId) {
        let Some(attempt) = self.attempts.get_mut(connection).filter(|it| it.stage == Stage::Connecting)
        else {
            return;
        };
        attempt.token = self.handshake.token();
        attempt.stage = Stage::Greeting;
        let mut bytes = self.handshake.encode(attempt.token.as_ref());
        if self.target == Target::Leader {
            attempt.stream = self.handshake.open_stream(&mut bytes);
        }
        self.attempts.actions.push_back(Action::Send { connection, bytes });
    }

    /// Consumes an attempt's next frame. Returns whether there was one.
    pub(in crate::link) fn read(&mut self, connection: ConnectionId, bytes: &mut &[u8], now: Time) -> bool {
        let Some(attempt) = self.attempts.get_mut(connection) else { return false };
        let mut assembler = std::mem::take(&mut attempt.assembler);
        let is_greeted = attempt.is_greeted();
        match assembler.next(bytes, REPLY_FRAME_BYTES_MAX) {
            Ok(None) => {
                attempt.assembler = assembler;
                return false;
            }
            Ok(Some(frame))
                if is_greeted || [kind::HELLO | kind::REPLY, kind::EVENT].contains(&frame.header.kind) =>
            {
                if let Err(error) = self.on_frame(connection, &frame, now) {
                    self.on_undecodable(connection, &error, now);
                }
            }
            Err(error @ (FrameError::Version(_) | FrameError::Flags(_))) => {
                self.on_undecodable(connection, &error, now)
            }
            Ok(Some(_)) | Err(_) => self.on_attempt_failed(connection, NOT_A_CLIENT_PORT, now),
        }
        true
    }

    /// Asks a member that has accepted the connection whether it can serve the link now.
    pub(super) fn ask_again(&mut self, connection: ConnectionId, now: Time) {
        let Some(attempt) = self.attempts.get_mut(connection) else { return };
        attempt.stage = Stage::Asking;
        attempt.started_at = now;
        let mut bytes = Vec::new();
        if self.target == Target::Leader {
            attempt.stream = self.handshake.open_stream(&mut bytes);
        } else {
            bytes = self.handshake.encode(None);
        }
        self.attempts.actions.push_back(Action::Send { connection, bytes });
    }

    /// Ignores the frames that belong to an earlier stream.
    fn on_frame(&mut self, connection: ConnectionId, frame: &Frame<'_>, now: Time) -> DecodeResult<()> {
        let Some(attempt) = self.attempts.get_mut(connection) else { return Ok(()) };
        let head = frame.header;
        if head.kind == kind::EVENT {
            match Event::decode(frame)? {
                Event::Reset { stream } if stream == attempt.stream && attempt.is_greeted() => {
                    self.ask_again(connection, now);
                }
                Event::ShuttingDown => attempt.is_stopping = true,
                _ => {}
            }
        } else if head.kind == kind::HELLO | kind::REPLY {
            self.handshake.on_cell_named(head.cell);
            self.on_hello(connection, &HelloReply::decode(frame.body)?, now);
        } else if head.kind == kind::OPEN_STREAM | kind::REPLY && head.correlation == attempt.stream {
            match Reply::decode(frame)? {
                Reply::StreamOpened(leader) => self.on_stream_opened(connection, &leader, now),
                Reply::Rejected(rejection) => self.on_stream_rejected(connection, &rejection, now),
                _ => {}
            }
        }
        Ok(())
    }

    fn on_hello(&mut self, connection: ConnectionId, reply: &HelloReply<'_>, now: Time) {
        let Some(attempt) = self.attempts.get_mut(connection) else { return };
        attempt.node = reply.node;
        attempt.hosted = reply.hosted;
        if !attempt.is_greeted() {
            attempt.stage = Stage::Asking;
        }
        let address = attempt.address.clone();
        if let Err(reason) = self.check(&address, reply) {
            if self.target == Target::Pinned {
                self.events.extend(final_failure(reply).map(DialerEvent::Failed));
            }
            self.on_rejected(connection, reply.status, &reason, now);
            if reply.status == Status::NoData {
                self.history.record_obstacle(&address, Obstacle::NoData);
            }
            return;
        }
        let knows_leader = reply.leader != NodeId(0);
        match self.target {
            Target::Leader if knows_leader => {}
            Target::Leader => self.history.record_error(&address, NO_LEADER),
            Target::AnyMember if !knows_leader => self.on_refused(connection, NO_LEADER, true, now),
            Target::AnyMember | Target::Pinned => self.adopt(connection, reply.lineage, None, now),
        }
    }

    /// Learns from a reply. Fails with the reason unless a replica of the expected cell has accepted the
    /// Hello.
    fn check(&mut self, address: &str, reply: &HelloReply<'_>) -> Result<(), String> {
        let HelloReply { status, detail, .. } = *reply;
        match self.handshake.verify(reply) {
            Ok(()) => {
                self.history.on_own_node(address, &self.candidates.all());
                self.candidates.on_answer(address);
                self.pacing.set_election_timeout(reply.timing.election_ms_min);
                self.on_members(&reply.members);
            }
            Err(Stranger::Anonymous) => self.history.on_miss(address, None),
            Err(Stranger::Foreign(reason)) => {
                self.history.on_miss(address, Some((reply.cluster, reply.node)));
                if let Some(node) = self.handshake.foreign_node(address, reply) {
                    self.shared_book.on_foreign_node(node);
                }
                return Err(reason);
            }
        }
        match status {
            Status::Ok => Ok(()),
            Status::NotHosted => {
                self.candidates.on_redirect(address);
                Err(detail.to_owned())
            }
            _ => Err(describe_rejection(status, detail)),
        }
    }

    fn on_stream_opened(&mut self, connection: ConnectionId, leader: &LeaderView<'_>, now: Time) {
        let Some(&mut Attempt { node, stream: number, .. }) = self.attempts.get_mut(connection) else {
            return;
        };
        if let Err(reason) = self.handshake.verify_lineage(leader.lineage) {
            return self.abandon(connection, &reason, now);
        }
        if matches!(self.state, State::Approaching { .. }) && node != leader.node {
            return self.abandon(connection, "not the leader", now);
        }
        if self.state == State::Doubting(Doubt::LeaderCutOff) && leader.term == self.term {
            return self.settle(now);
        }
        let has_left_leader = matches!(self.state, State::Doubting(_)) && leader.term == self.term;
        self.term = leader.term;
        let stream = Stream { number, leader: leader.node, leader_address: leader.address.to_owned() };
        self.adopt(connection, leader.lineage, Some(stream), now);
        if has_left_leader && let State::Approaching { at } = &mut self.state {
            *at = now.plus_ms(self.pacing.stagger_ms_max());
        }
    }

    fn on_stream_rejected(&mut self, connection: ConnectionId, rejection: &Rejection<'_>, now: Time) {
        let Rejection { status, detail, leader_address, .. } = *rejection;
        let reason = describe_rejection(status, detail);
        match status {
            // The member has yet to learn of the next leader, and resets the stream when it does.
            Status::NotLeader | Status::ShuttingDown => self.on_refused(connection, &reason, false, now),
            Status::NoQuorum => self.on_refused(connection, &reason, true, now),
            _ => {
                self.candidates.hint = Some(leader_address.to_owned()).filter(|it| !it.is_empty());
                self.on_rejected(connection, status, &reason, now);
            }
        }
    }

    fn on_rejected(&mut self, connection: ConnectionId, status: Status, reason: &str, now: Time) {
        let is_home =
            self.attempts.get_mut(connection).is_some_and(|it| self.candidates.is_home(&it.address));
        self.abandon(connection, reason, now);
        if status == Status::NotHosted && is_home && self.is_searching() {
            self.on_home_redirected(now);
        }
        let is_dead = self.state == State::Doubting(Doubt::MemberSilent)
            && self.reserve().is_some_and(|it| it.start <= now);
        if status == Status::QuotaExceeded && is_dead {
            // The link's own connection may fill the quota. Another client could take its place, so this is
            // the last resort.
            self.fail_over(reason, now);
        } else if status == Status::QuotaExceeded && self.state == State::Doubting(Doubt::RenewalLate) {
            self.quota_refusal = Some(reason.to_owned());
        }
    }

    /// Keeps the connection of a member that has no leader, so that asking it again needs no handshake.
    fn on_refused(&mut self, connection: ConnectionId, reason: &str, may_be_cut_off: bool, now: Time) {
        let Some(attempt) = self.attempts.get_mut(connection) else { return };
        attempt.refusals = attempt.refusals.saturating_add(1);
        attempt.stage = Stage::Refused { retry_at: self.pacing.retry_time(attempt.refusals.max(2), now) };
        let is_news = may_be_cut_off && !std::mem::replace(&mut attempt.may_be_cut_off, true);
        let address = attempt.address.clone();
        self.history.record_error(&address, reason);
        if is_news && self.is_searching() && self.attempts.has_room(&address) {
            self.move_on_from(&address, now);
        }
    }

    fn adopt(&mut self, connection: ConnectionId, lineage: Lineage, stream: Option<Stream>, now: Time) {
        let Some(attempt) = self.attempts.take(connection) else { return };
        let Attempt { address, node, hosted, token, started_at, is_stopping, .. } = attempt;
        self.disconnect();
        let waited_ms = now.ms_since(started_at);
        self.pacing.on_admitted(waited_ms, now);
        self.record_latency(waited_ms);
        if waited_ms <= PROMPT_MS {
            self.budget.refill();
        }
        self.candidates.home = Some(address.clone());
        self.member = Some(Member { connection, address, node, lineage, hosted, token, stream });
        self.events.push_back(DialerEvent::Connected);
        if is_stopping && !self.attempts.list.is_empty() {
            self.state = State::Leaving;
            return;
        }
        self.settle(now);
        if is_stopping {
            self.on_shutting_down(now);
        }
    }
}

/// The failure of a pinned link, unless the node may accept a later Hello.
fn final_failure(reply: &HelloReply<'_>) -> Option<Failure> {
    let HelloReply { status, detail, cluster, node, cells, hosted, .. } = *reply;
    match status {
        Status::Ok | Status::NoQuorum | Status::NoData | Status::ShuttingDown => None,
        Status::NotHosted => {
            let members = reply.members.iter().map(|member| member.0.to_owned()).collect();
            Some(Failure::NotHosted(Box::new(NodeInfo { cluster, node, cells, hosted, members })))
        }
        _ => Some(Failure::Rejected { status, detail: detail.to_owned() }),
    }
}
