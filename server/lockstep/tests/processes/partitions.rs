//! `lockstep partitions`, with workers from the library.

use lockstep_client::Client;
use serde_json::json;

use crate::cli::{Cli, expect_exit, number};
use crate::cluster::Cluster;
use crate::process::{Process, Signal};
use crate::{WAIT_TIMEOUT, wait_until};

const NAME: &str = "/ls/shop/orders";

#[tokio::test]
async fn command_shows_owners_gaps_and_count_changes() {
    let mut cluster = Cluster::start(3);
    let cli = Cli::of(&cluster);
    let show = format!("partitions {NAME}");
    cli.expect(&show, 1, "has no workers");
    cli.fails("partitions orders", 2, "orders");

    let client = Client::connect(cluster.endpoints()[0].to_string()).await.unwrap();
    let old = client.partitions(NAME, 6).address("old:80").join().unwrap();
    let mut guards = Vec::new();
    for _ in 0..6 {
        guards.push(old.next().await.unwrap().unwrap());
    }
    cli.prints(&show, "6 partitions, 1 worker, 0 unowned");
    let fence = guards.iter().find(|guard| guard.index() == 1).unwrap().fence().unwrap();
    let _new = client.partitions(NAME, 8).join().unwrap();
    cli.eventually(&show, 0, "count change: 6 to 8, waiting for 1 earlier worker to leave");
    cli.prints(&show, &format!("if the count should stay 6, stop those with another: {}", client.id()));

    old.leave();
    guards.retain(|guard| guard.index() == 1);
    let output = cli.eventually(&show, 1, "unowned: 0,2-5");
    assert!(output.contains("old:80") && output.contains("stuck: 1 on"));
    let pool = cli.run(&format!("{show} --json")).json();
    assert_eq!(pool["workers"][0]["state"], "stuck");
    assert_eq!(pool["unowned"], json!([0, 2, 3, 4, 5]));
    assert_eq!(number(&pool["workers"][0]["partitions"][0]["fence"]), fence.0);
    assert_eq!(pool["workers"][1]["state"], "waiting");
    drop(guards);
    cli.eventually(&show, 0, "8 partitions, 1 worker, 0 unowned");

    cluster.kill(1);
    cluster.kill(2);
    cli.fails(&format!("{show} --timeout 2s"), 69, NAME);
}

#[tokio::test]
async fn commands_show_duplicates_and_stuck_work() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let show = format!("partitions {NAME}");
    let client = Client::connect(cluster.endpoints()[0].to_string()).await.unwrap();
    let worker = client.partitions(NAME, 1).id("pod-0").join().unwrap();
    let guard = worker.next().await.unwrap().unwrap();
    let _restarted = client.partitions(NAME, 1).id("pod-0").join().unwrap();
    assert!(cli.eventually(&show, 0, "duplicate").contains("pod-0"));

    let revoke =
        format!("revoke {NAME}/partitions {} --session {}", guard.token().unwrap(), guard.session().unwrap());
    cli.ok(&revoke);
    cli.eventually(&show, 1, "stuck: 0 on");
    cli.expect("top", 1, &format!("warning: {NAME}: worker pod-0 ({}) is stuck", client.id()));
    expect_exit(cli.spawn(&format!("{revoke} --force")), 0, "still stuck: 0");
    cli.eventually(&show, 1, "no new work can start there");
    assert_eq!(cli.run(&format!("{show} --json")).json()["workers"][0]["stuck"], json!([0]));
    drop(guard);
    wait_until("the report is withdrawn", WAIT_TIMEOUT, || {
        (cli.run(&format!("{show} --json")).json()["workers"][0]["stuck"] == json!([])).then_some(())
    });
    cli.ok(&show);
}

#[test]
fn dead_worker_is_named_before_and_after_it_expires() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let show = format!("partitions {NAME}");
    let mut command = cli.command(lockstep_local::program());
    command.args(["lock", &format!("{NAME}/members"), "--shared", "--value", "count=4 leaving"]);
    command.args(["--endpoints", &cluster.endpoints()[0].to_string(), "--", "sleep", "120"]);
    let worker = Process::spawn(command);
    cli.eventually(&show, 0, "leaving");
    worker.signal(Signal::STOP);
    assert!(cli.eventually(&show, 1, "may be dead").contains("  silent  "));
    cli.eventually("top", 1, &format!("of {NAME} expired"));
}
