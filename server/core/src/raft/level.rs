//! Keeps nodes away from feature levels that they do not support (`docs/design/upgrades.md`).
//!
//! - A leader proposes a raise only if every member announced support for it on its current link.
//! - A member may be downgraded right after that, so a follower also checks all that it stores.
//! - A replica that has applied a raise rejects peers without support.

use lockstep_wire::peer::PeerRejection;
use lockstep_wire::{FeatureLevel, Levels, NodeId, mutant};

use super::Raft;
use crate::{Effect, Effects, Report, Time};

impl Raft {
    /// The levels that `node` supports, if it is this node or has sent a hello on its current link.
    pub fn levels_of(&self, node: NodeId) -> Option<Levels> {
        if node == self.config.node {
            Some(self.config.levels)
        } else {
            self.peers[self.find_peer(node)?].levels
        }
    }

    /// Records the level of the applied state, and rejects the peers that do not support it.
    pub(crate) fn set_level(&mut self, level: FeatureLevel, fx: &mut Effects) {
        self.level = level;
        for peer_index in 0..self.peers.len() {
            let peer = &mut self.peers[peer_index];
            if peer.hello.take_if(|hello| !hello.levels.contains(level)).is_some() {
                peer.rejection = Some(PeerRejection::UnsupportedLevel);
                let node = peer.node;
                self.reject(node, PeerRejection::UnsupportedLevel, fx);
            }
        }
    }

    /// Explains why this leader must not propose a raise to `level` now.
    pub(crate) fn raise_error(&self, level: FeatureLevel, now: Time) -> Option<String> {
        mutant!(RaiseIgnoresMembers, {
            if self.config.levels.contains(level) {
                return None;
            }
        });
        // An uncommitted removal may be reverted.
        if self.is_membership_changing() {
            return Some("a membership change is not committed yet; retry later".to_owned());
        }
        self.membership().members().iter().map(|member| member.node).find_map(|node| {
            match self.levels_of(node) {
                Some(levels) if !levels.contains(level) => {
                    Some(format!("node {node} supports only feature {levels}; upgrade it first"))
                }
                Some(_) if self.is_reachable(node, now) => None,
                Some(_) | None => Some(format!("node {node} is unreachable; start or remove it first")),
            }
        })
    }

    /// Returns whether this node may store data of `level` from the leader `from`, and reports it if not.
    pub(crate) fn check_level(&self, from: NodeId, level: FeatureLevel, fx: &mut Effects) -> bool {
        mutant!(FollowerIgnoresLevel, { return true });
        let cell = self.config.cell;
        let levels = self.config.levels;
        if level > levels.max {
            let reason = format!(
                "cell {cell}: leader {from} uses feature level {level}, but this version supports only \
                 {levels}; upgrade this node"
            );
            fx.push(Effect::Report(Report::Rejected { peer: from, reason }));
        }
        level <= levels.max
    }
}
