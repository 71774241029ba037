//! Health reporting while real file systems are frozen. Needs root and loop devices, and is skipped otherwise.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use lockstep_wire::CellId;

use crate::cluster::{Cluster, SEGMENT_MIB, free_port};
use crate::nodes::configure;
use crate::process::{SINGLE_CELL, format, run};
use crate::support::http::http_get;
use crate::{directory, wait_until};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A change that a shell undoes when its stdin closes, which also happens if the test is killed.
struct Undo(Child);

impl Undo {
    /// Runs the shell command `change`, with `path` as `$0`. Returns `None` if it fails.
    fn after(change: &str, undo: &str, path: &Path) -> Option<Undo> {
        let script = format!("trap '' HUP INT PIPE TERM; {change} || exit; echo ok; read -r _; {undo}");
        let mut shell = Command::new("sh");
        shell.args(["-c", &script]).arg(path).process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut guard = Undo(shell.spawn().ok()?);
        BufReader::new(guard.0.stdout.take()?)
            .lines()
            .map_while(Result::ok)
            .any(|line| line == "ok")
            .then_some(guard)
    }
}

impl Drop for Undo {
    fn drop(&mut self) {
        // `wait` closes stdin.
        let _ = self.0.wait();
    }
}

/// A new ext4 file system on a loop device.
struct Volume {
    path: PathBuf,
    _mount: Undo,
}

impl Volume {
    fn mount(path: PathBuf) -> Option<Volume> {
        std::fs::create_dir(&path).unwrap();
        File::create(path.with_extension("img")).unwrap().set_len(128 << 20).unwrap();
        let mount = r#"mkfs.ext4 -q -b 4096 "$0.img" && mount -o loop "$0.img" "$0""#;
        Some(Volume { _mount: Undo::after(mount, r#"umount -l "$0""#, &path)?, path })
    }

    /// Works relative to the volume's root, so an unmount cannot redirect it to the parent file system.
    fn freeze(&self) -> Undo {
        let freeze = r#"cd "$0" && mountpoint -q "$0" && fsfreeze -f ."#;
        Undo::after(freeze, "fsfreeze -u .", &self.path).expect("fsfreeze failed")
    }
}

#[test]
fn frozen_disks_of_an_idle_cluster_are_reported() {
    let root = directory();
    let volumes = (0..3).map(|index| Volume::mount(root.path().join(format!("volume-{index}"))));
    let Some(volumes) = volumes.collect::<Option<Vec<_>>>() else {
        return eprintln!("skipped: cannot mount loop devices");
    };
    let mut cluster = Cluster::format(3, SINGLE_CELL, "");
    let http = [free_port(), free_port(), free_port()];
    for (index, volume) in volumes.iter().enumerate() {
        cluster.nodes[index].data = volume.path.join("data");
        let node = &cluster.nodes[index];
        format(&node.data, node.id, Some(&cluster.id), SINGLE_CELL, SEGMENT_MIB);
        let extra = format!("listen.http = \"{}\"\ntiming.rebalance_delay_ms = 0", http[index]);
        configure(&cluster, index, &extra);
    }
    cluster.start_all();
    let endpoint = cluster.nodes[0].client.to_string();
    let await_health = |code, text: &str| {
        let output = wait_until(text, TIMEOUT, || {
            std::thread::sleep(Duration::from_millis(200));
            let (status, stdout, _) = run(["health", "--endpoints", &endpoint]);
            (status.code() == Some(code) && stdout.contains(text)).then_some(stdout)
        });
        eprint!("{output}");
    };
    let await_http = |index: usize, path, code, text: &str| {
        wait_until(path, TIMEOUT, || {
            Some(http_get(http[index], path)).filter(|it| it.0 == code && it.1.contains(text))
        });
    };
    await_health(0, "healthy");
    // Offsets from the leader.
    for (offsets, finding) in
        [(&[1][..], "quorum at risk"), (&[1, 2], "commits stalled"), (&[0, 1], "no leader")]
    {
        let leader = cluster.leader(CellId(0));
        let frozen: Vec<usize> = offsets.iter().map(|offset| (leader + offset) % 3).collect();
        let guards: Vec<Undo> = frozen.iter().map(|index| volumes[*index].freeze()).collect();
        let is_down = frozen.len() > 1;
        for text in [finding, "disk stalled"] {
            await_health(1 + i32::from(is_down), text);
        }
        assert_eq!(run(["status", "--endpoints", &endpoint]).0.success(), !is_down);
        let sample = format!("lockstep_raft_commit_stalled{{cell=\"0\"}} {}", u8::from(is_down));
        for index in 0..3 {
            await_http(index, "/readyz", if is_down || frozen.contains(&index) { 503 } else { 200 }, "");
            await_http(index, "/livez", 200, "");
            await_http(index, "/metrics", 200, &sample);
        }
        drop(guards);
        await_health(0, "healthy");
        (0..3).for_each(|index| await_http(index, "/readyz", 200, ""));
    }
    for index in 0..3 {
        let log = cluster.kill(index);
        assert!(log.contains("commits are stalled") && log.contains("commits resumed"), "{log}");
    }
}
