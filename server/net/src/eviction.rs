//! Chooses the connection that a full port closes.
//!
//! The flow with the most connections loses one: its oldest silent one, or else its newest. One host can therefore
//! use spare capacity, as a NAT gateway must, but cannot displace another. Flows with equally many connections
//! are treated as one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use lockstep_flow::Flow;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::turns::HostTurns;

/// A client that takes longer than this to answer may lose its handshake to one that has not started.
pub(crate) const STALL_TIME: Duration = Duration::from_secs(1);
/// A verified caller's connection is passed over for this long, so that it gets its first response.
const VERIFIED_GRACE: Duration = Duration::from_millis(500);

/// What a connection is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum State {
    /// The client has yet to start or finish its handshake, or to make a call that a cell accepts.
    Silent,
    /// The client is waiting for the port to start its handshake.
    Queued,
    /// A proxy's caller. It uses its connections in rotation, so closing the oldest would close each one before
    /// its next use.
    Verified,
}

/// Identifies a candidate until its state changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    state: State,
    /// Increases with each insertion.
    id: u64,
    pub(crate) flow: Flow,
}

/// The connections that can be evicted.
#[derive(Debug, Default)]
pub(crate) struct Candidates {
    flows: BTreeMap<Flow, Group>,
    /// By a flow's number of connections, its oldest in each state.
    ranking: BTreeMap<(usize, State), BTreeSet<Key>>,
    counts: [usize; 3],
    next_id: u64,
}

/// The connections of one flow.
#[derive(Debug, Default)]
struct Group {
    by_state: [BTreeMap<Key, Candidate>; 3],
    turns: Arc<HostTurns>,
}

#[derive(Debug)]
struct Candidate {
    since: Instant,
    evict: oneshot::Sender<()>,
}

impl Candidates {
    pub(crate) fn len(&self) -> usize {
        self.counts.iter().sum()
    }

    pub(crate) fn count(&self, state: State) -> usize {
        self.counts[state as usize]
    }

    /// The queues that a candidate shares with the others of its flow.
    pub(crate) fn turns(&self, key: Key) -> Arc<HostTurns> {
        Arc::clone(&self.flows[&key.flow].turns)
    }

    pub(crate) fn insert(&mut self, flow: Flow, state: State, evict: oneshot::Sender<()>) -> Key {
        self.next_id += 1;
        let key = Key { state, id: self.next_id, flow };
        self.update(key, |candidates| candidates.insert(key, Candidate { since: Instant::now(), evict }));
        self.counts[state as usize] += 1;
        key
    }

    pub(crate) fn remove(&mut self, key: Key) -> Option<oneshot::Sender<()>> {
        let candidate = self.update(key, |candidates| candidates.remove(&key))?;
        self.counts[key.state as usize] -= 1;
        Some(candidate.evict)
    }

    /// Evicts one connection. Returns `false` if the busiest flows have none that is older than `grace`.
    pub(crate) fn evict(&mut self, grace: Duration) -> bool {
        let Some(evict) = self.choose(grace).and_then(|victim| self.remove(victim)) else { return false };
        // Fails only if the connection has ended.
        let _ = evict.send(());
        true
    }

    fn choose(&self, grace: Duration) -> Option<Key> {
        let &(most, _) = self.ranking.keys().next_back()?;
        let now = Instant::now();
        let busiest = |state| {
            let keys = self.ranking.get(&(most, state)).into_iter().flatten();
            keys.map(|key| &self.flows[&key.flow].by_state[key.state as usize])
        };
        let oldest = |state, age_min| {
            let (key, candidate) = busiest(state).next()?.first_key_value()?;
            (candidate.since + age_min <= now).then_some(*key)
        };
        let newest = |state, age_min| {
            busiest(state).flatten().rfind(|(_, it)| it.since + age_min <= now).map(|(key, _)| *key)
        };
        if oldest(State::Queued, grace).is_some() {
            // Behind a backlog, the short grace time would abort every handshake with a distant client.
            return oldest(State::Silent, STALL_TIME).or_else(|| newest(State::Queued, Duration::ZERO));
        }
        oldest(State::Silent, grace)
            .or_else(|| newest(State::Verified, VERIFIED_GRACE))
            .or_else(|| oldest(State::Verified, grace))
    }

    /// Changes the candidates with the flow and state of `key`, and keeps the ranking consistent with them.
    fn update<T>(&mut self, key: Key, change: impl FnOnce(&mut BTreeMap<Key, Candidate>) -> T) -> T {
        let group = self.flows.entry(key.flow).or_default();
        for oldest in group.oldest() {
            let rank = (group.len(), oldest.state);
            let tied = self.ranking.get_mut(&rank).expect("every group is ranked");
            tied.remove(&oldest);
            if tied.is_empty() {
                self.ranking.remove(&rank);
            }
        }
        let result = change(&mut group.by_state[key.state as usize]);
        for oldest in group.oldest() {
            self.ranking.entry((group.len(), oldest.state)).or_default().insert(oldest);
        }
        if group.len() == 0 {
            self.flows.remove(&key.flow);
        }
        result
    }
}

impl Group {
    fn len(&self) -> usize {
        self.by_state.iter().map(BTreeMap::len).sum()
    }

    fn oldest(&self) -> impl Iterator<Item = Key> {
        self.by_state.iter().filter_map(|candidates| candidates.keys().next().copied())
    }
}

#[cfg(test)]
mod tests {
    use super::State::{Queued, Silent, Verified};
    use super::*;

    const GRACE: Duration = Duration::from_millis(20);

    /// Returns the indexes of the connections, given by flow and state, in the order of their eviction at `age`.
    async fn victims(connections: &[(u64, State)], age: Duration) -> Vec<usize> {
        let mut candidates = Candidates::default();
        let mut evictions = Vec::new();
        for &(flow, state) in connections {
            let (evict, eviction) = oneshot::channel();
            candidates.insert(Flow::Credential(flow), state, evict);
            evictions.push(eviction);
        }
        tokio::time::advance(age).await;
        let mut order = Vec::new();
        while candidates.evict(GRACE) {
            order.extend(evictions.iter_mut().position(|eviction| eviction.try_recv().is_ok()));
        }
        assert_eq!(candidates.len(), connections.len() - order.len());
        assert_eq!(candidates.flows.is_empty() && candidates.ranking.is_empty(), candidates.len() == 0);
        order
    }

    #[tokio::test(start_paused = true)]
    async fn busiest_flow_loses_its_oldest_silent_connection_after_the_grace_time() {
        let connections = [(1, Silent), (2, Silent), (2, Silent), (2, Silent)];
        assert!(victims(&connections, GRACE / 2).await.is_empty());
        assert_eq!(victims(&connections, GRACE).await, [1, 2, 0, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn backlog_loses_its_newest_connection_unless_one_has_stalled() {
        for [a, b, c] in [[1, 1, 1], [1, 2, 3]] {
            let connections = [(a, Queued), (b, Silent), (c, Queued)];
            assert_eq!(victims(&connections, GRACE).await, [2, 0, 1]);
            assert_eq!(victims(&connections, STALL_TIME).await, [1, 2, 0]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn verified_callers_lose_their_newest_connection() {
        for (callers, victim) in [([1, 1, 1, 2], 2), ([1, 2, 3, 4], 3)] {
            assert_eq!(victims(&callers.map(|it| (it, Verified)), VERIFIED_GRACE).await[0], victim);
        }
        assert_eq!(victims(&[(1, Queued), (2, Verified)], VERIFIED_GRACE).await, [0, 1]);
    }
}
