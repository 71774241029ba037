//! Reads: waiting for a ReadIndex round, and building the replies.
//!
//! A read waits in [`query::Queries`] until leadership is confirmed. [`backpressure::Backpressure`] then
//! decides when its reply is built.

pub(super) mod backpressure;
pub(super) mod diagnosis;
pub(super) mod list;
pub(super) mod namespaces;
pub(super) mod query;
pub(super) mod view;

use lockstep_flow::Charge;
use lockstep_wire::diagnosis::Topic;
use lockstep_wire::list::{List, ListTarget};
use lockstep_wire::policy::Permission;
use lockstep_wire::request::Need;
use lockstep_wire::{Field, LogIndex, RoundId, mutant, routing_name};

use self::backpressure::Flows;
use self::query::Query;
use self::view::Views;
use super::Cell;
use super::calls::Call;
use crate::effect::Effects;
use crate::limits::VIEW_WINDOW_BYTES;
use crate::raft::Urgency;

/// Scanned records that count as one unit of work.
const SCANS_PER_UNIT: usize = 16;
/// Reply bytes that count as one unit of work.
const BYTES_PER_UNIT: usize = 256;

impl Cell {
    /// Queues a query for the next ReadIndex round, or rejects the call.
    pub(super) fn enqueue_query(&mut self, call: Call, query: Query, fx: &mut Effects) {
        if let Some((round, charge)) = self.admit_query(call, fx) {
            self.attachments.on_connected(call.connection);
            mutant!(ReadWithoutReadIndex, round = RoundId(0));
            self.queries.push(round, call, query, charge);
        }
    }

    /// Like [`Cell::enqueue_query`], and also waits until `after` is applied.
    pub(super) fn enqueue_query_after(
        &mut self,
        after: LogIndex,
        call: Call,
        query: Query,
        fx: &mut Effects,
    ) {
        if let Some((round, charge)) = self.admit_query(call, fx) {
            self.queries.push_after(round, after, call, query, charge);
        }
    }

    /// Returns the round and the receipt for a new query, or rejects the call.
    pub(super) fn admit_query(&mut self, call: Call, fx: &mut Effects) -> Option<(RoundId, Charge)> {
        let Some(round) = self.raft.request_round(Urgency::Now) else {
            self.reject_not_leader(call, fx);
            return None;
        };
        let Some(charge) = self.queries.admit_read(self.access.flow(call), call) else {
            self.reject_overloaded(call, "too many of this caller's reads are pending", fx);
            return None;
        };
        Some((round, charge))
    }

    /// Replies to a potentially expensive query, or defers it.
    pub(super) fn send_view(&mut self, call: Call, query: Query, fx: &mut Effects) {
        // The window of a closed connection would never be removed.
        if !self.attachments.is_connected(call.connection) {
            return;
        }
        if self.backpressure.can_build(call.connection, self.config.apply_per_iteration) {
            let work = self.build_view(call, &query, fx);
            return self.backpressure.on_built(work);
        }
        if !self.backpressure.defer(self.flows(call), call, query) {
            self.reject_overloaded(call, "too many of this caller's reads are waiting to be sent", fx);
        }
    }

    /// Builds one iteration's share of the deferred views.
    pub(super) fn send_deferred_views(&mut self, fx: &mut Effects) {
        self.backpressure.reset_budget();
        let mut spent = 0;
        while spent < self.config.apply_per_iteration
            && !self.is_halted
            && let Some(turn) = self.backpressure.poll_turn()
        {
            let work = self.build_view(turn.call, &turn.query, fx);
            self.backpressure.end_turn(&turn, work);
            spent += work;
        }
    }

    /// Returns the work done.
    fn build_view(&mut self, call: Call, query: &Query, fx: &mut Effects) -> usize {
        let before = fx.bytes().len();
        let scanned = self.table.scanned();
        // The policy may have changed since the query arrived.
        let call = Call { subject: self.authorizer().reidentify(call.connection, call.subject), ..call };
        let mut is_filter = false;
        let need = match query {
            Query::Lock(name) | Query::Token { name, .. } => Need::On(Permission::Read, name),
            Query::List(encoded) => {
                let target = list::decode(encoded).target;
                // Any cell accepts the path of these lists.
                is_filter = matches!(
                    target,
                    ListTarget::Diagnosis(
                        Topic::Blocked { .. } | Topic::Overview { .. } | Topic::Registrations { .. }
                    )
                );
                Need::for_list(target)
            }
            Query::Session(_) | Query::WhoAmI => Need::ValidCredentials,
            _ => Need::ClusterAdmin,
        };
        let foreign = match need {
            Need::On(_, path) if !is_filter => Some(path).filter(|path| !self.owns(path)),
            _ => None,
        };
        mutant!(ReadIgnoresMove, foreign = None);
        let mut visited = 0;
        match query {
            _ if !self.authorizer().satisfies(call.subject, need) => self.deny_or_defer(call, need, fx),
            _ if foreign.is_some() => self.reject_foreign(call, foreign.unwrap_or_default(), fx),
            Query::Namespace(namespace) => visited = self.views().reply_namespace(call, namespace, fx),
            Query::Namespaces(after) => visited = self.views().reply_namespaces(call, after, fx),
            Query::Policy | Query::WhoAmI => visited = self.reply_policy(call, *query == Query::WhoAmI, fx),
            Query::SurvivingHolds(after) => self.reply_surviving_holds(call, after, fx),
            Query::Lock(name) => self.views().reply_lock(call, name, fx),
            Query::Session(session) => self.views().reply_session(call, *session, fx),
            Query::List(encoded) => visited = self.views().reply_list(call, encoded, fx),
            Query::Token { name, token, session } => {
                self.views().reply_token(call, name, *token, *session, fx)
            }
            other => unreachable!("{other:?} does not return a view"),
        }
        let used = fx.bytes().len() - before;
        self.backpressure.on_sent(call.connection, used, VIEW_WINDOW_BYTES, fx);
        1 + used / BYTES_PER_UNIT + (visited + self.table.scanned() - scanned) / SCANS_PER_UNIT
    }

    pub(super) fn flows(&self, call: Call) -> Flows {
        Flows { connection: self.access.connection_flow(call.connection), caller: self.access.flow(call) }
    }

    pub(super) fn views(&self) -> Views<'_> {
        Views {
            config: &self.config,
            table: &self.table,
            authorizer: self.authorizer(),
            capacity: self.capacity(),
            timers: &self.timers,
            history: self.watches.history(),
            counts: &self.counts,
            term: self.raft.term(),
            requests: self.arrivals,
            activity: self.activity.borrow(),
        }
    }

    /// Handles a `List` request.
    pub(crate) fn on_list(&mut self, call: Call, list: &List<'_>, fx: &mut Effects) {
        let name = match list.target {
            ListTarget::Locks { path: "" } | ListTarget::Sessions | ListTarget::Claims { .. } => None,
            ListTarget::Locks { path } => Some(routing_name(path)),
            ListTarget::Holders { name } | ListTarget::Waiters { name } => Some(name.to_owned()),
            ListTarget::Diagnosis(Topic::History { name }) => Some(name.to_owned()),
            ListTarget::Diagnosis(
                Topic::Blocked { .. } | Topic::Overview { .. } | Topic::Registrations { .. },
            ) => None,
        };
        if name.is_some_and(|name| !self.check_owns_name(call, &name, fx)) {
            return;
        }
        let mut encoded = Vec::new();
        list.put(&mut encoded);
        self.enqueue_query(call, Query::List(encoded.into()), fx);
    }
}
