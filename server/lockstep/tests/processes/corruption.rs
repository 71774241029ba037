//! On-disk corruption of the WAL and the superblock.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use lockstep_wal::layout::{BATCH_MAGIC, BLOCK_BYTES};
use lockstep_wire::CellId;

use crate::cli::Cli;
use crate::cluster::Cluster;
use crate::nodes::connect;
use crate::process::SINGLE_CELL;
use crate::worker::Worker;

const CELL: CellId = CellId(0);

/// Returns the non-empty segments, oldest first, with the offsets of their batches.
pub(crate) fn segments(data: &Path) -> Vec<(PathBuf, Vec<u64>)> {
    let with_batches = contents(data).into_iter().map(|(path, bytes)| {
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
    let mut cluster = Cluster::start(1);
    // Each request is one batch of at least one block, and a segment has 256 blocks.
    let mut worker = Worker::start(&cluster, CELL, 200);
    cluster.kill(0);
    let data = cluster.nodes[0].data.clone();
    let segments = segments(&data);
    assert!(segments.len() >= 2, "{} segments", segments.len());
    // A batch's header in a sealed segment, and its records in the newest one.
    for ((file, batches), within) in [(&segments[0], 48), (&segments[segments.len() - 1], 110)] {
        let batch = batches[batches.len() / 2];
        flip_bit(file, batch + within);
        let before = contents(&data);
        let output = Cli::of(&cluster).fails("serve --config node-1.toml", 78, "the log is damaged");
        let name = file.file_name().and_then(|name| name.to_str()).expect("a name");
        for part in [name, &format!("offset {batch}"), "cell 0 index ", "repair the disk"] {
            assert!(output.contains(part), "`{part}` is not in: {output:?}");
        }
        assert!(contents(&data) == before, "the failed command changed the directory");
        flip_bit(file, batch + within);
    }
    // With the bits restored, no data is missing.
    cluster.start_all();
    let mut connection = connect(&cluster, CELL);
    worker.verify(&mut connection);
    worker.work(&mut connection, 1);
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
