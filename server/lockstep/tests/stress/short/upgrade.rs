//! Rolling upgrades under load. The next version is this binary with the test feature level.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use lockstep_client::Client;
use lockstep_wire::{CellId, FeatureLevel, namespace_in_cell};
use serde_json::{Value, json};

use crate::cli::{Cli, await_stderr};
use crate::cluster::Cluster;
use crate::load::{Load, client_config};
use crate::nodes::{start_cluster, stop};
use crate::process::layout;
use crate::support::block_on;
use crate::{WAIT_TIMEOUT, wait_until};

const CELLS: [CellId; 2] = [CellId(0), CellId(1)];
const REFUSAL: &str = "uses feature level 1000, but this version supports only level 1; nothing was changed";

fn restart(cluster: &mut Cluster, loads: &[Load], index: usize, start: fn(&mut Cluster, usize)) {
    stop(cluster, index);
    start(cluster, index);
    CELLS.iter().for_each(|cell| cluster.await_caught_up(index, *cell));
    loads.iter().for_each(|load| load.await_successes(50));
}

/// Returns the cells' levels and the newest level that every member supports.
fn levels(cli: &Cli) -> Value {
    wait_until("every member is reachable", WAIT_TIMEOUT, || {
        let shown = cli.json("upgrade");
        let levels = json!([shown["cells"][0]["level"], shown["cells"][1]["level"], shown["available"]]);
        shown["available"].is_number().then_some(levels)
    })
}

fn files(data: &Path) -> BTreeMap<PathBuf, (SystemTime, Vec<u8>)> {
    let read = |path: PathBuf| {
        let contents = (fs::metadata(&path).unwrap().modified().unwrap(), fs::read(&path).unwrap());
        (path, contents)
    };
    fs::read_dir(data).unwrap().map(|entry| read(entry.unwrap().path())).collect()
}

#[track_caller]
fn assert_refused(cluster: &mut Cluster, index: usize) {
    let before = files(&cluster.nodes[index].data);
    cluster.start_node(index);
    let (status, log) = cluster.wait(index, WAIT_TIMEOUT);
    assert!(status.code() == Some(78) && log.contains(REFUSAL), "{status}: {log}");
    assert!(files(&cluster.nodes[index].data) == before, "the directory was changed");
}

#[test]
fn upgrade_rollback_and_raise_lose_no_lock() {
    let mut cluster = start_cluster(3, layout(2, 2));
    let cli = Cli::of(&cluster).at(&[cluster.nodes[0].client]);
    let loads = CELLS.map(|cell| Load::start(&cluster.endpoints(), &namespace_in_cell("up", cell, 2)));
    loads.iter().for_each(|load| load.await_successes(400));

    (0..2).for_each(|index| restart(&mut cluster, &loads, index, Cluster::start_next_version));
    assert_eq!(levels(&cli), json!([1, 1, 1]));
    cli.expect("upgrade --to 1000", 70, "node 3 supports only level 1; upgrade it first");
    restart(&mut cluster, &loads, 2, Cluster::start_next_version);
    assert_eq!(levels(&cli), json!([1, 1, 1000]));
    // The old version must load snapshots that the new one wrote.
    cli.ok("snapshot save before");

    (0..3).for_each(|index| restart(&mut cluster, &loads, index, Cluster::start_node));
    assert_eq!(levels(&cli), json!([1, 1, 1]));
    (0..3).for_each(|index| restart(&mut cluster, &loads, index, Cluster::start_next_version));
    assert_eq!(levels(&cli), json!([1, 1, 1000]));
    cli.expect("upgrade", 0, "run `lockstep upgrade --to 1000`");

    // As after an interrupted command, one cell is raised already.
    block_on(async {
        let client = Client::connect(client_config(&cluster.endpoints())).await.unwrap();
        client.raise_level(CELLS[1], FeatureLevel::TEST).await.unwrap();
    });
    let moved = format!("namespace move {} --to-cell 1", namespace_in_cell("up", CELLS[0], 2));
    cli.expect(&moved, 70, "different feature levels");
    cli.expect("upgrade --to 1000 --json", 0, r#""raised":[0]"#);
    cli.expect("upgrade --to 1000", 0, "cells 0 and 1: level 1000");
    cli.expect("upgrade --to 1", 70, "cannot be lowered");
    cli.ok("snapshot save after");

    let mut logs = String::new();
    for index in 0..3 {
        CELLS.iter().for_each(|cell| cluster.await_caught_up(index, *cell));
        logs += &stop(&mut cluster, index);
        assert_refused(&mut cluster, index);
        cluster.start_next_version(index);
        CELLS.iter().for_each(|cell| cluster.await_caught_up(index, *cell));
    }
    assert_eq!(logs.matches("from level 1 to 1000").count(), 2, "each raise is audited: {logs}");

    let joiner = cluster.add_node("");
    await_stderr(cluster.process(joiner), "does not support the cell's feature level");
    let add = format!("members add {}", cluster.nodes[joiner].client);
    cli.expect(&add, 70, "node 4 supports only level 1");
    cluster.kill(joiner);

    for load in loads {
        load.await_successes(50);
        assert!(load.verify_kept() > 0);
        load.finish();
    }
    CELLS.iter().for_each(|cell| cluster.assert_converged(*cell));

    cluster.wipe();
    (1..3).for_each(|index| cluster.start_node(index));
    cli.expect("restore --config node-1.toml --epoch 1 --grace 0s after", 70, REFUSAL);
    cli.ok("restore --config node-1.toml --epoch 1 --grace 0s before");
}
