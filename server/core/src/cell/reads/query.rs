//! Requests that wait for a ReadIndex round: reads, keep-alives, attaches and session status
//! (`docs/design/raft.md`).
//!
//! Invariants:
//! - A query is confirmed only by a round that started after it arrived, and runs only once everything
//!   committed before that round is applied.
//! - A keep-alive waits for no other entry, and never queues behind a query that does.

use std::collections::VecDeque;

use lockstep_wire::request::SessionProof;
use lockstep_wire::{FencingToken, LogIndex, RoundId, SessionId};

use crate::cell::calls::Call;
use crate::cell::proxy::PendingRenewal;

/// Maximum number of rows that each queue releases per iteration. This exceeds what a shard decodes per
/// iteration, so only a delayed round reaches it and a flood cannot build a standing queue.
pub(crate) const ROWS_PER_ITERATION: usize = 49_152;

/// A request that needs confirmed leadership but no log entry.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Query {
    /// Renews `count` sessions, whose ids come from [`Queries::pop_keep_alive_session`].
    KeepAlive { count: usize },
    /// Renews proxied sessions.
    Renewals(Box<[PendingRenewal]>),
    /// Attaches sessions to the call's connection. The nonces are hashed.
    Attach(Box<[SessionProof]>),
    /// Reads a lock's holders and waiters.
    Lock(Box<str>),
    /// Checks whether a fencing token is current.
    Token { name: Box<str>, token: FencingToken, session: Option<SessionId> },
    /// Reads a session's claims.
    Session(SessionId),
    /// An encoded [`lockstep_wire::list::List`] request.
    List(Box<[u8]>),
    /// Reads the policy.
    Policy,
    /// Reads the caller's excerpt of the policy.
    WhoAmI,
    /// Lists the holds without permission, after this lock name.
    SurvivingHolds(Box<str>),
    /// Reads a namespace's route.
    Namespace(Box<str>),
    /// Lists the namespaces after this one.
    Namespaces(Box<str>),
    /// Confirms that a requested membership change is already in effect.
    Members,
    /// Confirms the status of a session that is not live locally or is being closed.
    Gone(SessionId),
    /// Confirms leadership before a backup.
    Snapshot,
}

impl Query {
    /// The number of sessions in a batch, and at least 1.
    fn rows(&self) -> usize {
        match self {
            Query::KeepAlive { count } => (*count).max(1),
            Query::Renewals(rows) => rows.len(),
            Query::Attach(proofs) => proofs.len().max(1),
            _ => 1,
        }
    }
}

#[derive(Debug)]
struct PendingQuery {
    round: RoundId,
    /// The table must have applied this entry too.
    after: LogIndex,
    call: Call,
    query: Query,
}

impl PendingQuery {
    fn is_ready(&self, confirmed: RoundId, applied: LogIndex) -> bool {
        self.round <= confirmed && self.after <= applied
    }
}

/// Pending queries, in three independent FIFO queues.
#[derive(Debug, Default)]
pub(crate) struct Queries {
    keep_alives: VecDeque<PendingQuery>,
    /// Queries that need only a round.
    reads: VecDeque<PendingQuery>,
    /// Queries that also need an entry to be applied, which depends on disk latency.
    awaiting_apply: VecDeque<PendingQuery>,
    /// The concatenated session ids of `keep_alives`.
    keep_alive_sessions: VecDeque<SessionId>,
    /// Confirmed rounds, each with the commit index at confirmation.
    confirmations: VecDeque<(RoundId, LogIndex)>,
    /// The latest confirmed round whose commit index has been applied.
    confirmed: RoundId,
    /// Total number of sessions in pending attaches.
    attach_sessions_len: usize,
    /// Total number of rows in pending [`Query::Renewals`].
    renewals_len: usize,
    /// Rows that each queue has released in this iteration.
    released: [usize; 3],
}

impl Queries {
    /// Number of pending keep-alive requests.
    pub(crate) fn keep_alives_len(&self) -> usize {
        self.keep_alives.len()
    }

    /// Total number of sessions in pending keep-alive requests.
    pub(crate) fn keep_alive_sessions_len(&self) -> usize {
        self.keep_alive_sessions.len()
    }

    pub(crate) fn renewals_len(&self) -> usize {
        self.renewals_len
    }

    pub(crate) fn attach_sessions_len(&self) -> usize {
        self.attach_sessions_len
    }

    pub(crate) fn reset_budgets(&mut self) {
        self.released = [0; 3];
    }

    /// Whether a query waits only for the next iteration's budget.
    pub(crate) fn has_ready(&self, applied: LogIndex) -> bool {
        let queues = [&self.keep_alives, &self.reads, &self.awaiting_apply];
        queues.into_iter().filter_map(VecDeque::front).any(|front| front.is_ready(self.confirmed, applied))
    }

    pub(crate) fn reads_len(&self) -> usize {
        self.reads.len()
    }

    pub(crate) fn awaiting_apply_len(&self) -> usize {
        self.awaiting_apply.len()
    }

    /// Queues a query until `round` is confirmed.
    pub(crate) fn push(&mut self, round: RoundId, call: Call, query: Query) {
        self.reads.push_back(PendingQuery { round, after: LogIndex(0), call, query });
    }

    /// Queues a query until `round` is confirmed and `after` is applied. `after` must not decrease between
    /// calls.
    pub(crate) fn push_after(&mut self, round: RoundId, after: LogIndex, call: Call, query: Query) {
        if let Query::Attach(proofs) = &query {
            self.attach_sessions_len += proofs.len();
        }
        self.awaiting_apply.push_back(PendingQuery { round, after, call, query });
    }

    /// Queues a keep-alive for the last `count` sessions pushed.
    pub(crate) fn push_keep_alive(&mut self, round: RoundId, call: Call, count: usize) {
        let query = Query::KeepAlive { count };
        self.keep_alives.push_back(PendingQuery { round, after: LogIndex(0), call, query });
    }

    /// Queues a proxy's keep-alives.
    pub(crate) fn push_renewals(&mut self, round: RoundId, call: Call, rows: Box<[PendingRenewal]>) {
        self.renewals_len += rows.len();
        let query = Query::Renewals(rows);
        self.keep_alives.push_back(PendingQuery { round, after: LogIndex(0), call, query });
    }

    /// Adds a session to the next keep-alive.
    pub(crate) fn push_keep_alive_session(&mut self, session: SessionId) {
        self.keep_alive_sessions.push_back(session);
    }

    /// Returns the next session of the most recently polled keep-alive.
    pub(crate) fn pop_keep_alive_session(&mut self) -> SessionId {
        self.keep_alive_sessions.pop_front().expect("a keep-alive's session ids are queued with it")
    }

    /// Records that all rounds up to `round` were confirmed at commit index `committed`.
    pub(crate) fn on_confirmed(&mut self, round: RoundId, committed: LogIndex) {
        self.confirmations.push_back((round, committed));
    }

    /// Returns the next query that is ready to run. Keep-alives take priority.
    pub(crate) fn poll_ready(&mut self, applied: LogIndex) -> Option<(Call, Query)> {
        while let Some((round, committed)) = self.confirmations.front().copied() {
            if committed > applied {
                break;
            }
            self.confirmed = self.confirmed.max(round);
            self.confirmations.pop_front();
        }
        let queues = [&mut self.keep_alives, &mut self.reads, &mut self.awaiting_apply];
        queues.into_iter().zip(&mut self.released).find_map(|(queue, released)| {
            if !queue.front()?.is_ready(self.confirmed, applied) || *released >= ROWS_PER_ITERATION {
                return None;
            }
            let PendingQuery { call, query, .. } = queue.pop_front()?;
            *released += query.rows();
            if let Query::Attach(proofs) = &query {
                self.attach_sessions_len -= proofs.len();
            } else if let Query::Renewals(rows) = &query {
                self.renewals_len -= rows.len();
            }
            Some((call, query))
        })
    }

    /// Removes all pending calls and resets the round counter for the next term.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = Call> + use<> {
        self.keep_alive_sessions.clear();
        (self.attach_sessions_len, self.renewals_len) = (0, 0);
        self.confirmations.clear();
        self.confirmed = RoundId(0);
        let queues = [&mut self.keep_alives, &mut self.reads, &mut self.awaiting_apply].map(std::mem::take);
        queues.into_iter().flatten().map(|pending| pending.call)
    }
}
