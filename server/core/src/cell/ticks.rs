//! Advances cell time by proposing `Tick` entries (`docs/design/cell-time.md`).
//!
//! Invariants:
//! - A tick covers only time after this leader's election that no other tick covers.
//! - No command is appended while `TICK_MS` or more are unlogged.

use lockstep_wire::entry::{AdminCommand, Command, TimeCommand};
use lockstep_wire::limit::TICK_MS;
use lockstep_wire::{FeatureLevel, LogIndex, mutant};

use super::Cell;
use crate::effect::Effects;
use crate::time::{Span, Time};

/// Minimum interval between ticks for due timers, so that close deadlines share an entry.
const DUE_INTERVAL_MS: u64 = 10;
/// Tick interval while a timer is pending. It bounds the time that a failover loses.
const PENDING_INTERVAL_MS: u64 = 1_000;
/// Tick interval without timers, so that a stall is detected before a client runs into it.
const IDLE_INTERVAL_MS: u64 = 5_000;
/// Maximum error of reported wall-clock timestamps.
const WALL_CLOCK_STEP_MS: u64 = 1_000;

/// The last tick of this leader's term, or its election.
#[derive(Debug, Default)]
pub(crate) struct LastTick {
    index: LogIndex,
    /// The end of the logged time, on the stall-corrected clock.
    until: Time,
    wall_ms: u64,
}

/// The host's last reading of the wall clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WallClock {
    pub(crate) read_at: Time,
    pub(crate) unix_ms: u64,
}

impl Cell {
    /// Starts counting cell time at this leader's election.
    pub(crate) fn start_ticks(&mut self, now: Time, fx: &mut Effects) {
        let until = self.timers.stall_corrected_now();
        mutant!(TickCountsTimeAsFollower, until = self.last_tick.until);
        self.last_tick = LastTick { until, ..LastTick::default() };
        // A new floor makes watchers reload, so set it before they start.
        if self.table.floor_at(self.wall_ms(now)).is_some() {
            self.propose_tick(now, fx);
        }
    }

    /// Proposes a tick if the next command needs one. Returns `None` if that fails.
    pub(crate) fn tick_if_stale(&mut self, now: Time, fx: &mut Effects) -> Option<()> {
        let is_stale = self.unlogged() >= Span::from_ms(TICK_MS.into())
            || self.last_tick.wall_ms.abs_diff(self.wall_ms(now)) >= WALL_CLOCK_STEP_MS;
        mutant!(EntryWithoutTick, is_stale = false);
        if is_stale { self.propose_tick(now, fx) } else { Some(()) }
    }

    /// When a serving leader must tick even without a command.
    pub(crate) fn tick_deadline(&self) -> Time {
        if self.last_tick.index > self.table.applied() {
            return Time::NEVER;
        }
        let now = self.timers.last_step();
        let due_ms = self
            .table
            .next_deadline_ms()
            .map(|ms| ms.saturating_sub(self.table.now_ms()).max(DUE_INTERVAL_MS));
        let period_ms = if due_ms.is_some() { PENDING_INTERVAL_MS } else { IDLE_INTERVAL_MS };
        // A cell without disk space keeps its reserve for entries that free resources.
        let period_ms = self.raft.has_space(now).then_some(period_ms);
        mutant!(NoPeriodicTick, period_ms = period_ms.filter(|_| due_ms.is_none()));
        let interval = due_ms.into_iter().chain(period_ms).min().map(Span::from_ms);
        interval.map_or(Time::NEVER, |interval| now + Span(interval.0.saturating_sub(self.unlogged().0)))
    }

    pub(crate) fn propose_tick(&mut self, now: Time, fx: &mut Effects) -> Option<()> {
        let elapsed_ms = u32::try_from(self.unlogged().ms()).unwrap_or(u32::MAX);
        let wall_ms = self.wall_ms(now);
        let index = self
            .raft
            .propose(now, fx, |out| Command::Time(TimeCommand::Tick { elapsed_ms, wall_ms }).encode(out))?;
        // The fraction of a millisecond carries over to the next tick.
        let until = Time(self.timers.stall_corrected_now().0 - self.unlogged().0 % Span::from_ms(1).0);
        self.last_tick = LastTick { index, until, wall_ms };
        self.propose_test_marker(now, fx);
        Some(())
    }

    /// Follows a tick with the entry that the test level adds. A leader proposes an entry of a level only
    /// after it has applied the raise to that level.
    fn propose_test_marker(&mut self, now: Time, fx: &mut Effects) {
        let level = self.table.level();
        mutant!(LeaderWritesOwnLevel, level = self.config.levels.max);
        if level >= FeatureLevel::TEST {
            self.raft.propose(now, fx, |out| Command::Admin(AdminCommand::TestMarker).encode(out));
        }
    }

    fn unlogged(&self) -> Span {
        self.timers.stall_corrected_now().since(self.last_tick.until)
    }

    pub(crate) fn wall_ms(&self, now: Time) -> u64 {
        self.wall_clock.map_or(0, |clock| clock.unix_ms.saturating_add(now.since(clock.read_at).ms()))
    }
}
