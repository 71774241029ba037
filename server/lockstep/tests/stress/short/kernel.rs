//! What the simulator's disk assumes about the kernel, checked with loop devices and cgroups. Needs root.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use lockstep_io::{AlignedBuf, Backend, probe};
use lockstep_local::{skip, skip_unless};
use lockstep_node::locations::DIRECTORY_FILE;
use lockstep_wal::disk::{FileName, SegmentSequence, ShardId};
use lockstep_wal::layout::{BATCH_MAGIC, BLOCK_BYTES};
use lockstep_wire::CellId;

use crate::cli::{Cli, await_stderr};
use crate::cluster::{Cluster, SEGMENT_MIB};
use crate::log::recycle_wal;
use crate::nodes::{configure, connect, kill_all, stop};
use crate::process::{Process, SINGLE_CELL, Signal, format};
use crate::support::filler::Filler;
use crate::support::session::RawSession;
use crate::support::tls::SLOW_ELECTIONS;
use crate::volume::{Undo, Volume};
use crate::{WAIT_TIMEOUT, directory, wait_until};

const CELL: CellId = CellId(0);
const SERVE: &str = "serve --config node-1.toml";
/// Longer than a stopping node waits for its clients and its disk.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// A cgroup with one controller. Dropping it lifts its limit.
struct Cgroup {
    path: PathBuf,
    _removal: Undo,
}

impl Cgroup {
    /// `controller` is a name from cgroup v1, and `lift` a shell command that runs in the cgroup's directory.
    fn create(controller: &str, name: &str, lift: &str) -> Option<Cgroup> {
        let root = Path::new("/sys/fs/cgroup");
        let root = if is_cgroup_v1() { root.join(controller) } else { root.to_owned() };
        let path = root.join(format!("lockstep-test-{}-{name}", std::process::id()));
        let remove = format!(
            r#"cd "$0" || exit; {lift}; for _ in $(seq 100); do
                for pid in $(cat cgroup.procs); do echo $pid >../cgroup.procs; done
                rmdir "$0" 2>/dev/null && break; sleep 0.1
            done"#
        );
        Some(Cgroup { _removal: Undo::after(r#"mkdir "$0""#, &remove, &path)?, path })
    }

    /// Holds the next write of `process` to the volume in the block layer.
    fn throttle(volume: &Volume, process: &Process) -> Option<Cgroup> {
        let device = volume.path.metadata().unwrap().dev();
        let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        let file = if is_cgroup_v1() { "blkio.throttle.write_bps_device" } else { "io.max" };
        let limit = if is_cgroup_v1() { "2" } else { "wbps=2" };
        let no_limit = if is_cgroup_v1() { "0" } else { "wbps=max" };
        let lift = format!("echo {device} {no_limit} >{file}");
        let cgroup = Cgroup::create("blkio", &process.id().to_string(), &lift)?;
        cgroup.limit(process, file, &format!("{device} {limit}"))
    }

    /// Lets `process` start no further thread.
    fn forbid_threads(process: &Process) -> Option<Cgroup> {
        let cgroup = Cgroup::create("pids", &process.id().to_string(), "echo max >pids.max")?;
        cgroup.limit(process, "pids.max", "1")
    }

    fn limit(self, process: &Process, file: &str, value: &str) -> Option<Cgroup> {
        std::fs::write(self.path.join(file), value).ok()?;
        std::fs::write(self.path.join("cgroup.procs"), process.id().to_string()).ok()?;
        Some(self)
    }
}

fn is_cgroup_v1() -> bool {
    !Path::new("/sys/fs/cgroup/cgroup.controllers").exists()
}

/// Formats a cluster whose first node has its data directory on `volume`.
fn cluster_on(volume: &Volume, nodes: u16, config: &str) -> Cluster {
    let mut cluster = Cluster::format(nodes, SINGLE_CELL, config);
    cluster.nodes[0].data = volume.path.join("data");
    format(&cluster.nodes[0].data, 1, Some(&cluster.id), SINGLE_CELL, SEGMENT_MIB);
    configure(&cluster, 0, config);
    cluster
}

/// Whether the main thread has exited. The process cannot be reaped while another thread waits for the disk.
fn has_exited(process: &Process) -> bool {
    std::fs::read_to_string(format!("/proc/{}/status", process.id())).unwrap().contains("(zombie)")
}

fn pending_write_keeps_the_directory_locked(backend: Backend, signal: Signal) {
    let root = directory();
    let Some(volume) = Volume::mount(root.path().join("volume")) else {
        return skip("needs permission to mount");
    };
    let config = format!("io = '{backend}'\ntiming.rebalance_delay_ms = 0\n{SLOW_ELECTIONS}");
    let mut cluster = cluster_on(&volume, 3, &config);
    cluster.start_all();
    let cli = Cli::of(&cluster);
    cli.eventually("transfer-leader --to 2", 0, "");
    cli.eventually("lock /ls/kernel/before -- true", 0, "");
    // A thread writes this file once after the bootstrap. If it got stuck, the process could not exit.
    let locations = cluster.nodes[0].data.join(DIRECTORY_FILE);
    wait_until("the node stores its locations", WAIT_TIMEOUT, || locations.exists().then_some(()));
    cli.eventually("health", 0, "");
    let predecessor = cluster.processes[0].take().unwrap();
    let Some(throttle) = Cgroup::throttle(&volume, &predecessor) else {
        return skip("needs a cgroup that can throttle writes");
    };
    cli.eventually("lock /ls/kernel/stuck -- true", 0, "");
    cli.eventually("health", 1, "disk stalled");
    predecessor.signal(signal);
    wait_until("the node exits", STOP_TIMEOUT, || has_exited(&predecessor).then_some(()));

    // A node that started now would acknowledge batches that the pending write then overwrites.
    let mut successor = cli.spawn(SERVE);
    let status = successor.wait(WAIT_TIMEOUT);
    // A killed process keeps its ports while one of its threads waits for the disk.
    if backend == Backend::Uring && status.is_some() {
        cli.prints("serve --check --config node-1.toml", "a stopped node still has a write pending");
    }
    drop(throttle);
    let log = successor.stderr();
    assert_eq!(status.and_then(|status| status.code()), Some(70), "{log}");
    assert!(log.contains("a stopped node still has a write pending"), "{log}");

    drop(predecessor);
    for _ in 0..2 {
        cluster.start_node(0);
        cli.eventually("lock /ls/kernel/after -- true", 0, "");
        cluster.assert_converged(CELL);
        cluster.kill(0);
    }
}

#[test]
fn pending_write_outlasts_sigkill_on_io_uring() {
    skip_unless!(probe::io_uring(1 << 20));
    pending_write_keeps_the_directory_locked(Backend::Uring, Signal::KILL);
}

#[test]
fn pending_write_outlasts_sigterm_on_io_uring() {
    skip_unless!(probe::io_uring(1 << 20));
    pending_write_keeps_the_directory_locked(Backend::Uring, Signal::TERM);
}

#[test]
fn pending_write_outlasts_sigkill_on_epoll() {
    pending_write_keeps_the_directory_locked(Backend::Epoll, Signal::KILL);
}

#[test]
fn pending_write_outlasts_sigterm_on_epoll() {
    pending_write_keeps_the_directory_locked(Backend::Epoll, Signal::TERM);
}

/// Keeps the queue of the volume's device full of writes while `action` runs. The volume's image is on `host`.
fn with_full_queue(volume: &Volume, host: &Volume, action: impl FnOnce()) {
    let device = volume.path.metadata().unwrap().dev();
    let device = format!("/sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    let read = |file: &str| -> usize {
        let text = std::fs::read_to_string(format!("{device}/{file}")).unwrap();
        text.split_whitespace().map(|number| number.parse::<usize>().unwrap()).sum()
    };
    let slots = read("queue/nr_requests");
    // The writes leave gaps, so that the kernel cannot merge them.
    let path = volume.path.join("neighbour");
    std::fs::write(&path, vec![1; 4 * slots * BLOCK_BYTES]).unwrap();
    let file = File::options().write(true).custom_flags(libc::O_DIRECT).open(path).unwrap();
    rustix::fs::syncfs(&file).unwrap();
    let block = AlignedBuf::zeroed(BLOCK_BYTES);
    let (file, block) = (&file, &block[..]);
    std::thread::scope(|threads| {
        let _frozen = host.freeze();
        for number in 0..2 * slots {
            threads.spawn(move || file.write_all_at(block, (2 * number * BLOCK_BYTES) as u64).unwrap());
        }
        wait_until("the queue is full", WAIT_TIMEOUT, || (read("inflight") >= slots).then_some(()));
        action();
    });
}

/// With `lazytime`, a write changes no metadata, so the kernel would submit it on the shard's thread.
#[test]
fn shard_does_not_wait_for_a_full_device_queue() {
    skip_unless!(probe::io_uring(1 << 20));
    let root = directory();
    let Some(host) = Volume::mount(root.path().join("host")) else {
        return skip("needs permission to mount");
    };
    let volume = Volume::mount_with(host.path.join("volume"), "lazytime").expect("a nested volume");
    let mut cluster = cluster_on(&volume, 1, "io = 'uring'");
    cluster.start_all();
    let spare = FileName::Segment { shard: ShardId(0), sequence: SegmentSequence(2) };
    let spare = cluster.nodes[0].data.join(spare.to_string());
    wait_until("the node has a spare segment", WAIT_TIMEOUT, || spare.exists().then_some(()));
    let cli = Cli::of(&cluster);
    let mut connection = connect(&cluster, CELL);
    let holder = RawSession::open(&mut connection, "holder", 60_000);
    with_full_queue(&volume, &host, || {
        let _writer = cli.spawn("lock /ls/kernel/stuck -- true");
        cli.eventually("health", 2, "disk stalled");
        super::space::keep_alive(&mut connection, &holder);
    });
    cli.eventually("lock /ls/kernel/after -- true", 0, "");
}

/// Flips a bit in the first batch of the log on the device, behind the file system's cache.
fn damage_device(volume: &Volume) {
    rustix::fs::syncfs(File::open(&volume.path).unwrap()).unwrap();
    let image = volume.path.with_extension("img");
    let bytes = std::fs::read(&image).unwrap();
    let image = File::options().write(true).open(image).unwrap();
    let mut damaged = 0;
    for (offset, block) in (0..).step_by(BLOCK_BYTES).zip(bytes.chunks(BLOCK_BYTES)) {
        if block[..8] == BATCH_MAGIC.to_le_bytes() && block[24..32] == 1_u64.to_le_bytes() {
            image.write_all_at(&[block[40] ^ 1], offset + 40).unwrap();
            damaged += 1;
        }
    }
    assert!(damaged > 0, "the device has the first batch");
}

/// Starts a node on `volume`, and stops it once it has sealed a segment.
fn node_with_sealed_segment(volume: &Volume) -> Cluster {
    let mut cluster = cluster_on(volume, 1, "");
    cluster.start_all();
    let mut filler = Filler::new(connect(&cluster, CELL), CELL).unwrap();
    // Each call writes at least 64 KiB.
    for _ in 0..20 {
        filler.fill().unwrap();
    }
    filler.finish().unwrap();
    stop(&mut cluster, 0);
    cluster
}

#[test]
fn verify_reads_the_device_and_not_the_page_cache() {
    let root = directory();
    let Some(volume) = Volume::mount(root.path().join("volume")) else {
        return skip("needs permission to mount");
    };
    let cluster = node_with_sealed_segment(&volume);
    let cli = Cli::of(&cluster);
    let verify = format!("wal verify {}", cluster.nodes[0].data.display());
    cli.ok(&verify);
    damage_device(&volume);
    cli.expect(&verify, 65, "00001.wal");
}

/// With `data=journal`, ext4 accepts `O_DIRECT`, but uses the page cache.
#[test]
fn recovery_reads_the_device_although_direct_io_is_buffered() {
    let root = directory();
    let Some(volume) = Volume::mount_with(root.path().join("volume"), "data=journal") else {
        return skip("needs permission to mount");
    };
    let cluster = node_with_sealed_segment(&volume);
    // A remount moves the data from the journal to its files, and leaves it cached.
    let remount = Undo::after(r#"mount -o remount,ro "$0""#, r#"mount -o remount,rw "$0""#, &volume.path);
    drop(remount.expect("the volume is remounted"));
    damage_device(&volume);
    Cli::of(&cluster).fails(SERVE, 78, "00001.wal");
}

#[test]
fn node_waits_at_its_thread_limit() {
    skip_unless!(probe::io_uring(1 << 20));
    for is_stopped in [true, false] {
        let mut cluster = Cluster::start(3);
        let spare = FileName::Segment { shard: ShardId(0), sequence: SegmentSequence(2) };
        let spare = cluster.nodes[0].data.join(spare.to_string());
        wait_until("the node has a spare segment", WAIT_TIMEOUT, || spare.exists().then_some(()));
        kill_all(&mut cluster);
        // With a spare and without its peers, the node writes nothing, so io_uring has no worker thread yet.
        cluster.start_node(0);
        await_stderr(cluster.process(0), "serving");
        let Some(limit) = Cgroup::forbid_threads(cluster.process(0)) else {
            return skip("needs a cgroup that can limit threads");
        };
        cluster.start_all();
        recycle_wal(&cluster, 1);
        await_stderr(cluster.process(0), "Check the limit on threads");
        if is_stopped {
            stop(&mut cluster, 0);
        } else {
            drop(limit);
            recycle_wal(&cluster, 0);
            cluster.assert_converged(CELL);
        }
    }
}

#[test]
fn init_needs_no_access_to_the_parent_of_an_existing_directory() {
    let cluster = Cluster::format(1, SINGLE_CELL, "");
    std::fs::remove_dir_all(&cluster.nodes[0].data).unwrap();
    std::fs::create_dir(&cluster.nodes[0].data).unwrap();
    let cli = Cli::of(&cluster);
    // Root is bound by the mode only without these capabilities.
    let mut command = cli.command("setpriv");
    command.args(["--bounding-set", "-dac_override,-dac_read_search", crate::support::PROGRAM]);
    command.args(SERVE.split(' '));
    if !rustix::process::geteuid().is_root() {
        return skip("needs root");
    }
    std::fs::set_permissions(cluster.directory.path(), PermissionsExt::from_mode(0o311)).unwrap();
    let _node = Process::spawn(command);
    cli.eventually("init", 0, "");
    cli.ok("lock /ls/kernel/initialized -- true");
}
