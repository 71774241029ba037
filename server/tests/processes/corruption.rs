//! On-disk corruption of the WAL and the superblock.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use lockstep_local::latency::latency_limit;
use lockstep_wal::layout::{BATCH_MAGIC, BLOCK_BYTES};
use lockstep_wire::CellId;

use crate::WAIT_TIMEOUT;
use crate::cluster::Cluster;
use crate::connection::leader;
use crate::process::{Process, SINGLE_CELL};
use crate::worker::Worker;

const CELL: CellId = CellId(0);

/// Returns the non-empty segments, oldest first, with the offsets of their batches.
pub(crate) fn segments(data: &Path) -> Vec<(PathBuf, Vec<u64>)> {
    let mut files: Vec<PathBuf> = fs::read_dir(data)
        .expect("a data directory")
        .map(|entry| entry.expect("an entry").path())
        .filter(|path| path.is_file())
        .collect();
    files.sort();
    let with_batches = files.into_iter().map(|path| {
        let bytes = fs::read(&path).expect("a file");
        let blocks = bytes.chunks_exact(BLOCK_BYTES).zip(0_u64..);
        let batches = blocks
            .filter(|(block, _)| block[..8] == BATCH_MAGIC.to_le_bytes())
            .map(|(_, at)| at * BLOCK_BYTES as u64)
            .collect();
        (path, batches)
    });
    with_batches.filter(|(_, batches): &(_, Vec<u64>)| !batches.is_empty()).collect()
}

pub(crate) fn contents(data: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut all: Vec<_> = fs::read_dir(data)
        .expect("a data directory")
        .map(|entry| entry.expect("an entry").path())
        .filter(|path| path.is_file())
        .map(|path| (path.clone(), fs::read(&path).expect("a file")))
        .collect();
    all.sort();
    all
}

pub(crate) fn flip_bit(file: &Path, at: u64) {
    let file = OpenOptions::new().read(true).write(true).open(file).expect("a segment");
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).expect("a byte of the segment");
    byte[0] ^= 0x04;
    file.write_all_at(&byte, at).expect("a byte of the segment");
}

#[test]
fn bit_flip_fails_startup_with_location_and_no_truncation() {
    let mut cluster = Cluster::format(1, SINGLE_CELL, "");
    cluster.start_all();
    let mut connection = leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT);
    let mut worker = Worker::new(CELL, "/ls/damage/worker");
    worker.open_or_attach(&mut connection).expect("a session");
    // Each request is one batch of at least one block, and a segment has 256 blocks.
    while worker.acknowledged() < 700 {
        worker.step(&mut connection).expect("the cell grants");
    }
    drop(connection);
    cluster.kill(0);
    let data = cluster.nodes[0].data.clone();
    let segments = segments(&data);
    assert!(segments.len() >= 3, "{} segments", segments.len());
    let middle = segments.len() / 2;
    let newest = segments.len() - 1;
    // Inside a batch's header, its records, and its checksum.
    let cases = [(0, 48), (0, 8), (middle, 100), (middle, 4), (newest, 110)];
    for (segment, within) in cases {
        let (file, batches) = &segments[segment];
        let batch = batches[if segment == newest { batches.len() - 3 } else { batches.len() / 2 }];
        flip_bit(file, batch + within);
        let before = contents(&data);
        let config = cluster.nodes[0].config.display().to_string();
        let mut process = Process::start(["serve", "--config", &config]);
        let status = process.wait(latency_limit(Duration::from_secs(5))).expect("a damaged log is refused");
        let stderr = process.stderr();
        assert!(!status.success(), "the node started with a corrupt WAL: {stderr}");
        let name = file.file_name().and_then(|name| name.to_str()).expect("a name");
        for part in [name, &format!("offset {batch}"), "cell 0 index ", "repair the disk"] {
            assert!(stderr.contains(part), "`{part}` is not in: {stderr}");
        }
        assert!(contents(&data) == before, "the failed command changed the directory");
        flip_bit(file, batch + within);
    }
    // With the bits restored, no data is missing.
    cluster.start_all();
    let mut connection = leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT);
    worker.verify(&mut connection);
    worker.step(&mut connection).expect("the cell grants");
}

#[test]
fn corrupt_superblock_copy_is_reported_with_repair_command() {
    let mut cluster = Cluster::format(1, SINGLE_CELL, "");
    let superblock = cluster.nodes[0].data.join("superblock");
    let original = fs::read(&superblock).expect("a superblock");
    for offset in [0, BLOCK_BYTES as u64] {
        flip_bit(&superblock, offset + 20);
        cluster.start_all();
        cluster.leader(CELL);
        let stderr = cluster.kill(0);
        let line = stderr.lines().find(|line| line.contains(&superblock.display().to_string()));
        let line = line.unwrap_or_else(|| panic!("nothing about the superblock in: {stderr}"));
        assert!(line.contains("WARN") && line.contains(&format!("at offset {offset} is corrupt")), "{line}");
        let (_, command) = line.split_once("repair it with: ").expect("the message has a repair command");
        let repaired = Command::new("sh").args(["-c", command]).stderr(Stdio::null()).status();
        assert!(repaired.expect("a shell runs").success(), "{command}");
        assert!(
            fs::read(&superblock).expect("a superblock") == original,
            "the command repairs the superblock"
        );
    }
    cluster.start_all();
    cluster.leader(CELL);
    assert!(!cluster.kill(0).contains("superblock"));
}

#[test]
fn majority_continues_without_corrupt_replica() {
    let mut cluster = Cluster::start(3);
    let mut worker = Worker::new(CELL, "/ls/damage/worker");
    let mut connection = leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT);
    worker.open_or_attach(&mut connection).expect("a session");
    while worker.acknowledged() < 60 {
        worker.step(&mut connection).expect("the cell grants");
    }
    let damaged = (cluster.leader(CELL) + 1) % 3;
    cluster.kill(damaged);
    let segments = segments(&cluster.nodes[damaged].data);
    let (file, batches) = &segments[0];
    flip_bit(file, batches[batches.len() / 2] + 60);
    cluster.start_node(damaged);
    let (status, stderr) = cluster.wait(damaged, latency_limit(Duration::from_secs(5)));
    assert!(!status.success() && stderr.contains("the log is damaged"), "{stderr}");
    worker.verify(&mut connection);
    worker.step(&mut connection).expect("the remaining nodes grant locks");
}
