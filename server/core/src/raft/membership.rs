//! Single-server membership changes (Raft dissertation, sections 4.1 and 4.2; `docs/design/membership.md`).
//!
//! - A membership takes effect when appended and is reverted if its entry is truncated.
//! - Only one change is in flight, and only after the leader has committed an entry in its term.
//! - A change that would leave no reachable majority is rejected. Stalled members do not count.
//! - Messages from non-members ("guests") are processed, because the local membership may be stale. Guests
//!   receive no entries and do not count towards a quorum.

use lockstep_wire::entry::Command;
use lockstep_wire::mutant;
use lockstep_wire::peer::{PeerMessage, PeerRejection};
use lockstep_wire::{BootstrapId, Incarnation, LogIndex, MemberChange, Members, NodeId, Quarantine};

use super::{Peer, Raft, RaftEvent, Role};
use crate::members::{Member, MemberInfo, Membership, MembershipError};
use crate::{Effects, Lane, Time};

/// Maximum lag, in entries, for promoting a learner or choosing a successor. A busy leader appends this many
/// in a moment.
pub(super) const LAG_MAX: u64 = 4_096;
/// Maximum number of non-members tracked as peers.
const GUESTS_MAX: usize = 16;

impl Raft {
    /// The effective membership: the latest one in the log.
    pub fn membership(&self) -> &Membership {
        self.memberships.current()
    }

    /// The latest membership that is known to be committed, and an index at which it was in effect.
    pub fn committed_membership(&self) -> (LogIndex, &Membership) {
        (self.memberships.committed_index(), self.memberships.committed())
    }

    /// Whether the effective membership is not known to be committed.
    pub fn is_membership_changing(&self) -> bool {
        self.memberships.is_changing()
    }

    /// Looks up `node` in the uncommitted and committed memberships, newest first.
    pub fn member_info(&self, node: NodeId) -> Option<&MemberInfo> {
        self.memberships.iter().find_map(|membership| membership.get(node))
    }

    /// The incarnation of `node`, if no truncation can change it.
    ///
    /// That holds for committed members, and for voters, because a learner is promoted only after its
    /// addition has committed. A leader also trusts its effective membership, which is never truncated while
    /// it leads.
    pub(super) fn known_incarnation(&self, node: NodeId) -> Option<Incarnation> {
        let voter = self
            .memberships
            .iter()
            .find_map(|membership| membership.get(node).filter(|member| member.is_voter));
        let own = || self.memberships.current().get(node).filter(|_| self.is_leader());
        voter.or_else(own).or_else(|| self.memberships.committed().get(node)).map(|member| member.incarnation)
    }

    /// Repeats the handshakes that this node rejected as the leader, because those rejections may rest on an
    /// uncommitted membership.
    pub(super) fn forget_incarnation_mismatches(&mut self) {
        for peer in &mut self.peers {
            peer.rejection.take_if(|rejection| *rejection == PeerRejection::IncarnationMismatch);
        }
    }

    /// All peers: members, nodes whose removal is uncommitted, and guests.
    pub fn peers(&self) -> impl Iterator<Item = NodeId> {
        self.peers.iter().map(|peer| peer.node)
    }

    pub(super) fn is_voter(&self, node: NodeId) -> bool {
        self.memberships.current().is_voter(node)
    }

    pub(super) fn majority(&self) -> usize {
        self.memberships.current().majority()
    }

    /// The voters other than this node.
    pub(super) fn voters(&self) -> impl Iterator<Item = &Peer> {
        self.peers.iter().filter(|peer| {
            mutant!(LearnerCounts, { return peer.is_voter || peer.is_member });
            peer.is_voter
        })
    }

    /// Proposes a membership change. Returns its index, or `None` if it changes nothing. `configured`
    /// supplies the addresses of members that have none in the log.
    ///
    /// # Errors
    ///
    /// Fails if the change is invalid or currently unsafe, or if another change, a leadership transfer or a
    /// shutdown is in progress.
    pub fn change_members(
        &mut self,
        change: &MemberChange<'_>,
        configured: &[Member],
        now: Time,
        fx: &mut Effects,
    ) -> Result<Option<LogIndex>, MembershipError> {
        assert!(self.is_serving(), "only a serving leader can change the membership");
        if let Some(node) = self.conflicting_member() {
            return Err(MembershipError::LogConflict(node));
        }
        if self.memberships.is_changing() {
            return Err(MembershipError::ChangeInProgress);
        }
        let next = self.memberships.current().with_change(change, configured)?;
        if next == *self.memberships.current() {
            return Ok(None);
        }
        self.check_change(change, &next, now)?;
        let mut payload = Vec::new();
        next.with_rows(|members| Command::Members(*members).encode(&mut payload));
        let index = self.propose(now, fx, |out| out.extend_from_slice(&payload));
        index.map(Some).ok_or(MembershipError::SteppingDown)
    }

    /// Checks that a valid change is safe in the current cluster state.
    fn check_change(
        &self,
        change: &MemberChange<'_>,
        next: &Membership,
        now: Time,
    ) -> Result<(), MembershipError> {
        if let MemberChange::AddLearner { node, .. } | MemberChange::Promote { node, .. } = *change
            && let Some(levels) = self.levels_of(node).filter(|levels| !levels.contains(self.level))
        {
            return Err(MembershipError::UnsupportedLevel { node, levels, level: self.level });
        }
        match change {
            MemberChange::AddLearner { .. } | MemberChange::SetAddresses { .. } => return Ok(()),
            MemberChange::Promote { node, .. } => {
                let progress = self.find_peer(*node).filter(|peer_index| self.is_active(*peer_index));
                let progress = progress.map(|peer_index| &self.peers[peer_index].progress);
                let Some(progress) = progress.filter(|_| self.is_reachable(*node, now)) else {
                    return Err(MembershipError::Unreachable(*node));
                };
                let lag = self.log.last_index().0 - progress.matched.0;
                if progress.matched == LogIndex(0) {
                    return Err(MembershipError::ProgressUnknown(*node));
                }
                if lag > LAG_MAX || progress.waits_for_snapshot() {
                    return Err(MembershipError::NotCaughtUp { node: *node, lag });
                }
                if self.is_member_overdue(*node) {
                    return Err(MembershipError::Stalled(*node));
                }
            }
            MemberChange::Remove { .. } => {}
        }
        next.check_quorum(|node| self.is_reachable(node, now) && !self.is_member_overdue(node))?;
        // Checked last: suggest a leadership transfer only if the removal would then succeed.
        let node = self.config.node;
        if *change == (MemberChange::Remove { node }) { Err(MembershipError::IsLeader(node)) } else { Ok(()) }
    }

    /// Whether `node` is this node or an accepted, connected peer. A leader also requires a response in this
    /// term and within an election timeout, from a peer that is not quarantined.
    pub fn is_reachable(&self, node: NodeId, now: Time) -> bool {
        let has_recent_contact = |peer_index: usize| {
            let peer = &self.peers[peer_index];
            !self.is_leader()
                || (peer.progress.has_responded
                    && peer.quarantine.is_none()
                    && !self.is_unresponsive(peer, now))
        };
        node == self.config.node
            || self
                .find_peer(node)
                .is_some_and(|peer_index| self.is_connected(peer_index) && has_recent_contact(peer_index))
    }

    /// Adopts the entry just appended at `index` if it is a membership.
    pub(super) fn track_membership_entry(&mut self, index: LogIndex, now: Time) {
        let payload = self.log.payload(index).expect("a new entry is cached");
        if let Some(members) = Members::in_entry(payload) {
            let members = members.expect("memberships are validated before they are appended");
            let membership = Membership::from_wire(&members);
            self.memberships.push(index, membership);
            self.on_members_changed(now);
            if self.is_leader() {
                mutant!(RemovalNoticeBeforeCommit, { self.are_removal_notices_due = true });
                // A ReadIndex round may have been waiting only for the removed voter.
                self.confirm_rounds();
            }
        }
    }

    pub(super) fn truncate_members(&mut self, first: LogIndex, now: Time) {
        if self.memberships.truncate_from(first) {
            self.on_members_changed(now);
        }
    }

    /// Adopts the membership of a snapshot installed at `index`.
    pub(super) fn install_members(
        &mut self,
        index: LogIndex,
        membership: Option<Membership>,
        is_log_kept: bool,
        now: Time,
    ) {
        mutant!(MembershipKeptAtInstall, { return });
        self.memberships.install(index, membership, is_log_kept);
        self.on_members_changed(now);
    }

    /// Rebuilds the peer list from the membership, keeping the state of existing peers.
    pub(super) fn on_members_changed(&mut self, now: Time) {
        let mut old_peers = std::mem::take(&mut self.peers);
        let mut nodes: Vec<NodeId> = self
            .memberships
            .iter()
            .flat_map(|membership| membership.members().iter().map(|member| member.node))
            .collect();
        nodes.extend(old_peers.iter().filter(|peer| peer.is_linked).map(|peer| peer.node));
        if !self.is_bootstrapped() {
            nodes.extend(self.config.members.iter());
        }
        nodes.sort_unstable();
        nodes.dedup();
        nodes.retain(|node| *node != self.config.node);
        for node in nodes {
            let mut peer = match old_peers.iter().position(|peer| peer.node == node) {
                Some(peer_index) => old_peers.swap_remove(peer_index),
                None => {
                    let mut peer = Peer::new(node);
                    peer.is_linked = self.linked.contains_key(&node);
                    peer.progress.reset(self.log.last_index(), now);
                    peer
                }
            };
            let membership = self.memberships.current();
            peer.is_voter = membership.is_voter(node);
            let was_member = std::mem::replace(&mut peer.is_member, membership.get(node).is_some());
            if peer.is_member && !was_member {
                peer.progress.reset(self.log.last_index(), now);
            }
            let conflict = peer.hello.and_then(|hello| self.incarnation_conflict(node, hello.incarnation));
            if conflict.is_some() {
                // Redo the handshake: the real member may be on the link by now.
                peer.hello = None;
                peer.rejection = None;
            }
            self.peers.push(peer);
        }
        if let Role::Leader(leadership) = &mut self.role {
            let membership = self.memberships.current();
            leadership.snapshot_transfer.take_if(|transfer| membership.get(transfer.to()).is_none());
        }
        self.events.push_back(RaftEvent::MembersChanged);
    }

    /// Updates the committed membership after the commit index advances.
    pub(super) fn commit_members(&mut self, now: Time) {
        if self.memberships.commit(self.committed) {
            self.are_removal_notices_due = true;
            self.on_members_changed(now);
        }
    }

    /// Notifies peers whose removal has committed. They would not find out otherwise.
    pub(super) fn notify_removed_peers(&mut self, fx: &mut Effects) {
        if !std::mem::take(&mut self.are_removal_notices_due) {
            return;
        }
        for peer_index in 0..self.peers.len() {
            let node = self.peers[peer_index].node;
            if self.is_removal_committed(node)
                && let Some(hello) = self.peers[peer_index].hello
            {
                self.notify_removed(peer_index, hello.incarnation, fx);
            }
        }
    }

    /// Stops accepting a removed peer, and tells it to retire.
    pub(super) fn notify_removed(&mut self, peer_index: usize, incarnation: Incarnation, fx: &mut Effects) {
        let bootstrap_id = self.bootstrap.id().expect("a cell with a removed member has a manifest");
        let peer = &mut self.peers[peer_index];
        peer.hello = None;
        peer.removed = Some(incarnation);
        fx.send(
            peer.node,
            Lane::Control,
            self.config.cell,
            &PeerMessage::Removed { bootstrap_id, incarnation },
        );
    }

    pub(super) fn is_removal_committed(&self, node: NodeId) -> bool {
        mutant!(RemovalNoticeBeforeCommit, {
            if self.is_leader() {
                return self.memberships.current().has_removed(node);
            }
        });
        self.memberships.committed().has_removed(node) && self.member_info(node).is_none()
    }

    /// Handles a peer's notice that a replica was removed, which is final. Node ids can repeat after a
    /// restore or a mistaken format, so the notice must name this replica exactly.
    pub(super) fn on_removed(&mut self, bootstrap_id: BootstrapId, incarnation: Incarnation, now: Time) {
        let is_ours = self.bootstrap.id() == Some(bootstrap_id) && incarnation == self.config.incarnation;
        mutant!(RemovalNoticeUnchecked, is_ours = true);
        // Retiring would delete committed entries that the sender lacks.
        if is_ours && !self.is_removed && self.quarantine != Some(Quarantine::LogConflict) {
            self.step_down("this node was removed from the cell", now);
            self.is_removed = true;
            // Do not redirect clients to a leader that may since have left.
            self.leader = None;
            self.election_timer.disarm();
            self.events.push_back(RaftEvent::Removed);
        }
    }

    /// Tracks an unknown node, which may belong to a membership that this node has not received yet.
    pub(super) fn add_guest(&mut self, node: NodeId) -> Option<usize> {
        if node == self.config.node || node == NodeId(0) {
            return None;
        }
        if self.peers.iter().filter(|peer| self.is_guest(peer.node)).count() >= GUESTS_MAX {
            // Evict a guest whose link never came up.
            let idle = self.peers.iter().find(|peer| self.is_guest(peer.node) && !peer.is_linked)?.node;
            self.peers.retain(|peer| peer.node != idle);
        }
        let peer_index = self.peers.partition_point(|peer| peer.node < node);
        let mut guest = Peer::new(node);
        guest.is_linked = self.linked.contains_key(&node);
        self.peers.insert(peer_index, guest);
        self.events.push_back(RaftEvent::MembersChanged);
        Some(peer_index)
    }

    pub(super) fn drop_if_guest(&mut self, peer_index: usize) {
        if self.is_guest(self.peers[peer_index].node) {
            self.peers.remove(peer_index);
            self.events.push_back(RaftEvent::MembersChanged);
        }
    }

    /// Whether `node` is in no membership and, before bootstrap, not in the configuration either.
    fn is_guest(&self, node: NodeId) -> bool {
        let is_configured = !self.is_bootstrapped() && self.config.members.contains(&node);
        self.member_info(node).is_none() && !is_configured
    }

    pub(super) fn may_campaign(&self) -> bool {
        !self.is_removed && self.quarantine.is_none() && self.is_voter(self.config.node) && !self.is_leader()
    }
}
