//! Decides when a node that does not lead starts its next campaign, from what it has heard of the leader
//! (`docs/design/raft.md`, "Failure detection").

use lockstep_wire::rng::Rng;

use super::RaftConfig;
use crate::{Span, Time};

#[derive(Debug)]
pub(super) struct ElectionTimer {
    timeout_min: Span,
    timeout_max: Span,
    rng: Rng,
    deadline: Time,
    last_leader_contact: Time,
    /// The link to the leader has failed since the last contact.
    is_leader_link_broken: bool,
    /// Until this time, failed pre-votes are retried quickly because the leader has just failed.
    fast_retry_until: Time,
    is_fresh: bool,
}

impl ElectionTimer {
    /// Creates a disarmed timer.
    pub(super) fn new(config: &RaftConfig) -> ElectionTimer {
        ElectionTimer {
            timeout_min: config.election_min,
            timeout_max: config.election_max,
            rng: Rng::new(config.seed),
            deadline: Time::NEVER,
            last_leader_contact: Time(0),
            is_leader_link_broken: true,
            fast_retry_until: Time(0),
            is_fresh: true,
        }
    }

    pub(super) fn deadline(&self) -> Time {
        self.deadline
    }

    /// Whether this process has neither seen a leader nor campaigned yet.
    pub(super) fn is_fresh(&self) -> bool {
        self.is_fresh
    }

    /// The time since the last message from any leader.
    pub(super) fn leader_silence(&self, now: Time) -> Span {
        now.since(self.last_leader_contact)
    }

    pub(super) fn is_leader_link_broken(&self) -> bool {
        self.is_leader_link_broken
    }

    /// Whether the leader's link is intact, and has delivered a message within the minimum timeout.
    pub(super) fn is_leader_live(&self, now: Time) -> bool {
        !self.is_leader_link_broken && self.leader_silence(now) < self.timeout_min
    }

    pub(super) fn arm_at(&mut self, deadline: Time) {
        self.deadline = deadline;
    }

    /// Draws a timeout between the minimum and the maximum.
    pub(super) fn arm_randomly(&mut self, now: Time) {
        self.deadline = now + Span(self.rng.between(self.timeout_min.0, self.timeout_max.0));
    }

    pub(super) fn disarm(&mut self) {
        self.deadline = Time::NEVER;
    }

    /// Makes the timer expire no later than `at`.
    pub(super) fn expedite(&mut self, at: Time) {
        self.deadline = self.deadline.min(at);
    }

    /// Makes the timer expire no earlier than `at`.
    pub(super) fn postpone(&mut self, at: Time) {
        self.deadline = self.deadline.max(at);
    }

    pub(super) fn on_leader_contact(&mut self, now: Time) {
        self.last_leader_contact = now;
        self.is_leader_link_broken = false;
        self.fast_retry_until = Time(0);
        self.is_fresh = false;
    }

    pub(super) fn on_leader_link_broken(&mut self) {
        self.is_leader_link_broken = true;
    }

    /// Starts a period of quick retries. Voters that heard from the leader a little later refuse until their
    /// own minimum timeout has passed.
    pub(super) fn on_leader_failed(&mut self, now: Time) {
        self.fast_retry_until = now + self.timeout_min;
    }

    /// Records the start of a pre-vote, which is repeated after `retry_delay` if the leader has just failed.
    pub(super) fn on_pre_vote(&mut self, retry_delay: Span, now: Time) {
        self.is_fresh = false;
        if now < self.fast_retry_until {
            self.expedite(now + retry_delay);
        }
    }
}
