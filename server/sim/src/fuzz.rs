//! Mutation fuzzers for all code that parses external input.
//!
//! A case is fully determined by its target and number, so failures can be replayed. There is no coverage
//! guidance: mutating valid inputs reaches deep enough.

mod client;
mod log;
mod mutate;
mod wire;

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::oracle::panic_message;
use crate::random::{Purpose, SimRng};

/// A fuzz target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The frame decoder, with input split at random points.
    Frames,
    /// The client and peer message decoders.
    Messages,
    /// The log entry decoder.
    Entries,
    /// WAL recovery.
    Recovery,
    /// The two copies of a superblock.
    Superblock,
    /// The client core, against a misbehaving server.
    Client,
}

impl Target {
    /// All targets.
    pub const ALL: [Target; 6] = [
        Target::Frames,
        Target::Messages,
        Target::Entries,
        Target::Recovery,
        Target::Superblock,
        Target::Client,
    ];

    /// The target's command-line name.
    pub fn name(self) -> &'static str {
        match self {
            Target::Frames => "frames",
            Target::Messages => "messages",
            Target::Entries => "entries",
            Target::Recovery => "recovery",
            Target::Superblock => "superblock",
            Target::Client => "client",
        }
    }

    /// Scales `cases` down for expensive targets. One recovery case costs about as much as 1,000 message
    /// cases.
    pub fn share(self, cases: u64) -> u64 {
        match self {
            Target::Frames | Target::Messages | Target::Entries => cases,
            Target::Superblock | Target::Client => cases / 10,
            Target::Recovery => cases / 500,
        }
        .max(1)
    }

    fn run(self, rng: &mut SimRng) -> Result<(), String> {
        match self {
            Target::Frames => wire::frames(rng),
            Target::Messages => wire::messages(rng),
            Target::Entries => wire::entries(rng),
            Target::Recovery => log::recovery(rng),
            Target::Superblock => log::superblock(rng),
            Target::Client => client::replies(rng),
        }
    }
}

/// A failed fuzz case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    target: Target,
    case: u64,
    message: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.target.name();
        let case = self.case;
        writeln!(f, "case {case} of {name}: {}", self.message)?;
        write!(
            f,
            "replay: cargo run --release -p lockstep-sim -- fuzz --target {name} --first {case} --cases 1"
        )
    }
}

/// Runs one case.
///
/// # Errors
/// Fails if the target violates a checked property or panics.
pub fn run(target: Target, case: u64) -> Result<(), Failure> {
    let mut rng = SimRng::new(case, Purpose::Fuzz, target as u64);
    let result = catch_unwind(AssertUnwindSafe(|| target.run(&mut rng)));
    let outcome = result.unwrap_or_else(|panic| Err(format!("panicked: {}", panic_message(panic.as_ref()))));
    outcome.map_err(|message| Failure { target, case, message })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_target_passes_a_short_run() {
        for target in Target::ALL {
            for case in 0..target.share(lockstep_cases::count(2_000).into()) {
                if let Err(failure) = run(target, case) {
                    panic!("{failure}");
                }
            }
        }
    }
}
