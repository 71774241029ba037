//! Indexes that find the oldest waits, the longest queues and the silent sessions without a full scan.
//!
//! They are derived from the records and used only for display. An uncontended lock never touches them.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Bound;

use lockstep_wire::LogIndex;
use lockstep_wire::diagnosis::UsageRow;
use lockstep_wire::policy::namespace_of;
use lockstep_wire::reply::WaiterView;

use crate::table::policy::key_of;
use crate::table::record::{LockSlot, SessionSlot, WaitSlot};
use crate::table::state::Table;
use crate::table::view::SessionRef;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Contention {
    /// All waits, by enqueue index.
    pub(in crate::table) waits: BTreeSet<(LogIndex, WaitSlot)>,
    /// The locks with waits, by queue length.
    pub(in crate::table) queues: BTreeSet<(Reverse<u32>, LockSlot)>,
    /// The live sessions with logged silence.
    pub(in crate::table) silent: BTreeSet<SessionSlot>,
}

impl Contention {
    /// Records a new wait, which made its queue `len` long.
    pub(in crate::table) fn on_enqueued(&mut self, wait: (LogIndex, WaitSlot), lock: LockSlot, len: u32) {
        self.waits.insert(wait);
        self.resize_queue(lock, len - 1, len);
    }

    /// Records the removal of a wait, which left its queue `len` long.
    pub(in crate::table) fn on_dequeued(&mut self, wait: (LogIndex, WaitSlot), lock: LockSlot, len: u32) {
        self.waits.remove(&wait);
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
        let key = key_of(namespace);
        UsageRow { namespace, holds: self.usage.holds.get(key), waits: self.usage.waits.get(key) }
    }
}
