//! A cluster with TLS that loses its data (`docs/ops/restore.md`).

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use super::cli::{Cli, await_stderr};
use super::groups::Fleet;

/// The choices of a script.
pub(crate) const CHOICES: &str = "--epoch 1 --grace 0s";

/// Returns a stopped cluster with two cells. The backup in `backups/` permits leases of 1m, and the data
/// directories have a later policy, which permits 5m.
pub(crate) fn stopped_cluster(nodes: u8) -> Fleet {
    let tls =
        "tls = { ca = 'ROOT/certs/ca.crt', cert = 'ROOT/certs/{name}.crt', key = 'ROOT/certs/{name}.key' }";
    let mut fleet = Fleet::configure(nodes, 2, &format!("admins = ['cert:ops']\n{tls}"));
    let offline = fleet.offline();
    for certificate in ["ca test", "client ops", "client shop"] {
        offline.ok(&format!("cert {certificate}"));
    }
    for name in (1..=nodes).map(|node| fleet.name(node)) {
        offline.ok(&format!("cert node {name} --host {name}"));
    }
    fleet.flags = tls_flags("ops").split(' ').map(String::from).collect();
    fleet.init(nodes);
    let cli = fleet.cli(1);
    set_max_lease(&cli, "1m");
    std::fs::create_dir(cli.path("backups")).unwrap();
    cli.ok("snapshot save backups");
    set_max_lease(&cli, "5m");
    // Nodes 1 and 2 are the survivors, so they must be part of a commit after the policy's.
    (nodes / 2 + 2..=nodes).for_each(|node| fleet.kill(node));
    assert_grants(&fleet, 0);
    (1..=nodes).for_each(|node| fleet.kill(node));
    fleet
}

pub(crate) fn tls_flags(client: &str) -> String {
    format!("--tls-ca certs/ca.crt --tls-cert certs/{client}.crt --tls-key certs/{client}.key")
}

pub(crate) fn set_max_lease(cli: &Cli, duration: &str) {
    cli.write(
        "policy.toml",
        &format!("[principals.'cert:shop']\n[namespaces.'*']\nmax_lease = '{duration}'"),
    );
    cli.ok("policy apply policy.toml");
}

/// Empties nodes, and returns when they are waiting.
pub(crate) fn replace_disks(fleet: &mut Fleet, nodes: &[u8]) {
    nodes.iter().for_each(|node| fleet.wipe(*node));
    fleet.start_nodes(nodes);
    for node in nodes {
        await_stderr(fleet.process(*node), "the data directory is empty");
    }
}

/// Returns the command for the host of `node`.
pub(crate) fn restore_line(fleet: &Fleet, node: u8, arguments: &str) -> String {
    format!("restore --config config --name {} backups {arguments}", fleet.name(node)).trim().to_owned()
}

/// Checks that both cells grant locks in `epoch`.
#[track_caller]
pub(crate) fn assert_grants(fleet: &Fleet, epoch: u64) {
    for cell in 0..2 {
        let line = format!("lock /ls/{}/job -- printenv LOCKSTEP_FENCE", fleet.namespace(cell));
        let fence: u64 = fleet.cli(1).eventually(&line, 0, "").stdout.trim().parse().unwrap();
        assert_eq!(fence >> 48, epoch);
    }
}

/// Returns the checksum of each file in a directory.
pub(crate) fn checksums(directory: &Path) -> BTreeMap<OsString, u32> {
    let files = directory.read_dir().unwrap().map(Result::unwrap).filter(|entry| entry.path().is_file());
    files.map(|file| (file.file_name(), crc32fast::hash(&std::fs::read(file.path()).unwrap()))).collect()
}
