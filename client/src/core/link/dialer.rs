//! Finds a connection for a link, and a better one when its member goes silent (`docs/design/client.md`).
//!
//! Slow is not dead. Only evidence of a better target, or a generous limit, ends an attempt or a connection. Silence
//! adds attempts, at growing intervals, and the first to reach a suitable member wins.

use std::collections::VecDeque;

use lockstep_wire::hello::{Endpoint, HelloReply, LEADER_WAIT_MS_MAX};
use lockstep_wire::limit::{REPLY_FRAME_BYTES_MAX, TTL_MS_MAX};
use lockstep_wire::policy::BearerToken;
use lockstep_wire::request::kind;
use lockstep_wire::rng::Rng;
use lockstep_wire::{CellSet, Lineage, NodeId, Rows, Status, mutant};

use super::address_book::AddressBook;
use super::attempts::{Attempt, OpenAttempts, Stage};
use super::candidates::Candidates;
use super::handshake::{Handshake, Stranger, describe_rejection};
use super::history::History;
use super::known_cell::{KnownCell, Succession};
use super::pacing::Pacing;
use crate::core::config::ClientConfig;
use crate::core::outcome::{Action, ConnectionId, Failure};
use crate::core::time::Time;
use crate::core::view::NodeInfo;

const NOT_A_CLIENT_PORT: &str = "expected a Hello reply; this may not be a Lockstep node's client port";
const SUCCEEDED: &str = "stopped responding, and another member leads";

/// The member that a link connects to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The cell's leader.
    Leader,
    /// Any member that knows a leader.
    AnyMember,
    /// A configured endpoint, whatever its role.
    Pinned,
}

impl Target {
    pub(super) fn accepts(self, reply: &HelloReply<'_>) -> bool {
        match self {
            Target::Leader => reply.leader == reply.node,
            Target::AnyMember => reply.leader != NodeId(0),
            Target::Pinned => true,
        }
    }
}

/// The member whose connection carries the link's requests.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) connection: ConnectionId,
    pub(super) address: String,
    /// A leader's own name for itself, which may differ from the address that was dialed.
    advertised: String,
    node: NodeId,
    lineage: Lineage,
    pub(super) hosted: CellSet,
    pub(super) token: Option<BearerToken>,
}

/// See [`LinkEvent`](super::LinkEvent).
#[derive(Debug)]
pub(super) enum DialerEvent {
    Connected,
    Disconnected,
    Retrying(u32),
    Failed(Failure),
}

#[derive(Debug)]
pub(super) struct Dialer {
    pub(super) target: Target,
    pub(super) handshake: Handshake,
    pub(super) pacing: Pacing,
    pub(super) member: Option<Member>,
    pub(super) events: VecDeque<DialerEvent>,
    candidates: Candidates,
    history: History,
    attempts: OpenAttempts,
    /// `None` while the connected member responds.
    next_dial: Option<Dial>,
}

/// The next attempt.
#[derive(Clone, Copy, Debug)]
struct Dial {
    at: Time,
    cause: Cause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// The link has a new address to try.
    Search,
    /// The connection broke. If the same happened to many clients, the member needs time to admit them all.
    Reconnect,
    /// The open attempts have had no success since this time.
    Overdue(Time),
}

impl Dialer {
    pub(super) fn new(config: &ClientConfig, known: &KnownCell, target: Target, id_base: u64) -> Dialer {
        let mut rng = Rng::new(config.seed ^ id_base);
        let book = if target == Target::Pinned { AddressBook::default() } else { config.book.clone() };
        Dialer {
            target,
            handshake: Handshake::new(config, known),
            candidates: Candidates::new(config, book, &mut rng),
            pacing: Pacing::new(rng, config.silence_timeout_ms.max(1)),
            member: None,
            events: VecDeque::new(),
            history: History::default(),
            attempts: OpenAttempts::new(id_base),
            next_dial: Some(Dial { at: Time(0), cause: Cause::Search }),
        }
    }

    /// Starts the attempts and probes that are due. If no connection is needed, the open attempts only run to their
    /// end, so that a call that has timed out can be repeated without queueing again.
    pub(super) fn on_tick(&mut self, is_needed: bool, now: Time) {
        while let Some(attempt) = self.attempts.list.iter().find(|it| time_limit(it) <= now) {
            self.on_attempt_failed(attempt.connection, "handshake timed out", now);
        }
        if !is_needed {
            self.attempts.close_if(Attempt::is_idle);
            if let Some(dial) = self.next_dial.as_mut().filter(|_| self.attempts.list.is_empty()) {
                // Much may change before the next call.
                dial.at = dial.at.min(now.plus_ms(self.pacing.stagger_ms(0)));
                dial.cause = Cause::Search;
            }
            return;
        }
        let is_due = |it: &&Attempt| matches!(it.stage, Stage::Idle(at) if at <= now);
        while let Some(follower) = self.attempts.list.iter().find(is_due) {
            self.ask(follower.connection, now);
            // The follower may have failed too.
            if let Some(dial) = &mut self.next_dial {
                dial.at = dial.at.min(now.plus_ms(self.pacing.stagger_ms(0)));
            }
        }
        if let Some(dial) = self.next_dial.filter(|dial| dial.at <= now) {
            self.dial(dial.cause, now);
        }
    }

    pub(super) fn deadline(&self, is_needed: bool) -> Option<Time> {
        let attempts = self.attempts.list.iter().map(|attempt| match attempt.stage {
            Stage::Idle(at) => at,
            Stage::Connecting | Stage::Asked(_) => time_limit(attempt),
        });
        attempts.chain(self.next_dial.filter(|_| is_needed).map(|dial| dial.at)).min()
    }

    pub(super) fn poll_action(&mut self) -> Option<Action> {
        self.attempts.actions.pop_front()
    }

    /// When to [start probing](Dialer::start_probing), if the member has been silent `since` then.
    pub(super) fn probe_time(&self, since: Time) -> Option<Time> {
        mutant!(LinkNeverProbes, { return None });
        (self.target != Target::Pinned && self.next_dial.is_none()).then(|| self.pacing.probe_time(since))
    }

    /// Asks other members whether the connected one has been succeeded.
    pub(super) fn start_probing(&mut self, now: Time) {
        self.pacing.pause(now);
        self.dial(Cause::Search, now);
    }

    /// Closes all attempts, because the connected member has responded.
    pub(super) fn stop_probing(&mut self) {
        self.next_dial = None;
        self.attempts.close_if(|_| true);
    }

    /// Opens another connection to the connected member. It replaces the current one if it is answered first.
    pub(super) fn redial(&mut self, now: Time) {
        if let Some(member) = &self.member {
            self.attempts.open(member.address.clone(), now);
        }
    }

    pub(super) fn cancel_redial(&mut self) {
        if let Some(member) = &self.member {
            self.attempts.close_if(|it| it.address == member.address);
        }
    }

    /// Leaves the connected member if another link has found it to be outdated.
    pub(super) fn follow_other_links(&mut self, now: Time) {
        let Some(member) = &self.member else { return };
        if self.handshake.known.advance_lineage(member.lineage).is_err() {
            self.fail_over("another connection has reached the cell in a higher epoch", "", now);
        } else if self.target != Target::Pinned
            && let Some(leader) = self.handshake.known.successor_of(member.node, self.handshake.term)
        {
            self.fail_over(SUCCEEDED, &leader, now);
        }
    }

    /// Leaves the connected member for another. `hint` is the leader's address, or empty.
    pub(super) fn fail_over(&mut self, reason: &str, hint: &str, now: Time) {
        let Some(member) = self.leave(reason, now) else { return };
        self.candidates.on_failure(&member.address);
        if self.target == Target::Leader && !hint.is_empty() && hint != member.address {
            self.prefer(hint);
        }
        self.next_dial = Some(Dial { at: self.back_off(now), cause: Cause::Search });
    }

    /// Closes all connections without recording a failure.
    pub(super) fn close(&mut self) {
        self.attempts.close_if(|_| true);
        self.disconnect();
        let backoff = self.next_dial.filter(|dial| dial.cause == Cause::Search);
        self.next_dial = backoff.or(Some(Dial { at: Time(0), cause: Cause::Search }));
    }

    pub(super) fn on_progress(&mut self) {
        self.pacing.retries = 0;
        self.candidates.reset();
        self.history.clear_errors();
    }

    pub(super) fn on_members(&self, members: &Rows<'_, Endpoint<'_>>) {
        if self.target != Target::Pinned {
            self.candidates.set_members(members.iter().map(|member| member.0.to_owned()).collect());
        }
    }

    pub(super) fn record_error(&mut self, reason: &str) {
        if let Some(member) = &self.member {
            self.history.record_error(&member.address, reason);
        }
    }

    pub(super) fn last_error(&self) -> String {
        let attempts = self.attempts.list.iter().map(|it| (it.address.as_str(), it.state()));
        self.history.describe(self.member.iter().map(|it| (it.address.as_str(), "no reply")).chain(attempts))
    }

    pub(super) fn is_current(&self, connection: ConnectionId) -> bool {
        self.member.as_ref().is_some_and(|member| member.connection == connection)
    }

    pub(super) fn on_connected(&mut self, connection: ConnectionId, now: Time) {
        if let Some(attempt) = self.attempts.get_mut(connection).filter(|it| it.stage == Stage::Connecting) {
            attempt.token = self.handshake.token();
            self.ask(connection, now);
        }
    }

    pub(super) fn on_disconnected(&mut self, connection: ConnectionId, reason: &str, now: Time) {
        self.attempts.cancel_sends(connection);
        if !self.is_current(connection) {
            self.on_attempt_failed(connection, reason, now);
        } else if self.pacing.retries > 0 {
            self.fail_over(reason, "", now);
        } else if let Some(member) = self.leave(reason, now) {
            // If the process has exited, it refuses at once. Otherwise it probably still leads.
            self.candidates.preferred = Some(member.address);
            self.next_dial = Some(Dial { at: self.back_off(now), cause: Cause::Reconnect });
        }
    }

    pub(super) fn on_tls_failed(&mut self, connection: ConnectionId, reason: &str, now: Time) {
        if self.target == Target::Pinned
            && self.member.is_none()
            && self.attempts.get_mut(connection).is_some()
        {
            let failure = Failure::Rejected { status: Status::Denied, detail: reason.to_owned() };
            self.events.push_back(DialerEvent::Failed(failure));
        }
        self.on_disconnected(connection, reason, now);
    }

    /// Consumes an attempt's next frame. Returns whether there was one.
    pub(super) fn read(&mut self, connection: ConnectionId, bytes: &mut &[u8], now: Time) -> bool {
        let Some(attempt) = self.attempts.get_mut(connection) else { return false };
        let mut assembler = std::mem::take(&mut attempt.assembler);
        match assembler.next(bytes, REPLY_FRAME_BYTES_MAX) {
            Ok(None) => {
                attempt.assembler = assembler;
                return false;
            }
            // The next Hello reply has the same news.
            Ok(Some(frame)) if frame.header.kind == kind::EVENT => {}
            Ok(Some(frame)) if frame.header.kind == kind::HELLO | kind::REPLY => {
                match HelloReply::decode(frame.body) {
                    Ok(reply) => self.on_hello(connection, &reply, now),
                    Err(error) => self.on_attempt_failed(connection, &error.to_string(), now),
                }
            }
            Ok(Some(_)) | Err(_) => self.on_attempt_failed(connection, NOT_A_CLIENT_PORT, now),
        }
        true
    }

    fn dial(&mut self, cause: Cause, now: Time) {
        let since = if let Cause::Overdue(since) = cause { since } else { now };
        if matches!(cause, Cause::Overdue(_)) {
            self.on_overdue(now);
        }
        let address = self.next_address(now);
        let delay_ms = match &address {
            _ if cause == Cause::Reconnect => self.pacing.silence_ms,
            // It is asked only for directions, so the members must not wait long for their next turn.
            Some(address) if self.candidates.is_other_node(address) => self.pacing.stagger_ms(0),
            Some(_) => self.pacing.stagger_ms(now.ms_since(since)),
            None => self.pacing.stagger_ms(0),
        };
        self.next_dial = Some(Dial { at: now.plus_ms(delay_ms), cause: Cause::Overdue(since) });
        if let Some(address) = address {
            self.attempts.open(address, now);
        }
    }

    /// An attempt's path can fail silently too. An address therefore gets a second attempt if a follower vouches for
    /// it, or if there is no other.
    fn next_address(&mut self, now: Time) -> Option<String> {
        if let Some(leader) = self.lone_attempt_on_leader()
            && now.ms_since(leader.started_at) >= self.pacing.stagger_ms_max()
            && self.attempts.list.iter().any(Attempt::is_idle)
        {
            return Some(leader.address.clone());
        }
        let may_repeat = self.member.is_none()
            && now.ms_since(self.attempts.last_started_at) >= self.pacing.stagger_ms_max();
        let oldest = self.attempts.list.iter().find(|it| may_repeat && !it.is_idle());
        let next = self.candidates.select(&self.attempts.addresses(), &addresses_of(self.member.as_ref()));
        next.or_else(|| oldest.map(|it| it.address.clone()))
    }

    fn lone_attempt_on_leader(&self) -> Option<&Attempt> {
        let leader = self.candidates.preferred.as_ref().filter(|it| self.attempts.count_to(it) == 1)?;
        self.attempts.list.iter().find(|it| it.address == *leader)
    }

    fn ask(&mut self, connection: ConnectionId, now: Time) {
        let Some(attempt) = self.attempts.get_mut(connection) else { return };
        let awaits_leader = match self.target {
            Target::Leader => true,
            Target::AnyMember => self.member.is_some(),
            Target::Pinned => false,
        };
        let token = attempt.token.as_ref().filter(|_| attempt.stage == Stage::Connecting);
        let bytes = self.handshake.encode(token, awaits_leader);
        attempt.stage = Stage::Asked(now);
        self.attempts.actions.push_back(Action::Send { connection, bytes });
    }

    fn on_overdue(&mut self, now: Time) {
        mutant!(SlowLeaderAvoided, {
            let leader = self.candidates.preferred.take();
            self.attempts.close_if(|it| Some(&it.address) == leader.as_ref());
        });
        for attempt in self.attempts.list.iter().filter(|it| !it.is_idle()) {
            self.candidates.on_silence(&attempt.address);
            self.history.record_error(&attempt.address, attempt.state());
            self.history.on_miss(&attempt.address, None);
        }
        self.back_off(now);
        self.detect_replacement();
    }

    fn on_hello(&mut self, connection: ConnectionId, reply: &HelloReply<'_>, now: Time) {
        let Some(attempt) = self.attempts.take(connection) else { return };
        if self.member.as_ref().is_some_and(|member| member.address == attempt.address) {
            self.leave("no reply, although a new connection got one", now);
        }
        if let Err(reason) = self.check(&attempt.address, reply) {
            if self.target == Target::Pinned {
                self.events.extend(final_failure(reply).map(DialerEvent::Failed));
            }
            return self.abandon(&attempt, &reason, now);
        }
        let is_new_leader = reply.leader != NodeId(0) && reply.term > self.handshake.term;
        mutant!(ProbeIgnoresTerm, { self.fail_over(SUCCEEDED, reply.leader_address, now) });
        if is_new_leader {
            self.on_new_leader(reply, now);
        }
        if self.member.is_none() && self.target.accepts(reply) {
            self.adopt(attempt, reply, now);
        } else {
            self.on_follower(attempt, reply, is_new_leader, now);
        }
    }

    /// Learns from a reply. Fails with the reason unless a replica of the expected cell has accepted the Hello.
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
                return Err(reason);
            }
        }
        match status {
            Status::Ok => Ok(()),
            Status::NotHosted => Err(detail.to_owned()),
            _ => Err(describe_rejection(status, detail)),
        }
    }

    /// Only a later term makes a link leave a silent member, so a slow leader loses no client.
    fn on_new_leader(&mut self, reply: &HelloReply<'_>, now: Time) {
        self.handshake.term = reply.term;
        self.pacing.reset_pause(0, now);
        if let Some(member) = self.member.as_ref().filter(|member| member.node != reply.leader) {
            self.handshake.known.record_succession(Succession {
                silent: member.node,
                term: reply.term,
                leader_address: reply.leader_address.to_owned(),
            });
            self.candidates.on_failure(&member.address);
            self.leave(SUCCEEDED, now);
        }
    }

    fn adopt(&mut self, attempt: Attempt, reply: &HelloReply<'_>, now: Time) {
        let Attempt { connection, address, token, started_at, .. } = attempt;
        let HelloReply { node, lineage, hosted, .. } = *reply;
        let advertised = if reply.leader == node { reply.leader_address } else { &address }.to_owned();
        self.stop_probing();
        self.handshake.term = reply.term;
        self.candidates.preferred = None;
        self.history.leader.clone_from(&address);
        // A member that was slow to admit the link is still busy with other clients.
        self.pacing.reset_pause(now.ms_since(started_at), now);
        self.member = Some(Member { connection, address, advertised, node, lineage, hosted, token });
        self.events.push_back(DialerEvent::Connected);
    }

    /// Handles a member that cannot serve the link. Its connection stays open if it knows or expects a leader.
    fn on_follower(&mut self, attempt: Attempt, reply: &HelloReply<'_>, is_new_leader: bool, now: Time) {
        let reason = if reply.leader == NodeId(0) { "no known leader" } else { "not the leader" };
        // A hint may lead to another hint only for a later term, which rules out loops.
        let was_hinted = self.candidates.preferred.as_ref() == Some(&attempt.address);
        let is_credible = is_new_leader || (!was_hinted && reply.term >= self.handshake.term);
        let hint = reply.leader_address;
        let follows_hint = is_credible
            && self.member.is_none()
            && self.target == Target::Leader
            && !hint.is_empty()
            && hint != attempt.address;
        let knows_leader =
            is_credible && reply.leader != NodeId(0) && (follows_hint || self.member.is_some());
        // A member delays its reply while it expects an election to succeed. One that is cut off replies at once.
        let expects_leader =
            matches!(attempt.stage, Stage::Asked(at) if now.ms_since(at) >= LEADER_WAIT_MS_MAX / 2);
        if !(follows_hint || knows_leader || expects_leader) {
            return self.abandon(&attempt, reason, now);
        }
        self.history.record_error(&attempt.address, reason);
        self.candidates.on_failure(&attempt.address);
        if follows_hint {
            self.prefer(hint);
        }
        let wanted = self.member.as_ref().map(|it| &it.address).or(self.candidates.preferred.as_ref());
        self.attempts.close_if(|it| Some(&it.address) != wanted && (it.is_follower || knows_leader));
        if follows_hint && self.attempts.count_to(hint) == 0 {
            self.next_dial = Some(Dial { at: now, cause: Cause::Search });
        } else if knows_leader {
            // The leader gets its second attempt early enough to save a session. Any other attempt can wait longer.
            let (since, delay_ms) = match self.lone_attempt_on_leader() {
                Some(leader) => (leader.started_at, self.pacing.stagger_ms_max()),
                None => (self.attempts.last_started_at, self.pacing.stagger_ms_max().saturating_mul(2)),
            };
            let at = since.plus_ms(delay_ms);
            self.next_dial = Some(Dial { at, cause: Cause::Overdue(since) });
        }
        let probe_at = if knows_leader { self.pacing.pause(now) } else { self.back_off(now) };
        self.attempts.list.push(Attempt { stage: Stage::Idle(probe_at), is_follower: true, ..attempt });
    }

    fn prefer(&mut self, leader: &str) {
        leader.clone_into(&mut self.history.leader);
        self.candidates.preferred = Some(leader.to_owned());
        if let Some(attempt) = self.attempts.list.iter_mut().find(|it| it.address == leader && it.is_idle()) {
            attempt.stage = Stage::Idle(Time(0));
        }
    }

    fn on_attempt_failed(&mut self, connection: ConnectionId, reason: &str, now: Time) {
        if let Some(attempt) = self.attempts.take(connection) {
            self.history.on_miss(&attempt.address, None);
            self.abandon(&attempt, reason, now);
        }
    }

    /// Closes an attempt that has been taken from the list, and moves on to the next candidate.
    fn abandon(&mut self, attempt: &Attempt, reason: &str, now: Time) {
        self.attempts.actions.push_back(Action::Disconnect { connection: attempt.connection });
        self.history.record_error(&attempt.address, reason);
        if self.attempts.count_to(&attempt.address) > 0 {
            // A full node evicts a client's second attempt first.
            return;
        }
        if self.candidates.on_failure(&attempt.address) {
            // The follower that named this leader may be cut off.
            self.attempts.close_if(|it| it.is_follower);
        }
        let connected = addresses_of(self.member.as_ref());
        let needs_backoff = self.candidates.needs_backoff(&self.attempts.addresses(), &connected);
        let at = if needs_backoff { self.back_off(now) } else { now };
        self.next_dial = Some(Dial { at, cause: Cause::Search });
        self.detect_replacement();
    }

    fn back_off(&mut self, now: Time) -> Time {
        let at = self.pacing.back_off(now);
        if self.member.is_none() {
            self.events.push_back(DialerEvent::Retrying(self.pacing.retries));
        }
        at
    }

    fn detect_replacement(&mut self) {
        // A member that is still connected is silent, or the link would not be dialing.
        for address in addresses_of(self.member.as_ref()) {
            self.history.on_miss(address, None);
        }
        if let Some(found) = self.history.take_replacement(&self.candidates.members(), &self.candidates.all())
        {
            self.pacing.retries = 0;
            self.disconnect();
            let failure = Failure::ClusterChanged { expected: self.handshake.cluster, found };
            self.events.push_back(DialerEvent::Failed(failure));
        }
    }

    fn leave(&mut self, reason: &str, now: Time) -> Option<Member> {
        self.record_error(reason);
        let member = self.disconnect()?;
        self.pacing.reset_pause(0, now);
        self.next_dial.get_or_insert(Dial { at: now, cause: Cause::Search });
        Some(member)
    }

    fn disconnect(&mut self) -> Option<Member> {
        let member = self.member.take()?;
        self.attempts.actions.push_back(Action::Disconnect { connection: member.connection });
        self.events.push_back(DialerEvent::Disconnected);
        Some(member)
    }
}

/// When an attempt is given up. Until then, its answer may still save a session.
fn time_limit(attempt: &Attempt) -> Time {
    mutant!(FixedAttemptTimeout, { return attempt.started_at.plus_ms(1_000) });
    attempt.started_at.plus_ms(TTL_MS_MAX.into())
}

fn addresses_of(member: Option<&Member>) -> Vec<&str> {
    member.map_or_else(Vec::new, |member| vec![member.address.as_str(), member.advertised.as_str()])
}

/// The failure of a pinned link, unless the node may accept a later Hello.
fn final_failure(reply: &HelloReply<'_>) -> Option<Failure> {
    let HelloReply { status, detail, cluster, node, cells, hosted, .. } = *reply;
    match status {
        Status::Ok | Status::NoQuorum => None,
        Status::NotHosted => {
            let members = reply.members.iter().map(|member| member.0.to_owned()).collect();
            Some(Failure::NotHosted(Box::new(NodeInfo { cluster, node, cells, hosted, members })))
        }
        _ => Some(Failure::Rejected { status, detail: detail.to_owned() }),
    }
}
