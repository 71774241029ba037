//! Routes and moves (`docs/reference/semantics.md`, section 16).

use lockstep_core::table::{Outcome, RouteRow};
use lockstep_wire::route::{Generation, MoveAction, MoveStep, Route, RouteState};
use lockstep_wire::{FencingToken, Revision};

use super::Model;

const MOVES_MAX: usize = 16;
const ROUTES_MAX: usize = 1_024;

fn is_in(name: &str, namespace: &str) -> bool {
    name.starts_with(&format!("/ls/{namespace}/"))
}

impl Model {
    fn row_for(&self, name: &str) -> Option<&RouteRow> {
        self.routes.iter().find(|(namespace, _)| is_in(name, namespace)).map(|(_, row)| row)
    }

    pub(super) fn is_draining(&self, name: &str) -> bool {
        matches!(self.row_for(name), Some(RouteRow { state: RouteState::Draining { .. }, .. }))
    }

    pub(super) fn moved_to(&self, name: &str) -> Option<Route> {
        let row = self.row_for(name)?;
        matches!(row.state, RouteState::HandedOff { .. } | RouteState::Foreign).then_some(row.route)
    }

    pub(super) fn move_step(&mut self, step: &MoveStep<'_>) {
        let initial = RouteRow {
            route: Route { generation: Generation::new(self.epoch, 0), cell: step.source },
            state: RouteState::Owned,
            adopted: Revision(0),
            sweep: None,
        };
        let row = self.routes.get(step.namespace).cloned().unwrap_or(initial);
        let is_this_drain = matches!(row.state, RouteState::Draining { target, started, .. }
            if (target, started, row.route.generation.0 + 1)
                == (step.to.cell, step.started, step.to.generation.0));
        let is_vacant = |lock: &super::Lock| lock.holds.is_empty() && lock.delays.is_empty();
        let is_drained = self.locks.iter().filter(|lock| is_in(&lock.name, step.namespace)).all(is_vacant);
        let swept = RouteRow { sweep: Some(format!("/ls/{}/", step.namespace).into()), ..row.clone() };
        let new = match (step.action, row.state) {
            (MoveAction::Drain { timeout_ms }, RouteState::Owned | RouteState::Aborted(_))
                if step.to.cell != step.source
                    && !self.in_grace_period(step.namespace)
                    && self.has_room_for(step.namespace) =>
            {
                let target = step.to.cell;
                let deadline_ms = self.after(timeout_ms);
                RouteRow {
                    state: RouteState::Draining { target, started: self.applied, deadline_ms },
                    ..swept
                }
            }
            (MoveAction::HandOff, _) if is_this_drain && is_drained => {
                let state = RouteState::HandedOff { started: step.started, floor: FencingToken(self.now()) };
                RouteRow { route: step.to, state, ..swept }
            }
            (MoveAction::Abort(reason), _) if is_this_drain => {
                RouteRow { state: RouteState::Aborted(reason), ..swept }
            }
            (MoveAction::Adopt { floor }, _) if step.to.generation > row.route.generation => {
                self.offset += (floor.index().0 + 1).saturating_sub(self.applied.0 + self.offset);
                RouteRow { route: step.to, state: RouteState::Owned, adopted: Revision(self.now()), ..swept }
            }
            (MoveAction::Confirm, RouteState::HandedOff { started, .. })
                if (step.to, step.started) == (row.route, started) =>
            {
                RouteRow { state: RouteState::Foreign, ..row }
            }
            (_, _) => return,
        };
        self.routes.insert(step.namespace.to_owned(), new);
    }

    fn has_room_for(&self, namespace: &str) -> bool {
        let moves = self.routes.values().filter(|row| row.state.is_moving()).count();
        moves < MOVES_MAX && (self.routes.contains_key(namespace) || self.routes.len() < ROUTES_MAX)
    }

    /// Advances the first sweep by one lock. Returns the transitions used, or `None` if there is no sweep.
    pub(super) fn sweep(&mut self, out: &mut Vec<Outcome>) -> Option<u32> {
        let (namespace, row) = self.routes.iter_mut().find(|(_, row)| row.sweep.is_some())?;
        let after = row.sweep.take()?;
        let later = self.locks.iter().filter(|lock| is_in(&lock.name, namespace) && *lock.name > *after);
        let Some(lock) = later.min_by_key(|lock| &lock.name).cloned() else { return Some(1) };
        row.sweep = Some(lock.name.as_str().into());
        if !self.is_draining(&lock.name) {
            self.schedule_promotion_or_delete(&lock.name);
            return Some(1);
        }
        for hold in &lock.holds {
            if self.is_claim_live(hold.session) {
                self.count_change(hold.session);
                out.push(Outcome::ReleaseRequested { session: hold.session, acquire_id: hold.id });
            }
        }
        Some(1 + self.live_holders(&lock))
    }
}
