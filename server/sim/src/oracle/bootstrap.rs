//! Checks that a cell is bootstrapped only once (guarantee 8; `docs/design/membership.md`).
//!
//! No node may consider a cell bootstrapped until every initial member has durably stored the same manifest.

use lockstep_wire::peer::Manifest;
use lockstep_wire::{BootstrapId, NodeId};

use super::{Verdict, violated};

/// The rule that this oracle checks.
pub const RULE: &str = "bootstrap requires all initial members to store the manifest (guarantee 8)";
const ONCE: &str = "a cell is bootstrapped once per epoch (guarantee 8)";

/// Tracks which nodes have stored which manifest.
#[derive(Debug, Default)]
pub struct BootstrapOracle {
    stored: Vec<(NodeId, BootstrapId)>,
    completed: Option<BootstrapId>,
}

impl BootstrapOracle {
    /// Resets the oracle, because a restored cell bootstraps again.
    pub fn on_restored(&mut self) {
        *self = BootstrapOracle::default();
    }

    /// Records that `manifest` is durable on `node`.
    pub fn on_stored(&mut self, node: NodeId, manifest: &Manifest<'_>) {
        let stored = (node, manifest.bootstrap_id);
        if !self.stored.contains(&stored) {
            self.stored.push(stored);
        }
    }

    /// Checks a node that considers the cell bootstrapped.
    ///
    /// # Errors
    ///
    /// Fails if a member listed in the manifest has not stored it, or another bootstrap has completed.
    pub fn on_bootstrapped(&mut self, node: NodeId, manifest: &Manifest<'_>) -> Verdict {
        if *self.completed.get_or_insert(manifest.bootstrap_id) != manifest.bootstrap_id {
            return violated(ONCE, format!("node {node} completed a second bootstrap"));
        }
        let has_stored = |member: NodeId| self.stored.contains(&(member, manifest.bootstrap_id));
        match manifest.members.iter().map(|member| member.node).find(|member| !has_stored(*member)) {
            None => Ok(()),
            Some(member) => violated(
                RULE,
                format!("node {node} completed bootstrap, but node {member} has not stored the manifest"),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::peer::MemberIncarnation;
    use lockstep_wire::{Incarnation, Rows};

    use super::*;

    #[test]
    fn detects_bootstrap_with_missing_or_different_manifest() {
        let member = |node| MemberIncarnation { node: NodeId(node), incarnation: Incarnation([1; 16]) };
        let members = [member(1), member(2)];
        let manifest = |bootstrap| Manifest {
            bootstrap_id: BootstrapId([bootstrap; 16]),
            members: Rows::Slice(&members),
        };
        let mut oracle = BootstrapOracle::default();
        oracle.on_stored(NodeId(1), &manifest(1));
        oracle.on_stored(NodeId(2), &manifest(2));
        let verdict = oracle.on_bootstrapped(NodeId(3), &manifest(1));
        assert_eq!(verdict.map_err(|violation| violation.rule), Err(RULE));
        oracle.on_stored(NodeId(2), &manifest(1));
        assert_eq!(oracle.on_bootstrapped(NodeId(3), &manifest(1)), Ok(()));
        let verdict = oracle.on_bootstrapped(NodeId(2), &manifest(2));
        assert_eq!(verdict.map_err(|violation| violation.rule), Err(ONCE));
        oracle.on_restored();
        assert!(oracle.on_bootstrapped(NodeId(1), &manifest(1)).is_err());
    }
}
