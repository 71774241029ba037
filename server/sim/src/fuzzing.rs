//! The `lockstep-sim fuzz` subcommand. A failure prints the command that replays it.

use std::process::ExitCode;

use clap::{Args, ValueEnum};
use lockstep_sim::fuzz::{self, Target};

/// Cases of the cheapest targets between two progress lines.
const CASES_PER_ROUND: u64 = 100_000;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Target to fuzz [default: all].
    #[arg(long)]
    target: Option<TargetArg>,
    /// Number of cases [default: run until a failure]. Without `--target`, slower targets run proportionally
    /// fewer.
    #[arg(long)]
    cases: Option<u64>,
    /// Number of the first case.
    #[arg(long, default_value_t = 0)]
    first: u64,
}

#[derive(Clone, Copy, Debug)]
struct TargetArg(Target);

impl ValueEnum for TargetArg {
    fn value_variants<'a>() -> &'a [TargetArg] {
        const KINDS: [TargetArg; Target::ALL.len()] = {
            let mut kinds = [TargetArg(Target::Frames); Target::ALL.len()];
            let mut at = 0;
            while at < kinds.len() {
                kinds[at] = TargetArg(Target::ALL[at]);
                at += 1;
            }
            kinds
        };
        &KINDS
    }

    fn to_possible_value(&self) -> Option<clap::builder::PossibleValue> {
        Some(self.0.name().into())
    }
}

pub(crate) fn run(options: &Options) -> ExitCode {
    let outcome = match (options.target, options.cases) {
        (Some(TargetArg(target)), Some(cases)) => run_cases(target, options.first, cases),
        (target, cases) => run_rounds(target.map(|kind| kind.0), options.first, cases),
    };
    match outcome {
        Ok(count) => {
            println!("{count} cases passed");
            ExitCode::SUCCESS
        }
        Err(failure) => {
            println!("{failure}");
            ExitCode::FAILURE
        }
    }
}

fn run_cases(target: Target, first: u64, cases: u64) -> Result<u64, fuzz::Failure> {
    for case in first..first.saturating_add(cases) {
        fuzz::run(target, case)?;
    }
    Ok(cases)
}

/// Runs the targets round-robin, so that an interrupted run still covers all of them.
fn run_rounds(only: Option<Target>, first: u64, cases: Option<u64>) -> Result<u64, fuzz::Failure> {
    let targets: Vec<Target> =
        Target::ALL.into_iter().filter(|target| only.is_none_or(|only| only == *target)).collect();
    let mut done = 0;
    let mut count = 0;
    while cases.is_none_or(|cases| done < cases) {
        let round = cases.map_or(CASES_PER_ROUND, |cases| CASES_PER_ROUND.min(cases - done));
        for target in &targets {
            let share = target.share(round);
            count +=
                run_cases(*target, first + done / CASES_PER_ROUND * target.share(CASES_PER_ROUND), share)?;
        }
        done += round;
        eprintln!("{count} cases");
    }
    Ok(count)
}
