//! Hidden helper subcommands for `lockstep lock`.
//!
//! Each performs one step that must happen between fork and exec, or in another process group. Re-executing
//! this binary avoids `unsafe` code.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use clap::Args;
use rustix::process::{Pid, Signal, getpid, getppid, kill_process, set_parent_process_death_signal};
use rustix::termios::{tcgetpgrp, tcsetpgrp};

use super::process_tree::own_group;
use crate::exit;
use crate::output::{flush_stderr, print_stderr};

/// Run a command that is killed when its parent dies.
#[derive(Args, Debug)]
pub struct ExecUnderArgs {
    /// Parent pid. The command does not run if the parent has already exited.
    parent: i32,
    /// Wait until this process group is in the foreground.
    #[arg(long)]
    has_terminal: bool,
    /// The command and its arguments.
    #[arg(required = true, last = true)]
    command: Vec<std::ffi::OsString>,
}

/// Set the terminal's foreground process group.
#[derive(Args, Debug)]
pub struct GiveTerminalArgs {
    /// Process group id.
    group: i32,
}

/// Terminate by raising a signal.
#[derive(Args, Debug)]
pub struct RaiseArgs {
    /// Signal number.
    signal: i32,
}

/// Terminates with the default SIGINT action, so that the calling shell also aborts its loop or script.
/// Returns only on failure.
pub fn exit_with_sigint() {
    flush_stderr();
    // `exec` resets signal handlers.
    let _ = self_command().args(["raise", &Signal::INT.as_raw().to_string()]).exec();
}

pub(crate) fn raise(args: &RaiseArgs) -> u8 {
    if let Some(signal) = Signal::from_named_raw(args.signal) {
        let _ = kill_process(getpid(), signal);
    }
    u8::try_from(128 + args.signal).unwrap_or(exit::FAILED)
}

/// Waits up to about 500 ms for this process group to be in the foreground.
fn await_terminal() {
    let group = own_group();
    let has_terminal = || tcgetpgrp(std::io::stdin()).is_ok_and(|foreground| Some(foreground) == group);
    for _ in 0..500 {
        if has_terminal() {
            return;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

pub(crate) fn exec_under(args: &ExecUnderArgs) -> u8 {
    if let Err(error) = set_parent_process_death_signal(Some(Signal::KILL)) {
        print_stderr(&format!("cannot set the parent-death signal ({error}); the command was not run"));
        return exit::CANNOT_RUN;
    }
    // The signal does not fire if the parent died before it was set.
    if Pid::from_raw(args.parent) != getppid() {
        return exit::LOST;
    }
    if args.has_terminal {
        await_terminal();
    }
    let error = Command::new(&args.command[0]).args(&args.command[1..]).exec();
    print_stderr(&format!("cannot run {}: {error}", args.command[0].display()));
    match error.kind() {
        std::io::ErrorKind::NotFound => exit::NOT_FOUND,
        _ => exit::CANNOT_RUN,
    }
}

pub(crate) fn give_terminal(args: &GiveTerminalArgs) -> u8 {
    let Some(group) = Pid::from_raw(args.group) else { return 2 };
    match tcsetpgrp(std::io::stdin(), group) {
        Ok(()) => 0,
        Err(_) => exit::FAILED,
    }
}

/// Returns a command that runs this executable, even if it has been replaced on disk.
pub(crate) fn self_command() -> Command {
    Command::new("/proc/self/exe")
}
