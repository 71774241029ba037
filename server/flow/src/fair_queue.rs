//! Deficit round-robin over flows (Shreedhar and Varghese, 1995).
//!
//! Invariant: a flow with a queued item is served within `DEBT_ROUNDS_MAX + 2` rounds, whatever it was
//! charged.

use std::collections::{BTreeMap, VecDeque};

use crate::Flow;

/// The number of rounds that a flow can miss because of its past work.
const DEBT_ROUNDS_MAX: isize = 8;

/// A queue in which flows take turns of equal work. The items of one flow stay in FIFO order.
///
/// The cost of an item is often known only after it was served, so [`FairQueue::charge`] follows
/// [`FairQueue::pop`]. Costs are counted work units and never measured time, which would bill a flow for a
/// pause of the whole process.
#[derive(Debug)]
pub struct FairQueue<T> {
    quantum: isize,
    backlogs: BTreeMap<Flow, Backlog<T>>,
    /// The keys of `backlogs`, starting with the flow whose turn it is.
    turns: VecDeque<Flow>,
    len: usize,
}

/// A backlog outlives its last item until its next turn, so a flow that requeues an item keeps its debt.
#[derive(Debug)]
struct Backlog<T> {
    items: VecDeque<T>,
    /// The work left in the flow's turn. It is negative while the flow is in debt.
    credit: isize,
}

impl<T> FairQueue<T> {
    /// Creates a queue in which a flow's turn lasts `quantum` work units.
    ///
    /// # Panics
    /// Panics if `quantum` is 0 or exceeds `isize::MAX`.
    pub const fn new(quantum: usize) -> FairQueue<T> {
        let quantum = quantum.cast_signed();
        assert!(quantum > 0, "a turn must allow some work");
        FairQueue { quantum, backlogs: BTreeMap::new(), turns: VecDeque::new(), len: 0 }
    }

    /// The number of queued items.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether no item is queued.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Queues an item behind the others of its flow.
    pub fn push(&mut self, flow: Flow, item: T) {
        let backlog = self.backlogs.entry(flow).or_insert_with(|| {
            self.turns.push_back(flow);
            Backlog { items: VecDeque::new(), credit: self.quantum }
        });
        backlog.items.push_back(item);
        self.len += 1;
    }

    /// Removes the next item to serve. This charges its flow one work unit, so a turn ends even if the caller
    /// discards the items.
    pub fn pop(&mut self) -> Option<(Flow, T)> {
        while self.len > 0 {
            let flow = self.turns[0];
            let backlog = self.backlogs.get_mut(&flow).expect("a flow in the rotation has a backlog");
            if backlog.credit <= 0 {
                backlog.credit += self.quantum;
                self.turns.rotate_left(1);
            } else if let Some(item) = backlog.items.pop_front() {
                backlog.credit -= 1;
                self.len -= 1;
                return Some((flow, item));
            } else {
                self.backlogs.remove(&flow);
                self.turns.pop_front();
            }
        }
        None
    }

    /// Charges a flow for the item that [`FairQueue::pop`] last returned. `cost` includes the unit charged
    /// there.
    pub fn charge(&mut self, flow: Flow, cost: usize) {
        if let Some(backlog) = self.backlogs.get_mut(&flow) {
            let credit = backlog.credit.saturating_sub_unsigned(cost.saturating_sub(1));
            backlog.credit = credit.max(self.quantum.saturating_mul(-DEBT_ROUNDS_MAX));
        }
    }

    /// Removes the items for which `keep` returns `false`. Takes time linear in the queue's length.
    pub fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        self.backlogs.retain(|_, backlog| {
            backlog.items.retain(&mut keep);
            !backlog.items.is_empty()
        });
        self.turns.retain(|flow| self.backlogs.contains_key(flow));
        self.len = self.backlogs.values().map(|backlog| backlog.items.len()).sum();
    }

    /// The queued items of each flow.
    pub fn backlogs(&self) -> impl Iterator<Item = &VecDeque<T>> {
        self.backlogs.values().map(|backlog| &backlog.items)
    }

    /// Removes all items.
    pub fn take_all(&mut self) -> impl Iterator<Item = T> + use<T> {
        self.turns.clear();
        self.len = 0;
        std::mem::take(&mut self.backlogs).into_values().flat_map(|backlog| backlog.items)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUANTUM: usize = 16;
    const A: Flow = Flow::Credential(1);
    const B: Flow = Flow::Credential(2);

    /// Serves and requeues `count` items, each of which is its own cost. Returns the flows in order.
    fn serve(queue: &mut FairQueue<usize>, count: usize) -> Vec<Flow> {
        let serve_one = |_| {
            let (flow, cost) = queue.pop().unwrap();
            queue.charge(flow, cost);
            queue.push(flow, cost);
            flow
        };
        (0..count).map(serve_one).collect()
    }

    #[test]
    fn flows_get_equal_work_whatever_their_item_count_and_size() {
        let mut queue = FairQueue::new(QUANTUM);
        (0..1_000).for_each(|_| queue.push(A, 100));
        queue.push(B, 1);
        let served = serve(&mut queue, 10_100);
        let large = served.iter().filter(|flow| **flow == A).count();
        assert!(large.abs_diff(100) <= 1, "{large}");
    }

    #[test]
    fn debt_is_capped() {
        let mut queue = FairQueue::new(QUANTUM);
        queue.push(A, usize::MAX);
        queue.push(B, QUANTUM);
        let served = serve(&mut queue, 12);
        assert_eq!(served, [A, B, B, B, B, B, B, B, B, B, A, B]);
    }

    #[test]
    fn turn_ends_without_charges() {
        let mut queue = FairQueue::new(2);
        (1..=3).for_each(|item| queue.push(A, item));
        queue.push(B, 4);
        let items: Vec<_> = std::iter::from_fn(|| queue.pop()).map(|(_, item)| item).collect();
        assert_eq!(items, [1, 2, 4, 3]);
    }

    #[test]
    fn departed_flows_leave_no_state() {
        let mut queue = FairQueue::new(QUANTUM);
        for id in 0..1_000 {
            queue.push(Flow::Credential(id), ());
            let (flow, ()) = queue.pop().unwrap();
            queue.charge(flow, usize::MAX);
            assert!(queue.turns.len() <= 11 && queue.turns.len() == queue.backlogs.len());
        }
        queue.push(A, ());
        queue.retain(|()| false);
        assert!(queue.is_empty() && queue.turns.is_empty() && queue.backlogs.is_empty());
    }
}
