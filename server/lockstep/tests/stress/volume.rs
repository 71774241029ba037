//! File systems on loop devices, and other changes to the host that must not outlast a test.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// A change that a shell undoes when its stdin closes, which also happens if the test is killed.
pub(super) struct Undo(Child);

impl Undo {
    /// Runs the shell command `change`, with `path` as `$0`. Returns `None` if it fails.
    pub(super) fn after(change: &str, undo: &str, path: &Path) -> Option<Undo> {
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
pub(super) struct Volume {
    pub(super) path: PathBuf,
    _mount: Undo,
}

impl Volume {
    pub(super) fn mount(path: PathBuf) -> Option<Volume> {
        Volume::mount_with(path, "defaults")
    }

    pub(super) fn mount_with(path: PathBuf, options: &str) -> Option<Volume> {
        std::fs::create_dir(&path).unwrap();
        File::create(path.with_extension("img")).unwrap().set_len(128 << 20).unwrap();
        let mount = format!(r#"mkfs.ext4 -q -b 4096 "$0.img" && mount -o loop,{options} "$0.img" "$0""#);
        Some(Volume { _mount: Undo::after(&mount, r#"umount -l "$0""#, &path)?, path })
    }

    /// Works relative to the volume's root, so an unmount cannot redirect it to the parent file system.
    pub(super) fn freeze(&self) -> Undo {
        let freeze = r#"cd "$0" && mountpoint -q "$0" && fsfreeze -f ."#;
        Undo::after(freeze, "fsfreeze -u .", &self.path).expect("fsfreeze failed")
    }

    /// Takes all free space.
    pub(super) fn fill(&self) -> Undo {
        let fill = r#"cd "$0" && mountpoint -q "$0" && ! fallocate -l 1G filler 2>/dev/null"#;
        Undo::after(fill, "rm filler", &self.path).expect("the volume is filled")
    }
}
