//! Leader rebalancing: spreads the leaders of cells over the healthy voters with the highest priority,
//! regardless of load (`docs/design/raft.md`).
//!
//! Invariant: leadership moves only to a higher [`Preference`]. That order does not depend on health, so
//! leaders that reach different members cannot pass a cell back and forth.

use std::cmp::Reverse;

use lockstep_wire::peer::Candidacy;

use super::membership::LAG_MAX;
use super::{Peer, Raft, Role};
use crate::{Effect, Effects, Report, Span, Time};

/// How many failures can double the rebalance delay.
const DOUBLINGS_MAX: u8 = 5;
/// Rebalance delays without a failure after which all are forgotten. Exceeds the longest backoff.
const FAILURE_EXPIRY_DELAYS: u64 = 4 << DOUBLINGS_MAX;

/// Orders the voters of a cell. The greatest should lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Preference {
    priority: u8,
    rank: Reverse<usize>,
}

/// Whether a follower is fit to lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Health {
    Unfit,
    /// Healthy, but not yet for the rebalance delay.
    Recovering,
    Steady,
}

/// Counts how often this node has lost leadership or failed to take it over. Some faults show only then.
#[derive(Debug, Default)]
pub(super) struct Failures {
    count: u8,
    expires_at: Time,
}

impl Failures {
    fn count(&self, now: Time) -> u8 {
        if now < self.expires_at { self.count } else { 0 }
    }
}

impl Raft {
    pub(super) fn on_failure_to_lead(&mut self, now: Time) {
        self.failures = Failures {
            count: self.failures.count(now).saturating_add(1),
            expires_at: now + Span(self.config.rebalance_delay.0 * FAILURE_EXPIRY_DELAYS),
        };
    }

    /// This follower's report to its leader.
    pub(super) fn candidacy(&self, now: Time) -> Candidacy {
        let connected =
            (0..self.peers.len()).filter(|index| self.peers[*index].is_voter && self.is_active(*index));
        Candidacy {
            priority: self.config.leader_priority,
            connected_voters: u8::try_from(connected.count()).expect("a cell has few members"),
            failures: self.failures.count(now),
        }
    }

    /// Transfers leadership to the most preferred healthy voter, once its health is steady.
    pub(super) fn maybe_rebalance(&mut self, now: Time, fx: &mut Effects) {
        self.track_health(now);
        let delay = self.config.rebalance_delay;
        let is_unsettled = !self.is_serving()
            || self.is_transferring()
            || self.is_membership_changing()
            || self.stop.is_some();
        let Role::Leader(leadership) = &mut self.role else { return };
        if is_unsettled {
            leadership.rebalance_at = now + delay;
        }
        if delay == Span(0) || now < leadership.rebalance_at {
            return;
        }
        leadership.rebalance_at = now + self.config.heartbeat;
        if let Some(to) = self.rebalance_target(now).map(|peer| peer.node)
            && self.transfer(to, now, fx)
        {
            // If this attempt fails, wait the full delay again.
            self.leadership_mut().rebalance_at = now + delay;
            fx.push(Effect::Report(Report::Rebalancing { to }));
        }
    }

    fn rebalance_target(&self, now: Time) -> Option<&Peer> {
        let own =
            Preference { priority: self.config.leader_priority, rank: Reverse(self.rank(self.config.node)) };
        let best_with = |health| {
            self.voters()
                .filter(|peer| self.preference(peer) > own && self.health(peer, now) >= health)
                .max_by_key(|peer| self.preference(peer))
        };
        let steady = best_with(Health::Steady)?;
        let best = best_with(Health::Recovering)?;
        // Waiting for a recovering voter saves a second transfer, but its backoff is too long to stay at a
        // low priority.
        let cannot_wait =
            best.progress.candidacy.failures > 0 && self.preference(steady).priority > own.priority;
        (steady.node == best.node || cannot_wait).then_some(steady)
    }

    pub(super) fn preference(&self, peer: &Peer) -> Preference {
        Preference { priority: peer.progress.candidacy.priority, rank: Reverse(self.rank(peer.node)) }
    }

    pub(super) fn health(&self, peer: &Peer, now: Time) -> Health {
        let Some(since) = peer.progress.healthy_since else { return Health::Unfit };
        let Candidacy { connected_voters, failures, .. } = peer.progress.candidacy;
        let reachable_voters = self.voters().filter(|voter| self.is_reachable(voter.node, now)).count();
        // The counts differ briefly whenever a third voter restarts, so this does not reset `healthy_since`.
        if usize::from(connected_voters) < reachable_voters {
            Health::Unfit
        } else if now.since(since) < Span(self.config.rebalance_delay.0 << failures.min(DOUBLINGS_MAX)) {
            Health::Recovering
        } else {
            Health::Steady
        }
    }

    fn track_health(&mut self, now: Time) {
        for peer_index in 0..self.peers.len() {
            let is_healthy = self.is_healthy(peer_index, now);
            let since = &mut self.peers[peer_index].progress.healthy_since;
            *since = is_healthy.then_some(since.unwrap_or(now));
        }
    }

    fn is_healthy(&self, peer_index: usize, now: Time) -> bool {
        let Peer { node, progress, .. } = &self.peers[peer_index];
        self.replicates_to(peer_index)
            && now.since(progress.last_contact) <= self.config.election_min
            && progress.matched.0 + LAG_MAX >= self.log.last_index().0
            // Heartbeats bypass the disk, so a slow or hung disk shows only as unacknowledged entries.
            && progress.is_keeping_up()
            && !self.is_member_overdue(*node)
            && !progress.waits_for_snapshot()
            && !progress.is_low_on_space
            && !progress.declines_leadership
    }
}
