//! Starts from a data directory of the first release, and restores its backup
//! (`docs/reference/compatibility.md`).
//!
//! The golden file is an archive in text form, without the zeros that fill most of a WAL. Each file is a line
//! `file NAME BYTES`, followed by lines `OFFSET HEX`.

use std::fs;
use std::path::Path;

use lockstep_wire::CellId;

use crate::cluster::{Cluster, config};
use crate::connection::leader;
use crate::policy::expect;
use crate::process::layout;
use crate::worker::Worker;
use crate::{WAIT_TIMEOUT, wait_until};

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/level-2.txt");
const ROW_BYTES: usize = 48;

fn pack(directory: &Path, names: &[String]) -> String {
    let mut text = String::new();
    for name in names {
        let bytes = fs::read(directory.join(name)).unwrap();
        text += &format!("file {name} {}\n", bytes.len());
        for (row, offset) in bytes.chunks(ROW_BYTES).zip((0..).step_by(ROW_BYTES)) {
            let Some(last) = row.iter().rposition(|byte| *byte != 0) else { continue };
            let hex: String = row[..=last].iter().map(|byte| format!("{byte:02x}")).collect();
            text += &format!("{offset} {hex}\n");
        }
    }
    text
}

fn unpack(text: &str, directory: &Path) {
    for file in text.split("file ").skip(1) {
        let mut lines = file.lines().map(|line| line.split_once(' ').unwrap());
        let (name, length) = lines.next().unwrap();
        let mut bytes = vec![0; length.parse().unwrap()];
        for (offset, hex) in lines {
            let row = (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap());
            bytes[offset.parse().unwrap()..].iter_mut().zip(row).for_each(|(byte, value)| *byte = value);
        }
        let path = directory.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, bytes).unwrap();
        fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    }
}

/// Starts the only node, with the admin whose token hash is in the file `root.hash`.
fn start(cluster: &mut Cluster) {
    let root = fs::read_to_string(cluster.directory.path().join("root.hash")).unwrap();
    let node = &cluster.nodes[0];
    fs::write(&node.config, config(node, &cluster.nodes, &format!("admins = ['{}']", root.trim()))).unwrap();
    cluster.start_node(0);
    wait_until("the node listens", WAIT_TIMEOUT, || {
        std::net::TcpStream::connect(cluster.nodes[0].client).ok()
    });
}

/// Builds a directory with snapshots and later entries, and returns the archive.
fn generate() -> String {
    let mut cluster = Cluster::format(1, layout(2, 2), "");
    let directory = cluster.directory.path().to_owned();
    let [root, shop] =
        ["root", "shop"].map(|name| expect(&cluster, "", &format!("token create {name}"), 0, ""));
    fs::write(directory.join("root.hash"), root).unwrap();
    let policy = format!("[principals.'token:shop']\ntokens = ['{}']\n", shop.trim());
    fs::write(directory.join("policy.toml"), policy + "[namespaces.shop]\nlock = ['token:shop']").unwrap();

    // The worker has no token, so it runs before the node has an admin.
    cluster.start_node(0);
    let mut connection = leader(&cluster.endpoints(), CellId(0), WAIT_TIMEOUT);
    let name = format!("/ls/{}/worker", lockstep_wire::namespace_in_cell("jobs", CellId(0), 2));
    let mut worker = Worker::new(CellId(0), &name);
    worker.open_or_attach(&mut connection).unwrap();
    (0..3).for_each(|_| worker.step(&mut connection).unwrap());
    cluster.kill(0);

    start(&mut cluster);
    let run = |user, line: &str| expect(&cluster, user, line, 0, "");
    run("root", &format!("namespace move shop --to-cell {}", moved_to()));
    run("root", "policy apply policy.toml");
    for round in ["early", "late"] {
        let acquire = |name, options| {
            let key = format!("--key-file {round}-{name}.key --owner {round}");
            run("shop", &format!("lease acquire /ls/shop/{round}-{name} --ttl 24h {key} {options}"))
        };
        acquire("held", "--value 10.0.0.1 --lock-delay 5s");
        acquire("slot", "--permits 3");
        acquire("delayed", "--min-hold 12h");
        run("shop", &format!("lease release --key-file {round}-delayed.key"));
        if round == "early" {
            run("root", "snapshot save online.backup");
        }
    }
    cluster.kill(0);
    expect(&cluster, "", "snapshot save golden.backup --data data-1", 0, "");

    let data = fs::read_dir(&cluster.nodes[0].data).unwrap();
    let mut names: Vec<String> =
        data.map(|it| format!("data-1/{}", it.unwrap().file_name().display())).collect();
    names.sort();
    names.extend(
        ["golden.backup", "root", "root.hash", "shop", "early-held.key", "late-held.key"].map(String::from),
    );
    pack(&directory, &names)
}

/// The cell that does not own the namespace `shop` by default.
fn moved_to() -> u16 {
    1 - lockstep_wire::cell_of("shop", 2).0
}

/// Acquires a new lease, which shows that the policy and the route were kept. Returns its token.
fn acquire(cluster: &Cluster) -> u64 {
    let line = "lease acquire /ls/shop/new --ttl 1m --key-file new.key --wait 20s --json";
    let grant: serde_json::Value =
        serde_json::from_str(expect(cluster, "shop", line, 0, "").lines().next().unwrap()).unwrap();
    expect(cluster, "shop", "get /ls/shop/new", 0, &format!("lease {}:", moved_to()));
    expect(cluster, "shop", "upgrade --to 2", 0, "cells 0 and 1: level 2");
    expect(cluster, "shop", "get /ls/other/lock", 77, "lacks the `read` permission");
    fs::remove_file(cluster.directory.path().join("new.key")).unwrap();
    grant["token"].as_str().unwrap().parse().unwrap()
}

#[test]
fn directory_and_backup_of_the_first_release_still_work() {
    if std::env::var_os("LOCKSTEP_UPDATE_GOLDEN").is_some() {
        fs::write(GOLDEN, generate()).unwrap();
    }
    let mut cluster = Cluster::format(1, layout(2, 2), "");
    let (directory, data) = (cluster.directory.path().to_owned(), cluster.nodes[0].data.clone());
    fs::remove_dir_all(&data).unwrap();
    unpack(&fs::read_to_string(GOLDEN).unwrap(), &directory);

    // This pins the replay of entries, the digest, and the encoding of snapshots and backups.
    expect(&cluster, "", "snapshot save replayed.backup --data data-1", 0, "");
    let [golden, replayed] =
        ["golden.backup", "replayed.backup"].map(|name| fs::read(directory.join(name)).unwrap());
    assert!(golden == replayed, "the replayed state or its encoding has changed");

    start(&mut cluster);
    for round in ["early", "late"] {
        expect(&cluster, "shop", &format!("lease renew --key-file {round}-held.key"), 0, "LOCKSTEP_FENCE");
        expect(&cluster, "shop", &format!("get /ls/shop/{round}-held"), 0, "10.0.0.1");
        expect(&cluster, "shop", &format!("get /ls/shop/{round}-delayed --json"), 0, r#""delays_total":1"#);
    }
    assert_eq!(acquire(&cluster) >> 48, 0);
    let log = cluster.kill(0);
    assert!(!log.contains("falling back"), "a snapshot was not loaded: {log}");

    fs::remove_dir_all(&data).unwrap();
    expect(
        &cluster,
        "",
        "restore --config node-1.toml --segment-mib 1 --epoch 7 --grace 0s golden.backup",
        0,
        "",
    );
    start(&mut cluster);
    assert_eq!(acquire(&cluster) >> 48, 7);
}
