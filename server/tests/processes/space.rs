//! Fills a node's disk under load, using a small loop-mounted file system.
//!
//! The mount is in a private namespace, so the kernel cleans it up when the processes exit. The test needs
//! root, `unshare`, `nsenter`, `mkfs.ext4` and loop devices, and is skipped otherwise. The WAL's own tests
//! cover the individual steps.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use lockstep_local::latency::latency_limit;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::{Acquire, Mutation, Request, SessionProof};
use lockstep_wire::{CellId, FencingToken, Nonce, RequestId, Rows, SessionId, Status};

use crate::cluster::{NodeSpec, config, free_port};
use crate::connection::{Connection, leader};
use crate::filler::Filler;
use crate::process::Process;
use crate::worker::Worker;
use crate::{PROGRAM, WAIT_TIMEOUT, directory, wait_until};

const CELL: CellId = CellId(0);
/// Fits the WAL's initial segments and little more.
const DISK_BYTES: u64 = 16 << 20;
/// Lower bound on the bytes that one `Filler::fill` call writes.
const FILLED_BYTES: u64 = 64 << 10;
/// TTL of the session that must survive the full disk.
const TTL: Duration = Duration::from_secs(2);
const NONCE: Nonce = Nonce([0x77; 16]);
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
        let (image, mount_point) = (directory.join("image"), directory.join("disk"));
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

    /// Runs `lockstep` in the mount namespace.
    fn run(&self, arguments: &[&str]) -> Process {
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--mount=/proc/{}/ns/mnt", self.namespace_owner.id()))
            .arg(PROGRAM)
            .args(arguments);
        Process::spawn(command)
    }

    /// Formats a data directory and returns the cluster id.
    fn format(&self, node: u16, data: &Path) -> String {
        let (data, node) = (data.display().to_string(), node.to_string());
        let numbers = ["--node", &node, "--cells", "1", "--segment-mib", "1"];
        let mut format = self.run(&[&["format", "--data", &data][..], &numbers].concat());
        let formatted = format.wait(WAIT_TIMEOUT).expect("the process exits");
        assert!(formatted.success(), "{}", format.stderr());
        let stdout = format.stdout();
        let first = stdout.lines().next().expect("`lockstep format` printed nothing");
        first.rsplit(' ').next().expect("the cluster's id comes last").to_owned()
    }

    fn serve(&self, spec: &NodeSpec) -> Process {
        self.run(&["serve", "--config", &spec.config.display().to_string()])
    }

    /// Returns a path to a file on the disk that works outside the namespace.
    fn file(&self, name: &str) -> PathBuf {
        let root = PathBuf::from(format!("/proc/{}/root", self.namespace_owner.id()));
        root.join(self.mount_point.strip_prefix("/").expect("an absolute path")).join(name)
    }

    /// Uses up all free space. The node then frees its reserves, so this must be repeated.
    fn fill(&self) {
        use std::io::Write as _;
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

fn node_spec(id: u16, data: PathBuf, directory: &Path) -> NodeSpec {
    let config = directory.join(format!("node-{id}.toml"));
    NodeSpec { id, data, config, client: free_port(), peer: free_port() }
}

/// A session and a lock that must survive the full disk.
struct Holder {
    session: SessionId,
    token: FencingToken,
}

impl Holder {
    fn new(connection: &mut Connection) -> Holder {
        let ttl_ms = u32::try_from(latency_limit(TTL).as_millis()).expect("a short TTL");
        let opened = connection.call(&Request::OpenSession { client_id: "holder", ttl_ms, nonce: NONCE });
        let opened = opened.expect("no reply from the cell");
        let Reply::Opened { session, .. } = opened.reply() else { panic!("{:?}", opened.reply()) };
        let granted = Holder::acquire(connection, session, 1, HELD);
        let Reply::Granted(grant) = granted.reply() else { panic!("{:?}", granted.reply()) };
        Holder { session, token: grant.token }
    }

    fn acquire(
        connection: &mut Connection,
        session: SessionId,
        id: u64,
        name: &str,
    ) -> crate::connection::Response {
        let acquire = Acquire::exclusive(Holder::mutation(session, id), name);
        connection.call(&Request::Acquire(acquire)).expect("no reply from the cell")
    }

    fn mutation(session: SessionId, id: u64) -> Mutation<'static> {
        Mutation { session, request_id: RequestId(id), seen: Rows::Slice(&[]) }
    }

    fn keep_alive(&self, connection: &mut Connection) {
        let response = connection.call(&Request::KeepAlive(Rows::Slice(&[self.session])));
        let response = response.expect("no keep-alive reply");
        let Reply::KeptAlive(rows) = response.reply() else { panic!("{:?}", response.reply()) };
        let statuses: Vec<Status> = rows.iter().map(|row| row.status).collect();
        assert_eq!(statuses, [Status::Ok], "the session lives");
    }

    /// Reattaches the session and releases the lock, which must still be held.
    fn release(&self, connection: &mut Connection) {
        let proofs = [SessionProof { session: self.session, nonce: NONCE }];
        let attached = connection.call(&Request::AttachSessions(Rows::Slice(&proofs))).expect("no reply");
        let Reply::Attached(rows) = attached.reply() else { panic!("{:?}", attached.reply()) };
        assert!(rows.iter().all(|row| row.status == Status::Ok));
        let (name, token) = (HELD, self.token);
        let mutation = Holder::mutation(self.session, 3);
        let released = connection.call(&Request::Release { mutation, acquire_id: RequestId(1), name, token });
        assert_eq!(released.expect("a release is answered").reply(), Reply::Done);
    }
}

fn rejection_status(response: &crate::connection::Response) -> Option<Status> {
    match response.reply() {
        Reply::Rejected(rejection) => Some(rejection.status),
        _ => None,
    }
}

/// Returns `None` if the node is unreachable.
fn is_low_on_space(spec: &NodeSpec) -> Option<bool> {
    let response = Connection::open(spec.client, CELL).ok()?.call(&Request::Status).ok()?;
    match response.reply() {
        Reply::Status(status) => Some(status.is_low_on_space),
        _ => None,
    }
}

/// Runs a client command and returns its exit code, stdout and stderr.
fn command(
    spec: &NodeSpec,
    arguments: &[&str],
    rest: &[&str],
    mut while_waiting: impl FnMut(),
) -> (Option<i32>, String, String) {
    let mut all = arguments.to_vec();
    let endpoint = spec.client.to_string();
    all.extend(["--endpoints", &endpoint]);
    all.extend(rest);
    let mut process = Process::start(all);
    let status = wait_until("the command ends", WAIT_TIMEOUT, || {
        while_waiting();
        process.wait(TTL / 10)
    });
    (status.code(), process.stdout(), process.stderr())
}

#[test]
fn full_disk_rejects_new_work_keeps_holds_and_recovers() {
    let directory = directory();
    let path = directory.path().canonicalize().expect("the path exists");
    let disk = match SmallDisk::mount(&path) {
        Ok(disk) => disk,
        Err(reason) => return lockstep_local::skip(format!("cannot mount a small disk ({reason})")),
    };
    let spec = node_spec(1, disk.mount_point.join("data"), &path);
    disk.format(1, &spec.data);
    std::fs::write(&spec.config, config(&spec, std::slice::from_ref(&spec), "")).expect("a file is written");
    let mut node = disk.serve(&spec);
    let mut worker = Worker::new(CELL, "/ls/space/worker");
    let mut connection = leader(&[spec.client], CELL, WAIT_TIMEOUT);
    worker.open_or_attach(&mut connection).expect("the cell opens a session");
    let holder = Holder::new(&mut connection);

    for _ in 0..10 {
        worker.step(&mut connection).expect("the cell grants");
    }

    // The WAL alone never fills a small disk, because snapshots are taken as often as needed.
    let mut filler = Filler::new(leader(&[spec.client], CELL, WAIT_TIMEOUT), CELL).expect("the cell grants");
    for _ in 0..2 * DISK_BYTES / FILLED_BYTES {
        filler.fill().expect("the disk has space");
        holder.keep_alive(&mut connection);
    }

    disk.fill();
    let error = wait_until("the reserves are used up", WAIT_TIMEOUT, || {
        disk.fill();
        holder.keep_alive(&mut connection);
        filler.fill().err()
    });
    assert_eq!(error.to_string(), "NO_SPACE");
    assert_eq!(worker.step(&mut connection).expect_err("the disk is full").to_string(), "NO_SPACE");
    assert_eq!(is_low_on_space(&spec), Some(true));

    // New work is rejected immediately. Keep-alives and reads keep working for several TTLs.
    let start = Instant::now();
    while start.elapsed() < 3 * TTL {
        let sent_at = Instant::now();
        let response = Holder::acquire(&mut connection, holder.session, 2, "/ls/space/new");
        assert_eq!(rejection_status(&response), Some(Status::NoSpace));
        let nonce = Nonce([0x78; 16]);
        let opening = Request::OpenSession { client_id: "newcomer", ttl_ms: 5_000, nonce };
        assert_eq!(rejection_status(&connection.call(&opening).expect("no reply")), Some(Status::NoSpace));
        assert!(
            sent_at.elapsed() < latency_limit(Duration::from_secs(1)),
            "rejection took {:?}",
            sent_at.elapsed()
        );
        holder.keep_alive(&mut connection);
        let read = connection.call(&Request::GetLock { name: HELD }).expect("a read is answered");
        let Reply::Lock(lock) = read.reply() else { panic!("{:?}", read.reply()) };
        let holders: Vec<_> = lock.holders.iter().map(|holder| (holder.session, holder.token)).collect();
        assert_eq!(holders, [(holder.session, holder.token)]);
        std::thread::sleep(TTL / 4);
    }
    let (code, _, stderr) =
        command(&spec, &["lock", "/ls/space/new"], &["--", "true"], || holder.keep_alive(&mut connection));
    assert_eq!(code, Some(74), "{stderr}");
    assert!(stderr.contains("the cell's disks are full"), "{stderr}");
    let (code, stdout, _) = command(&spec, &["status"], &[], || holder.keep_alive(&mut connection));
    assert!(code == Some(0) && stdout.contains("  disk full"), "{stdout}");

    // The node can restart on a full disk, and an existing hold can be released.
    node.kill();
    let mut node = disk.serve(&spec);
    let mut connection = leader(&[spec.client], CELL, WAIT_TIMEOUT);
    holder.release(&mut connection);
    wait_until("the restarted node detects the full disk", latency_limit(DETECTION_TIMEOUT), || {
        is_low_on_space(&spec).filter(|is_low| *is_low)
    });
    let (code, _, stderr) =
        command(&spec, &["lock", "/ls/space/new"], &["--", "true"], || holder.keep_alive(&mut connection));
    assert_eq!(code, Some(74), "{stderr}");
    assert!(node.is_running(), "{}", node.stderr());

    disk.free();
    wait_until("the cell grants again", latency_limit(DETECTION_TIMEOUT), || {
        let response = Holder::acquire(&mut connection, holder.session, 4, HELD);
        matches!(response.reply(), Reply::Granted(_)).then_some(())
    });
    worker.verify(&mut connection);
    for _ in 0..100 {
        worker.step(&mut connection).expect("the cell grants");
    }
    assert_eq!(is_low_on_space(&spec), Some(false));
    assert!(node.is_running(), "{}", node.stderr());
}

#[test]
fn segments_are_sized_to_fit_a_small_volume() {
    let directory = directory();
    let disk = match SmallDisk::mount(&directory.path().canonicalize().expect("the path exists")) {
        Ok(disk) => disk,
        Err(reason) => return println!("SKIPPED: cannot mount a small disk ({reason})"),
    };
    let start = |line: &str, name: &str| {
        let data = disk.mount_point.join(name).display().to_string();
        disk.run(&line.split(' ').chain(["--data", &data]).collect::<Vec<_>>())
    };
    for (line, name, is_ok, expected) in [
        ("format --node 1 --segment-mib 64", "node", false, "at least 192 MiB required"),
        ("format --node 1", "node", true, "using 1 MiB WAL segments"),
        ("dev --listen 127.0.0.1:0 --replicas 7", "dev", false, "at least 21 MiB required"),
    ] {
        let mut process = start(line, name);
        let status = process.wait(WAIT_TIMEOUT).expect("the process exits");
        let stderr = process.stderr();
        assert!(status.success() == is_ok && stderr.contains(expected), "{line}: {stderr}");
    }
    let mut dev = start("dev --listen 127.0.0.1:0 --replicas 1", "dev");
    wait_until("the cluster starts", WAIT_TIMEOUT, || {
        assert!(dev.is_running(), "{}", dev.stderr());
        dev.stdout().contains("endpoints").then_some(())
    });
}
