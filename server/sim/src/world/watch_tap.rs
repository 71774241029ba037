//! Reports a node's heartbeats and watch replies to the staleness oracle and the coverage marks.

use lockstep_core::{Cell, Span};
use lockstep_wire::CellId;
use lockstep_wire::frame::Assembler;
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::peer::{Heartbeat, HeartbeatKind};
use lockstep_wire::reply::Reply;
use lockstep_wire::watch::Change;

use super::host::SimulatedHost;
use crate::mark::Mark;

/// The lag that `docs/reference/semantics.md` allows, unless the election timeout is longer.
const LAG_MS_MAX: u32 = 2_000;

impl SimulatedHost<'_, '_> {
    pub(super) fn observe_heartbeat(&mut self, cell: &Cell, heartbeat: &Heartbeat) {
        let process = (self.host_state.index, self.host_state.incarnation);
        let staleness = &mut self.env.checkers.cell(heartbeat.cell).staleness;
        match heartbeat.kind {
            HeartbeatKind::Request => staleness.on_request(heartbeat, cell.applied()),
            HeartbeatKind::Response => staleness.on_response(process, heartbeat, self.now),
            HeartbeatKind::HigherTerm => {}
        }
    }

    pub(super) fn observe_watch_reply(&mut self, cell: &Cell, id: CellId, mut bytes: &[u8]) {
        let mut assembler = Assembler::default();
        let Ok(Some(frame)) = assembler.next(&mut bytes, REPLY_FRAME_BYTES_MAX) else { return };
        let Ok(Reply::Changes(changes)) = Reply::decode(&frame) else { return };
        let checkers = &mut *self.env.checkers;
        if !changes.is_complete {
            checkers.hit(if changes.is_initial_state { Mark::StateSliced } else { Mark::RevisionSliced });
        }
        if changes.is_initial_state && changes.rows.iter().any(|row| matches!(row, Change::Ended { .. })) {
            checkers.hit(Mark::HoldEndedDuringState);
        }
        let process = (self.host_state.index, self.host_state.incarnation);
        let lag_max = Span::from_ms(LAG_MS_MAX.max(self.host_state.election_ms_max).into());
        let verdict = checkers.cell(id).staleness.on_batch(process, cell.applied(), self.now, lag_max);
        checkers.record(verdict);
    }
}
