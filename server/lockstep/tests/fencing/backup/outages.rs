//! A store or a source of credentials that responds with errors.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Operator;
use super::relay::{self, Answer};
use crate::s3;
use crate::support::cluster::{Cluster, free_port};
use crate::support::directory;

#[test]
fn save_and_restore_outlast_an_outage() {
    let files = directory();
    let address = free_port();
    let _store = s3::start(files.path(), address, &[]);
    let (relay, faults) = relay::start(address);
    let mut cluster = Cluster::start(1);
    let operator = Operator::new(&cluster, &format!("http://{relay}"));

    faults.answer(Answer { request: "/bank", status: 503, times: usize::MAX, is_executed: false });
    // The checks that list a prefix have a short deadline, and must learn the cause.
    operator.expect("snapshot list s3://bank/prod/", 70, "503");
    let outlast = |line: &str, text| {
        faults.answer(Answer { request: "/bank", status: 503, times: usize::MAX, is_executed: false });
        let command = operator.spawn(line);
        std::thread::sleep(Duration::from_secs(8));
        faults.answers.lock().unwrap().clear();
        super::expect_exit(command, 0, text);
    };
    outlast("snapshot save s3://bank/prod/", "saved");
    cluster.wipe();
    let config = cluster.nodes[0].config.display();
    outlast(&format!("restore --config {config} --grace 0s --epoch 1 s3://bank/prod/"), "restored");
}

#[test]
fn restore_tells_its_own_claim_from_a_rivals() {
    let files = directory();
    let address = free_port();
    let (shell, _store) = s3::start(files.path(), address, &[]);
    let (relay, faults) = relay::start(address);
    let mut cluster = Cluster::start(1);
    let operator = Operator::new(&cluster, &format!("http://{relay}"));
    operator.expect("snapshot save s3://bank/prod/", 0, "saved");

    let config = cluster.nodes[0].config.display().to_string();
    let claim = |epoch: u8| format!(r#"s3 "$BUCKET_URL/prod/{}/epoch-{epoch}.claimed""#, cluster.id);
    let claims = [1, 2, 3].map(claim);
    for (epoch, status, is_executed) in [(1, 409, false), (2, 500, true)] {
        cluster.wipe();
        faults.answer(Answer { request: ".claimed", status, times: 1, is_executed });
        let line = format!("restore --config {config} --grace 0s --epoch {epoch} s3://bank/prod/");
        assert!(!operator.expect(&line, 0, "restored").contains("cannot record"));
        assert!(faults.answers.lock().unwrap().iter().all(|answer| answer.times == 0));
        shell.run(1, &claims[epoch - 1]).unwrap();
    }

    // A rival's claim appears after the listings.
    cluster.wipe();
    *faults.stall_at.lock().unwrap() = Some(".claimed");
    let restoring =
        operator.spawn(&format!("restore --config {config} --grace 0s --epoch 3 s3://bank/prod/"));
    faults.await_stall();
    shell.run(1, &format!("{} -X PUT --data-binary ''", claims[2])).unwrap();
    faults.is_stalled.store(false, Ordering::SeqCst);
    super::expect_exit(restoring, 70, "a restore has claimed epoch 3");
}

#[test]
fn claim_drops_its_condition_only_if_the_store_has_none() {
    let files = directory();
    let address = free_port();
    let (shell, _store) = s3::start(files.path(), address, &[]);
    let (relay, faults) = relay::start(address);
    let mut cluster = Cluster::start(1);
    let operator = Operator::new(&cluster, &format!("http://{relay}"));
    operator.expect("snapshot save s3://bank/prod/", 0, "saved");
    let config = cluster.nodes[0].config.display().to_string();
    let id = cluster.id.clone();
    let restore = |epoch| format!("restore --config {config} --grace 0s --epoch {epoch} s3://bank/prod/");
    let claim = |epoch| format!(r#"s3 "$BUCKET_URL/prod/{id}/epoch-{epoch}.claimed""#);

    // The store recovers, and a rival's claim appears just before the write is repeated.
    cluster.wipe();
    *faults.conditional_status.lock().unwrap() = Some(503);
    *faults.stall_at.lock().unwrap() = Some(".claimed");
    let restoring = operator.spawn(&restore(1));
    faults.await_stall();
    *faults.conditional_status.lock().unwrap() = None;
    *faults.stall_at.lock().unwrap() = Some("PUT ");
    faults.is_stalled.store(false, Ordering::SeqCst);
    faults.await_stall();
    shell.run(1, &format!("{} -X PUT --data-binary rival", claim(1))).unwrap();
    faults.is_stalled.store(false, Ordering::SeqCst);
    super::expect_exit(restoring, 70, "a restore has claimed epoch 1");

    for (epoch, status, is_claimed) in [(2, 400, true), (3, 501, true), (4, 503, false), (5, 403, false)] {
        *faults.conditional_status.lock().unwrap() = Some(status);
        let output = operator.expect(&restore(epoch), 0, "restored");
        assert_eq!(output.contains("cannot record"), !is_claimed, "{output}");
        assert!(is_claimed || output.contains(&format!("responded with {status}")), "{output}");
        assert_eq!(shell.run(1, &format!("{} --fail", claim(epoch))).is_ok(), is_claimed, "{status}");
        cluster.wipe();
    }
}

#[test]
fn instance_without_a_role_is_told_so() {
    let unused = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (mock, faults) = relay::start(unused.local_addr().unwrap());
    faults.answer(Answer { request: "/latest/api/token", status: 200, times: 1, is_executed: false });
    faults.answer(Answer { request: "/security-credentials", status: 404, times: 1, is_executed: false });
    let url = format!("http://{mock}");
    let operator = Operator(Vec::new()).with("AWS_ENDPOINT_URL", &url).with("AWS_METADATA_ENDPOINT", &url);
    let output = operator.expect("snapshot list s3://bank/prod/", 70, "no credentials found");
    assert!(output.contains("IAM role") && output.contains("404"), "{output}");
}
