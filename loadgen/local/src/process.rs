//! A process of the built program: started, signalled, watched, and ended by its pid.
//!
//! Invariant: a process does not outlive its value, and whatever it wrote was read.

use std::io::{self, Read};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

pub use rustix::process::Signal;
use rustix::process::{Pid, kill_process};

use crate::{PATIENCE, interruption, program, until};

/// A running process, or one that has ended.
#[derive(Debug)]
pub struct Process {
    child: Child,
    out: Output,
    err: Output,
}

impl Process {
    /// Starts the program with these arguments.
    pub fn start<A: AsRef<std::ffi::OsStr>>(arguments: impl IntoIterator<Item = A>) -> Process {
        let mut command = Command::new(program());
        command.args(arguments);
        Process::spawn(command)
    }

    /// Starts a command whose output is read.
    pub fn spawn(mut command: Command) -> Process {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.env_remove("LOCKSTEP_LOG").env_remove("LOCKSTEP_ENDPOINTS");
        let mut child = start(command);
        let out = Output::of(child.stdout.take().expect("its output is piped"));
        let err = Output::of(child.stderr.take().expect("its errors are piped"));
        Process { child, out, err }
    }

    /// Starts a command that complains somewhere else.
    pub fn complaining_to(stderr: Stdio, mut command: Command) -> Process {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(stderr);
        let mut child = start(command);
        let out = Output::of(child.stdout.take().expect("its output is piped"));
        Process { child, out, err: Output::of(io::empty()) }
    }

    /// Its process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("a process of ours takes a signal");
    }

    /// Stops it, and waits until none of its threads runs any more.
    pub fn stand_still(&self) {
        self.signal(Signal::STOP);
        until("every thread stands still", PATIENCE, || self.is_standing_still().then_some(()));
    }

    fn is_standing_still(&self) -> bool {
        let tasks = std::fs::read_dir(format!("/proc/{}/task", self.child.id())).expect("it has threads");
        tasks.filter_map(Result::ok).all(|task| {
            // A thread that is gone meanwhile does not run either.
            let stat = std::fs::read_to_string(task.path().join("stat")).unwrap_or_default();
            stat.rsplit(')').next().is_none_or(|rest| rest.trim_start().starts_with('T'))
        })
    }

    /// Ends it as a loss of power would, and waits until it is gone.
    pub fn kill(&mut self) {
        interruption::end(Pid::from_child(&self.child), || {
            self.child.kill().expect("a process of ours can be killed");
            Some(self.child.wait().expect("a killed process ends"))
        });
    }

    /// Waits for its end; none when it goes on.
    pub fn wait(&mut self, patience: Duration) -> Option<ExitStatus> {
        let deadline = Instant::now() + patience;
        loop {
            let process = Pid::from_child(&self.child);
            let look = || self.child.try_wait().expect("a process of ours can be waited for");
            if let Some(status) = interruption::end(process, look) {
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

    /// Whether it runs.
    pub fn is_running(&mut self) -> bool {
        self.wait(Duration::ZERO).is_none()
    }

    /// What it has said on stdout so far.
    pub fn said(&self) -> String {
        self.out.text()
    }

    /// What it has said on stderr so far.
    pub fn complained(&self) -> String {
        self.err.text()
    }

    /// How much memory it has, in KiB.
    pub fn memory_kib(&self) -> u64 {
        memory_of(self.id()).expect("a running process has memory") >> 10
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have ended by itself; either way it is waited for, so that its pid means nobody else.
        self.kill();
        if std::thread::panicking() {
            eprintln!("--- stderr of process {}:\n{}---", self.child.id(), self.err.text());
        }
    }
}

/// The resident memory of a process, in bytes.
///
/// # Errors
/// When there is no such process.
pub fn memory_of(process: u32) -> io::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
    kib.map(|kib| kib << 10).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "it has no memory"))
}

fn start(mut command: Command) -> Child {
    interruption::start(|| {
        let child = command.spawn().expect("the program can be started");
        (Pid::from_child(&child), child)
    })
}

/// Runs the program to its end, which must come soon, and gives what it said: status, stdout, stderr.
#[track_caller]
pub fn run<A: AsRef<std::ffi::OsStr>>(
    arguments: impl IntoIterator<Item = A>,
) -> (ExitStatus, String, String) {
    let mut process = Process::start(arguments);
    let status = process.wait(PATIENCE).expect("the command comes to an end");
    (status, process.said(), process.complained())
}

/// How many cells a cluster has, and over how many shards they are spread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// Cells; the same on every node.
    pub cells: u16,
    /// Shards, each with a log and a thread of its own.
    pub shards: u16,
}

/// One cell on one shard: enough where nothing depends on there being more.
pub const ONE: Layout = layout(1, 1);

/// So many cells on so many shards.
pub const fn layout(cells: u16, shards: u16) -> Layout {
    Layout { cells, shards }
}

/// Formats a data directory and gives the cluster's id.
#[track_caller]
pub fn format(data: &Path, node: u16, cluster: Option<&str>, layout: Layout, segment_mib: u64) -> String {
    try_format(data, node, cluster, layout, segment_mib).expect("the directory can be formatted")
}

/// Like [`format`]; the error is what `lockstep format` has said.
pub(crate) fn try_format(
    data: &Path,
    node: u16,
    cluster: Option<&str>,
    layout: Layout,
    segment_mib: u64,
) -> io::Result<String> {
    let mut arguments = vec!["format".to_owned(), "--data".to_owned(), data.display().to_string()];
    let Layout { cells, shards } = layout;
    let numbers = [
        ("--node", node.into()),
        ("--cells", cells.into()),
        ("--shards", shards.into()),
        ("--segment-mib", segment_mib),
    ];
    arguments.extend(numbers.iter().flat_map(|(option, value)| [(*option).to_owned(), value.to_string()]));
    if let Some(cluster) = cluster {
        arguments.extend(["--cluster".to_owned(), cluster.to_owned()]);
    }
    let (status, said, complained) = run(arguments);
    if !status.success() {
        return Err(io::Error::other(last_words(&complained).to_owned()));
    }
    let first = said.lines().next().expect("format says what it did");
    Ok(first.rsplit(' ').next().expect("the cluster's id comes last").to_owned())
}

/// The reason that a failed `lockstep` gave on stderr.
pub fn last_words(complained: &str) -> &str {
    let bad_argument = complained.lines().find_map(|line| line.strip_prefix("error: "));
    bad_argument
        .or(complained.lines().last())
        .unwrap_or("no reason was given")
        .trim_start_matches("lockstep: ")
}

/// What came out of a pipe so far.
#[derive(Debug)]
struct Output {
    bytes: Arc<Mutex<Vec<u8>>>,
    reader: Option<JoinHandle<()>>,
}

impl Output {
    fn of(mut pipe: impl Read + Send + 'static) -> Output {
        let bytes = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&bytes);
        let reader = std::thread::spawn(move || {
            let mut piece = [0; 4096];
            while let Ok(count @ 1..) = pipe.read(&mut piece) {
                shared.lock().unwrap_or_else(PoisonError::into_inner).extend_from_slice(&piece[..count]);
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
