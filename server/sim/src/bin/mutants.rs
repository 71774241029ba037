//! `lockstep-mutants`: runs the mutation tests and prints the results. Exits with a failure status unless
//! every mutant is killed.

use std::process::ExitCode;

use clap::Parser;
use lockstep_sim::mutants::{Case, CaseResult, TABLE, WITHOUT_MODEL, search_all};

/// Run each mutant until an oracle detects it
#[derive(Clone, Debug, Parser)]
#[command(name = "mutants")]
struct Options {
    /// Run only these mutants (comma-separated)
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    only: Vec<String>,
    /// Override the maximum number of seeds per mutant
    #[arg(long)]
    seeds: Option<u64>,
    /// Number of threads (default: one per CPU)
    #[arg(long)]
    threads: Option<usize>,
}

fn main() -> ExitCode {
    let options = Options::parse();
    let selected = TABLE
        .iter()
        .chain(WITHOUT_MODEL)
        .filter(|row| options.only.is_empty() || options.only.iter().any(|only| only == row.bug.name()))
        .map(|row| Case { seeds: options.seeds.unwrap_or(row.seeds), ..*row });
    let rows: Vec<Case> = selected.collect();
    if let Some(unknown) = options.only.iter().find(|only| rows.iter().all(|row| row.bug.name() != *only)) {
        let names: Vec<&str> = TABLE.iter().map(|row| row.bug.name()).collect();
        eprintln!("unknown mutant {unknown}; expected one of: {}", names.join(", "));
        return ExitCode::FAILURE;
    }
    // Panics caused by mutants are expected, and are reported in the table.
    std::panic::set_hook(Box::new(|_| {}));
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut not_killed = 0;
    let mut hints = Vec::new();
    println!("{:<38}{:>6}{:>6}  violated rule", "mutant", "budget", "seed");
    search_all(&rows, options.threads.unwrap_or(cores), |row, result| {
        not_killed += u32::from(!matches!(result, CaseResult::Killed(_)));
        println!("{:<38}{:>6}{result}", row.bug.name(), row.seeds);
        if let CaseResult::Killed(detection) = result
            && detection.seed != row.first_seed
        {
            hints.push((*row, detection.seed));
        }
    });
    for (row, seed) in hints {
        let model = if row.rule.is_some() { " without the model" } else { "" };
        println!("stale hint: {:?}{model} needs .with_first_seed({seed})", row.bug);
    }
    println!("{} cases, {not_killed} not killed", rows.len());
    if not_killed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
