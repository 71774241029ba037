//! Fair scheduling of connections that have deferred work.

use std::collections::VecDeque;

use crate::effect::ConnectionId;

/// A round-robin queue in which new connections alternate with those that have already been served.
///
/// An occasional request therefore does not wait for every backlogged connection, and neither group can
/// starve the other. The caller must not queue a connection twice.
#[derive(Debug, Default)]
pub struct RoundRobin {
    new: VecDeque<ConnectionId>,
    backlogged: VecDeque<ConnectionId>,
    prefers_new: bool,
}

impl RoundRobin {
    /// Queues a connection that had no deferred work.
    pub fn push(&mut self, connection: ConnectionId) {
        self.new.push_back(connection);
    }

    /// Queues a connection that was served and has more work.
    pub fn requeue(&mut self, connection: ConnectionId) {
        self.backlogged.push_back(connection);
    }

    /// Treats the backlogged connections that match as new.
    pub fn promote(&mut self, matches: impl Fn(ConnectionId) -> bool) {
        self.new.extend(self.backlogged.iter().filter(|connection| matches(**connection)));
        self.backlogged.retain(|connection| !matches(*connection));
    }

    /// Removes the next connection to serve.
    pub fn pop(&mut self) -> Option<ConnectionId> {
        self.prefers_new = !self.prefers_new;
        match self.prefers_new {
            true => self.new.pop_front().or_else(|| self.backlogged.pop_front()),
            false => self.backlogged.pop_front().or_else(|| self.new.pop_front()),
        }
    }

    /// Whether no connection is queued.
    pub fn is_empty(&self) -> bool {
        self.new.is_empty() && self.backlogged.is_empty()
    }
}
