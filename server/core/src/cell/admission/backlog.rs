//! Limits the entries that clients have proposed and the leader has not yet applied and written
//! (`docs/design/overload.md`).
//!
//! Entries commit in order and the cells of a shard share one WAL, so this backlog delays every write of the
//! shard.

use std::collections::{BTreeSet, VecDeque};

use lockstep_flow::{Charge, Class, Flow, Ledger};
use lockstep_wire::LogIndex;

use crate::effect::ConnectionId;
use crate::limits::{OPEN_COST_WHILE_BEHIND, WRITE_BACKLOG, WRITE_BYTES_PER_UNIT, WRITE_COST_MAX};
use crate::table::{Cost, LockSlot};

/// Records that an entry can remove in the time of one work unit.
const REMOVALS_PER_UNIT: usize = 2;

/// The write backlog of all cells of a shard, in work units. See [`crate::Cell::step`].
#[derive(Debug)]
pub struct WriteBacklog {
    /// Opens and acquires.
    additions: Ledger,
    /// Releases and lease renewals, which a flow's own acquires must not starve.
    releases: Ledger,
}

impl Default for WriteBacklog {
    fn default() -> WriteBacklog {
        WriteBacklog { additions: Ledger::new(WRITE_BACKLOG), releases: Ledger::new(WRITE_BACKLOG) }
    }
}

impl WriteBacklog {
    fn ledger(&mut self, class: Class) -> &mut Ledger {
        match class {
            Class::Open | Class::Acquire | Class::Read => &mut self.additions,
            Class::Release => &mut self.releases,
        }
    }
}

/// A client's request for an entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Write {
    pub(crate) flow: Flow,
    pub(crate) connection: ConnectionId,
    pub(crate) class: Class,
    /// The records that the entry will visit.
    pub(crate) cost: Cost,
    /// Whether it opens a session while the leader is behind with expiries.
    pub(crate) delays_expiry: bool,
}

/// A write that has room in the backlog. Pass it to [`Admission::on_proposed`] or [`Admission::cancel`].
#[derive(Debug)]
pub(crate) struct Admitted {
    class: Class,
    charge: Charge,
    /// The lock whose dead holds the charge includes.
    clears: Option<LockSlot>,
}

/// One cell's entries in the write backlog.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    /// In log order.
    entries: VecDeque<(LogIndex, Admitted)>,
    /// The locks whose dead holds an entry has already paid for.
    clearing: BTreeSet<LockSlot>,
}

impl Admission {
    /// The number of this cell's entries in the backlog.
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns `None` if the write's flow must back off.
    pub(crate) fn admit(&mut self, write: Write, backlog: &mut WriteBacklog) -> Option<Admitted> {
        let Write { flow, connection, class, cost, delays_expiry } = write;
        let dead_holds = cost.dead_holds.filter(|dead| !self.clearing.contains(&dead.lock));
        let removals = (cost.scans + dead_holds.map_or(0, |dead| dead.count_max)) as usize;
        let base = if delays_expiry { OPEN_COST_WHILE_BEHIND } else { 1 };
        let units = WRITE_COST_MAX.min(base + removals / REMOVALS_PER_UNIT);
        let charge = backlog.ledger(class).admit(flow, connection, class, units)?;
        let clears = dead_holds.map(|dead| dead.lock);
        self.clearing.extend(clears);
        Some(Admitted { class, charge, clears })
    }

    /// Keeps the charge, increased for the entry's size, until the entry is finished.
    pub(crate) fn on_proposed(
        &mut self,
        mut admitted: Admitted,
        index: LogIndex,
        bytes: usize,
        backlog: &mut WriteBacklog,
    ) {
        backlog.ledger(admitted.class).add(&mut admitted.charge, bytes / WRITE_BYTES_PER_UNIT);
        self.entries.push_back((index, admitted));
    }

    /// Refunds a write.
    pub(crate) fn cancel(&mut self, admitted: Admitted, backlog: &mut WriteBacklog) {
        backlog.ledger(admitted.class).refund(admitted.charge);
        if let Some(lock) = admitted.clears {
            self.clearing.remove(&lock);
        }
    }

    /// Refunds the entries up to and including `through`.
    pub(crate) fn on_finished(&mut self, through: LogIndex, backlog: &mut WriteBacklog) {
        while self.entries.front().is_some_and(|(index, _)| *index <= through)
            && let Some((_, admitted)) = self.entries.pop_front()
        {
            self.cancel(admitted, backlog);
        }
    }

    /// Refunds all entries. The next leader decides what becomes of them.
    pub(crate) fn on_stepped_down(&mut self, backlog: &mut WriteBacklog) {
        self.on_finished(LogIndex(u64::MAX), backlog);
    }
}
