//! Bounds on a node's disk and memory usage during a soak. A check with too few samples fails.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::Path;
use std::{fs, io};

use lockstep_local::summary::median;
use lockstep_wal::disk::FileName;
use lockstep_wal::layout::LIVE_SEGMENTS_MAX;

use crate::host::gauge::allocated_bytes;
use crate::report::Check;

/// Includes the segment that is being zero-filled.
const SEGMENTS_MAX: u64 = LIVE_SEGMENTS_MAX + 1;
/// Includes snapshots that are being written or deleted.
const SNAPSHOTS_MAX: u64 = 4;
/// Allowance for the superblock and file system metadata.
const OTHER_BYTES_MAX: u64 = 64 * 1024;
const GROWTH_FACTOR_MAX: f64 = 1.1;
/// Memory that the allocator may retain after a snapshot.
const GROWTH_MIB_MAX: f64 = 16.0;
/// Variation in the snapshot size of one session, caused by in-flight locks and retained results.
const CLIENT_BYTES_MAX: u64 = 4 * 1024;

/// Peak usage of a data directory with one cell.
#[derive(Clone, Debug, Default)]
pub(super) struct DiskUsage {
    segments: u64,
    snapshots: u64,
    bytes: u64,
    /// Size of every complete snapshot seen, by log index.
    snapshot_bytes: BTreeMap<u64, u64>,
}

impl DiskUsage {
    pub(super) fn sample(&mut self, directory: &Path) -> io::Result<()> {
        let mut segments = 0;
        let mut snapshots = 0;
        let mut bytes = 0;
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let metadata = match entry.metadata() {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                result => result?,
            };
            bytes += allocated_bytes(&metadata);
            match entry.file_name().to_str().and_then(FileName::parse) {
                Some(FileName::Segment { .. } | FileName::Staging { .. }) => segments += 1,
                Some(FileName::SnapshotStaging { .. }) => snapshots += 1,
                Some(FileName::Snapshot { index, .. }) => {
                    snapshots += 1;
                    self.snapshot_bytes.insert(index.0, metadata.len());
                }
                _ => {}
            }
        }
        self.segments = self.segments.max(segments);
        self.snapshots = self.snapshots.max(snapshots);
        self.bytes = self.bytes.max(bytes);
        Ok(())
    }

    pub(super) fn check_peak(&self, segment_bytes: u64) -> Check {
        let DiskUsage { segments, snapshots, bytes, .. } = *self;
        let largest = self.snapshot_bytes.values().max().unwrap_or(&0);
        let limit = SEGMENTS_MAX * segment_bytes + SNAPSHOTS_MAX * largest + OTHER_BYTES_MAX;
        Check::new(
            "disk",
            (1..=SEGMENTS_MAX).contains(&segments) && snapshots <= SNAPSHOTS_MAX && bytes <= limit,
            format!(
                "peak of {}/{} MiB, {segments}/{SEGMENTS_MAX} segments, \
                 {snapshots}/{SNAPSHOTS_MAX} snapshots",
                bytes >> 20,
                limit >> 20
            ),
        )
    }

    /// Compares the sizes of the first and last snapshots in `indexes`.
    pub(super) fn check_snapshots(&self, indexes: RangeInclusive<u64>, clients: u32) -> Check {
        let mut sizes = self.snapshot_bytes.iter().filter(|(index, _)| indexes.contains(index));
        let (Some((_, first)), Some((_, last))) = (sizes.next(), sizes.next_back()) else {
            return Check::new(
                "snapshots",
                false,
                "too few snapshots; increase --writes or reduce --segment-mib",
            );
        };
        let limit = first + u64::from(clients) * CLIENT_BYTES_MAX;
        Check::new("snapshots", *last <= limit, format!("{first} bytes, then {last} (limit {limit})"))
    }
}

/// Compares the medians of the second and last quarters of one process's evenly spaced RSS samples.
#[expect(clippy::cast_precision_loss, reason = "sizes are far below 2^52")]
pub(super) fn check_memory(kib: &[u64]) -> Check {
    let quarter = |number: usize| {
        let samples = &kib[kib.len() * (number - 1) / 4..kib.len() * number / 4];
        median(samples.iter().map(|kib| *kib as f64 / 1024.0))
    };
    let (Some(before), Some(after)) = (quarter(2), quarter(4)) else {
        return Check::new("memory", false, "too few samples; increase --writes");
    };
    let limit = before * GROWTH_FACTOR_MAX + GROWTH_MIB_MAX;
    Check::new("memory", after <= limit, format!("{before:.1} MiB, then {after:.1} (limit {limit:.1})"))
}

#[cfg(test)]
mod tests {
    use lockstep_wire::{CellId, LogIndex};

    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn peak_includes_deleted_files() {
        let directory = tempfile::tempdir().unwrap();
        let name = FileName::Snapshot { cell: CellId(0), index: LogIndex(7) };
        let snapshot = directory.path().join(name.to_string());
        fs::write(directory.path().join("superblock"), [1; 8_192]).unwrap();
        fs::write(&snapshot, [1; 5_000]).unwrap();
        let mut usage = DiskUsage::default();
        usage.sample(directory.path()).unwrap();
        fs::remove_file(snapshot).unwrap();
        usage.sample(directory.path()).unwrap();
        assert_eq!((usage.segments, usage.snapshots, usage.snapshot_bytes[&7]), (0, 1, 5_000));
        assert!(usage.bytes >= 8_192 + 5_000, "{usage:?}");
    }

    #[test]
    fn disk_is_bounded_in_files_and_bytes() {
        let passes = |segments, snapshots, mib| {
            let snapshot_bytes = [(1, MIB)].into();
            DiskUsage { segments, snapshots, bytes: mib * MIB, snapshot_bytes }.check_peak(MIB).passed
        };
        assert!(passes(SEGMENTS_MAX, SNAPSHOTS_MAX, SEGMENTS_MAX + SNAPSHOTS_MAX));
        assert!(!passes(1, 1, SEGMENTS_MAX + SNAPSHOTS_MAX + 1));
        assert!(!passes(SEGMENTS_MAX + 1, 1, 1));
        assert!(!passes(1, SNAPSHOTS_MAX + 1, 1));
        assert!(!passes(0, 0, 0), "no samples");
    }

    #[test]
    fn snapshot_growth_is_detected() {
        let snapshot_bytes = [(10, 50), (20, 100_000), (30, 300_000), (40, 104_000)].into();
        let usage = DiskUsage { snapshot_bytes, ..DiskUsage::default() };
        assert!(usage.check_snapshots(20..=40, 1).passed);
        assert!(!usage.check_snapshots(20..=30, 1).passed);
        assert!(!usage.check_snapshots(20..=29, 1).passed, "only one snapshot");
    }

    #[test]
    fn memory_growth_is_detected() {
        let passes = |last: u64| check_memory(&[1, 100, 100, last].map(|mib| mib << 10)).passed;
        assert!(passes(126) && !passes(127));
        assert!(!check_memory(&[1]).passed, "only one sample");
    }
}
