//! The subcommands that run a node or access its files. The others are in `lockstep_cli`.

mod check_host;
mod dev;
mod format;
mod logging;
mod restore;
mod serve;
mod shutdown;
mod snapshot;
mod wal;

use std::process::ExitCode;

use clap::{Args, CommandFactory, Subcommand};
use lockstep_cli::{exit, print, print_stderr};
use lockstep_server::{ConfigError, NodeError};

// Each subcommand's help text is the doc comment of its arguments struct.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    #[command(flatten)]
    Client(lockstep_cli::Command),
    Dev(dev::DevArgs),
    Completions(CompletionsArgs),
    CheckHost(check_host::CheckHostArgs),
    Format(format::FormatArgs),
    Restore(restore::RestoreArgs),
    Serve(serve::ServeArgs),
    Snapshot(snapshot::SnapshotArgs),
    Wal(wal::WalArgs),
}

impl Command {
    /// Runs the subcommand to completion.
    pub(crate) fn run(self) -> ExitCode {
        let code = match self {
            Command::Client(command) => command.run(),
            Command::Dev(args) => report_server_exit(dev::run(&args)),
            Command::Format(args) => format::run(&args),
            Command::Serve(args) => serve::run(&args),
            Command::Wal(args) => wal::run(&args),
            Command::Snapshot(args) => snapshot::run(&args),
            Command::Restore(args) => restore::run(&args),
            Command::Completions(args) => print_completions(&args),
            Command::CheckHost(args) => check_host::run(&args),
        };
        ExitCode::from(code)
    }
}

/// Prints a usage error or the requested help. Usage errors exit with 2, except for `health`, which uses 3.
pub(crate) fn report_usage(error: &clap::Error) -> ExitCode {
    // Ignore a closed output stream.
    let _ = error.print();
    // The subcommand is always the first argument.
    let is_health = std::env::args_os().nth(1).is_some_and(|name| name == "health");
    match (error.use_stderr(), is_health) {
        (false, _) => ExitCode::SUCCESS,
        (true, true) => ExitCode::from(exit::HEALTH_UNKNOWN),
        (true, false) => ExitCode::from(2),
    }
}

/// Generate shell completions.
///
/// Example: lockstep completions bash > /etc/bash_completion.d/lockstep
#[derive(Args, Debug)]
pub(crate) struct CompletionsArgs {
    /// Shell to generate completions for.
    shell: clap_complete::Shell,
}

fn print_completions(args: &CompletionsArgs) -> u8 {
    let mut script = Vec::new();
    let all = crate::Arguments::command();
    let visible = all.get_subcommands().filter(|command| !command.is_hide_set()).cloned();
    let mut arguments = clap::Command::new("lockstep").subcommands(visible);
    clap_complete::generate(args.shell, &mut arguments, "lockstep", &mut script);
    print(&String::from_utf8_lossy(&script));
    0
}

/// Prints the server's error, if any, and returns its exit code.
fn report_server_exit(outcome: anyhow::Result<()>) -> u8 {
    match outcome {
        Ok(()) => 0,
        Err(error) => {
            print_stderr(&format!("{error:#}"));
            server_exit_code(&error)
        }
    }
}

fn server_exit_code(error: &anyhow::Error) -> u8 {
    let is_permanent = error.downcast_ref::<NodeError>().is_some_and(NodeError::is_permanent);
    if is_permanent || error.is::<ConfigError>() { exit::PERMANENT } else { exit::FAILED }
}
