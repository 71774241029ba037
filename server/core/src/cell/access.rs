//! Access control: who a caller is, and what it may do (`docs/design/access.md`).
//!
//! [`state::Access`] owns the state, and [`Authorizer`] makes the decisions. This file turns them into
//! replies and audit events.

pub(super) mod authentication;
pub(super) mod authorization;
pub(super) mod state;

use lockstep_wire::Status;
use lockstep_wire::entry::Command;
use lockstep_wire::policy::{Principal, PrincipalId};
use lockstep_wire::request::{Kind, Need, Request};
use lockstep_wire::transport::{KeyPrefix, Transport};

use super::Cell;
use super::calls::Call;
use crate::effect::{AuditEvent, AuditOutcome, ConnectionId, Effect, Effects, Report};
use crate::hello::HelloRejection;

use authentication::{Credentials, ON_DENY_LIST};
use authorization::{Decision, Denial};
use state::Authorizer;

impl Cell {
    pub(crate) fn authorizer(&self) -> Authorizer<'_> {
        Authorizer {
            access: &self.access,
            table: &self.table,
            is_serving: self.leader_state.is_serving(),
            is_fresh: self.watches.is_fresh(),
            has_leader: self.raft.leader().is_some(),
            has_tls: self.config.has_tls,
        }
    }

    /// Checks the credentials of a client's Hello. Pass the result in [`crate::Input::Connected`].
    ///
    /// # Errors
    /// Fails with `UNAUTHENTICATED`, or with `NO_QUORUM` if this replica may lack the latest policy.
    pub fn authenticate(&self, transport: &Transport, token: &[u8]) -> Result<Credentials, HelloRejection> {
        self.authorizer().authenticate(transport, token)
    }

    /// Like [`Cell::authenticate`], for a Hello with the proxy role.
    ///
    /// # Errors
    /// Fails over TLS without a proxy or node certificate, and in plaintext unless an anonymous client could
    /// connect.
    pub fn authenticate_proxy(&self, transport: &Transport) -> Result<Credentials, HelloRejection> {
        self.authorizer().authenticate_proxy(transport)
    }

    /// Checks a Hello with either role.
    ///
    /// # Errors
    /// See [`Cell::authenticate`] and [`Cell::authenticate_proxy`].
    pub fn authenticate_as(
        &self,
        is_proxy: bool,
        transport: &Transport,
        token: &[u8],
    ) -> Result<Credentials, HelloRejection> {
        if is_proxy { self.authenticate_proxy(transport) } else { self.authenticate(transport, token) }
    }

    /// Checks the certificate of a forwarded client, which this node's TLS layer has not seen.
    ///
    /// # Errors
    /// Fails with `UNAUTHENTICATED` if the key is on the deny-list.
    pub fn check_deny_list(&self, key: KeyPrefix) -> Result<(), HelloRejection> {
        if self.access.is_denied(key) {
            return Err(HelloRejection { status: Status::Unauthenticated, detail: ON_DENY_LIST.to_owned() });
        }
        Ok(())
    }

    /// A connection's entry in the policy, if its permissions come from there.
    pub fn policy_entry(&self, credentials: &Credentials) -> Option<&Principal> {
        self.authorizer().policy_entry(credentials)
    }

    /// The principal of an open connection, if its permissions come from the policy.
    pub fn policy_principal(&self, connection: ConnectionId) -> Option<PrincipalId> {
        self.authorizer().connection_entry(connection).map(|entry| PrincipalId::of(&entry.name))
    }

    /// Whether the policy no longer accepts a connection's credentials.
    pub fn is_locked_out(&self, connection: ConnectionId) -> bool {
        self.authorizer().is_locked_out(connection)
    }

    /// The number of connections that have the proxy role.
    pub fn proxy_connections(&self) -> usize {
        self.access.proxy_connections()
    }

    /// Returns whether the request may proceed, and rejects the call if not.
    pub(crate) fn authorize(&self, call: Call, request: &Request<'_>, fx: &mut Effects) -> bool {
        match self.authorizer().decide(call.subject, request, || self.is_replay(call, request)) {
            Decision::Allow => return true,
            Decision::Defer => self.reject_overloaded(call, self.authorizer().deferral_reason(), fx),
            Decision::Deny(need) => self.deny_or_defer(call, need, fx),
        }
        false
    }

    /// Whether this retries an executed request. Denying it could hide a grant from its holder.
    fn is_replay(&self, call: Call, request: &Request<'_>) -> bool {
        let (session, command) = match *request {
            Request::Acquire(acquire) => (acquire.mutation.session, Command::Acquire(acquire)),
            Request::SetValue { mutation, acquire_id, value } => {
                (mutation.session, Command::SetValue { mutation, acquire_id, value })
            }
            Request::Lease(lease) => return self.repeats_live_lease(call, &lease.hashed()),
            _ => return false,
        };
        self.attached(session, call).is_some() && self.table.replay(&command).is_some()
    }

    /// Rejects a call, naming the missing permission. If a newer policy may grant it, asks for a retry.
    pub(crate) fn deny_or_defer(&self, call: Call, need: Need<'_>, fx: &mut Effects) {
        if !self.authorizer().is_policy_current() {
            return self.reject_overloaded(call, self.authorizer().deferral_reason(), fx);
        }
        self.deny(call, need, fx);
    }

    pub(crate) fn deny(&self, call: Call, need: Need<'_>, fx: &mut Effects) {
        let Denial { status, detail } = self.authorizer().denial(call, need);
        self.reject(call, status, &detail, fx);
        self.audit(call, AuditOutcome::Denied, detail, fx);
    }

    /// Records an authorized request if it is administrative. `is_logged` is whether it added a log entry.
    pub(crate) fn audit_action(&self, call: Call, request: &Request<'_>, is_logged: bool, fx: &mut Effects) {
        if let Some(detail) = self.authorizer().audit_detail(request, is_logged) {
            self.audit(call, AuditOutcome::Accepted, detail, fx);
        }
    }

    pub(crate) fn audit(&self, call: Call, outcome: AuditOutcome, detail: String, fx: &mut Effects) {
        let Ok(action) = Kind::from_code(call.kind) else { return };
        let event = AuditEvent {
            connection: Some(call.connection),
            principal: self.authorizer().name_of(call).to_owned(),
            principal_id: call.subject.id,
            action,
            outcome,
            detail,
        };
        fx.push(Effect::Report(Report::Audit(Box::new(event))));
    }
}
