//! Finds a connection for a link, and a better one when its member fails it.
//!
//! An *attempt* is a connection that cannot carry requests yet. The first attempt that completes its
//! handshake becomes the link's [`Member`]. A silent node may only be overloaded, so its attempt stays open
//! while others are added at growing intervals. The *home* is the address that served the link last. A
//! [`Budget`] limits the additional attempts, except in the *reserve*, shortly before a lease would end.
//!
//! This file decides when and where to dial. [`replies`] takes an attempt from its Hello to its adoption.
//! Neither does I/O. The link:
//!
//! - Calls [`Dialer::on_tick`] at [`Dialer::deadline`], and when it needs a connection.
//! - Reports socket events with [`Dialer::on_connected`] and [`Dialer::on_disconnected`], and passes the
//!   input of attempts to [`Dialer::read`]. It reads the member's connection itself.
//! - Reports on the member with [`Dialer::doubt`], [`Dialer::trust`], [`Dialer::on_reset`],
//!   [`Dialer::on_shutting_down`] and [`Dialer::fail_over`].
//! - Then handles [`Dialer::events`], and passes on the actions of [`Dialer::poll_action`].
//!
//! Invariants:
//! - There is no member in the states `Idle` and `Searching`, and no attempt in `Idle` and `Settled`.
//! - A connection is the member's or an attempt's, never both.
//! - With [`Target::Leader`], the member has an open stream.

mod replies;

use std::collections::VecDeque;
use std::fmt::Display;
use std::ops::Range;

use lockstep_wire::hello::Endpoint;
use lockstep_wire::limit::TTL_MS_MAX;
use lockstep_wire::policy::BearerToken;
use lockstep_wire::rng::Rng;
use lockstep_wire::{CellSet, Correlation, Lineage, NodeId, Rows, Status, Term, mutant};

use super::address_book::AddressBook;
use super::attempts::{Attempt, OpenAttempts, Stage};
use super::budget::Budget;
use super::candidates::Candidates;
use super::handshake::Handshake;
use super::history::{History, Obstacle, describe_undecodable};
use super::known_cell::KnownCell;
use super::pacing::Pacing;
use super::silence::Doubt;
use crate::config::ClientConfig;
use crate::outcome::{Action, ConnectionId, Failure};
use crate::time::Time;

/// The interval between the attempts on a preferred leader that cannot be reached.
const APPROACH_RETRY_MS: u64 = 10_000;
/// A failed home that is one of several members starts this far into its backoff, because the others should
/// serve.
const MEMBER_RETRIES_SKIPPED: u32 = 6;
/// The same for a home that may be a balancer, whose next attempt may reach another member.
const BALANCER_RETRIES_SKIPPED: u32 = 1;
/// The other members that a link tries during its reserve.
const RESERVE_ATTEMPTS: u64 = 4;
/// A balancer in front of several members gets this many times as many attempts.
const BALANCER_RATE_FACTOR: u64 = 2;
/// The attempts to leave a stopping member are this many times as far apart.
const LEAVING_STAGGER_FACTOR: u64 = 2;
/// A postponed ping waits for this multiple of the expected latency.
const PING_LATENCY_FACTOR: u64 = 2;
/// A link without a known deadline assumes a TTL of this many silence timeouts.
const SILENCES_PER_TTL: u64 = 4;
/// The assumed TTL divided by the length of the reserve.
const RESERVES_PER_TTL: u64 = 3;

/// The node that answers a link's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The cell's leader, through any member.
    Leader,
    /// Any member that knows a leader.
    AnyMember,
    /// A configured endpoint, whatever its role.
    Pinned,
}

/// The member whose connection carries the link's requests.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) connection: ConnectionId,
    pub(super) address: String,
    node: NodeId,
    lineage: Lineage,
    pub(super) hosted: CellSet,
    pub(super) token: Option<BearerToken>,
    /// Set for [`Target::Leader`].
    pub(super) stream: Option<Stream>,
}

/// An open stream to the leader.
#[derive(Debug)]
pub(super) struct Stream {
    pub(super) number: Correlation,
    leader: NodeId,
    leader_address: String,
}

impl Member {
    /// The leader's advertised address, if the member forwards to another node.
    pub(super) fn remote_leader(&self) -> Option<&str> {
        self.stream.as_ref().filter(|it| it.leader != self.node).map(|it| it.leader_address.as_str())
    }
}

/// See [`LinkEvent`](super::LinkEvent).
#[derive(Debug)]
pub(super) enum DialerEvent {
    Connected,
    Disconnected,
    Retrying(u32),
    Failed(Failure),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// There is no member, and none is needed. A search starts no sooner than this.
    Idle { not_before: Time },
    /// There is no member.
    Searching,
    /// The member serves the link.
    Settled,
    /// The member forwards, and the link prefers the leader. It dials there at this time.
    Approaching { at: Time },
    /// The member has failed a ping. The search ends if it recovers.
    Doubting(Doubt),
    /// The member is stopping. The search ends only with another connection.
    Leaving,
}

/// The timers of a search. The link's *home*, which is the address that served it last, has its own. It may
/// be a load balancer or the only reachable node, so unreachable addresses must not delay it.
#[derive(Clone, Copy, Debug, Default)]
struct Search {
    /// Since when the open attempts have had no answer.
    since: Time,
    home_at: Time,
    home_retries: u32,
    others_at: Time,
    /// `others_at` is when the open attempts become overdue, rather than the end of a backoff.
    is_waiting: bool,
    /// Since when the link has waited for the leader, if it had a connection when the search began.
    unanswered_since: Option<Time>,
}

#[derive(Debug)]
pub(super) struct Dialer {
    pub(super) target: Target,
    pub(super) handshake: Handshake,
    pub(super) pacing: Pacing,
    pub(super) budget: Budget,
    /// The current deadline has caused a search.
    is_reserve_used: bool,
    pub(super) member: Option<Member>,
    pub(super) events: VecDeque<DialerEvent>,
    /// Whether the cell had several members when the link last heard of them.
    pub(super) has_other_members: bool,
    /// Why a full quota has refused an attempt while a renewal is late. The link takes it after
    /// [`Dialer::read`], because only a ping can show whether its own connection should make room.
    pub(super) quota_refusal: Option<String>,
    prefers_leader: bool,
    /// The term of the latest stream.
    term: Term,
    state: State,
    search: Search,
    candidates: Candidates,
    /// The book that the driver reads. A pinned link finds its candidates in a private one.
    shared_book: AddressBook,
    history: History,
    attempts: OpenAttempts,
}

impl Dialer {
    pub(super) fn new(config: &ClientConfig, known: &KnownCell, target: Target, id_base: u64) -> Dialer {
        let mut rng = Rng::new(config.seed ^ id_base);
        let book = if target == Target::Pinned { AddressBook::default() } else { config.book.clone() };
        Dialer {
            target,
            handshake: Handshake::new(config, known),
            candidates: Candidates::new(config, book, &mut rng),
            shared_book: config.book.clone(),
            budget: Budget::new(&mut rng),
            is_reserve_used: false,
            pacing: Pacing::new(rng, config.silence_timeout_ms.max(1)),
            member: None,
            events: VecDeque::new(),
            has_other_members: false,
            quota_refusal: None,
            prefers_leader: config.prefer_leader,
            term: Term(0),
            state: State::Idle { not_before: Time(0) },
            search: Search::default(),
            history: History::default(),
            attempts: OpenAttempts::new(id_base),
        }
    }

    /// Starts the attempts that are due. If no connection is needed, the open attempts only run to their end,
    /// so that a call that has timed out can be repeated without queueing again.
    pub(super) fn on_tick(&mut self, is_needed: bool, now: Time) {
        self.assert_invariants();
        while let Some(attempt) = self.attempts.list.iter().find(|it| time_limit(it) <= now) {
            self.on_attempt_failed(attempt.connection, "handshake timed out", now);
        }
        if !is_needed && !self.improves_connection() {
            if self.state == State::Leaving
                || (self.state == State::Searching && self.attempts.list.is_empty())
            {
                self.close();
            }
            return;
        }
        let is_due = |it: &&Attempt| it.retry_time().is_some_and(|at| at <= now);
        while let Some(attempt) = self.attempts.list.iter().find(is_due) {
            self.ask_again(attempt.connection, now);
        }
        if self.renewal_late_time().is_some_and(|at| at <= now) {
            self.is_reserve_used = true;
            self.doubt(Doubt::RenewalLate, now, now);
        }
        match self.state {
            State::Idle { not_before } if not_before <= now => self.wake(now),
            State::Approaching { at } if at <= now => self.dial_leader(now),
            _ => {}
        }
        if self.is_searching() && self.within_budget(self.search.home_at) <= now {
            self.dial_home(now);
        }
        if self.is_searching() && self.within_budget(self.search.others_at) <= now {
            self.dial_other(now);
        }
    }

    pub(super) fn deadline(&self, is_needed: bool) -> Option<Time> {
        let dial = match self.state {
            State::Settled => return self.renewal_late_time(),
            State::Idle { not_before: at } | State::Approaching { at } => at,
            State::Searching | State::Doubting(_) | State::Leaving => {
                self.within_budget(self.search.home_at.min(self.search.others_at))
            }
        };
        let retries = self.attempts.list.iter().filter_map(Attempt::retry_time);
        retries
            .chain([dial])
            .chain(self.renewal_late_time())
            .filter(|_| is_needed || self.improves_connection())
            .chain(self.attempts.list.iter().map(time_limit))
            .min()
    }

    pub(super) fn poll_action(&mut self) -> Option<Action> {
        self.attempts.actions.pop_front()
    }

    pub(super) fn is_searching(&self) -> bool {
        matches!(self.state, State::Searching | State::Doubting(_) | State::Leaving)
    }

    /// Looks for a better connection, because the member or its leader has failed a ping.
    pub(super) fn doubt(&mut self, doubt: Doubt, unanswered_since: Time, now: Time) {
        self.search_elsewhere(State::Doubting(doubt), now);
        self.search.unanswered_since = Some(unanswered_since);
    }

    /// Ends the doubt, because the member has responded.
    pub(super) fn trust(&mut self, now: Time) {
        if matches!(self.state, State::Doubting(doubt) if doubt != Doubt::RenewalLate) {
            self.settle(now);
        }
    }

    /// Records how long a reply was awaited. Only keep-alives refresh that often enough, so other links
    /// ignore it.
    pub(super) fn record_latency(&mut self, ms: u64) {
        self.pacing.latency_ms = if self.budget.deadline.is_some() { ms } else { 0 };
    }

    /// The earliest time to ping about a request that is sent `now`.
    ///
    /// A ping with every keep-alive would double the load of an overloaded cell, and so keep it overloaded.
    /// A link can afford to wait for a slow reply if its reserve starts a search even without a ping.
    pub(super) fn first_ping_time(&self, now: Time) -> Time {
        if self.renewal_late_time().is_none() && self.state != State::Doubting(Doubt::RenewalLate) {
            return now;
        }
        let expected_ms = self.pacing.latency_ms.min(self.pacing.silence_ms);
        now.plus_ms(PING_LATENCY_FACTOR * expected_ms)
    }

    pub(super) fn set_local_deadline(&mut self, deadline: Option<Time>, now: Time) {
        if std::mem::replace(&mut self.budget.deadline, deadline) == deadline {
            return;
        }
        // The deadlines of many sessions can be close together.
        self.is_reserve_used &= self.budget.reserve().is_some_and(|reserve| reserve.contains(&now));
        if self.state == State::Doubting(Doubt::RenewalLate) && !self.is_reserve_used {
            self.settle(now);
        }
    }

    /// Moves to another member, and uses the connected one until then.
    pub(super) fn on_shutting_down(&mut self, now: Time) {
        if self.target == Target::Pinned || self.state == State::Leaving {
            return;
        }
        self.record_error("shutting down");
        self.search_elsewhere(State::Leaving, now);
        if self.candidates.may_home_be_balancer() {
            self.wait_for_attempts(self.pacing.stagger_ms(0), now);
        }
    }

    /// Opens another stream on the member's connection, which competes as an attempt until the leader has
    /// answered.
    pub(super) fn on_reset(&mut self, unanswered_since: Time, now: Time) {
        let Some(Member { connection, address, node, hosted, token, .. }) = self.member.take() else {
            return;
        };
        self.events.push_back(DialerEvent::Disconnected);
        let is_stopping = self.state == State::Leaving;
        if !self.is_searching() {
            // The member reports an election that takes too long. It may be deaf, though, so the wait does
            // not restart.
            let at =
                self.within_reserve(unanswered_since.plus_ms(self.pacing.silence_ms), RESERVE_ATTEMPTS, now);
            mutant!(DeafMemberAwaited, at = now.plus_ms(3 * self.pacing.silence_ms));
            self.search_elsewhere(State::Searching, at);
            self.search.is_waiting = true;
            self.search.unanswered_since = Some(unanswered_since);
        }
        self.state = State::Searching;
        let attempt = Attempt { node, hosted, token, is_stopping, ..Attempt::new(connection, address, now) };
        self.attempts.list.insert(0, attempt);
        self.ask_again(connection, now);
    }

    /// Leaves the connected member if another link has found it to be outdated.
    pub(super) fn follow_other_links(&mut self, now: Time) {
        let Some(member) = &self.member else { return };
        if self.handshake.known.advance_lineage(member.lineage).is_err() {
            self.fail_over("another connection has reached the cell in a higher epoch", now);
        }
    }

    /// Closes the member's connection, and turns to the other members.
    pub(super) fn fail_over(&mut self, reason: &str, now: Time) {
        self.record_error(reason);
        if self.disconnect() {
            let at = self.back_off(now);
            self.search_elsewhere(State::Searching, at);
            self.search.home_at = self.search.home_at.min(at.plus_ms(self.pacing.stagger_ms(0)));
        }
    }

    /// Closes a connection that has delivered an undecodable frame.
    pub(super) fn on_undecodable(&mut self, connection: ConnectionId, error: &dyn Display, now: Time) {
        let reason = describe_undecodable(error);
        if let Some(attempt) = self.attempts.get_mut(connection) {
            let address = attempt.address.clone();
            self.on_attempt_failed(connection, &reason, now);
            self.history.record_obstacle(&address, Obstacle::Undecodable);
        } else if let Some(member) = &self.member {
            let address = member.address.clone();
            self.fail_over(&reason, now);
            self.history.record_obstacle(&address, Obstacle::Undecodable);
        }
    }

    /// Closes all connections without recording a failure.
    pub(super) fn close(&mut self) {
        self.attempts.close_if(|_| true);
        self.disconnect();
        let not_before = match self.state {
            State::Idle { not_before } => not_before,
            State::Searching if !self.search.is_waiting => self.search.others_at,
            _ => Time(0),
        };
        self.state = State::Idle { not_before };
    }

    pub(super) fn on_progress(&mut self) {
        // A member that is being left still serves, which must not end the search's backoff.
        if !self.is_searching() {
            self.pacing.retries = 0;
            self.candidates.reset();
        }
        self.history.clear_errors();
    }

    pub(super) fn on_members(&mut self, members: &Rows<'_, Endpoint<'_>>) {
        if self.target != Target::Pinned {
            self.candidates.set_members(members.iter().map(|member| member.0.to_owned()).collect());
            self.has_other_members = self.candidates.members().len() > 1;
        }
    }

    pub(super) fn record_error(&mut self, reason: &str) {
        if let Some(member) = &self.member {
            self.history.record_error(&member.address, reason);
        }
    }

    pub(super) fn last_error(&self) -> String {
        let attempts = self.attempts.list.iter().map(|it| (it.address.as_str(), it.state()));
        let open = self.member.iter().map(|it| (it.address.as_str(), "no reply")).chain(attempts);
        self.history.describe(self.candidates.home.as_deref(), open)
    }

    pub(super) fn has_found(&self, obstacle: Obstacle) -> bool {
        self.history.has_found(obstacle)
    }

    pub(super) fn is_current(&self, connection: ConnectionId) -> bool {
        self.member.as_ref().is_some_and(|member| member.connection == connection)
    }

    pub(super) fn on_disconnected(&mut self, connection: ConnectionId, reason: &str, now: Time) {
        self.attempts.cancel_sends(connection);
        if !self.is_current(connection) {
            self.on_attempt_failed(connection, reason, now);
        } else if self.pacing.retries > 0 || self.is_searching() {
            self.fail_over(reason, now);
        } else {
            self.record_error(reason);
            self.disconnect();
            // If the process has exited, it refuses at once. Otherwise it may need time to admit all of its
            // clients.
            let at = self.back_off(now);
            self.search_at_home(self.pacing.silence_ms, at);
        }
    }

    pub(super) fn on_tls_failed(
        &mut self,
        connection: ConnectionId,
        status: Status,
        reason: &str,
        now: Time,
    ) {
        if self.target == Target::Pinned
            && self.member.is_none()
            && self.attempts.get_mut(connection).is_some()
        {
            let failure = Failure::Rejected { status, detail: reason.to_owned() };
            self.events.push_back(DialerEvent::Failed(failure));
        }
        self.on_disconnected(connection, reason, now);
    }

    fn assert_invariants(&self) {
        if matches!(self.state, State::Idle { .. } | State::Settled) {
            assert!(self.attempts.list.is_empty(), "an attempt is open in {:?}", self.state);
        }
        let Some(member) = &self.member else { return };
        assert!(
            !matches!(self.state, State::Idle { .. } | State::Searching),
            "a member is connected in {:?}",
            self.state
        );
        assert!(
            self.attempts.list.iter().all(|attempt| attempt.connection != member.connection),
            "the member's connection is also an attempt"
        );
        assert!(self.target != Target::Leader || member.stream.is_some(), "the member has no stream");
    }

    /// Whether the link dials even while it is idle, so that its next call finds a good connection.
    fn improves_connection(&self) -> bool {
        match self.state {
            State::Doubting(_) | State::Approaching { .. } => true,
            // The stopping member may be the only reachable one, and it accepts no new connection.
            State::Leaving => self.has_other_members,
            State::Idle { .. } | State::Searching | State::Settled => false,
        }
    }

    /// When to look for another member, although the current one may answer its pings.
    fn renewal_late_time(&self) -> Option<Time> {
        let is_possible =
            self.member.is_some() && self.has_other_members && !self.is_searching() && !self.is_reserve_used;
        let reserve = self.budget.reserve().filter(|_| is_possible)?;
        Some(reserve.start.max(self.pacing.first_replies_time()))
    }

    /// Without a known deadline, the unanswered request may be a renewal, and the silence timeout a quarter
    /// of its TTL.
    fn reserve(&self) -> Option<Range<Time>> {
        self.budget.reserve().or_else(|| {
            let start = self.search.unanswered_since?.plus_ms(self.pacing.silence_ms);
            let ttl_ms = self.pacing.silence_ms.saturating_mul(SILENCES_PER_TTL);
            Some(start..start.plus_ms(ttl_ms / RESERVES_PER_TTL))
        })
    }

    /// Brings the next attempt forward, so that this many `attempts` fit into the reserve.
    fn within_reserve(&self, at: Time, attempts: u64, now: Time) -> Time {
        let Some(reserve) = self.reserve().filter(|_| self.state != State::Leaving) else { return at };
        let next = reserve.start.max(now.plus_ms(reserve.end.ms_since(reserve.start).div_ceil(attempts)));
        if next < reserve.end { at.min(next) } else { at }
    }

    /// Postpones an attempt that the budget does not allow. Calls have timeouts too, so a long TTL does not
    /// prolong that.
    fn within_budget(&self, at: Time) -> Time {
        let has_connection = self.member.is_some() || self.attempts.list.iter().any(Attempt::is_greeted);
        let Some(since) = self.search.unanswered_since.filter(|_| has_connection) else { return at };
        let reserve_at = self.reserve().map_or(Time::NEVER, |reserve| reserve.start);
        at.max(self.budget.attempt_time().min(reserve_at).min(since.plus_ms(self.pacing.stagger_ms_max())))
    }

    fn open_attempt(&mut self, address: String, now: Time) {
        if self.is_charged(&address) {
            self.budget.spend(now);
        }
        self.attempts.open(address, self.candidates.home.as_deref(), now);
    }

    /// Behind a balancer, the members' own addresses may be unreachable, and must not use up the budget.
    fn is_charged(&self, address: &str) -> bool {
        self.search.unanswered_since.is_some()
            && (self.candidates.is_home(address) || !self.candidates.may_home_be_balancer())
    }

    fn wake(&mut self, now: Time) {
        if self.candidates.choose_home() {
            self.search_at_home(self.pacing.stagger_ms(0), now);
        } else {
            self.search_elsewhere(State::Searching, now);
        }
    }

    /// Starts a search in which the home has a head start.
    fn search_at_home(&mut self, head_start_ms: u64, at: Time) {
        self.state = State::Searching;
        self.search = Search { since: at, home_at: at, ..Search::default() };
        self.wait_for_attempts(head_start_ms, at);
    }

    /// Starts a search in which the other addresses have a head start, unless the home may lead to another
    /// node too.
    fn search_elsewhere(&mut self, state: State, at: Time) {
        let is_home_due = !self.has_other_members || self.candidates.may_home_be_balancer();
        let home_at = if is_home_due { at } else { at.plus_ms(self.pacing.silence_ms) };
        self.state = state;
        self.search = Search { since: at, home_at, others_at: at, ..Search::default() };
    }

    fn wait_for_attempts(&mut self, ms: u64, now: Time) {
        self.search.others_at = self.within_reserve(now.plus_ms(ms), RESERVE_ATTEMPTS, now);
        self.search.is_waiting = true;
    }

    fn settle(&mut self, now: Time) {
        self.attempts.close_if(|_| true);
        let leader = self.member.as_ref().and_then(Member::remote_leader);
        self.search.unanswered_since = None;
        self.state = if self.prefers_leader && leader.is_some_and(|address| !address.is_empty()) {
            State::Approaching { at: self.pacing.approach_time(now) }
        } else {
            State::Settled
        };
    }

    fn dial_leader(&mut self, now: Time) {
        self.state = State::Approaching { at: now.plus_ms(APPROACH_RETRY_MS) };
        if let Some(leader) = self.member.as_ref().and_then(Member::remote_leader) {
            self.attempts.open(leader.to_owned(), None, now);
        }
    }

    /// A further attempt helps if the path of the first has failed, or if it reaches another node behind a
    /// balancer.
    fn dial_home(&mut self, now: Time) {
        let Some(home) = self.candidates.home.clone() else { return self.search.home_at = Time::NEVER };
        let may_be_balancer = self.candidates.may_home_be_balancer();
        let waited_ms = if may_be_balancer { now.ms_since(self.search.since) } else { u64::MAX };
        // Each attempt on a balancer may reach the failed member again, so many must fit into a TTL.
        let rate = if may_be_balancer && self.has_other_members { BALANCER_RATE_FACTOR } else { 1 };
        self.search.home_at = now.plus_ms(self.pacing.stagger_ms(waited_ms).div_ceil(rate));
        if may_be_balancer {
            self.search.home_at = self.within_reserve(self.search.home_at, rate * RESERVE_ATTEMPTS, now);
        }
        let is_responsive = self
            .attempts
            .list
            .iter()
            .any(|it| it.address == home && it.refusals > 0 && !self.is_stale(it, now));
        let is_repeated = self.attempts.count_to(&home) > 1;
        if may_be_balancer || !(is_responsive || is_repeated) {
            self.candidates.on_tried(&home);
            self.open_attempt(home, now);
        }
    }

    fn dial_other(&mut self, now: Time) {
        let was_waiting = self.search.is_waiting;
        if was_waiting {
            self.on_overdue(now);
        } else {
            self.search.since = now;
        }
        let address = self.candidates.select(&busy_addresses(&self.attempts, self.member.as_ref()));
        // A link with a deadline can be patient, because its reserve still reaches every member in time.
        let is_patient = self.budget.deadline.is_some() && self.state != State::Leaving;
        let waited_ms_min = if is_patient { self.pacing.silence_ms } else { 0 };
        let waited_ms = match &address {
            Some(address) if !self.candidates.is_other_node(address) => {
                now.ms_since(self.search.since).max(waited_ms_min)
            }
            // It is asked only for directions, so the members must not wait long for their next turn.
            Some(_) | None => 0,
        };
        // A stopping member still serves, so its clients can wait longer in the queues of the others.
        let factor = if self.state == State::Leaving { LEAVING_STAGGER_FACTOR } else { 1 };
        self.wait_for_attempts(factor * self.pacing.stagger_ms(waited_ms), now);
        let is_stale = |it: &&Attempt| {
            self.is_stale(it, now)
                && !self.candidates.is_home(&it.address)
                && self.attempts.has_room(&it.address)
        };
        let repeated = || self.attempts.list.iter().find(is_stale).map(|it| it.address.clone());
        // An address that fails at once is always free, and must not take every turn.
        let is_alone = address.is_none() || !was_waiting;
        for address in address.into_iter().chain(repeated().filter(|_| is_alone)) {
            self.open_attempt(address, now);
        }
    }

    /// Whether an attempt has had no answer for so long that its path may have failed.
    fn is_stale(&self, attempt: &Attempt, now: Time) -> bool {
        attempt.retry_time().is_none() && now.ms_since(attempt.started_at) >= self.pacing.stagger_ms_max()
    }

    fn on_overdue(&mut self, now: Time) {
        mutant!(SlowMemberAvoided, { self.attempts.close_if(|_| true) });
        for attempt in self.attempts.list.iter().filter(|it| !it.is_greeted() && it.started_at < now) {
            self.candidates.on_silence(&attempt.address);
            self.history.record_error(&attempt.address, attempt.state());
            self.history.on_miss(&attempt.address, None);
        }
        self.back_off(now);
        self.detect_replacement();
    }

    fn on_attempt_failed(&mut self, connection: ConnectionId, reason: &str, now: Time) {
        if let Some(attempt) = self.attempts.get_mut(connection) {
            self.history.on_miss(&attempt.address, None);
            self.abandon(connection, reason, now);
        }
    }

    /// Closes an attempt, and moves on.
    fn abandon(&mut self, connection: ConnectionId, reason: &str, now: Time) {
        let Some(Attempt { address, stage, .. }) = self.attempts.take(connection) else { return };
        if stage == Stage::Connecting && self.is_charged(&address) {
            self.budget.refund();
        }
        self.attempts.actions.push_back(Action::Disconnect { connection });
        self.history.record_error(&address, reason);
        // A full node evicts a client's second attempt first.
        let is_queued = self.attempts.list.iter().any(|it| it.address == address && !it.is_greeted());
        if self.is_searching() && !is_queued {
            self.move_on_from(&address, now);
            self.detect_replacement();
        }
    }

    /// Brings the next attempt forward, because `address` cannot serve the link now.
    fn move_on_from(&mut self, address: &str, now: Time) {
        self.candidates.on_tried(address);
        if self.candidates.is_home(address) {
            if self.candidates.all().len() == 1 {
                self.search.home_at = self.back_off(now);
                return;
            }
            self.search.home_retries = self.search.home_retries.saturating_add(1);
            let skipped = if self.candidates.may_home_be_balancer() {
                BALANCER_RETRIES_SKIPPED
            } else {
                MEMBER_RETRIES_SKIPPED
            };
            self.search.home_at =
                self.pacing.retry_time(self.search.home_retries.saturating_add(skipped), now);
            if self.search.home_retries > 1 || self.attempts.list.iter().any(|it| it.address != address) {
                // The other addresses already have their own pace.
                return;
            }
        }
        self.hasten_others(now);
    }

    /// The members that the home has named come first. If it is a balancer, though, they may be unreachable.
    fn on_home_redirected(&mut self, now: Time) {
        let retries = self.search.home_retries.saturating_add(MEMBER_RETRIES_SKIPPED);
        self.search.home_at = self.pacing.retry_time(retries, now);
        if self.search.is_waiting && self.attempts.list.is_empty() {
            self.hasten_others(now);
        }
    }

    fn hasten_others(&mut self, now: Time) {
        let needs_backoff =
            self.candidates.needs_backoff(&busy_addresses(&self.attempts, self.member.as_ref()));
        self.search.others_at = if needs_backoff { self.back_off(now) } else { now };
        self.search.is_waiting = false;
    }

    fn back_off(&mut self, now: Time) -> Time {
        let at = self.pacing.back_off(now);
        if self.member.is_none() {
            self.events.push_back(DialerEvent::Retrying(self.pacing.retries));
        }
        at
    }

    fn detect_replacement(&mut self) {
        if let (Some(member), State::Doubting(Doubt::MemberSilent)) = (&self.member, self.state) {
            self.history.on_silent_member(&member.address);
        }
        if let Some(found) = self.history.take_replacement(&self.candidates.members(), &self.candidates.all())
        {
            self.pacing.retries = 0;
            self.disconnect();
            self.state = State::Searching;
            let failure = Failure::ClusterChanged { expected: self.handshake.cluster, found };
            self.events.push_back(DialerEvent::Failed(failure));
        }
    }

    /// Closes the member's connection. Returns whether there was one.
    fn disconnect(&mut self) -> bool {
        let Some(member) = self.member.take() else { return false };
        self.attempts.actions.push_back(Action::Disconnect { connection: member.connection });
        self.events.push_back(DialerEvent::Disconnected);
        true
    }
}

/// When an attempt is given up. Until then, its answer may still save a session.
fn time_limit(attempt: &Attempt) -> Time {
    mutant!(FixedAttemptTimeout, { return attempt.started_at.plus_ms(1_000) });
    attempt.started_at.plus_ms(TTL_MS_MAX.into())
}

/// The addresses that have a connection. A leader's own name for itself may differ from the one that was
/// dialed.
fn busy_addresses<'a>(attempts: &'a OpenAttempts, member: Option<&'a Member>) -> Vec<&'a str> {
    let leader = member.and_then(|member| member.stream.as_ref().filter(|it| it.leader == member.node));
    attempts
        .list
        .iter()
        .map(|it| it.address.as_str())
        .chain(leader.map(|it| it.leader_address.as_str()))
        .collect()
}
