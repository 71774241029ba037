//! How many cases the randomized tests run, and with which seeds (`docs/contributing/testing.md`).
//!
//! Only tests depend on this crate, so that the pure crates need not read the environment themselves.

use std::ops::Range;

/// Plain `cargo test` runs one case in this many.
const SAMPLING: u32 = 10;

/// Returns whether `LOCKSTEP_FULL_TESTS` is 1, as it is in CI.
///
/// # Panics
/// Panics if the variable is set to anything but 0 or 1.
pub fn is_full() -> bool {
    let Ok(text) = std::env::var("LOCKSTEP_FULL_TESTS") else { return false };
    assert!(text == "0" || text == "1", "LOCKSTEP_FULL_TESTS must be 0 or 1, not {text:?}");
    text == "1"
}

/// Returns `full` in a [full run](is_full), and otherwise a tenth of it, rounded up.
pub fn count(full: u32) -> u32 {
    if is_full() { full } else { full.div_ceil(SAMPLING) }
}

/// Returns [`count`] seeds. They start at 0 by default, and each value of `PROPTEST_RNG_SEED` selects others.
///
/// # Panics
/// Panics if that variable is not a 32-bit number.
pub fn seeds(full: u32) -> Range<u64> {
    let first = first_seed();
    first..first + u64::from(count(full))
}

/// Returns whether [`seeds`] returns all of the default seeds. Only those must reach a test's rare branches,
/// because fewer or other seeds can miss one by chance.
pub fn checks_coverage() -> bool {
    is_full() && first_seed() == 0
}

/// Shares proptest's variable, so that one setting repeats every randomized test.
fn first_seed() -> u64 {
    let Ok(text) = std::env::var("PROPTEST_RNG_SEED") else { return 0 };
    let Ok(seed) = text.parse::<u32>() else {
        panic!("PROPTEST_RNG_SEED must be a 32-bit number, not {text:?}")
    };
    u64::from(seed) << 32
}
