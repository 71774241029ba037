//! A file of the in-memory disk, with an undo log to simulate power loss.
//!
//! Sectors without an undo entry are durable. All-zero sectors are not stored, so zero-filled segments are
//! cheap.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::layout::SECTOR_BYTES;

type Sector = Box<[u8; SECTOR_BYTES]>;

/// Which unsynced sectors survive a power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Survival {
    All,
    None,
    /// Decided independently for each sector.
    PerSector,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Inode {
    pub(super) bytes: u64,
    durable_bytes: u64,
    sectors: BTreeMap<u64, Sector>,
    /// The last durable contents of each dirty sector. `None` means all zeros.
    undo: BTreeMap<u64, Option<Sector>>,
    /// The sectors that occupy no space.
    holes: BTreeSet<u64>,
}

impl Inode {
    pub(super) fn read(&self, offset: u64, out: &mut [u8]) {
        let first = offset / SECTOR_BYTES as u64;
        for (number, chunk) in (first..).zip(out.chunks_mut(SECTOR_BYTES)) {
            match self.sectors.get(&number) {
                Some(sector) => chunk.copy_from_slice(&sector[..]),
                None => chunk.fill(0),
            }
        }
    }

    /// Writes each sector for which `should_write` returns true.
    pub(super) fn write(&mut self, offset: u64, bytes: &[u8], mut should_write: impl FnMut() -> bool) {
        let first = offset / SECTOR_BYTES as u64;
        for (number, chunk) in (first..).zip(bytes.chunks(SECTOR_BYTES)) {
            if !should_write() {
                continue;
            }
            let mut sector = Box::new([0; SECTOR_BYTES]);
            sector.copy_from_slice(chunk);
            let is_zero = sector.iter().all(|byte| *byte == 0);
            let old =
                if is_zero { self.sectors.remove(&number) } else { self.sectors.insert(number, sector) };
            self.undo.entry(number).or_insert(old);
            self.holes.remove(&number);
            self.bytes = self.bytes.max((number + 1) * SECTOR_BYTES as u64);
        }
    }

    /// Deallocates each aligned unit of `unit_bytes` that holds only zeros.
    pub(super) fn make_sparse(&mut self, unit_bytes: usize) {
        let unit = unit_bytes / SECTOR_BYTES;
        for first in (0..self.bytes / SECTOR_BYTES as u64).step_by(unit) {
            let numbers = first..first + unit as u64;
            if self.sectors.range(numbers.clone()).next().is_none() {
                self.holes.extend(numbers);
            }
        }
    }

    pub(super) fn holes(&self) -> Vec<Range<u64>> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for start in self.holes.iter().map(|number| number * SECTOR_BYTES as u64) {
            let end = start + SECTOR_BYTES as u64;
            match ranges.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => ranges.push(start..end),
            }
        }
        ranges
    }

    pub(super) fn allocated_bytes(&self) -> u64 {
        self.bytes - (self.holes.len() * SECTOR_BYTES) as u64
    }

    /// The space that a write would allocate.
    pub(super) fn bytes_needed(&self, offset: u64, len: usize) -> u64 {
        let end = offset + len as u64;
        let holes = self.holes.range(offset / SECTOR_BYTES as u64..end / SECTOR_BYTES as u64).count();
        end.saturating_sub(self.bytes) + (holes * SECTOR_BYTES) as u64
    }

    pub(super) fn make_durable(&mut self, offset: u64, len: usize) {
        let first = offset / SECTOR_BYTES as u64;
        let end = (offset + len as u64) / SECTOR_BYTES as u64;
        let numbers: Vec<u64> = self.undo.range(first..end).map(|(number, _)| *number).collect();
        for number in numbers {
            self.undo.remove(&number);
        }
        self.durable_bytes = self.durable_bytes.max(offset + len as u64);
    }

    pub(super) fn sync(&mut self) {
        self.undo.clear();
        self.durable_bytes = self.bytes;
    }

    pub(super) fn truncate(&mut self) {
        *self = Inode::default();
    }

    pub(super) fn lose_power(&mut self, survival: Survival, mut coin: impl FnMut() -> bool) {
        let mut survives = || match survival {
            Survival::All => true,
            Survival::None => false,
            Survival::PerSector => coin(),
        };
        for (number, old) in std::mem::take(&mut self.undo) {
            if survives() {
                continue;
            }
            match old {
                Some(sector) => self.sectors.insert(number, sector),
                None => self.sectors.remove(&number),
            };
        }
        if self.bytes != self.durable_bytes && !survives() {
            self.bytes = self.durable_bytes;
            self.sectors.split_off(&self.bytes.div_ceil(SECTOR_BYTES as u64));
        }
        self.durable_bytes = self.bytes;
    }

    /// Flips bits at rest, bypassing the undo log.
    pub(super) fn corrupt(&mut self, offset: u64, mask: u8) {
        let number = offset / SECTOR_BYTES as u64;
        let sector = self.sectors.entry(number).or_insert_with(|| Box::new([0; SECTOR_BYTES]));
        let within = usize::try_from(offset % SECTOR_BYTES as u64).expect("a sector is small");
        sector[within] ^= mask;
    }

    /// The offset of the `nth` non-zero sector, wrapping around.
    pub(super) fn written_sector(&self, nth: u64) -> Option<u64> {
        let at = usize::try_from(nth % (self.sectors.len() as u64).max(1)).ok()?;
        self.sectors.keys().nth(at).map(|number| number * SECTOR_BYTES as u64)
    }
}
