//! Fills a node's disk under load, using a small loop-mounted file system.
//!
//! The mount is in a private namespace, so the kernel cleans it up when the processes exit. The test needs
//! root, `unshare`, `nsenter`, `mkfs.ext4` and loop devices, and is skipped otherwise. The WAL's own tests
//! cover the individual steps.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use lockstep_local::latency::latency_limit;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::Request;
use lockstep_wire::{CellId, Nonce, RequestId, Rows, Status};

use crate::cli::{Cli, await_stdout, expect_exit};
use crate::cluster::{Cluster, NodeSpec, config, free_port};
use crate::connection::{Connection, leader};
use crate::process::{Process, SINGLE_CELL};
use crate::support::filler::Filler;
use crate::support::session::{RawSession, holders};
use crate::support::tls::SLOW_ELECTIONS;
use crate::support::worker::Worker;
use crate::support::{PROGRAM, short_ttl_s};
use crate::{WAIT_TIMEOUT, directory, wait_until};

const CELL: CellId = CellId(0);
/// Fits the WAL's initial segments and little more.
const DISK_BYTES: u64 = 16 << 20;
/// Lower bound on the bytes that one `Filler::fill` call writes.
const FILLED_BYTES: u64 = 64 << 10;
/// Interval between the keep-alives of the session that must survive the full disk.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(200);
const HELD: &str = "/ls/space/held";
/// Time allowed to notice a change in free space. The node checks once per second.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// A small file system that stays mounted while `namespace_owner` runs.
struct SmallDisk {
    namespace_owner: Process,
    mount_point: PathBuf,
}

impl SmallDisk {
    /// Creates and mounts the file system, or returns the reason why this host cannot.
    fn mount(directory: &Path) -> Result<SmallDisk, String> {
        let image = directory.join("image");
        let mount_point = directory.join("disk");
        std::fs::create_dir(&mount_point).map_err(|error| error.to_string())?;
        let file = std::fs::File::create(&image).map_err(|error| error.to_string())?;
        file.set_len(DISK_BYTES).map_err(|error| error.to_string())?;
        let output = Command::new("mkfs.ext4").args(["-q", "-O", "^has_journal"]).arg(&image).output();
        let output = output.map_err(|error| format!("mkfs.ext4: {error}"))?;
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).trim().to_owned());
        }
        if let Err(error) = Command::new("unshare").arg("--version").output() {
            return Err(format!("unshare: {error}"));
        }
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", "mount -o loop \"$0\" \"$1\" && echo ready && exec sleep 300"]);
        command.args([&image, &mount_point]);
        let mut namespace_owner = Process::spawn(command);
        let is_ready = wait_until("the disk is mounted or not", WAIT_TIMEOUT, || {
            let is_ready = namespace_owner.stdout().contains("ready");
            (is_ready || !namespace_owner.is_running()).then_some(is_ready)
        });
        if is_ready {
            Ok(SmallDisk { namespace_owner, mount_point })
        } else {
            Err(namespace_owner.stderr().trim().to_owned())
        }
    }

    /// Starts `lockstep` in the mount namespace. `DISK` stands for the mount point.
    fn spawn(&self, line: &str) -> Process {
        let mut command = Command::new("nsenter");
        command.arg(format!("--mount=/proc/{}/ns/mnt", self.namespace_owner.id())).arg(PROGRAM);
        command.args(line.split(' ').map(|word| word.replace("DISK", &self.mount_point.to_string_lossy())));
        Process::spawn(command)
    }

    /// Returns a path to a file on the disk that works outside the namespace.
    fn file(&self, name: &str) -> PathBuf {
        let root = PathBuf::from(format!("/proc/{}/root", self.namespace_owner.id()));
        root.join(self.mount_point.strip_prefix("/").expect("an absolute path")).join(name)
    }

    /// Uses up all free space. The node then frees its reserves, so this must be repeated.
    fn fill(&self) {
        let mut options = std::fs::File::options();
        let file = options.create(true).append(true).open(self.file("fill"));
        let mut file = file.expect("create file");
        let mut chunk_bytes = 1 << 20;
        while chunk_bytes > 0 {
            if file.write_all(&vec![1; chunk_bytes]).is_err() {
                chunk_bytes /= 2;
            }
        }
    }

    fn free(&self) {
        std::fs::remove_file(self.file("fill")).expect("remove file");
    }
}

#[track_caller]
pub(super) fn keep_alive(connection: &mut Connection, session: &RawSession) {
    let response = connection.call(&Request::KeepAlive(Rows::Slice(&[session.id]))).expect("no reply");
    let Reply::KeptAlive(rows) = response.reply() else { panic!("{:?}", response.reply()) };
    assert_eq!(rows.iter().map(|row| row.status).collect::<Vec<_>>(), [Status::Ok], "the session lives");
}

/// Keeps the session alive until a command exits, and returns the command.
fn outlast(mut command: Process, connection: &mut Connection, session: &RawSession) -> Process {
    wait_until("the command ends", WAIT_TIMEOUT, || {
        keep_alive(connection, session);
        command.wait(KEEP_ALIVE_INTERVAL)
    });
    command
}

fn is_low_on_space(connection: &mut Connection) -> bool {
    let response = connection.call(&Request::Status).expect("no reply");
    let Reply::Status(status) = response.reply() else { panic!("{:?}", response.reply()) };
    status.is_low_on_space
}

/// Checks that new work is rejected immediately.
fn assert_rejects_new_work(connection: &mut Connection, session: &mut RawSession) {
    let sent_at = Instant::now();
    let open = Request::OpenSession { client_id: "newcomer", ttl_ms: 5_000, nonce: Nonce([0x78; 16]) };
    for request in [session.acquire("/ls/space/new", 0, b""), open] {
        assert_eq!(connection.call(&request).expect("no reply").reply().status(), Status::NoSpace);
    }
    let elapsed = sent_at.elapsed();
    assert!(elapsed < latency_limit(Duration::from_secs(1)), "rejection took {elapsed:?}");
}

#[test]
fn full_disk_rejects_new_work_keeps_holds_and_recovers() {
    let directory = directory();
    let path = directory.path().canonicalize().expect("the path exists");
    let disk = match SmallDisk::mount(&path) {
        Ok(disk) => disk,
        Err(reason) => return lockstep_local::skip(format!("cannot mount a small disk ({reason})")),
    };
    let data = disk.mount_point.join("data");
    let spec = NodeSpec { id: 1, data, config: path.join("config"), client: free_port(), peer: free_port() };
    let cli = Cli::new(&path).at(&[spec.client]);
    cli.write(
        "config",
        &config(&spec, std::slice::from_ref(&spec), "cluster.cells = 1\ncluster.segment_mib = 1"),
    );
    let serve = || disk.spawn("serve --config DISK/../config");
    let connect = || leader(&[spec.client], CELL, WAIT_TIMEOUT);
    let mut node = serve();
    cli.ok("init --ignore-peers");
    let mut connection = connect();
    let mut worker = Worker::new(CELL, "/ls/space/worker");
    worker.work(&mut connection, 10);
    let ttl_ms = short_ttl_s(2) * 1_000;
    let mut holder = RawSession::open(&mut connection, "holder", ttl_ms);
    let token = holder.lock(&mut connection, HELD, b"");

    // The WAL alone never fills a small disk, because snapshots are taken as often as needed.
    let mut filler = Filler::new(connect(), CELL).expect("the cell grants");
    for _ in 0..2 * DISK_BYTES / FILLED_BYTES {
        filler.fill().expect("the disk has space");
        keep_alive(&mut connection, &holder);
    }

    let error = wait_until("the reserves are used up", WAIT_TIMEOUT, || {
        disk.fill();
        keep_alive(&mut connection, &holder);
        filler.fill().err()
    });
    assert_eq!(error.to_string(), "NO_SPACE");
    assert_eq!(worker.step(&mut connection).expect_err("the disk is full").to_string(), "NO_SPACE");
    assert!(is_low_on_space(&mut connection));

    // Keep-alives and reads keep working for longer than the TTL.
    for _ in 0..6 {
        assert_rejects_new_work(&mut connection, &mut holder);
        keep_alive(&mut connection, &holder);
        assert_eq!(holders(&mut connection, HELD), [(holder.id, token)]);
        std::thread::sleep(Duration::from_millis(u64::from(ttl_ms / 4)));
    }
    let lock = "lock /ls/space/new -- true";
    expect_exit(outlast(cli.spawn(lock), &mut connection, &holder), 74, "the cluster's disks are full");
    expect_exit(outlast(cli.spawn("status"), &mut connection, &holder), 0, "  disk full");

    // The node can restart on a full disk, and an existing hold can be released.
    node.kill();
    let mut node = serve();
    let mut connection = connect();
    holder.attach(&mut connection);
    let release =
        Request::Release { mutation: holder.mutation(), acquire_id: RequestId(1), name: HELD, token };
    assert_eq!(connection.call(&release).expect("no reply").reply(), Reply::Done);
    wait_until("the restarted node detects the full disk", latency_limit(DETECTION_TIMEOUT), || {
        is_low_on_space(&mut connection).then_some(())
    });
    expect_exit(outlast(cli.spawn(lock), &mut connection, &holder), 74, "");

    disk.free();
    let acquire = holder.acquire(HELD, 0, b"");
    wait_until("the cell grants again", latency_limit(DETECTION_TIMEOUT), || {
        matches!(connection.call(&acquire).expect("no reply").reply(), Reply::Granted(_)).then_some(())
    });
    worker.verify(&mut connection);
    worker.work(&mut connection, 100);
    assert!(!is_low_on_space(&mut connection));
    assert!(node.is_running(), "{}", node.stderr());
}

#[test]
fn sparse_copy_regains_its_reserve() {
    let mut cluster = Cluster::format(1, SINGLE_CELL, "");
    let disk = match SmallDisk::mount(&cluster.directory.path().canonicalize().expect("the path exists")) {
        Ok(disk) => disk,
        Err(reason) => return lockstep_local::skip(format!("cannot mount a small disk ({reason})")),
    };
    let cli = Cli::of(&cluster);
    cluster.start_all();
    let endpoints = cluster.endpoints();
    let connect = || leader(&endpoints, CELL, WAIT_TIMEOUT);
    let mut connection = connect();
    let mut holder = RawSession::open(&mut connection, "holder", 60_000);
    let token = holder.lock(&mut connection, HELD, b"");
    cluster.kill(0);
    cli.write("node-1.toml", &cli.read("node-1.toml").replace("data-1", "disk/data"));
    for is_full_at_start in [false, true] {
        let mut copy = cli.command("cp");
        assert!(
            copy.args(["-a", "--sparse=always", "data-1"]).arg(disk.file("data")).status().unwrap().success()
        );
        if is_full_at_start {
            disk.fill();
        }
        let mut node = disk.spawn("serve --config DISK/../node-1.toml");
        if is_full_at_start {
            crate::cli::await_stderr(&node, "no disk space for the next WAL segment");
            wait_until("the node reports a full disk", WAIT_TIMEOUT, || {
                cli.run("health").contains("node 1 is out of disk space").then_some(())
            });
            disk.free();
        }
        cli.eventually("health", 0, "healthy");
        disk.fill();
        // Each write takes a block of the segment.
        for _ in 0..10 {
            cli.ok("lock /ls/space/new -- true");
        }
        assert_eq!(holders(&mut connect(), HELD), [(holder.id, token)]);
        assert!(node.is_running(), "{}", node.stderr());
        node.kill();
        disk.free();
        std::fs::remove_dir_all(disk.file("data")).expect("the copy is removed");
    }
}

#[test]
fn voter_is_not_removed_if_the_quorum_would_need_a_full_disk() {
    let mut cluster = Cluster::format(3, SINGLE_CELL, SLOW_ELECTIONS);
    let disk = match SmallDisk::mount(&cluster.directory.path().canonicalize().expect("the path exists")) {
        Ok(disk) => disk,
        Err(reason) => return lockstep_local::skip(format!("cannot mount a small disk ({reason})")),
    };
    let cli = Cli::of(&cluster);
    assert!(cli.command("cp").args(["-a", "data-2"]).arg(disk.file("data")).status().unwrap().success());
    cli.write("node-2.toml", &cli.read("node-2.toml").replace("data-2", "disk/data"));
    cluster.processes[1] = Some(disk.spawn("serve --config DISK/../node-2.toml"));
    cluster.start_all();
    cli.eventually("health", 0, "healthy");
    disk.fill();
    // The WAL has not needed a new segment yet.
    cli.eventually("health", 1, "node 2 is out of disk space");
    cli.fails("members remove 3", 70, "node 2 is out of disk space");
    // A rerun whose targets already vote has nothing to refuse.
    let targets = cluster.nodes.iter().map(|node| node.client.to_string()).collect::<Vec<_>>().join(",");
    cli.ok(&format!("cells move 0 --to {targets}"));
    cli.ok("members promote 2");
    wait_until("the disk of node 2 is full", 3 * WAIT_TIMEOUT, || {
        let mut second = Connection::open_with(cluster.nodes[1].client, CELL, None).expect("node 2 runs");
        let mut filler = Filler::new(leader(&cluster.endpoints(), CELL, WAIT_TIMEOUT), CELL).ok()?;
        for _ in 0..DISK_BYTES / FILLED_BYTES {
            disk.fill();
            if is_low_on_space(&mut second) {
                return Some(());
            }
            filler.fill().ok()?;
        }
        None
    });
    cli.fails("members remove 3", 70, "node 2 is out of disk space");
    cli.fails("members wait --timeout 3s", 70, "node 2 is out of disk space");
    cli.prints("members remove 2", "permanently removed");
    cli.eventually("lock /ls/space/new -- true", 0, "");
}

#[test]
fn learner_with_a_full_disk_is_not_promoted() {
    let mut cluster = Cluster::format(1, SINGLE_CELL, SLOW_ELECTIONS);
    let disk = match SmallDisk::mount(&cluster.directory.path().canonicalize().expect("the path exists")) {
        Ok(disk) => disk,
        Err(reason) => return lockstep_local::skip(format!("cannot mount a small disk ({reason})")),
    };
    let cli = Cli::of(&cluster);
    cluster.start_all();
    let learner = cluster.add_node(SLOW_ELECTIONS);
    let address = cluster.nodes[learner].client;
    cli.eventually(&format!("members add {address}"), 0, "added as a learner");
    cluster.kill(learner);
    assert!(cli.command("cp").args(["-a", "data-2"]).arg(disk.file("data")).status().unwrap().success());
    cli.write("node-2.toml", &cli.read("node-2.toml").replace("data-2", "disk/data"));
    cluster.processes[learner] = Some(disk.spawn("serve --config DISK/../node-2.toml"));
    cluster.await_caught_up(learner, CELL);
    wait_until("the learner reports a full disk", WAIT_TIMEOUT, || {
        disk.fill();
        cli.run("status").contains("disk full").then_some(())
    });

    let replace = format!("members replace 1 {address}");
    let move_cell = format!("cells move 0 --to {address}");
    for line in ["members promote 2", &replace, &move_cell, &format!("{move_cell} --dry-run")] {
        cli.fails(line, 70, "node 2 is out of disk space");
    }
    assert_eq!(cli.voters(0), [1]);
    disk.free();
    cli.eventually(&replace, 0, "node 2 replaced node 1");
}

#[test]
fn segments_are_sized_to_fit_a_small_volume() {
    let directory = directory();
    let disk = match SmallDisk::mount(&directory.path().canonicalize().expect("the path exists")) {
        Ok(disk) => disk,
        Err(reason) => return lockstep_local::skip(format!("cannot mount a small disk ({reason})")),
    };
    let spec = NodeSpec::new(&disk.mount_point, 1, free_port(), free_port());
    let cli = Cli::new(directory.path()).at(&[spec.client]);
    for (settings, expected) in [
        ("cluster.shards = 1\ncluster.segment_mib = 64", "at least 192 MiB required"),
        ("", "using 1 MiB WAL segments"),
    ] {
        cli.write("config", &config(&spec, std::slice::from_ref(&spec), settings));
        let node = disk.spawn("serve --config DISK/../config");
        let _init = cli.spawn("init --ignore-peers");
        crate::cli::await_stderr(&node, expected);
    }
    expect_exit(
        disk.spawn("dev --data DISK/dev --listen 127.0.0.1:0 --replicas 7"),
        70,
        "at least 21 MiB required",
    );
    await_stdout(&disk.spawn("dev --data DISK/dev --listen 127.0.0.1:0 --replicas 1"), "endpoints");
}
