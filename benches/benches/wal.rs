//! Measures group commit and recovery of the WAL, by the number of entries per batch.
//!
//! Both use real files in the target directory, with the node's disk driver. Recovery reads and verifies the
//! entries, but does not apply them.

use std::time::{Duration, Instant};

use criterion::{BenchmarkId, Criterion, SamplingMode, Throughput};
use lockstep_benches::log_writer::LogWriter;
use lockstep_benches::table::Bench;
use lockstep_io::storage::DataDirectory;
use lockstep_wal::disk::ShardId;
use lockstep_wal::layout::UNCOVERED_ENTRIES_MAX;
use lockstep_wal::{Log, RecordKind, Superblock, format, lock_directory};
use lockstep_wire::{CellSet, ClusterId, Incarnation, LogIndex, NodeId, Term};
use tempfile::TempDir;

const BATCH_ENTRIES: [usize; 4] = [1, 16, 256, 1_024];
/// The length of the log that is recovered.
const RECOVERED_BATCHES: usize = 512;
/// Smaller than the default, so that the warm-up covers preallocation.
const SEGMENT_BYTES: u64 = 4 << 20;

/// Returns the encoded entries of `count` acquires.
fn entries(count: usize) -> Vec<Box<[u8]>> {
    let mut bench = Bench::new();
    bench.record_entries(true);
    bench.fill(1, count as u64);
    let mut entries = bench.take_entries();
    entries.split_off(entries.len() - count)
}

fn create() -> anyhow::Result<(TempDir, LogWriter)> {
    let data = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let superblock = Superblock {
        cluster: ClusterId([1; 16]),
        node: NodeId(1),
        incarnation: Incarnation([1; 16]),
        shards: 1,
        cells: 1,
        hosted: CellSet::all(1),
        segment_bytes: SEGMENT_BYTES,
    };
    format(&mut DataDirectory::open(data.path())?, &superblock)?;
    let (log, _) = recover(&data, 1)?;
    let writer = LogWriter::new(&DataDirectory::open(data.path())?, log, Term(1), LogIndex(0))?;
    Ok((data, writer))
}

/// Opens the log as a starting node does, and counts its entries. `start` must differ from that of earlier
/// calls.
fn recover(data: &TempDir, start: u64) -> anyhow::Result<(Log, usize)> {
    let mut directory = DataDirectory::open(data.path())?;
    let superblock = lock_directory(&mut directory)?;
    let mut count = 0;
    let (log, _) = Log::open(&mut directory, &superblock, ShardId(0), start, &mut |_, record| {
        count += usize::from(record.kind == RecordKind::Entry);
    })?;
    Ok((log, count))
}

/// Times one commit. An untimed, empty snapshot lets the WAL recycle its segments.
fn time_commit(writer: &mut LogWriter, batch: &[Box<[u8]>]) -> Duration {
    if writer.is_snapshot_due(UNCOVERED_ENTRIES_MAX) {
        writer.write_snapshot(|_| true).expect("failed to write a snapshot");
    }
    let started = Instant::now();
    writer.commit(batch).expect("failed to commit");
    started.elapsed()
}

fn bench_commit(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("wal/commit");
    group.sampling_mode(SamplingMode::Flat);
    for count in BATCH_ENTRIES {
        let batch = entries(count);
        let (_data, mut writer) = create().expect("failed to create a log");
        group.throughput(Throughput::Elements(count as u64));
        group.bench_function(BenchmarkId::from_parameter(count), |bencher| {
            bencher.iter_custom(|commits| (0..commits).map(|_| time_commit(&mut writer, &batch)).sum());
        });
    }
    group.finish();
}

fn bench_recovery(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("wal/recover");
    group.sampling_mode(SamplingMode::Flat).sample_size(20);
    for count in BATCH_ENTRIES {
        let batch = entries(count);
        let (data, mut writer) = create().expect("failed to create a log");
        for _ in 0..RECOVERED_BATCHES {
            writer.commit(&batch).expect("failed to commit");
        }
        drop(writer);
        let total = count * RECOVERED_BATCHES;
        let mut start = 1;
        group.throughput(Throughput::Elements(total as u64));
        group.bench_function(BenchmarkId::from_parameter(count), |bencher| {
            bencher.iter(|| {
                start += 1;
                let (_, recovered) = recover(&data, start).expect("failed to recover");
                assert_eq!(recovered, total);
            });
        });
    }
    group.finish();
}

fn main() {
    lockstep_local::skip_unless!(lockstep_loadgen::require_io_uring());
    let mut criterion = Criterion::default().configure_from_args();
    bench_commit(&mut criterion);
    bench_recovery(&mut criterion);
    criterion.final_summary();
}
