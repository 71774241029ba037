//! Fair scheduling of connections that have deferred work (`docs/design/shard.md`).

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use lockstep_wire::policy::PrincipalId;

use crate::effect::ConnectionId;

/// The owner of a connection. Opening more connections does not increase a source's share of a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// An authenticated client or a proxy.
    Principal(PrincipalId),
    /// The anonymous clients of one [`lockstep_wire::transport::host_of`].
    Host(IpAddr),
    /// Anonymous clients without a known address.
    #[default]
    Unknown,
}

/// A two-level round-robin queue: sources take turns, and so do the connections of each source.
///
/// At both levels, new entries alternate with those that have already been served. An occasional request
/// therefore does not wait for every backlogged connection, and neither group can starve the other. The caller
/// must not queue a connection twice.
#[derive(Debug, Default)]
pub struct RoundRobin {
    /// The keys of `connections`.
    sources: Queue<Source>,
    /// Has no empty queues.
    connections: BTreeMap<Source, Queue<ConnectionId>>,
}

impl RoundRobin {
    /// Queues a connection that had no deferred work.
    pub fn push(&mut self, source: Source, connection: ConnectionId) {
        let queue = self.connections.entry(source).or_insert_with(|| {
            self.sources.new.push_back(source);
            Queue::default()
        });
        queue.new.push_back(connection);
    }

    /// Queues a connection that was served and has more work.
    pub fn requeue(&mut self, source: Source, connection: ConnectionId) {
        let queue = self.connections.entry(source).or_insert_with(|| {
            self.sources.backlogged.push_back(source);
            Queue::default()
        });
        queue.backlogged.push_back(connection);
    }

    /// Treats the backlogged connections that match, and their sources, as new.
    pub fn promote(&mut self, matches: impl Fn(ConnectionId) -> bool) {
        self.connections.values_mut().for_each(|queue| queue.promote(&matches));
        self.sources.promote(|source| self.connections[&source].new.iter().copied().any(&matches));
    }

    /// Removes the next connection to serve.
    pub fn pop(&mut self) -> Option<(Source, ConnectionId)> {
        let source = self.sources.pop()?;
        let queue = self.connections.get_mut(&source).expect("a queued source has connections");
        let connection = queue.pop().expect("empty queues are removed");
        match queue.len() {
            0 => drop(self.connections.remove(&source)),
            _ => self.sources.backlogged.push_back(source),
        }
        Some((source, connection))
    }

    /// The connections of the sources that have more than `count` queued.
    pub fn crowded(&self, count: usize) -> impl Iterator<Item = ConnectionId> {
        let queues = self.connections.values().filter(move |queue| queue.len() > count);
        queues.flat_map(|queue| queue.new.iter().chain(&queue.backlogged)).copied()
    }

    /// Whether no connection is queued.
    pub fn is_empty(&self) -> bool {
        self.connections.is_empty()
    }
}

#[derive(Debug)]
struct Queue<T> {
    new: VecDeque<T>,
    backlogged: VecDeque<T>,
    prefers_new: bool,
}

impl<T> Default for Queue<T> {
    fn default() -> Queue<T> {
        Queue { new: VecDeque::new(), backlogged: VecDeque::new(), prefers_new: false }
    }
}

impl<T: Copy> Queue<T> {
    fn len(&self) -> usize {
        self.new.len() + self.backlogged.len()
    }

    fn promote(&mut self, matches: impl Fn(T) -> bool) {
        self.new.extend(self.backlogged.iter().filter(|entry| matches(**entry)));
        self.backlogged.retain(|entry| !matches(*entry));
    }

    fn pop(&mut self) -> Option<T> {
        self.prefers_new = !self.prefers_new;
        match self.prefers_new {
            true => self.new.pop_front().or_else(|| self.backlogged.pop_front()),
            false => self.backlogged.pop_front().or_else(|| self.new.pop_front()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_share_equally_whatever_their_connection_count() {
        let [many, one] = [1, 2].map(|id| Source::Principal(PrincipalId(id)));
        let mut queue = RoundRobin::default();
        (1..=1_000).for_each(|id| queue.push(many, ConnectionId(id)));
        queue.push(one, ConnectionId(0));
        let mut turns = BTreeMap::<u64, usize>::new();
        for _ in 0..4_000 {
            let (source, connection) = queue.pop().unwrap();
            *turns.entry(connection.0).or_default() += 1;
            queue.requeue(source, connection);
        }
        assert!(turns.len() == 1_001 && turns[&0].abs_diff(2_000) <= 1, "{turns:?}");
        assert_eq!(queue.crowded(1).count(), 1_000);
    }
}
