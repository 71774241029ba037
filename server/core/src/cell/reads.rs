//! Reads: waiting for a ReadIndex round, and building the replies.

pub(super) mod backpressure;
pub(super) mod diagnosis;
pub(super) mod list;
pub(super) mod namespaces;
pub(super) mod query;
pub(super) mod view;

use lockstep_wire::diagnosis::Topic;
use lockstep_wire::list::{List, ListTarget};
use lockstep_wire::{Field, routing_name};

use super::Cell;
use super::calls::Call;
use crate::effect::Effects;

use query::Query;
use view::Views;

impl Cell {
    fn views(&self) -> Views<'_> {
        Views {
            config: &self.config,
            table: &self.table,
            authorizer: self.authorizer(),
            timers: &self.timers,
            history: self.watches.history(),
            counts: &self.counts,
            term: self.raft.term(),
            requests: self.arrivals,
            wall_ms: self.wall_ms(self.timers.last_step()),
        }
    }

    /// Handles a `List` request.
    pub(crate) fn on_list(&mut self, call: Call, list: &List<'_>, fx: &mut Effects) {
        let name = match list.target {
            ListTarget::Locks { path: "" } | ListTarget::Sessions | ListTarget::Claims { .. } => None,
            ListTarget::Locks { path } => Some(routing_name(path)),
            ListTarget::Holders { name } | ListTarget::Waiters { name } => Some(name.to_owned()),
            ListTarget::Diagnosis(Topic::History { name }) => Some(name.to_owned()),
            ListTarget::Diagnosis(Topic::Blocked { .. } | Topic::Overview { .. }) => None,
        };
        if name.is_some_and(|name| !self.check_owns_name(call, &name, fx)) {
            return;
        }
        let mut encoded = Vec::new();
        list.put(&mut encoded);
        self.enqueue_query(call, Query::List(encoded.into()), fx);
    }
}
