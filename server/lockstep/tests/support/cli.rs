//! Runs `lockstep` commands and checks their output.
//!
//! A command is one line, which is split at spaces. Everything after `sh -c` is a single argument.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use serde_json::Value;

use super::cluster::Cluster;
use super::process::Process;
use super::{PROGRAM, WAIT_TIMEOUT, wait_until};

/// The working directory, endpoints and credentials of commands.
#[derive(Clone, Debug)]
pub(crate) struct Cli {
    directory: PathBuf,
    variables: Vec<(&'static str, String)>,
    flags: Vec<String>,
}

/// The result of a command.
#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Cli {
    pub(crate) fn new(directory: &Path) -> Cli {
        Cli { directory: directory.to_owned(), variables: Vec::new(), flags: Vec::new() }
    }

    /// Connects to all nodes, from the directory that contains their `data-N` and `node-N.toml`.
    pub(crate) fn of(cluster: &Cluster) -> Cli {
        Cli::new(cluster.directory.path()).at(&cluster.endpoints())
    }

    pub(crate) fn at(&self, endpoints: &[SocketAddr]) -> Cli {
        let endpoints: Vec<String> = endpoints.iter().map(SocketAddr::to_string).collect();
        self.with_env("LOCKSTEP_ENDPOINTS", &endpoints.join(","))
    }

    pub(crate) fn with_env(&self, name: &'static str, value: &str) -> Cli {
        let mut cli = self.clone();
        cli.variables.push((name, value.to_owned()));
        cli
    }

    /// Replaces the connection options that precede every command.
    pub(crate) fn with_flags(&self, flags: &[String]) -> Cli {
        Cli { flags: flags.to_vec(), ..self.clone() }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    #[track_caller]
    pub(crate) fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).expect("read file")
    }

    #[track_caller]
    pub(crate) fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path(name), text).expect("write file");
    }

    /// Returns the command line with which a lease's holder runs `lease ACTION` on its key file.
    #[track_caller]
    pub(crate) fn lease_line(&self, action: &str, key_file: &str) -> String {
        let text = self.read(key_file);
        let token = text.lines().nth(1).expect("the lease was granted");
        format!("lease {action} --key-file {key_file} --if-token {token}")
    }

    /// Returns a command that runs `program` in this directory and environment.
    pub(crate) fn command(&self, program: impl AsRef<Path>) -> Command {
        let mut command = Command::new(program.as_ref());
        command.current_dir(&self.directory).envs(self.variables.clone());
        command
    }

    pub(crate) fn spawn(&self, line: &str) -> Process {
        let mut command = self.command(PROGRAM);
        command.args(&self.flags);
        match line.split_once(" sh -c ") {
            Some((words, script)) => command.args(words.split(' ')).args(["sh", "-c", script]),
            None => command.args(line.split(' ')),
        };
        Process::spawn(command)
    }

    #[track_caller]
    pub(crate) fn run(&self, line: &str) -> Output {
        finish(self.spawn(line))
    }

    /// Checks the exit code, and that either stream contains `text`.
    #[track_caller]
    pub(crate) fn expect(&self, line: &str, code: i32, text: &str) -> Output {
        let output = self.run(line);
        assert!(output.matches(code, text), "{line}: expected {code} and {text:?}: {output:?}");
        output
    }

    /// Checks that the command succeeds and that stdout contains `text`. Returns stdout.
    #[track_caller]
    pub(crate) fn prints(&self, line: &str, text: &str) -> String {
        let output = self.expect(line, 0, text);
        assert!(output.stdout.contains(text), "{line}: {text:?} is not on stdout: {output:?}");
        output.stdout
    }

    /// Checks the exit code, and that stderr contains `text`.
    #[track_caller]
    pub(crate) fn fails(&self, line: &str, code: i32, text: &str) -> Output {
        let output = self.expect(line, code, text);
        assert!(output.stderr.contains(text), "{line}: {text:?} is not on stderr: {output:?}");
        output
    }

    /// Checks that the command succeeds, and returns stdout.
    #[track_caller]
    pub(crate) fn ok(&self, line: &str) -> String {
        self.prints(line, "")
    }

    /// Like [`Cli::ok`], with `--json`.
    #[track_caller]
    pub(crate) fn json(&self, line: &str) -> Value {
        self.expect(&format!("{line} --json"), 0, "").json()
    }

    /// Repeats a command until [`Cli::expect`] would pass.
    #[track_caller]
    pub(crate) fn eventually(&self, line: &str, code: i32, text: &str) -> Output {
        let start = Instant::now();
        wait_until(&format!("{line}: {code}, {text:?}"), WAIT_TIMEOUT, || {
            let output = self.run(line);
            if output.matches(code, text) {
                return Some(output);
            }
            // The harness shows this only if the test fails.
            eprintln!("{line}: after {:.1?}: {output:?}", start.elapsed());
            None
        })
    }

    /// Waits until a numeric field of the lock has this value.
    #[track_caller]
    pub(crate) fn await_count(&self, lock: &str, field: &str, count: u64) {
        wait_until(field, WAIT_TIMEOUT, || (self.json(&format!("get {lock}"))[field] == count).then_some(()));
    }

    /// Returns the voters of a cell, once every cell has a leader.
    #[track_caller]
    pub(crate) fn voters(&self, cell: usize) -> Vec<u64> {
        let json = self.eventually("members --json", 0, "").json();
        let members = json["cells"][cell]["members"].as_array().expect("a list");
        let voters = members.iter().filter(|member| member["voter"] == true);
        voters.map(|member| member["node"].as_u64().expect("a number")).collect()
    }
}

impl Output {
    pub(crate) fn contains(&self, text: &str) -> bool {
        self.stdout.contains(text) || self.stderr.contains(text)
    }

    pub(crate) fn matches(&self, code: i32, text: &str) -> bool {
        self.code == Some(code) && self.contains(text)
    }

    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// Waits for a process to exit.
#[track_caller]
pub(crate) fn finish(mut process: Process) -> Output {
    let status = process.wait(2 * WAIT_TIMEOUT).expect("the process exits");
    Output { code: status.code(), stdout: process.stdout(), stderr: process.stderr() }
}

/// Waits for a process to exit, and checks it like [`Cli::expect`].
#[track_caller]
pub(crate) fn expect_exit(process: Process, code: i32, text: &str) -> Output {
    let output = finish(process);
    assert!(output.matches(code, text), "expected {code} and {text:?}: {output:?}");
    output
}

/// Waits until stdout contains `text`, and returns all of it.
#[track_caller]
pub(crate) fn await_stdout(process: &Process, text: &str) -> String {
    wait_until(text, WAIT_TIMEOUT, || Some(process.stdout()).filter(|stdout| stdout.contains(text)))
}

/// Waits until stderr contains `text`, and returns all of it.
#[track_caller]
pub(crate) fn await_stderr(process: &Process, text: &str) -> String {
    wait_until(text, WAIT_TIMEOUT, || Some(process.stderr()).filter(|stderr| stderr.contains(text)))
}

/// Parses a 64-bit number, which JSON output encodes as a string.
#[track_caller]
pub(crate) fn number(json: &Value) -> u64 {
    json.as_str().and_then(|text| text.parse().ok()).unwrap_or_else(|| panic!("{json} is not a number"))
}
