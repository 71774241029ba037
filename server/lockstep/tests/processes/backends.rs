//! Backend selection, crash recovery on each backend, and the restrictions of containers.

use std::process::Command;

use lockstep_io::probe;
use lockstep_local::{skip, skip_unless};
use lockstep_wire::CellId;
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};

use crate::cli::{Cli, await_stderr};
use crate::cluster::Cluster;
use crate::dev::kill_and_verify;
use crate::load::Load;
use crate::nodes::configure;
use crate::process::{Process, SINGLE_CELL, layout};
use crate::{PROGRAM, directory};

/// Runs `test` on a thread whose child processes get `errno` from every io_uring system call.
fn without_io_uring(errno: i32, test: impl FnOnce() + Send) {
    let calls = [libc::SYS_io_uring_setup, libc::SYS_io_uring_enter, libc::SYS_io_uring_register];
    let filter = SeccompFilter::new(
        calls.map(|call| (call, Vec::new())).into(),
        SeccompAction::Allow,
        SeccompAction::Errno(errno.unsigned_abs()),
        std::env::consts::ARCH.try_into().expect("a supported architecture"),
    );
    let program: BpfProgram = filter.and_then(TryInto::try_into).expect("a valid filter");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            seccompiler::apply_filter(&program).expect("the filter can be installed");
            test();
        });
    });
}

/// Returns a node's log once it is serving.
fn startup_log(node: &Process) -> String {
    await_stderr(node, " io=")
}

/// Without replication, durability depends on the disk alone.
#[test]
fn single_replica_keeps_acknowledged_writes_on_io_uring() {
    skip_unless!(probe::io_uring(1 << 20));
    kill_and_verify(lockstep_cases::count(8).max(2).into(), &["--replicas", "1", "--io", "uring"], 1, 2);
}

#[test]
fn single_replica_keeps_acknowledged_writes_under_seccomp() {
    without_io_uring(libc::ENOSYS, || {
        kill_and_verify(lockstep_cases::count(8).max(2).into(), &["--replicas", "1"], 1, 2)
    });
}

/// Two shards, so that connections are routed.
#[test]
fn cluster_on_epoll_survives_a_leader_crash() {
    let mut cluster = Cluster::format(3, layout(2, 2), "io = \"epoll\"");
    cluster.start_all();
    let cell = CellId(1);
    let leader = cluster.leader(cell);
    let load = Load::start_light(&cluster.endpoints(), "load");
    load.await_successes(100);
    assert!(cluster.kill(leader).contains("io=epoll"));
    load.await_successes(100);
    cluster.start_node(leader);
    cluster.await_caught_up(leader, cell);
    assert!(load.verify_kept() > 0);
    load.finish();
    cluster.assert_converged(CellId(0));
    cluster.assert_converged(cell);
}

#[test]
fn seccomp_filter_is_diagnosed_and_only_auto_falls_back() {
    // This setting is reported in preference to a filter.
    let is_disabled = matches!(probe::io_uring(0), Err(probe::ProbeError::IoUringDisabled { .. }));
    for errno in [libc::ENOSYS, libc::EPERM] {
        let cause = if is_disabled && errno == libc::EPERM { "io_uring_disabled" } else { "seccomp filter" };
        without_io_uring(errno, || {
            let cluster = Cluster::format(1, SINGLE_CELL, "io = \"uring\"");
            let cli = Cli::of(&cluster);
            cli.fails("serve --config node-1.toml --io uring", 78, cause);

            // The environment overrides the configuration.
            let node = cli.with_env("LOCKSTEP_IO", "auto").spawn("serve --config node-1.toml");
            let log = startup_log(&node);
            assert!(log.contains(cause) && log.matches("using the epoll backend").count() == 1, "{log}");
            // `status` fails until the first election.
            cli.eventually("status", 0, "");
            cli.prints("status", "I/O backend: epoll");
        });
    }
}

/// Runs `check-host` and then a node that grants a lock, on a private mount at `./mount` without io_uring.
/// Both must report `warning`.
fn assert_serves_with_warning(mount: &str, warning: &str) {
    let directory = directory();
    let in_namespace = |script: &str| {
        let mut command = Command::new("unshare");
        // An overlay's layers cannot be on another overlay.
        let script = format!(
            "mount -t tmpfs none \"$1\" && cd \"$1\" && mkdir lower upper work mount && \
             mount {mount} none mount && {script}"
        );
        command.args((!rustix::process::geteuid().is_root()).then_some("--map-root-user"));
        command.args(["--mount", "sh", "-c", &script, PROGRAM]).arg(directory.path());
        command
    };
    if !in_namespace("true").output().is_ok_and(|output| output.status.success()) {
        return skip(format!("`mount {mount}` is not permitted"));
    }
    let mut cluster = Cluster::format(1, SINGLE_CELL, "");
    cluster.nodes[0].data = "mount/data".into();
    configure(&cluster, 0, "cluster.cells = 1\ncluster.segment_mib = 1");
    without_io_uring(libc::ENOSYS, || {
        let mut command = in_namespace(
            "\"$0\" check-host mount --cells 1 && cp -r \"${2%/*}/data-1\" mount/copy && \
             \"$0\" wal verify mount/copy && exec \"$0\" serve --config \"$2\"",
        );
        command.arg(&cluster.nodes[0].config);
        let node = Process::spawn(command);
        // The timeout includes the run of `check-host`.
        Cli::of(&cluster).ok("init --ignore-peers --timeout 35s");
        assert!(startup_log(&node).contains(warning));
        Cli::of(&cluster).ok("lock /ls/a/b -- true");
        assert!(node.stdout().contains(warning), "{}", node.stdout());
    });
}

#[test]
fn file_system_without_direct_io_uses_buffered_writes() {
    assert_serves_with_warning("-t ramfs", "ramfs, which does not support O_DIRECT");
}

#[test]
fn volatile_overlay_is_reported() {
    assert_serves_with_warning(
        "-t overlay -o lowerdir=lower,upperdir=upper,workdir=work,volatile",
        "syncs do nothing",
    );
}
