//! A thread that measures a log's free space, and reclaims the blocks of its removed files.
//!
//! Both can wait for the disk, and io_uring has no operation for the first. Blocks are reclaimed in steps,
//! because freeing 100 MiB at once would stall the file system, including commits, for tens of milliseconds.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate, fstat, fstatvfs};

use super::available_bytes;

/// A shard reads the result once per second, and must notice a change within 2 s.
const MEASUREMENT_INTERVAL: Duration = Duration::from_millis(500);
/// Bytes reclaimed per step. A step takes a few hundred microseconds.
const STEP_BYTES: u64 = 1024 * 1024;
const STEP_PAUSE: Duration = Duration::from_millis(2);

/// A handle to the thread, which exits when the handle is dropped.
pub(super) struct Space {
    /// The log bounds this queue, because it removes only files that it has written.
    removed: Sender<OwnedFd>,
    free_bytes: Arc<AtomicU64>,
}

impl Space {
    /// Measures the file system of `directory`, and starts the thread. It blocks.
    pub(super) fn start(directory: OwnedFd) -> io::Result<Space> {
        let free_bytes = Arc::new(AtomicU64::new(available_bytes(&fstatvfs(&directory)?)));
        let (removed, received) = channel();
        let published = Arc::clone(&free_bytes);
        let thread = std::thread::Builder::new().name("disk-space".to_owned());
        thread.spawn(move || run(&directory, &received, &published))?;
        Ok(Space { removed, free_bytes })
    }

    /// The last measurement, which counts the removed files as free.
    pub(super) fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// Frees the blocks of an unlinked file, and closes it.
    pub(super) fn reclaim(&self, file: OwnedFd) {
        self.removed.send(file).expect("the thread runs until its handle is dropped");
    }
}

struct UnlinkedFile {
    fd: OwnedFd,
    /// Length of the prefix that is not reclaimed yet.
    bytes: u64,
}

impl UnlinkedFile {
    fn new(fd: OwnedFd) -> UnlinkedFile {
        let bytes = fstat(&fd).map_or(0, |stat| u64::try_from(stat.st_size).unwrap_or(0));
        UnlinkedFile { fd, bytes }
    }

    /// Frees the next range. Returns whether to close the file, which frees all remaining blocks at once.
    fn reclaim_step(&mut self) -> bool {
        let left = self.bytes.saturating_sub(STEP_BYTES);
        let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let result = fallocate(&self.fd, mode, left, self.bytes - left);
        self.bytes = left;
        result.is_err() || left == 0
    }
}

fn run(directory: &OwnedFd, removed: &Receiver<OwnedFd>, free_bytes: &AtomicU64) {
    let mut files: Vec<UnlinkedFile> = Vec::new();
    let mut pause = MEASUREMENT_INTERVAL;
    loop {
        match removed.recv_timeout(pause) {
            Ok(fd) => files.push(UnlinkedFile::new(fd)),
            Err(RecvTimeoutError::Timeout) => drop(files.pop_if(UnlinkedFile::reclaim_step)),
            Err(RecvTimeoutError::Disconnected) => return,
        }
        let unreclaimed: u64 = files.iter().map(|file| file.bytes).sum();
        let available = fstatvfs(directory).ok().map(|stat| available_bytes(&stat));
        if let Some(available) = available {
            free_bytes.store(available.saturating_add(unreclaimed), Ordering::Relaxed);
        }
        pause = if files.is_empty() {
            MEASUREMENT_INTERVAL
        } else if available.is_some_and(|available| available < unreclaimed) {
            // The log may be waiting for this space.
            Duration::ZERO
        } else {
            STEP_PAUSE
        };
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn file_is_reclaimed_in_steps() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&vec![7; 3 * 1024 * 1024 + 4096]).unwrap();
        file.sync_all().unwrap();
        let allocated = || file.metadata().unwrap().blocks() * 512;
        let mut unlinked = UnlinkedFile::new(file.try_clone().unwrap().into());
        for left in [2 * STEP_BYTES + 4096, STEP_BYTES + 4096, 4096] {
            assert!(!unlinked.reclaim_step());
            // Allow for file system metadata blocks.
            assert!((left..left + 64 * 1024).contains(&allocated()), "{} of {left}", allocated());
        }
        assert!(unlinked.reclaim_step());
        assert_eq!(allocated(), 0);
    }
}
