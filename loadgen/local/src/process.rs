//! Child processes with captured output.

use std::io::{self, Read};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use lockstep_io::storage::DataDirectory;
use lockstep_wal::Superblock;
use lockstep_wire::{CellSet, ClusterId, Incarnation, NodeId};
pub use rustix::process::Signal;
use rustix::process::{Pid, kill_process};

use crate::{WAIT_TIMEOUT, cleanup, program, wait_until};

/// A child process that is killed on drop.
#[derive(Debug)]
pub struct Process {
    child: Child,
    out: Output,
    err: Output,
}

impl Process {
    /// Starts `lockstep` with the given arguments.
    pub fn start<A: AsRef<std::ffi::OsStr>>(arguments: impl IntoIterator<Item = A>) -> Process {
        let mut command = Command::new(program());
        command.args(arguments);
        Process::spawn(command)
    }

    /// Spawns a command and captures its stdout and stderr.
    pub fn spawn(mut command: Command) -> Process {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.env_remove("LOCKSTEP_LOG");
        let prefixes = [
            "LOCKSTEP_ENDPOINTS",
            "LOCKSTEP_CLUSTER_ID",
            "LOCKSTEP_TLS_",
            "LOCKSTEP_TOKEN_FILE",
            "LOCKSTEP_AUTH_TOKEN",
        ];
        for (name, _) in std::env::vars_os() {
            let is_inherited = command.get_envs().all(|(set, _)| set != name);
            if is_inherited && prefixes.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
                command.env_remove(name);
            }
        }
        let mut child = start(command);
        let out = Output::capture(child.stdout.take().expect("stdout is piped"));
        let err = Output::capture(child.stderr.take().expect("stderr is piped"));
        Process { child, out, err }
    }

    /// Spawns a command with stderr redirected instead of captured.
    pub fn spawn_with_stderr(stderr: Stdio, mut command: Command) -> Process {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(stderr);
        let mut child = start(command);
        let out = Output::capture(child.stdout.take().expect("stdout is piped"));
        Process { child, out, err: Output::capture(io::empty()) }
    }

    /// Returns the pid.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("failed to signal the child");
    }

    /// Sends SIGSTOP and waits until all threads have stopped.
    pub fn freeze(&self) {
        self.signal(Signal::STOP);
        wait_until("all threads have stopped", WAIT_TIMEOUT, || self.is_frozen().then_some(()));
    }

    fn is_frozen(&self) -> bool {
        let tasks = inspect(self.id()).and_then(|process| process.tasks()).expect("the process exists");
        // Skip threads that have exited since they were listed.
        tasks.flatten().filter_map(|task| task.stat().ok()).all(|stat| stat.state == 'T')
    }

    /// Sends SIGKILL and reaps the process.
    pub fn kill(&mut self) {
        cleanup::reap(Pid::from_child(&self.child), || {
            self.child.kill().expect("failed to kill the child");
            Some(self.child.wait().expect("failed to wait for the child"))
        });
    }

    /// Waits for the process to exit. Returns `None` on timeout.
    pub fn wait(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let deadline = Instant::now() + timeout;
        loop {
            let process = Pid::from_child(&self.child);
            let try_wait = || self.child.try_wait().expect("failed to wait for the child");
            if let Some(status) = cleanup::reap(process, try_wait) {
                self.out.finish();
                self.err.finish();
                return Some(status);
            }
            if Instant::now() >= deadline {
                return None;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Returns whether the process is still running.
    pub fn is_running(&mut self) -> bool {
        self.wait(Duration::ZERO).is_none()
    }

    /// Returns the stdout captured so far.
    pub fn stdout(&self) -> String {
        self.out.text()
    }

    /// Returns the stderr captured so far.
    pub fn stderr(&self) -> String {
        self.err.text()
    }

    /// Returns the resident set size in KiB.
    pub fn memory_kib(&self) -> u64 {
        rss_bytes(self.id()).expect("read process memory usage") >> 10
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Also reaps and unregisters a process that has already exited.
        self.kill();
        if std::thread::panicking() {
            eprintln!("--- stderr of process {}:\n{}---", self.child.id(), self.err.text());
        }
    }
}

/// Returns the resident set size of a process.
///
/// # Errors
/// Fails if the process has exited.
pub fn rss_bytes(process: u32) -> io::Result<u64> {
    let status = inspect(process).and_then(|process| process.status()).map_err(io::Error::other)?;
    status
        .vmrss
        .map(|kib| kib << 10)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "no VmRSS in the process status"))
}

/// Returns the user and system CPU time of a process.
///
/// # Errors
/// Fails if the process has exited.
pub fn cpu_time(process: u32) -> io::Result<Duration> {
    let stat = inspect(process).and_then(|process| process.stat()).map_err(io::Error::other)?;
    Ok(Duration::from_millis((stat.utime + stat.stime) * 1_000 / procfs::ticks_per_second()))
}

fn inspect(process: u32) -> procfs::ProcResult<procfs::process::Process> {
    procfs::process::Process::new(process.cast_signed())
}

fn start(mut command: Command) -> Child {
    cleanup::start(|| {
        let child = command.spawn().expect("the program can be started");
        (Pid::from_child(&child), child)
    })
}

/// Runs a short-lived `lockstep` command. Returns its exit status, stdout and stderr.
#[track_caller]
pub fn run<A: AsRef<std::ffi::OsStr>>(
    arguments: impl IntoIterator<Item = A>,
) -> (ExitStatus, String, String) {
    let mut process = Process::start(arguments);
    let status = process.wait(WAIT_TIMEOUT).expect("command did not exit in time");
    (status, process.stdout(), process.stderr())
}

/// Cell and shard counts of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// Number of cells, the same on every node.
    pub cells: u16,
    /// Number of shards, each with its own WAL and thread.
    pub shards: u16,
}

/// One cell on one shard.
pub const SINGLE_CELL: Layout = layout(1, 1);

/// Creates a [`Layout`].
pub const fn layout(cells: u16, shards: u16) -> Layout {
    Layout { cells, shards }
}

/// Prepares a data directory as `lockstep init` would, but without a running node. Returns the cluster id.
#[track_caller]
pub fn format(data: &Path, node: u16, cluster: Option<&str>, layout: Layout, segment_mib: u64) -> String {
    try_format(data, node, cluster, layout, segment_mib).expect("the directory can be formatted")
}

/// Fallible version of [`format`].
pub(crate) fn try_format(
    data: &Path,
    node: u16,
    cluster: Option<&str>,
    layout: Layout,
    segment_mib: u64,
) -> io::Result<String> {
    let random = || {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).map(|()| bytes).map_err(|error| io::Error::other(error.to_string()))
    };
    let cluster = ClusterId(match cluster {
        Some(hex) => u128::from_str_radix(hex, 16).map_err(io::Error::other)?.to_be_bytes(),
        None => random()?,
    });
    let superblock = Superblock {
        cluster,
        node: NodeId(node),
        incarnation: Incarnation(random()?),
        shards: layout.shards,
        cells: layout.cells,
        hosted: CellSet::all(layout.cells),
        segment_bytes: segment_mib << 20,
    };
    lockstep_wal::format(&mut DataDirectory::create(data)?, &superblock).map_err(io::Error::other)?;
    Ok(cluster.to_string())
}

/// Extracts the error message from the stderr of a failed `lockstep` command.
pub fn error_message(stderr: &str) -> &str {
    let bad_argument = stderr.lines().find_map(|line| line.strip_prefix("error: "));
    bad_argument.or(stderr.lines().last()).unwrap_or("no error message").trim_start_matches("lockstep: ")
}

/// Output collected from a pipe by a background thread.
#[derive(Debug)]
struct Output {
    bytes: Arc<Mutex<Vec<u8>>>,
    reader: Option<JoinHandle<()>>,
}

impl Output {
    fn capture(mut pipe: impl Read + Send + 'static) -> Output {
        let bytes = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&bytes);
        let reader = std::thread::spawn(move || {
            let mut chunk = [0; 4096];
            while let Ok(count @ 1..) = pipe.read(&mut chunk) {
                shared.lock().unwrap_or_else(PoisonError::into_inner).extend_from_slice(&chunk[..count]);
            }
        });
        Output { bytes, reader: Some(reader) }
    }

    fn finish(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.join().expect("a reader does not panic");
        }
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes.lock().unwrap_or_else(PoisonError::into_inner)).into_owned()
    }
}
