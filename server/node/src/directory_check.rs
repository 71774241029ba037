//! Detects that the data directory of a running node was emptied or moved, or has lost a WAL segment.
//!
//! Writes to open files still succeed, so nothing else would show that a restart loses the node's state. The
//! check has its own thread, because it blocks if the disk hangs.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Weak;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lockstep_wal::Log;
use lockstep_wal::disk::{FileName, SegmentSequence, ShardId};

use crate::acceptor::Ingress;

const INTERVAL: Duration = Duration::from_secs(1);

/// A shard's [`Log::segments_in_use`], for the thread of the check. It is empty until the shard runs.
#[derive(Debug, Default)]
pub(crate) struct SegmentsInUse {
    start: AtomicU64,
    end: AtomicU64,
}

impl SegmentsInUse {
    /// Call this before each disk operation starts, so that a segment leaves the range before the log renames
    /// or removes it.
    pub(crate) fn publish(&self, log: &Log) {
        let segments = log.segments_in_use();
        self.start.store(segments.start.0, Ordering::Release);
        self.end.store(segments.end.0, Ordering::Release);
    }

    fn read(&self) -> Range<u64> {
        // In this order, the first `start` is seen together with the first `end`.
        let end = self.end.load(Ordering::Acquire);
        self.start.load(Ordering::Acquire)..end
    }

    fn find_missing(&self, data: &Path, shard: ShardId) -> Option<FileName> {
        self.read().find_map(|sequence| {
            let file = FileName::Segment { shard, sequence: SegmentSequence(sequence) };
            let is_missing = matches!(data.join(file.to_string()).try_exists(), Ok(false));
            // The log may have recycled it since the first read.
            (is_missing && self.read().contains(&sequence)).then_some(file)
        })
    }
}

/// Watches the superblock and the segments until one is gone or the node has stopped. The finding is
/// permanent, because files that are copied back lack the node's later writes.
pub(crate) fn start(data: &Path, ingress: Weak<Ingress>) -> io::Result<()> {
    let data = std::path::absolute(data)?;
    // While the file is open, no other one can get its inode number.
    let superblock = File::open(data.join(FileName::Superblock.to_string()))?;
    let watch = move || {
        while let Some(ingress) = ingress.upgrade() {
            if let Some(file) = find_lost_file(&data, &superblock, &ingress) {
                tracing::error!(
                    %file,
                    "the data directory {} was emptied or moved, or has lost a file, so this node loses its \
                     state when it stops. Keep it running, and follow \"A data directory was emptied\" in \
                     docs/ops/runbook.md",
                    data.display()
                );
                return ingress.on_directory_lost();
            }
            drop(ingress);
            std::thread::sleep(INTERVAL);
        }
    };
    std::thread::Builder::new().name("directory-check".to_owned()).spawn(watch).map(drop)
}

fn find_lost_file(data: &Path, superblock: &File, ingress: &Ingress) -> Option<FileName> {
    if is_gone(superblock, &data.join(FileName::Superblock.to_string())) {
        return Some(FileName::Superblock);
    }
    let mut shards = (0..).map(ShardId).zip(ingress.mailboxes.iter());
    shards.find_map(|(shard, mailbox)| mailbox.segments.find_missing(data, shard))
}

/// Whether `path` no longer leads to `file`. The WAL reports other disk errors.
fn is_gone(file: &File, path: &Path) -> bool {
    match path.metadata() {
        Ok(named) => file.metadata().is_ok_and(|open| open.ino() != named.ino() || open.dev() != named.dev()),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}
