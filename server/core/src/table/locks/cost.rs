//! Predicts the work of entries that touch a lock with many records, for admission control.

use lockstep_wire::LogIndex;
use lockstep_wire::entry::{AdminCommand, Command, SessionCommand};
use lockstep_wire::lease::LeaseAction;
use lockstep_wire::proxy::UpdateClaim;

use crate::table::record::{Claim, ClaimState, LockSlot};
use crate::table::sessions::reaping::INLINE_BUDGET;
use crate::table::state::Table;

/// Number of records from which a lock is *wide*. Entries on other locks count as free.
pub(in crate::table) const WIDE_HOLDS_MIN: u32 = 32;
/// Records that an entry can scan, several times over, in the time of one removal.
const SCANS_PER_REMOVAL: u32 = WIDE_HOLDS_MIN;

/// An upper estimate of an entry's work, in removals of one record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cost {
    /// Not zero if any lock is wide.
    pub(crate) scans: u32,
    /// Set if the entry may grant a wide lock while sessions are ending.
    pub(crate) dead_holds: Option<DeadHolds>,
}

/// The holds of ended sessions that a grant may find. It removes them all, so only one entry per lock pays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeadHolds {
    pub(crate) lock: LockSlot,
    pub(crate) count_max: u32,
}

impl Table {
    /// Estimates the cost of `command` from the applied state. `last_end` is the index of the latest
    /// `EndSessions` entry in the log. Lease renewals are free, so that they are never rejected.
    pub(crate) fn cost(&self, command: &Command<'_>, last_end: LogIndex) -> Cost {
        if self.wide_locks == 0 && self.reap_queue.is_empty() {
            return Cost::default();
        }
        let named = |name: &str| self.locks_by_name.get(name).copied();
        let session = |id| self.live_session(id).ok().map(|slot| &self.sessions[slot]);
        let claimed = |id, acquire_id| session(id)?.claim(acquire_id).map(|claim| self.lock_of(claim));
        let (lock, may_grant) = match command {
            Command::Acquire(acquire) => (named(acquire.name), true),
            Command::Lease(lease) => match lease.action {
                LeaseAction::Acquire(_) => (named(lease.name), true),
                LeaseAction::Release => (named(lease.name), false),
                LeaseAction::Renew { .. } => (None, false),
            },
            Command::Release { name, .. } | Command::Admin(AdminCommand::EndHold { name, .. }) => {
                (named(name), false)
            }
            Command::Admin(AdminCommand::ClearDelay(hold)) => (named(hold.name), false),
            Command::Cancel { mutation, acquire_id } => (claimed(mutation.session, *acquire_id), false),
            Command::UpdateClaim(UpdateClaim { session, acquire_id, .. }) => {
                (claimed(*session, *acquire_id), false)
            }
            Command::Session(SessionCommand::EndSessions { sessions, .. }) => {
                let claims = sessions.iter().filter_map(session).flat_map(|session| &session.claims);
                let reaped = claims.take(INLINE_BUDGET as usize);
                return Cost {
                    scans: reaped.map(|claim| self.scans(self.lock_of(claim))).sum(),
                    dead_holds: None,
                };
            }
            _ => (None, false),
        };
        let Some(lock) = lock else { return Cost::default() };
        let holds = self.locks[lock].holds.len();
        let may_find_dead = may_grant && (last_end > self.applied || !self.reap_queue.is_empty());
        Cost {
            scans: self.scans(lock),
            dead_holds: (may_find_dead && holds >= WIDE_HOLDS_MIN)
                .then_some(DeadHolds { lock, count_max: holds }),
        }
    }

    fn lock_of(&self, claim: &Claim) -> LockSlot {
        match claim.state {
            ClaimState::Holding(hold) => self.holds[hold].lock,
            ClaimState::Waiting(wait) => self.waits[wait].lock,
        }
    }

    /// The cost of scanning a lock's holds, and its queue if that starts with a dead wait.
    fn scans(&self, lock: LockSlot) -> u32 {
        let holds = &self.locks[lock].holds;
        let waits = &self.locks[lock].waits;
        let is_head_dead = waits.first().is_some_and(|head| !self.is_live(self.waits[head].session));
        (holds.len() + if is_head_dead { waits.len() } else { 0 }) / SCANS_PER_REMOVAL
    }
}
