//! `lockstep wal inspect` and `lockstep wal verify`.

use std::sync::atomic::{AtomicBool, Ordering};

use lockstep_wal::layout::BLOCK_BYTES;
use lockstep_wire::CellId;
use serde_json::Value;

use crate::cli::{Cli, number};
use crate::cluster::Cluster;
use crate::corruption::{contents, flip_bit, segments};
use crate::directory;
use crate::nodes::{connect, stop};
use crate::worker::Worker;

const CELL: CellId = CellId(0);
const DAMAGED: i32 = 65;
/// Enough steps of a worker to fill one and a half segments.
const STEPS: usize = 200;

#[test]
fn inspect_and_verify_are_read_only() {
    let mut cluster = Cluster::start(1);
    Worker::start(&cluster, CELL, STEPS);
    let status = cluster.node_status(0, CELL).expect("the node replies");
    stop(&mut cluster, 0);
    let cli = Cli::of(&cluster);
    let data = &cluster.nodes[0].data;
    let before = contents(data);

    cli.prints("wal verify data-1", "ok: 1 shard, ");
    let stdout = cli.ok("wal inspect data-1");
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

    let json = cli.json("wal inspect data-1");
    let shard = &json["shards"][0];
    let cell = &shard["cells"][0];
    let last_index = number(&cell["last_index"]);
    assert!(json["node"] == 1 && shard["torn"] == false && cell["bootstrapped"] == true, "{json}");
    assert!(
        cell["vote"] == 1 && number(&cell["term"]) == status.term && last_index >= status.applied,
        "{cell}"
    );
    let total = |counts: &Value| counts.as_object().unwrap().values().filter_map(Value::as_u64).sum::<u64>();
    assert_eq!(total(&cell["commands"]), last_index, "every entry is counted once");
    assert_eq!(total(&cell["records"]), number(&shard["last_lsn"]), "every record is counted once");

    let stdout = cli.ok("wal inspect data-1 --entries --cell 0 --from 2");
    let lines: Vec<&str> = stdout.lines().collect();
    assert_eq!(lines.len() as u64, last_index - 1);
    // The first request is preceded by a tick.
    let first = lines.iter().position(|line| !line.contains("  tick  ")).expect("no request was logged");
    for (line, part) in lines[first - 1..].iter().zip(["  wall_clock 20", "  open-session  client_id "]) {
        assert!(line.starts_with("cell 0  ") && line.contains(part), "{line}");
    }
    let stdout = cli.ok("wal inspect data-1 --entries --json");
    let entries: Vec<Value> = stdout.lines().map(|line| serde_json::from_str(line).expect(line)).collect();
    let opened =
        entries.iter().find(|entry| entry["command"] == "open-session").expect("a session was opened");
    let fields = opened["fields"].as_object().expect("fields");
    assert_eq!(fields.keys().collect::<Vec<_>>(), ["client_id", "principal", "ttl_ms"], "and no nonce");
    let unknown = "cell 3 not found; the WAL contains cells: 0";
    assert_eq!(cli.fails("wal inspect data-1 --entries --cell 3", 70, unknown).stdout, "");
    assert!(contents(data) == before, "a read-only command changed the directory");
}

#[test]
fn verify_works_during_writes() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let mut worker = Worker::start(&cluster, CELL, 10);
    let stop = AtomicBool::new(false);
    let outputs = std::thread::scope(|scope| {
        scope.spawn(|| worker.run(connect(&cluster, CELL), &stop));
        let outputs = [(); 20]
            .map(|()| ["verify", "inspect"].map(|name| cli.run(&format!("wal {name} data-1 --json"))));
        stop.store(true, Ordering::Relaxed);
        outputs
    });
    // The number of records falls whenever a segment is recycled, so only the last LSN shows the progress.
    let last_lsn = |report: Value| number(&report["shards"][0]["last_lsn"]);
    let mut previous = 0;
    for [verified, inspected] in outputs {
        assert!(verified.code == Some(0) && verified.json()["ok"] == true, "{verified:?}");
        assert!(number(&verified.json()["records"]) > 0, "{verified:?}");
        assert_eq!(inspected.code, Some(0), "{inspected:?}");
        let lsn = last_lsn(inspected.json());
        assert!(lsn >= previous, "LSN {lsn} after {previous}");
        previous = lsn;
    }
    let lsn = last_lsn(cli.json("wal inspect data-1"));
    assert!(lsn > previous.max(worker.acknowledged()), "LSN {lsn} after {previous}");
}

#[test]
fn corruption_is_reported_with_location_and_exit_code() {
    let mut cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    Worker::start(&cluster, CELL, STEPS);
    cluster.kill(0);
    let all = segments(&cluster.nodes[0].data);
    assert!(all.len() >= 2, "{} segments", all.len());
    // Corrupt a sealed segment, which is memory-mapped, and the tail, which is not.
    for (file, batches) in [&all[0], &all[all.len() - 1]] {
        let batch = batches[batches.len() / 2];
        flip_bit(file, batch + 100);
        let name = file.file_name().and_then(|name| name.to_str()).expect("a name");
        for subcommand in ["inspect", "verify"] {
            let output = cli.fails(&format!("wal {subcommand} data-1"), DAMAGED, "the log is damaged");
            let summary = "records before the corruption\n  cell 0: term 1, voted for node 1; entries 1 to ";
            assert_eq!(output.stdout.contains(summary), subcommand == "inspect", "{output:?}");
            for part in [name, &format!("offset {batch}"), "cell 0 index "] {
                assert!(output.stderr.contains(part), "`{part}` is not in: {output:?}");
            }
        }
        let json = cli.expect("wal verify data-1 --json", DAMAGED, "").json();
        assert!(json["ok"] == false && json["file"] == name && number(&json["offset"]) == batch, "{json}");
        assert!(json["after"]["cell"] == 0 && number(&json["before"]["index"]) > 0, "{json}");
        let shard = &cli.expect("wal inspect data-1 --json", DAMAGED, "").json()["shards"][0];
        assert!(shard["error"].is_string());
        assert_eq!(shard["cells"][0]["last_index"], json["after"]["index"], "{shard}");
        flip_bit(file, batch + 100);
    }
    assert_eq!(cli.expect("wal verify data-1", 0, "").stderr, "", "valid after the repair");
    flip_bit(&cli.path("data-1/superblock"), BLOCK_BYTES as u64 + 20);
    let output = cli.fails("wal verify data-1", 0, "superblock: superblock copy at offset 4096 is corrupt");
    assert!(output.contains("using the other copy"), "{output:?}");
    assert_eq!(cli.json("wal verify data-1")["corrupt_superblock_copy"], 1);
}

#[test]
fn unformatted_directory_is_an_error() {
    let empty = directory();
    let cli = Cli::new(empty.path());
    for command in ["wal", "snapshot"] {
        assert_eq!(cli.fails(&format!("{command} inspect ."), 70, "not formatted").stdout, "");
        assert_eq!(cli.expect(&format!("{command} verify . --json"), 70, "").json()["ok"], false);
    }
    cli.fails("wal verify nowhere", 70, "nowhere");
    assert_eq!(empty.path().read_dir().expect("a directory").count(), 0, "nothing was made");
}
