//! Fencing against a real resource: PostgreSQL rejects a write from a holder that has unknowingly lost its
//! lock.
//!
//! The binaries are taken from `LOCKSTEP_POSTGRES` or Debian's default location. Plain `cargo test` skips
//! this target, so that it needs only Rust and gcc. `.ci/run` installs PostgreSQL and runs it.

use std::fs::Permissions;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use lockstep_client::session::Hold;
use lockstep_client::{Client, FencingToken};
use lockstep_wire::CellId;
use rustix::process::{Pid, Signal, getuid, kill_process};

#[path = "support/lib.rs"]
#[allow(dead_code, reason = "the `processes` target detects unused helpers")]
mod support;

use support::connection::leader;
use support::dev::start_dev;
use support::load::client_config;
use support::process::Process;
use support::{WAIT_TIMEOUT, directory, wait_until};

const NAME: &str = "/ls/bank/anna";
const TTL: Duration = Duration::from_secs(1);
/// Passes the cluster endpoint and database directory to `writer_process`.
const WRITER_ENV: &str = "LOCKSTEP_TEST_WRITER";

/// A temporary PostgreSQL instance, killed on drop.
struct Database {
    _server: Process,
    programs: PathBuf,
    directory: tempfile::TempDir,
}

impl Database {
    fn start() -> Database {
        let programs = programs();
        let directory = tempfile::tempdir().expect("a directory");
        let data = directory.path().join("data");
        std::fs::create_dir(&data).expect("a directory");
        // PostgreSQL refuses to run as root.
        let user = getuid().is_root().then(|| user("postgres"));
        if let Some((uid, gid)) = user {
            std::fs::set_permissions(directory.path(), Permissions::from_mode(0o755))
                .expect("set permissions");
            [directory.path(), &data]
                .iter()
                .for_each(|path| chown(path, Some(uid), Some(gid)).expect("chown as root"));
        }
        let command = |name: &str| {
            let mut command = Command::new(programs.join(name));
            if let Some((uid, gid)) = user {
                command.uid(uid).gid(gid);
            }
            command.current_dir(directory.path()).arg("-D").arg(&data);
            command
        };
        let output =
            command("initdb").args(["-A", "trust", "-U", "postgres", "-N"]).output().expect("initdb runs");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let mut server = command("postgres");
        server.args(["-c", "listen_addresses=", "-c", "fsync=off", "-k"]).arg(directory.path());
        let server = Process::spawn(server);
        wait_until("the database answers", WAIT_TIMEOUT, || sql(&programs, directory.path(), "SELECT 1"));
        Database { _server: server, programs, directory }
    }

    fn sql(&self, statement: &str) -> String {
        sql(&self.programs, self.directory.path(), statement).expect("statement failed")
    }
}

fn programs() -> PathBuf {
    if let Some(programs) = std::env::var_os("LOCKSTEP_POSTGRES") {
        return programs.into();
    }
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let newest = versions.map(|version| version.path().join("bin")).max();
    newest.expect(
        "PostgreSQL not found; install it (Debian: apt-get install postgresql) or set LOCKSTEP_POSTGRES",
    )
}

/// Returns a user's uid and gid.
fn user(name: &str) -> (u32, u32) {
    let users = std::fs::read_to_string("/etc/passwd").expect("read /etc/passwd");
    let line = users.lines().find(|line| line.starts_with(&format!("{name}:"))).expect("the user exists");
    let mut numbers = line.split(':').skip(2).map(|number| number.parse().expect("a number"));
    (numbers.next().expect("passwd entry has a uid"), numbers.next().expect("passwd entry has a gid"))
}

/// Runs a statement with `psql`. Returns `None` on failure.
fn sql(programs: &Path, database: &Path, statement: &str) -> Option<String> {
    let mut command = Command::new(programs.join("psql"));
    command.arg("-h").arg(database).args(["-U", "postgres", "-tA", "-c", statement]);
    let output = command.output().expect("psql runs");
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// The fenced update shown in the README.
fn update(balance: u32, fence: FencingToken) -> String {
    format!("UPDATE account SET balance = {balance}, fence = {fence} WHERE id = 1 AND fence <= {fence}")
}

async fn hold(endpoint: &str) -> Hold {
    let client =
        Client::connect(client_config(&[endpoint.parse().expect("an address")])).await.expect("a client");
    let session = client.open_session(NAME, TTL).await.expect("a session");
    session.acquire(NAME).await.expect("the lock")
}

/// Not a real test: a subprocess that reads its fence, is paused, and writes after it resumes.
#[test]
fn writer_process() {
    let Ok(addresses) = std::env::var(WRITER_ENV) else { return };
    let (endpoint, database) = addresses.split_once(' ').expect("an endpoint and a directory");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let fence = runtime.block_on(hold(endpoint)).fence().expect("the lock is held");
    println!("\nhas {fence}");
    std::io::stdin().read_line(&mut String::new()).expect("a word");
    println!(
        "wrote {}",
        sql(&programs(), Path::new(database), &update(1, fence)).expect("the database answers")
    );
}

#[test]
fn stale_holder_write_changes_no_row() {
    let directory = directory();
    let (_cluster, endpoints) = start_dev(&directory.path().join("cluster"), &["--replicas", "1"]);
    drop(leader(&endpoints, CellId(0), WAIT_TIMEOUT));
    let database = Database::start();
    database.sql("CREATE TABLE account (id int PRIMARY KEY, balance int, fence bigint)");
    database.sql("INSERT INTO account VALUES (1, 0, 0)");

    let mut command = Command::new(std::env::current_exe().expect("path of the test binary"));
    command.args(["--exact", "writer_process", "--nocapture"]);
    command.env(WRITER_ENV, format!("{} {}", endpoints[0], database.directory.path().display()));
    let mut writer =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("this program starts");
    let mut lines =
        BufReader::new(writer.stdout.take().expect("stdio is piped")).lines().map_while(Result::ok);
    let mut next = |start: &str| {
        lines.find_map(|line| line.strip_prefix(start).map(str::to_owned)).expect("the expected output")
    };
    let old: u64 = next("has ").parse().expect("a fence");
    kill_process(Pid::from_child(&writer), Signal::STOP).expect("SIGSTOP failed");

    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let guard = runtime.block_on(hold(&endpoints[0].to_string()));
    let new = guard.fence().expect("the lock is held");
    assert!(new.0 > old);
    assert_eq!(database.sql(&update(2, new)), "UPDATE 1");

    kill_process(Pid::from_child(&writer), Signal::CONT).expect("SIGCONT failed");
    writer.stdin.take().expect("stdio is piped").write_all(b"write\n").expect("write failed");
    assert_eq!(next("wrote "), "UPDATE 0", "a fence of {old} came after {new}");
    assert!(writer.wait().expect("the process exits").success());
    assert_eq!(database.sql("SELECT balance, fence FROM account"), format!("2|{new}"));
}
