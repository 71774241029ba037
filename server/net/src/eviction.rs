//! Chooses the connection that a full port closes.
//!
//! The flow with the most connections loses one: its oldest silent one, or else its newest. One host can
//! therefore use spare capacity, as a NAT gateway must, but cannot displace another. Flows with equally many
//! connections are treated as one.
//!
//! A proxy also has verified connections. Abandoned ones go first. Live ones are safe, unless they occupy the
//! room that is reserved for new connections.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use lockstep_flow::Flow;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::Timestamp;
use crate::turns::HostTurns;

/// A client that takes longer than this to answer may lose its handshake to one that has not started.
pub(crate) const STALL_TIME: Duration = Duration::from_secs(1);
/// A verified caller's connection is passed over for this long, so that it gets its first response.
const VERIFIED_GRACE: Duration = Duration::from_millis(500);
/// A verified connection that is inactive for this long has missed a keep-alive of any TTL, and an HTTP/2
/// ping.
const ABANDONED_TIME: Duration = Duration::from_secs(35);
/// One that is inactive for this long has missed a keep-alive of the default TTL. It may still be alive.
const QUIET_TIME: Duration = Duration::from_secs(5);
/// The pause after a search that found no abandoned connection.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// One in this many connections is reserved for unverified ones. Otherwise a caller could fill the port, and
/// no other could present its credentials.
const RESERVE_DIVISOR: usize = 16;

/// What a connection is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum State {
    /// The client has yet to start or finish its handshake, or to make a call that a cell accepts.
    Silent,
    /// The client is waiting for the port to start its handshake.
    Queued,
    /// A proxy's caller. It uses its connections in rotation, so closing the oldest would close each one
    /// before its next use.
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
    /// Has an entry for each verified connection.
    activity: BTreeMap<Key, Arc<Timestamp>>,
    next_search: Option<Instant>,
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

    /// Moves a connection to a verified flow, unless it has been evicted. Returns its new key.
    pub(crate) fn verify(&mut self, key: Key, flow: Flow, activity: Arc<Timestamp>) -> Key {
        let Some(evict) = self.remove(key) else { return key };
        let key = self.insert(flow, State::Verified, evict);
        self.activity.insert(key, activity);
        key
    }

    pub(crate) fn remove(&mut self, key: Key) -> Option<oneshot::Sender<()>> {
        let candidate = self.update(key, |candidates| candidates.remove(&key))?;
        self.counts[key.state as usize] -= 1;
        self.activity.remove(&key);
        Some(candidate.evict)
    }

    /// Evicts one connection. Returns `false` if the busiest flows have none that is older than `grace`.
    pub(crate) fn evict(&mut self, grace: Duration) -> bool {
        let victim = self.find_abandoned().or_else(|| self.choose(grace));
        let Some(evict) = victim.and_then(|victim| self.remove(victim)) else { return false };
        // Fails only if the connection has ended.
        let _ = evict.send(());
        true
    }

    fn find_abandoned(&mut self) -> Option<Key> {
        let now = Instant::now();
        if self.next_search.is_some_and(|at| now < at) {
            return None;
        }
        let found = self.activity.iter().find(|(_, activity)| activity.last() + ABANDONED_TIME <= now);
        self.next_search = found.is_none().then(|| now + SEARCH_INTERVAL);
        found.map(|(key, _)| *key)
    }

    fn choose(&self, grace: Duration) -> Option<Key> {
        let unverified = self.len() - self.count(State::Verified);
        let spares_verified = unverified * RESERVE_DIVISOR >= self.len();
        let &(most, _) =
            self.ranking.keys().rfind(|(_, state)| !spares_verified || *state != State::Verified)?;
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
        if spares_verified {
            return oldest(State::Silent, grace);
        }
        // After a silent network fault, the newest connections are those of the clients that have returned.
        let newest_quiet = || {
            let mut keys = busiest(State::Verified).flat_map(BTreeMap::keys);
            keys.rfind(|key| self.activity[key].last() + QUIET_TIME <= now).copied()
        };
        oldest(State::Silent, grace)
            .or_else(newest_quiet)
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

    /// Returns the indexes of the connections, given by flow and state, in the order of their eviction at
    /// `age`.
    async fn victims(connections: &[(u64, State)], age: Duration) -> Vec<usize> {
        victims_with_inactive(connections, age, &[]).await
    }

    /// The connections at the indexes `inactive` have had no activity.
    async fn victims_with_inactive(
        connections: &[(u64, State)],
        age: Duration,
        inactive: &[usize],
    ) -> Vec<usize> {
        let live = Arc::<Timestamp>::default();
        let mut candidates = Candidates::default();
        let mut evictions = Vec::new();
        for (index, &(flow, state)) in connections.iter().enumerate() {
            let (evict, eviction) = oneshot::channel();
            let key = candidates.insert(Flow::Credential(flow), state, evict);
            if state == Verified {
                let activity = if inactive.contains(&index) { Arc::default() } else { Arc::clone(&live) };
                candidates.verify(key, key.flow, activity);
            }
            evictions.push(eviction);
        }
        tokio::time::advance(age).await;
        live.touch();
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

    #[tokio::test(start_paused = true)]
    async fn fleet_loses_an_inactive_connection_before_those_that_have_returned() {
        let connections = [(1, Verified), (1, Verified), (1, Verified), (2, Queued)];
        assert_eq!(victims_with_inactive(&connections, ABANDONED_TIME, &[1]).await, [1, 3, 2, 0]);
        assert_eq!(victims_with_inactive(&connections, QUIET_TIME, &[1]).await, [3, 1, 2, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn unverified_hosts_displace_each_other_once_they_have_their_reserve() {
        let mut connections = vec![(1, Verified); 2 * RESERVE_DIVISOR - 2];
        let fleet = connections.len();
        connections.extend([(2, Silent), (3, Silent), (4, Silent)]);
        assert_eq!(victims(&connections, VERIFIED_GRACE).await[..3], [fleet, fleet + 1, fleet - 1]);
    }
}
