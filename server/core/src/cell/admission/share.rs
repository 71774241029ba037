//! Divides a cell's stored state by dynamic thresholds (Choudhury and Hahne, 1998;
//! `docs/design/overload.md`).
//!
//! Invariant: a user grows only while `used + pending + cost <= ALPHA * free`, for each resource that it adds
//! to.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lockstep_flow::Flow;
use lockstep_wire::LogIndex;
use lockstep_wire::diagnosis::Fullness;

use crate::table::{Footprint, Growth, SessionRef, SessionSlot, Table, key_of};

/// One user alone can fill `ALPHA / (1 + ALPHA)` of a cell.
const ALPHA: usize = 4;

/// The owner of a share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum User {
    /// By [`key_of`] its name.
    Namespace(u64),
    /// Sessions belong to no namespace.
    Flow(Flow),
}

/// The room that an entry needs until it is applied.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reservation {
    user: User,
    footprint: Footprint,
}

/// Why a command does not fit.
#[derive(Clone, Copy, Debug)]
pub(super) enum Shortage {
    /// The user already has its share.
    Stored { used: Footprint },
    /// It may fit once the entries in flight are applied, or be a retry of one of them.
    Pending,
}

/// The live sessions of one flow.
#[derive(Debug)]
struct FlowSessions {
    count: usize,
    /// Its principal or host, for display.
    name: String,
}

/// The usage that only the leader knows.
#[derive(Debug, Default)]
pub(crate) struct Shares {
    /// In log order.
    reservations: VecDeque<(LogIndex, Reservation)>,
    /// Has no empty entries.
    pending: BTreeMap<User, Footprint>,
    pending_total: Footprint,
    /// By session slot. Flows are not replicated, so a new leader learns them as the sessions return.
    session_flows: Vec<Option<Flow>>,
    flows: BTreeMap<Flow, FlowSessions>,
    /// The flows by their number of sessions.
    ranking: BTreeSet<(usize, Flow)>,
}

impl Shares {
    pub(super) fn on_proposed(&mut self, index: LogIndex, reservation: Reservation) {
        self.reservations.push_back((index, reservation));
        self.pending_total = self.pending_total + reservation.footprint;
        let pending = self.pending.entry(reservation.user).or_default();
        *pending = *pending + reservation.footprint;
    }

    /// Stops counting the entries up to `applied`, which the table now counts.
    pub(super) fn on_applied(&mut self, applied: LogIndex) {
        while let Some(&(_, reservation)) = self.reservations.front().filter(|(index, _)| *index <= applied) {
            self.reservations.pop_front();
            self.pending_total = self.pending_total - reservation.footprint;
            let pending = self.pending.get_mut(&reservation.user).expect("a reservation is counted");
            *pending = *pending - reservation.footprint;
            if pending.bytes == 0 {
                self.pending.remove(&reservation.user);
            }
        }
    }

    /// Counts a live session against the flow that first presents it to this leader.
    pub(crate) fn on_session_seen(&mut self, session: SessionRef<'_>, flow: Flow) {
        let index = session.slot().index();
        if index >= self.session_flows.len() {
            self.session_flows.resize(index + 1, None);
        }
        if self.session_flows[index].is_some() {
            return;
        }
        self.session_flows[index] = Some(flow);
        let sessions = self.flows.entry(flow).or_insert_with(|| {
            let name = match (flow, session.principal_name()) {
                (Flow::Host(address), _) => format!("host {address}"),
                (_, "") => "anonymous callers".to_owned(),
                (_, principal) => principal.to_owned(),
            };
            FlowSessions { count: 0, name }
        });
        self.ranking.remove(&(sessions.count, flow));
        sessions.count += 1;
        self.ranking.insert((sessions.count, flow));
    }

    pub(crate) fn on_session_ended(&mut self, slot: SessionSlot) {
        let Some(flow) = self.session_flows.get_mut(slot.index()).and_then(Option::take) else { return };
        let sessions = self.flows.get_mut(&flow).expect("a session's flow is counted");
        self.ranking.remove(&(sessions.count, flow));
        sessions.count -= 1;
        if sessions.count == 0 {
            self.flows.remove(&flow);
        } else {
            self.ranking.insert((sessions.count, flow));
        }
    }
}

/// Compares usage with a cell's limits.
pub(crate) struct Capacity<'a> {
    table: &'a Table,
    shares: &'a Shares,
    limits: Footprint,
}

impl<'a> Capacity<'a> {
    pub(super) fn new(table: &'a Table, shares: &'a Shares, bytes_max: usize) -> Capacity<'a> {
        let limits = Footprint {
            bytes: bytes_max,
            locks: table.limits().locks_max as usize,
            sessions: table.limits().sessions_max as usize,
        };
        Capacity { table, shares, limits }
    }

    /// Decides whether `growth` fits the share of its namespace, or else of `flow`.
    pub(super) fn reserve(&self, growth: Growth<'_>, flow: Flow) -> Result<Reservation, Shortage> {
        let user = growth.namespace.map_or(User::Flow(flow), |name| User::Namespace(key_of(name)));
        let cost = growth.footprint;
        let reservation = Reservation { user, footprint: cost };
        let total = self.table.footprint() + self.shares.pending_total;
        // No user has more than the total, so a cell with room needs no lookup.
        if self.fits(cost, total, total) {
            return Ok(reservation);
        }
        let used = match growth.namespace {
            Some(namespace) => self.table.namespace_footprint(namespace),
            None => self.flow_footprint(flow),
        };
        let pending = self.shares.pending.get(&user).copied().unwrap_or_default();
        // Releases add ended keys and cannot be refused, so those take room only from their own namespace.
        let stored = self.table.footprint() - self.table.ended_keys_footprint();
        if self.fits(cost, used + pending, stored + self.shares.pending_total) {
            Ok(reservation)
        } else if self.fits(cost, used, stored) {
            Err(Shortage::Pending)
        } else {
            Err(Shortage::Stored { used })
        }
    }

    fn fits(&self, cost: Footprint, used: Footprint, total: Footprint) -> bool {
        let fits = |amount: fn(Footprint) -> usize| {
            let free = amount(self.limits).saturating_sub(amount(total));
            amount(cost) == 0 || amount(used) + amount(cost) <= ALPHA.saturating_mul(free)
        };
        fits(|it| it.bytes) && fits(|it| it.locks) && fits(|it| it.sessions)
    }

    fn flow_footprint(&self, flow: Flow) -> Footprint {
        let seen = self.shares.flows.get(&flow).map_or(0, |sessions| sessions.count);
        let replicated = if let Flow::Principal(id) = flow { self.table.usage.sessions.get(id.0) } else { 0 };
        self.table.sessions_footprint(seen.max(replicated as usize))
    }

    /// Returns the highest fraction of any limit that `used` takes.
    pub(crate) fn fullness_of(&self, used: Footprint) -> Fullness {
        Fullness::of(used.bytes, self.limits.bytes)
            .max(Fullness::of(used.locks, self.limits.locks))
            .max(Fullness::of(used.sessions, self.limits.sessions))
    }

    pub(crate) fn namespace_fullness(&self, namespace: &str) -> Fullness {
        self.fullness_of(self.table.namespace_footprint(namespace))
    }

    /// Returns the name of the flow with the most sessions, and what they use.
    pub(crate) fn largest_flow(&self) -> Option<(&'a str, Fullness)> {
        let (_, flow) = self.shares.ranking.last()?;
        Some((&self.shares.flows[flow].name, self.fullness_of(self.flow_footprint(*flow))))
    }

    /// Describes the limit of which `used` takes the most.
    pub(super) fn describe(&self, used: Footprint) -> String {
        let fullness = self.fullness_of(used);
        if fullness == Fullness::of(used.bytes, self.limits.bytes) {
            format!("{fullness} of its memory (cell_memory_mib = {})", self.limits.bytes >> 20)
        } else if used.locks > 0 {
            format!("{fullness} of its {} locks", self.limits.locks)
        } else {
            format!("{fullness} of its {} sessions", self.limits.sessions)
        }
    }
}
