//! Streaming snapshot loader.
//!
//! Loading has two stages that read the same chunks and can be pipelined on two threads: first sessions and
//! their claims, then locks with their holds and waits. Records are inserted through the normal mutators,
//! which rebuild the indexes and the digest.
//!
//! Any input yields either a typed error or a consistent table with the digest given in the header. No
//! allocation is sized by an unchecked length from the input.

mod items;
mod locks;
mod sessions;

use lockstep_wire::mutant;
use lockstep_wire::{Epoch, LogIndex};

pub use self::locks::LockLoader;
pub use self::sessions::SessionLoader;
use super::SnapshotError;
use super::item::Header;
use crate::table::limits::Limits;
use crate::table::record::SessionSlot;
use crate::table::state::Table;

/// Builds a table from snapshot chunks.
#[derive(Debug)]
pub struct TableLoader {
    sessions: SessionLoader,
    locks: LockLoader,
    /// The owning session of each hold and wait in the current chunk that has one.
    owners: Vec<SessionSlot>,
    error: Option<SnapshotError>,
}

type LoadResult<T> = Result<T, SnapshotError>;

impl TableLoader {
    /// Creates a loader for a cell with the given limits.
    ///
    /// # Panics
    /// Panics if the limits are inconsistent.
    pub fn new(limits: Limits) -> TableLoader {
        TableLoader::from_stages(SessionLoader::new(limits), LockLoader::new(limits))
    }

    /// Combines two stages that have consumed the same bytes.
    pub fn from_stages(sessions: SessionLoader, locks: LockLoader) -> TableLoader {
        TableLoader { sessions, locks, owners: Vec::new(), error: None }
    }

    /// Consumes the next chunk.
    ///
    /// # Errors
    /// Fails if the snapshot is invalid. All later calls return the same error.
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.unless_failed(|loader| {
            loader.owners.clear();
            loader.sessions.push(bytes, &mut loader.owners)?;
            loader.locks.push(bytes, &loader.owners)
        })
    }

    /// Returns the snapshot's applied index, once the header has been read.
    pub fn applied(&self) -> Option<LogIndex> {
        self.locks.header().map(|header| header.meta.applied)
    }

    /// Moves the table out of the loader. Call this after the last chunk.
    ///
    /// # Errors
    /// Fails if the snapshot is invalid or incomplete. All later calls return the same error.
    pub fn finish(&mut self) -> Result<Table, SnapshotError> {
        self.unless_failed(|loader| {
            let (table, recorded) = loader.locks.finish()?;
            table.take_sessions(loader.sessions.finish()?);
            let loaded = table.digest();
            mutant!(WindowLostInSnapshot, { table.forget_windows() });
            if recorded != loaded {
                return Err(SnapshotError::DigestMismatch { recorded, loaded });
            }
            let empty = empty_table(table.limits);
            Ok(std::mem::replace(table, empty))
        })
    }

    /// Runs `step` unless an earlier step failed, and records its error.
    fn unless_failed<T>(&mut self, step: impl FnOnce(&mut TableLoader) -> LoadResult<T>) -> LoadResult<T> {
        if let Some(error) = self.error {
            return Err(error);
        }
        step(self).inspect_err(|error| self.error = Some(*error))
    }

    /// Frees a bounded part of an abandoned load. Returns `true` if more remains.
    ///
    /// After the first call, the loader may only be freed further or dropped.
    pub fn free_slice(&mut self) -> bool {
        self.sessions.free_slice() | self.locks.free_slice()
    }

    #[cfg(test)]
    pub(crate) fn ended_len(&self) -> usize {
        self.sessions.ended_len()
    }
}

/// A placeholder until the header has been read.
fn empty_table(limits: Limits) -> Table {
    Table::new(Epoch(0), limits)
}

fn init_from_header(table: &mut Table, header: &Header) -> LoadResult<()> {
    let limits = table.limits;
    if header.limits != limits.fields() {
        return Err(SnapshotError::LimitsMismatch);
    }
    check(header.ended_keys <= limits.ended_keys_max, "ended_keys")?;
    check(header.sessions <= limits.sessions_max, "sessions")?;
    check(header.locks <= limits.locks_max, "locks")?;
    *table = Table::from_meta(limits, header.meta);
    Ok(())
}

fn check(condition: bool, field: &'static str) -> LoadResult<()> {
    if condition { Ok(()) } else { Err(SnapshotError::Inconsistent(field)) }
}
