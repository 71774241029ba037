//! Streams snapshots to backup clients (`docs/design/snapshots.md`). One such download is a *save*.
//!
//! Invariants:
//! - A save's snapshot covers everything that was applied when a ReadIndex round confirmed leadership.
//! - A connection has at most one save, with one disk read in flight and a few pipelined requests. The number
//!   of saves per cell is bounded.
//! - A completed disk read goes to its requester: a save or a follower's snapshot install.
//! - A save never triggers a snapshot that would evict one that is being transferred.
//!
//! Log compaction may still delete a snapshot during a save. The client then starts over.

use std::collections::{BTreeMap, VecDeque};

use lockstep_wire::reply::{Rejection, Reply};
use lockstep_wire::{BackupChunk, LogIndex, SnapshotId, Status};

use crate::cell::Cell;
use crate::cell::calls::Call;
use crate::cell::reads::query::Query;
use crate::effect::{ConnectionId, Effect, Effects};
use crate::input::SnapshotRead;
use crate::time::{Span, Time};

/// Maximum number of concurrent saves per cell.
const SAVES_MAX: usize = 4;
/// Maximum number of chunk requests queued behind the current read. Pipelining hides network latency.
const PIPELINED_MAX: usize = 8;
/// Idle time after which a new save may evict an existing one.
const IDLE_TIMEOUT: Span = Span::from_ms(10_000);
/// Retry hint for a rejected save.
const RETRY_AFTER_MS: u32 = 1_000;

/// The leader's saves in progress.
#[derive(Debug, Default)]
pub(crate) struct Saves {
    by_connection: BTreeMap<ConnectionId, Save>,
    /// Disk reads in flight, in request order. The requester may have disconnected.
    reads: VecDeque<ChunkRead>,
    /// Requests for the chunks after the one being read, in order.
    pipelined: BTreeMap<ConnectionId, VecDeque<Call>>,
}

#[derive(Clone, Copy, Debug)]
struct ChunkRead {
    call: Call,
    snapshot: SnapshotId,
    chunk: u32,
}

#[derive(Clone, Copy, Debug)]
struct Save {
    phase: Phase,
    last_request_at: Time,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    /// Waiting for a ReadIndex round to confirm leadership.
    Confirming,
    /// Waiting for a snapshot that covers `min_index`.
    Waiting { call: Call, min_index: LogIndex },
    /// Reading `chunk` from disk.
    Reading { call: Call, snapshot: SnapshotId, chunk: u32 },
    /// Waiting for the client to request chunk `next`.
    Idle { snapshot: SnapshotId, next: u32 },
}

impl Saves {
    pub(crate) fn on_disconnected(&mut self, connection: ConnectionId) {
        self.by_connection.remove(&connection);
        self.pipelined.remove(&connection);
    }

    /// Drops all saves and returns their pending calls.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = Call> + use<> {
        let saves = std::mem::take(&mut self.by_connection).into_values();
        let calls = saves.filter_map(|save| match save.phase {
            Phase::Waiting { call, .. } | Phase::Reading { call, .. } => Some(call),
            // The call of a `Confirming` save is in the query queue.
            Phase::Confirming | Phase::Idle { .. } => None,
        });
        calls.chain(std::mem::take(&mut self.pipelined).into_values().flatten())
    }

    /// Returns whether another save may start, evicting a timed-out idle one if necessary.
    fn reserve(&mut self, now: Time) -> bool {
        if self.by_connection.len() >= SAVES_MAX {
            let idle = self.by_connection.iter().filter(|(_, save)| save.resume_point().is_some());
            let oldest = idle.min_by_key(|(_, save)| save.last_request_at);
            let oldest = oldest.filter(|(_, save)| now.since(save.last_request_at) > IDLE_TIMEOUT);
            let Some(connection) = oldest.map(|(connection, _)| *connection) else { return false };
            self.by_connection.remove(&connection);
        }
        self.reads.len() < SAVES_MAX
    }

    fn take_read(&mut self, snapshot: SnapshotId, chunk: u32) -> Option<ChunkRead> {
        let at = self.reads.iter().position(|read| (read.snapshot, read.chunk) == (snapshot, chunk))?;
        self.reads.remove(at)
    }

    /// Drops the saves that are waiting for a snapshot and returns their calls.
    fn take_waiting(&mut self) -> Vec<Call> {
        let mut waiting = Vec::new();
        self.by_connection.retain(|_, save| match save.phase {
            Phase::Waiting { call, .. } => {
                waiting.push(call);
                false
            }
            Phase::Confirming | Phase::Reading { .. } | Phase::Idle { .. } => true,
        });
        waiting
    }

    /// Whether a save that has not timed out is using `snapshot`.
    fn is_saving(&self, snapshot: SnapshotId, now: Time) -> bool {
        let is_read = self.reads.iter().any(|read| read.snapshot == snapshot);
        is_read
            || self.by_connection.values().any(|save| {
                let is_fresh = now.since(save.last_request_at) <= IDLE_TIMEOUT;
                is_fresh && save.resume_point().is_some_and(|(idle, _)| idle == snapshot)
            })
    }

    /// Moves the saves that `newest` satisfies to `Reading`. Returns their calls, and whether any save is
    /// still waiting.
    fn take_ready(&mut self, newest: Option<SnapshotId>) -> (Vec<Call>, bool) {
        let (mut ready, mut is_any_waiting) = (Vec::new(), false);
        for save in self.by_connection.values_mut() {
            if let Phase::Waiting { call, min_index } = save.phase {
                if let Some(snapshot) = newest.filter(|newest| newest.index >= min_index) {
                    save.phase = Phase::Reading { call, snapshot, chunk: 0 };
                    ready.push(call);
                } else {
                    is_any_waiting = true;
                }
            }
        }
        (ready, is_any_waiting)
    }
}

impl Save {
    /// The snapshot and the next chunk, if the save is idle.
    fn resume_point(&self) -> Option<(SnapshotId, u32)> {
        match self.phase {
            Phase::Idle { snapshot, next } => Some((snapshot, next)),
            Phase::Confirming | Phase::Waiting { .. } | Phase::Reading { .. } => None,
        }
    }
}

impl Cell {
    /// Handles a chunk request. Chunk 0 of the default snapshot id starts a new save.
    pub(crate) fn on_save(
        &mut self,
        call: Call,
        snapshot: SnapshotId,
        chunk: u32,
        now: Time,
        fx: &mut Effects,
    ) {
        let save = self.saves.by_connection.get(&call.connection).copied();
        if let Some(Save { phase: Phase::Reading { snapshot: current, chunk: read, .. }, .. }) = save
            && snapshot == current
        {
            let pipelined = self.saves.pipelined.entry(call.connection).or_default();
            let next = u64::from(read) + 1 + pipelined.len() as u64;
            if u64::from(chunk) == next && pipelined.len() < PIPELINED_MAX {
                pipelined.push_back(call);
                return;
            }
        }
        if save.is_some_and(|save| save.resume_point().is_none()) {
            return self.reject_save(call, "a save is already in progress on this connection", fx);
        }
        if snapshot == SnapshotId::default() && chunk == 0 {
            self.saves.by_connection.remove(&call.connection);
            return self.begin_save(call, now, fx);
        }
        let idle = save.and_then(|save| save.resume_point()).filter(|(saved, _)| *saved == snapshot);
        let Some((_, next)) = idle else {
            return self.reply(call, &Reply::SnapshotCompacted, fx);
        };
        if chunk != next {
            return self.reject(call, Status::Invalid, &format!("chunk: expected {next}"), fx);
        }
        self.read_chunk(call, snapshot, chunk, now, fx);
    }

    fn begin_save(&mut self, call: Call, now: Time, fx: &mut Effects) {
        if !self.saves.reserve(now) {
            return self.reject_save(call, "too many saves in progress in this cell", fx);
        }
        let Some(round) = self.admit_query(call, self.queries.reads_len(), fx) else { return };
        self.queries.push(round, call, Query::Snapshot);
        self.saves
            .by_connection
            .insert(call.connection, Save { phase: Phase::Confirming, last_request_at: now });
    }

    fn reject_save(&self, call: Call, detail: &str, fx: &mut Effects) {
        let rejection =
            Rejection { retry_after_ms: RETRY_AFTER_MS, ..Rejection::new(Status::Overloaded, detail) };
        self.reply(call, &Reply::Rejected(rejection), fx);
    }

    /// Continues a save after a ReadIndex round has confirmed leadership.
    pub(crate) fn on_save_confirmed(&mut self, call: Call, now: Time, fx: &mut Effects) {
        let min_index = self.table.applied();
        if let Some(save) = self.saves.by_connection.get_mut(&call.connection) {
            save.phase = Phase::Waiting { call, min_index };
            self.advance_saves(now, fx);
        }
    }

    /// Starts reading for saves whose snapshot is ready, and takes a snapshot for the rest.
    pub(crate) fn advance_saves(&mut self, now: Time, fx: &mut Effects) {
        if self.saves.by_connection.is_empty() {
            return;
        }
        let newest = self.raft.newest_snapshot();
        let (ready, is_any_waiting) = self.saves.take_ready(newest);
        for call in ready {
            let snapshot = newest.expect("a ready save has a snapshot");
            self.read_chunk(call, snapshot, 0, now, fx);
        }
        if !is_any_waiting {
            return;
        }
        // A snapshot that is already in progress evicts the older one regardless.
        let older = self.raft.older_snapshot().filter(|_| !self.is_taking_snapshot());
        if older.is_some_and(|(older, is_sent)| is_sent || self.saves.is_saving(older, now)) {
            for call in self.saves.take_waiting() {
                self.reject_save(call, "a new snapshot would evict one that is being saved or sent", fx);
            }
            return;
        }
        self.take_snapshot(now, fx);
    }

    fn read_chunk(&mut self, call: Call, snapshot: SnapshotId, chunk: u32, now: Time, fx: &mut Effects) {
        let save = Save { phase: Phase::Reading { call, snapshot, chunk }, last_request_at: now };
        self.saves.by_connection.insert(call.connection, save);
        self.saves.reads.push_back(ChunkRead { call, snapshot, chunk });
        fx.push(Effect::ReadSnapshot { snapshot, chunk });
    }

    /// Rejects the saves waiting for a snapshot that did not fit on disk.
    pub(crate) fn reject_saves_no_space(&mut self, fx: &mut Effects) {
        for call in self.saves.take_waiting() {
            let rejection = Rejection {
                retry_after_ms: RETRY_AFTER_MS,
                ..Rejection::new(Status::NoSpace, "the leader has no disk space for a snapshot")
            };
            self.reply(call, &Reply::Rejected(rejection), fx);
        }
    }

    /// Handles a completed chunk read.
    pub(crate) fn on_snapshot_read(&mut self, read: &SnapshotRead<'_>, now: Time, fx: &mut Effects) {
        let SnapshotRead { snapshot, chunk, found } = *read;
        if found.is_none() {
            // Forget the unreadable snapshot even if the requester is gone, so that a new one is taken.
            self.raft.forget_snapshot(snapshot);
        }
        let Some(ChunkRead { call, .. }) = self.saves.take_read(snapshot, chunk) else {
            return self.raft.on_snapshot_read(read, now, fx);
        };
        let save = self.saves.by_connection.get_mut(&call.connection);
        // The connection may have closed, or this replica may have stepped down.
        let Some(save) =
            save.filter(|save| matches!(save.phase, Phase::Reading { call: current, .. } if current == call))
        else {
            return;
        };
        match found {
            Some((_, false)) => save.phase = Phase::Idle { snapshot, next: chunk + 1 },
            Some((_, true)) | None => {
                self.saves.by_connection.remove(&call.connection);
            }
        }
        match found {
            Some((bytes, is_last)) => {
                let chunk = BackupChunk { snapshot, chunk, is_last, bytes };
                self.reply(call, &Reply::BackupChunk(chunk), fx);
            }
            None => self.reply(call, &Reply::SnapshotCompacted, fx),
        }
        // Serve the next pipelined request, or fail all of them if no chunks remain.
        let is_finished = !matches!(found, Some((_, false)));
        let Some(pipelined) = self.saves.pipelined.get_mut(&call.connection) else { return };
        match pipelined.pop_front() {
            Some(next) if !is_finished => self.read_chunk(next, snapshot, chunk + 1, now, fx),
            next => {
                let rest = self.saves.pipelined.remove(&call.connection).unwrap_or_default();
                for call in next.into_iter().chain(rest) {
                    self.reply(call, &Reply::SnapshotCompacted, fx);
                }
            }
        }
    }
}
