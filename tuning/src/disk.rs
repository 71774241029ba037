//! Read-only checks of the disk and file system that hold the data directory.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use lockstep_io::probe;

use crate::measurements::{DurableWrites, Measurements};
use crate::{Check, CheckStatus};

pub(crate) fn observe(directory: &Path) -> Vec<Check> {
    let queue = queue(directory);
    vec![filesystem(directory), scheduler(queue.as_deref()), write_cache(queue.as_deref())]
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

/// Reads one of a queue's settings, or says why it cannot be read.
fn setting(queue: Option<&Path>, name: &str) -> Result<String, String> {
    let path = queue.ok_or("no block device is visible")?.join(name);
    let text =
        fs::read_to_string(&path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    Ok(text.trim().to_owned())
}

fn scheduler(queue: Option<&Path>) -> Check {
    let subject = "disk scheduler";
    let rationale = "the log has one small durable write in flight at a time, \
        so an I/O scheduler only adds latency unless the disk is shared";
    // A device such as an LVM volume or a RAID array leaves the scheduling to its disks.
    if queue.is_some_and(|queue| matches!(queue.join("scheduler").try_exists(), Ok(false))) {
        let observed = "this block device has no scheduler, but the disks under it may have one";
        return Check::new(subject, CheckStatus::Unknown, observed, rationale, None);
    }
    match setting(queue, "scheduler") {
        Ok(schedulers) if schedulers.contains("[none]") || schedulers == "none" => {
            Check::new(subject, CheckStatus::Ok, schedulers, rationale, None)
        }
        Ok(schedulers) => {
            let advice = "compare the latency below with: echo none > /sys/block/<disk>/queue/scheduler";
            Check::new(subject, CheckStatus::Warning, schedulers, rationale, Some(advice))
        }
        Err(reason) => Check::new(subject, CheckStatus::Unknown, reason, rationale, None),
    }
}

fn write_cache(queue: Option<&Path>) -> Check {
    let subject = "disk write cache";
    let rationale = "with a volatile cache (`write back`), every durable write needs a flush; \
        a disk that reports `write through` must really persist each write";
    match setting(queue, "write_cache") {
        Ok(cache) => Check::new(subject, CheckStatus::Ok, cache, rationale, None),
        Err(reason) => Check::new(subject, CheckStatus::Unknown, reason, rationale, None),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_without_a_setting_is_not_reported_as_invisible() {
        let queue = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/tuning-empty-queue");
        fs::create_dir_all(&queue).expect("the directory is created");
        assert!(scheduler(Some(&queue)).observed.contains("has no scheduler"));
        assert!(write_cache(Some(&queue)).observed.contains("write_cache"));
        for check in [scheduler(None), write_cache(None)] {
            assert_eq!(check.observed, "no block device is visible");
        }
    }
}
