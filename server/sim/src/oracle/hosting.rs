//! Checks which replicas a data directory runs (`docs/design/groups.md`).
//!
//! `membership` checks that only a removed replica retires. A replica that a restart brings back must pass
//! the usual recovery checks.

use std::collections::BTreeMap;

use lockstep_wire::peer::Manifest;
use lockstep_wire::{CellId, CellSet, NodeId};

use super::{Verdict, violated};

/// A process runs the cells of its superblock, except for the retired ones.
pub const SHRINKS: &str = "a node's cell set only shrinks, and only by retirement (docs/design/groups.md)";
/// The simulated host checks this for snapshots, and recovery for everything else.
pub const RELEASES: &str = "a replica keeps its data until its retirement is durable (guarantee 8)";
/// Every member in a manifest was formatted with all cells.
pub const BOOTSTRAPS: &str = "only nodes with all cells bootstrap (docs/design/groups.md)";

#[derive(Clone, Copy, Debug)]
struct Replicas {
    formatted: CellSet,
    /// Retirement has begun, so the next process may lack these.
    may_be_gone: CellSet,
    /// Retirement is durable.
    gone: CellSet,
}

/// The replicas of each node's current data directory.
#[derive(Debug)]
pub struct Hosting {
    all: CellSet,
    nodes: BTreeMap<NodeId, Replicas>,
}

impl Hosting {
    /// Creates the oracle for a cluster of `cells` cells. A node has all of them until it is formatted again.
    pub fn new(cells: u16) -> Hosting {
        Hosting { all: CellSet::all(cells), nodes: BTreeMap::new() }
    }

    fn replicas(&mut self, node: NodeId) -> &mut Replicas {
        let none = CellSet::default();
        self.nodes.entry(node).or_insert(Replicas { formatted: self.all, may_be_gone: none, gone: none })
    }

    /// Records a new data directory.
    pub fn on_formatted(&mut self, node: NodeId, cells: CellSet) {
        self.nodes.remove(&node);
        self.replicas(node).formatted = cells;
    }

    /// Records that a replica has begun to retire.
    pub fn on_retiring(&mut self, node: NodeId, cell: CellId) {
        let replicas = self.replicas(node);
        replicas.may_be_gone = replicas.may_be_gone.union(CellSet::of(cell));
    }

    /// Records that the `Retired` records of `cells` are durable.
    pub fn on_retired(&mut self, node: NodeId, cells: CellSet) {
        let replicas = self.replicas(node);
        replicas.gone = replicas.gone.union(cells);
    }

    /// Whether a crash has interrupted the retirement of one of the `running` cells of a new process.
    pub fn was_interrupted(&mut self, node: NodeId, running: CellSet) -> bool {
        !self.replicas(node).may_be_gone.intersection(running).is_empty()
    }

    /// Checks the cells of a new process.
    ///
    /// # Errors
    ///
    /// Fails if it has a replica that is gone or never existed, or lacks one that has not retired.
    pub fn on_started(&mut self, node: NodeId, running: CellSet) -> Verdict {
        let replicas = self.replicas(node);
        let Replicas { formatted, may_be_gone, gone } = *replicas;
        let missing = formatted.without(running);
        if !running.without(formatted.without(gone)).is_empty() || !missing.without(may_be_gone).is_empty() {
            return violated(SHRINKS, format!("node {node} runs cells [{running}], but has {replicas:?}"));
        }
        *replicas = Replicas { formatted, may_be_gone: missing, gone: missing };
        Ok(())
    }

    /// Checks a stored manifest.
    ///
    /// # Errors
    ///
    /// Fails if one of its members was formatted with only some cells.
    pub fn on_manifest(&mut self, cell: CellId, manifest: &Manifest<'_>) -> Verdict {
        let all = self.all;
        match manifest.members.iter().find(|member| self.replicas(member.node).formatted != all) {
            Some(member) => violated(BOOTSTRAPS, format!("node {} bootstraps cell {cell}", member.node)),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_may_return_only_until_its_retirement_is_durable_or_observed() {
        let node = NodeId(1);
        let both = CellSet::all(2);
        let first = CellSet::all(1);
        let mut oracle = Hosting::new(2);
        assert!(oracle.on_started(node, first).is_err(), "cell 1 vanished");
        oracle.on_retiring(node, CellId(1));
        assert_eq!(oracle.on_started(node, both), Ok(()));
        oracle.on_retiring(node, CellId(1));
        assert_eq!(oracle.on_started(node, first), Ok(()));
        assert!(oracle.on_started(node, both).is_err(), "cell 1 returned");
        oracle.on_retiring(node, CellId(0));
        oracle.on_retired(node, first);
        assert!(oracle.on_started(node, first).is_err(), "cell 0 returned");
    }
}
