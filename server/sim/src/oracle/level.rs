//! Checks feature levels in a cluster of mixed versions (`docs/design/upgrades.md`).
//!
//! The other oracles check that all versions reach the same state and digest at each index.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_wire::entry::{AdminCommand, Command};
use lockstep_wire::{FeatureLevel, Levels, NodeId};

use super::{Verdict, violated};

/// This covers appended, recovered and installed data, and so everything that the node can acknowledge.
pub const STORED: &str = "a node holds only levels that it supports (docs/design/upgrades.md)";
/// A member may have been downgraded since, which the leader cannot know.
pub const RAISED: &str = "a raise needs every member's support (docs/design/upgrades.md)";
/// Otherwise a rollback would fail.
pub const ACTIVE: &str = "only a raise exceeds the active level (docs/design/upgrades.md)";
/// A node refuses its directory only after it stored a raise, or one was committed.
pub const ROLLBACK: &str = "a downgrade works until the level is raised (docs/design/upgrades.md)";

/// The versions that the nodes have run.
#[derive(Debug, Default)]
pub struct Versions {
    running: BTreeMap<NodeId, FeatureLevel>,
    newest: BTreeMap<NodeId, FeatureLevel>,
    stored_raise: BTreeSet<NodeId>,
    is_raised: bool,
}

impl Versions {
    /// Records the version of a new process.
    pub fn on_started(&mut self, node: NodeId, levels: Levels) {
        self.running.insert(node, levels.max);
        let newest = self.newest.entry(node).or_default();
        *newest = levels.max.max(*newest);
    }

    /// Checks the level of an entry in a running node's log, or of its state.
    ///
    /// # Errors
    ///
    /// Fails if the node does not support it.
    pub fn on_stored(&mut self, node: NodeId, level: FeatureLevel) -> Verdict {
        if level <= FeatureLevel::FIRST {
            return Ok(());
        }
        self.stored_raise.insert(node);
        match self.running[&node] {
            max if level > max => violated(STORED, format!("node {node} of level {max} holds level {level}")),
            _ => Ok(()),
        }
    }

    /// Checks an entry that a leader with these members creates at the `active` level.
    ///
    /// # Errors
    ///
    /// Fails if it is above that level, unless it is a raise that all members have supported.
    pub fn on_proposed(
        &self,
        command: &Command<'_>,
        active: FeatureLevel,
        mut members: impl Iterator<Item = NodeId>,
    ) -> Verdict {
        let Command::Admin(AdminCommand::RaiseLevel(level)) = command else {
            let is_active = command.level() <= active;
            return if is_active {
                Ok(())
            } else {
                violated(ACTIVE, format!("{command:?} at level {active}"))
            };
        };
        match members.find(|node| self.newest.get(node).is_none_or(|newest| newest < level)) {
            Some(node) => violated(RAISED, format!("node {node} has never supported level {level}")),
            None => Ok(()),
        }
    }

    /// Records a committed raise.
    pub fn on_raised(&mut self) {
        self.is_raised = true;
    }

    /// Checks a node that refuses to start because it is too old.
    ///
    /// # Errors
    ///
    /// Fails if its directory cannot contain a newer level.
    pub fn on_refused(&self, node: NodeId) -> Verdict {
        if self.is_raised || self.stored_raise.contains(&node) {
            Ok(())
        } else {
            violated(ROLLBACK, format!("node {node} does not start"))
        }
    }
}
