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
use lockstep_wire::{BackupChunk, CellId, LogIndex, SnapshotId, Status};

use crate::cell::calls::Call;
use crate::effect::{ConnectionId, Effect, Effects};
use crate::input::SnapshotRead;
use crate::raft::Raft;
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
    cell: CellId,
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
    pub(crate) fn new(cell: CellId) -> Saves {
        Saves { cell, ..Saves::default() }
    }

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
            let idle = self.by_connection.iter().filter(|(_, save)| matches!(save.phase, Phase::Idle { .. }));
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

    /// Whether a save that has not timed out is using `snapshot`.
    fn is_saving(&self, snapshot: SnapshotId, now: Time) -> bool {
        let is_read = self.reads.iter().any(|read| read.snapshot == snapshot);
        is_read
            || self.by_connection.values().any(|save| {
                let is_fresh = now.since(save.last_request_at) <= IDLE_TIMEOUT;
                is_fresh && matches!(save.phase, Phase::Idle { snapshot: idle, .. } if idle == snapshot)
            })
    }

    /// Handles a chunk request. Chunk 0 of the default snapshot id starts a new save. Returns whether to
    /// [`Saves::begin`] one.
    pub(super) fn on_request(
        &mut self,
        call: Call,
        snapshot: SnapshotId,
        chunk: u32,
        now: Time,
        fx: &mut Effects,
    ) -> bool {
        let phase = self.by_connection.get(&call.connection).map(|save| save.phase);
        if let Some(Phase::Reading { snapshot: current, chunk: read, .. }) = phase
            && snapshot == current
        {
            let pipelined = self.pipelined.entry(call.connection).or_default();
            let next = u64::from(read) + 1 + pipelined.len() as u64;
            if u64::from(chunk) == next && pipelined.len() < PIPELINED_MAX {
                pipelined.push_back(call);
                return false;
            }
        }
        match phase {
            Some(Phase::Confirming | Phase::Waiting { .. } | Phase::Reading { .. }) => {
                self.reject(call, Status::Overloaded, "a save is already in progress on this connection", fx);
            }
            _ if snapshot == SnapshotId::default() && chunk == 0 => {
                self.by_connection.remove(&call.connection);
                if self.reserve(now) {
                    return true;
                }
                self.reject(call, Status::Overloaded, "too many saves in progress in this cell", fx);
            }
            Some(Phase::Idle { snapshot: saved, next }) if saved == snapshot => {
                if chunk == next {
                    self.read_chunk(call, snapshot, chunk, now, fx);
                } else {
                    let detail = format!("chunk: expected {next}");
                    call.reply(self.cell, &Reply::Rejected(Rejection::new(Status::Invalid, &detail)), fx);
                }
            }
            Some(Phase::Idle { .. }) | None => call.reply(self.cell, &Reply::SnapshotCompacted, fx),
        }
        false
    }

    fn reject(&self, call: Call, status: Status, detail: &str, fx: &mut Effects) {
        let rejection = Rejection { retry_after_ms: RETRY_AFTER_MS, ..Rejection::new(status, detail) };
        call.reply(self.cell, &Reply::Rejected(rejection), fx);
    }

    /// Records that a new save waits for its ReadIndex round.
    pub(super) fn begin(&mut self, connection: ConnectionId, now: Time) {
        self.by_connection.insert(connection, Save { phase: Phase::Confirming, last_request_at: now });
    }

    /// Lets a save wait for a snapshot that covers `min_index`, now that leadership is confirmed.
    pub(super) fn on_confirmed(&mut self, call: Call, min_index: LogIndex) {
        if let Some(save) = self.by_connection.get_mut(&call.connection) {
            save.phase = Phase::Waiting { call, min_index };
        }
    }

    /// Starts reading for the saves whose snapshot is ready. Returns whether the others need a new snapshot.
    pub(super) fn advance(
        &mut self,
        raft: &Raft,
        is_taking_snapshot: bool,
        now: Time,
        fx: &mut Effects,
    ) -> bool {
        let mut is_any_waiting = false;
        for (call, min_index) in self.waiting() {
            match raft.newest_snapshot().filter(|newest| newest.index >= min_index) {
                Some(snapshot) => self.read_chunk(call, snapshot, 0, now, fx),
                None => is_any_waiting = true,
            }
        }
        if !is_any_waiting {
            return false;
        }
        // A snapshot that is already in progress evicts the older one regardless.
        let older = raft.older_snapshot().filter(|_| !is_taking_snapshot);
        if older.is_some_and(|(older, is_sent)| is_sent || self.is_saving(older, now)) {
            let detail = "a new snapshot would evict one that is being saved or sent";
            self.reject_waiting(Status::Overloaded, detail, fx);
            return false;
        }
        true
    }

    fn read_chunk(&mut self, call: Call, snapshot: SnapshotId, chunk: u32, now: Time, fx: &mut Effects) {
        let save = Save { phase: Phase::Reading { call, snapshot, chunk }, last_request_at: now };
        self.by_connection.insert(call.connection, save);
        self.reads.push_back(ChunkRead { call, snapshot, chunk });
        fx.push(Effect::ReadSnapshot { snapshot, chunk });
    }

    /// Rejects and drops the saves that are waiting for a snapshot.
    pub(super) fn reject_waiting(&mut self, status: Status, detail: &str, fx: &mut Effects) {
        for (call, _) in self.waiting() {
            self.by_connection.remove(&call.connection);
            self.reject(call, status, detail, fx);
        }
    }

    /// The calls that wait for a snapshot, each with the index that it must cover.
    fn waiting(&self) -> Vec<(Call, LogIndex)> {
        let waiting = self.by_connection.values().filter_map(|save| match save.phase {
            Phase::Waiting { call, min_index } => Some((call, min_index)),
            Phase::Confirming | Phase::Reading { .. } | Phase::Idle { .. } => None,
        });
        waiting.collect()
    }

    /// Handles a completed chunk read.
    pub(crate) fn on_read(&mut self, read: &SnapshotRead<'_>, raft: &mut Raft, now: Time, fx: &mut Effects) {
        let SnapshotRead { snapshot, chunk, found } = *read;
        if found.is_none() {
            // Forget the unreadable snapshot even if the requester is gone, so that a new one is taken.
            raft.forget_snapshot(snapshot);
        }
        let Some(ChunkRead { call, .. }) = self.take_read(snapshot, chunk) else {
            return raft.on_snapshot_read(read, now, fx);
        };
        let save = self.by_connection.get_mut(&call.connection);
        // The connection may have closed, or this replica may have stepped down.
        let Some(save) =
            save.filter(|save| matches!(save.phase, Phase::Reading { call: current, .. } if current == call))
        else {
            return;
        };
        match found {
            Some((_, false)) => save.phase = Phase::Idle { snapshot, next: chunk + 1 },
            Some((_, true)) | None => {
                self.by_connection.remove(&call.connection);
            }
        }
        match found {
            Some((bytes, is_last)) => {
                let chunk = BackupChunk { snapshot, chunk, is_last, bytes };
                call.reply(self.cell, &Reply::BackupChunk(chunk), fx);
            }
            None => call.reply(self.cell, &Reply::SnapshotCompacted, fx),
        }
        // Serve the next pipelined request, or fail all of them if no chunks remain.
        let is_finished = !matches!(found, Some((_, false)));
        let Some(pipelined) = self.pipelined.get_mut(&call.connection) else { return };
        match pipelined.pop_front() {
            Some(next) if !is_finished => self.read_chunk(next, snapshot, chunk + 1, now, fx),
            next => {
                let rest = self.pipelined.remove(&call.connection).unwrap_or_default();
                for call in next.into_iter().chain(rest) {
                    call.reply(self.cell, &Reply::SnapshotCompacted, fx);
                }
            }
        }
    }
}
