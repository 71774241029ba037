//! Runs the `lockstep-loadgen` binary for the end-to-end tests.

use std::fmt::Display;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use lockstep_local::process::Process;
use lockstep_local::{WAIT_TIMEOUT, wait_until};
use serde_json::Value;
use tempfile::TempDir;

const RUN_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) fn directory() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory")
}

/// Returns the option that targets a cluster.
pub(crate) fn target(endpoints: &[SocketAddr]) -> String {
    format!("--endpoints {}", Vec::from_iter(endpoints.iter().map(ToString::to_string)).join(","))
}

/// A load generator with `--json`, in a working directory of its own.
pub(crate) struct Loadgen {
    pub(crate) process: Process,
    directory: TempDir,
}

impl Loadgen {
    pub(crate) fn run(arguments: impl Display) -> Outcome {
        Loadgen::spawn(arguments, directory()).finish()
    }

    /// Returns once the measurement has started.
    pub(crate) fn start(arguments: impl Display) -> Loadgen {
        let loadgen = Loadgen::spawn(arguments, directory());
        wait_until("the load begins", WAIT_TIMEOUT, || {
            loadgen.process.stderr().contains("/s, ").then_some(())
        });
        loadgen
    }

    pub(crate) fn spawn(arguments: impl Display, directory: TempDir) -> Loadgen {
        let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep-loadgen"));
        command.args(arguments.to_string().split_whitespace()).arg("--json").current_dir(&directory);
        Loadgen { process: Process::spawn(command), directory }
    }

    /// Waits for the exit, and prints the output for the benefit of a failing test.
    pub(crate) fn finish(mut self) -> Outcome {
        let code = self.process.wait(RUN_TIMEOUT).expect("the run ends").code();
        let stdout = self.process.stdout();
        let stderr = self.process.stderr();
        println!("{stderr}{stdout}");
        Outcome {
            code,
            report: serde_json::from_str(&stdout).unwrap_or_default(),
            stderr,
            directory: self.directory,
        }
    }
}

pub(crate) struct Outcome {
    pub(crate) code: Option<i32>,
    /// `null` if there was no report.
    pub(crate) report: Value,
    pub(crate) stderr: String,
    pub(crate) directory: TempDir,
}

impl Outcome {
    #[track_caller]
    pub(crate) fn expect_code(self, code: i32) -> Outcome {
        assert_eq!(self.code, Some(code), "exit code");
        self
    }

    /// Returns the number at a JSON pointer into the report.
    #[track_caller]
    pub(crate) fn number(&self, pointer: &str) -> f64 {
        self.report.pointer(pointer).and_then(Value::as_f64).expect(pointer)
    }

    /// Returns whether a line of stderr contains all of `parts`.
    pub(crate) fn has_line(&self, parts: &[&str]) -> bool {
        self.stderr.lines().any(|line| parts.iter().all(|part| line.contains(part)))
    }

    pub(crate) fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.directory.path().join(file)).expect(file)
    }
}
