//! Tracks which members are low on disk space and moves leadership away from them (`docs/design/wal.md`).
//!
//! A member that declines leadership, because it is stopping or its certificate has expired, is
//! avoided in the same way.
//!
//! Raft itself never blocks an append for lack of space. The cell decides which requests to reject.

use lockstep_wire::NodeId;

use super::{Peer, Raft, Role};
use crate::{Effects, Span, Time};

/// Election timeouts between transfer attempts of a leader that is low on space.
const TRANSFER_RETRY_TIMEOUTS: u64 = 4;

impl Raft {
    /// Sets whether the local disk lacks space for the next log segment.
    pub fn set_low_on_space(&mut self, is_low: bool) {
        self.is_low_on_space = is_low;
    }

    /// Sets whether this member leads only if no other can. It still votes and may win elections.
    pub fn decline_leadership(&mut self, declines: bool) {
        self.declines_leadership = declines;
    }

    /// Whether the local disk lacks space for the next log segment.
    pub fn is_low_on_space(&self) -> bool {
        self.is_low_on_space
    }

    /// Whether the peer has reported low disk space.
    pub fn is_peer_low_on_space(&self, node: NodeId) -> bool {
        self.find_peer(node).is_some_and(|peer_index| self.peers[peer_index].progress.is_low_on_space)
    }

    /// Whether a majority that includes this leader has space for new writes. Always true if no voter is low
    /// on space, even without a quorum.
    pub fn has_space(&self, now: Time) -> bool {
        let is_any_low = self.voters().any(|peer| peer.progress.is_low_on_space);
        !self.is_low_on_space && (!is_any_low || self.peers_with_space(now).count() + 1 >= self.majority())
    }

    /// The responsive voters that have space.
    fn peers_with_space(&self, now: Time) -> impl Iterator<Item = &Peer> {
        self.voters().filter(move |peer| !self.is_unresponsive(peer, now) && !peer.progress.is_low_on_space)
    }

    /// Transfers leadership if this leader is low on space and a majority is not, so that one full disk
    /// cannot block the cell. A leader that declines leadership transfers it to a member that does not.
    pub(super) fn transfer_if_low_on_space(&mut self, now: Time, fx: &mut Effects) {
        let Role::Leader(leadership) = &self.role else { return };
        let is_due = leadership.is_serving && now >= leadership.low_space_transfer_at && self.stop.is_none();
        let is_unfit = if self.is_low_on_space {
            self.peers_with_space(now).count() >= self.majority()
        } else {
            self.declines_leadership
        };
        if !is_unfit || !is_due {
            return;
        }
        let candidates = self.peers_with_space(now).filter(|peer| !peer.progress.waits_for_snapshot());
        let successor = candidates
            .filter(|peer| self.is_low_on_space || !peer.progress.declines_leadership)
            .max_by_key(|peer| (!peer.progress.declines_leadership, self.successor_key(peer, now)));
        if let Some(node) = successor.map(|peer| peer.node) {
            let retry_delay = Span(self.config.election_max.0 * TRANSFER_RETRY_TIMEOUTS);
            self.leadership_mut().low_space_transfer_at = now + retry_delay;
            self.transfer(node, now, fx);
        }
    }
}
