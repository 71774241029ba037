//! What the client commands tell their user when something goes wrong.

use std::net::SocketAddr;

use rustix::process::Signal;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::commands::{run_cli, spawn_cli};
use crate::process::{Process, run};
use crate::{WAIT_TIMEOUT, wait_until};

const NAME: &str = "/ls/demo/job";

/// Returns once the command runs.
fn spawn_holder(endpoints: &[SocketAddr], ttl: &str) -> Process {
    let holder = spawn_cli(endpoints, &["lock", NAME, "--ttl", ttl, "--", "sh", "-c", "echo held; sleep 60"]);
    wait_until("the lock is held", WAIT_TIMEOUT, || holder.stdout().find("held"));
    holder
}

#[test]
fn ended_sessions_report_the_reason_and_blocked_shows_the_token() {
    let cluster = Cluster::start(1);
    let endpoints = cluster.endpoints();
    let mut holder = spawn_holder(&endpoints, "10s");
    let waiter = spawn_cli(&endpoints, &["lock", NAME, "--", "true"]);
    let wait: Value = wait_until("the waiter is queued", WAIT_TIMEOUT, || {
        serde_json::from_str(&run_cli(&endpoints, &["blocked", "--json"]).1).ok()
    });
    let table = run_cli(&endpoints, &["blocked"]).1;
    assert!(table.contains(&format!("  {}  ", wait["holder"]["token"].as_str().unwrap())), "{table}");

    let end = |role: &str| run_cli(&endpoints, &["sessions", "end", wait[role]["session"].as_str().unwrap()]);
    end("waiter");
    wait_until("the waiter is notified", WAIT_TIMEOUT, || waiter.stderr().find("again"));
    assert!(waiter.stderr().contains("session ended (revoked)"), "{}", waiter.stderr());
    end("holder");
    assert_eq!(holder.wait(WAIT_TIMEOUT).unwrap().code(), Some(76));
    let stderr = holder.stderr();
    assert!(stderr.contains("lock lost (revoked)") && !stderr.contains("renewed"), "{stderr}");
}

#[test]
fn missed_renewal_blames_a_node_only_if_it_does_not_respond() {
    let mut cluster = Cluster::start(1);
    let endpoints = cluster.endpoints();
    let address = endpoints[0].to_string();
    let mut paused = spawn_holder(&endpoints, "2s");
    paused.freeze();
    assert_eq!(run_cli(&endpoints, &["lock", NAME, "--", "true"]).0, Some(0));
    paused.signal(Signal::CONT);
    assert_eq!(paused.wait(WAIT_TIMEOUT).unwrap().code(), Some(76));
    assert!(paused.stderr().contains("paused") && !paused.stderr().contains(&address), "{}", paused.stderr());

    let mut cut_off = spawn_holder(&endpoints, "2s");
    cluster.process(0).freeze();
    assert_eq!(cut_off.wait(WAIT_TIMEOUT).unwrap().code(), Some(76));
    assert!(cut_off.stderr().contains(&format!("could not be renewed: {address}")), "{}", cut_off.stderr());
}

#[test]
fn errors_do_not_echo_huge_arguments() {
    let cluster = Cluster::start(1);
    let name = format!("/ls/demo/{}", "a ".repeat(50_000));
    let key = cluster.directory.path().join("key").display().to_string();
    for line in [
        "lock NAME -- true",
        "lock NAME NAME --min-hold 1s -- true",
        "elect NAME -- true",
        "lease acquire NAME --ttl 1m --key-file KEY",
        "get NAME",
        "list NAME",
        "blocked NAME",
        "history NAME",
        "watch NAME",
        "observe NAME",
        "check NAME 1",
        "revoke NAME 1",
        "clear-delay NAME 1",
        "sessions show NAME",
        "namespace move NAME --to-cell 0",
        "members remove NAME",
        "health NAME",
        "NAME",
    ] {
        let words = line.split(' ').map(|word| match word {
            "NAME" => &*name,
            "KEY" => &*key,
            _ => word,
        });
        let (code, stdout, stderr) = run_cli(&cluster.endpoints(), &words.collect::<Vec<_>>());
        let output = stdout + &stderr;
        let names_the_input = output.contains("/ls/demo/a a") || output.contains("got 100009 bytes");
        assert!(code != Some(0) && names_the_input, "{line}: {output:.500}");
        assert!(output.len() < 1_000, "{line}: {output:.500}");
    }
    for words in [&["policy", "check", "/dev/null", "--as", &name][..], &["cert", "ca", &name]] {
        let (status, _, stderr) = run(words);
        assert!(!status.success() && stderr.len() < 1_000, "{stderr:.500}");
    }
}

#[test]
fn range_errors_state_the_value_and_its_unit() {
    let cluster = Cluster::start(1);
    for (option, value, expected) in [
        ("--max-hold", "500ms", "got 500 ms"),
        ("--max-hold", "100days", "got more than 49 days"),
        ("--lock-delay", "100days", "got more than 49 days"),
        ("--value", &"a".repeat(2_000), "got 2000 bytes"),
    ] {
        let (code, _, stderr) = run_cli(&cluster.endpoints(), &["lock", NAME, option, value, "--", "true"]);
        assert!(code == Some(2) && stderr.contains(expected), "{option}: {stderr}");
    }
}
