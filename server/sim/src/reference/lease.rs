//! Leases and ended keys (`docs/reference/semantics.md`, section 13).

use lockstep_core::table::{Outcome, Response};
use lockstep_wire::lease::{AcquireLease, KeyHash, Lease, LeaseAction};
use lockstep_wire::reply::EndReason;
use lockstep_wire::request::{Acquire, Mutation};
use lockstep_wire::{FencingToken, RequestId, Rows, SessionId};

use super::{Content, Model};

const QUEUED_MS: u32 = 30_000;
const ENDED_MS: u32 = 120_000;

/// The fields that a lease adds to a hold or wait.
#[derive(Clone, Debug)]
pub(crate) struct LeaseFields {
    pub(super) key: KeyHash,
    pub(super) owner: String,
    pub(super) principal: String,
    /// The TTL that created the lease.
    pub(super) ttl_ms: u32,
    pub(super) expiry: u64,
    pub(super) is_confirmed: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct EndedKey {
    key: KeyHash,
    namespace: String,
    response: Response,
    pub(super) deadline: u64,
}

/// The rows of the table in section 13. A hold or wait has its position in the lock.
#[derive(Clone, Copy)]
enum Found {
    Ended(Response),
    Hold(usize),
    Wait(usize),
    Unknown,
}

/// The session acquire that corresponds to the lease `id`.
pub(crate) fn as_acquire<'a>(id: SessionId, name: &'a str, lease: &AcquireLease<'a>) -> Acquire<'a> {
    let mutation = Mutation { session: id, request_id: RequestId::LEASE, seen: Rows::Slice(&[]) };
    let AcquireLease { mode, wait_ms, options, value, .. } = *lease;
    Acquire { mutation, mode, wait_ms, options, name, value }
}

impl Model {
    pub(super) fn lease(&mut self, lease: &Lease<'_, KeyHash>, out: &mut Vec<Outcome>) {
        let Lease { name, key, action } = *lease;
        let found = self.find_key(name, key);
        let is_confirmed = matches!(found, Found::Hold(at)
            if self.lock_mut(name).holds[at].lease.as_ref().is_some_and(|lease| lease.is_confirmed));
        let action = match action {
            LeaseAction::Acquire(acquire) if acquire.ttl_ms == 0 && !is_confirmed => {
                let is_valid = self.validate_acquire(&as_acquire(SessionId(0), name, &acquire)).is_none();
                if is_valid { LeaseAction::Release } else { action }
            }
            _ => action,
        };
        let response = match (action, found) {
            (LeaseAction::Acquire(acquire), found) => self.acquire_lease(name, key, &acquire, found, out),
            (_, Found::Ended(response)) => response,
            (_, Found::Unknown) if self.moved_to(name).is_some() => {
                Response::Moved(self.moved_to(name).expect("the guard checked it"))
            }
            (LeaseAction::Renew { ttl_ms }, Found::Hold(at)) => self.renew(name, at, ttl_ms),
            (LeaseAction::Renew { .. }, Found::Wait(_)) => Response::StillQueued,
            (LeaseAction::Renew { .. }, Found::Unknown) => Response::StaleToken,
            (LeaseAction::Release, Found::Hold(at)) => {
                let id = self.lock_mut(name).holds[at].session;
                self.end_hold(id, RequestId::LEASE, name, EndReason::Released, out);
                Response::Done
            }
            (LeaseAction::Release, Found::Wait(at)) => {
                let id = self.lock_mut(name).waits[at].session;
                self.end_wait(id, RequestId::LEASE, name, Response::Cancelled, out);
                Response::Done
            }
            (LeaseAction::Release, Found::Unknown) => {
                self.end_key(name, key, FencingToken(0), EndReason::Cancelled);
                Response::StaleToken
            }
        };
        out.push(Outcome::LeaseReply { key, response });
        if response == Response::Done {
            self.promote(name, self.inline_budget(0), out);
        }
    }

    fn find_key(&self, name: &str, key: KeyHash) -> Found {
        if let Some(ended) = self.ended_keys.iter().find(|ended| ended.key == key) {
            return Found::Ended(ended.response);
        }
        let Some(lock) = self.lock_record(name) else { return Found::Unknown };
        let has_key = |lease: &Option<LeaseFields>| lease.as_ref().is_some_and(|lease| lease.key == key);
        let hold = lock.holds.iter().position(|hold| has_key(&hold.lease)).map(Found::Hold);
        let wait = lock.waits.iter().position(|wait| has_key(&wait.lease)).map(Found::Wait);
        hold.or(wait).unwrap_or(Found::Unknown)
    }

    fn acquire_lease(
        &mut self,
        name: &str,
        key: KeyHash,
        request: &AcquireLease<'_>,
        found: Found,
        out: &mut Vec<Outcome>,
    ) -> Response {
        let acquire = as_acquire(SessionId(self.now()), name, request);
        if let Some(error) = self.validate_acquire(&acquire) {
            return error;
        }
        let content = Content::from_acquire(&acquire);
        let is_same = |known: &Content, lease: &Option<LeaseFields>| {
            *known == content && lease.as_ref().is_some_and(|lease| lease.owner == request.owner)
        };
        let expiry = self.after(QUEUED_MS);
        let timeout = self.after(request.wait_ms);
        match found {
            Found::Ended(response) => response,
            Found::Hold(at) => {
                let hold = &self.lock_mut(name).holds[at];
                if !is_same(&hold.content, &hold.lease) {
                    return Response::Invalid("key");
                }
                self.renew(name, at, request.ttl_ms)
            }
            Found::Wait(at) => {
                let wait = &mut self.lock_mut(name).waits[at];
                if !is_same(&wait.content, &wait.lease) {
                    return Response::Invalid("key");
                }
                wait.lease.as_mut().expect("the wait has a key").expiry = expiry;
                wait.timeout = wait.timeout.min(timeout);
                Response::Queued { position: wait.position }
            }
            Found::Unknown => {
                let owner = request.owner.to_owned();
                let ttl_ms = request.ttl_ms;
                let principal = request.principal.to_owned();
                let lease = LeaseFields { key, owner, principal, ttl_ms, expiry, is_confirmed: false };
                let response = self.execute_acquire(&acquire, content, Some(lease), out);
                if let Found::Hold(at) = self.find_key(name, key) {
                    return self.renew(name, at, ttl_ms);
                }
                if response == Response::TimedOut {
                    self.end_key(name, key, FencingToken(0), EndReason::Expired);
                }
                response
            }
        }
    }

    fn renew(&mut self, name: &str, at: usize, ttl_ms: u32) -> Response {
        if ttl_ms > 0 {
            self.record_lease(name, ttl_ms);
            let expiry = self.after(ttl_ms);
            let lease = self.lock_mut(name).holds[at].lease.as_mut().expect("the hold has a key");
            lease.expiry = lease.expiry.max(expiry);
            lease.is_confirmed = true;
        }
        let lock = self.lock_record(name).expect("a held lock has a record");
        self.granted(lock, &lock.holds[at])
    }

    pub(super) fn end_key(&mut self, name: &str, key: KeyHash, token: FencingToken, reason: EndReason) {
        let namespace = name.split('/').nth(2).unwrap_or_default();
        let response = Response::Lost { token, reason };
        let deadline = self.after(ENDED_MS);
        let keys = &mut self.ended_keys;
        keys.push(EndedKey { key, namespace: namespace.to_owned(), response, deadline });
        let in_namespace: Vec<usize> =
            (0..keys.len()).filter(|at| keys[*at].namespace == namespace).collect();
        if in_namespace.len() > self.limits.ended_keys_per_namespace_max as usize {
            keys.remove(in_namespace[0]);
        } else if keys.len() > self.limits.ended_keys_max as usize {
            keys.remove(0);
        }
    }
}
