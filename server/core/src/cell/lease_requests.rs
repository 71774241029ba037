//! Validates lease requests and routes their replies (`docs/reference/protocol.md`, section 4.6).
//!
//! Only the hash of a key is proposed. Even a repeat is proposed, because only an entry can state validity.
//!
//! Invariant: the policy refuses an acquire only if its key neither holds nor awaits the lock.

use std::ops::RangeInclusive;

use lockstep_wire::entry::Command;
use lockstep_wire::lease::{AcquireLease, HoldOptions, KeyHash, Lease, LeaseAction, LeaseKey};
use lockstep_wire::limit::{LEASE_KEY_BYTES_MIN, LEASE_MS_MAX, LEASE_MS_MIN, LOCK_DELAY_MS_MAX, WAIT_MS_MAX};
use lockstep_wire::policy::Permission;
use lockstep_wire::proxy::Identity;
use lockstep_wire::request::Need;
use lockstep_wire::{LogIndex, Status, mutant};

use super::apply::send_response;
use super::calls::{Call, Proposed, Refusal};
use super::{Cell, StepContext};
use crate::effect::{Effects, RequestTime};
use crate::table::Response;

impl Cell {
    pub(crate) fn on_lease(
        &mut self,
        call: Call,
        relayed: Option<Identity<'_>>,
        lease: &Lease<'_, LeaseKey<'_>>,
        cx: &mut StepContext<'_>,
    ) {
        let principal = self.authorizer().logged_name(call, relayed);
        let lease = lease.with_principal(&principal);
        if !self.check_owns_name(call, lease.name, cx.fx) {
            return;
        }
        if let Err(detail) = validate(&lease) {
            return self.reject(call, Status::Invalid, &detail, cx.fx);
        }
        let lease = lease.hashed();
        if let LeaseAction::Acquire(acquire) = lease.action
            && self.repeats_live_lease(call, &lease)
            && let Some(refusal) = self.refusal(call, &lease)
        {
            // The entry decides whether the lease is confirmed, because a renewal may be in flight.
            let action = LeaseAction::Acquire(AcquireLease { ttl_ms: 0, ..acquire });
            let command = Command::Lease(Lease { action, ..lease });
            if let Some(index) = self.admit(call, &command, cx) {
                self.attachments.on_connected(call.connection);
                self.calls.add_by_entry(Proposed { index, call });
                self.calls.add_refusal(index, refusal);
            }
            return;
        }
        self.admit_sessionless(call, &Command::Lease(lease), cx);
    }

    /// Whether this is an acquire whose key already holds or awaits the lock.
    pub(crate) fn repeats_live_lease(&self, call: Call, lease: &Lease<'_, KeyHash>) -> bool {
        mutant!(DenialHidesLease, { return false });
        matches!(lease.action, LeaseAction::Acquire(_))
            && self.table.owned_lease(call.subject.id, lease.key).is_some()
    }

    fn refusal(&self, call: Call, lease: &Lease<'_, KeyHash>) -> Option<Refusal> {
        if !self.authorizer().satisfies(call.subject, Need::On(Permission::Lock, lease.name)) {
            return Some(Refusal::Permission { name: lease.name.to_owned() });
        }
        let detail = self.quotas().exceeds_max_lease(self.table.policy()?, &Command::Lease(*lease))?;
        Some(Refusal::MaxLease { detail })
    }

    /// Replies to the call that proposed the entry. A queued acquire stays pending.
    pub(crate) fn on_lease_reply(
        &mut self,
        index: LogIndex,
        key: KeyHash,
        response: Response,
        fx: &mut Effects,
    ) {
        let Some(call) = self.calls.take_by_entry(index) else { return };
        let refusal = self.calls.take_refusal(index);
        if response == Response::Invalid("key") {
            let detail = "key: in use with another owner, mode, value or options; generate a new key";
            return self.reject(call, Status::Invalid, detail, fx);
        }
        match refusal.filter(|_| !matches!(response, Response::Granted(_))) {
            Some(Refusal::Permission { name }) => self.deny(call, Need::On(Permission::Lock, &name), fx),
            Some(Refusal::MaxLease { detail }) => self.reject_max_lease(call, detail, fx),
            None => send_response(self, call, response, fx),
        }
        if let Response::Queued { .. } = response {
            let previous = self.calls.take_queued_lease(key);
            let now = self.timers.last_step();
            let since = previous.map_or(RequestTime::QueuedSince(now), |previous| previous.since);
            self.calls.add_queued_lease(key, Call { since, ..call });
            if let Some(previous) = previous {
                // The wait continues, so this reply must not be measured as its end.
                let previous = Call { since: call.since, ..previous };
                self.reject(
                    previous,
                    Status::OutcomeUnknown,
                    "superseded by a request with the same key",
                    fx,
                );
            }
        }
    }
}

fn validate(lease: &Lease<'_, LeaseKey<'_>>) -> Result<(), String> {
    let key_bytes = lease.key.0.len();
    if key_bytes < LEASE_KEY_BYTES_MIN {
        return Err(format!(
            "key: must be at least {LEASE_KEY_BYTES_MIN} random bytes, got {key_bytes} bytes"
        ));
    }
    let ttl_ms = match lease.action {
        LeaseAction::Release | LeaseAction::Renew { ttl_ms: 0 } => return Ok(()),
        LeaseAction::Renew { ttl_ms } => ttl_ms,
        LeaseAction::Acquire(acquire) => {
            require(!acquire.owner.is_empty(), "owner: must not be empty")?;
            require(
                !acquire.owner.chars().any(char::is_control),
                "owner: must not contain control characters",
            )?;
            validate_durations(acquire.wait_ms, acquire.options)?;
            acquire.ttl_ms
        }
    };
    require_ms("ttl_ms", ttl_ms, LEASE_MS_MIN..=LEASE_MS_MAX)
}

/// Checks the durations of a session's or a lease's acquire. The error is the rejection's detail.
pub(crate) fn validate_durations(wait_ms: u32, options: HoldOptions) -> Result<(), String> {
    require_ms("wait_ms", wait_ms, 0..=WAIT_MS_MAX)?;
    require_ms("lock_delay_ms", options.lock_delay_ms, 0..=LOCK_DELAY_MS_MAX)?;
    require_ms("min_hold_ms", options.min_hold_ms, 0..=LEASE_MS_MAX)
}

fn require_ms(field: &str, ms: u32, range: RangeInclusive<u32>) -> Result<(), String> {
    if range.contains(&ms) {
        return Ok(());
    }
    Err(format!("{field}: must be between {} and {} ms, got {ms} ms", range.start(), range.end()))
}

fn require(condition: bool, detail: &'static str) -> Result<(), &'static str> {
    if condition { Ok(()) } else { Err(detail) }
}
