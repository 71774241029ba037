//! Backups in S3, against SeaweedFS.

mod groups;
mod mistakes;
mod outages;
mod relay;

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lockstep_client::Client;
use lockstep_wire::CellId;
use serde_json::Value;
use tokio::task::JoinSet;

use crate::s3;
use crate::support::cluster::{Cluster, free_port};
use crate::support::http::http_get;
use crate::support::load::{Load, client_config};
use crate::support::process::{Process, Signal, layout};
use crate::support::{PROGRAM, WAIT_TIMEOUT, directory, wait_until};

const MIB: usize = 1 << 20;

/// Runs `lockstep` with an environment, and checks that no output contains the AWS credentials.
#[derive(Clone)]
struct Operator(Vec<(String, String)>);

impl Operator {
    fn new(cluster: &Cluster, endpoint: &str) -> Operator {
        let endpoints: Vec<String> = cluster.endpoints().iter().map(ToString::to_string).collect();
        Operator(Vec::new())
            .with("LOCKSTEP_ENDPOINTS", &endpoints.join(","))
            .with("AWS_ENDPOINT_URL", endpoint)
            .with("AWS_ACCESS_KEY_ID", "key-id")
            .with("AWS_SECRET_ACCESS_KEY", "hunter2")
    }

    fn with(&self, name: &str, value: &str) -> Operator {
        Operator([&self.0[..], &[(name.to_owned(), value.to_owned())]].concat())
    }

    fn spawn(&self, line: &str) -> Process {
        let mut command = Command::new(PROGRAM);
        command.args(line.split(' ')).env_clear().envs(self.0.clone());
        command.envs(std::env::var_os("LOCKSTEP_IO").map(|io| ("LOCKSTEP_IO", io)));
        Process::spawn(command)
    }

    #[track_caller]
    fn expect(&self, line: &str, code: i32, text: &str) -> String {
        expect_exit(self.spawn(line), code, text)
    }

    fn await_output(&self, line: &str, text: &str) -> String {
        wait_until(text, 3 * WAIT_TIMEOUT, || {
            std::thread::sleep(Duration::from_millis(200));
            Some(finish(self.spawn(line)).1).filter(|output| output.contains(text))
        })
    }

    /// Returns the listed URLs below `prefix`, except the unverified ones.
    fn list(&self, prefix: &str) -> Vec<String> {
        let output = self.expect(&format!("snapshot list s3://bank/{prefix} --json"), 0, "");
        let json: Value = serde_json::from_str(&output).unwrap();
        let verified = json["backups"].as_array().unwrap().iter().filter(|it| it["verified"] != false);
        verified.map(|backup| backup["url"].as_str().unwrap().to_owned()).collect()
    }
}

fn finish(mut process: Process) -> (Option<i32>, String) {
    let status = process.wait(4 * WAIT_TIMEOUT).expect("the command exits");
    let output = process.stdout() + &process.stderr();
    assert!(!output.contains("hunter2") && !output.contains("key-id"), "{output}");
    (status.code(), output)
}

#[track_caller]
fn expect_exit(process: Process, code: i32, text: &str) -> String {
    let (found, output) = finish(process);
    assert!(found == Some(code) && output.contains(text), "expected {code}, {text:?}: {found:?}: {output}");
    output
}

/// Adds state for three parts.
fn fill(cluster: &Cluster) {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = Client::connect(client_config(&cluster.endpoints())).await.unwrap();
        let task = |task| {
            let client = client.clone();
            async move {
                for index in 0..130 {
                    let lock = client.lock(format!("/ls/filler/{task}/{index}")).value([7; 1024]);
                    std::mem::forget(lock.lease(Duration::from_secs(3_600)).acquire().await.unwrap());
                }
            }
        };
        (0..128).map(task).collect::<JoinSet<()>>().join_all().await;
    });
}

#[test]
fn backups_are_complete_or_absent_when_the_store_fails() {
    let files = directory();
    let address = free_port();
    let (shell, mut store) = s3::start(files.path(), address, &[]);
    let (relay, faults) = relay::start(address);
    let mut cluster = Cluster::start(1);
    fill(&cluster);
    let operator = Operator::new(&cluster, &format!("http://{relay}"));

    operator.expect("snapshot save s3://bank/good", 0, "saved s3://bank/good");
    shell.run(1, r#"s3 "$BUCKET_URL/good" -o good"#).unwrap();
    let mut bytes = fs::read(files.path().join("good")).unwrap();
    assert!(bytes.len() > 16 * MIB, "{} bytes", bytes.len());
    fs::write(files.path().join("short"), &bytes[..9 * MIB]).unwrap();
    bytes[9 * MIB] ^= 1;
    fs::write(files.path().join("flipped"), bytes).unwrap();
    shell.run(1, r#"for name in short flipped; do s3 -T $name "$BUCKET_URL/$name"; done"#).unwrap();
    for (line, code, text) in [
        (&*format!("snapshot verify {}/good", files.path().display()), 0, "ok: 1 snapshot"),
        ("snapshot verify s3://bank/good", 0, "ok: 1 snapshot"),
        ("snapshot inspect s3://bank/good", 0, "leases 16640"),
        ("snapshot verify s3://bank/flipped", 65, "s3://bank/flipped (cell 0) is damaged"),
        (
            &*format!(
                "restore s3://bank/flipped --config {} --epoch 1 --grace 0s",
                cluster.nodes[0].config.display()
            ),
            65,
            "nothing was changed",
        ),
        ("snapshot verify s3://bank/short", 65, "incomplete"),
        ("snapshot verify s3://bank/probe", 65, "not a backup"),
        ("snapshot verify s3://bank/absent", 70, "no such bucket or object"),
        ("snapshot verify s3://bank/", 2, "snapshot list"),
        ("snapshot verify s3://key-id:hunter2@bank/good", 2, "invalid bucket name"),
        ("snapshot save s3://bank/good", 70, "already exists"),
        ("snapshot save s3://bank/good --keep 1", 2, "ends with a slash"),
        ("snapshot save s3://bank/ --cell 0", 2, "full object name"),
        ("snapshot save s3://bank/flipped --force", 0, "saved"),
        ("snapshot verify s3://bank/flipped", 0, "ok"),
    ] {
        operator.expect(line, code, text);
    }
    for line in ["save s3://bank/denied", "list s3://bank", "verify s3://bank/good"] {
        let line = format!("snapshot {line}");
        operator.with("AWS_SECRET_ACCESS_KEY", "hunter22").expect(&line, 77, "403 Forbidden");
        operator.with("AWS_SESSION_TOKEN", "hunter2\n").expect(&line, 70, "AWS_SESSION_TOKEN contains");
        operator.with("AWS_ENDPOINT_URL", "http://a:hunter2@localhost").expect(&line, 70, "AWS_ENDPOINT_URL");
    }

    faults.requires_checksums.store(true, Ordering::SeqCst);
    let unchecked = operator.with("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required");
    unchecked.expect("snapshot save s3://bank/unchecked", 70, "(InvalidRequest: a checksum is required)");

    // None of the failures may delete the previous backup.
    let save = "snapshot save s3://bank/series/ --keep 1";
    operator.expect(save, 0, &format!("saved s3://bank/series/{}/epoch-0/", cluster.id));
    let before = operator.list("");
    assert_eq!(before.len(), 3, "{before:?}");
    faults.corrupts.store(true, Ordering::SeqCst);
    operator.expect(save, 65, "different data than was uploaded");
    let stalled_save = |operator: &Operator| {
        faults.stall_after.store(MIB, Ordering::SeqCst);
        let saving = operator.spawn(save);
        faults.await_stall();
        saving
    };
    let saving = stalled_save(&operator);
    saving.signal(Signal::TERM);
    expect_exit(saving, 70, "interrupted");
    faults.is_stalled.store(false, Ordering::SeqCst);
    let uploads = shell.run(1, r#"s3 "$BUCKET_URL?uploads=" -w ''"#).unwrap();
    assert!(uploads.contains("ListMultipartUploadsResult") && !uploads.contains("<Key>"), "{uploads}");

    let saving = stalled_save(&operator.with("AWS_TIMEOUT", "3s"));
    store.freeze();
    faults.is_stalled.store(false, Ordering::SeqCst);
    expect_exit(saving, 70, "timed out");
    store.signal(Signal::CONT);

    let saving = stalled_save(&operator);
    store.kill();
    faults.is_stalled.store(false, Ordering::SeqCst);
    expect_exit(saving, 70, "the request to the store failed");
    let _restarted = s3::start(files.path(), address, &[]);
    operator.await_output(&format!("snapshot verify {}", before[2]), "ok: 1 snapshot");
    assert_eq!(operator.list(""), before);
    assert!(!operator.expect("snapshot list s3://bank", 0, &cluster.id).contains("unverified"));

    operator.expect(save, 0, &format!("deleted {}", before[2]));
    assert_eq!((operator.list("series").len(), operator.list("").len()), (1, 3));
    cluster.kill(0);
    operator.expect(
        &format!("snapshot save s3://bank/offline --data {}", cluster.nodes[0].data.display()),
        0,
        "",
    );
    operator.expect("snapshot inspect s3://bank/offline", 0, "leases 16640");
}

#[test]
fn save_dies_of_sigint_if_the_store_stalls_after_the_upload() {
    let files = directory();
    let address = free_port();
    let _store = s3::start(files.path(), address, &[]);
    let (relay, faults) = relay::start(address);
    let cluster = Cluster::start(1);
    let operator = Operator::new(&cluster, &format!("http://{relay}"));
    let save = "snapshot save s3://bank/series/ --keep 1";
    operator.expect(save, 0, "saved");
    for request in [".verified", "?delete"] {
        *faults.stall_at.lock().unwrap() = Some(request);
        let mut saving = operator.spawn(save);
        faults.await_stall();
        saving.signal(Signal::INT);
        let status = saving.wait(WAIT_TIMEOUT).expect("the signal ends the command");
        assert_eq!(status.signal(), Some(Signal::INT.as_raw()), "{request}: {}", saving.stderr());
        faults.is_stalled.store(false, Ordering::SeqCst);
    }
    operator.expect(save, 0, "deleted");
    assert_eq!(operator.list("series").len(), 1);
}

#[test]
fn scheduled_backups_restore_a_secured_cluster() {
    let schedule = "backup = { url = 's3://bank/prod', interval = '1s', timeout = '10s', keep = 2 }";
    let mut cluster = Cluster::format(3, layout(2, 2), &format!("admins = ['cert:admin']\n{schedule}"));
    cluster.enable_tls("require_client_cert = true\nhttp = false");
    cluster.cert("certs", "client shop");
    let http = [(); 3].map(|()| free_port());
    let edit_configs = |cluster: &Cluster, edit: &dyn Fn(usize, String) -> String| {
        for (index, node) in cluster.nodes.iter().enumerate() {
            fs::write(&node.config, edit(index, fs::read_to_string(&node.config).unwrap())).unwrap();
        }
    };
    edit_configs(&cluster, &|index, text| format!("listen.http = '{}'\n{text}", http[index]));
    let metric = |index: usize, name: &str| -> u64 {
        let page = http_get(http[index], "/metrics").1;
        page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect(name)
    };
    let saved = |index| metric(index, r#"lockstep_backups_total{outcome="saved"}"#);

    let certs = cluster.tls_file("");
    let file = |name: &str| certs.join(name).display().to_string();
    let files = directory();
    let https = free_port();
    let flags = [
        ("port.https", https.port().to_string()),
        ("cert.file", file("node-1.crt")),
        ("key.file", file("node-1.key")),
    ];
    let (_, store) =
        s3::start(files.path(), free_port(), &flags.map(|(flag, value)| format!("-s3.{flag}={value}")));
    let untrusting = Operator::new(&cluster, &format!("https://{https}"));
    untrusting.expect("snapshot list s3://bank", 70, "");
    fs::write(file("bundle.crt"), format!("\u{feff}{}", fs::read_to_string(file("ca.crt")).unwrap()))
        .unwrap();
    let node = untrusting.with("AWS_CA_BUNDLE", &file("bundle.crt"));
    let [admin, shop] = ["admin", "shop"].map(|name| {
        node.with("LOCKSTEP_TLS_CA", &file("ca.crt"))
            .with("LOCKSTEP_TLS_CERT", &file(&format!("{name}.crt")))
            .with("LOCKSTEP_TLS_KEY", &file(&format!("{name}.key")))
    });
    let start = |cluster: &mut Cluster, index: usize| {
        let line = format!("serve --config {}", cluster.nodes[index].config.display());
        cluster.processes[index] = Some(node.spawn(&line));
    };
    (0..3).for_each(|index| start(&mut cluster, index));
    admin.await_output("health", "healthy");
    fs::write(file("policy.toml"), "[principals.'cert:shop']\n[namespaces.shop]\nlock = ['cert:shop']")
        .unwrap();
    admin.expect(&format!("policy apply {}", file("policy.toml")), 0, "version 1");
    let token = || -> u64 {
        let output = shop.expect("lock /ls/shop/job -- /usr/bin/printenv LOCKSTEP_TOKEN", 0, "");
        output.trim().parse().expect(&output)
    };

    // Only the leader of cell 0 saves backups, and a hung store affects only its health.
    let leader = cluster.leader(CellId(0));
    wait_until("four backups", 3 * WAIT_TIMEOUT, || {
        std::thread::sleep(Duration::from_millis(200));
        (saved(leader) >= 4).then_some(())
    });
    let follower_counts = || [1, 2].map(|offset| saved((leader + offset) % 3));
    let before = follower_counts();
    assert!((1..=3).contains(&admin.list("prod").len()));
    assert!(metric(leader, "lockstep_backup_timestamp_seconds") > 0);
    let mut config = client_config(&cluster.endpoints());
    config.credentials.tls.clone_from(&cluster.tls);
    let load = Load::start_with(config, "backup");
    store.freeze();
    let health = admin.await_output("health", "backup failed");
    assert!(health.starts_with("degraded") && health.contains("not finished within 10s"), "{health}");
    load.await_successes(100);
    load.finish();
    assert_eq!(follower_counts(), before);
    assert!(metric(leader, r#"lockstep_backups_total{outcome="failed"}"#) > 0);
    store.signal(Signal::CONT);
    admin.await_output("health", "healthy:");

    let mut logs = cluster.kill(leader);
    wait_until("another node saves a backup", 3 * WAIT_TIMEOUT, || {
        std::thread::sleep(Duration::from_millis(200));
        (follower_counts() != before).then_some(())
    });

    // The runbook, from a backup that predates the last token.
    let newest = admin.list("prod").pop().unwrap();
    store.freeze();
    let old_token = token();
    logs.extend([1, 2].map(|offset| cluster.kill((leader + offset) % 3)));
    store.signal(Signal::CONT);
    assert!(
        logs.contains("saved a backup") && !logs.contains("hunter2") && !logs.contains("key-id"),
        "{logs}"
    );
    cluster.wipe();
    let old_series = format!("prod/{}/epoch-0", cluster.id);
    let old_backups = admin.list(&old_series);
    edit_configs(&cluster, &|_, text| text.replace("'1s'", "'1h'").replace("keep = 2", "keep = 1"));
    (0..3).for_each(|index| start(&mut cluster, index));
    let line =
        format!("restore --config {} --grace 0s --epoch 1 s3://bank/prod", cluster.nodes[0].config.display());
    let output = admin.expect(&line, 0, "has the sources' policy");
    let backup = output.lines().find_map(|line| line.split_once(": used for cell")).expect(&output).0;
    assert!(*backup.trim() >= *newest, "{output}");
    admin.await_output("health", "healthy:");
    assert!(token() > old_token);
    admin.expect("policy show", 0, "version 1");
    shop.expect("get /ls/other/job", 77, "lacks the `read` permission");

    // The new epoch gets a backup at once. The next leader finds it and saves no other.
    let await_known = |index| {
        wait_until("the leader knows a backup", 3 * WAIT_TIMEOUT, || {
            std::thread::sleep(Duration::from_millis(200));
            Some(metric(index, "lockstep_backup_timestamp_seconds")).filter(|time| *time > 0)
        })
    };
    let leader = cluster.leader(CellId(0));
    let time = await_known(leader);
    cluster.kill(leader);
    assert_eq!(await_known(cluster.leader(CellId(0))), time);
    assert_eq!(admin.list(&format!("prod/{}/epoch-1", cluster.id)).len(), 1);
    assert_eq!(admin.list(&old_series), old_backups);
}
