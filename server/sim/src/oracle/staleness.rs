//! Checks that a lagging follower stops serving watches (`docs/reference/semantics.md`, section 11).
//!
//! The network can delay heartbeats without limit, so lag is measured on the follower's clock, from the time
//! at which it responded to one.

use std::collections::{BTreeMap, VecDeque};

use lockstep_core::{Span, Time};
use lockstep_wire::peer::Heartbeat;
use lockstep_wire::{LogIndex, RoundId, Term};

use super::{Verdict, violated};

/// A process, by node index and incarnation.
type Process = (usize, u64);

/// The commit indexes that each follower of a cell should have applied.
#[derive(Debug, Default)]
pub struct Staleness {
    /// The leader's applied index at the first heartbeat of each ReadIndex round.
    rounds: BTreeMap<(Term, RoundId), LogIndex>,
    /// Increasing indexes, with the local time at which the follower learned of them.
    expected: BTreeMap<Process, VecDeque<(LogIndex, Time)>>,
}

impl Staleness {
    /// Records a leader's heartbeat.
    pub fn on_request(&mut self, heartbeat: &Heartbeat, applied: LogIndex) {
        self.rounds.entry((heartbeat.term, heartbeat.round)).or_insert(applied);
    }

    /// Records a follower's response.
    pub fn on_response(&mut self, process: Process, heartbeat: &Heartbeat, now: Time) {
        let Some(&index) = self.rounds.get(&(heartbeat.term, heartbeat.round)) else { return };
        let expected = self.expected.entry(process).or_default();
        if expected.back().is_none_or(|(last, _)| *last < index) {
            expected.push_back((index, now));
        }
    }

    /// Checks a replica that sends a batch or a progress message.
    ///
    /// # Errors
    ///
    /// Fails if the replica has lagged for longer than `lag_max`.
    pub fn on_batch(&mut self, process: Process, applied: LogIndex, now: Time, lag_max: Span) -> Verdict {
        let expected = self.expected.entry(process).or_default();
        expected.drain(..expected.partition_point(|(index, _)| *index <= applied));
        match expected.front().filter(|(_, at)| now.since(*at) > lag_max) {
            None => Ok(()),
            Some((index, at)) => violated(
                "a stale replica does not serve watches (semantics.md, section 11)",
                format!(
                    "process {process:?} is at entry {applied}, {} after {index} committed",
                    now.since(*at)
                ),
            ),
        }
    }
}
