//! The subcommands that run a node or access its files. The others are in `lockstep_cli`.

mod arguments;
#[cfg(target_os = "linux")]
mod check_host;
#[cfg(target_os = "linux")]
mod dev;
mod failure;
#[cfg(target_os = "linux")]
mod logging;
#[cfg(target_os = "linux")]
mod proxy;
#[cfg(target_os = "linux")]
mod restore;
#[cfg(target_os = "linux")]
mod serve;
#[cfg(target_os = "linux")]
mod shutdown;
mod snapshot;
#[cfg(target_os = "linux")]
mod wal;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use lockstep_cli::{exit, print, print_stderr};

#[cfg(target_os = "linux")]
use {crate::config::ConfigError, lockstep_node::NodeError};

/// Parses the command line and runs the subcommand.
pub fn main() -> ExitCode {
    let words: Vec<OsString> = std::env::args_os().collect();
    match arguments::parse(&words) {
        Ok(command) => command.run(),
        Err(error) => {
            lockstep_tls::secrets::print_usage(&error);
            ExitCode::from(arguments::exit_code(&words, &error))
        }
    }
}

// Each subcommand's help text is the doc comment of its arguments struct.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    #[command(flatten)]
    Client(lockstep_cli::Command),
    #[cfg(target_os = "linux")]
    Dev(dev::DevArgs),
    Completions(CompletionsArgs),
    #[command(hide = true)]
    ManPages(ManPagesArgs),
    #[cfg(target_os = "linux")]
    CheckHost(check_host::CheckHostArgs),
    #[cfg(target_os = "linux")]
    Restore(restore::RestoreArgs),
    #[cfg(target_os = "linux")]
    Serve(serve::ServeArgs),
    #[cfg(target_os = "linux")]
    Proxy(Box<proxy::ProxyArgs>),
    Snapshot(snapshot::SnapshotArgs),
    #[cfg(target_os = "linux")]
    Wal(wal::WalArgs),
}

impl Command {
    /// Runs the subcommand to completion.
    pub(crate) fn run(self) -> ExitCode {
        let code = match self {
            Command::Client(command) => command.run(),
            #[cfg(target_os = "linux")]
            Command::Dev(args) => report_server_exit(dev::run(&args)),
            #[cfg(target_os = "linux")]
            Command::Serve(args) => serve::run(&args),
            #[cfg(target_os = "linux")]
            Command::Proxy(args) => proxy::run(&args),
            #[cfg(target_os = "linux")]
            Command::Wal(args) => wal::run(&args),
            Command::Snapshot(args) => snapshot::run(&args),
            #[cfg(target_os = "linux")]
            Command::Restore(args) => restore::run(&args),
            Command::Completions(args) => print_completions(&args),
            Command::ManPages(args) => write_man_pages(&args),
            #[cfg(target_os = "linux")]
            Command::CheckHost(args) => check_host::run(&args),
        };
        ExitCode::from(code)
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
    let all = arguments::definition();
    let visible = all.get_subcommands().filter(|command| !command.is_hide_set()).cloned();
    let mut arguments = clap::Command::new("lockstep").args(all.get_arguments()).subcommands(visible);
    clap_complete::generate(args.shell, &mut arguments, "lockstep", &mut script);
    print(&String::from_utf8_lossy(&script));
    0
}

/// Generate a man page for every command.
#[derive(Args, Debug)]
pub(crate) struct ManPagesArgs {
    /// An existing directory for the pages.
    directory: PathBuf,
}

fn write_man_pages(args: &ManPagesArgs) -> u8 {
    match clap_mangen::generate_to(arguments::definition(), &args.directory) {
        Ok(()) => 0,
        Err(error) => {
            print_stderr(&format!("cannot write to {}: {error}", args.directory.display()));
            exit::FAILED
        }
    }
}

/// If this process is root and `directory` belongs to another user, returns the id of that user, who could
/// not read the files that this process creates there.
#[cfg(target_os = "linux")]
fn owner_locked_out(directory: &std::path::Path) -> Option<u32> {
    let owner = rustix::fs::stat(directory).ok()?.st_uid;
    (owner != 0 && rustix::process::geteuid().is_root()).then_some(owner)
}

/// Runs a server with logging, and reports its error in the same format.
#[cfg(target_os = "linux")]
fn run_logged(format: logging::LogFormat, serve: impl FnOnce() -> anyhow::Result<()>) -> u8 {
    let log_guard = logging::init("info", format);
    let outcome = serve();
    if format == logging::LogFormat::Text {
        // Flush the log before printing the final error.
        drop(log_guard);
        return report_server_exit(outcome);
    }
    match outcome {
        Ok(()) => 0,
        Err(error) => {
            tracing::error!("{}", lockstep_tls::secrets::redact(&format!("{error:#}")));
            server_exit_code(&error)
        }
    }
}

/// Prints the server's error, if any, and returns its exit code.
#[cfg(target_os = "linux")]
fn report_server_exit(outcome: anyhow::Result<()>) -> u8 {
    match outcome {
        Ok(()) => 0,
        Err(error) => {
            print_stderr(&format!("{error:#}"));
            server_exit_code(&error)
        }
    }
}

#[cfg(target_os = "linux")]
fn server_exit_code(error: &anyhow::Error) -> u8 {
    let is_permanent = error.downcast_ref::<NodeError>().is_some_and(NodeError::is_permanent);
    if is_permanent || error.is::<ConfigError>() { exit::PERMANENT } else { exit::FAILED }
}
