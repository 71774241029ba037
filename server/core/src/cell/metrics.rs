//! Attributes requests to namespaces, and reports their counts to a scrape.
//!
//! Invariants:
//! - Only an authorized request makes a namespace tracked.
//! - A report names only the namespaces that its caller may read under the current policy.

use lockstep_flow::Class;
use lockstep_wire::diagnosis::Fullness;
use lockstep_wire::entry::{Command, SessionCommand};
use lockstep_wire::lease::{Lease, LeaseAction};
use lockstep_wire::policy::{Permission, namespace_of};
use lockstep_wire::proxy::UpdateClaim;
use lockstep_wire::reply::{EndReason, Reply};
use lockstep_wire::request::{Mutation, Need, Request, kind};
use lockstep_wire::transport::Transport;
use lockstep_wire::validate_namespace;

use super::Cell;
use super::calls::Call;
use crate::activity::{Activity, NamespaceKey, NamespaceStats};
use crate::effect::RequestTime;
use crate::hello::HelloRejection;
use crate::table::{Outcome, Response, Table};

/// Number of registrations that a report examines.
const REGISTRATIONS_MAX: usize = 4_096;
/// Total size of the values that it copies.
const VALUES_BYTES_MAX: usize = 256 * 1024;

/// A namespace's metrics on one replica.
#[derive(Clone, Debug)]
pub struct NamespaceReport {
    /// `None` for the sum of the namespaces that are not tracked by name.
    pub name: Option<String>,
    /// The counters.
    pub stats: NamespaceStats,
    /// Whether this replica leads. Otherwise `holds` and `waits` may be stale, and `registrations` is empty.
    pub is_leader: bool,
    /// Number of holds and delays.
    pub holds: u64,
    /// Number of waits.
    pub waits: u64,
    /// The part of the cell that it uses. It is zero for the untracked namespaces.
    pub fullness: Fullness,
    /// Whether no other namespace, and no caller's sessions, use more of the cell.
    pub is_largest: bool,
    /// Its shared holds that have a value, from among the cell's oldest 4,096.
    pub registrations: Vec<Registration>,
}

/// A copy of a [`lockstep_wire::diagnosis::RegistrationRow`].
#[derive(Clone, Debug)]
pub struct Registration {
    /// The lock.
    pub lock: String,
    /// The hold's value.
    pub value: Vec<u8>,
    /// Whether its session has been silent for half of its TTL.
    pub is_late: bool,
}

impl Cell {
    /// Returns the metrics of the namespaces that a caller may read. There are none while this replica may
    /// lack the latest policy.
    ///
    /// # Errors
    /// See [`Cell::authenticate`].
    pub fn report_namespaces(
        &self,
        transport: &Transport,
        token: &[u8],
    ) -> Result<Vec<NamespaceReport>, HelloRejection> {
        let authorizer = self.authorizer();
        if !authorizer.is_policy_current() {
            return Ok(Vec::new());
        }
        let reader =
            authorizer.restricted_reader(authorizer.subject_of(&self.authenticate(transport, token)?));
        let views = self.views();
        let is_leader = self.leader_state.is_serving();
        let largest = views.largest_user().namespace;
        let report = |name: Option<String>, stats: &NamespaceStats, holds: u32, waits: u32| NamespaceReport {
            fullness: name.as_ref().map(|name| self.capacity().namespace_fullness(name)).unwrap_or_default(),
            is_largest: name.as_deref() == Some(largest),
            name,
            stats: stats.clone(),
            is_leader,
            holds: holds.into(),
            waits: waits.into(),
            registrations: Vec::new(),
        };
        let activity = self.activity.borrow();
        let rest = views.usage_outside(activity.tracked().map(|it| &*it.name));
        let mut reports = vec![report(None, &activity.untracked().stats, rest.holds, rest.waits)];
        for namespace in activity.tracked() {
            let usage = self.table.usage_of(&namespace.name);
            reports.push(report(Some(namespace.name.clone()), &namespace.stats, usage.holds, usage.waits));
        }
        reports.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        if is_leader {
            let mut bytes = 0;
            for row in views.registrations(None).take(REGISTRATIONS_MAX).filter_map(|(_, row)| row) {
                bytes += row.value.len();
                if bytes > VALUES_BYTES_MAX {
                    break;
                }
                let name = Some(namespace_of(row.lock));
                // The sum of the untracked namespaces sorts first.
                let index = reports.binary_search_by(|it| it.name.as_deref().cmp(&name)).unwrap_or(0);
                let lock = row.lock.to_owned();
                let value = row.value.to_vec();
                reports[index].registrations.push(Registration { lock, value, is_late: row.is_late() });
            }
        }
        if let Some(reader) = reader {
            reports.retain(|report| report.name.as_ref().is_some_and(|it| reader.grants.contains_key(it)));
        }
        Ok(reports)
    }

    /// Returns the lock to which a request writes, if it names one.
    pub(super) fn written_lock<'a>(&'a self, request: &Request<'a>) -> Option<&'a str> {
        let lock = match *request {
            Request::Acquire(acquire) => acquire.name,
            Request::Release { name, .. } | Request::Lease(Lease { name, .. }) => name,
            Request::SetValue { mutation: Mutation { session, .. }, acquire_id, .. }
            | Request::Cancel { mutation: Mutation { session, .. }, acquire_id }
            | Request::UpdateClaim(UpdateClaim { session, acquire_id, .. }) => {
                self.table.owned_claim(session, acquire_id)?.name
            }
            _ => return None,
        };
        Some(lock)
    }

    /// Returns where to count a write to `lock`. Any caller can name any lock, so the name alone must not
    /// decide.
    pub(super) fn namespace_key(&self, call: Call, lock: &str) -> NamespaceKey {
        if self.authorizer().satisfies(call.subject, Need::On(Permission::Lock, lock)) {
            NamespaceKey::of(namespace_of(lock))
        } else {
            NamespaceKey::Foreign
        }
    }

    /// Starts tracking the namespace of an authorized call. A release needs no permission, so it does not
    /// qualify.
    pub(super) fn track_namespace(&self, call: Call, lock: &str) {
        let namespace = namespace_of(lock);
        let mut activity = self.activity.borrow_mut();
        if (call.class == Class::Acquire || call.kind == kind::RENEW_LEASE)
            && call.namespace.is_some_and(|key| activity.can_track(key))
            && validate_namespace(namespace).is_ok()
            && self.table.newest_route(namespace, self.config.cells).cell == self.config.cell
        {
            activity.track(namespace);
        }
    }

    pub(super) fn count_reply(&self, call: Call, namespace: NamespaceKey, reply: &Reply<'_>) {
        let mut activity = self.activity.borrow_mut();
        if let Reply::Rejected(rejection) = reply {
            activity.counts(namespace).on_rejection(rejection.status);
        }
        if matches!(call.kind, kind::ACQUIRE | kind::ACQUIRE_LEASE) {
            let waited = match call.since {
                RequestTime::QueuedSince(since) => Some(self.timers.last_step().since(since)),
                RequestTime::At(_) | RequestTime::Unsolicited => None,
            };
            activity.counts(namespace).on_acquire_reply(reply.status(), waited);
        }
    }
}

/// Names the sessions that `command` is about to expire.
pub(super) fn name_expiring(activity: &mut Activity, table: &Table, command: &Command<'_>) {
    if let Command::Session(SessionCommand::EndSessions { sessions, reason: EndReason::Expired }) = command {
        for session in sessions.iter().filter_map(|id| table.session(id).ok()) {
            activity.on_session_expiring(session);
        }
    }
}

/// Names the client and the lock, if `command` was an acquire that found its lock taken.
pub(super) fn name_busy(activity: &mut Activity, table: &Table, command: &Command<'_>, outcomes: &[Outcome]) {
    let Some(Outcome::Reply { response, .. } | Outcome::LeaseReply { response, .. }) = outcomes.first()
    else {
        return;
    };
    if *response != Response::TimedOut {
        return;
    }
    if let Command::Acquire(acquire) = command {
        let session = table.session(acquire.mutation.session);
        activity.on_busy(acquire.name, session.map_or("", |session| session.client_id()));
    } else if let Command::Lease(Lease { name, action: LeaseAction::Acquire(acquire), .. }) = command {
        activity.on_busy(name, acquire.owner);
    }
}
