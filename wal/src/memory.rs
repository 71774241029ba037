//! A deterministic in-memory disk with fault injection, for tests and the simulator.
//!
//! Behaviour depends only on the calls made and the [`Rng`] passed in. Durable data survives unless an
//! injected fault destroys it. O_DIRECT alignment is asserted.
//!
//! [`Storage`] calls take effect immediately. For a running log, [`MemoryDisk::submit`] queues an operation
//! and [`MemoryDisk::complete`] executes it, in any order that the caller chooses. A crash in between may
//! apply any part of the operation.

mod corruption;
mod fault;
mod inode;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

pub use corruption::Corruption;
pub use fault::{Fault, FaultRates};
use inode::{Inode, Survival};

use lockstep_wire::rng::Rng;

use crate::disk::{Action, DiskDone, DiskError, DiskOp, FileName, OpId, Storage, StorageRead};
use crate::layout::{BLOCK_BYTES, SECTOR_BYTES, ZERO_CHUNK_BYTES};
use crate::log::Log;

const EIO: i32 = 5;

/// Identifies a submitted operation. Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// The result of an executed operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completion {
    /// The log's id for the operation.
    pub op: OpId,
    /// The bytes read, or the error.
    pub result: Result<Vec<u8>, DiskError>,
}

impl Completion {
    /// Borrows this as the argument for [`Log::on_disk_done`].
    pub fn done(&self) -> DiskDone<'_> {
        DiskDone { op: self.op, result: self.result.as_deref().map_err(|error| *error) }
    }
}

#[derive(Clone, Debug)]
struct Pending {
    op: DiskOp,
    bytes: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
enum NameChange {
    Create(FileName, u64),
    Rename(FileName, FileName),
    Remove(FileName),
}

/// An in-memory data directory, which several shards' logs may share.
#[derive(Clone, Debug)]
pub struct MemoryDisk {
    inodes: BTreeMap<u64, Inode>,
    last_inode: u64,
    names: BTreeMap<FileName, u64>,
    durable_names: BTreeMap<FileName, u64>,
    unsynced_names: Vec<NameChange>,
    pending: BTreeMap<Ticket, Pending>,
    last_ticket: u64,
    capacity_bytes: u64,
    faults: VecDeque<Fault>,
    rates: FaultRates,
    is_locked_elsewhere: bool,
    /// Number of mutating [`Storage`] calls left before they start to fail.
    changes_left: Option<u64>,
}

impl Default for MemoryDisk {
    fn default() -> MemoryDisk {
        MemoryDisk::new()
    }
}

impl MemoryDisk {
    /// Creates an empty disk with unlimited capacity and no faults.
    pub fn new() -> MemoryDisk {
        MemoryDisk {
            inodes: BTreeMap::new(),
            last_inode: 0,
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            unsynced_names: Vec::new(),
            pending: BTreeMap::new(),
            last_ticket: 0,
            capacity_bytes: u64::MAX,
            faults: VecDeque::new(),
            rates: FaultRates::default(),
            is_locked_elsewhere: false,
            changes_left: None,
        }
    }

    /// Limits the total file size. A limit below current usage only prevents further allocation.
    pub fn set_capacity(&mut self, bytes: u64) {
        self.capacity_bytes = bytes;
    }

    /// Sets the random fault rates for operations of running logs.
    pub fn set_rates(&mut self, rates: FaultRates) {
        self.rates = rates;
    }

    /// Injects `fault` into the next applicable operation. Scheduled faults fire in order.
    pub fn schedule(&mut self, fault: Fault) {
        self.faults.push_back(fault);
    }

    /// Simulates another process holding the directory lock.
    pub fn set_locked_elsewhere(&mut self, is_locked: bool) {
        self.is_locked_elsewhere = is_locked;
    }

    /// Allows `changes` more mutating [`Storage`] calls and fails the rest, until [`MemoryDisk::lose_power`]
    /// or [`MemoryDisk::kill`]. Used to interrupt startup at any point.
    pub fn stop_after(&mut self, changes: u64) {
        self.changes_left = Some(changes);
    }

    /// Queues an operation of `log` and captures the data to write.
    pub fn submit(&mut self, log: &mut Log, op: DiskOp) -> Ticket {
        let mut bytes = Vec::new();
        match op.action {
            Action::Write { offset, len, .. } | Action::Extend { offset, len, .. } => {
                assert_aligned(offset, len);
                bytes.resize(len, 0xa5);
                log.fill(op.id, &mut bytes);
            }
            Action::WriteZeros { offset, len, .. } => {
                bytes = zeros(offset, len);
            }
            Action::Read { offset, len, .. } => assert_aligned(offset, len),
            Action::Create { .. }
            | Action::Sync { .. }
            | Action::Rename { .. }
            | Action::Remove { .. }
            | Action::SyncDirectory => {}
        }
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        self.pending.insert(ticket, Pending { op, bytes });
        ticket
    }

    /// The submitted operations that have not completed, oldest first.
    pub fn pending(&self) -> impl Iterator<Item = (Ticket, DiskOp)> + '_ {
        self.pending.iter().map(|(ticket, pending)| (*ticket, pending.op))
    }

    /// Executes a submitted operation.
    ///
    /// # Panics
    ///
    /// If `ticket` is not pending.
    pub fn complete(&mut self, ticket: Ticket, rng: &mut Rng) -> Completion {
        let Pending { op, bytes } = self.pending.remove(&ticket).expect("an operation is completed once");
        let fault = self.draw_fault(&op.action, rng);
        let result = match op.action {
            Action::Write { file, offset, .. } => {
                self.write_with(file, offset, &bytes, true, fault, rng).map(|()| Vec::new())
            }
            Action::WriteZeros { file, offset, .. } | Action::Extend { file, offset, .. } => {
                self.write_with(file, offset, &bytes, false, fault, rng).map(|()| Vec::new())
            }
            Action::Read { file, offset, len } => {
                let mut out = vec![0; len];
                match fault {
                    Some(_) => Err(DiskError::Io(EIO)),
                    None => self.read(file, offset, &mut out).map(|()| out),
                }
            }
            Action::Sync { file } => match fault {
                Some(_) => Err(DiskError::Io(EIO)),
                None => self.inode(file).map(|inode| inode.sync()).map(|()| Vec::new()),
            },
            Action::SyncDirectory => match fault {
                Some(_) => Err(DiskError::Io(EIO)),
                None => {
                    self.commit_names();
                    Ok(Vec::new())
                }
            },
            Action::Create { file } => match fault {
                Some(_) => Err(DiskError::NoSpace),
                None => {
                    self.create_or_truncate(file);
                    Ok(Vec::new())
                }
            },
            Action::Rename { from, to } => {
                let replaces = self.names.contains_key(&to);
                let is_snapshot = matches!(to, FileName::Snapshot { .. });
                assert!(is_snapshot || !replaces, "only a snapshot rename may replace a file");
                // The new name may need another block of the directory.
                let is_full = self.used_bytes() + BLOCK_BYTES as u64 > self.capacity_bytes;
                if fault.is_some() || (is_full && rng.bool_ppm(500_000)) {
                    Err(DiskError::NoSpace)
                } else {
                    self.change_name(NameChange::Rename(from, to)).map(|()| Vec::new())
                }
            }
            Action::Remove { file } => self.change_name(NameChange::Remove(file)).map(|()| Vec::new()),
        };
        Completion { op: op.id, result }
    }

    /// Executes the log's operations in order until it issues no more. No other log may be using the disk.
    pub fn run_until_idle(&mut self, log: &mut Log, rng: &mut Rng) {
        loop {
            while let Some(op) = log.poll_op() {
                self.submit(log, op);
            }
            let Some((ticket, _)) = self.pending().next() else {
                return;
            };
            let completion = self.complete(ticket, rng);
            log.on_disk_done(completion.done());
        }
    }

    /// Simulates a process kill. In-flight operations may be partly applied. Unsynced data is kept, but does
    /// not become durable.
    ///
    /// No operation takes effect later. On a real host, the directory's lock ensures that: it lasts until the
    /// last operation has ended, which can be long after the process has exited.
    pub fn kill(&mut self, rng: &mut Rng) {
        self.abandon_pending(rng);
        self.changes_left = None;
    }

    /// Simulates a power loss. In-flight operations may be partly applied, and each unsynced sector and
    /// directory change may be lost independently.
    pub fn lose_power(&mut self, rng: &mut Rng) {
        self.kill(rng);
        for inode in self.inodes.values_mut() {
            let survival = draw_survival(rng);
            inode.lose_power(survival, || rng.bool_ppm(500_000));
        }
        self.names = std::mem::take(&mut self.durable_names);
        for change in std::mem::take(&mut self.unsynced_names) {
            if rng.bool_ppm(500_000) {
                apply(&mut self.names, change);
            }
        }
        self.durable_names = self.names.clone();
        self.drop_unlinked_inodes();
    }

    /// Flips the bits of `mask` in one byte of a file.
    ///
    /// # Panics
    /// If the file does not exist.
    pub fn corrupt(&mut self, file: FileName, offset: u64, mask: u8) {
        self.inode(file).expect("file to corrupt exists").corrupt(offset, mask);
    }

    /// Flips a random bit in a written sector of a random segment. Returns its location, or `None` if there
    /// is no such sector.
    pub fn corrupt_any_segment(&mut self, rng: &mut Rng) -> Option<(FileName, u64)> {
        let segments: Vec<FileName> =
            self.names.keys().copied().filter(|file| matches!(file, FileName::Segment { .. })).collect();
        let at = rng.below((segments.len() as u64).max(1));
        let file = *segments.get(usize::try_from(at).ok()?)?;
        let sector = self.inode(file).ok()?.written_sector(rng.next_u64())?;
        let offset = sector + rng.below(SECTOR_BYTES as u64);
        self.corrupt(file, offset, 1 << rng.below(8));
        Some((file, offset))
    }

    fn inode(&mut self, file: FileName) -> Result<&mut Inode, DiskError> {
        let number = self.names.get(&file).ok_or(DiskError::NotFound)?;
        self.inodes.get_mut(number).ok_or(DiskError::NotFound)
    }

    /// Turns the zeros of every file into holes, as a sparse copy to a file system with blocks of `block_bytes`
    /// does.
    pub fn make_sparse(&mut self, block_bytes: usize) {
        self.inodes.values_mut().for_each(|inode| inode.make_sparse(block_bytes));
    }

    /// The space that all files occupy.
    pub fn used_bytes(&self) -> u64 {
        self.names.values().filter_map(|number| self.inodes.get(number)).map(Inode::allocated_bytes).sum()
    }

    fn write_with(
        &mut self,
        file: FileName,
        offset: u64,
        bytes: &[u8],
        is_durable: bool,
        fault: Option<Fault>,
        rng: &mut Rng,
    ) -> Result<(), DiskError> {
        let offset = match fault {
            None => offset,
            Some(Fault::LostWrite) => return Ok(()),
            Some(Fault::NoSpace) => return Err(DiskError::NoSpace),
            Some(Fault::MisdirectedWrite { blocks }) => {
                let end = self.inode(file)?.bytes;
                let target = offset.saturating_add_signed(blocks * BLOCK_BYTES as i64);
                target.min(end.saturating_sub(bytes.len() as u64))
            }
            // A failed write may have written any of its sectors.
            Some(Fault::WriteError | Fault::SyncError | Fault::ReadError) => {
                if self.has_space(file, offset, bytes.len())? {
                    self.inode(file)?.write(offset, bytes, || rng.bool_ppm(500_000));
                }
                return Err(DiskError::Io(EIO));
            }
        };
        if !self.has_space(file, offset, bytes.len())? {
            return Err(DiskError::NoSpace);
        }
        let inode = self.inode(file)?;
        inode.write(offset, bytes, || true);
        if is_durable {
            inode.make_durable(offset, bytes.len());
        }
        Ok(())
    }

    fn has_space(&mut self, file: FileName, offset: u64, len: usize) -> Result<bool, DiskError> {
        let needed = self.inode(file)?.bytes_needed(offset, len);
        Ok(needed == 0 || self.used_bytes().saturating_add(needed) <= self.capacity_bytes)
    }

    fn create_or_truncate(&mut self, file: FileName) {
        if let Ok(inode) = self.inode(file) {
            inode.truncate();
            return;
        }
        self.last_inode += 1;
        let number = self.last_inode;
        self.inodes.insert(number, Inode::default());
        let change = NameChange::Create(file, number);
        apply(&mut self.names, change);
        self.unsynced_names.push(change);
    }

    fn change_name(&mut self, change: NameChange) -> Result<(), DiskError> {
        let source = match change {
            NameChange::Create(..) => None,
            NameChange::Rename(from, _) | NameChange::Remove(from) => Some(from),
        };
        if source.is_some_and(|source| !self.names.contains_key(&source)) {
            return Err(DiskError::NotFound);
        }
        apply(&mut self.names, change);
        self.unsynced_names.push(change);
        Ok(())
    }

    fn commit_names(&mut self) {
        self.unsynced_names.clear();
        self.durable_names = self.names.clone();
        self.drop_unlinked_inodes();
    }

    fn drop_unlinked_inodes(&mut self) {
        let named: Vec<u64> = self.names.values().chain(self.durable_names.values()).copied().collect();
        self.inodes.retain(|number, _| named.contains(number));
    }

    fn abandon_pending(&mut self, rng: &mut Rng) {
        for Pending { op, bytes } in std::mem::take(&mut self.pending).into_values() {
            let survival = draw_survival(rng);
            match op.action {
                Action::Write { file, offset, .. }
                | Action::WriteZeros { file, offset, .. }
                | Action::Extend { file, offset, .. } => {
                    let has_space = self.has_space(file, offset, bytes.len()) == Ok(true);
                    if let (true, Ok(inode)) = (has_space, self.inode(file)) {
                        inode.write(offset, &bytes, || match survival {
                            Survival::All => true,
                            Survival::None => false,
                            Survival::PerSector => rng.bool_ppm(500_000),
                        });
                    }
                }
                Action::Create { file } if survival == Survival::All => self.create_or_truncate(file),
                // Renaming or removing a missing file has no effect.
                Action::Rename { from, to } if survival == Survival::All => {
                    let _ = self.change_name(NameChange::Rename(from, to));
                }
                Action::Remove { file } if survival == Survival::All => {
                    let _ = self.change_name(NameChange::Remove(file));
                }
                Action::Create { .. }
                | Action::Rename { .. }
                | Action::Remove { .. }
                | Action::Sync { .. }
                | Action::SyncDirectory
                | Action::Read { .. } => {}
            }
        }
    }

    fn draw_fault(&mut self, action: &Action, rng: &mut Rng) -> Option<Fault> {
        if self.faults.front().is_some_and(|fault| fault.applies_to(action)) {
            return self.faults.pop_front();
        }
        self.rates.sample(action, rng)
    }

    /// Counts a mutating [`Storage`] call against [`MemoryDisk::stop_after`].
    fn spend_change(&mut self) -> Result<(), DiskError> {
        match &mut self.changes_left {
            None => Ok(()),
            Some(0) => Err(DiskError::Io(EIO)),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
        }
    }
}

impl StorageRead for MemoryDisk {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        Ok(self.names.iter().map(|(file, number)| (*file, self.inodes[number].bytes)).collect())
    }

    fn read(&mut self, file: FileName, offset: u64, bytes: &mut [u8]) -> Result<(), DiskError> {
        assert_aligned(offset, bytes.len());
        let inode = self.inode(file)?;
        if offset + bytes.len() as u64 > inode.bytes {
            return Err(DiskError::EndOfFile);
        }
        inode.read(offset, bytes);
        Ok(())
    }
}

impl Storage for MemoryDisk {
    fn lock(&mut self) -> Result<(), DiskError> {
        if self.is_locked_elsewhere {
            return Err(DiskError::Locked);
        }
        Ok(())
    }

    fn create(&mut self, file: FileName) -> Result<(), DiskError> {
        if self.names.contains_key(&file) {
            return Err(DiskError::AlreadyExists);
        }
        self.spend_change()?;
        self.create_or_truncate(file);
        Ok(())
    }

    fn write_durable(&mut self, file: FileName, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        assert_aligned(offset, bytes.len());
        self.spend_change()?;
        if !self.has_space(file, offset, bytes.len())? {
            return Err(DiskError::NoSpace);
        }
        let inode = self.inode(file)?;
        inode.write(offset, bytes, || true);
        inode.make_durable(offset, bytes.len());
        Ok(())
    }

    fn write_zeros(&mut self, file: FileName, offset: u64, len: usize) -> Result<(), DiskError> {
        self.spend_change()?;
        if !self.has_space(file, offset, len)? {
            return Err(DiskError::NoSpace);
        }
        self.inode(file).map(|inode| inode.write(offset, &zeros(offset, len), || true))
    }

    fn holes(&mut self, file: FileName) -> Result<Vec<Range<u64>>, DiskError> {
        self.inode(file).map(|inode| inode.holes())
    }

    fn sync(&mut self, file: FileName) -> Result<(), DiskError> {
        self.spend_change()?;
        self.inode(file).map(|inode| inode.sync())
    }

    fn rename(&mut self, from: FileName, to: FileName) -> Result<(), DiskError> {
        self.spend_change()?;
        self.change_name(NameChange::Rename(from, to))
    }

    fn remove(&mut self, file: FileName) -> Result<(), DiskError> {
        self.spend_change()?;
        self.change_name(NameChange::Remove(file))
    }

    fn sync_directory(&mut self) -> Result<(), DiskError> {
        self.spend_change()?;
        self.commit_names();
        Ok(())
    }

    fn free_bytes(&mut self) -> Result<u64, DiskError> {
        Ok(self.capacity_bytes.saturating_sub(self.used_bytes()))
    }
}

fn draw_survival(rng: &mut Rng) -> Survival {
    match rng.below(3) {
        0 => Survival::All,
        1 => Survival::None,
        _ => Survival::PerSector,
    }
}

/// Applies a directory change. Does nothing if its source file was lost.
fn apply(names: &mut BTreeMap<FileName, u64>, change: NameChange) {
    match change {
        NameChange::Create(file, number) => {
            names.insert(file, number);
        }
        NameChange::Rename(from, to) => {
            if let Some(number) = names.remove(&from) {
                names.insert(to, number);
            }
        }
        NameChange::Remove(file) => {
            names.remove(&file);
        }
    }
}

fn zeros(offset: u64, len: usize) -> Vec<u8> {
    assert!(len <= ZERO_CHUNK_BYTES, "zero-fill write is too large");
    assert!(
        offset.is_multiple_of(SECTOR_BYTES as u64) && len.is_multiple_of(SECTOR_BYTES),
        "zero-fill write of {len} bytes at offset {offset} is not sector-aligned"
    );
    vec![0; len]
}

fn assert_aligned(offset: u64, len: usize) {
    assert!(
        offset.is_multiple_of(BLOCK_BYTES as u64) && len.is_multiple_of(BLOCK_BYTES),
        "O_DIRECT transfer of {len} bytes at offset {offset} is not block-aligned"
    );
}
