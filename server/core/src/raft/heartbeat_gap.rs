//! Measures the longest time between two messages from one leader, so that operators can choose an election
//! timeout. It feeds a metric and never affects behaviour.

use lockstep_wire::Term;

use crate::{Span, Time};

/// A gap is reported for at least one window, so that a scrape sees it, and for at most two.
const WINDOW: Span = Span::from_ms(5 * 60 * 1_000);

#[derive(Debug, Default)]
pub(super) struct HeartbeatGap {
    term: Term,
    last_message: Time,
    /// The longest gaps in the window of the last message, and in the window before it.
    latest: Span,
    earlier: Span,
}

impl HeartbeatGap {
    /// Records a message from the leader of `term`. The time between two leaders is not a gap.
    pub(super) fn on_message(&mut self, term: Term, now: Time) {
        (self.earlier, self.latest) = self.windows_at(now);
        if term == self.term {
            self.latest = self.latest.max(now.since(self.last_message));
        }
        self.term = term;
        self.last_message = now;
    }

    /// The longest gap that ended in the current or the previous window.
    pub(super) fn longest(&self, now: Time) -> Span {
        let (previous, current) = self.windows_at(now);
        previous.max(current)
    }

    /// The longest gaps of the previous and the current window.
    fn windows_at(&self, now: Time) -> (Span, Span) {
        match (now.0 / WINDOW.0).saturating_sub(self.last_message.0 / WINDOW.0) {
            0 => (self.earlier, self.latest),
            1 => (self.latest, Span(0)),
            _ => (Span(0), Span(0)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_gap_excludes_elections_and_is_forgotten_after_two_windows() {
        let at = |ms| Time(0) + Span::from_ms(ms);
        let mut gap = HeartbeatGap::default();
        for (term, ms) in [(1, 1_000), (1, 1_080), (1, 1_130), (2, 2_000), (2, 2_050)] {
            gap.on_message(Term(term), at(ms));
        }
        assert_eq!(gap.longest(at(2_050)), Span::from_ms(80));
        gap.on_message(Term(3), at(300_000));
        gap.on_message(Term(3), at(300_020));
        let longest = [599_999, 600_000, 900_000].map(|ms| gap.longest(at(ms)));
        assert_eq!(longest, [80, 20, 0].map(Span::from_ms));
    }
}
