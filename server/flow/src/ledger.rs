//! Admission by dynamic thresholds (Choudhury and Hahne, 1998).
//!
//! A flow may use a multiple of what is still free: `used[flow] + cost <= alpha[class] * free`. The threshold
//! falls as the resource fills, so one flow can use most of an idle resource, but always leaves room for
//! another.
//!
//! Invariant: admission never takes the total beyond the capacity.

use std::collections::{BTreeMap, BTreeSet};

use crate::{Class, ConnectionId, Flow};

/// A threshold, in halves of the free capacity. One flow alone can use `alpha / (1 + alpha)` of the capacity.
#[derive(Clone, Copy)]
struct Alpha {
    halves: usize,
}

impl Alpha {
    /// For the one request that a connection may have beyond its flow's threshold: 8/9 of the capacity.
    const RESERVE: Alpha = Alpha { halves: 16 };

    const fn of(class: Class) -> Alpha {
        match class {
            Class::Open => Alpha { halves: 1 },
            Class::Acquire => Alpha { halves: 2 },
            Class::Read | Class::Release => Alpha { halves: 4 },
        }
    }
}

/// The use of one resource, by flow. The unit is the caller's choice, such as bytes or work units.
#[derive(Debug)]
pub struct Ledger {
    capacity: usize,
    total: usize,
    /// Has no zeros.
    used: BTreeMap<Flow, usize>,
    /// The connections that have a [`Charge`] beyond their flow's threshold.
    reserved: BTreeSet<ConnectionId>,
}

/// The receipt for an admitted request. Pass it to [`Ledger::refund`] when the request completes.
#[derive(Debug)]
#[must_use]
pub struct Charge {
    flow: Flow,
    cost: usize,
    reserved_by: Option<ConnectionId>,
}

impl Charge {
    /// An empty receipt, for [`Ledger::add`].
    pub fn zero(flow: Flow) -> Charge {
        Charge { flow, cost: 0, reserved_by: None }
    }
}

impl Ledger {
    /// Creates an empty ledger.
    pub const fn new(capacity: usize) -> Ledger {
        Ledger { capacity, total: 0, used: BTreeMap::new(), reserved: BTreeSet::new() }
    }

    /// The most that one flow can use of an otherwise empty ledger, without the reserve.
    pub const fn share(capacity: usize, class: Class) -> usize {
        let halves = Alpha::of(class).halves;
        capacity * halves / (halves + 2)
    }

    /// Changes the capacity. Existing charges remain, even if they exceed it.
    pub fn set_capacity(&mut self, capacity: usize) {
        self.capacity = capacity;
    }

    /// The amount that all flows use.
    pub fn total(&self) -> usize {
        self.total
    }

    /// The amount that one flow uses.
    pub fn used(&self, flow: Flow) -> usize {
        self.used.get(&flow).copied().unwrap_or(0)
    }

    /// Whether a flow would stay within its threshold.
    pub fn admits(&self, flow: Flow, class: Class, cost: usize) -> bool {
        cost <= self.headroom(flow, class)
    }

    /// The highest cost that the ledger [admits](Ledger::admits) for a flow.
    pub fn headroom(&self, flow: Flow, class: Class) -> usize {
        self.room(flow, Alpha::of(class))
    }

    fn room(&self, flow: Flow, alpha: Alpha) -> usize {
        let free = self.capacity.saturating_sub(self.total);
        let threshold = free.saturating_mul(alpha.halves) / 2;
        threshold.saturating_sub(self.used(flow)).min(free)
    }

    /// Charges a flow if it stays within its threshold. Returns whether it was charged.
    pub fn try_charge(&mut self, flow: Flow, class: Class, cost: usize) -> bool {
        let is_admitted = self.admits(flow, class, cost);
        if is_admitted {
            self.charge(flow, cost);
        }
        is_admitted
    }

    /// Charges a flow for something that cannot be refused, even beyond the capacity.
    pub fn charge(&mut self, flow: Flow, cost: usize) {
        if cost > 0 {
            *self.used.entry(flow).or_default() += cost;
            self.total += cost;
        }
    }

    /// Undoes [`Ledger::charge`] or [`Ledger::try_charge`].
    ///
    /// # Panics
    /// Panics if the flow uses less than `cost`.
    pub fn release(&mut self, flow: Flow, cost: usize) {
        if cost == 0 {
            return;
        }
        let used = self.used.get_mut(&flow).expect("the flow was charged");
        *used = used.checked_sub(cost).expect("the flow was charged this much");
        if *used == 0 {
            self.used.remove(&flow);
        }
        self.total -= cost;
    }

    /// Admits a request of one of a flow's connections, or returns `None`.
    ///
    /// A flow may be a whole service, in which one busy connection must not lock out the others. Each
    /// connection may therefore have one request beyond the threshold, until the flow uses 8/9 of the
    /// capacity that other flows leave free.
    pub fn admit(
        &mut self,
        flow: Flow,
        connection: ConnectionId,
        class: Class,
        cost: usize,
    ) -> Option<Charge> {
        let reserved_by = if self.admits(flow, class, cost) {
            None
        } else if cost <= self.room(flow, Alpha::RESERVE) && self.reserved.insert(connection) {
            Some(connection)
        } else {
            return None;
        };
        self.charge(flow, cost);
        Some(Charge { flow, cost, reserved_by })
    }

    /// Adds a cost that cannot be refused to a receipt, such as one that is known only after admission.
    pub fn add(&mut self, charge: &mut Charge, cost: usize) {
        self.charge(charge.flow, cost);
        charge.cost += cost;
    }

    /// Undoes [`Ledger::admit`] and [`Ledger::add`].
    pub fn refund(&mut self, charge: Charge) {
        self.release(charge.flow, charge.cost);
        if let Some(connection) = charge.reserved_by {
            self.reserved.remove(&connection);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAPACITY: usize = 900;
    const A: Flow = Flow::Credential(1);
    const B: Flow = Flow::Credential(2);

    fn fill(ledger: &mut Ledger, flow: Flow, class: Class) -> usize {
        (0..=CAPACITY).take_while(|_| ledger.try_charge(flow, class, 1)).count()
    }

    #[test]
    fn opens_are_shed_first_then_acquires_then_reads() {
        let mut ledger = Ledger::new(CAPACITY);
        for (class, limit) in [(Class::Open, 300), (Class::Acquire, 450), (Class::Read, 600)] {
            fill(&mut ledger, A, class);
            assert_eq!((ledger.used(A), Ledger::share(CAPACITY, class)), (limit, limit));
        }
    }

    #[test]
    fn any_number_of_connections_leaves_room_for_another_flow() {
        let mut ledger = Ledger::new(CAPACITY);
        let admitted = (0..10_000).filter_map(|id| ledger.admit(A, ConnectionId(id), Class::Acquire, 1));
        assert_eq!(admitted.count(), 800);
        assert_eq!(fill(&mut ledger, B, Class::Acquire), 50);
    }

    #[test]
    fn each_connection_of_a_full_flow_gets_one_request() {
        let mut ledger = Ledger::new(CAPACITY);
        fill(&mut ledger, A, Class::Acquire);
        let charge = ledger.admit(A, ConnectionId(1), Class::Acquire, 1).unwrap();
        assert!(ledger.admit(A, ConnectionId(1), Class::Acquire, 1).is_none());
        assert!(ledger.admit(A, ConnectionId(2), Class::Acquire, 1).is_some());
        ledger.refund(charge);
        assert!(ledger.admit(A, ConnectionId(1), Class::Acquire, 1).is_some());
    }

    #[test]
    fn any_number_of_flows_stays_within_the_capacity() {
        let mut ledger = Ledger::new(CAPACITY);
        let admit = |id| ledger.admit(Flow::Credential(id), ConnectionId(id), Class::Release, 7);
        let charges: Vec<_> = (0..10_000).filter_map(admit).collect();
        assert_eq!(ledger.total(), CAPACITY / 7 * 7);
        charges.into_iter().for_each(|charge| ledger.refund(charge));
        assert!(ledger.total == 0 && ledger.used.is_empty() && ledger.reserved.is_empty());
    }
}
