//! A node's wall clock. It sets the token floor, but no guarantee may depend on it.

use super::plan::Plan;
use super::schedule::{MS, SimTime};
use crate::random::{Purpose, SimRng};
use crate::reference::{EXTREME_CLOCKS_MS, FLOOR_FROM_MS};

const HOUR_MS: u64 = 3_600_000;
/// Every run starts on 2027-01-01.
const START_MS: u64 = FLOOR_FROM_MS + 365 * 24 * HOUR_MS;
/// Correct clocks differ by less than a step.
const SKEW_MS_MAX: u64 = 5_000;

/// A function of true time, so it continues across restarts.
#[derive(Debug)]
pub(super) struct WallClock {
    seed: u64,
    /// How often a faulty clock changes its error. `None` for a correct clock.
    step_interval: Option<SimTime>,
}

impl WallClock {
    pub(super) fn new(plan: &Plan, node: usize) -> WallClock {
        let mut rng = SimRng::new(plan.seed, Purpose::WallClocks, node as u64);
        let step_interval = rng.one_of(&[None, Some(2_000 * MS), Some(10_000 * MS), Some(SimTime::MAX)]);
        WallClock { seed: rng.next_u64(), step_interval: step_interval.filter(|_| plan.faults.wall_clocks) }
    }

    /// Returns Unix milliseconds.
    pub(super) fn read_ms(&self, now: SimTime) -> u64 {
        let correct_ms = START_MS + now / MS + self.seed % SKEW_MS_MAX;
        let Some(interval) = self.step_interval else { return correct_ms };
        let steps = now / interval;
        let mut rng = SimRng::new(self.seed, Purpose::WallClocks, steps);
        match rng.below(10) {
            0..2 => rng.one_of(&EXTREME_CLOCKS_MS),
            2..4 => correct_ms - rng.below(HOUR_MS),
            // The error grows, so that the floor keeps rising.
            4..8 => correct_ms + steps * HOUR_MS + rng.below(HOUR_MS),
            _ => correct_ms,
        }
    }
}
