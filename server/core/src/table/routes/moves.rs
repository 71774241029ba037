//! Applies the steps of namespace moves (`docs/reference/semantics.md`, section 16).
//!
//! Invariants:
//! - A cell that does not own a namespace has no hold or delay in it.
//! - A row is never deleted, and neither its generation nor the token offset decreases.
//!
//! A namespace without a row counts as owned, because the leader proposes nothing else for it.

use std::sync::Arc;

use lockstep_wire::limit::{MOVES_MAX, ROUTES_MAX};
use lockstep_wire::mutant;
use lockstep_wire::policy::namespace_of;
use lockstep_wire::route::{Generation, MoveAction, MoveStep, Route, RouteState};
use lockstep_wire::{Revision, validate_namespace};

use super::rows::RouteRow;
use crate::table::outcome::{Outcome, Outcomes};
use crate::table::record::Hold;
use crate::table::state::Table;
use crate::table::view::LockRef;

/// Why a step has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveRefusal {
    /// The step is not needed: it is a repeat, belongs to another move, or names the owner as the target.
    Unneeded,
    /// The namespace has left this cell.
    NotOwner(Route),
    /// The namespace is being moved to a different cell.
    AlreadyMoving,
    /// The namespace is in its post-restore grace period.
    GracePeriod,
    /// The cell's feature level differs from the source's.
    LevelMismatch,
    /// The cell's policy differs from the source's.
    PolicyMismatch,
    /// The cell has [`MOVES_MAX`] moves in progress.
    TooManyMoves,
    /// The cell has [`ROUTES_MAX`] rows.
    TooManyRoutes,
    /// Holds or delays remain.
    NotDrained,
}

impl Table {
    /// Returns the newest route of a namespace that this replica knows, in a cluster of `cells`.
    pub(crate) fn newest_route(&self, namespace: &str, cells: u16) -> Route {
        self.route(namespace).map_or_else(|| Route::initial(namespace, cells, self.epoch()), |row| row.route)
    }

    /// Returns a namespace's route row, if it has one.
    pub fn route(&self, namespace: &str) -> Option<&RouteRow> {
        self.routes.rows.get(namespace)
    }

    /// Iterates over the route rows, by namespace.
    pub fn routes(&self) -> impl ExactSizeIterator<Item = (&str, &RouteRow)> {
        self.routes.rows.iter().map(|(namespace, row)| (&**namespace, row))
    }

    /// Iterates over the rows of the moves that this cell is driving.
    pub fn moves(&self) -> impl ExactSizeIterator<Item = (&str, &RouteRow)> {
        self.routes.moving.iter().map(|namespace| (&**namespace, &self.routes.rows[namespace]))
    }

    /// Returns the row for the namespace of a lock name or path.
    #[inline]
    pub(crate) fn route_of(&self, name: &str) -> Option<&RouteRow> {
        if self.routes.rows.is_empty() { None } else { self.route(namespace_of(name)) }
    }

    /// Returns the route of a name whose namespace has left this cell.
    #[inline]
    pub(crate) fn redirect(&self, name: &str) -> Option<Route> {
        self.route_of(name).filter(|row| !row.state.is_owner()).map(|row| row.route)
    }

    #[inline]
    pub(crate) fn is_draining(&self, name: &str) -> bool {
        !self.routes.moving.is_empty()
            && self.route_of(name).is_some_and(|row| matches!(row.state, RouteState::Draining { .. }))
    }

    /// Whether an operator or a drain asks for the hold's release.
    #[inline]
    pub(crate) fn is_release_requested(&self, hold: &Hold) -> bool {
        hold.payload.is_release_requested()
            || (!self.routes.moving.is_empty() && self.is_draining(&self.locks[hold.lock].name))
    }

    /// Returns the number of holds and delays in a namespace, and its number of waits.
    pub fn namespace_load(&self, namespace: &str) -> (u32, u32) {
        let records = self.usage.of(namespace);
        (records.holds, records.waits)
    }

    /// Iterates in order over a namespace's locks with a name above `after`.
    pub fn locks_in<'a>(
        &'a self,
        namespace: &str,
        after: &'a str,
    ) -> impl Iterator<Item = (&'a str, LockRef<'a>)> + use<'a> {
        let prefix = format!("/ls/{namespace}/");
        let locks = self.locks_from(after.max(&prefix)).skip_while(move |(name, _)| *name == after);
        locks.take_while(move |(name, _)| name.starts_with(&prefix))
    }

    pub(in crate::table) fn drain_deadlines(&self) -> impl Iterator<Item = u64> {
        self.moves().filter_map(|(_, row)| match row.state {
            RouteState::Draining { deadline_ms, .. } => Some(deadline_ms),
            _ => None,
        })
    }

    /// Returns whether applying `step` now would take effect. A `Prepare` that passes changes nothing.
    ///
    /// # Errors
    /// Returns the reason why it would not.
    pub fn check_move(&self, step: &MoveStep<'_>) -> Result<(), MoveRefusal> {
        let require = |condition, refusal| if condition { Ok(()) } else { Err(refusal) };
        require(validate_namespace(step.namespace).is_ok(), MoveRefusal::Unneeded)?;
        let RouteRow { route, state, .. } = self.row_or_initial(step);
        match (step.action, state) {
            (MoveAction::Drain { .. }, RouteState::HandedOff { .. } | RouteState::Foreign) => {
                Err(MoveRefusal::NotOwner(route))
            }
            (MoveAction::Drain { .. }, RouteState::Draining { target, .. }) => {
                Err(if target == step.to.cell { MoveRefusal::Unneeded } else { MoveRefusal::AlreadyMoving })
            }
            (MoveAction::Drain { .. }, RouteState::Owned | RouteState::Aborted(_)) => {
                require(step.to.cell != step.source, MoveRefusal::Unneeded)?;
                let in_grace_period = self.grace_left_ms(step.namespace) > 0;
                mutant!(DrainInGracePeriod, in_grace_period = false);
                require(!in_grace_period, MoveRefusal::GracePeriod)?;
                require(self.moves().len() < MOVES_MAX, MoveRefusal::TooManyMoves)?;
                let has_room = self.route(step.namespace).is_some() || self.routes().len() < ROUTES_MAX;
                require(has_room, MoveRefusal::TooManyRoutes)
            }
            (MoveAction::Prepare { level, policy }, _) => {
                mutant!(MoveIgnoresLevel, level = self.level());
                require(level == self.level(), MoveRefusal::LevelMismatch)?;
                require(policy == self.policy_id(), MoveRefusal::PolicyMismatch)?;
                require(self.grace_left_ms(step.namespace) == 0, MoveRefusal::GracePeriod)
            }
            (MoveAction::HandOff | MoveAction::Abort(_), RouteState::Draining { target, started, .. }) => {
                let to = Route { generation: route.generation.next(), cell: target };
                mutant!(StepIgnoresDrainIndex, started = step.started);
                require((step.to, step.started) == (to, started), MoveRefusal::Unneeded)?;
                let is_drained = self.is_drained(step.namespace);
                require(is_drained || step.action != MoveAction::HandOff, MoveRefusal::NotDrained)
            }
            (MoveAction::Adopt { .. }, _) => {
                mutant!(AdoptIgnoresGeneration, { return Ok(()) });
                require(step.to.generation > route.generation, MoveRefusal::Unneeded)
            }
            (MoveAction::Confirm, RouteState::HandedOff { started, .. }) => {
                require((step.to, step.started) == (route, started), MoveRefusal::Unneeded)
            }
            (MoveAction::HandOff | MoveAction::Abort(_) | MoveAction::Confirm, _) => {
                Err(MoveRefusal::Unneeded)
            }
        }
    }

    /// Whether the namespace has no hold, dead or alive, and no delay.
    pub(crate) fn is_drained(&self, namespace: &str) -> bool {
        mutant!(HandOffWithHolds, { return true });
        mutant!(HandOffWithDelays, {
            return self.locks_in(namespace, "").all(|(_, lock)| lock.unreaped_holds().next().is_none());
        });
        let (holds, _) = self.namespace_load(namespace);
        holds == 0
    }

    fn row_or_initial(&self, step: &MoveStep<'_>) -> RouteRow {
        self.route(step.namespace).cloned().unwrap_or_else(|| RouteRow {
            route: Route { generation: Generation::new(self.epoch, 0), cell: step.source },
            state: RouteState::Owned,
            adopted: Revision(0),
            sweep: None,
        })
    }

    pub(in crate::table) fn apply_move(&mut self, step: &MoveStep<'_>) {
        if self.check_move(step).is_err() {
            return;
        }
        let mut row = self.row_or_initial(step);
        let unfinished = row.sweep.replace(format!("/ls/{}/", step.namespace).into());
        match step.action {
            MoveAction::Drain { timeout_ms } => {
                let target = step.to.cell;
                let deadline_ms = self.after(timeout_ms);
                row.state = RouteState::Draining { target, started: self.applied, deadline_ms };
                mutant!(DrainWithoutReleaseRequests, { row.sweep = None });
            }
            MoveAction::Prepare { .. } => return,
            MoveAction::HandOff => {
                row.route = step.to;
                row.state = RouteState::HandedOff { started: step.started, floor: self.token() };
            }
            MoveAction::Adopt { floor } => {
                let needed = (floor.index().0 + 1).saturating_sub(self.applied.0);
                mutant!(AdoptIgnoresFloor, needed = 0);
                let offset = self.routes.offset.max(needed);
                mutant!(OffsetDecreases, offset = needed);
                self.set_offset(offset);
                row.route = step.to;
                row.state = RouteState::Owned;
                row.adopted = self.revision();
            }
            MoveAction::Confirm => {
                mutant!(RouteRowDeleted, { return self.delete_route(step.namespace) });
                row.state = RouteState::Foreign;
                row.sweep = unfinished;
            }
            MoveAction::Abort(reason) => {
                row.state = RouteState::Aborted(reason);
                mutant!(AbortForgetsWaiters, { row.sweep = None });
            }
        }
        self.set_route(step.namespace, row);
    }

    /// Visits the next lock of the first sweep. Returns the transitions used, or `None` if there is no sweep.
    pub(in crate::table) fn sweep_one(&mut self, out: &mut Outcomes) -> Option<u32> {
        let namespace = Arc::clone(self.routes.sweeping.first()?);
        let row = self.routes.rows[&namespace].clone();
        let after = row.sweep.as_deref().expect("an indexed row has a sweep");
        let next: Option<Arc<str>> = self.locks_in(&namespace, after).next().map(|(name, _)| name.into());
        let mut used = 1;
        if let Some(name) = &next {
            if self.is_draining(name) {
                let holders: Vec<_> =
                    self.lock(name).holders().map(|it| (it.session, it.acquire_id)).collect();
                for (session, acquire_id) in holders {
                    self.count_change(self.slot_of(session));
                    out.push(Outcome::ReleaseRequested { session, acquire_id });
                    used += 1;
                }
            } else {
                self.on_claim_removed(*self.locks_by_name.get(name).expect("the lock was just found"));
            }
        }
        self.set_route(&namespace, RouteRow { sweep: next, ..row });
        Some(used)
    }
}
