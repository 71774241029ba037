//! A baseline node's data file, with group commit.
//!
//! At most one write is in flight; records staged in the meantime go into the next one. Writes wrap around at
//! the end of the file, so no blocks are ever allocated.

use std::io::IoSlice;
use std::os::fd::OwnedFd;
use std::path::Path;

use anyhow::{Context, ensure};
use lockstep_io::{AlignedBuf, Completion, Durability, File, FileIo, Ring, Token};
use lockstep_wal::layout::{BATCH_BYTES_MAX, BATCH_HEADER_BYTES, BLOCK_BYTES, RECORD_HEADER_BYTES};
use rustix::fs::{Mode, OFlags};

const FILE_BYTES: usize = 32 * 1024 * 1024;

/// Creates a zero-filled data file.
pub(super) fn prepare(path: &Path) -> anyhow::Result<OwnedFd> {
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::TRUNC | OFlags::DIRECT | OFlags::CLOEXEC;
    let file = rustix::fs::open(path, flags, Mode::RUSR | Mode::WUSR)
        .with_context(|| format!("cannot open {} with O_DIRECT", path.display()))?;
    let zeros = AlignedBuf::zeroed(BATCH_BYTES_MAX);
    for offset in (0..FILE_BYTES).step_by(BATCH_BYTES_MAX) {
        let written = rustix::io::pwritev(&file, &[IoSlice::new(&zeros)], offset as u64)?;
        ensure!(written == zeros.len(), "short write while zero-filling {}", path.display());
    }
    rustix::fs::fsync(&file)?;
    Ok(file)
}

pub(super) struct Disk {
    file: File,
    /// `None` while a write is in flight.
    buffer: Option<AlignedBuf>,
    /// Complete records waiting for the next write.
    staged: Vec<u8>,
    /// End offset of each record in `staged`.
    ends: Vec<usize>,
    offset: usize,
    batches: u64,
    /// Number of records in the in-flight write.
    writing: u64,
    durable: u64,
}

impl Disk {
    pub(super) fn new(ring: &Ring, file: OwnedFd) -> Disk {
        Disk {
            file: ring.adopt_file(file),
            buffer: Some(AlignedBuf::zeroed(BATCH_BYTES_MAX)),
            staged: Vec::new(),
            ends: Vec::new(),
            offset: 0,
            batches: 0,
            writing: 0,
            durable: 0,
        }
    }

    /// Returns the number of durable records.
    pub(super) fn durable(&self) -> u64 {
        self.durable
    }

    /// Stages a record with a header of the same size as the WAL's.
    pub(super) fn append(&mut self, index: u64, payload: &[u8]) {
        let mut header = [0; RECORD_HEADER_BYTES];
        let length = u32::try_from(payload.len()).expect("payload length fits in u32");
        header[..4].copy_from_slice(&length.to_le_bytes());
        header[16..24].copy_from_slice(&index.to_le_bytes());
        self.staged.extend_from_slice(&header);
        self.staged.extend_from_slice(payload);
        self.ends.push(self.staged.len());
    }

    /// Writes the staged records, unless a write is in flight.
    pub(super) fn submit(&mut self, ring: &Ring, token: Token) {
        if self.ends.is_empty() {
            return;
        }
        let Some(mut buffer) = self.buffer.take() else { return };
        let count = self.ends.partition_point(|end| BATCH_HEADER_BYTES + end <= BATCH_BYTES_MAX);
        let bytes = self.ends[count - 1];
        let extent = (BATCH_HEADER_BYTES + bytes).next_multiple_of(BLOCK_BYTES);
        if self.offset + extent > FILE_BYTES {
            self.offset = 0;
        }
        self.batches += 1;
        let (header, rest) = buffer[..extent].split_at_mut(BATCH_HEADER_BYTES);
        rest[..bytes].copy_from_slice(&self.staged[..bytes]);
        rest[bytes..].fill(0);
        header.fill(0);
        header[..8].copy_from_slice(&self.batches.to_le_bytes());
        let checksum = crc32fast::hash(rest);
        header[8..12].copy_from_slice(&checksum.to_le_bytes());
        ring.write(self.file, buffer, 0..extent, self.offset as u64, Durability::Durable, token);
        self.offset += extent;
        self.writing = count as u64;
        self.staged.drain(..bytes);
        self.ends.drain(..count);
        self.ends.iter_mut().for_each(|end| *end -= bytes);
    }

    pub(super) fn on_completion(&mut self, completion: Completion<'_>) -> anyhow::Result<()> {
        let Completion::Written { buffer, result, .. } = completion else {
            unreachable!("only writes are submitted")
        };
        let written = result.context("a durable write failed")?;
        ensure!(written >= BLOCK_BYTES && written.is_multiple_of(BLOCK_BYTES), "short write");
        self.buffer = Some(buffer);
        self.durable += std::mem::take(&mut self.writing);
        Ok(())
    }
}
