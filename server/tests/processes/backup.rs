//! Saving backups from a running cell or a surviving data directory, and restoring them.
//!
//! The timing of the post-restore grace period is tested in the core.

use std::fmt::Display;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use lockstep_wal::disk::FileName;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::{Acquire, Mutation, Request};
use lockstep_wire::{CellId, FencingToken, Nonce, RequestId, Rows, SessionId, Status, namespace_in_cell};
use rustix::process::Signal;
use serde_json::Value;

use crate::cluster::{Cluster, SEGMENT_MIB};
use crate::connection::{Connection, leader};
use crate::corruption::{contents, flip_bit};
use crate::load::Load;
use crate::log::recycle_wal;
use crate::process::{Process, format, layout, run};
use crate::worker::Worker;
use crate::{WAIT_TIMEOUT, wait_until};

const CELL: CellId = CellId(0);
const DAMAGED: Option<i32> = Some(65);
const NO_CLUSTER: Option<i32> = Some(69);
const FAILED: Option<i32> = Some(70);

/// Runs `lockstep` and returns its exit code, stdout and stderr.
#[track_caller]
fn run_cli(arguments: &[&dyn Display]) -> (Option<i32>, String, String) {
    let (status, stdout, stderr) = run(arguments.iter().map(ToString::to_string));
    (status.code(), stdout, stderr)
}

#[track_caller]
fn json(arguments: &[&dyn Display]) -> Value {
    let (code, stdout, stderr) = run_cli(arguments);
    assert_eq!(code, Some(0), "{stderr}");
    serde_json::from_str(&stdout).expect("JSON")
}

fn number(json: &Value) -> u64 {
    json.as_str().and_then(|text| text.parse().ok()).unwrap_or_else(|| panic!("{json} is not a number"))
}

fn endpoints(cluster: &Cluster) -> String {
    let all: Vec<String> = cluster.endpoints().iter().map(ToString::to_string).collect();
    all.join(",")
}

/// A worker with a session and some holds.
fn worker(cluster: &Cluster, grants: usize) -> Worker {
    worker_of(cluster, CELL, grants)
}

fn worker_of(cluster: &Cluster, cell: CellId, grants: usize) -> Worker {
    let mut connection = leader(&cluster.endpoints(), cell, WAIT_TIMEOUT);
    let mut worker = Worker::new(cell, &name_in(cluster, cell, "worker"));
    worker.open_or_attach(&mut connection).expect("a session");
    for _ in 0..grants {
        worker.step(&mut connection).expect("the cell grants");
    }
    worker
}

/// Returns a lock name that routes to `cell`.
fn name_in(cluster: &Cluster, cell: CellId, name: &str) -> String {
    format!("/ls/{}/{name}", namespace_in_cell("backup", cell, cluster.layout.cells))
}

/// Configures nodes without data directories, for a restore of `old`.
fn replacement_for(old: &Cluster) -> Cluster {
    let mut new = Cluster::format(old.nodes.len().try_into().unwrap(), old.layout, "");
    new.wipe();
    new.id.clone_from(&old.id);
    new
}

/// Restores a node and returns the command's JSON output.
#[track_caller]
fn restore(cluster: &Cluster, at: usize, file: &Path, extra_args: &[&dyn Display]) -> Value {
    restore_all(cluster, at, &[file], extra_args)
}

#[track_caller]
fn restore_all(cluster: &Cluster, at: usize, files: &[&Path], extra_args: &[&dyn Display]) -> Value {
    let config = cluster.nodes[at].config.display();
    let files: Vec<_> = files.iter().map(|file| file.display()).collect();
    let mut arguments: Vec<&dyn Display> =
        vec![&"restore", &"--grace=1m", &"--segment-mib=1", &"--json", &"--config", &config];
    arguments.extend(files.iter().map(|file| file as &dyn Display));
    arguments.extend(extra_args);
    json(&arguments)
}

fn reformat(cluster: &Cluster, at: usize) {
    let spec = &cluster.nodes[at];
    std::fs::remove_dir_all(&spec.data).expect("remove directory");
    format(&spec.data, spec.id, Some(&cluster.id), cluster.layout, SEGMENT_MIB);
}

/// Asserts that the cell was restored: the old session has expired, the grace period blocks grants, and
/// future tokens exceed `before`.
#[track_caller]
fn assert_restored_above(cluster: &Cluster, worker: &Worker, before: FencingToken) {
    let mut connection = leader(&cluster.endpoints(), worker.cell, WAIT_TIMEOUT);
    let old = worker.session.expect("the worker had a session");
    let response = connection.call(&Request::GetSession { session: old }).expect("no reply from the leader");
    assert_eq!(response.reply().status(), Status::SessionExpired);
    let response = connection.call(&Request::GetLock { name: &worker.holds[0].name }).expect("no reply");
    let Reply::Lock(lock) = response.reply() else { panic!("{:?}", response.reply()) };
    assert!(!lock.exists && lock.fence_floor > before, "{lock:?}, before: {before}");

    let open = Request::OpenSession { client_id: "after", ttl_ms: 10_000, nonce: Nonce([3; 16]) };
    let response = connection.call(&open).expect("no reply from the leader");
    let Reply::Opened { session, .. } = response.reply() else { panic!("{:?}", response.reply()) };
    assert!(session.0 > before.0, "session {session}, token {before}");
    let name = name_in(cluster, worker.cell, "after");
    let response = connection.call(&acquire(session, 1, 0, &name)).expect("no reply from the leader");
    assert_eq!(response.reply(), Reply::TimedOut, "a try-lock must fail during the grace period");
    connection.send(&acquire(session, 2, 60_000, &name)).expect("send failed");
    assert_eq!(connection.receive().expect("no reply").reply(), Reply::Queued { position: 1 });
    connection.stream.set_read_timeout(Some(Duration::from_millis(1_500))).expect("a time can be set");
    let granted = connection.receive();
    assert!(granted.is_err(), "granted during the grace period: {granted:?}");
}

fn acquire(session: SessionId, id: u64, wait_ms: u32, name: &str) -> Request<'_> {
    Request::Acquire(Acquire {
        wait_ms,
        ..Acquire::exclusive(Mutation { session, request_id: RequestId(id), seen: Rows::Slice(&[]) }, name)
    })
}

/// Creates enough state to catch a snapshot in progress: 40 sessions with 60 holds each, and a 1 KiB value
/// per hold.
fn fill(cluster: &Cluster) {
    let mut connection = leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT);
    for number in 0..40_u8 {
        let open =
            Request::OpenSession { client_id: "filler", ttl_ms: 60_000, nonce: Nonce([100 + number; 16]) };
        let response = connection.call(&open).expect("no reply from the leader");
        let Reply::Opened { session, .. } = response.reply() else { panic!("{:?}", response.reply()) };
        for id in 1..=60 {
            let name = format!("/ls/filler/{number}/{id}");
            let Request::Acquire(acquire) = acquire(session, id, 0, &name) else {
                unreachable!("expected an acquire")
            };
            let acquire = Acquire { value: &[7; 1024], ..acquire };
            connection.send(&Request::Acquire(acquire)).expect("send failed");
        }
        for _ in 1..=60 {
            let response = connection.receive().expect("no reply");
            assert!(matches!(response.reply(), Reply::Granted(_)), "{:?}", response.reply());
        }
    }
}

#[test]
fn save_continues_on_new_leader_after_freeze() {
    let mut cluster = Cluster::start(3);
    fill(&cluster);
    let leader_index = cluster.leader(CELL);
    let spec = &cluster.nodes[leader_index];
    let staging = spec.data.join(FileName::SnapshotStaging { cell: CELL }.to_string());
    let file = cluster.directory.path().join("cell-0.backup").display().to_string();
    let command = ["snapshot", "save", &file, "--endpoints", &spec.client.to_string()].map(str::to_owned);
    let saving = thread::spawn(move || run(&command));
    wait_until("the leader takes a snapshot", WAIT_TIMEOUT, || staging.exists().then_some(()));
    cluster.process(leader_index).freeze();
    assert!(!saving.is_finished(), "the snapshot was too quick");
    let (status, stdout, stderr) = saving.join().expect("the save thread panicked");
    assert_eq!(status.code(), Some(0), "{stdout}{stderr}");
    let report = json(&[&"snapshot", &"inspect", &"--json", &file]);
    assert!(report["snapshots"][0]["holds"].as_u64() >= Some(2_400), "{report}");
    cluster.process(leader_index).signal(Signal::CONT);
    cluster.assert_converged(CELL);
}

#[test]
fn backup_under_load_restores_above_every_token() {
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster.endpoints(), "load");
    recycle_wal(&cluster, cluster.leader(CELL));
    // The worker sends no keep-alives, so open its session after the recycling, which can take a minute.
    let mut old = worker(&cluster, 10);
    let leader_index = cluster.leader(CELL);
    let committed = cluster.node_status(leader_index, CELL).expect("no reply from the leader").committed;
    let file = cluster.directory.path().join("cell-0.backup");
    let (path, from) = (file.display(), endpoints(&cluster));
    let start = Instant::now();
    let saved = json(&[&"snapshot", &"save", &"--json", &"--endpoints", &from, &path]);
    println!("saved in {:.2?}: {saved}", start.elapsed());
    let saved = &saved["snapshots"][0];
    assert!(number(&saved["index"]) >= committed, "{saved} is missing committed entries");
    assert_eq!((&saved["cell"], &saved["epoch"]), (&0.into(), &0.into()));
    assert!(saved["sessions"].as_u64() >= Some(9) && saved["holds"].as_u64() >= Some(8), "{saved}");

    // The file is valid, matches the report, and is only overwritten with `--force`.
    let shown = json(&[&"snapshot", &"inspect", &"--json", &path]);
    for field in ["cell", "index", "term", "bytes", "chunks", "epoch", "digest", "sessions", "locks", "holds"]
    {
        assert_eq!(shown["snapshots"][0][field], saved[field], "{field}");
    }
    assert_eq!(
        run_cli(&[&"snapshot", &"verify", &path]).1,
        format!("ok: 1 snapshot, {} bytes\n", number(&saved["bytes"]))
    );
    let (code, _, stderr) = run_cli(&[&"snapshot", &"save", &"--endpoints", &from, &path]);
    assert!(code == FAILED && stderr.contains("already exists"), "{stderr}");
    let again = json(&[&"snapshot", &"save", &"--json", &"--force", &"--endpoints", &from, &path]);
    let again = &again["snapshots"][0];
    let link = format!("{path}.link");
    std::os::unix::fs::symlink("/dev/zero", &link).expect("create link");
    let (code, _, stderr) = run_cli(&[&"snapshot", &"save", &"--force", &"--endpoints", &from, &link]);
    assert!(code == FAILED && stderr.contains("not a regular file"), "{stderr}");
    assert!(number(&again["index"]) > number(&saved["index"]));

    // These grants are not in the backup.
    let mut connection = leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT);
    old.open_or_attach(&mut connection).expect("attach session");
    for _ in 0..10 {
        old.step(&mut connection).expect("the cell grants");
    }
    assert!(old.token_max.0 > number(&again["index"]));
    load.finish();
    for at in 0..3 {
        cluster.kill(at);
    }

    let mut new = replacement_for(&cluster);
    for at in 0..3 {
        let report = restore(&new, at, &file, &[&"--above-token", &old.token_max]);
        let cell = &report["cells"][0];
        assert_eq!((&report["epoch"], &cell["previous_epoch"]), (&1.into(), &0.into()));
        assert_eq!((&cell["index"], &cell["discarded_sessions"]), (&again["index"], &again["sessions"]));
        assert_eq!(number(&cell["first_token"]), (1 << 48) + number(&again["index"]) + 1);
        assert_eq!(report["already_restored"], false);
        // Restoring is idempotent.
        let before = contents(&new.nodes[at].data);
        assert_eq!(restore(&new, at, &file, &[&"--epoch", &1])["already_restored"], true);
        assert!(contents(&new.nodes[at].data) == before);
    }
    new.start_all();
    new.leader(CELL);
    assert_restored_above(&new, &old, old.token_max);
    new.assert_converged(CELL);
    // The restored state survives a restart.
    for at in 0..3 {
        new.kill(at);
    }
    new.start_all();
    assert_restored_above(&new, &old, old.token_max);
}

/// Two of three machines are permanently lost.
#[test]
fn restore_from_surviving_node_stays_above_acknowledged_tokens() {
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster.endpoints(), "load");
    recycle_wal(&cluster, cluster.leader(CELL));
    let old = worker(&cluster, 40);
    load.finish();
    let leader_index = cluster.leader(CELL);
    let survivor = (leader_index + 1) % 3;
    let data = cluster.nodes[survivor].data.clone();
    let file = cluster.directory.path().join("left.backup");
    let (path, from) = (file.display(), data.display());
    let (code, _, stderr) = run_cli(&[&"snapshot", &"save", &"--data", &from, &path]);
    assert!(code == FAILED && stderr.contains("in use by another process"), "{stderr}");
    let durable = wait_until("the survivor is up to date", WAIT_TIMEOUT, || {
        let committed = cluster.node_status(leader_index, CELL)?.committed;
        cluster.node_status(survivor, CELL).filter(|node_status| node_status.applied >= committed)
    });
    for at in 0..3 {
        cluster.kill(at);
        if at != survivor {
            std::fs::remove_dir_all(&cluster.nodes[at].data).expect("remove directory");
        }
    }

    let before = contents(&data);
    let inside = data.join("left.backup");
    let (code, _, stderr) = run_cli(&[&"snapshot", &"save", &"--data", &from, &inside.display()]);
    assert!(code == FAILED && stderr.contains("cannot save a backup inside the data directory"), "{stderr}");
    let saved = json(&[&"snapshot", &"save", &"--json", &"--data", &from, &path]);
    let saved = &saved["snapshots"][0];
    assert!(number(&saved["index"]) >= durable.applied, "{saved}, applied before: {durable:?}");
    assert_eq!(saved["holds"], old.holds.len());
    assert!(contents(&data) == before, "the directory was changed");
    let (code, _, stderr) =
        run_cli(&[&"snapshot", &"save", &"--data", &from, &"--cell", &5, &path, &"--force"]);
    assert!(code == FAILED && stderr.contains("no data for cell 5"), "{stderr}");
    let config = cluster.nodes[survivor].config.display();
    let (code, _, stderr) =
        run_cli(&[&"restore", &"--grace=1m", &"--config", &config, &"--epoch", &1, &path]);
    assert!(code == FAILED && stderr.contains("already contains cluster data"), "{stderr}");
    assert!(contents(&data) == before, "the directory was changed");

    let mut new = replacement_for(&cluster);
    for at in 0..3 {
        restore(&new, at, &file, &[&"--above-token", &old.token_max]);
    }
    new.start_all();
    new.leader(CELL);
    assert_restored_above(&new, &old, old.token_max);
}

#[test]
fn inconsistently_restored_members_do_not_bootstrap() {
    let mut cluster = Cluster::start(3);
    let old = worker(&cluster, 5);
    let file = cluster.directory.path().join("cell-0.backup");
    json(&[&"snapshot", &"save", &"--json", &"--endpoints", &endpoints(&cluster), &file.display()]);
    for at in 0..3 {
        cluster.kill(at);
    }
    let mut new = replacement_for(&cluster);
    restore(&new, 0, &file, &[&"--epoch", &3]);
    restore(&new, 1, &file, &[&"--epoch", &3]);
    restore(&new, 2, &file, &[&"--epoch", &4]);
    for is_restored in [true, false] {
        new.start_all();
        wait_until("the odd one is named", WAIT_TIMEOUT, || {
            let stderr = new.process(0).stderr();
            stderr.contains("node 3 has a different initial state").then_some(())
        });
        let deadline = Instant::now() + Duration::from_secs(2);
        while Instant::now() < deadline {
            assert_eq!(new.leader_among(&[0, 1, 2], CELL), None, "the odd one was restored: {is_restored}");
            std::thread::sleep(Duration::from_millis(50));
        }
        for at in 0..3 {
            new.kill(at);
        }
        reformat(&new, 2);
    }
    restore(&new, 2, &file, &[&"--epoch", &3]);
    new.start_all();
    new.leader(CELL);
    assert_restored_above(&new, &old, FencingToken(3 << 48));
}

/// Uses two shards, and cells that appear in zero, one or two backups.
#[test]
fn each_cell_is_restored_from_its_newest_backup() {
    let mut cluster = Cluster::format(1, layout(4, 2), "");
    cluster.start_all();
    let mut old: Vec<Worker> =
        (0..4).map(|cell| worker_of(&cluster, CellId(cell), 5 + usize::from(cell))).collect();
    let file = |name: &str| cluster.directory.path().join(name);
    let (early, late, other) = (file("early"), file("late"), file("other"));
    let from = endpoints(&cluster);
    let saved = json(&[&"snapshot", &"save", &"--json", &"--endpoints", &from, &early.display()]);
    let cells: Vec<&Value> = saved["snapshots"].as_array().expect("snapshots").iter().collect();
    assert_eq!(cells.iter().map(|it| it["cell"].as_u64()).collect::<Vec<_>>(), [0, 1, 2, 3].map(Some));
    let verified = run_cli(&[&"snapshot", &"verify", &early.display()]).1;
    assert!(verified.starts_with("ok: 4 snapshots, "), "{verified}");

    // Later backups: cell 1 from the running node, and cell 2 from the stopped node's directory.
    let mut connection = leader(&cluster.endpoints(), CellId(2), WAIT_TIMEOUT);
    old[2].open_or_attach(&mut connection).expect("attach session");
    for _ in 0..3 {
        old[2].step(&mut connection).expect("the cell grants");
    }
    json(&[&"snapshot", &"save", &"--json", &"--endpoints", &from, &"--cell", &1, &other.display()]);
    cluster.kill(0);
    let data = cluster.nodes[0].data.display();
    json(&[&"snapshot", &"save", &"--json", &"--data", &data, &"--cell", &2, &late.display()]);

    // The order of the files does not matter.
    for files in [[&*early, &*late], [&*late, &*early]] {
        let new = replacement_for(&cluster);
        let report = restore_all(&new, 0, &files, &[&"--epoch", &1]);
        for (cell, old) in old.iter().enumerate() {
            assert_eq!(report["cells"][cell]["discarded_holds"], old.holds.len(), "cell {cell}: {report}");
        }
    }

    let mut new = replacement_for(&cluster);
    let report = restore_all(&new, 0, &[&*late, &*other], &[&"--epoch", &1]);
    let is_known: Vec<bool> = (0..4).map(|cell| report["cells"][cell]["backup"] == true).collect();
    assert_eq!(is_known, [false, true, true, false], "{report}");
    new.start_all();
    for old in &old {
        assert_restored_above(&new, old, old.token_max);
    }

    let smaller = Cluster::format(1, layout(2, 2), "");
    let (config, path) = (smaller.nodes[0].config.display(), early.display());
    let (code, _, stderr) =
        run_cli(&[&"restore", &"--grace=1m", &"--config", &config, &"--epoch", &1, &path]);
    assert!(code == FAILED && stderr.contains("with --cells 2 --shards 2, which does not match"), "{stderr}");
}

#[test]
fn no_cell_bootstraps_if_the_members_restored_one_cell_differently() {
    let mut cluster = Cluster::format(2, layout(2, 1), "");
    cluster.start_all();
    let [all, later] = ["all", "later"].map(|name| cluster.directory.path().join(name));
    let from = endpoints(&cluster);
    worker_of(&cluster, CellId(0), 1);
    cluster.leader(CellId(1));
    json(&[&"snapshot", &"save", &"--json", &"--endpoints", &from, &all.display()]);
    worker_of(&cluster, CellId(1), 3);
    json(&[&"snapshot", &"save", &"--json", &"--endpoints", &from, &"--cell", &1, &later.display()]);
    cluster.wipe();
    restore_all(&cluster, 0, &[&all], &[&"--epoch", &1]);
    restore_all(&cluster, 1, &[&all, &later], &[&"--epoch", &1]);
    cluster.start_all();
    wait_until("cell 0 reports the difference in cell 1", WAIT_TIMEOUT, || {
        let message = "cell 0 is not bootstrapped: node 2 has a different initial state";
        cluster.process(0).stderr().contains(message).then_some(())
    });
    assert_eq!(cluster.leader_among(&[0, 1], CELL), None);
}

#[test]
fn mixed_backups_are_ordered_by_epoch_or_refused() {
    let mut cluster = Cluster::start(1);
    let [first, long, restored, reformatted] =
        ["first", "long", "restored", "reformatted"].map(|name| cluster.directory.path().join(name));
    let save = |cluster: &Cluster, file: &Path| {
        json(&[&"snapshot", &"save", &"--json", &"--endpoints", &endpoints(cluster), &file.display()])
    };
    save(&cluster, &first);
    worker(&cluster, 5);
    let old_ids = save(&cluster, &long)["bootstrap_ids"].clone();
    cluster.wipe();
    restore(&cluster, 0, &first, &[&"--epoch", &5]);
    cluster.start_all();
    cluster.leader(CELL);
    assert_ne!(save(&cluster, &restored)["bootstrap_ids"], old_ids);
    cluster.kill(0);
    reformat(&cluster, 0);
    cluster.start_all();
    cluster.leader(CELL);
    save(&cluster, &reformatted);
    cluster.wipe();

    let config = cluster.nodes[0].config.display();
    for (other, epoch, reason) in
        [(&restored, 5, "not above epoch 5"), (&reformatted, 9, "different bootstrap ids")]
    {
        let (long, other) = (long.display(), other.display());
        let (code, _, stderr) =
            run_cli(&[&"restore", &"--grace=0s", &"--config", &config, &"--epoch", &epoch, &long, &other]);
        assert!(code == FAILED && stderr.contains(reason) && !cluster.nodes[0].data.exists(), "{stderr}");
    }
    let report = restore_all(&cluster, 0, &[&restored, &long], &[&"--epoch", &6]);
    assert_eq!(report["cells"][0]["previous_epoch"], 5);
}

#[test]
fn invalid_restore_is_rejected_without_changes() {
    let mut cluster = Cluster::start(1);
    worker(&cluster, 5);
    let file = cluster.directory.path().join("cell-0.backup");
    let path = file.display();
    json(&[&"snapshot", &"save", &"--json", &"--endpoints", &endpoints(&cluster), &path]);
    let new = replacement_for(&cluster);
    let config = new.nodes[0].config.display();
    let assert_rejected = |arguments: &[&dyn Display], code: Option<i32>, expected: &str| {
        let all: Vec<&dyn Display> =
            [&"restore" as &dyn Display, &"--grace=safe"].iter().chain(arguments).copied().collect();
        let (found, stdout, stderr) = run_cli(&all);
        assert_eq!((found, stdout.as_str()), (code, ""), "{stderr}");
        assert!(stderr.contains(expected), "{stderr}");
    };
    assert_rejected(&[&"--config", &config, &path], Some(2), "nothing was changed: restore needs an epoch");
    let (code, _, stderr) = run_cli(&[&"restore", &"--config", &config, &"--epoch", &1, &path]);
    assert!(code == Some(2) && stderr.contains("no lock is granted for 1day 1m"), "{stderr}");
    let (_, _, proposed) = run_cli(&[&"restore", &"--config", &config, &path]);
    let command = format!("lockstep restore --config {config} --epoch ");
    assert!(proposed.lines().any(|line| line.trim().starts_with(&command)), "{proposed}");
    assert_rejected(
        &[&"--config", &config, &"--epoch", &1, &"--above-token", &1, &path],
        Some(2),
        "cannot be used with",
    );
    assert_rejected(&[&"--config", &config, &"--epoch", &0, &path], Some(2), "0 is not in 1..32768");
    assert_rejected(
        &[&"--config", &config, &"--above-token", &u64::MAX, &path],
        FAILED,
        "no higher epoch exists",
    );
    assert_rejected(
        &[&"--config", &config, &"--above-token", &(u64::MAX >> 1), &path],
        FAILED,
        "no higher epoch exists",
    );
    let used = cluster.nodes[0].config.display();
    assert_rejected(&[&"--config", &used, &"--epoch", &1, &path], FAILED, "in use by another process");
    let nowhere = new.directory.path().join("nowhere");
    assert_rejected(&[&"--config", &nowhere.display(), &"--epoch", &1, &path], Some(78), "No such file");
    let joining = new.directory.path().join("joining");
    std::fs::write(&joining, crate::cluster::config(&new.nodes[0], &new.nodes, "join = true")).unwrap();
    assert_rejected(&[&"--config", &joining.display(), &"--epoch", &1, &path], FAILED, "remove `join`");
    assert_rejected(&[&"--config", &config, &"--epoch", &1, &config], DAMAGED, "not a backup file");
    assert_rejected(&[&"--config", &config, &"--epoch", &1, &nowhere.display()], FAILED, "No such file");
    flip_bit(&file, 100);
    assert_rejected(
        &[&"--config", &config, &"--epoch", &1, &path],
        DAMAGED,
        "backup header (first 4096 bytes)",
    );
    flip_bit(&file, 100);
    flip_bit(&file, 4_196);
    let damaged = format!("lockstep: {path} (cell 0) is damaged at offset 0");
    assert_rejected(&[&"--config", &config, &"--epoch", &1, &path], DAMAGED, &damaged);
    let (code, stdout, _) = run_cli(&[&"snapshot", &"verify", &"--json", &path]);
    assert_eq!(code, DAMAGED);
    assert!(stdout.contains(&format!("\"file\":\"{path}\"")) && !stdout.contains("snapshot-"), "{stdout}");
    flip_bit(&file, 4_196);
    assert!(!new.nodes[0].data.exists(), "a failed command created the directory");

    let nowhere = nowhere.join("x");
    let (code, _, stderr) =
        run_cli(&[&"snapshot", &"save", &"--endpoints", &endpoints(&cluster), &nowhere.display()]);
    let expected = format!("{}: parent directory does not exist; nothing was saved", nowhere.display());
    assert!(code == FAILED && stderr.contains(&expected) && !stderr.contains("partial"), "{stderr}");

    cluster.kill(0);
    let other = cluster.directory.path().join("other.backup");
    let from = endpoints(&cluster);
    let unreachable_args: [&dyn Display; 7] =
        [&"snapshot", &"save", &"--timeout", &"500ms", &"--endpoints", &from, &other.display()];
    let (code, _, stderr) = run_cli(&unreachable_args);
    assert!(code == NO_CLUSTER && !other.exists(), "{stderr}");
    restore(&new, 0, &file, &[&"--epoch", &1]);
}

#[test]
fn save_during_failover_completes_or_leaves_no_file() {
    let mut cluster = Cluster::start(3);
    let load = Load::start(&cluster.endpoints(), "load");
    load.await_successes(200);
    let from = endpoints(&cluster);
    let mut saved = 0;
    for round in 0..4_u64 {
        let leader_index = cluster.leader(CELL);
        let file = cluster.directory.path().join(format!("{round}.backup"));
        let path = file.display().to_string();
        let mut save = Process::start(["snapshot", "save", "--endpoints", &from, &path]);
        std::thread::sleep(Duration::from_millis(8 * round));
        cluster.kill(leader_index);
        let status = save.wait(WAIT_TIMEOUT).expect("the process exits");
        assert_eq!(status.success(), file.exists(), "{}", save.stderr());
        if status.success() {
            saved += 1;
            assert_eq!(run_cli(&[&"snapshot", &"verify", &path]).0, Some(0));
        } else {
            println!("round {round}: {}", save.stderr());
        }
        cluster.start_node(leader_index);
        cluster.await_caught_up(leader_index, CELL);
    }
    println!("{saved} of 4 were saved");
    let left: Vec<_> = std::fs::read_dir(cluster.directory.path())
        .expect("list directory")
        .filter_map(|entry| entry.expect("an entry").file_name().into_string().ok())
        .filter(|name| name.contains("partial"))
        .collect();
    assert_eq!(left, [""; 0], "a partial file was left behind");
    assert!(saved > 0, "none was saved");
    load.finish();
    assert!(Connection::open(cluster.nodes[0].client, CELL).is_ok());
}
