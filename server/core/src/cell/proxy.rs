//! Serves the requests that proxies relay (`docs/design/proxy.md`).
//!
//! Invariants:
//! - A relayed request has the permissions of its caller, never those of the connection.
//! - A request of a session is executed only with that session's secret.

use lockstep_wire::entry::Command;
use lockstep_wire::proxy::{ClaimAction, Identity, KeepAliveRow, Proxied, RenewedRow, UpdateClaim};
use lockstep_wire::reply::Reply;
use lockstep_wire::request::{Need, Request, SessionProof};
use lockstep_wire::{Rows, Status, mutant};

use super::access::authentication::{Authority, Via};
use super::calls::Call;
use super::reads::query::{PendingRenewal, Query};
use super::sessions::timers::Renewal;
use super::{Cell, StepContext};
use crate::effect::{AuditOutcome, Effects};
use crate::raft::Urgency;
use crate::table::SessionRef;
use crate::time::Time;

fn is_proven(session: SessionRef<'_>, proof: &SessionProof) -> bool {
    mutant!(ProxiedSecretIgnored, { return true });
    session.is_opened_by(&proof.nonce)
}

impl Cell {
    /// Returns whether the connection's role permits this kind of request, and rejects the call if not.
    pub(crate) fn check_role(&self, call: Call, request: &Request<'_>, fx: &mut Effects) -> bool {
        let detail = match (request, call.subject.via == Via::Proxy) {
            (
                Request::Proxied(_)
                | Request::ProxiedKeepAlive(_)
                | Request::Unwatch { .. }
                | Request::OpenStream,
                true,
            ) => {
                return true;
            }
            (_, true) => "a proxy can only relay requests",
            (Request::Proxied(_) | Request::ProxiedKeepAlive(_) | Request::UpdateClaim(_), false) => {
                "only a connection with the proxy role can relay requests"
            }
            (_, false) => return true,
        };
        self.reject(call, Status::Denied, detail, fx);
        self.audit(call, AuditOutcome::Denied, detail.to_owned(), fx);
        false
    }

    pub(crate) fn on_proxied(&mut self, call: Call, proxied: &Proxied<'_>, cx: &mut StepContext<'_>) {
        let request = proxied.request();
        let call = Call { kind: request.kind(), class: request.class(), ..call };
        if !self.check_serves(call, &request, cx.fx) {
            return;
        }
        let subject = self.authorizer().identify_relayed(call.connection, proxied.caller);
        // A follower may lack the first policy, under which the leader has already accepted this watcher.
        let is_behind_watcher = matches!(request, Request::Watch(it) if it.at_least > self.table.revision());
        let must_wait = match subject {
            Ok(_) => is_behind_watcher && matches!(proxied.caller, Identity::Token(..)),
            Err(_) => is_behind_watcher || !self.authorizer().is_policy_current(),
        };
        if must_wait && self.table.policy().is_none() {
            return self.reject_overloaded(call, self.authorizer().deferral_reason(), cx.fx);
        }
        let call = match subject {
            Ok(subject) => Call { subject, ..call },
            Err(detail) => {
                self.reject(call, Status::Unauthenticated, detail, cx.fx);
                let detail = match proxied.caller {
                    Identity::Certificate(name, _) => format!("{detail} (certificate {name:?})"),
                    Identity::Anonymous | Identity::Token(..) => detail.to_owned(),
                };
                return self.audit(call, AuditOutcome::Denied, detail, cx.fx);
            }
        };
        let Some(session) = request.session() else {
            // Releasing a lease needs no permission, but this caller has not passed a Hello.
            if call.subject.authority == Authority::None && matches!(request, Request::Lease(_)) {
                return self.deny_or_defer(call, Need::ValidCredentials, cx.fx);
            }
            return self.authorize_and_execute(call, Some(proxied.caller), &request, cx);
        };
        self.attachments.on_connected(call.connection);
        let proof = SessionProof { session, nonce: proxied.nonce.hashed_for_proxy(call.subject.id) };
        match self.authorizer().visible_session(call.subject, session) {
            Ok(view) if is_proven(view, &proof) => {
                self.authorize_and_execute(call, Some(proxied.caller), &request, cx)
            }
            Ok(_) => self.deny_or_defer(call, Need::SessionSecret, cx.fx),
            Err(_) if call.subject.authority == Authority::None => {
                self.deny_or_defer(call, Need::ValidCredentials, cx.fx)
            }
            Err(_) => self.enqueue_query(call, Query::Gone(session), cx.fx),
        }
    }

    pub(crate) fn on_update(&mut self, call: Call, update: &UpdateClaim<'_>, cx: &mut StepContext<'_>) {
        if let ClaimAction::Release { name, .. } = update.action
            && !self.check_owns_name(call, name, cx.fx)
        {
            return;
        }
        self.admit_sessionless(call, &Command::UpdateClaim(*update), cx);
    }

    pub(crate) fn on_proxied_keep_alive(
        &mut self,
        call: Call,
        rows: &Rows<'_, KeepAliveRow<'_>>,
        fx: &mut Effects,
    ) {
        // A previous leader may already have confirmed the policy.
        if self.authorizer().is_policy_pending() && !self.leader_state.is_serving() {
            return self.reject_overloaded(call, self.authorizer().deferral_reason(), fx);
        }
        let Some(round) = self.raft.request_round(Urgency::Paced) else {
            return self.reject_not_leader(call, fx);
        };
        self.attachments.on_proxied_keep_alive(call.connection);
        let mut spare = self.queries.begin_keep_alive(self.access.flow(call));
        let mut pending = Vec::with_capacity(rows.len());
        for (index, KeepAliveRow { caller, mut proof }) in (0..).zip(rows.iter()) {
            let subject = self.authorizer().identify_relayed(call.connection, caller).ok();
            let subject = subject.filter(|it| it.authority != Authority::None);
            let mut slot = None;
            if let Some(subject) = subject {
                proof.nonce = proof.nonce.hashed_for_proxy(subject.id);
                slot = self
                    .table
                    .session(proof.session)
                    .ok()
                    .filter(|it| is_proven(*it, &proof))
                    .map(|it| it.slot());
            } else if !self.authorizer().is_policy_current() {
                continue;
            }
            if slot.is_some_and(|slot| self.timers.on_keep_alive(slot)) || spare.take() {
                pending.push(PendingRenewal { index, proof, subject });
            }
        }
        if pending.is_empty() {
            return self.reply(call, &Reply::Renewed(Rows::Slice(&[])), fx);
        }
        self.queries.push_keep_alive(round, call, Query::Renewals(pending.into()), &spare);
    }

    /// Replies to a confirmed batch. A session with an in-flight end or return entry gets no row.
    pub(crate) fn acknowledge_proxied(
        &mut self,
        call: Call,
        pending: &[PendingRenewal],
        now: Time,
        fx: &mut Effects,
    ) {
        let mut rows = Vec::with_capacity(pending.len());
        let mut silent = Vec::new();
        for &PendingRenewal { index, proof, subject } in pending {
            let session = proof.session;
            let rejected = |status| RenewedRow { index, session, status, ttl_ms: 0, changes: 0 };
            let Some(subject) = subject else {
                rows.push(rejected(Status::Unauthenticated));
                continue;
            };
            match self.authorizer().visible_session(subject, session) {
                Err(response) => rows.push(rejected(response.status())),
                Ok(view) if !is_proven(view, &proof) => rows.push(rejected(Status::Denied)),
                Ok(view) => {
                    let ttl_ms = view.ttl_ms();
                    let changes = view.changes();
                    let slot = view.slot();
                    self.count_session(slot, Call { subject, ..call });
                    match self.renew(slot) {
                        Renewal::Renewed => {
                            rows.push(RenewedRow { index, session, status: Status::Ok, ttl_ms, changes })
                        }
                        Renewal::Expiring => {}
                        Renewal::Silent => silent.push(session),
                    }
                }
            }
        }
        self.log_return(&silent, now, fx);
        self.reply(call, &Reply::Renewed(Rows::Slice(&rows)), fx);
    }
}
