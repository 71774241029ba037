//! Raises tokens to a floor that follows the wall clock (`docs/design/cell-time.md`).
//!
//! A cell that is initialized again or rolled back sees a step in the wall clock of its ticks. The floor then
//! puts its tokens above those of the lost history. Within one history, tokens increase under any clock.

use crate::table::state::Table;

/// A larger difference between the wall clocks of consecutive ticks is a step.
const STEP_MS: u64 = 30_000;
/// 2026-01-01 in Unix milliseconds.
const ORIGIN_MS: u64 = 1_767_225_600_000;
/// Later times are ignored, which keeps the floor below 2^46. Clamping them would use up the floor for good.
const RANGE_MS: u64 = 1 << 40;
/// The floor outruns a cell that applies fewer entries than this, on average.
const TOKENS_PER_MS: u64 = 64;

impl Table {
    /// Returns the floor that a tick with this Unix time would set, if any.
    pub(crate) fn floor_at(&self, wall_ms: u64) -> Option<u64> {
        let elapsed_ms = wall_ms.checked_sub(ORIGIN_MS)?;
        let is_step = wall_ms.abs_diff(self.wall_ms()) > STEP_MS;
        (is_step && elapsed_ms < RANGE_MS).then(|| elapsed_ms * TOKENS_PER_MS)
    }

    pub(super) fn raise_floor(&mut self, floor: Option<u64>) {
        if let Some(floor) = floor {
            self.set_offset(self.routes.offset.max(floor.saturating_sub(self.applied.0)));
        }
    }
}
