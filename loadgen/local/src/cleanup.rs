//! Kills child processes and removes cluster directories on SIGINT or SIGTERM.
//!
//! A process is registered from spawn until it is reaped, so a registered pid cannot have been reused.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

static REGISTRY: Mutex<Registry> = Mutex::new(Registry { processes: Vec::new(), directories: Vec::new() });

static IS_INSTALLED: AtomicBool = AtomicBool::new(false);
static IS_DEFERRED: AtomicBool = AtomicBool::new(false);
static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Resources to clean up on a signal.
#[derive(Debug)]
struct Registry {
    processes: Vec<Pid>,
    directories: Vec<PathBuf>,
}

fn registry() -> MutexGuard<'static, Registry> {
    REGISTRY.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Installs a SIGINT and SIGTERM handler that kills all child processes, removes the registered directories
/// and exits. Call this before starting any process.
///
/// # Panics
/// Panics if the handler cannot be installed.
pub fn install_signal_handler() {
    if IS_INSTALLED.swap(true, Ordering::Relaxed) {
        return;
    }
    let mut signals = Signals::new([SIGINT, SIGTERM]).expect("failed to install the signal handler");
    std::thread::spawn(move || {
        let is_fatal = |signal: &i32| {
            *signal != SIGINT
                || !IS_DEFERRED.load(Ordering::Relaxed)
                || IS_INTERRUPTED.swap(true, Ordering::Relaxed)
        };
        let signal = signals.forever().find(is_fatal).expect("the signal iterator is infinite");
        // Hold the lock until exit, so that no other thread spawns or reaps a process.
        let registry = registry();
        for process in &registry.processes {
            // Best effort: continue with the other processes on failure.
            let _ = kill_process(*process, Signal::KILL);
            let _ = waitpid(Some(*process), WaitOptions::empty());
        }
        for directory in &registry.directories {
            // The files of a cgroup cannot be deleted, but its directory can.
            let _ = std::fs::remove_dir(directory).or_else(|_| std::fs::remove_dir_all(directory));
        }
        std::process::exit(128 + signal);
    });
}

/// From now on, the first SIGINT only sets [`is_interrupted`], so that the program can report its results.
pub fn defer_interrupt() {
    IS_DEFERRED.store(true, Ordering::Relaxed);
    install_signal_handler();
}

/// Returns whether a SIGINT has arrived since [`defer_interrupt`].
pub fn is_interrupted() -> bool {
    IS_INTERRUPTED.load(Ordering::Relaxed)
}

/// Registers a directory for removal on a signal.
pub fn register_directory(path: PathBuf) {
    registry().directories.push(path);
}

/// Spawns and registers a process under the registry lock.
pub(crate) fn start<T>(start: impl FnOnce() -> (Pid, T)) -> T {
    let mut registry = registry();
    let (process, started) = start();
    registry.processes.push(process);
    started
}

/// Calls `try_wait` under the registry lock, and unregisters the process if it has exited.
pub(crate) fn reap<T>(process: Pid, try_wait: impl FnOnce() -> Option<T>) -> Option<T> {
    let mut registry = registry();
    let status = try_wait();
    if status.is_some() {
        registry.processes.retain(|other| *other != process);
    }
    status
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::process::Process;
    use crate::{WAIT_TIMEOUT, wait_until};

    /// Passes the directory to `interrupted_program`, which does nothing if this is unset.
    const DIRECTORY_ENV: &str = "LOCKSTEP_TEST_INTERRUPTED";

    fn sleep_command() -> Command {
        let mut command = Command::new("sleep");
        command.arg("60");
        command
    }

    /// Not a real test: the subprocess that the next test interrupts.
    #[test]
    fn interrupted_program() {
        let Some(directory) = std::env::var_os(DIRECTORY_ENV).map(PathBuf::from) else { return };
        install_signal_handler();
        register_directory(directory.clone());
        let process = Process::spawn(sleep_command());
        std::fs::write(directory.join("started"), process.id().to_string()).expect("write file");
        std::thread::sleep(WAIT_TIMEOUT);
    }

    #[test]
    fn signal_kills_children_and_removes_directories() {
        for signal in [Signal::INT, Signal::TERM] {
            let directory = tempfile::tempdir().expect("create directory");
            let mut command = Command::new(std::env::current_exe().expect("a program"));
            command
                .args(["cleanup::tests::interrupted_program", "--exact"])
                .env(DIRECTORY_ENV, directory.path());
            let mut program = Process::spawn(command);
            let started = wait_until("a child process starts", WAIT_TIMEOUT, || {
                std::fs::read_to_string(directory.path().join("started")).ok()?.parse::<u32>().ok()
            });
            program.signal(signal);
            let status = program.wait(WAIT_TIMEOUT).expect("the process exits");
            assert_eq!(status.code(), Some(128 + signal.as_raw()));
            assert!(!directory.path().exists() && !PathBuf::from(format!("/proc/{started}")).exists());
        }
    }
}
