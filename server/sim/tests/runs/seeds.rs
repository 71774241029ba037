//! Seeds outside the range that `.ci/nightly coverage-marks` searches.

use lockstep_sim::search::run;
use lockstep_sim::world::trace::Trace;

#[test]
fn regression_seeds_have_no_violations() {
    for seed in REGRESSION_SEEDS {
        run(seed, Trace::silent()).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

/// Each seed was chosen to cover the situation below. The test does not check that the run reaches it, and
/// a change to the random draws produces a different run.
/// - 7000222: a keep-alive arrives just as an iteration reads the clock. Also, a leader removes the only
///   other voter.
/// - 40010737: an adversary attaches a session that was opened with its own nonce.
/// - 90000992: a snapshot is installed on an empty log.
/// - 700001520: a member's removal is committed, but not yet applied anywhere.
/// - 930000060: a removed member has entries that it does not know to be committed.
/// - 960004721: the bootstrapping node dies before it reports the bootstrap, and a joiner reports it after
///   later membership changes.
/// - 2612280762: a former peer leaves a half-open connection.
const REGRESSION_SEEDS: [u64; 7] =
    [7_000_222, 40_010_737, 90_000_992, 700_001_520, 930_000_060, 960_004_721, 2_612_280_762];
