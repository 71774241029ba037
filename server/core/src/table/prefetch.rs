//! Prefetches the records that a batch of entries will access.
//!
//! A session, its claims, a hold, its lock, the lock's name and any snapshot copy are separate allocations.
//! In a large table each access is a cache miss, and these dependent misses dominate the cost of an entry.
//! Touching the records for a whole batch lets the misses overlap. This helps under load and especially
//! during log replay.
//!
//! Prefetching never affects the state. Rare commands and the short-lived snapshot copies of sessions are not
//! prefetched.

use std::hint::black_box;

use lockstep_wire::entry::Command;
use lockstep_wire::proxy::{ClaimAction, UpdateClaim};
use lockstep_wire::{RequestId, SessionId};

use super::collections::name_map::PREFETCH_NAMES_MAX;
use super::record::{ClaimState, HoldSlot, LockSlot, Session, SessionSlot};
use super::state::Table;

/// Number of entries prefetched per batch.
pub const PREFETCH_ENTRIES: usize = PREFETCH_NAMES_MAX;

/// With fewer sessions and locks than this, the table fits in the per-core CPU caches.
const PREFETCH_RECORDS_MIN: usize = 16_384;

/// The records that an entry refers to.
#[derive(Clone, Copy, Debug)]
struct Target<'a> {
    /// 0 for a lease.
    session: SessionId,
    /// The acquire being released, if any.
    acquire_id: Option<RequestId>,
    name: &'a str,
}

impl<'a> Target<'a> {
    fn from_command(command: &Command<'a>) -> Option<Target<'a>> {
        match command {
            Command::Acquire(acquire) => {
                Some(Target { session: acquire.mutation.session, acquire_id: None, name: acquire.name })
            }
            Command::Release { mutation, acquire_id, name, .. } => {
                Some(Target { session: mutation.session, acquire_id: Some(*acquire_id), name })
            }
            Command::UpdateClaim(UpdateClaim {
                session,
                acquire_id,
                action: ClaimAction::Release { name, .. },
            }) => Some(Target { session: *session, acquire_id: Some(*acquire_id), name }),
            Command::Lease(lease) => {
                Some(Target { session: SessionId(0), acquire_id: None, name: lease.name })
            }
            Command::Noop
            | Command::Cancel { .. }
            | Command::SetValue { .. }
            | Command::UpdateClaim(_)
            | Command::Move(_)
            | Command::Members(_)
            | Command::Session(_)
            | Command::Time(_)
            | Command::Admin(_) => None,
        }
    }
}

/// Fixed size to avoid allocation.
type Batch<T> = [Option<T>; PREFETCH_ENTRIES];

fn map_batch<T: Copy, U: Copy>(batch: &Batch<T>, mut find: impl FnMut(T) -> Option<U>) -> Batch<U> {
    let mut found = [None; PREFETCH_ENTRIES];
    for (found, input) in found.iter_mut().zip(batch) {
        *found = input.and_then(&mut find);
    }
    found
}

impl Table {
    /// Returns whether the table is large enough to benefit from prefetching.
    pub fn should_prefetch(&self) -> bool {
        self.sessions.len() + self.locks.len() >= PREFETCH_RECORDS_MIN
    }

    /// Prefetches the records for the first [`PREFETCH_ENTRIES`] payloads.
    pub fn prefetch<'a>(&self, payloads: impl Iterator<Item = &'a [u8]>) {
        let mut targets: Batch<Target<'a>> = [None; PREFETCH_ENTRIES];
        for (target, payload) in targets.iter_mut().zip(payloads) {
            *target = Command::decode(payload).ok().and_then(|command| Target::from_command(&command));
        }
        // Each pass follows one more level of pointers for the whole batch.
        let found = map_batch(&targets, |target| Some((target, self.slot_of(target.session)?)));
        let mut sink = 0;
        map_batch(&found, |(_, slot)| {
            sink ^= touch_session(&self.sessions[slot]);
            None::<()>
        });
        self.touch_claims(found.iter().flatten().map(|(_, slot)| *slot));
        let holds: Batch<HoldSlot> =
            map_batch(&found, |(target, slot)| match self.sessions[slot].claim(target.acquire_id?)?.state {
                ClaimState::Holding(hold) => Some(hold),
                ClaimState::Waiting(_) => None,
            });
        let locks: Batch<LockSlot> = map_batch(&holds, |slot| {
            let hold = &self.holds[slot];
            sink ^= hold.token.0 ^ hold.acquire_id.0;
            Some(hold.lock)
        });
        map_batch(&locks, |lock| {
            sink ^= u64::from(self.locks[lock].holds.len());
            None::<()>
        });
        map_batch(&locks, |lock| {
            sink ^= u64::from(*self.locks[lock].name.as_bytes().first()?);
            None::<()>
        });
        black_box(sink);
        let mut names = [""; PREFETCH_ENTRIES];
        let name_count =
            names.iter_mut().zip(targets.iter().flatten()).map(|(name, target)| *name = target.name).count();
        self.locks_by_name.prefetch(&names[..name_count]);
        if let Some(writer) = &self.snapshot {
            writer.prefetch_copy_index(&names[..name_count]);
        }
    }

    /// Prefetches the claims and retained results of `sessions`.
    pub(super) fn touch_claims(&self, sessions: impl Iterator<Item = SessionSlot>) {
        let sink = sessions.map(|slot| &self.sessions[slot]).fold(0, |sink, session| {
            let claim = session.claims.last().map_or(0, |claim| claim.id.0);
            let retained = session.retained.last().map_or(0, |retained| retained.fingerprint);
            sink ^ claim ^ retained
        });
        black_box(sink);
    }
}

/// Reads fields spread over the session's cache lines.
pub(super) fn touch_session(session: &Session) -> u64 {
    session.id.0
        ^ session.highest.0
        ^ session.identity_hash
        ^ session.copied_for
        ^ session.claims.len() as u64
        ^ session.retained.len() as u64
}
