//! A node that cannot start exits promptly, reports the cause and leaves nothing half started.

use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use lockstep_local::latency::latency_limit;
use lockstep_wire::CellId;

use crate::cli::{Cli, await_stderr, expect_exit};
use crate::cluster::{Cluster, free_port};
use crate::connection::leader;
use crate::dev::start_dev;
use crate::nodes::connect;
use crate::process::{Process, SINGLE_CELL, Signal};
use crate::{PROGRAM, WAIT_TIMEOUT, directory, wait_until};

const SERVE: &str = "serve --config node-1.toml";

/// Exit codes that tell a supervisor whether a restart can help.
const RETRYABLE: i32 = 70;
const PERMANENT: i32 = 78;

/// Checks that a process fails promptly with `text` on stderr, and returns its stderr.
#[track_caller]
fn assert_fails(mut process: Process, code: i32, text: &str) -> String {
    let status = process.wait(latency_limit(Duration::from_secs(2))).expect("the process exits promptly");
    let stderr = process.stderr();
    assert!(
        status.code() == Some(code) && stderr.contains(text),
        "expected {code}, {text:?}: {status}: {stderr}"
    );
    stderr
}

/// Starts node 1 with one replacement in its configuration.
#[track_caller]
fn serve_edited(cli: &Cli, from: &str, to: &str) -> Process {
    let config = cli.read("node-1.toml");
    assert!(config.contains(from), "{from} is not in the configuration");
    cli.write("edited.toml", &config.replacen(from, to, 1));
    cli.spawn("serve --config edited.toml")
}

#[test]
fn dev_cluster_rejects_a_used_directory_and_a_changed_replica_count() {
    let directory = directory();
    let cli = Cli::new(directory.path());
    let dev = |replicas| cli.spawn(&format!("dev --data cluster --listen 127.0.0.1:0 --replicas {replicas}"));
    let (first, endpoints) = start_dev(&cli.path("cluster"), &["--replicas", "1"]);
    assert!(assert_fails(dev(1), RETRYABLE, "in use by another process").contains("cluster/"));
    leader(&endpoints, CellId(0), WAIT_TIMEOUT);
    drop(first);
    assert_fails(dev(3), RETRYABLE, "--replicas 1");
    assert_fails(dev(2), 2, "1, 3, 5 or 7");
}

#[test]
fn second_node_on_same_directory_fails_regardless_of_ports() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    // With an identical configuration, the error names the directory, not the ports.
    assert_fails(cli.spawn(SERVE), RETRYABLE, "in use by another process");
    let other_ports =
        format!("name = 'n1'\nlisten = {{ client = '{}', peer = '{}' }}", free_port(), free_port());
    let stderr =
        assert_fails(serve_edited(&cli, "name = 'n1'", &other_ports), RETRYABLE, "in use by another process");
    assert!(stderr.contains(&cluster.nodes[0].data.display().to_string()), "{stderr}");
    connect(&cluster, CellId(0));
}

#[test]
fn port_in_use_is_reported_and_other_port_is_released() {
    let cluster = Cluster::format(1, SINGLE_CELL, "");
    let cli = Cli::of(&cluster);
    let spec = &cluster.nodes[0];
    for (taken, free) in [(spec.client, spec.peer), (spec.peer, spec.client)] {
        let _other = TcpListener::bind(taken).expect("a free port");
        for line in [SERVE, &format!("dev --replicas 1 --data dev --listen {taken}")] {
            assert_fails(cli.spawn(line), RETRYABLE, &format!("cannot listen on {taken}"));
        }
        assert!(TcpStream::connect(free).is_err(), "the other port is still open");
    }
}

#[test]
fn unresolvable_peer_does_not_prevent_startup() {
    let cluster = Cluster::format(3, SINGLE_CELL, "");
    let cli = Cli::of(&cluster);
    let serve =
        |index: usize| serve_edited(&cli, &cluster.nodes[index].peer.to_string(), "gone.invalid:7401");
    let node = serve(2);
    await_stderr(&node, "cannot resolve peer address gone.invalid:7401");
    await_stderr(&node, "serving");
    drop(node);
    assert_fails(serve(0), RETRYABLE, "cannot resolve listen address gone.invalid:7401");
}

#[test]
fn json_log_format_includes_fatal_errors() {
    let cluster = Cluster::format(1, SINGLE_CELL, "");
    let serve = || Cli::of(&cluster).spawn("serve --config node-1.toml --log-format json");
    let node = serve();
    await_stderr(&node, r#""message":"serving""#);
    let fatal = assert_fails(serve(), RETRYABLE, "in use by another process");
    node.signal(Signal::TERM);
    for line in expect_exit(node, 0, "").stderr.lines().chain(fatal.lines()) {
        let object: serde_json::Value = serde_json::from_str(line).expect(line);
        assert!(object["message"].is_string() && object["level"].is_string(), "{line}");
    }
}

/// The unit tests of the configuration cover the other keys.
#[test]
fn invalid_config_error_names_the_key() {
    let cluster = Cluster::format(3, SINGLE_CELL, "");
    let cli = Cli::of(&cluster);
    for (from, to, code, expected) in [
        ("name = 'n1'", "name = 'n1'\ntiming.heartbeat_ms = 0", PERMANENT, "timing.heartbeat_ms"),
        (
            "name = 'n1'",
            "name = 'n1'\ntiming.read_index_interval_ms = 60",
            PERMANENT,
            "timing.read_index_interval_ms",
        ),
        ("name = 'n1'", "name = 'n1'\ntiming.election = 5", PERMANENT, "election"),
        ("name = 'n1'", "", PERMANENT, "`cluster.members`"),
        ("name = 'n1'", "name = 1", PERMANENT, "name"),
        ("name = 'n1'", "name = 'n1'\nlisten.client = \"nowhere\"", PERMANENT, "listen.client"),
        ("members = [", "members = ", PERMANENT, "line"),
    ] {
        assert_fails(serve_edited(&cli, from, to), code, expected);
    }
    assert_fails(cli.spawn("serve --config nowhere.toml"), PERMANENT, "nowhere.toml");
}

#[test]
fn directory_without_segments_is_rejected() {
    let cluster = Cluster::format(1, SINGLE_CELL, "");
    let cli = Cli::of(&cluster);
    assert!(cli.command("sh").args(["-c", "rm data-1/*.wal"]).status().unwrap().success());
    assert_fails(cli.spawn(SERVE), PERMANENT, "no segment");
}

/// A directory in a file's place stands for any failure to open it.
#[test]
fn file_that_cannot_be_opened_is_not_called_damaged() {
    let mut cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    cli.eventually("snapshot save backup", 0, "");
    cluster.kill(0);
    let files = cluster.nodes[0].data.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let snapshot = files.into_iter().find(|file| file.extension().is_some_and(|it| it == "snapshot"));
    for file in [cli.path("data-1/superblock"), snapshot.expect("a backup takes a snapshot")] {
        std::fs::rename(&file, cli.path("aside")).unwrap();
        std::fs::create_dir(&file).unwrap();
        // Some file systems give a small directory a size below one block.
        for number in 0..200 {
            std::fs::write(file.join(format!("{number:0>100}")), "").unwrap();
        }
        let stderr = assert_fails(cli.spawn(SERVE), RETRYABLE, "cannot be opened: Is a directory");
        assert!(!stderr.contains("damaged") && !stderr.contains("replace"), "{stderr}");
        std::fs::remove_dir_all(&file).unwrap();
        std::fs::rename(cli.path("aside"), &file).unwrap();
    }
}

#[test]
fn low_rlimits_are_reported_with_required_values() {
    let cluster = Cluster::format(1, SINGLE_CELL, "");
    let cli = Cli::of(&cluster);
    let is_root = rustix::process::geteuid().is_root();
    if is_root && cli.command("setpriv").arg("--version").output().is_err() {
        return lockstep_local::skip("root bypasses limits, and setpriv is not installed");
    }
    let run_limited = |limit: &str, line: &str| {
        let unprivileged = if is_root { "setpriv --bounding-set=-ipc_lock,-sys_resource" } else { "" };
        let mut shell = cli.command("sh");
        shell.args(["-c", &format!("{limit} && exec {unprivileged} \"$0\" {line}"), PROGRAM]);
        Process::spawn(shell)
    };
    let serve_limited = |limit: &str, options: &str| run_limited(limit, &format!("{SERVE} {options}"));
    let check = run_limited("ulimit -n 800", "check-host data-1");
    crate::cli::expect_exit(check, 1, "but 832 are needed");
    let stderr = assert_fails(serve_limited("ulimit -n 128", ""), PERMANENT, "RLIMIT_NOFILE");
    assert!(stderr.contains("128") && stderr.contains("but 832 are needed"), "{stderr}");
    let node = serve_limited("ulimit -n 800", "");
    connect(&cluster, CellId(0));
    await_stderr(&node, "raise it to at least 832");
    drop(node);
    lockstep_local::skip_unless!(lockstep_io::probe::io_uring(0));
    // Linux 6.18 counts rings against this limit, but 7.3 does not. If the node starts, it must grant locks.
    let mut node = serve_limited("ulimit -l 64", "--io uring");
    wait_until("the node exits or serves", WAIT_TIMEOUT, || {
        (!node.is_running() || node.stderr().contains("INFO serving")).then_some(())
    });
    if node.is_running() {
        cli.ok("lock /ls/a/b -- true");
    } else {
        let stderr = assert_fails(node, PERMANENT, "RLIMIT_MEMLOCK");
        assert!(stderr.contains("64 KiB") && stderr.contains("are needed"), "{stderr}");
    }
}
