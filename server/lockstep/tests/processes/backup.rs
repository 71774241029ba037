//! Saving backups from a running cell or a surviving data directory, and restoring them.
//!
//! The timing of the post-restore grace period is tested in the core.

use std::time::Duration;

use lockstep_wal::disk::FileName;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::Request;
use lockstep_wire::{CellId, Status};
use serde_json::Value;

use crate::cli::{Cli, expect_exit, finish, number};
use crate::cluster::Cluster;
use crate::corruption::{contents, flip_bit};
use crate::load::Load;
use crate::log::recycle_wal;
use crate::nodes::{configure, connect, kill_all, reformat, start_cluster, start_steady_cluster};
use crate::process::{SINGLE_CELL, Signal, layout};
use crate::session::RawSession;
use crate::worker::Worker;
use crate::{WAIT_TIMEOUT, wait_until};

const CELL: CellId = CellId(0);

/// Restores the cluster from the host of the node with the index `at`, and returns the command's JSON output.
#[track_caller]
fn restore(cli: &Cli, at: usize, arguments: &str) -> Value {
    cli.json(&format!("restore --grace 1m --config node-{}.toml {arguments}", at + 1))
}

/// Asserts that the worker's cell was restored: its session has expired, the grace period blocks grants, and
/// future tokens exceed all of its tokens.
#[track_caller]
fn assert_restored(cluster: &Cluster, worker: &Worker) {
    let mut connection = connect(cluster, worker.cell);
    let name = &worker.holds[0].name;
    let before = worker.token_max;
    let old = worker.session.expect("the worker had a session");
    let response = connection.call(&Request::GetSession { session: old }).expect("no reply");
    assert_eq!(response.reply().status(), Status::SessionExpired);
    let response = connection.call(&Request::GetLock { name }).expect("no reply");
    let Reply::Lock(lock) = response.reply() else { panic!("{:?}", response.reply()) };
    assert!(!lock.exists && lock.fence_floor > before, "{lock:?}, before: {before}");

    let mut session = RawSession::open(&mut connection, "after", 10_000);
    assert!(session.id.0 > before.0, "session {}, token {before}", session.id);
    let response = connection.call(&session.acquire(name, 0, b"")).expect("no reply");
    let reply = response.reply();
    assert!(matches!(reply, Reply::TimedOut { grace_left_ms: 1.. }), "in the grace period: {reply:?}");
}

/// Creates enough state to catch a snapshot in progress: 40 sessions with 60 holds each, and a 1 KiB value
/// per hold.
fn fill(cluster: &Cluster) {
    let mut connection = connect(cluster, CELL);
    for number in 0..40 {
        let mut session = RawSession::open(&mut connection, "filler", 60_000);
        for id in 0..60 {
            let name = format!("/ls/filler/{number}/{id}");
            connection.send(&session.acquire(&name, 0, &[7; 1024])).expect("send failed");
        }
        for _ in 0..60 {
            let response = connection.receive().expect("no reply");
            assert!(matches!(response.reply(), Reply::Granted(_)), "{:?}", response.reply());
        }
    }
}

#[test]
fn save_continues_on_new_leader_after_freeze() {
    let mut cluster = start_steady_cluster();
    fill(&cluster);
    let leader = cluster.leader(CELL);
    let cli = Cli::of(&cluster).at(&[cluster.nodes[leader].client]);
    let staging = cluster.nodes[leader].data.join(FileName::SnapshotStaging { cell: CELL }.to_string());
    // The snapshot is short, so a test that stalls can miss it.
    let saving = wait_until("the leader is frozen during a save", 3 * WAIT_TIMEOUT, || {
        let mut saving = cli.spawn("snapshot save backup --force");
        wait_until("the leader takes a snapshot", WAIT_TIMEOUT, || {
            (staging.exists() || !saving.is_running()).then_some(())
        });
        cluster.process(leader).freeze();
        if saving.is_running() {
            return Some(saving);
        }
        cluster.process(leader).signal(Signal::CONT);
        expect_exit(saving, 0, "");
        // Without a new entry, the next save would reuse the snapshot.
        cli.ok("lock /ls/demo/job -- true");
        None
    });
    expect_exit(saving, 0, "");
    let report = cli.json("snapshot inspect backup");
    assert!(report["snapshots"][0]["holds"].as_u64() >= Some(2_400), "{report}");
    cluster.process(leader).signal(Signal::CONT);
    cluster.assert_converged(CELL);
}

#[test]
fn backup_under_load_restores_above_every_token() {
    let mut cluster = start_steady_cluster();
    let cli = Cli::of(&cluster);
    let load = Load::start_light(&cluster.endpoints(), "load");
    recycle_wal(&cluster, cluster.leader(CELL));
    // The worker sends no keep-alives, so open its session after the recycling, which can take a minute.
    let mut old = Worker::start(&cluster, CELL, 10);
    let committed = cluster.node_status(cluster.leader(CELL), CELL).expect("no reply").committed;
    let saved = &cli.json("snapshot save backup")["snapshots"][0];
    assert!(number(&saved["index"]) >= committed, "{saved} is missing committed entries");
    assert_eq!((&saved["cell"], &saved["epoch"]), (&0.into(), &0.into()));
    assert!(saved["sessions"].as_u64() >= Some(9) && saved["holds"].as_u64() >= Some(8), "{saved}");

    // The file is valid, matches the report, and is only overwritten with `--force`.
    let shown = &cli.json("snapshot inspect backup")["snapshots"][0];
    for field in "cell index term bytes chunks epoch digest sessions locks holds".split(' ') {
        assert_eq!(shown[field], saved[field], "{field}");
    }
    assert_eq!(
        cli.ok("snapshot verify backup"),
        format!("ok: 1 snapshot, {} bytes\n", number(&saved["bytes"]))
    );
    cli.fails("snapshot save backup", 70, "already exists");
    load.await_successes(20);
    let again = &cli.json("snapshot save --force backup")["snapshots"][0];
    assert!(number(&again["index"]) > number(&saved["index"]));
    std::os::unix::fs::symlink("/dev/zero", cli.path("link")).expect("create link");
    cli.fails("snapshot save --force link", 70, "not a regular file");

    // These grants are not in the backup.
    old.work(&mut connect(&cluster, CELL), 10);
    assert!(old.token_max.0 > number(&again["index"]));
    load.finish();

    cluster.wipe();
    (1..3).for_each(|at| cluster.start_node(at));
    let report = restore(&cli, 0, &format!("backup --above-token {}", old.token_max));
    let cell = &report["cells"][0];
    assert_eq!((&report["epoch"], &cell["previous_epoch"]), (&1.into(), &0.into()));
    assert_eq!((&cell["index"], &cell["discarded_sessions"]), (&again["index"], &again["sessions"]));
    assert_eq!(number(&cell["first_token"]), (1 << 48) + number(&again["index"]) + 1);
    assert_eq!(report["already_restored"], false);
    // Restoring is idempotent.
    let before = contents(&cluster.nodes[0].data);
    assert_eq!(restore(&cli, 0, "backup --epoch 1")["already_restored"], true);
    assert!(contents(&cluster.nodes[0].data) == before);
    kill_all(&mut cluster);
    // The restored state survives a restart.
    for _ in 0..2 {
        cluster.start_all();
        assert_restored(&cluster, &old);
        cluster.assert_converged(CELL);
        kill_all(&mut cluster);
    }
}

/// Two of three machines are permanently lost.
#[test]
fn restore_from_surviving_node_stays_above_acknowledged_tokens() {
    let mut cluster = start_steady_cluster();
    let cli = Cli::of(&cluster);
    recycle_wal(&cluster, cluster.leader(CELL));
    let old = Worker::start(&cluster, CELL, 40);
    let survivor = (cluster.leader(CELL) + 1) % 3;
    let id = cluster.nodes[survivor].id;
    let data = cluster.nodes[survivor].data.clone();
    let save = format!("snapshot save --data data-{id}");
    cli.fails(&format!("{save} backup"), 70, "in use by another process");
    cluster.await_caught_up(survivor, CELL);
    let applied = cluster.node_status(survivor, CELL).expect("no reply").applied;
    kill_all(&mut cluster);

    let before = contents(&data);
    cli.fails(&format!("{save} data-{id}/backup"), 70, "cannot save a backup inside the data directory");
    let saved = &cli.json(&format!("{save} backup"))["snapshots"][0];
    assert!(number(&saved["index"]) >= applied, "{saved}, applied before: {applied}");
    assert_eq!(saved["holds"], old.holds.len());
    cli.fails(&format!("{save} --cell 5 --force backup"), 70, "no data for cell 5");
    let in_place = format!("restore --grace 1m --config node-{id}.toml --epoch 1 backup");
    cli.fails(&format!("{in_place} --timeout 0s"), 69, "must be running with an empty data directory");
    assert!(contents(&data) == before, "the directory was changed");

    for lost in (0..3).filter(|at| *at != survivor) {
        std::fs::remove_dir_all(&cluster.nodes[lost].data).unwrap();
        cluster.start_node(lost);
    }
    let report = restore(&cli, survivor, &format!("--above-token {}", old.token_max));
    assert_eq!(report["cells"][0]["index"], saved["index"]);
    cluster.start_node(survivor);
    assert_restored(&cluster, &old);
}

/// Uses a different shard count for each restore, and cells that appear in zero, one or two backups.
#[test]
fn each_cell_is_restored_from_its_newest_backup() {
    let mut cluster = start_cluster(1, layout(4, 2));
    let cli = Cli::of(&cluster);
    let mut old = [0, 1, 2, 3].map(|cell| Worker::start(&cluster, CellId(cell), 5 + usize::from(cell)));
    let saved = cli.json("snapshot save early");
    let cells = saved["snapshots"].as_array().expect("snapshots").iter().map(|it| it["cell"].as_u64());
    assert_eq!(cells.collect::<Vec<_>>(), [0, 1, 2, 3].map(Some));
    cli.prints("snapshot verify early", "ok: 4 snapshots, ");

    // Later backups: cell 1 from the running node, and cell 2 from the stopped node's directory.
    old[2].work(&mut connect(&cluster, CellId(2)), 3);
    cli.ok("snapshot save --cell 1 other");
    cluster.kill(0);
    cli.ok("snapshot save --data data-1 --cell 2 late");

    configure(&cluster, 0, "cluster.shards = 1");
    for files in ["early late", "late early"] {
        cluster.wipe();
        let report = restore(&cli, 0, &format!("{files} --epoch 1"));
        for (cell, old) in old.iter().enumerate() {
            assert_eq!(report["cells"][cell]["discarded_holds"], old.holds.len(), "cell {cell}: {report}");
        }
    }

    cluster.wipe();
    for (arguments, reason) in [
        ("late other", "no backup contains cells 0,3"),
        ("late other --empty-cells 0-3", "pass --empty-cells 0,3"),
        ("early --empty-cells 0", "remove --empty-cells"),
    ] {
        cli.fails(&format!("restore --grace 1m --config node-1.toml --epoch 1 {arguments}"), 70, reason);
    }
    configure(&cluster, 0, "cluster.shards = 3");
    let report = restore(&cli, 0, "late other --empty-cells 0,3 --epoch 1");
    let is_known: Vec<bool> = (0..4).map(|cell| report["cells"][cell]["backup"] == true).collect();
    assert_eq!(is_known, [false, true, true, false], "{report}");
    cluster.start_all();
    old.iter().for_each(|old| assert_restored(&cluster, old));

    cluster.kill(0);
    reformat(&cluster, 0, layout(2, 2));
    cluster.start_all();
    cli.eventually("snapshot save reformatted", 0, "");
    cluster.kill(0);
    let mismatch = "with 2 cells; use backups of a single cluster";
    cli.fails("restore --grace 1m --config node-1.toml --epoch 1 early", 70, mismatch);
}

#[test]
fn mixed_backups_are_ordered_by_epoch_or_refused() {
    let mut cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    let term = |saved: &Value| number(&saved["snapshots"][0]["term"]);
    // A restore derives the term from a hash. Repeat it until a higher epoch has a lower term, so that only
    // the epoch can identify the newer backup.
    let mut older = cli.json("snapshot save epoch-0");
    let newer = (1..20).find(|epoch| {
        cluster.wipe();
        restore(&cli, 0, &format!("epoch-0 --epoch {epoch}"));
        cluster.start_all();
        cluster.leader(CELL);
        let saved = cli.json(&format!("snapshot save epoch-{epoch}"));
        assert_ne!(saved["bootstrap_ids"], older["bootstrap_ids"]);
        let has_lower_term = term(&saved) < term(&older);
        older = saved;
        has_lower_term
    });
    let newer = newer.expect("the terms are not ascending");
    cluster.kill(0);
    reformat(&cluster, 0, SINGLE_CELL);
    cluster.start_all();
    cluster.leader(CELL);
    cli.ok("snapshot save reformatted");
    cluster.wipe();

    let both = format!("epoch-{} epoch-{newer}", newer - 1);
    for (arguments, reason) in [
        (&*format!("{both} --epoch {newer}"), &*format!("not above epoch {newer}")),
        ("epoch-0 reformatted --epoch 20", "different bootstrap ids"),
    ] {
        cli.fails(&format!("restore --grace 0s --config node-1.toml {arguments}"), 70, reason);
        assert!(!cluster.nodes[0].data.exists());
    }
    for files in [both, format!("epoch-{newer} epoch-{}", newer - 1)] {
        assert_eq!(restore(&cli, 0, &format!("{files} --epoch 20"))["cells"][0]["previous_epoch"], newer);
        cluster.wipe();
    }
}

#[test]
fn invalid_restore_is_rejected_without_changes() {
    let mut cluster = Cluster::start(1);
    let cli = Cli::of(&cluster);
    Worker::start(&cluster, CELL, 5);
    cli.ok("snapshot save backup");
    let assert_rejected = |arguments: &str, code, text: &str| {
        let line = format!("restore --grace safe --config node-1.toml {arguments}");
        assert_eq!(cli.fails(&line, code, text).stdout, "");
    };
    assert_rejected("--epoch 1 backup", 70, "serves cell 0 in epoch 0");
    let in_place = "restore --grace safe --config node-1.toml --epoch 1 --ignore-running-nodes backup";
    cli.fails(in_place, 70, "is running with data of epoch 0");
    let missing = "nowhere/x: parent directory does not exist; nothing was saved";
    assert!(!cli.fails("snapshot save nowhere/x", 70, missing).contains("partial"));

    cluster.wipe();
    cli.expect("snapshot save --timeout 500ms other", 69, "");
    assert!(!cli.path("other").exists());
    cli.fails("restore --config node-1.toml --epoch 1 backup", 2, "no lock is granted for 24h 1m");
    cli.fails("restore --config node-1.toml backup", 2, "and your choice of --grace");
    cli.fails("restore --grace safe --config nowhere --epoch 1 backup", 78, "No such file");
    for (arguments, code, text) in [
        ("backup", 2, "nothing was changed: restore needs an epoch"),
        ("--epoch 1 --above-token 1 backup", 2, "cannot be used with"),
        ("--epoch 0 backup", 2, "expected 1 to 30000"),
        ("--epoch 32767 backup", 2, "leaves epochs for later restores"),
        (&format!("--above-token {} backup", u64::MAX), 70, "no higher epoch exists"),
        (&format!("--above-token {} backup", u64::MAX >> 1), 70, "no higher epoch exists"),
        (&format!("--above-token {} backup", 32_766u64 << 48), 70, "leaves too few"),
        ("--epoch 1 node-1.toml", 65, "not a backup file"),
        ("--epoch 1 nowhere", 70, "No such file"),
    ] {
        assert_rejected(arguments, code, text);
    }

    let file = cli.path("backup");
    flip_bit(&file, 100);
    assert_rejected("--epoch 1 backup", 65, "backup header (first 4096 bytes)");
    flip_bit(&file, 100);
    flip_bit(&file, 4_196);
    assert_rejected("--epoch 1 backup", 65, "lockstep: backup (cell 0) is damaged at offset 0");
    assert!(
        !cli.expect("snapshot verify --json backup", 65, r#""file":"backup""#).stdout.contains("snapshot-")
    );
    flip_bit(&file, 4_196);
    assert!(!cluster.nodes[0].data.exists(), "a failed command created the directory");
    restore(&cli, 0, "backup --epoch 1");
}

#[test]
fn save_during_failover_completes_or_leaves_no_file() {
    let mut cluster = Cluster::start(3);
    let cli = Cli::of(&cluster);
    let load = Load::start_light(&cluster.endpoints(), "load");
    load.await_successes(200);
    let mut saved = 0;
    for round in 0..4 {
        let leader = cluster.leader(CELL);
        let file = format!("backup-{round}");
        let saving = cli.spawn(&format!("snapshot save {file}"));
        std::thread::sleep(Duration::from_millis(8 * round));
        cluster.kill(leader);
        let output = finish(saving);
        assert_eq!(output.code == Some(0), cli.path(&file).exists(), "{output:?}");
        if output.code == Some(0) {
            saved += 1;
            cli.ok(&format!("snapshot verify {file}"));
        }
        cluster.start_node(leader);
        cluster.await_caught_up(leader, CELL);
    }
    assert!(saved > 0, "none was saved");
    for entry in cluster.directory.path().read_dir().expect("list directory") {
        let name = entry.expect("an entry").file_name();
        assert!(!name.to_string_lossy().contains("partial"), "{name:?} was left behind");
    }
    load.finish();
}
