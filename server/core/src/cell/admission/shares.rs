//! Divides the backlog of unapplied entries between connections (`docs/design/shard.md`).
//!
//! Each connection has a small guaranteed share. Entries beyond it come from a common pool, and do not count
//! against other connections, so a flood is rejected before it delays or displaces ordinary requests.
//!
//! Entries commit in order, so the backlog delays every write. While sources compete, each has a limit too.
//! The cells of a shard share one WAL, so the sources of all busy cells divide one pool's worth.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lockstep_wire::LogIndex;

use crate::effect::ConnectionId;
use crate::round_robin::Source;
use crate::table::{Cost, LockSlot};

/// Backlog, in entries, below which proposals are not tracked. This keeps the accounting off the hot path.
pub(crate) const TRACKED_BACKLOG_MIN: u64 = 256;
/// Each connection's guaranteed share.
const SHARE_BYTES: usize = 4 * 1024;
/// Entries in all shares at which only a connection's first entry is guaranteed. Otherwise a few hundred
/// connections could fill the backlog with their shares alone.
const SHARED_ENTRIES_MAX: u64 = 2_048;
/// Size of the common pool.
const POOL_BYTES: usize = 2 * 1024 * 1024;
/// Entries in the common pool. Reads and keep-alives wait until the committed ones are applied.
const POOL_ENTRIES: u64 = 8_192;
/// Total at which a share shrinks to one entry.
const TOTAL_BYTES_MAX: usize = 3 * 1024 * 1024;
/// The limit of one source while sources compete. An entry counts as at least [`SOURCE_ENTRY_BYTES_MIN`].
const SOURCE_BYTES_MAX: usize = 2_048 * SOURCE_ENTRY_BYTES_MIN;
const SOURCE_ENTRY_BYTES_MIN: usize = 256;
/// Sources compete for this many tracked entries after two of them have proposed.
const COMPETITION_ENTRIES: u32 = 262_144;
/// The [`Cost`] that the sources divide equally, in multiples of the cell's apply budget. For all cells of a shard,
/// that is about 0.2 s of work. One source gets at most half.
const COST_ITERATIONS: usize = 4;
/// Lower bound of that total, so that requests can still be pipelined in a shard with many cells.
const TOTAL_COST_MIN: usize = 2_048;

#[derive(Debug)]
struct Proposal {
    index: LogIndex,
    source: Source,
    connection: ConnectionId,
    bytes: usize,
    is_pooled: bool,
}

/// The clients' entries that this leader has not yet both applied and written.
#[derive(Debug, Default)]
pub(crate) struct Shares {
    proposals: VecDeque<Proposal>,
    bytes_by_connection: BTreeMap<ConnectionId, usize>,
    total_bytes: usize,
    pooled_bytes: usize,
    pooled_entries: u64,
    bytes_by_source: BTreeMap<Source, usize>,
    last_source: Option<Source>,
    /// Counts down from [`COMPETITION_ENTRIES`].
    competition_left: u32,
    /// The number of cells in the shard that have a tracked backlog.
    pub(crate) busy_cells: usize,
}

impl Shares {
    /// Returns how many backlog entries do not count against `connection`, or `None` if it must back off.
    pub(crate) fn exempt_entries(&self, connection: ConnectionId) -> Option<u64> {
        let bytes = self.bytes_by_connection.get(&connection).copied().unwrap_or(0);
        if bytes > 0 && self.total_bytes >= TOTAL_BYTES_MAX {
            None
        } else if self.is_within_share(bytes) {
            Some(self.pooled_entries)
        } else {
            (self.pooled_bytes < POOL_BYTES && self.pooled_entries < POOL_ENTRIES).then_some(0)
        }
    }

    /// Whether the next entry of a connection that has `bytes` in the backlog is guaranteed.
    fn is_within_share(&self, bytes: usize) -> bool {
        let entries = self.proposals.len() as u64 - self.pooled_entries;
        bytes == 0 || (bytes < SHARE_BYTES && entries < SHARED_ENTRIES_MAX)
    }

    pub(crate) fn is_used_by(&self, connection: ConnectionId) -> bool {
        self.bytes_by_connection.contains_key(&connection)
    }

    /// What a source has in the backlog, or 0 unless sources or cells compete.
    fn competing_bytes(&self, source: impl FnOnce() -> Source) -> usize {
        match (self.competition_left > 0 || self.busy_cells > 1) && !self.proposals.is_empty() {
            true => self.bytes_by_source.get(&source()).copied().unwrap_or(0),
            false => 0,
        }
    }

    /// Whether a source must back off in favour of others.
    pub(crate) fn is_source_full(&self, source: impl FnOnce() -> Source) -> bool {
        let bytes_max = if self.competition_left > 0 { SOURCE_BYTES_MAX } else { POOL_BYTES };
        let parts = if self.busy_cells > 1 { self.busy_cells * self.bytes_by_source.len().max(1) } else { 1 };
        self.competing_bytes(source) >= bytes_max.min(POOL_BYTES / parts).max(SHARE_BYTES)
    }

    /// Whether a source competes with others and has more than one connection's share.
    pub(crate) fn is_source_busy(&self, source: impl FnOnce() -> Source) -> bool {
        self.competing_bytes(source) >= SHARE_BYTES
    }

    pub(crate) fn on_proposed(
        &mut self,
        index: LogIndex,
        source: Source,
        connection: ConnectionId,
        bytes: usize,
    ) {
        self.competition_left = match self.last_source.replace(source) {
            Some(last) if last != source => COMPETITION_ENTRIES,
            _ => self.competition_left.saturating_sub(1),
        };
        *self.bytes_by_source.entry(source).or_default() += bytes.max(SOURCE_ENTRY_BYTES_MIN);
        let used = self.bytes_by_connection.entry(connection).or_default();
        let before = std::mem::replace(used, *used + bytes);
        let is_pooled = !self.is_within_share(before);
        self.total_bytes += bytes;
        if is_pooled {
            self.pooled_bytes += bytes;
            self.pooled_entries += 1;
        }
        self.proposals.push_back(Proposal { index, source, connection, bytes, is_pooled });
    }

    /// Frees the shares of the entries up to and including `through`.
    pub(crate) fn release(&mut self, through: LogIndex) {
        while let Some(&Proposal { index, source, connection, bytes, is_pooled }) = self.proposals.front()
            && index <= through
        {
            self.proposals.pop_front();
            refund(&mut self.bytes_by_connection, connection, bytes);
            refund(&mut self.bytes_by_source, source, bytes.max(SOURCE_ENTRY_BYTES_MIN));
            self.total_bytes -= bytes;
            if is_pooled {
                self.pooled_bytes -= bytes;
                self.pooled_entries -= 1;
            }
        }
    }
}

/// The unapplied entries that take much longer to apply than their size suggests.
#[derive(Debug, Default)]
pub(crate) struct CostlyEntries {
    /// Each entry's charge, and the lock whose dead holds that includes.
    entries: VecDeque<(LogIndex, Source, usize, Option<LockSlot>)>,
    granted: BTreeSet<LockSlot>,
    by_source: BTreeMap<Source, usize>,
}

impl CostlyEntries {
    /// Whether a source must back off before it adds another costly entry.
    pub(crate) fn is_full(&self, source: Source, apply_per_iteration: usize) -> bool {
        let total = apply_per_iteration.saturating_mul(COST_ITERATIONS).max(TOTAL_COST_MIN);
        self.by_source.get(&source).is_some_and(|cost| *cost >= total / self.by_source.len().max(2))
    }

    /// Charges an entry whose cost is not zero.
    pub(crate) fn on_proposed(&mut self, index: LogIndex, source: Source, cost: Cost) {
        let grant = cost.grant.filter(|(lock, _)| self.granted.insert(*lock));
        let charge = (cost.scans + grant.map_or(0, |(_, holds)| holds)) as usize;
        *self.by_source.entry(source).or_default() += charge;
        self.entries.push_back((index, source, charge, grant.map(|(lock, _)| lock)));
    }

    /// Refunds the entries up to and including `through`.
    pub(crate) fn release(&mut self, through: LogIndex) {
        while let Some(&(index, source, charge, lock)) = self.entries.front()
            && index <= through
        {
            self.entries.pop_front();
            refund(&mut self.by_source, source, charge);
            if let Some(lock) = lock {
                self.granted.remove(&lock);
            }
        }
    }
}

fn refund<K: Ord>(charges: &mut BTreeMap<K, usize>, key: K, bytes: usize) {
    let used = charges.get_mut(&key).expect("the proposal was charged");
    *used -= bytes;
    if *used == 0 {
        charges.remove(&key);
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::policy::PrincipalId;

    use super::*;

    /// Returns how many entries each source in turn can add, in a shard with `cells` cells.
    fn admitted<const N: usize>(cells: usize, sources: [u64; N]) -> [usize; N] {
        let mut entries = CostlyEntries::default();
        sources.map(|id| {
            let source = Source::Principal(PrincipalId(id));
            let admitted = (0..10_000).take_while(|_| {
                let is_admitted = !entries.is_full(source, crate::APPLY_PER_ITERATION / cells);
                if is_admitted {
                    entries.on_proposed(LogIndex(1), source, Cost { scans: 32, grant: None });
                }
                is_admitted
            });
            admitted.count()
        })
    }

    #[test]
    fn late_source_gets_an_equal_share_of_the_cost() {
        assert_eq!(admitted(1, [1, 2, 3, 4, 1]), [1_024, 1_024, 683, 512, 0]);
    }

    #[test]
    fn cells_of_a_shard_divide_the_cost() {
        assert_eq!([8, 32, 64].map(|cells| admitted(cells, [1])), [[128], [32], [32]]);
    }
}
