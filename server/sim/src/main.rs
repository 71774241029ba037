//! The `lockstep-sim` binary: replays one seed or searches many for a violation.
//!
//! The output of a run depends only on its seed. The wall clock is used only for search progress and time
//! limits.

mod fuzzing;
mod mutant_runner;

use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand};
use lockstep_sim::knob::Setting;
use lockstep_sim::search::{self, Budget, Failure};
use lockstep_sim::shrink::shrink;
use lockstep_sim::world::plan::Plan;
use lockstep_sim::world::trace::Trace;

/// Flags that select search mode and conflict with the single-run flags.
const SEARCH_FLAGS: [&str; 3] = ["seeds", "minutes", "hours"];

/// Lockstep's deterministic simulator.
#[derive(Debug, Parser)]
#[command(version, about, args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    /// Seed to replay, or the first seed of a search.
    #[arg(long)]
    seed: Option<u64>,
    /// Print every event.
    #[arg(long, requires = "seed", conflicts_with_all = SEARCH_FLAGS)]
    trace: bool,
    /// Run the seed twice and compare the traces.
    #[arg(long, requires = "seed", conflicts_with_all = SEARCH_FLAGS, conflicts_with = "trace")]
    twice: bool,
    /// Find a smaller run that violates the same rule.
    #[arg(long, requires = "seed", conflicts_with_all = ["trace", "twice", "seeds", "minutes", "hours"])]
    shrink: bool,
    /// Override a knob, e.g. `clients=2`. May be repeated.
    #[arg(long, requires = "seed", value_name = "NAME=NUMBER", conflicts_with_all = SEARCH_FLAGS)]
    set: Vec<Setting>,
    /// Search this many seeds.
    #[arg(long)]
    seeds: Option<u64>,
    /// Search for this many minutes.
    #[arg(long)]
    minutes: Option<u64>,
    /// Search until this many hours have been simulated.
    #[arg(long)]
    hours: Option<u64>,
    /// Number of threads [default: one per core].
    #[arg(long)]
    threads: Option<usize>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Fuzz the decoders, WAL recovery and the client core.
    Fuzz(fuzzing::Options),
    /// Check that the simulator detects every mutant.
    Mutants(mutant_runner::Options),
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    match &arguments.command {
        Some(Command::Fuzz(options)) => return fuzzing::run(options),
        Some(Command::Mutants(options)) => return mutant_runner::run(options),
        None => {}
    }
    let is_search = arguments.seeds.is_some() || arguments.minutes.is_some() || arguments.hours.is_some();
    match arguments.seed {
        Some(seed) if !is_search => replay(seed, &arguments),
        first => run_search(first.unwrap_or(1), &arguments),
    }
}

fn replay(seed: u64, arguments: &Arguments) -> ExitCode {
    let trace = if arguments.trace { Trace::printed() } else { Trace::silent() };
    let mut plan = Plan::from_seed(seed);
    arguments.set.iter().for_each(|setting| setting.apply(&mut plan));
    let outcome = if arguments.twice { search::run_twice(&plan) } else { search::run_plan(&plan, trace) };
    match outcome {
        Ok(summary) => {
            println!("seed {seed}: {}", search::describe(&summary));
            if arguments.twice {
                println!("seed {seed}: both runs are identical");
            }
            if arguments.shrink {
                println!("seed {seed}: no violation, nothing to shrink");
            }
            ExitCode::SUCCESS
        }
        Err(failure) => {
            let failure = Failure { settings: arguments.set.clone(), ..failure };
            report(&if arguments.shrink { shrink_failure(&plan, failure) } else { failure })
        }
    }
}

fn shrink_failure(plan: &Plan, failure: Failure) -> Failure {
    let settings = failure.settings.clone();
    shrink(plan, &settings, failure, &mut |settings| {
        let settings: Vec<String> = settings.iter().map(Setting::to_string).collect();
        eprintln!("still fails with {}", settings.join(" "));
    })
}

fn run_search(first: u64, arguments: &Arguments) -> ExitCode {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let budget = Budget {
        first,
        seeds: arguments.seeds,
        wall: arguments.minutes.map(|minutes| Duration::from_secs(60 * minutes)),
        simulated: arguments.hours.map(|hours| Duration::from_secs(3_600 * hours)),
        threads: arguments.threads.unwrap_or(cores),
    };
    let elapsed = stopwatch();
    let run = |seed| search::run(seed, Trace::silent());
    let outcome = search::search(&budget, &run, &elapsed, &mut |progress| eprintln!("{progress}"));
    match outcome {
        Ok(total) => {
            print!("{}", total.marks());
            let missed = total.missed();
            for mark in &missed {
                println!("coverage mark not hit: {}", mark.label());
            }
            println!("no violation: {total}");
            if missed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
        Err(failure) => report(&failure),
    }
}

/// Measures the duration of a search. This is the only use of the wall clock.
#[allow(clippy::disallowed_methods, clippy::disallowed_types)]
fn stopwatch() -> impl Fn() -> Duration {
    let started = std::time::Instant::now();
    move || started.elapsed()
}

fn report(failure: &Failure) -> ExitCode {
    println!("{failure}");
    ExitCode::FAILURE
}
