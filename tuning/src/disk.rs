//! Read-only checks of the disk and file system that hold the data directory.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use lockstep_io::probe;

use crate::measurements::{DurableWrites, Measurements};
use crate::{Check, CheckStatus};

pub(crate) fn observe(directory: &Path) -> Vec<Check> {
    vec![filesystem(directory), scheduler(directory), write_cache(directory)]
}

fn filesystem(directory: &Path) -> Check {
    let subject = "file system";
    let rationale = "acknowledged writes must survive power loss; on ext4 and xfs, \
        overwriting in place needs no metadata update";
    match probe::filesystem(directory) {
        Ok(name) if name == "tmpfs" || name == "ramfs" => {
            let advice = "use it only for experiments: a reboot loses all data";
            Check::new(subject, CheckStatus::Warning, format!("{name} (in memory)"), rationale, Some(advice))
        }
        Ok(name) if name == "ext4" || name == "xfs" => {
            Check::new(subject, CheckStatus::Ok, name, rationale, None)
        }
        Ok(name) => {
            let advice = "compare the write latency with ext4 or xfs, and verify that the underlying storage \
             persists acknowledged writes";
            Check::new(subject, CheckStatus::Warning, name, rationale, Some(advice))
        }
        Err(error) => Check::new(subject, CheckStatus::Unknown, error.to_string(), rationale, None),
    }
}

/// The sysfs `queue` directory of the block device that holds `directory`, if any.
fn queue(directory: &Path) -> Option<PathBuf> {
    let device = fs::metadata(directory).ok()?.dev();
    let link = format!("/sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    let device = fs::canonicalize(link).ok()?;
    // For a partition, the queue belongs to the parent device.
    [device.join("queue"), device.parent()?.join("queue")].into_iter().find(|queue| queue.is_dir())
}

fn scheduler(directory: &Path) -> Check {
    let rationale = "the log has one small durable write in flight at a time, \
        so an I/O scheduler only adds latency unless the disk is shared";
    let schedulers = queue(directory).and_then(|queue| fs::read_to_string(queue.join("scheduler")).ok());
    let Some(schedulers) = schedulers else {
        return Check::new(
            "disk scheduler",
            CheckStatus::Unknown,
            "no block device is visible",
            rationale,
            None,
        );
    };
    let schedulers = schedulers.trim();
    if schedulers.contains("[none]") || schedulers == "none" {
        Check::new("disk scheduler", CheckStatus::Ok, schedulers, rationale, None)
    } else {
        let advice = "compare the latency below with: echo none > /sys/block/<disk>/queue/scheduler";
        Check::new("disk scheduler", CheckStatus::Warning, schedulers, rationale, Some(advice))
    }
}

fn write_cache(directory: &Path) -> Check {
    let rationale = "with a volatile cache (`write back`), every durable write needs a flush; \
        a disk that reports `write through` must really persist each write";
    let cache = queue(directory).and_then(|queue| fs::read_to_string(queue.join("write_cache")).ok());
    match cache {
        Some(cache) => Check::new("disk write cache", CheckStatus::Ok, cache.trim(), rationale, None),
        None => Check::new(
            "disk write cache",
            CheckStatus::Unknown,
            "no block device is visible",
            rationale,
            None,
        ),
    }
}

/// Summarizes the measured latency of durable writes.
pub(crate) fn latency(figures: &io::Result<Measurements>) -> Check {
    let subject = "durable write latency";
    let rationale = "an uncontended grant takes at least one durable write, \
        in parallel on a majority of replicas, plus a network round trip";
    let writes = match figures {
        Ok(figures) => &figures.durable_writes,
        Err(error) => {
            let observed = format!("could not be measured: {error}");
            return Check::new(subject, CheckStatus::Unknown, observed, rationale, None);
        }
    };
    let describe = |DurableWrites { writers, p50_us, p99_us, max_us }: &DurableWrites| {
        format!("{writers} concurrent: p50 {p50_us} us, p99 {p99_us} us, max {max_us} us")
    };
    let ends = [writes.first(), writes.last()].into_iter().flatten().map(describe).collect::<Vec<_>>();
    let observed = format!("4 KiB writes to zero-filled space, {}", ends.join("; "));
    let advice = "if this is implausibly fast for the disk, it may acknowledge writes before persisting \
        them; check with the vendor or provider";
    Check::new(subject, CheckStatus::Ok, observed, rationale, Some(advice))
}
