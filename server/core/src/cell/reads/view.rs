//! Builds the replies to lock, token and session reads. Rows are capped at `VIEW_ROWS_MAX`, and totals are
//! included.

use std::cell::Ref;

use lockstep_wire::limit::VIEW_ROWS_MAX;
use lockstep_wire::policy::namespace_of;
use lockstep_wire::reply::{ClaimView, HolderView, LockView, Rejection, Reply, SessionView, WaiterView};
use lockstep_wire::request::Mode;
use lockstep_wire::{FencingToken, Rows, SessionId, Status, Term};

use crate::activity::Activity;
use crate::cell::access::state::Authorizer;
use crate::cell::admission::share::Capacity;
use crate::cell::calls::Call;
use crate::cell::config::CellConfig;
use crate::cell::sessions::timers::SessionTimers;
use crate::cell::watches::history::History;
use crate::effect::Effects;
use crate::stats::LeaderStats;
use crate::table::{Table, TokenCheck};

/// Answers confirmed and authorized reads, with read-only access to the state that they can show.
pub(crate) struct Views<'a> {
    pub(super) config: &'a CellConfig,
    pub(super) table: &'a Table,
    pub(super) authorizer: Authorizer<'a>,
    pub(super) capacity: Capacity<'a>,
    pub(super) timers: &'a SessionTimers,
    pub(super) history: &'a History,
    pub(super) counts: &'a LeaderStats,
    pub(super) term: Term,
    /// Number of requests that this replica has received.
    pub(super) requests: u64,
    pub(super) activity: Ref<'a, Activity>,
}

impl Views<'_> {
    /// Replies with a lock's holders and waiters.
    pub(crate) fn reply_lock(&self, call: Call, name: &str, fx: &mut Effects) {
        let view = self.table.lock(name);
        let holders: Vec<HolderView<'_>> = view.holders().take(VIEW_ROWS_MAX).collect();
        let waiters: Vec<WaiterView<'_>> = view.waiters().take(VIEW_ROWS_MAX).collect();
        let delays: Vec<_> = view.delays().take(VIEW_ROWS_MAX).collect();
        let reply = Reply::Lock(LockView {
            revision: self.table.revision(),
            exists: view.exists(),
            mode: view.mode().unwrap_or(Mode::Exclusive),
            fence_floor: view.fence_floor(),
            grace_left_ms: self.table.grace_left_ms(namespace_of(name)),
            holders_total: view.holders_total(),
            waiters_total: view.waiters_total(),
            holders: Rows::Slice(&holders),
            waiters: Rows::Slice(&waiters),
            delays_total: view.delays_total(),
            delays: Rows::Slice(&delays),
        });
        self.reply(call, &reply, fx);
    }

    /// Replies with whether a fencing token is current.
    pub(crate) fn reply_token(
        &self,
        call: Call,
        name: &str,
        token: FencingToken,
        session: Option<SessionId>,
        fx: &mut Effects,
    ) {
        let TokenCheck { is_current, latest_token, fence_floor } = self.table.check(name, token, session);
        self.reply(call, &Reply::Checked { is_current, latest_token, fence_floor }, fx);
    }

    /// Replies with a session's holds and waits.
    pub(crate) fn reply_session(&self, call: Call, session: SessionId, fx: &mut Effects) {
        let view = match self.authorizer.visible_session(call.subject, session) {
            Ok(view) => view,
            Err(response) => return self.reject(call, response.status(), "", fx),
        };
        let claims: Vec<ClaimView<'_>> = view.claims().take(VIEW_ROWS_MAX).collect();
        let reply = Reply::Session(SessionView {
            revision: self.table.revision(),
            ttl_ms: view.ttl_ms(),
            client_id: view.client_id(),
            claims_total: u32::try_from(view.claims_total()).unwrap_or(u32::MAX),
            claims: Rows::Slice(&claims),
        });
        self.reply(call, &reply, fx);
    }

    pub(super) fn reply(&self, call: Call, reply: &Reply<'_>, fx: &mut Effects) {
        call.reply(self.config.cell, reply, fx);
    }

    pub(super) fn reject(&self, call: Call, status: Status, detail: &str, fx: &mut Effects) {
        self.reply(call, &Reply::Rejected(Rejection::new(status, detail)), fx);
    }
}
