//! `lockstep snapshot inspect` and `lockstep snapshot verify`.

use std::path::{Path, PathBuf};

use lockstep_wal::disk::FileName;
use lockstep_wal::layout::BLOCK_BYTES;

use crate::cli::{Cli, number};
use crate::cluster::Cluster;
use crate::corruption::{contents, flip_bit};
use crate::load::Load;
use crate::log::recycle_wal;
use crate::nodes::stop;

const DAMAGED: i32 = 65;

/// Returns the snapshot files, oldest first, with the index from each file name.
pub(crate) fn snapshot_files(data: &Path) -> Vec<(PathBuf, u64)> {
    let files = contents(data).into_iter().filter_map(|(path, _)| {
        let FileName::Snapshot { index, .. } = FileName::parse(path.file_name()?.to_str()?)? else {
            return None;
        };
        Some((path, index.0))
    });
    files.collect()
}

/// Returns a stopped node that has recycled its WAL and therefore has two snapshots.
fn node_with_snapshots() -> Cluster {
    let mut cluster = Cluster::start(1);
    let load = Load::start_light(&cluster.endpoints(), "load");
    recycle_wal(&cluster, 0);
    load.finish();
    stop(&mut cluster, 0);
    cluster
}

#[test]
fn inspect_and_verify_are_read_only() {
    let cluster = node_with_snapshots();
    let cli = Cli::of(&cluster);
    let data = &cluster.nodes[0].data;
    let before = contents(data);
    let files = snapshot_files(data);
    cli.prints("snapshot verify data-1", &format!("ok: {} snapshot", files.len()));
    assert_eq!(cli.json("snapshot verify data-1")["snapshots"], files.len());

    let json = cli.json("snapshot inspect data-1");
    let shown = json["snapshots"].as_array().expect("snapshots");
    assert_eq!(shown.len(), files.len());
    for (shown, (path, index)) in shown.iter().zip(&files) {
        assert!(shown["cell"] == 0 && shown["epoch"] == 0 && number(&shown["index"]) == *index, "{shown}");
        assert_eq!(number(&shown["bytes"]), path.metadata().expect("a file").len());
        // The load has eight sessions and keeps locks from early on. The filler adds one session.
        assert!((8..=9).contains(&shown["sessions"].as_u64().expect("a number")), "{shown}");
        assert!(shown["locks"].as_u64().is_some_and(|locks| locks > 0), "{shown}");
        assert!(shown["holds"].as_u64() <= shown["locks"].as_u64(), "every hold is exclusive: {shown}");
        assert_eq!(shown["digest"].as_str().map(str::len), Some(16));
    }

    let (_, newest) = files.last().expect("a snapshot");
    let stdout = cli.prints(&format!("snapshot inspect data-1 --cell 0 --index {newest}"), "  sessions ");
    assert!(stdout.starts_with(&format!("cell 0: snapshot at index {newest} (term ")), "{stdout}");
    assert_eq!(stdout.lines().count(), 2, "{stdout}");
    for line in ["snapshot inspect data-1 --cell 3", "snapshot verify data-1 --cell 3"] {
        assert_eq!(cli.fails(line, 70, "cell 3 not found; the WAL contains cells: 0").stdout, "");
    }
    cli.fails("snapshot verify data-1 --cell 0 --index 1", 70, "is missing");
    assert!(contents(data) == before, "a read-only command changed the directory");
}

#[test]
fn verify_works_while_snapshots_are_replaced() {
    let cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    recycle_wal(&cluster, 0);
    let mut last = 0;
    let mut replaced = 0;
    std::thread::scope(|scope| {
        let working = scope.spawn(|| recycle_wal(&cluster, 0));
        while !working.is_finished() {
            assert_eq!(cli.json("snapshot verify data-1")["ok"], true);
            let json = cli.json("snapshot inspect data-1");
            let indexes =
                json["snapshots"].as_array().expect("snapshots").iter().map(|it| number(&it["index"]));
            let newest = indexes.max().expect("a recycled WAL implies a snapshot");
            assert!(newest >= last, "{newest} after {last}");
            replaced += u32::from(newest > last);
            last = newest;
        }
    });
    assert!(replaced > 1, "no snapshot was replaced while they were looked at");
}

#[test]
fn corrupt_snapshot_is_reported_with_location_and_exit_code() {
    let cluster = node_with_snapshots();
    let cli = Cli::of(&cluster);
    let files = snapshot_files(&cluster.nodes[0].data);
    let [(older, _), .., (file, index)] = &files[..] else { panic!("expected two snapshots: {files:?}") };
    let name = file.file_name().and_then(|name| name.to_str()).expect("a name");
    let damaged = format!("{name} is damaged at offset 0");
    flip_bit(file, 100);
    cli.fails("snapshot inspect data-1", DAMAGED, &damaged);
    cli.fails("snapshot verify data-1", DAMAGED, &damaged);
    // The WAL's snapshot record refers to this file, so `wal verify` fails too.
    assert_eq!(cli.fails("wal verify data-1", DAMAGED, &damaged).stdout, "");
    let json = cli.expect("snapshot verify data-1 --json", DAMAGED, "").json();
    assert!(json["ok"] == false && json["file"] == name && json["offset"] == "0", "{json}");
    let json = cli.expect("snapshot inspect data-1 --json", DAMAGED, "").json();
    let shown = json["snapshots"].as_array().expect("snapshots");
    assert_eq!(shown.len(), files.len(), "the others are shown, too");
    let corrupt =
        shown.iter().find(|shown| number(&shown["index"]) == *index).expect("the snapshot is listed");
    assert!(corrupt["error"].is_string() && corrupt["sessions"].is_null(), "{corrupt}");
    flip_bit(file, 100);
    cli.ok("snapshot verify data-1");
    cli.ok("wal verify data-1");

    let original = std::fs::read(file).expect("a snapshot");
    std::fs::remove_file(file).expect("remove file");
    cli.fails("wal verify data-1", DAMAGED, &format!("{name} is missing"));
    std::fs::write(file, &original[..original.len() - BLOCK_BYTES]).expect("write file");
    assert!(cli.fails("snapshot verify data-1", DAMAGED, "is truncated").contains(name));
    flip_bit(older, 100);
    assert_eq!(cli.fails("snapshot verify data-1", DAMAGED, "").stderr.lines().count(), 2, "both are named");
}
