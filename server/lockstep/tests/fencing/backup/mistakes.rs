//! Mistaken recoveries, which must neither destroy a backup nor silently lower fences.

use std::fs;
use std::net::SocketAddr;

use lockstep_wire::CellId;

use super::Operator;
use crate::s3;
use crate::support::backups::{Location, check_epoch_claims, check_missing_location, check_rollback_alarm};
use crate::support::cluster::{Cluster, SEGMENT_MIB, config, free_port};
use crate::support::directory;
use crate::support::groups::Fleet;
use crate::support::process::{SINGLE_CELL, format};

const SCHEDULE: &str = "backup = { url = 's3://bank/prod/', interval = '1h', keep = 2 }";
const SAVE: &str = "snapshot save s3://bank/prod/ --keep 2";
const WENT_BACK: &str = "fences went back";

/// A one-node cluster with two backups in a real store.
struct Site {
    cluster: Cluster,
    operator: Operator,
}

impl Site {
    fn new(endpoint: &str) -> Site {
        let cluster = Cluster::format(1, SINGLE_CELL, "");
        let mut site = Site { operator: Operator::new(&cluster, endpoint), cluster };
        site.start(SCHEDULE);
        site.operator.await_output("snapshot list s3://bank/prod/ --json", r#""verified":true"#);
        site.operator.expect(SAVE, 0, "saved");
        site
    }

    /// Rewrites the configuration, and returns its path.
    fn configure(&self, settings: &str) -> String {
        let node = &self.cluster.nodes[0];
        fs::write(&node.config, config(node, &self.cluster.nodes, settings)).unwrap();
        node.config.display().to_string()
    }

    fn start(&mut self, settings: &str) {
        self.cluster.processes[0] = None;
        let line = format!("serve --config {}", self.configure(settings));
        self.cluster.processes[0] = Some(self.operator.spawn(&line));
        self.cluster.leader(CellId(0));
    }

    #[track_caller]
    fn restore(&self, settings: &str, arguments: &str, code: i32, text: &str) {
        let line = format!("restore --config {} --grace 0s {arguments}", self.configure(settings));
        self.operator.expect(&line, code, text);
    }

    /// Starts the node in a way that no check can prevent, and asserts that it leaves the backups alone.
    #[track_caller]
    fn assert_cannot_save(&mut self) {
        let before = self.operator.list("prod");
        self.start("");
        self.operator.expect(SAVE, 70, WENT_BACK);
        self.start(SCHEDULE);
        assert!(self.operator.await_output("health", WENT_BACK).starts_with("degraded"));
        assert_eq!(self.operator.list("prod"), before);
        self.cluster.wipe();
    }
}

#[test]
fn reformat_and_reused_epoch_leave_the_backups_alone() {
    let files = directory();
    let address = free_port();
    let (shell, _store) = s3::start(files.path(), address, &[]);
    let mut site = Site::new(&format!("http://{address}"));
    let original = site.operator.list("prod").pop().unwrap();
    let key = original.strip_prefix("s3://bank/").unwrap();
    shell.run(1, &format!(r#"s3 "$BUCKET_URL/{key}" -o copy"#)).unwrap();
    let copy = files.path().join("copy").display().to_string();

    // The volume is rolled back to the time before the bootstrap.
    site.cluster.wipe();
    format(&site.cluster.nodes[0].data, 1, Some(&site.cluster.id), SINGLE_CELL, SEGMENT_MIB);
    site.assert_cannot_save();

    site.restore(SCHEDULE, "--epoch 5 s3://bank/prod/", 0, &format!("{original}: used for cell 0"));
    site.start(SCHEDULE);
    site.operator.await_output("snapshot list s3://bank/prod/", "/epoch-5/");
    site.operator.expect(SAVE, 0, "/epoch-5/");
    site.cluster.wipe();

    // The epoch is checked against the prefix, however the backup is named.
    for (settings, backup) in [("", "s3://bank/prod/"), ("", &original), (SCHEDULE, &copy)] {
        site.restore(settings, &format!("--epoch 5 {backup}"), 70, "not above epoch 5");
        assert!(!site.cluster.nodes[0].data.exists());
    }
    for epoch in [5, 4] {
        site.restore("", &format!("--epoch {epoch} {copy}"), 0, "restored");
        site.assert_cannot_save();
    }

    format(&site.cluster.nodes[0].data, 1, None, SINGLE_CELL, SEGMENT_MIB);
    site.start(SCHEDULE);
    site.operator.expect("snapshot save s3://bank/other", 0, "saved");
    site.operator.expect(SAVE, 0, "saved");
    site.cluster.wipe();
    site.restore(SCHEDULE, "--epoch 5 s3://bank/other", 70, "not above epoch 5");
    site.restore(SCHEDULE, "--epoch 6 s3://bank/prod/", 70, "several clusters");
    site.restore(SCHEDULE, &format!("--epoch 6 s3://bank/prod/{}/", site.cluster.id), 0, "/epoch-5/");
}

#[test]
fn init_refuses_while_the_prefix_may_have_backups() {
    let files = directory();
    let address = free_port();
    let (_shell, _store) = s3::start(files.path(), address, &[]);
    let Site { mut cluster, operator } = Site::new(&format!("http://{address}"));
    let node = cluster.nodes[0].clone();
    let denied = operator.with("AWS_SECRET_ACCESS_KEY", "wrong");
    for (environment, prefix, refusal) in [
        (&operator, "prod", Some("s3://bank/prod/ has backups")),
        (&denied, "new", Some("cannot be listed")),
        (&operator, "new", None),
    ] {
        cluster.wipe();
        let text = format!(
            "data = '{}'\nbackup.url = 's3://bank/{prefix}'\n[cluster]\nmembers = ['{}']\ncells = 1\n\
             segment_mib = 1\nclient = '{{name}}:{}'\npeer = '{{name}}:{}'",
            node.data.display(),
            node.client.ip(),
            node.client.port(),
            node.peer.port()
        );
        fs::write(&node.config, text).unwrap();
        let serve = format!("serve --config {} --name {}", node.config.display(), node.client.ip());
        cluster.processes[0] = Some(environment.spawn(&serve));
        let mut init = "init --timeout 20s".to_owned();
        if let Some(reason) = refusal {
            operator.expect(&init, 70, reason);
            assert!(fs::read_dir(&node.data).unwrap().next().is_none());
            init += " --ignore-backups";
        }
        operator.expect(&init, 0, "initialized cluster");
    }
}

fn fleet_with_store(store: SocketAddr, settings: &str) -> Fleet {
    let mut fleet = Fleet::configure(1, 2, settings);
    fleet.variables = vec![
        ("AWS_ENDPOINT_URL", format!("http://{store}")),
        ("AWS_ACCESS_KEY_ID", "key-id".to_owned()),
        ("AWS_SECRET_ACCESS_KEY", "hunter2".to_owned()),
    ];
    fleet
}

#[test]
fn bucket_keeps_and_restores_the_newest_state() {
    let files = directory();
    let address = free_port();
    let (shell, _store) = s3::start(files.path(), address, &[]);
    let put = |url: &str, text: &str| {
        fs::write(files.path().join("upload"), text).unwrap();
        shell.run(1, &format!("s3 -T upload {}", url.replace("s3://bank", "$BUCKET_URL"))).unwrap();
    };
    let fleet = fleet_with_store(address, "");
    Location { fleet, url: "s3://bank/prod/".to_owned(), put: &put }.check();
}

#[test]
fn bucket_records_the_epochs_of_restores() {
    let files = directory();
    let address = free_port();
    let _store = s3::start(files.path(), address, &[]);
    check_epoch_claims(fleet_with_store(address, ""), "s3://bank/prod/");
}

#[test]
fn rollback_fails_health_until_a_restore() {
    let files = directory();
    let address = free_port();
    let _store = s3::start(files.path(), address, &[]);
    let mut fleet = check_rollback_alarm(fleet_with_store(address, SCHEDULE), "s3://bank/prod/");
    fleet.wipe(1);
    let cli = fleet.cli(1);
    cli.ok(&format!("restore --config config --name {} --epoch 1 --grace 0s s3://bank/prod/", fleet.name(1)));
    fleet.start_nodes(&[1]);
    cli.eventually("snapshot list s3://bank/prod/", 0, "/epoch-1/");
    cli.eventually("health", 0, "healthy");
}

#[test]
fn check_and_init_fail_only_until_the_bucket_exists() {
    let files = directory();
    let address = free_port();
    let (shell, _store) = s3::start(files.path(), address, &[]);
    check_missing_location(fleet_with_store(address, "backup.url = 's3://later/prod/'"), || {
        shell.run(1, &format!("s3 -X PUT http://{address}/later")).unwrap();
    });
}
