//! Leadership transfer (Raft dissertation, section 3.10) and graceful shutdown.
//!
//! A transfer is aborted after one election timeout, and proposals resume.

use lockstep_wire::peer::PeerMessage;
use lockstep_wire::{LogIndex, NodeId};

use super::membership::LAG_MAX;
use super::progress::Progress;
use super::rebalance::{Health, Preference};
use super::{Peer, Raft, Role};
use crate::{Effect, Effects, Lane, Time};

/// A leadership transfer in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transfer {
    pub(super) to: NodeId,
    pub(super) deadline: Time,
    is_timeout_now_sent: bool,
}

impl Transfer {
    pub(super) fn is_timeout_now_sent(&self) -> bool {
        self.is_timeout_now_sent
    }
}

/// A graceful shutdown in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stop {
    deadline: Time,
    is_done: bool,
}

impl Raft {
    /// Starts a transfer. Returns `false` if this node is not the leader, a transfer is in progress, or `to`
    /// is stalled or not a reachable voter.
    pub fn transfer(&mut self, to: NodeId, now: Time, fx: &mut Effects) -> bool {
        let is_possible = self.is_leader()
            && !self.is_transferring()
            && self.find_peer(to).is_some_and(|peer_index| self.can_transfer_to(peer_index, now));
        if is_possible {
            let deadline = now + self.config.election_max;
            self.leadership_mut().transfer = Some(Transfer { to, deadline, is_timeout_now_sent: false });
            self.maybe_send_timeout_now(fx);
        }
        is_possible
    }

    /// Starts a graceful shutdown: stops campaigning, transfers leadership, then emits [`Effect::Stopped`].
    pub fn on_stop(&mut self, now: Time, fx: &mut Effects) {
        if self.stop.is_some() {
            return;
        }
        self.stop = Some(Stop { deadline: now + self.config.election_max, is_done: false });
        self.election_timer.disarm();
        if let Role::Leader(leadership) = &mut self.role {
            leadership.transfer = None;
            match self.successor(now) {
                Some(node) => {
                    self.transfer(node, now, fx);
                }
                None => self.step_down("this node is shutting down", now),
            }
        }
        self.tick_stop(now, fx);
    }

    /// Whether the peer is a responsive voter that stores entries. An open link is not enough: the process
    /// may be paused.
    fn can_transfer_to(&self, peer_index: usize, now: Time) -> bool {
        let peer = &self.peers[peer_index];
        peer.is_voter
            && peer.quarantine.is_none()
            && self.is_active(peer_index)
            && !self.is_unresponsive(peer, now)
            && !self.is_member_overdue(peer.node)
    }

    /// The responsive voters that need no snapshot.
    fn transfer_candidates(&self, now: Time) -> impl Iterator<Item = &Peer> {
        let is_eligible = move |peer_index: &usize| {
            self.can_transfer_to(*peer_index, now) && !self.peers[*peer_index].progress.waits_for_snapshot()
        };
        (0..self.peers.len()).filter(is_eligible).map(|peer_index| &self.peers[peer_index])
    }

    /// Picks the transfer target with the highest match index, preferring one that does not decline
    /// leadership.
    ///
    /// It must be caught up, since a lagging disk may be hung, and have disk space. These conditions become
    /// preferences if this leader is stopping or low on space.
    pub fn successor(&self, now: Time) -> Option<NodeId> {
        let is_caught_up = |progress: &Progress| {
            progress.is_keeping_up() && progress.matched.0 + LAG_MAX >= self.log.last_index().0
        };
        let must_transfer = self.stop.is_some() || self.is_low_on_space;
        let ranked = self.transfer_candidates(now).map(|peer| {
            let progress = &peer.progress;
            let fitness = (is_caught_up(progress), !progress.is_low_on_space);
            (fitness, (!progress.declines_leadership, self.successor_key(peer, now)), peer.node)
        });
        let best = ranked.max_by_key(|(fitness, preference, _)| (*fitness, *preference));
        best.filter(|(fitness, ..)| must_transfer || *fitness == (true, true)).map(|(.., node)| node)
    }

    /// Orders transfer targets. Priority only breaks ties, so that it never delays a handover.
    pub(super) fn successor_key(&self, peer: &Peer, now: Time) -> (LogIndex, Health, Preference) {
        (peer.progress.matched, self.health(peer, now), self.preference(peer))
    }

    /// Steps down and sends `TimeoutNow` to the best follower, which saves an election timeout.
    pub(super) fn step_down_with_successor(&mut self, reason: &'static str, now: Time, fx: &mut Effects) {
        // There is no time to catch up, so the longest log comes first.
        let key = |peer: &&Peer| {
            (peer.progress.matched, !peer.progress.is_low_on_space, self.successor_key(peer, now))
        };
        if let Some(node) = self.transfer_candidates(now).max_by_key(key).map(|peer| peer.node) {
            let message = PeerMessage::TimeoutNow { term: self.term };
            fx.send(node, Lane::Control, self.config.cell, &message);
        }
        self.step_down(reason, now);
    }

    /// Sends `TimeoutNow` once the target has the whole log.
    pub(super) fn maybe_send_timeout_now(&mut self, fx: &mut Effects) {
        let Role::Leader(leadership) = &self.role else { return };
        let Some(transfer) = leadership.transfer.filter(|transfer| !transfer.is_timeout_now_sent) else {
            return;
        };
        let Some(peer_index) = self.find_peer(transfer.to) else { return };
        if self.peers[peer_index].progress.matched == self.log.last_index() {
            let message = PeerMessage::TimeoutNow { term: self.term };
            fx.send(transfer.to, Lane::Control, self.config.cell, &message);
            self.leadership_mut().transfer = Some(Transfer { is_timeout_now_sent: true, ..transfer });
        }
    }

    /// Completes the shutdown once this node is not the leader and has no deferred actions, or at the
    /// deadline.
    pub(super) fn tick_stop(&mut self, now: Time, fx: &mut Effects) {
        let Some(stop) = self.stop.filter(|stop| !stop.is_done) else { return };
        if now >= stop.deadline {
            self.step_down("this node is shutting down", now);
        } else if self.is_leader() || self.durability.has_deferred() {
            return;
        }
        self.stop = Some(Stop { is_done: true, ..stop });
        fx.push(Effect::Stopped);
    }

    pub(super) fn stop_deadline(&self) -> Time {
        self.stop.filter(|stop| !stop.is_done).map_or(Time::NEVER, |stop| stop.deadline)
    }
}
