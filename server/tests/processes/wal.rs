//! `lockstep wal inspect` and `lockstep wal verify`.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lockstep_wal::layout::BLOCK_BYTES;
use lockstep_wire::CellId;
use rustix::process::Signal;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::connection::leader;
use crate::corruption::{contents, flip_bit, segments};
use crate::process::{SINGLE_CELL, run};
use crate::worker::Worker;
use crate::{WAIT_TIMEOUT, directory};

const CELL: CellId = CellId(0);
const DAMAGED: Option<i32> = Some(65);
const FAILED: Option<i32> = Some(70);

/// `lockstep wal` on a data directory: exit code, stdout, stderr.
#[track_caller]
fn wal(subcommand: &str, data: &Path, extra_args: &[&str]) -> (Option<i32>, String, String) {
    let data = data.display().to_string();
    let (status, stdout, stderr) = run(["wal", subcommand, &data].iter().chain(extra_args));
    (status.code(), stdout, stderr)
}

#[track_caller]
fn wal_json(subcommand: &str, data: &Path, expected: Option<i32>) -> Value {
    let (code, stdout, stderr) = wal(subcommand, data, &["--json"]);
    assert_eq!(code, expected, "{stderr}");
    serde_json::from_str(&stdout).expect("JSON")
}

/// A node that has acknowledged some requests.
fn node_with_writes(requests: u64) -> (Cluster, Worker) {
    let mut cluster = Cluster::format(1, SINGLE_CELL, "");
    cluster.start_all();
    let mut connection = leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT);
    let mut worker = Worker::new(CELL, "/ls/wal/worker");
    worker.open_or_attach(&mut connection).expect("a session");
    while worker.acknowledged() < requests {
        worker.step(&mut connection).expect("the cell grants");
    }
    (cluster, worker)
}

#[test]
fn inspect_and_verify_are_read_only() {
    let (mut cluster, _) = node_with_writes(400);
    let node_status = cluster.node_status(0, CELL).expect("the node replies");
    cluster.process(0).signal(Signal::TERM);
    cluster.wait(0, WAIT_TIMEOUT);
    let data = cluster.nodes[0].data.clone();
    let before = contents(&data);

    let (code, stdout, stderr) = wal("verify", &data, &[]);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(stdout.starts_with("ok: 1 shard, "), "{stdout}");
    let (code, stdout, stderr) = wal("inspect", &data, &[]);
    assert_eq!(code, Some(0), "{stderr}");
    for part in [
        &format!("cluster {}  node 1  incarnation ", cluster.id),
        "segment 1  sealed  ",
        "  tail  ",
        "  spare\n",
        "voted for node 1; entries 1 to ",
        "acquire ",
        ", complete\n",
        "member    node 1  incarnation ",
    ] {
        assert!(stdout.contains(part), "`{part}` is not in:\n{stdout}");
    }

    let json = wal_json("inspect", &data, Some(0));
    let shard = &json["shards"][0];
    let cell = &shard["cells"][0];
    let number = |value: &Value| value.as_str().expect("a string").parse::<u64>().expect("a number");
    assert_eq!(json["node"], 1);
    assert_eq!(number(&cell["term"]), node_status.term);
    assert!(number(&cell["last_index"]) >= node_status.applied);
    assert_eq!(
        (&cell["bootstrapped"], &cell["vote"], &shard["torn"]),
        (&true.into(), &1.into(), &false.into())
    );
    let total = |counted: &Value| {
        counted.as_object().expect("counts").values().filter_map(Value::as_u64).sum::<u64>()
    };
    assert_eq!(total(&cell["commands"]), number(&cell["last_index"]), "every entry is counted once");
    assert_eq!(total(&cell["records"]), number(&shard["last_lsn"]), "every record is counted once");

    let (code, stdout, stderr) = wal("inspect", &data, &["--entries", "--cell", "0", "--from", "2"]);
    assert_eq!(code, Some(0), "{stderr}");
    let lines: Vec<&str> = stdout.lines().collect();
    assert_eq!(lines.len() as u64, number(&cell["last_index"]) - 1);
    // The first request is preceded by a tick.
    let first = lines.iter().position(|line| !line.contains("  tick  ")).expect("no request was logged");
    for (line, part) in lines[first - 1..].iter().zip(["  wall_clock 20", "  open-session  client_id "]) {
        assert!(line.starts_with("cell 0  ") && line.contains(part), "{line}");
    }
    let (_, stdout, _) = wal("inspect", &data, &["--entries", "--json"]);
    let opened = stdout.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON on every line"));
    let opened: Vec<Value> = opened.filter(|entry| entry["command"] == "open-session").collect();
    assert!(!opened.is_empty());
    for entry in opened {
        let fields = entry["fields"].as_object().expect("fields");
        assert_eq!(fields.keys().collect::<Vec<_>>(), ["client_id", "principal", "ttl_ms"], "and no nonce");
    }
    let (code, stdout, stderr) = wal("inspect", &data, &["--entries", "--cell", "3"]);
    assert_eq!((code, stdout.as_str()), (FAILED, ""));
    assert!(stderr.contains("cell 3 not found; the WAL contains cells: 0"), "{stderr}");
    assert!(contents(&data) == before, "a read-only command changed the directory");
}

#[test]
fn verify_works_during_writes() {
    let (cluster, worker) = node_with_writes(10);
    let data = cluster.nodes[0].data.clone();
    let stop = Arc::new(AtomicBool::new(false));
    let working = std::thread::spawn({
        let (stop, endpoints) = (Arc::clone(&stop), cluster.endpoints());
        let mut worker = worker;
        move || {
            worker.run(leader(&endpoints, CELL, WAIT_TIMEOUT), &stop);
            worker.acknowledged()
        }
    });
    let mut last = 0;
    for _ in 0..20 {
        let json = wal_json("verify", &data, Some(0));
        assert_eq!(json["ok"], true);
        let records = json["records"].as_str().and_then(|records| records.parse().ok()).expect("a number");
        assert!(records >= last, "{records} records after {last}");
        last = records;
    }
    stop.store(true, Ordering::Relaxed);
    let acknowledged = working.join().expect("join worker");
    let json = wal_json("verify", &data, Some(0));
    let records: u64 = json["records"].as_str().and_then(|records| records.parse().ok()).expect("a number");
    assert!(records > last.max(acknowledged), "{records} records, {acknowledged} acknowledged");
}

#[test]
fn corruption_is_reported_with_location_and_exit_code() {
    let (mut cluster, _) = node_with_writes(400);
    cluster.kill(0);
    let data = cluster.nodes[0].data.clone();
    let all = segments(&data);
    assert!(all.len() >= 2, "{} segments", all.len());
    // Corrupt a sealed segment, which is memory-mapped, and the tail, which is not.
    for (file, batches) in [&all[0], &all[all.len() - 1]] {
        let batch = batches[batches.len() / 2];
        flip_bit(file, batch + 100);
        let name = file.file_name().and_then(|name| name.to_str()).expect("a name");
        for subcommand in ["inspect", "verify"] {
            let (code, stdout, stderr) = wal(subcommand, &data, &[]);
            assert_eq!(code, DAMAGED, "{stderr}");
            let expected = "records before the corruption\n  cell 0: term 1, voted for node 1; entries 1 to ";
            assert_eq!(stdout.contains(expected), subcommand == "inspect", "{stdout}");
            for part in ["the log is damaged", name, &format!("offset {batch}"), "cell 0 index "] {
                assert!(stderr.contains(part), "`{part}` is not in: {stderr}");
            }
        }
        let json = wal_json("verify", &data, DAMAGED);
        assert_eq!(json["ok"], false);
        assert_eq!((&json["file"], &json["offset"]), (&name.into(), &batch.to_string().into()));
        assert_eq!(json["after"]["cell"], 0);
        assert!(json["before"]["index"].as_str().is_some_and(|index| index != "0"), "{json}");
        let shard = &wal_json("inspect", &data, DAMAGED)["shards"][0];
        assert!(shard["error"].is_string());
        assert_eq!(shard["cells"][0]["last_index"], json["after"]["index"], "{shard}");
        flip_bit(file, batch + 100);
    }
    let (code, _, stderr) = wal("verify", &data, &[]);
    assert_eq!((code, stderr.as_str()), (Some(0), ""), "valid after the repair");
    flip_bit(&data.join("superblock"), BLOCK_BYTES as u64 + 20);
    let (code, _, stderr) = wal("verify", &data, &[]);
    assert_eq!(code, Some(0), "nothing is lost yet");
    for part in ["superblock: superblock copy at offset 4096 is corrupt", "using the other copy"] {
        assert!(stderr.contains(part), "{stderr}");
    }
    assert_eq!(wal_json("verify", &data, Some(0))["corrupt_superblock_copy"], 1);
}

#[test]
fn unformatted_directory_is_an_error() {
    let empty = directory();
    let (code, stdout, stderr) = wal("inspect", empty.path(), &[]);
    assert_eq!((code, stdout.as_str()), (FAILED, ""));
    assert!(stderr.contains("not formatted"), "{stderr}");
    assert_eq!(wal_json("verify", empty.path(), FAILED)["ok"], false);
    let (code, _, stderr) = wal("verify", &empty.path().join("nowhere"), &[]);
    assert_eq!(code, FAILED);
    assert!(stderr.contains("nowhere"), "{stderr}");
    assert_eq!(std::fs::read_dir(empty.path()).expect("a directory").count(), 0, "nothing was made");
}
