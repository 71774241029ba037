//! The workers of a pool, their quotas and their partitions, as a watch reports them.

use std::collections::BTreeSet;

use lockstep_wire::mutant;

use super::{PARTITIONS_MAX, index_of};
use crate::watch::{Batch, HoldInfo, HoldSet};

/// Keeps a member's value below 1 KiB.
const STUCK_LISTED_MAX: usize = 100;

/// The value of a worker's hold on `NAME/members`, such as `count=256 id=pod-3 leaving stuck=4,17`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberValue {
    /// The worker's partition count.
    pub count: u32,
    /// The id that it keeps across restarts.
    pub id: Option<String>,
    /// Whether the worker is handing its partitions over.
    pub is_leaving: bool,
    /// The partitions whose work ignores the request to stop.
    pub stuck: BTreeSet<u32>,
}

impl MemberValue {
    /// Returns the value with which a worker joins.
    pub fn new(count: u32, id: Option<String>) -> MemberValue {
        MemberValue { count, id, is_leaving: false, stuck: BTreeSet::new() }
    }

    /// Returns the value to publish.
    pub fn encode(&self) -> Vec<u8> {
        let mut words = vec![format!("count={}", self.count)];
        if let Some(id) = &self.id {
            words.push(format!("id={id}"));
        }
        if self.is_leaving {
            words.push("leaving".to_owned());
        }
        if !self.stuck.is_empty() {
            let indexes: Vec<_> = self.stuck.iter().take(STUCK_LISTED_MAX).map(u32::to_string).collect();
            words.push(format!("stuck={}", indexes.join(",")));
        }
        words.join(" ").into_bytes()
    }

    /// Returns `None` if the holder is not a worker. Unknown words after the count are ignored.
    pub fn parse(value: &[u8]) -> Option<MemberValue> {
        let value = String::from_utf8_lossy(value);
        let field = |prefix| value.split(' ').find_map(|word| word.strip_prefix(prefix)).unwrap_or_default();
        let digits = value.split(' ').next()?.strip_prefix("count=")?;
        let count = digits.parse().ok()?;
        // All libraries must agree on the workers, so only one spelling of a number is accepted.
        let is_valid = count <= PARTITIONS_MAX && !digits.starts_with(['0', '+']);
        is_valid.then(|| MemberValue {
            count,
            id: Some(field("id=").to_owned()).filter(|id| !id.is_empty()),
            is_leaving: value.split(' ').any(|word| word == "leaving"),
            stuck: field("stuck=").split(',').filter_map(|index| index.parse().ok()).collect(),
        })
    }
}

/// A worker's role in its pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WorkerState {
    /// It has a share of the partitions.
    Active,
    /// It waits until all earlier workers with another count have left.
    Waiting,
    /// It waits until all earlier workers with the same id have left or expired.
    Duplicate,
    /// It is handing its partitions over.
    Leaving,
}

impl WorkerState {
    /// Returns the state in lower case.
    pub fn name(self) -> &'static str {
        match self {
            WorkerState::Active => "active",
            WorkerState::Waiting => "waiting",
            WorkerState::Duplicate => "duplicate",
            WorkerState::Leaving => "leaving",
        }
    }
}

/// A worker, as other processes see it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WorkerInfo {
    /// Its hold on `NAME/members`. It holds its partitions in the same session.
    pub hold: HoldInfo,
    /// Its partition count.
    pub count: u32,
    /// The id that it keeps across restarts.
    pub id: Option<String>,
    /// Its role.
    pub state: WorkerState,
    /// How many partitions it should own.
    pub quota: u32,
    /// Up to 100 partitions whose work is still running 2 s after it was asked to stop. The worker may have
    /// lost them.
    pub stuck: BTreeSet<u32>,
}

/// The holders of a pool's two locks.
#[derive(Debug)]
pub struct Pool {
    members_lock: String,
    partitions_lock: String,
    holds: HoldSet,
}

impl Pool {
    /// Creates an empty view of the pool called `name`.
    pub fn new(name: &str) -> Pool {
        Pool {
            members_lock: format!("{name}/members"),
            partitions_lock: format!("{name}/partitions"),
            holds: HoldSet::default(),
        }
    }

    /// Returns the name of the shared lock that every worker holds.
    pub fn members_lock(&self) -> &str {
        &self.members_lock
    }

    /// Returns the name of the semaphore whose slots are the partitions.
    pub fn partitions_lock(&self) -> &str {
        &self.partitions_lock
    }

    /// Applies a batch from a watch on the members, or on the pool's prefix. Other locks are ignored.
    pub fn apply(&mut self, batch: Batch) {
        if batch.is_initial_state {
            self.holds = HoldSet::default();
        }
        for change in batch.changes {
            if change.name() == self.members_lock || change.name() == self.partitions_lock {
                self.holds.apply(change);
            }
        }
    }

    /// Returns the workers in the order in which they joined.
    pub fn workers(&self) -> Vec<WorkerInfo> {
        let mut workers: Vec<WorkerInfo> = Vec::new();
        let mut counts_agree = true;
        let mut ids = BTreeSet::new();
        for hold in self.holds.of_lock(&self.members_lock) {
            let Some(MemberValue { count, id, is_leaving, stuck }) = MemberValue::parse(&hold.value) else {
                continue;
            };
            counts_agree &= workers.first().is_none_or(|first| first.count == count);
            mutant!(LeavingWorkerForgotten, {
                counts_agree = workers.iter().all(|it| it.count == count || it.state == WorkerState::Leaving);
            });
            let is_duplicate = id.clone().is_some_and(|id| !ids.insert(id));
            let state = if is_leaving {
                WorkerState::Leaving
            } else if !counts_agree {
                WorkerState::Waiting
            } else if is_duplicate {
                WorkerState::Duplicate
            } else {
                WorkerState::Active
            };
            workers.push(WorkerInfo { hold: hold.clone(), count, id, state, quota: 0, stuck });
        }
        let active: Vec<_> = workers.iter_mut().filter(|it| it.state == WorkerState::Active).collect();
        let total = u32::try_from(active.len()).expect("a lock's holders are bounded");
        // The remainder goes to the oldest workers, so that a join raises no quota and a departure lowers
        // none.
        for (rank, worker) in (0..).zip(active) {
            worker.quota = worker.count / total + u32::from(rank < worker.count % total);
            mutant!(RemainderUnassigned, { worker.quota = worker.count / total });
            mutant!(RemainderToNewest, { worker.quota = (worker.count + rank) / total });
        }
        workers
    }

    /// Returns the owner of each partition. This needs a watch on the pool's prefix.
    pub fn assignment(&self) -> Assignment {
        let workers = self.workers();
        let count = workers.first().map_or(0, |first| first.count);
        // The holds of an ended session disappear one by one, and its slots may belong to an earlier count.
        let sessions: BTreeSet<_> =
            workers.iter().filter(|it| it.count == count).map(|it| it.hold.session.id).collect();
        let mut owners = vec![None; count as usize];
        for hold in self.holds.of_lock(&self.partitions_lock) {
            if sessions.contains(&hold.session.id)
                && let Some(owner) = owners.get_mut(usize::from(hold.slot))
            {
                *owner = Some(hold.clone());
            }
        }
        Assignment { workers, owners }
    }
}

/// The owners of a pool's partitions at one revision.
///
/// It is a hint for routing: a partition can move at any time, so its worker must still check the fence.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assignment {
    workers: Vec<WorkerInfo>,
    owners: Vec<Option<HoldInfo>>,
}

impl Assignment {
    /// Returns the partition count in effect, or `None` if the pool has no workers.
    pub fn count(&self) -> Option<u32> {
        self.workers.first().map(|first| first.count)
    }

    /// Returns the hold on a partition, or `None` if it is unowned or does not exist. The hold's value is the
    /// worker's address.
    pub fn owner(&self, index: u32) -> Option<&HoldInfo> {
        self.owners.get(index as usize)?.as_ref()
    }

    /// Returns the [owner](Assignment::owner) of the partition that `key` maps to.
    pub fn owner_of(&self, key: impl AsRef<[u8]>) -> Option<&HoldInfo> {
        self.owner(index_of(key.as_ref(), self.count()?))
    }

    /// Returns the workers in the order in which they joined.
    pub fn workers(&self) -> &[WorkerInfo] {
        &self.workers
    }
}
