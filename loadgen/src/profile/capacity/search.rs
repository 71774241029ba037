//! The search for the highest rate that meets the objective. It is a state machine without I/O or a clock.
//!
//! Outside load can make any pass miss, so no single miss bounds the search. A rate is ruled out only by
//! [`REPEATS`] misses. Passes at the rate below separate them, and show that the outside load has ended.

#[cfg(test)]
mod tests;

use crate::measure::rounded;

/// How often a rate must meet the objective to be the result, or miss it to be ruled out.
const REPEATS: usize = 3;
/// A search that has not settled after this many passes reports what it has.
const PASSES_MAX: usize = 20;
/// The lowest rate, unless the highest is lower still.
const RATE_MIN: u32 = 1_000;
/// Neighboring rates are 9% apart.
const LEVELS_PER_DOUBLING: usize = 8;
/// The first stride of a search that starts near its result.
const NEAR_STRIDE: usize = 2;

/// The result of a search, in writes per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub(super) struct Limit {
    /// The highest rate that met the objective three times. A pass at a higher rate counts too.
    pub(super) rate: Option<u32>,
    /// The lowest rate that missed the objective and is above all that met it.
    pub(super) upper_rate: Option<u32>,
    /// Whether the search ended before it ran out of passes.
    pub(super) is_settled: bool,
}

/// The outcome of one pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Trial {
    level: usize,
    is_met: bool,
}

/// Alternate [`Search::next_rate`] and [`Search::on_pass`], and then read [`Search::limit`].
#[derive(Debug)]
pub(super) struct Search {
    /// The rate of each level, ascending. All searches of a run use the same rates.
    rates: Vec<u32>,
    trials: Vec<Trial>,
    /// The level to try, or `None` once the search has settled.
    next: Option<usize>,
    /// How many levels to move beyond those tried so far.
    stride: usize,
}

impl Search {
    /// Starts at about `start`, and doubles or halves the rate from there. Never exceeds `max`.
    pub(super) fn new(start: u32, max: u32) -> Search {
        let rate = |level| f64::from(RATE_MIN) * (f64::from(level) / LEVELS_PER_DOUBLING as f64).exp2();
        let rates = (0..).map(|level| rounded(rate(level) / 10.0) * 10).take_while(|rate| *rate < max);
        let rates = Vec::from_iter(rates.chain([max]));
        let level = rates.iter().rposition(|rate| *rate <= start).unwrap_or(0);
        Search { rates, trials: Vec::new(), next: Some(level), stride: LEVELS_PER_DOUBLING }
    }

    /// Starts with small strides from the result of a similar search.
    pub(super) fn near(start: u32, max: u32) -> Search {
        Search { stride: NEAR_STRIDE, ..Search::new(start, max) }
    }

    /// Returns the rate of the next pass, or `None` if the search is over.
    pub(super) fn next_rate(&self) -> Option<u32> {
        self.next.filter(|_| self.trials.len() < PASSES_MAX).map(|level| self.rates[level])
    }

    /// Records whether the pass at [`Search::next_rate`] met the objective.
    pub(super) fn on_pass(&mut self, is_met: bool) {
        self.trials.push(Trial { level: self.next.expect("the search has not settled"), is_met });
        self.next = self.choose_level(is_met);
    }

    pub(super) fn limit(&self) -> Limit {
        let highest_met = self.levels(true).max();
        let upper = self.levels(false).filter(|level| Some(*level) > highest_met).min();
        let reliable = self.candidates().filter(|level| self.is_reliable(*level)).max();
        Limit {
            rate: reliable.map(|level| self.rates[level]),
            upper_rate: upper.map(|level| self.rates[level]),
            is_settled: self.next.is_none(),
        }
    }

    fn choose_level(&mut self, was_met: bool) -> Option<usize> {
        let low = self.candidates().max();
        let high = self.levels(false).filter(|level| Some(*level) > low).min();
        let top = self.rates.len() - 1;
        match (low, high) {
            (None, high) => {
                let level = high?.saturating_sub(self.take_stride());
                (!self.is_ruled_out(level)).then_some(level)
            }
            (Some(low), None) if low < top => Some(top.min(low + self.take_stride())),
            (Some(low), Some(high)) if high > low + 1 => Some(low.midpoint(high)),
            (Some(low), Some(high)) if !self.is_ruled_out(high) => Some(if was_met { high } else { low }),
            (Some(low), _) => (!self.is_reliable(low)).then_some(low),
        }
    }

    fn take_stride(&mut self) -> usize {
        let doubled = LEVELS_PER_DOUBLING.min(2 * self.stride);
        std::mem::replace(&mut self.stride, doubled)
    }

    /// Returns the level of each pass with this outcome.
    fn levels(&self, is_met: bool) -> impl Iterator<Item = usize> {
        self.trials.iter().filter(move |trial| trial.is_met == is_met).map(|trial| trial.level)
    }

    /// Returns the levels that can still be the result.
    fn candidates(&self) -> impl Iterator<Item = usize> {
        self.levels(true).filter(|level| !self.is_ruled_out(*level))
    }

    fn is_reliable(&self, level: usize) -> bool {
        self.levels(true).filter(|met| *met >= level).count() >= REPEATS
    }

    fn is_ruled_out(&self, level: usize) -> bool {
        self.levels(false).filter(|missed| *missed == level).count() >= REPEATS
    }
}
