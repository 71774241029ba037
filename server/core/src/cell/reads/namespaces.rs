//! Lists a cell's namespaces, with their routes and load.

use std::collections::BTreeSet;

use lockstep_wire::Rows;
use lockstep_wire::limit::VIEW_ROWS_MAX;
use lockstep_wire::policy::namespace_of;
use lockstep_wire::reply::Reply;
use lockstep_wire::route::{NamespaceRow, RouteState};

use super::list::RECORDS_PER_PAGE;
use super::view::Views;
use crate::cell::calls::Call;
use crate::effect::Effects;

impl Views<'_> {
    /// Replies with one namespace's row. Returns the number of items visited.
    pub(crate) fn reply_namespace(&self, call: Call, namespace: &str, fx: &mut Effects) -> usize {
        self.reply(call, &Reply::Namespaces(Rows::Slice(&[self.namespace_row(namespace)])), fx);
        1
    }

    /// Replies with the page after a namespace. Returns the number of items visited.
    pub(crate) fn reply_namespaces(&self, call: Call, after: &str, fx: &mut Effects) -> usize {
        let active = self.activity.tracked().filter(|it| it.recent().grants > 0).map(|it| &*it.name);
        // Namespaces are ordered like their locks: `/ls/a-b/` sorts before `/ls/a/`.
        let key = |namespace: &str| format!("/ls/{namespace}/");
        let known = self.table.routes().map(|(namespace, _)| namespace).chain(active);
        // `0` is the character after `/`.
        let next_used = |after: &&str| {
            let from = if after.is_empty() { String::new() } else { format!("/ls/{after}0") };
            self.table.locks_from(&from).next().map(|(name, _)| namespace_of(name))
        };
        let used = std::iter::successors(next_used(&after), next_used).take(VIEW_ROWS_MAX);
        let start = if after.is_empty() { String::new() } else { key(after) };
        let page: BTreeSet<String> = known.chain(used).map(key).filter(|key| *key > start).collect();
        let page = page.iter().take(VIEW_ROWS_MAX).map(|key| namespace_of(key));
        let rows: Vec<_> = page.map(|it| self.namespace_row(it)).collect();
        self.reply(call, &Reply::Namespaces(Rows::Slice(&rows)), fx);
        RECORDS_PER_PAGE
    }

    fn namespace_row<'a>(&self, namespace: &'a str) -> NamespaceRow<&'a str> {
        let route = self.table.newest_route(namespace, self.config.cells);
        let initial = if route.cell == self.config.cell { RouteState::Owned } else { RouteState::Foreign };
        let state = self.table.route(namespace).map_or(initial, |row| row.state);
        let left_ms = match state {
            RouteState::Draining { deadline_ms, .. } => self.table.displayed_left_ms(Some(deadline_ms)),
            _ => 0,
        };
        let (holds, waits) = self.table.namespace_load(namespace);
        let grants = self.activity.get(namespace).map_or(0, |it| it.recent().grants);
        let rate = (grants * 1_000).div_ceil(self.activity.window(self.timers.last_step()).ms());
        let grants_per_second = u32::try_from(rate).unwrap_or(u32::MAX);
        NamespaceRow { namespace, route, state, left_ms, holds, waits, grants_per_second }
    }
}
