//! ReadIndex rounds, which confirm that a node is still the leader (`docs/design/raft.md`).
//!
//! A request always joins a round that starts later, and only responses to heartbeats sent after that start
//! can confirm it.

use lockstep_wire::RoundId;

use crate::{Span, Time};

/// How soon a requested round must start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// For keep-alives: at most one round per [`super::RaftConfig::round_interval`].
    Paced,
    /// For reads: as soon as no round is in flight.
    Now,
}

/// The rounds of one leader in one term.
#[derive(Debug)]
pub(super) struct Rounds {
    interval: Span,
    started: RoundId,
    started_at: Time,
    confirmed: RoundId,
    announced: RoundId,
    requested: Option<Urgency>,
}

impl Rounds {
    pub(super) fn new(interval: Span) -> Rounds {
        Rounds {
            interval,
            started: RoundId(0),
            started_at: Time(0),
            confirmed: RoundId(0),
            announced: RoundId(0),
            requested: None,
        }
    }

    pub(super) fn started(&self) -> RoundId {
        self.started
    }

    /// The latest round acknowledged by a majority.
    pub(super) fn confirmed(&self) -> RoundId {
        self.confirmed
    }

    /// Requests the next round and returns its id.
    pub(super) fn request(&mut self, urgency: Urgency) -> RoundId {
        self.requested = self.requested.max(Some(urgency));
        RoundId(self.started.0 + 1)
    }

    /// When the next round may start. `NEVER` if one is in flight or none is requested.
    pub(super) fn due_at(&self) -> Time {
        match self.requested {
            Some(_) if self.confirmed < self.started => Time::NEVER,
            Some(Urgency::Now) => Time(0),
            Some(Urgency::Paced) if self.started == RoundId(0) => Time(0),
            Some(Urgency::Paced) => self.started_at + self.interval,
            None => Time::NEVER,
        }
    }

    /// How long the round in flight has waited for a majority.
    pub(super) fn pending_for(&self, now: Time) -> Span {
        if self.confirmed < self.started { now.since(self.started_at) } else { Span(0) }
    }

    pub(super) fn begin(&mut self, now: Time) {
        assert!(self.confirmed == self.started, "one round is in flight at a time");
        self.started = RoundId(self.started.0 + 1);
        self.started_at = now;
        self.requested = None;
    }

    pub(super) fn on_quorum_ack(&mut self, through: RoundId) {
        self.confirmed = self.confirmed.max(through);
    }

    /// Returns the latest confirmed round, unless it was returned before.
    pub(super) fn announce(&mut self) -> Option<RoundId> {
        (self.announced < self.confirmed).then(|| {
            self.announced = self.confirmed;
            self.confirmed
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_during_round_joins_the_next() {
        let mut rounds = Rounds::new(Span(5));
        assert_eq!(rounds.request(Urgency::Now), RoundId(1));
        rounds.begin(Time(10));
        assert_eq!(rounds.request(Urgency::Now), RoundId(2));
        assert_eq!(rounds.due_at(), Time::NEVER);
        rounds.on_quorum_ack(RoundId(1));
        assert_eq!(rounds.announce(), Some(RoundId(1)));
        assert_eq!(rounds.announce(), None);
        assert_eq!(rounds.due_at(), Time(0));
    }

    #[test]
    fn only_keep_alives_are_paced() {
        let mut rounds = Rounds::new(Span(5));
        rounds.request(Urgency::Paced);
        rounds.begin(Time(10));
        rounds.on_quorum_ack(RoundId(1));
        rounds.request(Urgency::Paced);
        assert_eq!(rounds.due_at(), Time(15));
        rounds.request(Urgency::Now);
        rounds.request(Urgency::Paced);
        assert_eq!(rounds.due_at(), Time(0));
    }
}
