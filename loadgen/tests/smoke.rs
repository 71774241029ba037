//! Runs of a second or two against in-process nodes. `profiles.rs` covers every profile.

mod harness;

use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Command, Stdio};

use lockstep_loadgen::require_io_uring;
use lockstep_local::process::Signal;
use lockstep_local::skip_unless;
use lockstep_node::IoMode;
use lockstep_node::dev::{DevCluster, Topology};
use serde_json::json;

use self::harness::{Loadgen, directory, target};

/// Runs `test` with the option that targets three new replicas.
fn with_cluster(test: impl FnOnce(&str)) {
    skip_unless!(require_io_uring());
    let directory = directory();
    let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let shape = Topology { replicas: 3, cells: 1 };
    let cluster =
        DevCluster::start(&directory.path().join("cluster"), shape, listen, IoMode::Auto).expect("a cluster");
    test(&target(&cluster.endpoints));
    cluster.nodes.iter().for_each(|node| node.stop_handle().stop());
    for node in cluster.nodes {
        node.wait().expect("graceful shutdown");
    }
}

#[test]
fn contending_pairs_succeed_without_a_violation() {
    with_cluster(|target| {
        let clients = "--clients 24 --sessions-per-connection 8 --cores 2";
        let run = Loadgen::run(format!("pairs --seconds 2 --names 3 --contended 0.5 {clients} {target}"))
            .expect_code(0);
        assert_eq!(run.report["io_backends"], json!(["uring"]));
        assert_eq!(
            ["/clients", "/safety/violations_total", "/sessions_lost"].map(|it| run.number(it)),
            [24.0, 0.0, 0.0]
        );
        assert!((24.0..=run.number("/safety/grants")).contains(&run.number("/operations/release/count")));
        assert!(
            (1.0..=run.number("/operations/acquire/max_us"))
                .contains(&run.number("/operations/acquire/p50_us"))
        );
        assert!(run.has_line(&["pairs/s", "p50", "p99", "errors", "s left"]));
    });
}

#[test]
fn contend_is_fifo_and_writes_html_and_mergeable_log() {
    with_cluster(|target| {
        let outputs = "--html page.html --log one --slo lost=0,rate=1";
        let run = Loadgen::run(format!("contend --clients 20 --seconds 2 {outputs} {target}")).expect_code(0);
        assert!(
            run.number("/results/out_of_order") == 0.0 && run.number("/results/handoffs_per_second") > 1.0
        );
        assert!(["<svg", "passed"].iter().all(|part| run.read("page.html").contains(part)));

        let once = run.number("/operations/acquire/count");
        std::fs::write(run.directory.path().join("two"), format!("#Another machine\n{}", run.read("one")))
            .unwrap();
        let merged =
            Loadgen::spawn("merge one two --html merged.html", run.directory).finish().expect_code(0);
        assert_eq!(merged.number("/operations/acquire/count"), 2.0 * once);
        assert!(merged.read("merged.html").contains("merge"));
        Loadgen::spawn("merge one two --slo max=1us", merged.directory).finish().expect_code(1);
    });
}

#[test]
fn interrupt_prints_a_partial_summary() {
    with_cluster(|target| {
        let loadgen = Loadgen::start(format!("peak --clients 16 --rate 200 --saturation 0 {target}"));
        loadgen.process.signal(Signal::INT);
        let run = loadgen.finish().expect_code(130);
        assert!(run.report["verdict"] == "interrupted" && run.number("/seconds") < 60.0);
        assert!(run.number("/phases/0/send_lag/count") > 0.0);
    });
}

#[test]
fn broken_pipe_is_ignored() {
    with_cluster(|target| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_lockstep-loadgen"));
        command.args(format!("pairs --seconds 1 --clients 4 {target}").split(' '));
        let mut running =
            command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the binary starts");
        drop((running.stdout.take(), running.stderr.take()));
        assert_eq!(running.wait().expect("the process exits").code(), Some(0));
    });
}

#[test]
fn misplaced_token_is_not_echoed() {
    let secret = "5a".repeat(32);
    for arguments in ["pairs ", "pairs --token-file ", "pairs --tls-key ", "merge "] {
        let outcome = Loadgen::run(format!("{arguments}lst_{secret}"));
        assert!(outcome.code != Some(0) && !outcome.stderr.contains(&secret), "{arguments}");
    }
}
