//! Raises the cell's feature level (`docs/design/upgrades.md`).
//!
//! Invariant: a leader proposes an entry of a level only after it has applied the raise to that level.

use lockstep_wire::entry::{AdminCommand, Command};
use lockstep_wire::reply::Reply;
use lockstep_wire::{FeatureLevel, Status, mutant};

use crate::cell::Cell;
use crate::cell::request::Admission;
use crate::cell::calls::Call;
use crate::effect::Effects;
use crate::time::Time;

impl Cell {
    pub(crate) fn on_raise_level(&mut self, call: Call, level: FeatureLevel, now: Time, fx: &mut Effects) {
        if level <= self.table.level() {
            // An applied level is final, so this needs no ReadIndex round.
            self.reply(call, &Reply::Done, fx);
        } else if !self.leader_state.is_serving() {
            self.reject_overloaded(call, "the new leader is still applying earlier entries", fx);
        } else if let Some(detail) = self.raft.raise_error(level, now) {
            self.reject(call, Status::Conflict, &detail, fx);
        } else if !level.is_known() {
            self.reject(call, Status::Invalid, &format!("level: there is no feature level {level}"), fx);
        } else {
            self.admit_sessionless(
                call,
                Admission::Release,
                &Command::Admin(AdminCommand::RaiseLevel(level)),
                now,
                fx,
            );
        }
    }

    /// Follows a tick with the entry that the test level adds.
    pub(crate) fn propose_test_marker(&mut self, now: Time, fx: &mut Effects) {
        let level = self.table.level();
        mutant!(LeaderWritesOwnLevel, level = self.config.levels.max);
        if level >= FeatureLevel::TEST {
            self.raft.propose(now, fx, |out| Command::Admin(AdminCommand::TestMarker).encode(out));
        }
    }
}
