//! Drives namespace moves, and redirects requests for other cells' namespaces (`docs/design/moves.md`).
//!
//! The source's leader derives the next step from its applied route row, and repeats it until the row
//! changes. The target only answers. Steps may therefore be lost, repeated or delayed for any time.

use std::collections::BTreeMap;

use lockstep_wire::cursor::Reader;
use lockstep_wire::entry::Command;
use lockstep_wire::limit::{DRAIN_MS_MAX, MOVES_MAX, ROUTES_MAX};
use lockstep_wire::peer::PeerMessage;
use lockstep_wire::policy::namespace_of;
use lockstep_wire::reply::{Rejection, Reply};
use lockstep_wire::route::{AbortReason, MoveAction, MoveStep, NamespaceRequest, Route, RouteState};
use lockstep_wire::{CellId, Field, LogIndex, Name, NodeId, RequestId, Status, mutant, validate_namespace};

use crate::cell::calls::Call;
use crate::cell::reads::list::RECORDS_PER_PAGE;
use crate::cell::reads::query::Query;
use crate::cell::{Cell, StepContext};
use crate::effect::{Effect, Effects, Lane, Report};
use crate::table::{MoveRefusal, RouteRow};
use crate::time::{Span, Time};

/// Interval at which an unanswered step is repeated.
const RESEND_INTERVAL: Span = Span::from_ms(100);
/// Maximum number of steps in unapplied entries.
const IN_FLIGHT_MAX: usize = 256;

/// The leader's recent steps, by their encoding.
#[derive(Debug, Default)]
pub(crate) struct Steps {
    sent: BTreeMap<Vec<u8>, Time>,
    in_flight: BTreeMap<Vec<u8>, LogIndex>,
}

impl Cell {
    /// Returns whether `name` is valid and this cell may own it, and rejects the call if not.
    ///
    /// With a route row, ownership is decided when the entry is applied or the read is answered. A retry of a
    /// request from before a move then still gets its original outcome.
    pub(crate) fn check_owns_name(&self, call: Call, name: &str, fx: &mut Effects) -> bool {
        let owner = match Name::parse(name) {
            Ok(name) => name.cell(self.config.cells),
            Err(error) => {
                self.reject(call, Status::Invalid, &format!("name: {error}"), fx);
                return false;
            }
        };
        let may_own = owner == self.config.cell || self.table.route_of(name).is_some();
        mutant!(GrantsForeignNames, may_own = true);
        if may_own {
            return true;
        }
        if self.raft.is_leader() && !self.leader_state.is_serving() {
            // An unapplied entry may adopt the namespace, and another may have executed this request.
            self.reject_overloaded(call, "the new leader is still applying earlier entries", fx);
        } else {
            self.reject_foreign(call, name, fx);
        }
        false
    }

    /// Whether this replica's state covers the namespace of a lock name or path.
    pub(crate) fn owns(&self, path: &str) -> bool {
        mutant!(GrantsForeignNames, { return true });
        self.table.newest_route(namespace_of(path), self.config.cells).cell == self.config.cell
    }

    pub(crate) fn reject_foreign(&self, call: Call, path: &str, fx: &mut Effects) {
        let route = self.table.newest_route(namespace_of(path), self.config.cells);
        let detail = format!("{path} belongs to cell {}, not to cell {}", route.cell, self.config.cell);
        self.reply(call, &Reply::Rejected(Rejection::redirect(route, &detail)), fx);
    }

    pub(crate) fn on_namespace_request(
        &mut self,
        call: Call,
        request: NamespaceRequest<&str>,
        cx: &mut StepContext<'_>,
    ) {
        if let NamespaceRequest::Move { namespace, .. }
        | NamespaceRequest::Abort { namespace }
        | NamespaceRequest::Get { namespace } = request
            && let Err(detail) = validate_namespace(namespace)
        {
            return self.reject(call, Status::Invalid, detail, cx.fx);
        }
        match request {
            NamespaceRequest::Get { namespace } => {
                self.enqueue_query(call, Query::Namespace(namespace.into()), cx.fx)
            }
            NamespaceRequest::List { after } => {
                self.enqueue_query(call, Query::Namespaces(after.into()), cx.fx)
            }
            _ if !self.leader_state.is_serving() => {
                self.reject_overloaded(call, "the new leader is still applying earlier entries", cx.fx);
            }
            NamespaceRequest::Move { namespace, target, timeout_ms, is_dry_run } => {
                let step = MoveStep::drain(namespace, self.config.cell, target, timeout_ms);
                if !self.check_drain(call, &step, timeout_ms, cx.fx) {
                    return;
                }
                if is_dry_run {
                    self.reply_move(call, &step, self.table.check_move(&step), cx.fx);
                } else {
                    self.admit_sessionless(call, &Command::Move(step), cx);
                }
            }
            NamespaceRequest::Abort { namespace } => {
                let Some(row) = self.table.route(namespace).filter(|row| row.state.is_moving()) else {
                    let detail = format!("namespace {namespace:?} is not being moved out of this cell");
                    return self.reject(call, Status::Conflict, &detail, cx.fx);
                };
                let step = self.step_of(namespace, row, MoveAction::Abort(AbortReason::Cancelled));
                self.admit_sessionless(call, &Command::Move(step), cx);
            }
        }
    }

    /// Returns whether a drain may be proposed, and rejects the call if not.
    fn check_drain(&self, call: Call, step: &MoveStep<'_>, timeout_ms: u32, fx: &mut Effects) -> bool {
        let target = step.to.cell;
        let cells = self.config.cells;
        let (status, detail) = if target.0 >= cells {
            (Status::Invalid, format!("target: there is no cell {target}; the cells are 0 to {}", cells - 1))
        } else if !(1..=DRAIN_MS_MAX).contains(&timeout_ms) {
            (Status::Invalid, format!("timeout_ms: must be between 1 ms and 1 h, got {timeout_ms} ms"))
        } else if self.table.check_move(step).is_ok()
            && let Some(detail) = self.find_blocker(step.namespace, timeout_ms)
        {
            (Status::Conflict, detail)
        } else {
            return self.check_owns_name(call, &format!("/ls/{}/x", step.namespace), fx);
        };
        self.reject(call, status, &detail, fx);
        false
    }

    /// Describes a lease, delay or min-hold that outlasts the timeout. One that the bounded scan misses
    /// aborts the move at its deadline.
    fn find_blocker(&self, namespace: &str, timeout_ms: u32) -> Option<String> {
        let start = self.table.scanned();
        let locks = self.table.locks_in(namespace, "");
        locks.take_while(|_| self.table.scanned() - start < 4 * RECORDS_PER_PAGE).find_map(|(name, lock)| {
            let leases = lock.holders().filter(|holder| holder.acquire_id == RequestId::LEASE);
            let leases = leases.map(|lease| (lease.left_ms, Some(lease.client_id)));
            let (left_ms, owner) = leases.chain([(lock.delay_after_release_ms(), None)]).max()?;
            (left_ms > timeout_ms).then(|| {
                let blocker =
                    owner.map_or("a delay or min-hold".to_owned(), |owner| format!("the lease of {owner:?}"));
                format!(
                    "{blocker} on {name} lasts another {left_ms} ms, beyond the timeout of {timeout_ms} ms"
                )
            })
        })
    }

    fn reply_move(&self, call: Call, step: &MoveStep<'_>, result: Result<(), MoveRefusal>, fx: &mut Effects) {
        let namespace = step.namespace;
        let cell = self.config.cell;
        let (status, detail) = match result {
            Err(MoveRefusal::Unneeded | MoveRefusal::NotDrained)
                if matches!(step.action, MoveAction::Abort(_)) =>
            {
                (Status::Conflict, format!("the move of namespace {namespace:?} is no longer draining"))
            }
            Ok(()) | Err(MoveRefusal::Unneeded | MoveRefusal::NotDrained) => {
                return self.reply(call, &Reply::Done, fx);
            }
            Err(MoveRefusal::NotOwner(_)) => {
                return self.reject_foreign(call, &format!("/ls/{namespace}"), fx);
            }
            Err(MoveRefusal::AlreadyMoving) => {
                (Status::Conflict, format!("namespace {namespace:?} is being moved to another cell"))
            }
            Err(MoveRefusal::GracePeriod) => (
                Status::Conflict,
                format!("the namespace is in its post-restore grace period in cell {cell}"),
            ),
            Err(MoveRefusal::LevelMismatch) => (Status::Conflict, AbortReason::LevelMismatch.to_string()),
            Err(MoveRefusal::PolicyMismatch) => (Status::Conflict, AbortReason::PolicyMismatch.to_string()),
            Err(MoveRefusal::TooManyMoves) => {
                (Status::Limit, format!("moves: cell {cell} is running {MOVES_MAX}"))
            }
            Err(MoveRefusal::TooManyRoutes) => {
                (Status::Limit, format!("routes: cell {cell} has {ROUTES_MAX}"))
            }
        };
        self.reject(call, status, &detail, fx);
    }

    /// Returns a step of the move in `row`.
    fn step_of<'a>(&self, namespace: &'a str, row: &RouteRow, action: MoveAction) -> MoveStep<'a> {
        let (to, started) = match row.state {
            RouteState::Draining { target, started, .. } => {
                (Route { generation: row.route.generation.next(), cell: target }, started)
            }
            RouteState::HandedOff { started, .. } => (row.route, started),
            RouteState::Owned | RouteState::Aborted(_) | RouteState::Foreign => (row.route, LogIndex(0)),
        };
        MoveStep { namespace, source: self.config.cell, to, started, action }
    }

    fn next_action(&self, namespace: &str, row: &RouteRow) -> Option<MoveAction> {
        let is_drained = self.table.is_drained(namespace);
        match row.state {
            RouteState::Draining { deadline_ms, .. } if deadline_ms <= self.table.now_ms() => {
                let reason =
                    if is_drained { AbortReason::TargetUnavailable } else { AbortReason::HoldsRemain };
                Some(MoveAction::Abort(reason))
            }
            RouteState::Draining { .. } if is_drained => {
                mutant!(HandOffWithoutPrepare, { return Some(MoveAction::HandOff) });
                mutant!(AdoptBeforeHandOff, { return Some(MoveAction::Adopt { floor: self.table.token() }) });
                Some(MoveAction::Prepare { level: self.table.level(), policy: self.table.policy_id() })
            }
            RouteState::HandedOff { floor, .. } => Some(MoveAction::Adopt { floor }),
            RouteState::Draining { .. }
            | RouteState::Owned
            | RouteState::Aborted(_)
            | RouteState::Foreign => None,
        }
    }

    /// Proposes or sends the next step of each move.
    pub(crate) fn drive_moves(&mut self, now: Time, fx: &mut Effects) {
        self.leader_state.steps.sent.retain(|_, at| now.since(*at) < RESEND_INTERVAL);
        let next =
            |(namespace, row)| Some(encode(&self.step_of(namespace, row, self.next_action(namespace, row)?)));
        for encoded in self.table.moves().filter_map(next).collect::<Vec<_>>() {
            let step = MoveStep::read(&mut Reader::new(&encoded), "step").expect("the step was just encoded");
            if step.recipient() == self.config.cell {
                self.propose_step(&step, now, fx);
            } else if !self.leader_state.steps.sent.contains_key(&encoded) {
                self.send_step(&step, fx);
                self.leader_state.steps.sent.insert(encoded, now);
            }
        }
    }

    /// Sends a step to another cell through every member's node. During a membership change, this node may
    /// not be a member of that cell.
    fn send_step(&self, step: &MoveStep<'_>, fx: &mut Effects) {
        relay(step, fx);
        for member in self.raft.membership().members().iter().filter(|it| it.node != self.config.node) {
            fx.send(member.node, Lane::Control, self.config.cell, &PeerMessage::Move(*step));
        }
    }

    /// Handles a step from a member of this cell.
    pub(crate) fn on_peer_step(&mut self, from: NodeId, step: &MoveStep<'_>, now: Time, fx: &mut Effects) {
        if !self.raft.accepts(from) || step.source.max(step.to.cell) >= CellId(self.config.cells) {
            return;
        }
        if step.recipient() == self.config.cell {
            self.propose_step(step, now, fx);
        } else {
            relay(step, fx);
        }
    }

    /// Handles a step from another cell on this node.
    pub(crate) fn on_relayed_step(&mut self, encoded: &[u8], now: Time, fx: &mut Effects) {
        let step = MoveStep::read(&mut Reader::new(encoded), "step").expect("a cell encoded the step");
        match self.raft.leader() {
            Some(leader) if leader == self.config.node => self.propose_step(&step, now, fx),
            Some(leader) => fx.send(leader, Lane::Control, self.config.cell, &PeerMessage::Move(step)),
            None => {}
        }
    }

    fn propose_step(&mut self, step: &MoveStep<'_>, now: Time, fx: &mut Effects) {
        let is_wanted = match step.action {
            // Only an authorized client starts a move.
            MoveAction::Drain { .. } => false,
            MoveAction::Prepare { .. } => self.raft.has_space(now),
            MoveAction::Adopt { .. } => true,
            MoveAction::HandOff | MoveAction::Confirm | MoveAction::Abort(_) => {
                self.table.check_move(step).is_ok()
            }
        };
        let encoded = encode(step);
        let applied = self.table.applied();
        let in_flight = &mut self.leader_state.steps.in_flight;
        in_flight.retain(|_, index| *index > applied);
        let is_new = !in_flight.contains_key(&encoded) && in_flight.len() < IN_FLIGHT_MAX;
        if is_wanted
            && is_new
            && self.leader_state.is_serving()
            && let Some(index) = self.propose(&Command::Move(*step), now, fx)
        {
            self.leader_state.steps.in_flight.insert(encoded, index);
        }
    }

    /// Completes a `Move` entry. `result` is that of [`crate::table::Table::check_move`] just before it.
    pub(crate) fn on_step_applied(
        &mut self,
        encoded: &[u8],
        result: Result<(), MoveRefusal>,
        fx: &mut Effects,
    ) {
        let step = MoveStep::read(&mut Reader::new(encoded), "step").expect("the step was just encoded");
        if result.is_ok() && step.action == MoveAction::HandOff {
            self.watches.wake_namespace(step.namespace);
        }
        if !self.leader_state.is_serving() {
            return;
        }
        if let Some(call) = self.calls.take_by_entry(self.table.applied()) {
            self.reply_move(call, &step, result, fx);
        }
        let answer = match (step.action, result) {
            (MoveAction::Prepare { .. }, Ok(())) => Some(MoveAction::HandOff),
            (MoveAction::Prepare { .. }, Err(MoveRefusal::LevelMismatch)) => {
                Some(MoveAction::Abort(AbortReason::LevelMismatch))
            }
            (MoveAction::Prepare { .. }, Err(MoveRefusal::PolicyMismatch)) => {
                Some(MoveAction::Abort(AbortReason::PolicyMismatch))
            }
            (MoveAction::Prepare { .. }, Err(_)) => Some(MoveAction::Abort(AbortReason::TargetInGracePeriod)),
            (MoveAction::Adopt { .. }, _) => Some(MoveAction::Confirm),
            _ => None,
        };
        mutant!(IgnoredAdoptUnconfirmed, answer = answer.filter(|_| result != Err(MoveRefusal::Unneeded)));
        if let Some(action) = answer {
            self.send_step(&MoveStep { action, ..step }, fx);
        }
        if result.is_ok() && !matches!(step.action, MoveAction::Prepare { .. }) {
            self.counts.moves_completed += u64::from(step.action == MoveAction::Confirm);
            self.counts.moves_aborted += u64::from(matches!(step.action, MoveAction::Abort(_)));
            let MoveStep { namespace, source, to, action, .. } = step;
            fx.push(Effect::Report(Report::Move {
                namespace: namespace.to_owned(),
                source,
                target: to.cell,
                action,
            }));
        }
    }
}

pub(crate) fn encode(step: &MoveStep<'_>) -> Vec<u8> {
    let mut encoded = Vec::new();
    step.put(&mut encoded);
    encoded
}

fn relay(step: &MoveStep<'_>, fx: &mut Effects) {
    let encoded = fx.encode(|out| step.put(out));
    fx.push(Effect::Relay { cell: step.recipient(), step: encoded });
}
