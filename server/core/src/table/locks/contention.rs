//! Indexes that find the oldest waits, the longest queues, the silent sessions and the registrations
//! without a full scan.
//!
//! They are derived from the records and used only for display. An uncontended exclusive lock never touches
//! them.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Bound;

use lockstep_wire::diagnosis::UsageRow;
use lockstep_wire::limit::WAIT_MS_MAX;
use lockstep_wire::policy::namespace_of;
use lockstep_wire::reply::WaiterView;
use lockstep_wire::request::Mode;
use lockstep_wire::{LogIndex, RequestId, SessionId};

use crate::table::collections::slab::Slot;
use crate::table::record::{ClaimState, Hold, HoldSlot, LockSlot, SessionSlot, WaitSlot};
use crate::table::state::Table;
use crate::table::view::{HoldRef, SessionRef};

/// Orders the shared holds of sessions that have a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RegistrationKey {
    pub(crate) token: u64,
    /// The hold's slot, because one entry can grant several holds.
    pub(crate) slot: u32,
}

impl RegistrationKey {
    /// Returns `None` unless the hold is a registration.
    pub(in crate::table) fn of(slot: HoldSlot, hold: &Hold) -> Option<RegistrationKey> {
        let is_registration = hold.mode == Mode::Shared
            && hold.acquire_id != RequestId::LEASE
            && !hold.payload.value().is_empty();
        is_registration.then(|| RegistrationKey { token: hold.token.0, slot: slot.number() })
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Contention {
    /// All waits, by enqueue index.
    pub(in crate::table) waits: BTreeSet<(LogIndex, WaitSlot)>,
    /// The locks with waits, by queue length.
    pub(in crate::table) queues: BTreeSet<(Reverse<u32>, LockSlot)>,
    /// The live sessions with logged silence.
    pub(in crate::table) silent: BTreeSet<SessionSlot>,
    pub(in crate::table) registrations: BTreeSet<RegistrationKey>,
}

impl Contention {
    /// Records a new wait, which made its queue `len` long.
    pub(in crate::table) fn on_enqueued(
        &mut self,
        index: LogIndex,
        wait: WaitSlot,
        lock: LockSlot,
        len: u32,
    ) {
        self.waits.insert((index, wait));
        self.resize_queue(lock, len - 1, len);
    }

    /// Records the removal of a wait, which left its queue `len` long.
    pub(in crate::table) fn on_dequeued(
        &mut self,
        index: LogIndex,
        wait: WaitSlot,
        lock: LockSlot,
        len: u32,
    ) {
        self.waits.remove(&(index, wait));
        self.resize_queue(lock, len + 1, len);
    }

    fn resize_queue(&mut self, lock: LockSlot, from: u32, to: u32) {
        if from > 0 {
            self.queues.remove(&(Reverse(from), lock));
        }
        if to > 0 {
            self.queues.insert((Reverse(to), lock));
        }
    }

    pub(in crate::table) fn set_silent(&mut self, session: SessionSlot, is_silent: bool) {
        if is_silent {
            self.silent.insert(session);
        } else {
            self.silent.remove(&session);
        }
    }

    /// Frees one entry of each index. Returns `false` if all were empty.
    pub(in crate::table) fn free_one(&mut self) -> bool {
        self.waits.pop_first().is_some()
            | self.queues.pop_first().is_some()
            | self.silent.pop_first().is_some()
            | self.registrations.pop_first().is_some()
    }
}

impl Table {
    /// Iterates over the waits enqueued after `after`, oldest first, with their enqueue index and lock name.
    /// The waiter is `None` if its session has ended, and has no position.
    pub(crate) fn waits_after(
        &self,
        after: LogIndex,
    ) -> impl Iterator<Item = (LogIndex, &str, Option<WaiterView<'_>>)> {
        let start = Bound::Excluded((after, WaitSlot::LAST));
        self.contention.waits.range((start, Bound::Unbounded)).map(|&(index, slot)| {
            self.waits.count_scan();
            let wait = &self.waits[slot];
            let waiter = self.is_live(wait.session).then(|| WaiterView {
                session: wait.session_id,
                acquire_id: wait.acquire_id,
                mode: wait.mode,
                position: 0,
                since_ms: wait.since_ms,
                client_id: self.client_id(wait.session, &wait.payload),
                principal: self.principal_name(wait.session, &wait.payload),
            });
            (index, &*self.locks[wait.lock].name, waiter)
        })
    }

    /// Iterates over the names of the locks with waits, longest queue first.
    pub(crate) fn contended_locks(&self) -> impl Iterator<Item = &str> {
        let queues = self.contention.queues.iter().inspect(|_| self.locks.count_scan());
        queues.map(|(_, lock)| &*self.locks[*lock].name)
    }

    /// Iterates over the sessions with logged silence.
    pub(crate) fn silent_sessions(&self) -> impl Iterator<Item = SessionRef<'_>> {
        let slots = self.contention.silent.iter().inspect(|_| self.sessions.count_scan());
        slots.filter_map(|slot| self.session_at(*slot))
    }

    /// Iterates over the namespaces that have locks, with one seek for each.
    pub(crate) fn namespaces_in_use(&self) -> impl Iterator<Item = &str> {
        let first_from = |from: &str| self.locks_from(from).next().map(|(name, _)| namespace_of(name));
        // `0` is the character after `/`.
        std::iter::successors(first_from(""), move |namespace| first_from(&format!("/ls/{namespace}0")))
    }

    /// Returns a namespace's counts, which include the unreaped claims of ended sessions.
    pub(crate) fn usage_of<'a>(&self, namespace: &'a str) -> UsageRow<'a> {
        self.locks.count_scan();
        let records = self.usage.of(namespace);
        UsageRow { namespace, holds: records.holds, waits: records.waits, ..UsageRow::default() }
    }

    /// Like [`Table::usage_of`], for the whole cell.
    pub(crate) fn total_usage(&self) -> UsageRow<'static> {
        let count = |len: usize| u32::try_from(len).unwrap_or(u32::MAX);
        UsageRow { holds: count(self.holds.len()), waits: count(self.waits.len()), ..UsageRow::default() }
    }

    /// Iterates over the registrations, oldest first. Those of ended sessions are included until they are
    /// reaped.
    pub(crate) fn registrations_after(
        &self,
        after: Option<RegistrationKey>,
    ) -> impl Iterator<Item = (RegistrationKey, HoldRef<'_>)> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let keys = self.contention.registrations.range((start, Bound::Unbounded));
        keys.inspect(|_| self.holds.count_scan()).map(|key| (*key, self.hold_at(HoldSlot::new(key.slot))))
    }

    /// Returns how long an acquire has been queued by the cell's wall clock, or 0 if that is unknown.
    pub(crate) fn waited_ms(&self, session: SessionId, acquire_id: RequestId) -> u64 {
        let claim = self.live_session(session).ok().and_then(|slot| self.sessions[slot].claim(acquire_id));
        let Some(ClaimState::Waiting(wait)) = claim.map(|claim| claim.state) else { return 0 };
        let since_ms = self.waits[wait].since_ms;
        if since_ms == 0 { 0 } else { self.wall_ms().saturating_sub(since_ms).min(WAIT_MS_MAX.into()) }
    }
}
