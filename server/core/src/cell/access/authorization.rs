//! Permission checks, and the audit events (`docs/design/access.md`).
//!
//! Invariants:
//! - A client's entry is authorized by the last policy before it in the log.
//! - State is sent to a reader only if the policy at that revision permits it.
//! - No reply reveals whether a session is live, except to its owner and to those who may read all sessions.
//!   A lock's readers do see its holders, and how long those with a shared hold and a value have been silent.

use lockstep_wire::lease::LeaseAction;
use lockstep_wire::policy::{ANY_NAMESPACE, Permission, PolicyRequest, Principal, PrincipalId, namespace_of};
use lockstep_wire::proxy::{ClaimAction, UpdateClaim};
use lockstep_wire::request::{AdminRequest, Mutation, Need, Request};
use lockstep_wire::route::NamespaceRequest;
use lockstep_wire::{RequestId, SessionId, Status, mutant};

use super::authentication::{Authority, ON_DENY_LIST, Subject, Via};
use super::state::Authorizer;
use crate::cell::admin::members::describe_change;
use crate::cell::admin::transfer::describe_target;
use crate::cell::calls::Call;
use crate::table::{Response, SessionRef};

/// Whether a request may proceed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Decision<'a> {
    Allow,
    /// This replica must first apply a newer policy. The caller should retry.
    Defer,
    /// The caller lacks this under the applied policy.
    Deny(Need<'a>),
}

/// The reply to a denied request.
#[derive(Debug)]
pub(crate) struct Denial {
    pub(crate) status: Status,
    pub(crate) detail: String,
}

/// The detail of a denial for [`Need::ClusterAdmin`].
pub(crate) fn lacks_cluster_admin(subject: Subject, name: &str) -> String {
    format!("{name} lacks the `cluster_admin` permission{}", advice(subject))
}

/// How a subject that lacks `cluster_admin` can go on, as the end of a sentence.
fn advice(subject: Subject) -> &'static str {
    if subject.authority == Authority::Open {
        ", which only a node's certificate has while there is no policy; use that certificate, and send no \
         token, which would take precedence. To appoint other admins, first apply a policy with it that also \
         lists your applications, and only then set `admins`, which alone would lock them out"
    } else {
        ""
    }
}

impl<'a> Authorizer<'a> {
    /// Returns what the request's declaration requires, refined where that depends on the lock table.
    fn need(&self, subject: Subject, request: &Request<'a>) -> Need<'a> {
        match *request {
            Request::SetValue { mutation: Mutation { session, .. }, acquire_id, .. }
            | Request::UpdateClaim(UpdateClaim {
                session,
                acquire_id,
                action: ClaimAction::SetValue { .. },
            }) => {
                // A denial must not reveal the namespace of another principal's claim.
                let claim = self.table.owned_claim(session, acquire_id).filter(|it| it.owner == subject.id);
                claim.map_or(request.need(), |claim| Need::On(Permission::Lock, claim.name))
            }
            // Releasing a known key adds no state.
            Request::Lease(lease)
                if lease.action == LeaseAction::Release && self.table.knows_key(lease.hashed().key) =>
            {
                Need::Nothing
            }
            _ => request.need(),
        }
    }

    /// Looks up a live session. That of another principal appears to have ended, unless the subject may read
    /// all sessions.
    pub(crate) fn visible_session(
        &self,
        subject: Subject,
        id: SessionId,
    ) -> Result<SessionRef<'a>, Response> {
        let session = self.table.session(id)?;
        let is_visible = session.principal() == subject.id
            || self.is_unrestricted_or(subject, |it| it.is_granted(Permission::Read, ANY_NAMESPACE));
        if is_visible { Ok(session) } else { Err(Response::SessionExpired) }
    }

    pub(crate) fn satisfies(&self, subject: Subject, need: Need<'_>) -> bool {
        let is_foreign = |id| self.visible_session(subject, id).is_ok_and(|it| it.principal() != subject.id);
        match need {
            Need::Nothing => true,
            Need::ValidCredentials => self.is_unrestricted_or(subject, |_| true),
            Need::LockAnywhere => self.is_unrestricted_or(subject, |_| {
                self.table.grant_summary(subject.id).is_some_and(|it| it.write_rate.is_some())
            }),
            Need::On(permission, path) => {
                self.is_unrestricted_or(subject, |it| it.is_granted(permission, namespace_of(path)))
            }
            Need::EndSession(session) if is_foreign(session) => self.has_cluster_admin(subject),
            Need::EndSession(_) => self.satisfies(subject, Need::ValidCredentials),
            Need::SessionSecret => self.is_unrestricted(subject),
            Need::ClusterAdmin => self.has_cluster_admin(subject),
        }
    }

    /// The authorized subject's entry in the policy, unless it may read everything.
    pub(crate) fn restricted_reader(&self, subject: Subject) -> Option<&'a Principal> {
        let reads_all = self.is_unrestricted_or(subject, |it| it.is_granted(Permission::Read, ANY_NAMESPACE));
        self.principal(subject).filter(|_| !reads_all)
    }

    /// Whether the owner of a wait could no longer acquire its lock.
    pub(crate) fn is_denied_wait(&self, session: SessionId, acquire_id: RequestId) -> bool {
        let (Ok(owner), Some(wait)) =
            (self.table.session(session), self.table.owned_claim(session, acquire_id))
        else {
            return false;
        };
        !self.may_lock(owner.principal_name(), session, wait.name)
    }

    /// Whether the principal of a session or lease could acquire `name` now.
    pub(crate) fn may_lock(&self, principal: &str, session: SessionId, name: &str) -> bool {
        let session = self.table.session(session).ok();
        let id = session.map_or_else(|| PrincipalId::of(principal), |it| it.principal());
        let via = if session.is_some_and(|it| it.is_proxied()) { Via::Relayed } else { Via::Client };
        self.satisfies(self.subject(id, principal, via), Need::On(Permission::Lock, name))
    }

    /// Decides on a request. `is_replay` is asked only if the permission is missing.
    pub(crate) fn decide(
        &self,
        subject: Subject,
        request: &Request<'a>,
        is_replay: impl FnOnce() -> bool,
    ) -> Decision<'a> {
        if subject.authority == Authority::Open && !self.has_tls {
            return Decision::Allow;
        }
        let need = self.need(subject, request);
        if self.satisfies(subject, need) || is_replay() {
            let must_wait = self.is_policy_pending() && self.waits_for_policy(need, request);
            return if must_wait { Decision::Defer } else { Decision::Allow };
        }
        match request {
            // The watcher may have seen a newer policy.
            Request::Watch(watch) if watch.at_least.max(watch.since) > self.table.revision() => {
                Decision::Defer
            }
            _ => Decision::Deny(need),
        }
    }

    /// Whether a permitted request must wait until a policy in the log is applied.
    fn waits_for_policy(&self, need: Need<'_>, request: &Request<'_>) -> bool {
        mutant!(NewLeaderUsesOldPolicy, {
            if !self.is_serving {
                return false;
            }
        });
        match need {
            // Reads are checked again when they are answered.
            Need::Nothing | Need::On(Permission::Read, _) | Need::SessionSecret => false,
            // A previous leader may already have confirmed the policy. A serving leader has not.
            Need::ValidCredentials => {
                matches!(request, Request::AttachSessions(_) | Request::KeepAlive(_)) && !self.is_serving
            }
            Need::LockAnywhere | Need::On(..) | Need::EndSession(_) | Need::ClusterAdmin => true,
        }
    }

    /// Explains which permission or credential a call lacks.
    pub(crate) fn denial(&self, call: Call, need: Need<'_>) -> Denial {
        let name = self.name_of(call);
        let is_denied = self.access.is_denied(call.subject.key);
        if call.subject.authority == Authority::None && (call.subject.is_relayed() || is_denied) {
            let detail = if is_denied {
                ON_DENY_LIST
            } else {
                "the token or certificate is missing or not in the policy, \
                 which must list every caller of a proxy"
            };
            return Denial { status: Status::Unauthenticated, detail: detail.to_owned() };
        }
        let need = if call.subject.authority == Authority::None { Need::ValidCredentials } else { need };
        let detail = match need {
            Need::Nothing | Need::ValidCredentials => {
                format!("the policy no longer accepts this connection as {name}")
            }
            Need::LockAnywhere => format!("{name} lacks the `lock` permission in every namespace"),
            Need::On(permission, path) => {
                format!(
                    "{name} lacks the `{}` permission in namespace {:?}",
                    permission.name(),
                    namespace_of(path)
                )
            }
            Need::EndSession(_) => {
                format!("{name} does not own the session and lacks `cluster_admin`{}", advice(call.subject))
            }
            Need::SessionSecret => "the session's secret is wrong, or another principal owns it".to_owned(),
            Need::ClusterAdmin => lacks_cluster_admin(call.subject, name),
        };
        Denial { status: Status::Denied, detail }
    }

    /// Describes an authorized request for the audit log, if it is administrative. `is_logged` is whether it
    /// added a log entry.
    pub(crate) fn audit_detail(&self, request: &Request<'_>, is_logged: bool) -> Option<String> {
        let detail = match request {
            Request::Admin(AdminRequest::TransferLeader { to }) => describe_target(*to),
            Request::Admin(AdminRequest::SaveSnapshot { chunk: 0, .. }) => "backup".to_owned(),
            _ if !is_logged => return None,
            Request::Revoke { name, session, .. } => format!("{name}, held by session {session}"),
            Request::RequestRelease(hold) | Request::ClearDelay(hold) => {
                format!("{}, held by session {}", hold.name, hold.session)
            }
            Request::Admin(AdminRequest::EndGracePeriod { namespace: "" }) => {
                format!("{} ms early", self.table.grace_left().longest_ms())
            }
            Request::Admin(AdminRequest::EndGracePeriod { namespace }) => {
                format!("{namespace}, {} ms early", self.table.grace_left_ms(namespace))
            }
            Request::Namespace(NamespaceRequest::Move { namespace, target, .. }) => {
                format!("{namespace} to cell {target}")
            }
            Request::Namespace(NamespaceRequest::Abort { namespace }) => (*namespace).to_owned(),
            Request::EndSession { session } => format!("session {session}"),
            Request::ChangeMembers(change) => describe_change(change),
            Request::Admin(AdminRequest::RaiseLevel(level)) => {
                format!("from level {} to {level}", self.table.level())
            }
            Request::Policy(PolicyRequest::Apply(part)) if part.is_last => part.id.to_string(),
            _ => return None,
        };
        Some(detail)
    }
}
