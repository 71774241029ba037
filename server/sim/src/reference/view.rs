//! The model's reads (`docs/reference/semantics.md`, section 8), as owned, comparable values. Claims of ended
//! sessions are never visible.

use lockstep_core::table::Response;
use lockstep_wire::entry::Command;
use lockstep_wire::lease::DelayView;
use lockstep_wire::policy::{ANONYMOUS, PrincipalId};
use lockstep_wire::request::Mode;
use lockstep_wire::{FencingToken, Nonce, RequestId, SessionId};

use super::session::RequestStatus;
use super::{Content, Hold, Lock, Model};
use crate::oracle::reads;

/// The readable state of a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockState {
    /// Whether it has a record.
    pub exists: bool,
    /// The holders' mode, or `None` if the lock is free.
    pub mode: Option<Mode>,
    /// The fence floor if the lock is free, otherwise 0.
    pub fence_floor: FencingToken,
    /// Live holds, in grant order.
    pub holders: Vec<HolderState>,
    /// Live waits, in queue order.
    pub waiters: Vec<WaiterState>,
    /// Occupants that are not live holds, in grant order.
    pub delays: Vec<DelayView>,
}

/// One live hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HolderState {
    /// The holder's session.
    pub session: SessionId,
    /// Request id of the acquire.
    pub acquire_id: RequestId,
    /// The hold's fencing token.
    pub token: FencingToken,
    /// The hold's fence.
    pub fence: FencingToken,
    /// Semaphore slot.
    pub slot: u16,
    /// Grant time in Unix milliseconds.
    pub since_ms: u64,
    /// The session's client id, or the lease's owner.
    pub client_id: String,
    /// The principal of the session or lease.
    pub principal: String,
    /// The hold's value.
    pub value: Vec<u8>,
    /// Time until the hold's timer, or 0 without one.
    pub left_ms: u32,
    /// Whether the holder was asked to release.
    pub is_release_requested: bool,
}

/// One live wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaiterState {
    /// The waiter's session.
    pub session: SessionId,
    /// Request id of the acquire.
    pub acquire_id: RequestId,
    /// Requested mode.
    pub mode: Mode,
    /// Current position in the wait queue, starting at 1.
    pub position: u32,
    /// Enqueue time in Unix milliseconds.
    pub since_ms: u64,
}

/// The readable state of a live session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionState {
    /// Lease duration.
    pub ttl_ms: u32,
    /// Client id given when the session was opened.
    pub client_id: String,
    /// Logged time without keep-alives.
    pub silence_ms: u64,
    /// The change counter of a proxied session.
    pub changes: u32,
    /// One more than the highest request id used.
    pub next_request_id: RequestId,
    /// Holds and waits as `(acquire id, mode, token, fence, name)`, sorted by id.
    pub claims: Vec<(RequestId, Mode, FencingToken, FencingToken, String)>,
}

impl LockState {
    /// Converts to the representation used by the read oracles.
    pub fn to_observation(&self) -> reads::Lock {
        let holders = self.holders.iter().map(|holder| reads::Holder {
            session: holder.session,
            acquire_id: holder.acquire_id,
            token: holder.token,
            fence: holder.fence,
            slot: holder.slot,
            value: holder.value.clone(),
        });
        let waiters = self.waiters.iter().map(|waiter| (waiter.session, waiter.acquire_id, waiter.mode));
        let delays = self.delays.iter().map(|delay| (delay.session, delay.acquire_id)).collect();
        reads::Lock { holders: holders.collect(), waiters: waiters.collect(), delays }
    }
}

impl Model {
    /// Every lock that has a record.
    pub fn lock_names(&self) -> impl Iterator<Item = &str> {
        self.locks.iter().map(|lock| lock.name.as_str())
    }

    /// Every session that has a record, ended or not.
    pub fn session_ids(&self) -> impl Iterator<Item = SessionId> {
        self.sessions.iter().map(|session| session.id)
    }

    /// The live session that an anonymous client opened with this nonce.
    pub fn session_by_nonce(&self, nonce: &Nonce) -> Option<SessionId> {
        let hashes =
            [Nonce::hashed, Nonce::hashed_for_proxy].map(|hash| Some(hash(*nonce, PrincipalId::ANONYMOUS)));
        self.sessions.iter().find(|session| hashes.contains(&session.nonce)).map(|session| session.id)
    }

    /// Whether something is left to reap.
    pub fn needs_reaping(&self) -> bool {
        !self.reap_queue.is_empty()
            || self.runnable_promotions().next().is_some()
            || self.has_due_timer()
            || self.routes.values().any(|row| row.sweep.is_some())
    }

    fn principal_of<'a>(&'a self, hold: &'a Hold) -> &'a str {
        let name = match &hold.lease {
            Some(lease) => &lease.principal,
            None => &self.session_record(hold.session).expect("the hold is live").principal,
        };
        if name.is_empty() { ANONYMOUS } else { name }
    }

    /// Executes `GetLock`.
    pub fn lock(&self, name: &str) -> LockState {
        let vacant = Lock::default();
        let record = self.lock_record(name);
        let lock = record.unwrap_or(&vacant);
        let holders: Vec<HolderState> = lock
            .holds
            .iter()
            .filter(|hold| self.is_claim_live(hold.session))
            .map(|hold| HolderState {
                session: hold.session,
                acquire_id: hold.id,
                token: hold.token,
                fence: hold.fence,
                slot: hold.slot,
                since_ms: hold.since_ms,
                client_id: match &hold.lease {
                    Some(lease) => lease.owner.clone(),
                    None => self.session_record(hold.session).map_or("", |it| &it.client_id).to_owned(),
                },
                principal: self.principal_of(hold).to_owned(),
                value: hold.value.clone(),
                left_ms: hold.timer().map_or(0, |timer| self.left(timer).max(1)),
                is_release_requested: hold.is_release_requested || self.is_draining(name),
            })
            .collect();
        let waiters: Vec<WaiterState> = lock
            .waits
            .iter()
            .filter(|wait| self.is_claim_live(wait.session))
            .zip(1..)
            .map(|(wait, position)| WaiterState {
                session: wait.session,
                acquire_id: wait.id,
                mode: wait.mode,
                position,
                since_ms: wait.since_ms,
            })
            .collect();
        // Report the most restrictive of the holders' modes.
        let live = lock.holds.iter().filter(|hold| self.is_claim_live(hold.session));
        let mode = live.map(|hold| hold.mode).min_by_key(|mode| mode.permits());
        let fence_floor = FencingToken(if holders.is_empty() { self.now() } else { 0 });
        let delays = self.delays(lock).into_iter().map(|(hold, end)| DelayView {
            session: hold.session,
            acquire_id: hold.id,
            token: hold.token,
            mode: hold.mode,
            slot: hold.slot,
            left_ms: self.left(end).max(1),
        });
        LockState { exists: record.is_some(), mode, fence_floor, holders, waiters, delays: delays.collect() }
    }

    /// Executes `GetSession`, and includes the next request id.
    ///
    /// # Errors
    /// Fails if the session is expired or unknown.
    pub fn session(&self, id: SessionId) -> Result<SessionState, Response> {
        if let Some(response) = self.session_rejection(id) {
            return Err(response);
        }
        let record = self.session_record(id).expect("a live session has a record");
        let mut claims = Vec::new();
        for lock in &self.locks {
            for hold in lock.holds.iter().filter(|hold| hold.session == id) {
                claims.push((hold.id, hold.mode, hold.token, hold.fence, lock.name.clone()));
            }
            for wait in lock.waits.iter().filter(|wait| wait.session == id) {
                let none = FencingToken(0);
                claims.push((wait.id, wait.mode, none, none, lock.name.clone()));
            }
        }
        claims.sort();
        Ok(SessionState {
            ttl_ms: record.ttl_ms,
            client_id: record.client_id.clone(),
            silence_ms: record.silence_ms,
            changes: record.changes,
            next_request_id: RequestId(record.highest + 1),
            claims,
        })
    }

    /// Executes `CheckToken`. Returns `(is_current, latest_token, fence_floor)`.
    pub fn check(
        &self,
        name: &str,
        token: FencingToken,
        owner: Option<SessionId>,
    ) -> (bool, FencingToken, FencingToken) {
        let lock = self.lock(name);
        let is_current = lock
            .holders
            .iter()
            .any(|holder| holder.token == token && owner.is_none_or(|session| session == holder.session));
        let latest = lock.holders.iter().map(|holder| holder.token).max().unwrap_or_default();
        (is_current, latest, lock.fence_floor)
    }

    /// Returns the response if the checks of section 2 determine it without a new entry.
    pub fn replay(&self, command: &Command<'_>) -> Option<Response> {
        let (mutation, validation_error, content) = match command {
            Command::Acquire(acquire) => {
                (acquire.mutation, self.validate_acquire(acquire), Content::from_acquire(acquire))
            }
            Command::Cancel { mutation, acquire_id } => {
                let content = Content::Cancel { acquire_id: *acquire_id };
                (*mutation, Model::validate_cancel(mutation, *acquire_id), content)
            }
            Command::Release { mutation, acquire_id, name, token } => {
                let name = (*name).to_owned();
                (*mutation, None, Content::Release { acquire_id: *acquire_id, name, token: *token })
            }
            Command::SetValue { mutation, acquire_id, value } => {
                let content = Content::SetValue { acquire_id: *acquire_id, value: value.to_vec() };
                (*mutation, self.validate_set_value(mutation, *acquire_id, value), content)
            }
            Command::Noop
            | Command::UpdateClaim(_)
            | Command::Lease(_)
            | Command::Move(_)
            | Command::Members(_)
            | Command::Session(_)
            | Command::Time(_)
            | Command::Admin(_) => return None,
        };
        if let Some(rejection) = self.early_rejection(&mutation, validation_error) {
            return Some(rejection);
        }
        match self.request_status(mutation.session, mutation.request_id, &content) {
            RequestStatus::Replay { response, .. } | RequestStatus::Rejected(response) => Some(response),
            RequestStatus::New => None,
        }
    }
}
