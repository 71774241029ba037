//! Changes of leadership, and the schedule of the work that a leader does on its own.

use lockstep_wire::entry::{Command, TimeCommand};
use lockstep_wire::mutant;
use lockstep_wire::reply::{Rejection, Reply};
use lockstep_wire::{LogIndex, Status};

use super::Cell;
use super::admin::moves::Steps;
use super::admin::policy::Sweep;
use super::admission::backlog::WriteBacklog;
use super::admission::quota::Meters;
use super::admission::share::Shares;
use crate::effect::{Effect, Effects, Report};
use crate::raft::RaftEvent;
use crate::time::{Span, Time};

/// Tick interval while a new leader is arming timers.
const ARM_INTERVAL: Span = Span::from_ms(1);
/// Maximum time between steps. Must stay well below the session timers' stall threshold.
const STEP_INTERVAL_MAX: Span = Span::from_ms(50);

/// State that is reset on every leadership change.
#[derive(Debug, Default)]
pub(crate) struct LeaderState {
    is_serving: bool,
    /// The latest `EndSessions` entry, for any reason.
    pub(crate) last_end: LogIndex,
    /// The in-flight `Reap` entry.
    reaping: Option<LogIndex>,
    pub(crate) meters: Meters,
    pub(crate) shares: Shares,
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
        self.reaping = self.reaping.filter(|reaping| *reaping != index);
    }
}

impl Cell {
    pub(crate) fn on_raft_event(
        &mut self,
        event: RaftEvent,
        backlog: &mut WriteBacklog,
        now: Time,
        fx: &mut Effects,
    ) {
        match event {
            RaftEvent::Elected { is_transfer, .. } => {
                self.counts.elections += u64::from(!is_transfer);
                self.leader_state = LeaderState::default();
                self.start_ticks(now, fx);
                self.snapshots.abort(&mut self.table, fx);
            }
            RaftEvent::Serving { term } => {
                fx.push(Effect::Report(Report::Leading { term }));
                self.start_leading(now, fx);
            }
            RaftEvent::SteppedDown { term, reason, is_planned } => {
                fx.push(Effect::Report(Report::SteppedDown { term, reason, is_planned }));
                self.stop_leading(backlog, fx);
            }
            RaftEvent::LeaderChanged { leader } => {
                self.health.backup_due = self.config.backup_interval.map(|interval| now + interval);
                if leader != self.config.node {
                    fx.push(Effect::Report(Report::Following { term: self.raft.term(), leader }));
                }
            }
            RaftEvent::RoundConfirmed(round) => {
                self.queries.on_confirmed(round, self.raft.committed());
            }
            RaftEvent::SnapshotNeeded => self.take_snapshot(now, fx),
            RaftEvent::SnapshotTaken(snapshot) => {
                self.snapshots.on_recorded();
                fx.push(Effect::Report(Report::SnapshotTaken { snapshot }));
                self.advance_saves(now, fx);
            }
            RaftEvent::SnapshotInstalled(snapshot) => {
                fx.push(Effect::Report(Report::SnapshotInstalled { snapshot }));
            }
            RaftEvent::Bootstrapped => fx.push(Effect::Report(Report::Bootstrapped)),
            RaftEvent::WaitingToBeAdded => {
                let [client_address, peer_address] = self.members().own_addresses();
                fx.push(Effect::Report(Report::WaitingToBeAdded { client_address, peer_address }));
            }
            RaftEvent::MembersChanged => fx.push(Effect::PeersChanged),
            RaftEvent::Removed => fx.push(Effect::Removed),
        }
    }

    fn start_leading(&mut self, now: Time, fx: &mut Effects) {
        self.timers.start_serving();
        self.digests.clear_reports();
        // Entries that were proposed since the election are still in flight.
        let shares = std::mem::take(&mut self.leader_state.shares);
        self.leader_state = LeaderState { is_serving: true, shares, ..LeaderState::default() };
        if self.table.in_grace_period() {
            fx.push(Effect::Report(Report::GracePeriod {
                left: Span::from_ms(self.table.grace_left().longest_ms().into()),
            }));
        }
        self.run_leader_duties(now, fx);
    }

    /// Resets the leader state and fails all pending calls.
    fn stop_leading(&mut self, backlog: &mut WriteBacklog, fx: &mut Effects) {
        self.leader_state = LeaderState::default();
        self.timers.reset();
        self.admission.on_stepped_down(backlog);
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
        let last_step = self.timers.last_step();
        let proposals = self.tick_deadline().min(self.timers.round_deadline()).max(state.backoff_until);
        let arming = if self.timers.is_arming() || self.is_sweeping() {
            last_step + ARM_INTERVAL
        } else {
            Time::NEVER
        };
        (last_step + STEP_INTERVAL_MAX).min(proposals).min(arming)
    }

    /// Does a bounded amount of leader work: arming timers, ticking, reaping and expiring sessions.
    pub(crate) fn run_leader_duties(&mut self, now: Time, fx: &mut Effects) {
        if !self.leader_state.is_serving {
            return;
        }
        self.timers.arm_inherited(&self.table);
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
            self.leader_state.reaping =
                self.propose_or_back_off(&Command::Time(TimeCommand::Reap { budget }), now, fx);
        }
        self.check_timers(now, fx);
    }

    /// Proposes one of the leader's own entries. On failure, backs off for one heartbeat interval.
    pub(crate) fn propose_or_back_off(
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

    /// Begins a graceful shutdown: rejects new writes and transfers leadership.
    pub(crate) fn on_stop(&mut self, now: Time, fx: &mut Effects) {
        if self.is_stopping {
            return;
        }
        self.is_stopping = true;
        self.raft.on_stop(now, fx);
    }
}
