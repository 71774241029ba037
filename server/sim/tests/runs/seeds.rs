//! Seeds outside the range that `.ci/nightly coverage-marks` searches.

use lockstep_sim::search::run;
use lockstep_sim::world::trace::Trace;

#[test]
fn regression_seeds_have_no_violations() {
    for seed in REGRESSION_SEEDS {
        run(seed, Trace::silent()).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

/// Seeds that once exposed a bug in production code or in an oracle:
/// - 7000222: an iteration's timestamp predated its inputs, so a lease started before its keep-alive was
///   sent. Also, a leader waited forever for the only other voter, which it had removed.
/// - 40010737: an oracle flagged an adversary for attaching a session opened with its own nonce.
/// - 90000992: a snapshot was installed on an empty log without the required truncation.
/// - 700001520: an oracle flagged a member's removal that was committed but not yet applied anywhere.
/// - 930000060: a removed member discarded entries not known to be committed, and led alone under the older
///   membership.
/// - 960004721: the bootstrapping node died before reporting the bootstrap. A joiner reported it later, which
///   made an oracle forget the membership changes committed in between.
/// - 2612280762: without TCP keep-alive in the model, a half-open connection from a former peer lasted
///   forever.
const REGRESSION_SEEDS: [u64; 7] =
    [7_000_222, 40_010_737, 90_000_992, 700_001_520, 930_000_060, 960_004_721, 2_612_280_762];
