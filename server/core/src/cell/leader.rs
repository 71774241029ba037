//! Leader duties: session timers and expiry, ticks, and reaping (`docs/design/sessions.md`).
//!
//! Invariants:
//! - No timer is armed before the leader's no-op entry is applied.
//! - A new leader arms timers incrementally, never in one full scan.
//! - No session is expired or logged as silent before pending input has been drained.

use lockstep_wire::entry::{Command, Silence};
use lockstep_wire::limit::SESSIONS_PER_BATCH_MAX;
use lockstep_wire::mutant;
use lockstep_wire::reply::{EndReason, Event, Rejection, Reply};
use lockstep_wire::{LogIndex, Rows, Status};

use super::Cell;
use super::admin::moves::Steps;
use super::admin::policy::Sweep;
use super::admission::quota::Meters;
use super::admission::shares::{CostlyEntries, Shares};
use super::sessions::laggards::Laggards;
use super::sessions::timers::CHECKS_PER_ITERATION;
use crate::effect::{ConnectionId, DrainId, Effect, Effects, Report};
use crate::raft::RaftEvent;
use crate::time::{Span, Time};

/// Maximum number of session slots that a new leader arms per iteration.
const ARM_PER_ITERATION: u32 = 1_024;
/// Maximum number of sessions in one expiry entry.
const EXPIRE_PER_ENTRY: usize = 256;
/// Tick interval while a new leader is arming timers.
const ARM_INTERVAL: Span = Span::from_ms(1);
/// Maximum time between steps. Must stay well below the lease clock's stall threshold.
const STEP_INTERVAL_MAX: Span = Span::from_ms(50);

/// State that is reset on every leadership change.
#[derive(Debug, Default)]
pub(crate) struct LeaderState {
    is_serving: bool,
    /// Next session slot to arm, or `None` when done.
    sessions_cursor: Option<u32>,
    /// The drain that must complete before sessions can expire.
    draining: Option<DrainId>,
    /// The in-flight `EndSessions` or `SessionsSilent` entry.
    ending: Option<LogIndex>,
    /// The latest `EndSessions` entry, for any reason.
    pub(crate) last_end: LogIndex,
    /// The in-flight `Reap` entry.
    reaping: Option<LogIndex>,
    pub(crate) laggards: Laggards,
    pub(crate) shares: Shares,
    pub(crate) costly: CostlyEntries,
    pub(crate) meters: Meters,
    pub(crate) sweep: Sweep,
    pub(crate) steps: Steps,
    /// After a failed proposal, the leader proposes nothing of its own until this time.
    backoff_until: Time,
}

impl LeaderState {
    /// Whether the leader's no-op entry has been applied.
    pub(crate) fn is_serving(&self) -> bool {
        self.is_serving
    }

    /// Clears any in-flight marker for the applied entry.
    pub(crate) fn on_applied(&mut self, index: LogIndex) {
        self.ending = self.ending.filter(|ending| *ending != index);
        self.reaping = self.reaping.filter(|reaping| *reaping != index);
    }

    /// Whether sessions are left to be armed.
    pub(crate) fn is_arming(&self) -> bool {
        self.sessions_cursor.is_some()
    }
}

impl Cell {
    pub(crate) fn on_raft_event(&mut self, event: RaftEvent, now: Time, fx: &mut Effects) {
        match event {
            RaftEvent::Elected { is_transfer, .. } => {
                self.counts.elections += u64::from(!is_transfer);
                self.leader_state = LeaderState::default();
                self.start_ticks();
                self.abort_snapshot(fx);
            }
            RaftEvent::Serving { term } => {
                fx.push(Effect::Report(Report::Leading { term }));
                self.start_leading(now, fx);
            }
            RaftEvent::SteppedDown { term, reason, is_planned } => {
                fx.push(Effect::Report(Report::SteppedDown { term, reason, is_planned }));
                self.stop_leading(fx);
            }
            RaftEvent::LeaderChanged { leader } => {
                if leader != self.config.node {
                    fx.push(Effect::Report(Report::Following { term: self.raft.term(), leader }));
                }
            }
            RaftEvent::RoundConfirmed(round) => {
                self.queries.on_confirmed(round, self.raft.committed());
            }
            RaftEvent::SnapshotNeeded => self.take_snapshot(now, fx),
            RaftEvent::SnapshotTaken(snapshot) => {
                self.on_snapshot_recorded();
                fx.push(Effect::Report(Report::SnapshotTaken { snapshot }));
                self.advance_saves(now, fx);
            }
            RaftEvent::SnapshotInstalled(snapshot) => {
                fx.push(Effect::Report(Report::SnapshotInstalled { snapshot }));
            }
            RaftEvent::Bootstrapped => fx.push(Effect::Report(Report::Bootstrapped)),
            RaftEvent::WaitingToBeAdded => {
                let [client_address, peer_address] = self.own_addresses();
                fx.push(Effect::Report(Report::WaitingToBeAdded { client_address, peer_address }));
            }
            RaftEvent::MembersChanged => fx.push(Effect::PeersChanged),
            RaftEvent::Removed => fx.push(Effect::Removed),
        }
    }

    fn start_leading(&mut self, now: Time, fx: &mut Effects) {
        self.leases.start_serving();
        self.digests.clear_reports();
        self.leader_state =
            LeaderState { is_serving: true, sessions_cursor: Some(0), ..LeaderState::default() };
        if self.table.in_grace_period() {
            fx.push(Effect::Report(Report::GracePeriod {
                left: Span::from_ms(self.table.grace_left_ms().into()),
            }));
        }
        self.run_leader_duties(now, fx);
    }

    /// Resets the leader state and fails all pending calls.
    fn stop_leading(&mut self, fx: &mut Effects) {
        self.leader_state = LeaderState::default();
        self.leases.reset();
        let (leader, address) = self.redirect();
        let address = address.to_owned();
        let status = Status::OutcomeUnknown;
        mutant!(StepDownReportsNotExecuted, status = Status::NotLeader);
        for call in self.calls.take_all() {
            let detail = "leadership lost; retry with the same request id";
            let rejection = Rejection { leader, leader_address: &address, ..Rejection::new(status, detail) };
            self.reply(call, &Reply::Rejected(rejection), fx);
        }
        let deferred = self.backpressure.take_all();
        for call in self.queries.take_all().chain(self.saves.take_all()).chain(deferred) {
            let rejection =
                Rejection { leader, leader_address: &address, ..Rejection::new(Status::NotLeader, "") };
            self.reply(call, &Reply::Rejected(rejection), fx);
        }
        self.attachments.clear();
    }

    /// Deadline for the next leader duty. Duties that are waiting for an input or backing off are excluded,
    /// to avoid spinning.
    pub(crate) fn leader_deadline(&self) -> Time {
        let state = &self.leader_state;
        if !state.is_serving {
            return Time::NEVER;
        }
        let last_step = self.leases.last_step();
        let leases = match (state.draining.is_some() || state.ending.is_some(), self.leases.has_candidates())
        {
            (true, _) => Time::NEVER,
            (false, true) => last_step,
            (false, false) => self.leases.deadline(),
        };
        let proposals = self.tick_deadline().min(leases).max(state.backoff_until);
        let arming =
            if state.is_arming() || self.is_sweeping() { last_step + ARM_INTERVAL } else { Time::NEVER };
        (last_step + STEP_INTERVAL_MAX).min(proposals).min(arming)
    }

    /// Does a bounded amount of leader work: arming timers, ticking, reaping and checking leases.
    pub(crate) fn run_leader_duties(&mut self, now: Time, fx: &mut Effects) {
        if !self.leader_state.is_serving {
            return;
        }
        self.arm_sessions();
        self.advance_saves(now, fx);
        if now < self.leader_state.backoff_until {
            return;
        }
        self.sweep_waits(now, fx);
        self.drive_moves(now, fx);
        if self.tick_deadline() <= now && self.propose_tick(now, fx).is_none() {
            self.back_off(now);
        }
        if self.table.needs_reaping() && self.leader_state.reaping.is_none() {
            // An entry is never split, and every cell of the shard may apply one in the same iteration.
            let budget = u32::try_from(self.config.apply_per_iteration / 2).unwrap_or(u32::MAX);
            self.leader_state.reaping = self.propose_or_back_off(&Command::Reap { budget }, now, fx);
        }
        if self.leader_state.draining.is_none()
            && self.leader_state.ending.is_none()
            && self.leases.collect_candidates()
        {
            mutant!(ExpireWithoutDrain, {
                self.expire(now, fx);
                self.log_silence(now, fx);
                return;
            });
            let drain = self.drain(fx);
            self.leader_state.draining = Some(drain);
        }
    }

    /// Proposes one of the leader's own entries. On failure, backs off for one heartbeat interval.
    fn propose_or_back_off(
        &mut self,
        command: &Command<'_>,
        now: Time,
        fx: &mut Effects,
    ) -> Option<LogIndex> {
        let index = self.propose(command, now, fx);
        if index.is_none() {
            self.back_off(now);
        }
        index
    }

    fn back_off(&mut self, now: Time) {
        // Timers wait for the backoff, so a long heartbeat interval must not extend it.
        self.leader_state.backoff_until = now + self.config.heartbeat.min(STEP_INTERVAL_MAX);
    }

    fn arm_sessions(&mut self) {
        let Some(from) = self.leader_state.sessions_cursor else { return };
        let leases = &mut self.leases;
        self.leader_state.sessions_cursor = self.table.scan_sessions(from, ARM_PER_ITERATION, |session| {
            let [ttl, silence] = [session.ttl_ms, session.silence_ms].map(|ms| Span::from_ms(u64::from(ms)));
            leases.arm(session.slot, session.principal, ttl, silence);
        });
    }

    /// Expires sessions and logs silence, now that every keep-alive that had already arrived has been
    /// processed, except on the `skipped` connections.
    pub(crate) fn on_drained(
        &mut self,
        drain: DrainId,
        skipped: &[ConnectionId],
        now: Time,
        fx: &mut Effects,
    ) {
        if self.leader_state.draining != Some(drain) {
            return;
        }
        self.leader_state.draining = None;
        self.park_undrained(skipped, fx);
        for _ in 0..(CHECKS_PER_ITERATION as usize).div_ceil(EXPIRE_PER_ENTRY) {
            self.expire(now, fx);
        }
        for _ in 0..(CHECKS_PER_ITERATION as usize).div_ceil(SESSIONS_PER_BATCH_MAX) {
            self.log_silence(now, fx);
        }
    }

    fn expire(&mut self, now: Time, fx: &mut Effects) {
        let mut slots = Vec::new();
        let mut ending = Vec::new();
        while ending.len() < EXPIRE_PER_ENTRY
            && let Some(slot) = self.leases.poll_due()
        {
            if let Some(session) = self.table.session_at(slot)
                && !self.leases.is_expiring(slot)
            {
                slots.push(slot);
                ending.push(session.id());
            }
        }
        if ending.is_empty() {
            return;
        }
        let command = Command::EndSessions { reason: EndReason::Expired, sessions: Rows::Slice(&ending) };
        self.leader_state.ending = self.propose_or_back_off(&command, now, fx);
        for slot in slots {
            match self.leader_state.ending {
                Some(_) => {
                    self.counts.expiry_delays.observe(self.leases.overdue(slot));
                    self.leases.mark_expiring(slot);
                }
                None => self.leases.enqueue_due(slot),
            }
        }
    }

    fn log_silence(&mut self, now: Time, fx: &mut Effects) {
        let mut silent = Vec::new();
        let mut silences = Vec::new();
        while silences.len() < SESSIONS_PER_BATCH_MAX
            && let Some((slot, ms)) = self.leases.poll_silent()
        {
            if let Some(session) = self.table.session_at(slot) {
                silent.push((slot, Span::from_ms(u64::from(session.ttl_ms()))));
                silences.push(Silence { session: session.id(), ms });
            }
        }
        if silences.is_empty() {
            return;
        }
        let command = Command::SessionsSilent { silences: Rows::Slice(&silences) };
        let index = self.propose_or_back_off(&command, now, fx);
        self.leader_state.ending = index.or(self.leader_state.ending);
        for ((slot, ttl), silence) in silent.into_iter().zip(silences) {
            match index {
                Some(index) => self.leases.on_silence_proposed(slot, silence.ms, ttl, index),
                None => self.leases.enqueue_silent(slot),
            }
        }
    }

    /// Begins a graceful shutdown: notifies clients and transfers leadership.
    pub(crate) fn on_stop(&mut self, now: Time, fx: &mut Effects) {
        if self.is_stopping {
            return;
        }
        self.is_stopping = true;
        self.raft.on_stop(now, fx);
        let (leader, leader_address) = self.redirect();
        let connections: Vec<_> = self.attachments.connections().collect();
        for connection in connections {
            let event = Event::ShuttingDown { leader, leader_address };
            fx.notify(connection, self.config.cell, &event);
        }
    }
}
