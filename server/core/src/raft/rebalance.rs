//! Leader rebalancing: spreads the leaders of cells evenly over the nodes, regardless of load
//! (`docs/design/raft.md`).
//!
//! Leadership is transferred to a cell's preferred leader once that node has been healthy for a while. A
//! leader chosen by an operator is never rebalanced.

use lockstep_wire::NodeId;

use super::membership::LAG_MAX;
use super::{Raft, Role};
use crate::{Effect, Effects, Report, Span, Time};

impl Raft {
    /// The voter that should lead this cell. Cells are assigned round-robin.
    pub fn preferred_leader(&self) -> Option<NodeId> {
        let voters = self.membership().voters().count();
        self.membership().voters().nth(usize::from(self.config.cell.0) % voters.max(1))
    }

    /// Transfers leadership once the preferred leader has been healthy for `rebalance_delay`.
    pub(super) fn maybe_rebalance(&mut self, now: Time, fx: &mut Effects) {
        let Some(to) = self.preferred_leader().filter(|to| self.can_rebalance_to(*to, now)) else {
            self.leadership.preferred_healthy_since = now;
            return;
        };
        let delay = self.config.rebalance_delay;
        if delay > Span(0) && now.since(self.leadership.preferred_healthy_since) >= delay {
            // If this attempt fails, wait the full delay again.
            self.leadership.preferred_healthy_since = now;
            if self.start_transfer(to, false, now, fx) {
                fx.push(Effect::Report(Report::Rebalancing { to }));
            }
        }
    }

    /// Whether a transfer is allowed now and `node` is healthy and caught up.
    fn can_rebalance_to(&self, node: NodeId, now: Time) -> bool {
        let may_transfer = self.role == Role::Leader
            && self.leadership.is_serving
            && !self.leadership.is_requested
            && !self.is_transferring()
            && !self.is_membership_changing()
            && self.stop.is_none();
        let Some(peer_index) =
            self.find_peer(node).filter(|peer_index| may_transfer && self.replicates_to(*peer_index))
        else {
            return false;
        };
        let progress = &self.peers[peer_index].progress;
        now.since(progress.last_contact) <= self.config.election_min
            && progress.matched.0 + LAG_MAX >= self.log.last_index().0
            // Heartbeats bypass the disk, so a hung disk shows only as unacknowledged entries.
            && !progress.is_probing()
            && !self.is_member_stalled(node)
            && !progress.waits_for_snapshot()
            && !progress.is_low_on_space
            && !progress.declines_leadership
    }
}
