//! Applies lease commands (`docs/reference/semantics.md`, section 13).
//!
//! No entry lowers the expiry of a confirmed lease, or revives a key that is remembered as ended.

use lockstep_wire::lease::{AcquireLease, KeyHash, Lease, LeaseAction};
use lockstep_wire::limit::QUEUED_LEASE_MS;
use lockstep_wire::reply::EndReason;
use lockstep_wire::{FencingToken, RequestId, SessionId, mutant};

use super::acquire::Placement;
use super::terms::{LeaseTerms, Payload, Terms, option_words};
use crate::table::digest::{self, Fact};
use crate::table::outcome::{FinalResult, Outcome, Outcomes, Response};
use crate::table::record::{ClaimState, HoldSlot};
use crate::table::state::{Candidate, Table};

impl Table {
    /// Returns whether the key belongs to a granted or queued lease, or is remembered as ended.
    pub fn knows_key(&self, key: KeyHash) -> bool {
        self.leases.contains_key(&key) || self.ended_keys.get(key).is_some()
    }

    /// Stateless validation of a lease command.
    pub(crate) fn validate_lease(&self, lease: &Lease<'_, KeyHash>) -> Result<(), Response> {
        match lease.action {
            LeaseAction::Acquire(acquire) => self.validate_sizes(lease.name, acquire.value),
            LeaseAction::Renew { .. } | LeaseAction::Release => Ok(()),
        }
    }

    pub(crate) fn apply_lease(&mut self, lease: &Lease<'_, KeyHash>, out: &mut Outcomes) {
        let Lease { name, key, action } = *lease;
        if let Err(response) = self.validate_lease(lease) {
            return out.push(Outcome::LeaseReply { key, response });
        }
        let record = self.leases.get(&key).copied();
        let action = match action {
            // No reply has stated a validity, so no holder relies on this lease.
            LeaseAction::Acquire(AcquireLease { ttl_ms: 0, .. }) if !self.is_confirmed(record) => {
                LeaseAction::Release
            }
            LeaseAction::Acquire(_) | LeaseAction::Renew { .. } | LeaseAction::Release => action,
        };
        if record.is_none()
            && let Some(ended) = self.ended_keys.get(key)
        {
            let response = Response::Lost { token: ended.token, reason: ended.reason };
            return out.push(Outcome::LeaseReply { key, response });
        }
        if record.is_none()
            && !matches!(action, LeaseAction::Acquire(_))
            && let Some(route) = self.redirect(name)
        {
            return out.push(Outcome::LeaseReply { key, response: Response::Moved(route) });
        }
        let mut vacated = None;
        let response = match (action, record) {
            (LeaseAction::Acquire(acquire), None) => self.create_lease(name, key, &acquire, out),
            (LeaseAction::Acquire(acquire), Some(record)) => self.repeat_lease(record, &acquire),
            (LeaseAction::Renew { ttl_ms }, Some(ClaimState::Holding(hold))) => {
                self.renew_lease(hold, ttl_ms)
            }
            (LeaseAction::Renew { .. }, Some(ClaimState::Waiting(_))) => Response::StillQueued,
            (LeaseAction::Renew { .. }, None) => Response::StaleToken,
            (LeaseAction::Release, Some(record)) => {
                vacated = Some(match record {
                    ClaimState::Holding(hold) => self.end_hold(hold, EndReason::Released, out),
                    ClaimState::Waiting(wait) => self.end_wait(wait, FinalResult::Cancelled, out),
                });
                Response::Done
            }
            (LeaseAction::Release, None) => self.release_unknown(name, key),
        };
        out.push(Outcome::LeaseReply { key, response });
        self.promote_vacated(vacated, out);
    }

    fn is_confirmed(&self, record: Option<ClaimState>) -> bool {
        let Some(ClaimState::Holding(hold)) = record else { return false };
        self.holds[hold].payload.lease().is_some_and(|lease| lease.is_confirmed)
    }

    /// Ends the key, because its acquire may still be in flight.
    fn release_unknown(&mut self, name: &str, key: KeyHash) -> Response {
        mutant!(UnknownKeyNotEnded, { return Response::StaleToken });
        self.end_key(name, key, FencingToken(0), EndReason::Cancelled);
        Response::StaleToken
    }

    fn create_lease(
        &mut self,
        name: &str,
        key: KeyHash,
        acquire: &AcquireLease<'_>,
        out: &mut Outcomes,
    ) -> Response {
        let AcquireLease { ttl_ms, mode, wait_ms, options, owner, value, principal } = *acquire;
        let (lock, is_granted) = match self.place(name, mode, wait_ms, out) {
            Ok(Placement::Grant(lock)) => (lock, true),
            Ok(Placement::Enqueue(lock)) => (lock, false),
            Ok(Placement::TimedOut) => {
                self.end_key(name, key, FencingToken(0), EndReason::Expired);
                return Response::TimedOut;
            }
            Ok(Placement::Moved(route)) => return Response::Moved(route),
            Err(rejection) => return rejection,
        };
        let expires_ms = self.after(if is_granted { ttl_ms } else { QUEUED_LEASE_MS });
        let lease = LeaseTerms {
            key,
            owner: Box::from(owner),
            principal: Box::from(principal),
            ttl_ms,
            expires_ms,
            is_confirmed: is_granted,
        };
        let candidate = Candidate {
            session: None,
            session_id: SessionId(self.token().0),
            lock,
            acquire_id: RequestId::LEASE,
            fingerprint: fingerprint(acquire),
            mode,
            payload: Payload::new(value, Some(Terms { options, lease: Some(lease), ..Terms::default() })),
        };
        if is_granted { Response::Granted(self.grant(candidate)) } else { self.enqueue(candidate, wait_ms) }
    }

    fn repeat_lease(&mut self, record: ClaimState, acquire: &AcquireLease<'_>) -> Response {
        match record {
            ClaimState::Holding(hold) if self.holds[hold].fingerprint == fingerprint(acquire) => {
                self.renew_lease(hold, acquire.ttl_ms)
            }
            ClaimState::Waiting(slot) if self.waits[slot].fingerprint == fingerprint(acquire) => {
                let expires_ms = self.after(QUEUED_LEASE_MS);
                self.update_wait(slot, |wait| {
                    wait.payload.lease_mut().expect("a key belongs to a lease").expires_ms = expires_ms;
                });
                self.shorten_wait(slot, acquire.wait_ms);
                Response::Queued { position: self.waits[slot].position }
            }
            ClaimState::Holding(_) | ClaimState::Waiting(_) => Response::Invalid("key"),
        }
    }

    fn renew_lease(&mut self, slot: HoldSlot, ttl_ms: u32) -> Response {
        if ttl_ms != 0 {
            self.observe_lease(self.holds[slot].lock, ttl_ms);
            let expires_ms = self.after(ttl_ms);
            self.update_hold(slot, |hold| {
                let lease = hold.payload.lease_mut().expect("a key belongs to a lease");
                mutant!(RenewalShortensLease, { lease.expires_ms = 0 });
                lease.expires_ms = lease.expires_ms.max(expires_ms);
                lease.is_confirmed = true;
            });
        }
        Response::Granted(self.grant_of(slot))
    }
}

/// Hashes the fields that a repeated acquire must match.
fn fingerprint(acquire: &AcquireLease<'_>) -> u64 {
    let [delays, max_hold] = option_words(acquire.options);
    let [owner, value] = [acquire.owner.as_bytes(), acquire.value].map(digest::bytes);
    digest::fact(Fact::Fingerprint, &[5, acquire.mode.permits().into(), delays, max_hold, owner, value])
}
