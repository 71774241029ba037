//! Reads pending input before a cell expires sessions (`docs/design/shard.md`).
//!
//! A drain waits first for the host's receive barrier, and then for the input that was deferred by then.
//!
//! Invariant: it skips input only by closing the connection, or on a throttled or crowded connection to which
//! none of the sessions at stake is attached.

use std::fmt::Debug;
use std::mem;

use lockstep_core::{DrainId, Input};
use lockstep_wire::CellId;

use crate::host::{Host, LogEvent};
use crate::shard::{Shard, ShardExit};

/// Deferred work for which a drain waits for every connection, since any of them may attach a session.
const WORK_FOR_ALL: usize = 8_192;
/// Deferred work after which the throttled connections that still delay a drain are closed.
const WORK_MAX: usize = 262_144;

#[derive(Debug, Default)]
pub(crate) struct Drains {
    /// Drains that wait for the next barrier.
    pub(crate) requested: Vec<(CellId, DrainId)>,
    /// Drains covered by the current barrier.
    current: Vec<(CellId, DrainId)>,
    /// The host has not yet reached that barrier.
    is_receiving: bool,
    /// Work done on deferred input since it was set.
    pub(crate) work: usize,
}

impl Drains {
    /// Whether a drain can advance without an event from the host.
    pub(crate) fn is_ready(&self) -> bool {
        !self.is_receiving && self.requested.len() + self.current.len() > 0
    }
}

impl<S: Copy + Debug> Shard<S> {
    /// Sets a barrier for new drains, and completes those whose input has been handled.
    pub(crate) fn deliver_drained(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        if self.drains.current.is_empty() {
            if self.drains.requested.is_empty() || !host.set_receive_barrier() {
                return Ok(());
            }
            let current = mem::take(&mut self.drains.requested);
            self.drains = Drains { current, is_receiving: true, ..Drains::default() };
        }
        self.skip_throttled(host)?;
        if self.drains.is_receiving {
            if !host.is_receive_barrier_reached() {
                return Ok(());
            }
            self.drains.is_receiving = false;
            self.deferred.set_barrier();
            self.skip_throttled(host)?;
        }
        if self.deferred.is_barrier_reached() {
            self.deferred.set_awaited(Default::default());
            for (cell, drain) in mem::take(&mut self.drains.current) {
                self.step(cell, Input::Drained(drain), host)?;
            }
        }
        Ok(())
    }

    /// Stops waiting for the throttled connections that have delayed the current drains for long enough.
    fn skip_throttled(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        if self.drains.work < WORK_FOR_ALL {
            return Ok(());
        }
        let cells = self.drains.current.iter().map(|(cell, _)| &self.cells[cell]);
        self.deferred.set_awaited(cells.flat_map(|cell| cell.overdue_connections()).collect());
        let crowded = self.deferred.crowded().map(|id| (id, false));
        for (id, is_awaited) in crowded.chain(self.deferred.throttled()).collect::<Vec<_>>() {
            if is_awaited && self.drains.work < WORK_MAX {
                continue;
            }
            let Some(socket) = self.connections.socket(id) else { continue };
            let was_behind = match self.drains.is_receiving {
                true => host.exempt_from_barrier(socket),
                false => self.deferred.exempt_from_barrier(id),
            };
            if was_behind && is_awaited {
                host.log(LogEvent::SlowClient { from: socket });
                self.close_connection(id, false, host)?;
            }
        }
        Ok(())
    }
}
