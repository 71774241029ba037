//! Fuzzes WAL recovery with random disk corruption.
//!
//! Checks that:
//! - Recovery never panics, and either fails or returns an unmodified prefix of the appended records.
//! - Flipped bits in one block silently lose nothing. A block that is zeroed, or replaced with an older segment's, can
//!   look like a torn write, and so lose the last batch but no other.
//! - A superblock is read back exactly as written, or rejected.
//!
//! The WAL's own tests check the specific errors.

use lockstep_wal::disk::{FileName, ShardId, Storage, StorageRead};
use lockstep_wal::layout::{BLOCK_BYTES, SEGMENT_BYTES_MIN};
use lockstep_wal::memory::MemoryDisk;
use lockstep_wal::{Log, RecordKind, Superblock, format, lock_directory};
use lockstep_wire::rng::Rng;
use lockstep_wire::{CellId, ClusterId, Incarnation, LogIndex, NodeId, Term};

use crate::random::SimRng;

const SHARD: ShardId = ShardId(0);
/// Maximum number of batches written before the corruption.
const BATCHES_MAX: u64 = 60;
/// Maximum number of records per batch.
const RECORDS_MAX: u64 = 4;
const PAYLOAD_BYTES_MAX: u64 = 20_000;

type Appended = (RecordKind, Term, LogIndex, Vec<u8>);

fn written_superblock() -> Superblock {
    Superblock {
        cluster: ClusterId([1; 16]),
        node: NodeId(2),
        incarnation: Incarnation([3; 16]),
        shards: 1,
        cells: 2,
        hosted: lockstep_wire::CellSet::all(2),
        segment_bytes: SEGMENT_BYTES_MIN,
    }
}

fn formatted() -> MemoryDisk {
    let mut disk = MemoryDisk::new();
    format(&mut disk, &written_superblock()).expect("an empty disk can be formatted");
    disk
}

/// Writes random batches and returns each entry with its batch number.
fn write(disk: &mut MemoryDisk, rng: &mut SimRng) -> Vec<(u64, Appended)> {
    let superblock = lock_directory(disk).expect("a formatted disk can be claimed");
    let (mut log, _) = Log::open(disk, &superblock, SHARD, 1, &mut |_, _| {}).expect("a new log opens");
    let mut disk_rng = Rng::new(rng.next_u64());
    let mut appended = Vec::new();
    let mut index = LogIndex(0);
    for batch in 0..rng.between(1, BATCHES_MAX) {
        for _ in 0..rng.between(1, RECORDS_MAX) {
            index = index.next();
            let len = rng.below(PAYLOAD_BYTES_MAX);
            let byte = rng.next_u64().to_le_bytes()[0];
            let payload: Vec<u8> = (0..len).map(|at| byte ^ at.to_le_bytes()[0]).collect();
            log.append(CellId(0), RecordKind::Entry, Term(1), index, &payload).expect("within limits");
            appended.push((batch, (RecordKind::Entry, Term(1), index, payload)));
        }
        disk.run_until_idle(&mut log, &mut disk_rng);
    }
    appended
}

/// A damaged block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Corrupted {
    file: FileName,
    offset: u64,
    /// The block has contents that it could have had before it was written.
    may_look_unwritten: bool,
}

/// Corrupts one block of a segment.
fn corrupt(disk: &mut MemoryDisk, rng: &mut SimRng) -> Corrupted {
    let files = disk.list().expect("a healthy disk lists its files");
    let segments: Vec<(FileName, u64)> =
        files.into_iter().filter(|(file, _)| matches!(file, FileName::Segment { .. })).collect();
    let (file, bytes) = segments[rng.index(segments.len())];
    let block_bytes = BLOCK_BYTES as u64;
    // Favor the start of the segment, which is most likely to hold data.
    let blocks = if rng.percent(50) { 8.min(bytes / block_bytes) } else { bytes / block_bytes };
    let offset = rng.below(blocks) * block_bytes;
    let mut block = vec![0; BLOCK_BYTES];
    disk.read(file, offset, &mut block).expect("read block");
    let may_look_unwritten = match rng.below(4) {
        0 => {
            block.fill(0);
            true
        }
        1 => {
            let (other, other_bytes) = segments[rng.index(segments.len())];
            let from = rng.below(other_bytes / block_bytes) * block_bytes;
            disk.read(other, from, &mut block).expect("read block");
            from == offset || block.iter().all(|byte| *byte == 0)
        }
        _ => {
            for _ in 0..rng.between(1, 3) {
                block[rng.index(BLOCK_BYTES)] ^= 1 << rng.below(8);
            }
            false
        }
    };
    disk.write_durable(file, offset, &block).expect("a healthy disk writes");
    Corrupted { file, offset, may_look_unwritten }
}

/// Runs one case of [`Target::Recovery`](super::Target::Recovery).
pub(super) fn recovery(rng: &mut SimRng) -> Result<(), String> {
    let mut disk = formatted();
    let appended = write(&mut disk, rng);
    let mut corrupted: Vec<Corrupted> =
        (0..rng.one_of(&[1, 1, 1, 2, 5])).map(|_| corrupt(&mut disk, rng)).collect();
    corrupted.sort_unstable();
    corrupted.dedup();
    if rng.percent(10) {
        let files = disk.list().expect("a healthy disk lists its files");
        let (file, _) = files[rng.index(files.len())];
        disk.remove(file).expect("a healthy disk removes");
        corrupted.push(Corrupted { file, offset: 0, may_look_unwritten: false });
    }
    let Ok(superblock) = lock_directory(&mut disk) else { return Ok(()) };
    let mut recovered: Vec<Appended> = Vec::new();
    let opened = Log::open(&mut disk, &superblock, SHARD, 2, &mut |_, record| {
        recovered.push((record.kind, record.term, record.index, record.payload.to_vec()));
    });
    if opened.is_err() {
        return Ok(());
    }
    let is_prefix = recovered.iter().zip(&appended).all(|(seen, (_, written))| seen == written);
    if !is_prefix || recovered.len() > appended.len() {
        return Err(format!(
            "after corruption at {corrupted:?}, recovery returned records that were never appended"
        ));
    }
    let last_batch = appended.last().map_or(0, |(batch, _)| *batch);
    let missing = appended.get(recovered.len()).map_or(last_batch + 1, |(batch, _)| *batch);
    let [only] = corrupted[..] else { return Ok(()) };
    if missing < last_batch || (missing == last_batch && !only.may_look_unwritten) {
        return Err(format!(
            "one corrupt block, {corrupted:?}, silently lost batches {missing} to {last_batch}"
        ));
    }
    Ok(())
}

/// Corrupts the superblock file and reads it back.
pub(super) fn superblock(rng: &mut SimRng) -> Result<(), String> {
    let mut disk = formatted();
    let files = disk.list().expect("a healthy disk lists its files");
    let (_, bytes) = files.into_iter().find(|(file, _)| *file == FileName::Superblock).expect("formatted");
    let mut content = vec![0; usize::try_from(bytes).expect("a superblock is short")];
    disk.read(FileName::Superblock, 0, &mut content).expect("the superblock exists");
    for _ in 0..rng.between(1, 6) {
        let at = rng.index(content.len());
        match rng.below(3) {
            0 => content[at] ^= 1 << rng.below(8),
            1 => content[at..].fill(0),
            _ => {
                let len = rng.index(64).min(content.len() - at);
                let from = rng.index(content.len() - len);
                content.copy_within(from..from + len, at);
            }
        }
    }
    disk.write_durable(FileName::Superblock, 0, &content).expect("a healthy disk writes");
    match lock_directory(&mut disk) {
        Ok(read) if read != written_superblock() => {
            Err(format!("a corrupt superblock was accepted as {read:?}"))
        }
        Ok(_) | Err(_) => Ok(()),
    }
}
