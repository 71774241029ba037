//! Detects that the data directory of a running node was emptied or moved.
//!
//! Writes to open files still succeed, so nothing else would show that a restart loses the node's state. The
//! check has its own thread, because it blocks if the disk hangs.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Weak;
use std::time::Duration;

use lockstep_wal::disk::FileName;

use crate::acceptor::Ingress;

const INTERVAL: Duration = Duration::from_secs(1);

/// Watches the superblock until it is gone or the node has stopped. The finding is permanent, because files
/// that are copied back lack the node's later writes.
pub(crate) fn start(data: &Path, ingress: Weak<Ingress>) -> io::Result<()> {
    let data = std::path::absolute(data)?;
    let path = data.join(FileName::Superblock.to_string());
    // While the file is open, no other one can get its inode number.
    let superblock = File::open(&path)?;
    let watch = move || {
        while ingress.strong_count() > 0 && !is_gone(&superblock, &path) {
            std::thread::sleep(INTERVAL);
        }
        let Some(ingress) = ingress.upgrade() else { return };
        tracing::error!(
            "the data directory {} was emptied or moved, so this node loses its state when it stops. Keep it \
             running, and follow \"A data directory was emptied\" in docs/ops/runbook.md",
            data.display()
        );
        ingress.on_directory_lost();
    };
    std::thread::Builder::new().name("directory-check".to_owned()).spawn(watch).map(drop)
}

/// Whether `path` no longer leads to `file`. The WAL reports other disk errors.
fn is_gone(file: &File, path: &Path) -> bool {
    match path.metadata() {
        Ok(named) => file.metadata().is_ok_and(|open| open.ino() != named.ino() || open.dev() != named.dev()),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}
