//! The `lockstep-sim mutants` subcommand. It builds and runs `lockstep-mutants`, so this binary needs no
//! mutant code.

use std::process::{Command, ExitCode};

#[derive(Clone, Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Options {
    /// Arguments for `lockstep-mutants`; see `--help`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTION")]
    options: Vec<String>,
}

/// Builds and runs `lockstep-mutants` with this binary's profile. It needs no further dependencies.
pub(crate) fn run(options: &Options) -> ExitCode {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let profile = if cfg!(debug_assertions) { "dev" } else { "release" };
    let outcome = Command::new(cargo)
        .args(["run", "--profile", profile, "--frozen", "--quiet", "-p", "lockstep-sim"])
        .args(["--features", "mutants", "--bin", "lockstep-mutants", "--"])
        .args(&options.options)
        .current_dir(root)
        .status();
    match outcome {
        Ok(status) => {
            status.code().and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from)
        }
        Err(error) => {
            eprintln!("failed to run cargo: {error}");
            ExitCode::FAILURE
        }
    }
}
