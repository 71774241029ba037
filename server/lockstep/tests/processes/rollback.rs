//! Nodes that start from older copies of their data directories.

use lockstep_wire::CellId;

use crate::cli::{Cli, await_stderr, number};
use crate::cluster::Cluster;
use crate::nodes::{STEADY, await_retired, kill_all, start_steady_cluster};

const CELL: CellId = CellId(0);

/// Copies the directory of a stopped node.
fn copy_directory(cluster: &Cluster, index: usize) {
    let data = &cluster.nodes[index].data;
    let status = Cli::of(cluster).command("cp").arg("-a").arg(data).arg(data.with_extension("old")).status();
    assert!(status.unwrap().success());
}

fn start_from_copy(cluster: &mut Cluster, index: usize) {
    let data = &cluster.nodes[index].data;
    std::fs::remove_dir_all(data).unwrap();
    std::fs::rename(data.with_extension("old"), data).unwrap();
    cluster.start_node(index);
}

fn write_entries(cluster: &Cluster) {
    for _ in 0..5 {
        Cli::of(cluster).ok("lock /ls/demo/job -- true");
    }
    cluster.assert_converged(CELL);
}

#[test]
fn rolled_back_majority_fails_health_and_cannot_remove_the_intact_node() {
    let mut cluster = start_steady_cluster();
    let cli = Cli::of(&cluster);
    write_entries(&cluster);
    kill_all(&mut cluster);
    copy_directory(&cluster, 0);
    copy_directory(&cluster, 1);
    cluster.start_all();
    write_entries(&cluster);
    // A replica stores its commit index once per second.
    std::thread::sleep(std::time::Duration::from_secs(2));
    let term = cluster.node_status(2, CELL).expect("no reply").term;
    kill_all(&mut cluster);
    start_from_copy(&mut cluster, 0);
    start_from_copy(&mut cluster, 1);
    // With a higher term, the intact node would depose the pair's leader.
    while cluster.node_status(cluster.leader(CELL), CELL).expect("no reply").term <= term {
        let leader = cluster.leader(CELL);
        cluster.kill(leader);
        cluster.start_node(leader);
    }
    cli.ok("lock /ls/demo/job -- true");
    for _ in 0..2 {
        cluster.start_node(2);
        let health = cli.eventually("health", 2, "contradicts the committed entries of node 3");
        assert!(health.contains("log conflict") && !health.contains("members replace"), "{health:?}");
        await_stderr(cluster.process(2), "log conflict");
        let leader = cluster.leader(CELL);
        await_stderr(cluster.process(leader), "log conflict");
        cli.fails("members remove 3", 70, "log conflict");
        cluster.kill(2);
    }
    cli.ok("snapshot save --data data-3 intact");
}

#[test]
fn rolled_back_follower_stays_out_until_it_is_replaced() {
    let mut cluster = start_steady_cluster();
    let cli = Cli::of(&cluster);
    write_entries(&cluster);
    let victim = (cluster.leader(CELL) + 1) % 3;
    let id = cluster.nodes[victim].id;
    cluster.kill(victim);
    copy_directory(&cluster, victim);
    cluster.start_node(victim);
    write_entries(&cluster);
    cluster.kill(victim);
    start_from_copy(&mut cluster, victim);
    cli.eventually("health", 1, &format!("lockstep members replace {id} "));
    let leader = cluster.leader(CELL);
    await_stderr(cluster.process(leader), "lost entries");

    cluster.kill(leader);
    cluster.kill(victim);
    cluster.start_node(victim);
    let health = cli.eventually("health", 2, &format!("node {id} lost entries"));
    assert!(!health.contains("members replace"), "{health:?}");
    assert_eq!(cluster.leader_among(&[0, 1, 2], CELL), None);

    cluster.start_node(leader);
    cli.eventually("health", 1, &format!("lockstep members replace {id} "));
    let new = cluster.add_node(STEADY);
    cli.eventually(&format!("members replace {id} {}", cluster.nodes[new].client), 0, "");
    await_retired(cluster.process(victim), 1);
    cli.eventually("health", 0, "healthy");
}

#[test]
fn restore_covers_the_leases_and_the_policy_of_both_histories() {
    let mut cluster = Cluster::start(1);
    let hash = Cli::of(&cluster).ok("token create root");
    let cli = Cli::of(&cluster).with_env("LOCKSTEP_TOKEN_FILE", "root");
    cli.write("node-1.toml", &format!("admins = ['{}']\n{}", hash.trim(), cli.read("node-1.toml")));
    cluster.kill(0);
    let set_max_lease = |cluster: &mut Cluster, duration: &str| {
        cluster.start_node(0);
        cli.write(
            "policy.toml",
            &format!("[principals.anonymous]\n[namespaces.'*']\nmax_lease = '{duration}'"),
        );
        cli.eventually("policy apply policy.toml", 0, "");
        cluster.kill(0);
    };
    set_max_lease(&mut cluster, "30s");
    copy_directory(&cluster, 0);
    set_max_lease(&mut cluster, "2h");
    std::fs::create_dir(cli.path("saved")).unwrap();
    cli.ok("snapshot save --data data-1 saved/intact");

    // The second start gives the rolled-back history the higher term.
    start_from_copy(&mut cluster, 0);
    for _ in 0..2 {
        cluster.start_all();
        cli.eventually("lock /ls/demo/job -- true", 0, "");
        cluster.kill(0);
    }
    cli.ok("snapshot save --data data-1 saved/rolled-back");
    std::fs::remove_dir_all(&cluster.nodes[0].data).unwrap();

    cli.fails("restore --config node-1.toml saved/intact saved/rolled-back", 2, "is granted for 2h 1m");
    cli.prints("restore --config node-1.toml --epoch 1 --grace safe saved/", "again after 2h 1m");
    cluster.start_all();
    cli.eventually("policy show", 0, "2h");
}

fn first_fence(cli: &Cli, owner: &str) -> u64 {
    number(
        &cli.json(&format!(
            "lease acquire /ls/demo/job --ttl 1h --key-file {owner} \
            --owner {owner}"
        ))["fence"],
    )
}

#[test]
fn new_cluster_starts_above_the_fences_of_an_earlier_one() {
    let earlier = Cluster::start(1);
    write_entries(&earlier);
    let fence = first_fence(&Cli::of(&earlier), "earlier");
    let later = Cluster::start(1);
    assert!((fence + 1..1 << 46).contains(&first_fence(&Cli::of(&later), "later")));
}
