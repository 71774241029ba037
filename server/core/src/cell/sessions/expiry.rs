//! Decides which sessions to expire or to log as silent, and when (`docs/design/sessions.md`).
//!
//! A round collects the elapsed timers, waits for a barrier, and proposes entries for the sessions that are
//! still overdue. The next round starts once those entries are applied.
//!
//! Invariants:
//! - No timer is armed before the leader's no-op entry is applied.
//! - A new leader arms timers incrementally, never in one full scan.
//! - No session is expired or logged as silent before a barrier has delivered the pending input.

use lockstep_wire::entry::Silence;
use lockstep_wire::limit::SESSIONS_PER_BATCH_MAX;
use lockstep_wire::{LogIndex, SessionId};

use super::timers::{CHECKS_PER_ITERATION, SessionTimers};
use crate::effect::BarrierId;
use crate::stats::Histogram;
use crate::table::{SessionSlot, Table};
use crate::time::{Span, Time};

/// Maximum number of session slots that a new leader arms per iteration.
const ARM_PER_ITERATION: u32 = 1_024;
/// Maximum number of sessions in one expiry entry.
const EXPIRE_PER_ENTRY: usize = 256;
/// Number of expiry entries that cover the candidates of one round.
pub(super) const EXPIRY_ENTRIES_MAX: usize = (CHECKS_PER_ITERATION as usize).div_ceil(EXPIRE_PER_ENTRY);
/// The same for silence entries.
pub(super) const SILENCE_ENTRIES_MAX: usize =
    (CHECKS_PER_ITERATION as usize).div_ceil(SESSIONS_PER_BATCH_MAX);

/// The progress of a serving leader's expiry rounds.
#[derive(Debug, Default)]
pub(super) struct Expiry {
    /// Next session slot to arm, or `None` when done.
    next_to_arm: Option<u32>,
    /// The barrier that must complete before sessions can expire.
    barrier: Option<BarrierId>,
    /// The round's last `EndSessions` or `SessionsSilent` entry, until it is applied.
    in_flight: Option<LogIndex>,
}

impl Expiry {
    pub(super) fn arming() -> Expiry {
        Expiry { next_to_arm: Some(0), ..Expiry::default() }
    }

    fn is_in_round(&self) -> bool {
        self.barrier.is_some() || self.in_flight.is_some()
    }
}

/// The rows of an entry to propose, and the slot of each row's session.
pub(super) struct Batch<T> {
    pub(super) rows: Vec<T>,
    slots: Vec<SessionSlot>,
}

impl SessionTimers {
    /// Whether inherited sessions are left to be armed.
    pub(crate) fn is_arming(&self) -> bool {
        self.expiry.next_to_arm.is_some()
    }

    /// Arms one iteration's share of the inherited sessions.
    pub(crate) fn arm_inherited(&mut self, table: &Table) {
        let Some(from) = self.expiry.next_to_arm else { return };
        self.expiry.next_to_arm = table.scan_sessions(from, ARM_PER_ITERATION, |session| {
            let ttl = Span::from_ms(session.ttl_ms.into());
            let silence = Span::from_ms(session.silence_ms.into());
            self.arm(session.slot, session.principal, ttl, silence);
        });
    }

    /// When the next round can start.
    pub(crate) fn round_deadline(&self) -> Time {
        if self.expiry.is_in_round() {
            Time::NEVER
        } else if self.has_candidates() {
            self.last_step()
        } else {
            self.deadline()
        }
    }

    /// Starts a round if timers have elapsed. Returns the barrier to request.
    pub(super) fn poll_round(&mut self) -> Option<BarrierId> {
        if self.expiry.is_in_round() || !self.collect_candidates() {
            return None;
        }
        self.barriers += 1;
        self.expiry.barrier = Some(BarrierId(self.barriers));
        self.expiry.barrier
    }

    /// Returns whether the current round was waiting for this barrier.
    pub(super) fn on_barrier_reached(&mut self, barrier: BarrierId) -> bool {
        self.expiry.barrier.take_if(|awaited| *awaited == barrier).is_some()
    }

    pub(crate) fn on_applied(&mut self, index: LogIndex) {
        self.expiry.in_flight.take_if(|in_flight| *in_flight == index);
    }

    /// Takes the sessions for one `EndSessions` entry.
    pub(super) fn poll_expired_batch(&mut self, table: &Table) -> Option<Batch<SessionId>> {
        let mut batch = Batch { rows: Vec::new(), slots: Vec::new() };
        while batch.rows.len() < EXPIRE_PER_ENTRY
            && let Some(slot) = self.poll_due()
        {
            if let Some(session) = table.session_at(slot)
                && !self.is_expiring(slot)
            {
                batch.rows.push(session.id());
                batch.slots.push(slot);
            }
        }
        (!batch.rows.is_empty()).then_some(batch)
    }

    /// Marks a batch as expiring, or requeues it if its proposal failed.
    pub(super) fn finish_expired_batch(
        &mut self,
        batch: Batch<SessionId>,
        index: Option<LogIndex>,
        delays: &mut Histogram,
    ) {
        self.expiry.in_flight = index;
        for slot in batch.slots {
            if index.is_some() {
                delays.observe(self.overdue(slot));
                self.mark_expiring(slot);
            } else {
                self.enqueue_due(slot);
            }
        }
    }

    /// Takes the rows for one `SessionsSilent` entry.
    pub(super) fn poll_silent_batch(&mut self, table: &Table) -> Option<Batch<Silence>> {
        let mut batch = Batch { rows: Vec::new(), slots: Vec::new() };
        while batch.rows.len() < SESSIONS_PER_BATCH_MAX
            && let Some((slot, ms)) = self.poll_silent()
        {
            if let Some(session) = table.session_at(slot) {
                batch.rows.push(Silence { session: session.id(), ms });
                batch.slots.push(slot);
            }
        }
        (!batch.rows.is_empty()).then_some(batch)
    }

    /// Counts a batch's silence as logged, or requeues it if its proposal failed.
    pub(super) fn finish_silent_batch(
        &mut self,
        batch: Batch<Silence>,
        index: Option<LogIndex>,
        table: &Table,
    ) {
        self.expiry.in_flight = index.or(self.expiry.in_flight);
        for (slot, silence) in batch.slots.into_iter().zip(batch.rows) {
            let session = table.session_at(slot).expect("proposing does not change the table");
            let ttl = Span::from_ms(session.ttl_ms().into());
            match index {
                Some(index) => self.on_silence_proposed(slot, silence.ms, ttl, index),
                None => self.enqueue_silent(slot),
            }
        }
    }
}
