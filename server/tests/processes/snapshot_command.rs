//! `lockstep snapshot inspect` and `lockstep snapshot verify`.

use std::path::{Path, PathBuf};
use std::thread;

use lockstep_wal::disk::FileName;
use lockstep_wal::layout::BLOCK_BYTES;
use lockstep_wire::CellId;
use rustix::process::Signal;
use serde_json::Value;

use crate::WAIT_TIMEOUT;
use crate::cluster::Cluster;
use crate::corruption::{contents, flip_bit};
use crate::directory;
use crate::load::Load;
use crate::log::recycle_wal;
use crate::process::run;

const CELL: CellId = CellId(0);
const DAMAGED: Option<i32> = Some(65);
const FAILED: Option<i32> = Some(70);

/// `lockstep snapshot` on a data directory: exit code, stdout, stderr.
#[track_caller]
fn snapshot(subcommand: &str, data: &Path, extra_args: &[&str]) -> (Option<i32>, String, String) {
    let data = data.display().to_string();
    let (status, stdout, stderr) = run(["snapshot", subcommand, &data].iter().chain(extra_args));
    (status.code(), stdout, stderr)
}

#[track_caller]
fn snapshot_json(subcommand: &str, data: &Path, expected: Option<i32>) -> Value {
    let (code, stdout, stderr) = snapshot(subcommand, data, &["--json"]);
    assert_eq!(code, expected, "{stderr}");
    serde_json::from_str(&stdout).expect("JSON")
}

/// Returns the snapshot files, oldest first, with the index from each file name.
fn snapshot_files(data: &Path) -> Vec<(PathBuf, u64)> {
    let files = contents(data).into_iter().filter_map(|(path, _)| {
        match path.file_name().and_then(|name| name.to_str()).and_then(FileName::parse) {
            Some(FileName::Snapshot { index, .. }) => Some((path, index.0)),
            _ => None,
        }
    });
    files.collect()
}

/// Returns a stopped node that has recycled its WAL and therefore has two snapshots.
fn node_with_snapshots() -> (Cluster, PathBuf) {
    let mut cluster = Cluster::start(1);
    let load = Load::start(&cluster.endpoints(), "load");
    recycle_wal(&cluster, 0);
    load.finish();
    cluster.process(0).signal(Signal::TERM);
    cluster.wait(0, WAIT_TIMEOUT);
    let data = cluster.nodes[0].data.clone();
    (cluster, data)
}

#[test]
fn inspect_and_verify_are_read_only() {
    let (mut cluster, data) = node_with_snapshots();
    let before = contents(&data);
    let files = snapshot_files(&data);
    assert!(!files.is_empty());

    let (code, stdout, stderr) = snapshot("verify", &data, &[]);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(stdout.starts_with(&format!("ok: {} snapshot", files.len())), "{stdout}");
    assert_eq!(snapshot_json("verify", &data, Some(0))["snapshots"], files.len());

    let json = snapshot_json("inspect", &data, Some(0));
    let shown = json["snapshots"].as_array().expect("snapshots");
    assert_eq!(shown.len(), files.len());
    for (shown, (path, index)) in shown.iter().zip(&files) {
        let bytes = std::fs::metadata(path).expect("a file").len();
        assert_eq!((&shown["cell"], &shown["index"]), (&0.into(), &index.to_string().into()));
        assert_eq!((&shown["bytes"], &shown["epoch"]), (&bytes.to_string().into(), &0.into()));
        // The load has eight sessions and keeps locks from early on. The filler adds one session.
        assert!((8..=9).contains(&shown["sessions"].as_u64().expect("a number")), "{shown}");
        assert!(shown["locks"].as_u64().is_some_and(|locks| locks > 0), "{shown}");
        assert!(shown["holds"].as_u64() <= shown["locks"].as_u64(), "every hold is exclusive: {shown}");
        assert_eq!(shown["digest"].as_str().map(str::len), Some(16));
    }

    let (_, newest) = files.last().expect("a snapshot");
    let one = ["--cell", "0", "--index", &newest.to_string()];
    let (code, stdout, stderr) = snapshot("inspect", &data, &one);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(stdout.starts_with(&format!("cell 0: snapshot at index {newest} (term ")), "{stdout}");
    assert!(stdout.contains("  sessions ") && stdout.lines().count() == 2, "{stdout}");
    for subcommand in ["inspect", "verify"] {
        let (code, stdout, stderr) = snapshot(subcommand, &data, &["--cell", "3"]);
        assert_eq!((code, stdout.as_str()), (FAILED, ""));
        assert!(stderr.contains("cell 3 not found; the WAL contains cells: 0"), "{stderr}");
    }
    let (code, _, stderr) = snapshot("verify", &data, &["--cell", "0", "--index", "1"]);
    assert_eq!(code, FAILED);
    assert!(stderr.contains("is missing"), "{stderr}");
    assert!(contents(&data) == before, "a read-only command changed the directory");

    // The node still starts from this state.
    cluster.start_all();
    cluster.leader(CELL);
}

#[test]
fn verify_works_while_snapshots_are_replaced() {
    let cluster = Cluster::start(1);
    recycle_wal(&cluster, 0);
    let data = cluster.nodes[0].data.clone();
    let (mut last, mut replaced) = (0, 0);
    thread::scope(|scope| {
        let working = scope.spawn(|| recycle_wal(&cluster, 0));
        while !working.is_finished() {
            assert_eq!(snapshot_json("verify", &data, Some(0))["ok"], true);
            let json = snapshot_json("inspect", &data, Some(0));
            let shown = json["snapshots"].as_array().expect("snapshots");
            let indexes = shown.iter().map(|shown| shown["index"].as_str()?.parse().ok());
            let newest: u64 = indexes.flatten().max().expect("a recycled WAL implies a snapshot");
            assert!(newest >= last, "{newest} after {last}");
            replaced += u32::from(newest > last);
            last = newest;
        }
    });
    assert!(replaced > 1, "no snapshot was replaced while they were looked at");
}

#[test]
fn corrupt_snapshot_is_reported_with_location_and_exit_code() {
    let (_cluster, data) = node_with_snapshots();
    let files = snapshot_files(&data);
    let (file, index) = files.last().expect("a snapshot");
    let index = index.to_string();
    let name = file.file_name().and_then(|name| name.to_str()).expect("a name");
    flip_bit(file, 100);
    for subcommand in ["inspect", "verify"] {
        let (code, _, stderr) = snapshot(subcommand, &data, &[]);
        assert_eq!(code, DAMAGED, "{stderr}");
        assert!(stderr.contains(&format!("{name} is damaged at offset 0")), "{stderr}");
    }
    // The WAL's snapshot record refers to this file, so `wal verify` fails too.
    let wal_verify = || run(["wal", "verify", &data.display().to_string()]);
    let (status, stdout, stderr) = wal_verify();
    assert_eq!((status.code(), stdout.as_str()), (DAMAGED, ""));
    assert!(stderr.contains(&format!("{name} is damaged at offset 0")), "{stderr}");
    let json = snapshot_json("verify", &data, DAMAGED);
    assert_eq!((&json["ok"], &json["file"], &json["offset"]), (&false.into(), &name.into(), &"0".into()));
    let json = snapshot_json("inspect", &data, DAMAGED);
    let shown = json["snapshots"].as_array().expect("snapshots");
    assert_eq!(shown.len(), files.len(), "the others are shown, too");
    let corrupt = shown.iter().find(|shown| shown["index"] == index).expect("the snapshot is listed");
    assert!(corrupt["error"].is_string() && corrupt["sessions"].is_null(), "{corrupt}");
    flip_bit(file, 100);
    assert_eq!(snapshot("verify", &data, &[]).0, Some(0), "valid after the repair");
    assert_eq!(wal_verify().0.code(), Some(0));
    std::fs::rename(file, data.join("elsewhere")).expect("rename file");
    let (status, _, stderr) = wal_verify();
    assert_eq!(status.code(), DAMAGED);
    assert!(stderr.contains(&format!("{name} is missing")), "{stderr}");
    std::fs::rename(data.join("elsewhere"), file).expect("rename file back");

    let original = std::fs::read(file).expect("a snapshot");
    std::fs::write(file, &original[..original.len() - BLOCK_BYTES]).expect("a snapshot can be written");
    let (code, _, stderr) = snapshot("verify", &data, &[]);
    assert_eq!(code, DAMAGED);
    assert!(stderr.contains(name) && stderr.contains("is truncated"), "{stderr}");
    let (older, older_index) = files.first().expect("a snapshot");
    assert!(*older_index < index.parse().expect("a number"), "there are two");
    flip_bit(older, 100);
    let (code, _, stderr) = snapshot("verify", &data, &[]);
    assert_eq!((code, stderr.lines().count()), (DAMAGED, 2), "both are named: {stderr}");
}

#[test]
fn unformatted_directory_is_an_error() {
    let empty = directory();
    let (code, stdout, stderr) = snapshot("inspect", empty.path(), &[]);
    assert_eq!((code, stdout.as_str()), (FAILED, ""));
    assert!(stderr.contains("not formatted"), "{stderr}");
    assert_eq!(snapshot_json("verify", empty.path(), FAILED)["ok"], false);
}
