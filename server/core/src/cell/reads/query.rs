//! Requests that wait for a ReadIndex round: reads, keep-alives, attaches and session status
//! (`docs/design/raft.md`).
//!
//! Invariants:
//! - A query is confirmed only by a round that started after it arrived, and runs only once everything
//!   committed before that round is applied.
//! - A keep-alive waits for no other entry, and never queues behind a query that does.
//! - A session's first pending keep-alive is never shed. Those are bounded by the number of sessions.

use std::collections::VecDeque;

use lockstep_flow::{Charge, Class, Flow, Ledger};
use lockstep_wire::request::SessionProof;
use lockstep_wire::{FencingToken, LogIndex, RoundId, SessionId};

use crate::cell::access::authentication::Subject;
use crate::cell::calls::Call;
use crate::limits::{PENDING_READS, PENDING_SESSION_ROWS, QUERY_ROWS_PER_ITERATION, ROWS_PER_REQUEST};

/// A row of a proxy's keep-alive batch that awaits its ReadIndex round.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct PendingRenewal {
    pub(crate) index: u16,
    /// The nonce is hashed.
    pub(crate) proof: SessionProof,
    /// `None` if the credentials are not valid.
    pub(crate) subject: Option<Subject>,
}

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
    charge: Charge,
}

impl PendingQuery {
    fn is_ready(&self, confirmed: RoundId, applied: LogIndex) -> bool {
        self.round <= confirmed && self.after <= applied
    }
}

/// Counts the rows of a keep-alive request that are not the first pending one of a session. A client can send
/// any number of those, so each is charged like a request.
#[derive(Debug)]
pub(crate) struct SpareRows {
    flow: Flow,
    taken: usize,
    max: usize,
}

impl SpareRows {
    /// Takes one row. Returns `false` if the flow has no room for it.
    pub(crate) fn take(&mut self) -> bool {
        let has_room = self.taken < self.max;
        self.taken += usize::from(has_room);
        has_room
    }
}

/// Pending queries, in three independent FIFO queues.
#[derive(Debug)]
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
    /// Attaches and keep-alives, in rows. They have their own ledger, so that a flow's reads cannot cost it a
    /// session.
    session_ledger: Ledger,
    /// All other queries, in requests.
    read_ledger: Ledger,
    /// Rows that each queue has released in this iteration.
    released: [usize; 3],
}

impl Queries {
    pub(crate) fn new() -> Queries {
        Queries {
            keep_alives: VecDeque::new(),
            reads: VecDeque::new(),
            awaiting_apply: VecDeque::new(),
            keep_alive_sessions: VecDeque::new(),
            confirmations: VecDeque::new(),
            confirmed: RoundId(0),
            session_ledger: Ledger::new(PENDING_SESSION_ROWS),
            read_ledger: Ledger::new(PENDING_READS),
            released: [0; 3],
        }
    }

    pub(crate) fn reset_budgets(&mut self) {
        self.released = [0; 3];
    }

    /// Whether a query waits only for the next iteration's budget.
    pub(crate) fn has_ready(&self, applied: LogIndex) -> bool {
        let queues = [&self.keep_alives, &self.reads, &self.awaiting_apply];
        queues.into_iter().filter_map(VecDeque::front).any(|front| front.is_ready(self.confirmed, applied))
    }

    /// Admits a query other than an attach or a keep-alive. Returns `None` if its flow must back off.
    pub(crate) fn admit_read(&mut self, flow: Flow, call: Call) -> Option<Charge> {
        self.read_ledger.admit(flow, call.connection, Class::Read, 1)
    }

    /// Like [`Queries::admit_read`], for a [`Query::Attach`] of `sessions`.
    pub(crate) fn admit_attach(&mut self, flow: Flow, call: Call, sessions: usize) -> Option<Charge> {
        self.session_ledger.admit(flow, call.connection, Class::Release, ROWS_PER_REQUEST + sessions)
    }

    /// Queues an admitted query until `round` is confirmed.
    pub(crate) fn push(&mut self, round: RoundId, call: Call, query: Query, charge: Charge) {
        self.reads.push_back(PendingQuery { round, after: LogIndex(0), call, query, charge });
    }

    /// Queues an admitted query until `round` is confirmed and `after` is applied. `after` must not decrease
    /// between calls.
    pub(crate) fn push_after(
        &mut self,
        round: RoundId,
        after: LogIndex,
        call: Call,
        query: Query,
        charge: Charge,
    ) {
        self.awaiting_apply.push_back(PendingQuery { round, after, call, query, charge });
    }

    /// Starts a keep-alive request of `flow`.
    pub(crate) fn begin_keep_alive(&self, flow: Flow) -> SpareRows {
        SpareRows {
            flow,
            taken: 0,
            max: self.session_ledger.headroom(flow, Class::Release) / ROWS_PER_REQUEST,
        }
    }

    /// Queues a [`Query::KeepAlive`] for the last sessions pushed, or a [`Query::Renewals`].
    pub(crate) fn push_keep_alive(&mut self, round: RoundId, call: Call, query: Query, spare: &SpareRows) {
        let mut charge = Charge::zero(spare.flow);
        self.session_ledger.add(&mut charge, spare.taken * ROWS_PER_REQUEST);
        self.keep_alives.push_back(PendingQuery { round, after: LogIndex(0), call, query, charge });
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
            if !queue.front()?.is_ready(self.confirmed, applied) || *released >= QUERY_ROWS_PER_ITERATION {
                return None;
            }
            let PendingQuery { call, query, charge, .. } = queue.pop_front()?;
            *released += query.rows();
            if matches!(query, Query::KeepAlive { .. } | Query::Renewals(_) | Query::Attach(_)) {
                self.session_ledger.refund(charge);
            } else {
                self.read_ledger.refund(charge);
            }
            Some((call, query))
        })
    }

    /// Removes all pending calls and resets the round counter for the next term.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = Call> + use<> {
        let Queries { keep_alives, reads, awaiting_apply, .. } = std::mem::replace(self, Queries::new());
        [keep_alives, reads, awaiting_apply].into_iter().flatten().map(|pending| pending.call)
    }
}
