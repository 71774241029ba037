//! Checks namespace moves across all cells (guarantees 1, 4 and 7; semantics.md, section 16).
//!
//! Entries arrive in the order in which they first commit anywhere. After each one, the oracle asks the
//! cell's table only whether it claims each namespace. It derives everything else from the entries and their
//! grants.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_core::table::Table;
use lockstep_wire::entry::Command;
use lockstep_wire::policy::namespace_of;
use lockstep_wire::route::{Generation, MoveAction, MoveStep, Route, RouteState};
use lockstep_wire::{CellId, Epoch, LogIndex, Revision, cell_of};

use super::{Verdict, violated};

/// No two cells claim a namespace, and only the one that claims it has holds or delays in it.
pub const ONE_OWNER: &str = "at most one cell can grant in a namespace (guarantee 1)";
/// A namespace's tokens, floors and revisions increase from one owner to the next, and within a cell.
pub const TOKENS: &str = "tokens increase across a move (guarantee 1)";
/// A drain grants nothing, starts outside a grace period, and ends only through a step that names it.
pub const STEPS: &str = "a move follows its steps (semantics.md, section 16)";
/// Reads and watches see only the owner's state, and redirects name real routes.
pub const READS: &str = "only the owner answers for a namespace (guarantees 4 and 7)";
/// A cell logs no step of a move that began before a restore.
pub const EPOCH: &str = "a cell ignores the steps of another epoch (docs/design/groups.md)";

/// The revisions `from..until` at which one cell owned a namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Period {
    cell: CellId,
    from: Revision,
    until: Option<Revision>,
}

#[derive(Debug)]
struct Namespace {
    /// Oldest first, and never empty.
    periods: Vec<Period>,
    /// Index of the owner's active `Drain` entry.
    drain: Option<LogIndex>,
    /// The source and drain index of each move whose target has committed a `Prepare` at the same level.
    prepared: BTreeSet<(CellId, LogIndex)>,
    routes: BTreeSet<Route>,
}

impl Namespace {
    fn last(&mut self) -> &mut Period {
        self.periods.last_mut().expect("a namespace has a first owner")
    }

    fn period(&self, cell: CellId, revision: Revision) -> Option<&Period> {
        let covers = |it: &&Period| it.from <= revision && it.until.is_none_or(|until| revision < until);
        self.periods.iter().filter(|it| it.cell == cell).find(covers)
    }
}

/// The history of every namespace that a move has named.
#[derive(Debug)]
pub struct Ownership {
    cells: u16,
    namespaces: BTreeMap<String, Namespace>,
    revisions: BTreeMap<CellId, Revision>,
}

impl Ownership {
    /// Creates the oracle for a cluster of `cells` cells.
    pub fn new(cells: u16) -> Ownership {
        Ownership { cells, namespaces: BTreeMap::new(), revisions: BTreeMap::new() }
    }

    /// Whether a move has named the namespace of this lock name.
    pub fn tracks(&self, name: &str) -> bool {
        self.namespaces.contains_key(namespace_of(name))
    }

    /// The owner of a path's namespace, or `None` between a handoff and the adoption.
    pub fn owner(&self, path: &str) -> Option<CellId> {
        let Some(namespace) = self.namespaces.get(namespace_of(path)) else {
            return Some(cell_of(namespace_of(path), self.cells));
        };
        namespace.periods.last().filter(|period| period.until.is_none()).map(|period| period.cell)
    }

    /// Checks a committed entry of `cell`. `table` is the state after applying it.
    ///
    /// # Errors
    ///
    /// Fails if the entry violates one of this module's rules.
    pub fn on_entry(&mut self, cell: CellId, command: &Command<'_>, table: &Table) -> Verdict {
        let revision = table.revision();
        if let Some(previous) = self.revisions.insert(cell, revision).filter(|previous| *previous >= revision)
        {
            return violated(TOKENS, format!("cell {cell} went from revision {previous} to {revision}"));
        }
        let step = if let Command::Move(step) = command { Some(step) } else { None };
        if let Some(step) = step {
            let first = Period { cell: cell_of(step.namespace, self.cells), from: Revision(0), until: None };
            let new = Namespace {
                periods: vec![first],
                drain: None,
                prepared: BTreeSet::new(),
                routes: BTreeSet::new(),
            };
            let namespace = self.namespaces.entry(step.namespace.to_owned()).or_insert(new);
            let prepare = MoveAction::Prepare { level: table.level(), policy: table.policy_id() };
            if step.action == prepare && cell == step.to.cell {
                namespace.prepared.insert((step.source, step.started));
            }
        }
        for (name, namespace) in &mut self.namespaces {
            let step = step.filter(|step| step.namespace == name);
            check_namespace(name, namespace, cell, self.cells, step, table)?;
        }
        Ok(())
    }

    /// Starts a new epoch from the restored table of each cell.
    ///
    /// # Errors
    ///
    /// Fails unless exactly one cell claims each namespace.
    pub fn on_restored(&mut self, tables: &[(CellId, &Table)]) -> Verdict {
        for (name, namespace) in &mut self.namespaces {
            let owners: Vec<_> =
                tables.iter().filter(|(cell, table)| claims(name, *cell, self.cells, table)).collect();
            let [(cell, table)] = owners[..] else {
                let owners: Vec<CellId> = owners.iter().map(|(cell, _)| *cell).collect();
                return violated(ONE_OWNER, format!("after a restore, {name} is owned by cells {owners:?}"));
            };
            let from = Revision(table.epoch().with_index(LogIndex(0)));
            namespace.last().until.get_or_insert(from);
            namespace.periods.push(Period { cell: *cell, from, until: None });
            namespace.routes.extend(table.route(name).map(|row| row.route));
            namespace.drain = None;
            namespace.prepared = BTreeSet::new();
        }
        Ok(())
    }

    /// Checks a read or watch batch about `path`. `since` is the revision that a batch continues from.
    ///
    /// # Errors
    ///
    /// Fails unless the cell owned the namespace from `since` through `revision`.
    pub fn on_read(&self, cell: CellId, path: &str, since: Option<Revision>, revision: Revision) -> Verdict {
        let Some(namespace) = self.namespaces.get(namespace_of(path)) else { return Ok(()) };
        let period = namespace.period(cell, revision);
        if period.is_some() && since.is_none_or(|since| namespace.period(cell, since) == period) {
            return Ok(());
        }
        let periods = &namespace.periods;
        violated(
            READS,
            format!("cell {cell} served {path} from {since:?} to {revision}; owners: {periods:?}"),
        )
    }

    /// Checks a redirect for a name that this oracle [tracks](Ownership::tracks).
    ///
    /// # Errors
    ///
    /// Fails unless the route is the initial one, or was committed.
    pub fn on_redirect(&self, name: &str, route: Route) -> Verdict {
        let is_initial =
            route.generation.moves() == 0 && route.cell == cell_of(namespace_of(name), self.cells);
        if is_initial || self.namespaces[namespace_of(name)].routes.contains(&route) {
            return Ok(());
        }
        violated(READS, format!("{name} was redirected to {route:?}, which no entry created"))
    }
}

/// Checks a step that `cell` has committed in `epoch`.
///
/// # Errors
///
/// Fails if the step's route belongs to an earlier epoch.
pub fn check_epoch(cell: CellId, epoch: Epoch, step: &MoveStep<'_>) -> Verdict {
    // A drain comes from a client, and has no generation yet.
    let is_drain = matches!(step.action, MoveAction::Drain { .. });
    if !is_drain && step.to.generation < Generation::new(epoch, 0) {
        return violated(EPOCH, format!("cell {cell} committed {step:?} in epoch {epoch}"));
    }
    Ok(())
}

fn claims(namespace: &str, cell: CellId, cells: u16, table: &Table) -> bool {
    table.route(namespace).map_or(cell_of(namespace, cells) == cell, |row| row.state.is_owner())
}

fn check_namespace(
    name: &str,
    namespace: &mut Namespace,
    cell: CellId,
    cells: u16,
    step: Option<&MoveStep<'_>>,
    table: &Table,
) -> Verdict {
    let index = table.applied();
    let revision = table.revision();
    let last = *namespace.last();
    let at = || format!("{name} at entry {index} of cell {cell}, {step:?}");
    let was_owner = last.cell == cell && last.until.is_none();
    let is_owner = claims(name, cell, cells, table);
    namespace.routes.extend(table.route(name).map(|row| row.route));
    let prefix = format!("/ls/{name}/");
    let locks = || table.locks_from(&prefix).take_while(|(lock, _)| lock.starts_with(&prefix));
    let is_occupied = || locks().any(|(_, it)| it.unreaped_holds().next().is_some() || it.delays_total() > 0);
    if !is_owner && is_occupied() {
        return violated(ONE_OWNER, format!("{}: the cell has a hold or delay, but is not the owner", at()));
    }
    if is_owner && !was_owner {
        match last.until {
            None => return violated(ONE_OWNER, format!("{}: cell {} is still the owner", at(), last.cell)),
            Some(floor) if revision <= floor => {
                return violated(TOKENS, format!("{}: revision {revision} is not above {floor}", at()));
            }
            Some(_) if table.grace_left_ms(name) > 0 => {
                return violated(STEPS, format!("{}: adopted during its grace period", at()));
            }
            Some(_) => namespace.periods.push(Period { cell, from: revision, until: None }),
        }
    }
    if !was_owner {
        return Ok(());
    }
    let is_draining = table.route(name).is_some_and(|row| matches!(row.state, RouteState::Draining { .. }));
    if is_draining && locks().any(|(_, it)| it.holders().any(|hold| hold.token.0 == revision.0)) {
        return violated(STEPS, format!("{}: a lock was granted during the drain", at()));
    }
    let is_valid = match (namespace.drain, is_draining, step) {
        (None, false, _) => is_owner,
        (Some(_), true, _) => true,
        (None, true, Some(MoveStep { action: MoveAction::Drain { .. }, .. })) => {
            table.grace_left_ms(name) == 0
        }
        (Some(drain), false, Some(&MoveStep { action, started, .. })) if started == drain => match action {
            MoveAction::HandOff => !is_owner && namespace.prepared.contains(&(cell, drain)),
            MoveAction::Abort(_) => is_owner,
            _ => false,
        },
        (_, _, _) => false,
    };
    if !is_valid {
        return violated(STEPS, format!("{}: not permitted after drain {:?}", at(), namespace.drain));
    }
    namespace.drain = is_draining.then(|| namespace.drain.unwrap_or(index));
    namespace.last().until = (!is_owner).then_some(revision);
    Ok(())
}
