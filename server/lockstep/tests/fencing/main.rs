//! Runs the documentation's fencing recipes and locking scripts, and backups to S3, against real servers,
//! which must be on `PATH`.
//!
//! Plain `cargo test` omits this target. `.ci/fencing` installs the servers and runs it.

mod backup;
mod postgres;
mod redis;
mod s3;
mod scripts;
#[path = "../support/lib.rs"]
#[allow(dead_code, reason = "the `processes` target detects unused helpers")]
mod support;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use lockstep_client::Client;
use lockstep_client::session::Hold;
use lockstep_wire::{CellId, cell_of};

use support::cli::Cli;
use support::connection::leader;
use support::dev::start_dev;
use support::load::client_config;
use support::process::{Process, Signal};
use support::{WAIT_TIMEOUT, directory, wait_until};

const NAME: &str = "/ls/bank/account";
/// Passes the cluster endpoint to `holder_process`.
const HOLDER_ENV: &str = "LOCKSTEP_TEST_HOLDER";

/// Reads a file by its path in the repository.
fn document(path: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)).unwrap()
}

/// Returns a document's only code block that contains `text`.
fn code_block(path: &str, text: &str) -> String {
    let document = document(path);
    let blocks: Vec<&str> =
        document.split("```").skip(1).step_by(2).filter(|block| block.contains(text)).collect();
    let [block] = blocks[..] else { panic!("{path} has {} code blocks with {text:?}", blocks.len()) };
    let (_language, code) = block.split_once('\n').unwrap();
    code.to_owned()
}

/// A directory that has each code block of `docs/guide/fencing.md` in the file named by its `test:` comment.
struct Shell<'a>(&'a Path);

impl<'a> Shell<'a> {
    /// `prelude` precedes every script. It defines the functions `record` and `write`, which use
    /// `$LOCKSTEP_FENCE` and `$balance`, and `balance`, which prints the stored value.
    fn new(directory: &'a Path, prelude: &str) -> Shell<'a> {
        let recipes = document("docs/guide/fencing.md");
        let blocks = recipes.split("<!-- test: ").skip(1);
        assert_eq!(blocks.clone().count() * 2, recipes.matches("```").count(), "a code block has no name");
        for block in blocks {
            let (name, rest) = block.split_once(" -->\n").unwrap();
            let code: Vec<&str> = rest.lines().skip(1).take_while(|line| *line != "```").collect();
            std::fs::write(directory.join(name), code.join("\n") + "\n").unwrap();
        }
        std::fs::write(directory.join("prelude.sh"), prelude).unwrap();
        Shell(directory)
    }

    /// Returns the script's standard output, or all of its output if it fails.
    fn run(&self, fence: u64, script: &str) -> Result<String, String> {
        let mut command = Command::new("sh");
        command.arg("-c").arg(format!(". ./prelude.sh; {script}"));
        command.current_dir(self.0).env("LOCKSTEP_FENCE", fence.to_string());
        let mut shell = Process::spawn(command);
        if shell.wait(WAIT_TIMEOUT).expect("the script exits").success() {
            Ok(shell.stdout().trim().to_owned())
        } else {
            Err(shell.stdout() + &shell.stderr())
        }
    }

    #[track_caller]
    fn assert_fails(&self, fence: u64, script: &str, expected: &str) {
        let error = self.run(fence, script).expect_err(script);
        assert!(error.contains(expected), "{script}: {error}");
    }

    /// Starts a server and waits until the script `probe` succeeds.
    fn start_server(&self, mut command: Command, probe: &str) -> Process {
        command.current_dir(self.0);
        let mut server = Process::spawn(command);
        wait_until("the server is ready", 3 * WAIT_TIMEOUT, || {
            assert!(server.is_running(), "the server exited: {}", server.stdout());
            std::thread::sleep(Duration::from_millis(100));
            self.run(1, probe).ok()
        });
        server
    }
}

fn program(name: &str) -> Command {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).map(|directory| directory.join(name)).find(|file| file.exists());
    Command::new(found.unwrap_or_else(|| panic!("{name} is not on PATH; run `bash .ci/fencing`")))
}

fn acquire(endpoint: &str, ttl: Duration) -> (Hold, u64) {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = Client::connect(client_config(&[endpoint.parse().unwrap()])).await.unwrap();
        let session = client.open_session(NAME, ttl).await.unwrap();
        let hold = client.lock(NAME).wait(WAIT_TIMEOUT).acquire_in(&session).await.unwrap();
        let fence = hold.fence().unwrap().0;
        (hold, fence)
    })
}

/// Not a real test: a subprocess that reads its fence once, and keeps using it after a pause.
#[test]
fn holder_process() {
    let Ok(endpoint) = std::env::var(HOLDER_ENV) else { return };
    let shell = Shell(Path::new("."));
    let (_hold, fence) = acquire(&endpoint, Duration::from_secs(2));
    shell.run(fence, "balance=1; record && write").unwrap();
    println!("holding");
    for step in ["recorded", "written"] {
        wait_until(step, 2 * WAIT_TIMEOUT, || Path::new(step).exists().then_some(()));
        shell.assert_fails(fence, "record", "stale fence");
        shell.assert_fails(fence, "balance=99; write", "stale fence");
        println!("rejected once {step}");
    }
}

/// Pauses a holder past its TTL. It must be rejected both before and after its successor's first write.
fn check_paused_holder(shell: &Shell<'_>) {
    let data = directory();
    let (_cluster, endpoints) = start_dev(&data.path().join("cluster"), &["--replicas", "1"]);
    drop(leader(&endpoints, CellId(0), WAIT_TIMEOUT));
    let endpoint = endpoints[0].to_string();
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--exact", "holder_process", "--nocapture"])
        .env(HOLDER_ENV, &endpoint)
        .current_dir(shell.0);
    let old = Process::spawn(command);
    let wait_for = |line: &str| wait_until(line, WAIT_TIMEOUT, || old.stdout().contains(line).then_some(()));
    wait_for("holding");
    old.freeze();

    let (_hold, fence) = acquire(&endpoint, Duration::from_secs(60));
    shell.run(fence, "record && touch recorded").unwrap();
    old.signal(Signal::CONT);
    wait_for("rejected once recorded");
    assert_eq!(shell.run(fence, "balance").unwrap(), "1");
    shell.run(fence, "balance=2; write && touch written").unwrap();
    wait_for("rejected once written");
    assert_eq!(shell.run(fence, "balance").unwrap(), "2");
}

/// Moves a namespace from a long log to a nearly empty one, and back. Each new holder must fence off the
/// last.
fn check_moved_namespace(shell: &Shell<'_>) {
    let data = directory();
    let (_cluster, endpoints) = start_dev(&data.path().join("cluster"), &["--replicas", "1", "--cells", "2"]);
    let home = cell_of("bank", 2);
    let endpoint = endpoints[0].to_string();
    let applied = |cell| leader(&endpoints, cell, WAIT_TIMEOUT).status().unwrap().applied;
    let other = CellId(1 - home.0);
    let mut previous = 0;
    applied(home);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = Client::connect(client_config(&endpoints)).await.unwrap();
        for _ in 0..500 {
            let guard = client.lock(NAME).acquire().await.unwrap();
            previous = guard.fence().unwrap().0;
            guard.release().await.unwrap();
        }
    });
    shell.run(previous, "balance=3; record && write").unwrap();
    for cell in [other, home] {
        Cli::new(data.path()).at(&endpoints).expect(
            &format!("namespace move bank --to-cell {cell}"),
            0,
            "moved",
        );
        let (_hold, fence) = acquire(&endpoint, Duration::from_secs(2));
        assert!(applied(other) * 10 < previous % (1 << 48), "the target's log is not much shorter");
        shell.run(fence, "balance=4; record && write").unwrap();
        shell.assert_fails(previous, "balance=99; write", "stale fence");
        previous = fence;
    }
}

/// A script must not continue after a step that failed. Call this once a fence above 1 has been recorded.
fn check_script_stops(shell: &Shell<'_>) {
    for script in ["record; echo continued", "balance=99; write; echo continued"] {
        shell.assert_fails(1, script, "stale fence");
    }
}

/// Uses adjacent fences that a comparison of plain strings or of floats gets wrong.
fn check_comparison(shell: &Shell<'_>) {
    for fence in [10_u64.pow(18), i64::MAX.cast_unsigned()] {
        shell.run(fence - 1, "record").unwrap();
        shell.run(fence, "record").unwrap();
        shell.assert_fails(fence - 1, "balance=99; write", "stale fence");
    }
}
