//! End-to-end tests against real servers. Requires `etcd` and `redis-server` on the PATH.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use lockstep_local::process::{Process, Signal};
use lockstep_local::wait_until;

/// Long enough to build `lockstep` first.
const RUN_TIMEOUT: Duration = Duration::from_secs(1_800);

fn versus(data: &Path, options: &[&str]) -> Process {
    let mut command = Command::new(env!("CARGO_BIN_EXE_versus"));
    command.arg("--data").arg(data).args(options);
    Process::spawn(command)
}

fn directory() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory on a real disk")
}

fn is_empty(directory: &Path) -> bool {
    std::fs::read_dir(directory).expect("directory exists").next().is_none()
}

/// Counts processes whose command line mentions `directory`.
fn processes_at(directory: &Path) -> usize {
    let directory = directory.display().to_string();
    let all = procfs::process::all_processes().expect("/proc is mounted").flatten();
    all.filter_map(|process| process.cmdline().ok())
        .filter(|arguments| arguments.iter().any(|argument| argument.contains(&directory)))
        .count()
}

#[test]
fn runs_all_systems_and_cleans_up() {
    let data = directory();
    let options = ["--seconds", "1", "--rounds", "1", "--only", "shared,handoffs,keep-alives", "--json"];
    let mut process = versus(data.path(), &options);
    let status = process.wait(RUN_TIMEOUT).expect("versus exits");
    assert!(status.success(), "{}", process.stderr());
    let report: serde_json::Value = serde_json::from_str(&process.stdout()).expect("valid JSON");
    let results = report["workloads"].as_array().expect("workloads").iter().flat_map(|row| {
        row["cells"].as_array().expect("cells").iter().map(|cell| cell["median"].as_f64().is_some())
    });
    // Redis has no wait queue.
    let expected = [[true; 4], [true, false, true, true], [true; 4]].concat();
    assert_eq!(results.collect::<Vec<_>>(), expected, "{report:#}");
    assert!(is_empty(data.path()));
}

#[test]
fn interrupt_stops_servers_and_removes_files() {
    let data = directory();
    let mut process = versus(data.path(), &["--without", "etcd,redis,grpc", "--only", "one", "--seconds", "60"]);
    wait_until("all servers run", RUN_TIMEOUT, || (processes_at(data.path()) > 5).then_some(()));
    process.signal(Signal::INT);
    let status = process.wait(lockstep_local::WAIT_TIMEOUT).expect("versus exits");
    assert_eq!(status.code(), Some(130), "{}", process.stderr());
    assert!(is_empty(data.path()));
    assert_eq!(processes_at(data.path()), 0);
}
