//! The search for the highest rate that meets the objective.

/// The recommended fraction of the highest passing rate.
pub(super) const HEADROOM: f64 = 0.7;
/// Acquires in each deciding pass.
pub(super) const SAMPLES_MIN: u32 = 10_000;
/// The search gives up below this rate, unless it started lower.
const RATE_MIN: u32 = 1_000;
pub(super) const DECIDING_PASSES: usize = 3;

/// Doubles the rate until it fails, bisects to within 10%, and then steps down until a rate passes three times
/// out of three. `passes(rate, is_deciding)` runs one pass.
pub(super) fn highest_rate(
    start: u32,
    max: u32,
    mut passes: impl FnMut(u32, bool) -> anyhow::Result<bool>,
) -> anyhow::Result<Option<u32>> {
    let mut rate = start.max(RATE_MIN).min(max);
    let min = RATE_MIN.min(rate);
    let (mut low, mut high) = (0, u32::MAX);
    while low < max && high - low > low / 10 {
        // Repeat the first failure, so that one stall does not end the ramp far too low.
        if passes(rate, false)? || (high == u32::MAX && passes(rate, false)?) {
            low = rate;
        } else if rate == min {
            return Ok(None);
        } else {
            high = rate;
        }
        rate = low.midpoint(high).min(2 * rate).clamp(min, max);
    }
    let mut passed = 0;
    while passed < DECIDING_PASSES {
        if passes(low, true)? {
            passed += 1;
        } else if low == min {
            return Ok(None);
        } else {
            low = (low - low / 5).max(min);
            passed = 0;
        }
    }
    Ok(Some(low))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_limit_within_ten_percent() {
        for limit in [1_000, 3_000, 8_250, 47_000, 900_000] {
            let mut count = 0;
            let found = highest_rate(8_250, 10_000_000, |rate, _| {
                count += 1;
                Ok(rate <= limit)
            });
            assert!(
                (limit * 9 / 10..=limit).contains(&found.unwrap().unwrap()) && count <= 16,
                "{limit}: {count}"
            );
        }
    }

    #[test]
    fn respects_both_bounds() {
        assert_eq!(highest_rate(8_250, 20_000, |_, _| Ok(true)).unwrap(), Some(20_000));
        assert_eq!(highest_rate(8_250, 200, |_, _| Ok(true)).unwrap(), Some(200));
        assert_eq!(highest_rate(8_250, 20_000, |_, _| Ok(false)).unwrap(), None);
    }

    #[test]
    fn two_passes_out_of_three_are_not_enough() {
        let mut deciding = 0;
        let found = highest_rate(8_000, 16_000, |rate, is_deciding| {
            deciding += u32::from(is_deciding);
            Ok(!is_deciding || rate <= 9_000 || deciding % 3 > 0)
        });
        assert_eq!(found.unwrap(), Some(8_192));
    }
}
