//! Joins a node to a running cluster with the commands that `lockstep format --join` prints.

use std::net::SocketAddr;

use crate::cli::Cli;
use crate::cluster::{Cluster, free_port};
use crate::directory;
use crate::nodes::stop_removed;
use crate::process::layout;

fn join(endpoint: SocketAddr, data: &str) -> String {
    let addresses = format!("--client {} --peer {}", free_port(), free_port());
    format!("format --data {data} --join {endpoint} --config new.toml --segment-mib 1 {addresses}")
}

#[test]
fn printed_join_commands_replace_a_node() {
    let mut cluster = Cluster::format(3, layout(3, 2), "");
    let cli = Cli::new(cluster.directory.path());
    let endpoint = cluster.nodes[0].client;
    // The cells may have no leaders yet. The command waits for them.
    cluster.start_all();
    cli.fails(&format!("{} --cells 8", join(endpoint, "new")), 70, "--cells 8: the cluster has 3");
    assert!(!cli.path("new").exists() && !cli.path("new.toml").exists(), "nothing is changed");

    let stdout = cli.prints(&join(endpoint, "new"), &format!("for node 4 of cluster {}", cluster.id));
    let printed = |expected: &str| {
        let line = stdout.lines().find(|line| line.contains(expected)).expect(expected);
        line.trim().strip_prefix("lockstep ").expect("a command of the program").replace("OLD_ID", "3")
    };
    let _node = cli.spawn(&printed("serve --config"));
    cli.eventually(&printed("replace OLD_ID"), 0, "");
    stop_removed(&mut cluster, 2, 3);
    cli.fails(&join(endpoint, "more"), 70, "already exists");
}

#[test]
fn format_rejects_unreachable_cluster_and_non_empty_directory() {
    let directory = directory();
    let cli = Cli::new(directory.path());
    cli.expect(&join(free_port(), "new"), 69, "");
    assert!(!cli.path("new").exists() && !cli.path("new.toml").exists());

    cli.write("photo.jpeg", "");
    cli.fails("format --node 1 --data .", 70, "contains unrelated files, such as photo.jpeg");
    assert_eq!(directory.path().read_dir().expect("a directory").count(), 1, "nothing was added");
    cli.fails("format --data new", 2, "--node");
    cli.fails("format --data new --join 127.0.0.1:7400", 2, "--config");
}
