//! Conversions between the API's messages and the client's types.

use lockstep_client::{Change, EndReason, HolderInfo, LockInfo, Mode, WaiterInfo};
use lockstep_client_core::{ClaimInfo, LockSummary};
use lockstep_relay::{Acquired, LockRequest, Validity, WatchUpdate};
use lockstep_wire::lease::HoldOptions;
use lockstep_wire::reply::Grant;

use crate::problem::Problem;
use crate::v1::{self, Outcome};

/// Keeps a watch message below 256 KiB.
const CHANGES_PER_MESSAGE_MAX: usize = 128;

pub(crate) fn mode(mode: i32, permits: u32) -> Result<Mode, Problem> {
    match (v1::Mode::try_from(mode), u16::try_from(permits)) {
        (Ok(v1::Mode::Unspecified | v1::Mode::Exclusive), Ok(0)) => Ok(Mode::Exclusive),
        (Ok(v1::Mode::Shared), Ok(0)) => Ok(Mode::Shared),
        (Ok(v1::Mode::Semaphore), Ok(permits @ 1..)) => Ok(Mode::from_permits(permits)),
        (Ok(v1::Mode::Semaphore), _) => {
            Err(Problem::invalid(format!("`permits` must be between 1 and 65535, got {permits}")))
        }
        (Ok(_), _) => Err(Problem::invalid("`permits` requires the mode MODE_SEMAPHORE")),
        (Err(_), _) => Err(Problem::invalid(format!(
            "unknown `mode` {mode}; use MODE_EXCLUSIVE, MODE_SHARED or MODE_SEMAPHORE"
        ))),
    }
}

/// Returns the `mode` and `permits` fields, which are 0 for `None`.
fn mode_fields(mode: Option<Mode>) -> (i32, u32) {
    match mode {
        None => (v1::Mode::Unspecified.into(), 0),
        Some(Mode::Exclusive) => (v1::Mode::Exclusive.into(), 0),
        Some(Mode::Shared) => (v1::Mode::Shared.into(), 0),
        Some(Mode::Permits(permits)) => (v1::Mode::Semaphore.into(), permits.into()),
    }
}

pub(crate) fn lock_request(
    name: String,
    mode: Mode,
    wait_ms: u32,
    options: Option<v1::HoldOptions>,
    value: Vec<u8>,
) -> LockRequest {
    let v1::HoldOptions { lock_delay_ms, max_hold_ms, min_hold_ms } = options.unwrap_or_default();
    LockRequest {
        name,
        mode,
        wait_ms,
        options: HoldOptions { lock_delay_ms, max_hold_ms, min_hold_ms },
        value,
    }
}

pub(crate) fn grant(grant: Grant, validity: Option<Validity>) -> v1::Grant {
    v1::Grant {
        token: grant.token.0,
        fence: grant.fence.0,
        slot: grant.slot.into(),
        holders: grant.holders,
        valid_ms: validity.map(|it| it.valid_ms),
        waited_ms: validity.map(|it| it.waited_ms),
        release_requested: grant.is_release_requested,
    }
}

pub(crate) fn acquired(acquired: Acquired) -> Result<v1::AcquireResponse, Problem> {
    let explained = |outcome: Outcome, detail: &str| v1::AcquireResponse {
        outcome: outcome.into(),
        detail: Some(detail.to_owned()),
        ..Default::default()
    };
    Ok(match acquired {
        Acquired::Granted { grant: granted, validity } => v1::AcquireResponse {
            outcome: Outcome::Granted.into(),
            grant: Some(grant(granted, validity)),
            ..Default::default()
        },
        Acquired::Queued { position } => {
            let detail = "still queued, because one call waits for at most 10 s, and not at all in a batch. \
                To keep waiting, repeat the same call in a request of its own. To give up, call `cancel`, \
                or `release-lease` for a lease; otherwise the lock can still be granted";
            v1::AcquireResponse { position, ..explained(Outcome::Queued, detail) }
        }
        Acquired::TimedOut { grace_left_ms: 0 } => {
            explained(Outcome::TimedOut, "the lock stayed busy for `wait_ms`; `get-lock` shows its holder")
        }
        Acquired::TimedOut { grace_left_ms } => {
            let detail = "the namespace is in its post-restore grace period, and grants no lock for another \
                `grace_left_ms`";
            v1::AcquireResponse { grace_left_ms, ..explained(Outcome::TimedOut, detail) }
        }
        Acquired::Cancelled => {
            explained(Outcome::Cancelled, "the wait was cancelled, by the caller or by a change of policy")
        }
        Acquired::Lost { token, reason } => return Err(Problem::lost(token, reason)),
    })
}

/// Splits a batch into at least one message. The last has the cursor.
pub(crate) fn watch_parts(update: WatchUpdate) -> impl Iterator<Item = v1::WatchResponse> {
    let resync = update.batch.is_initial_state;
    let mut rest = update.batch.changes.into_iter();
    (0..rest.len().div_ceil(CHANGES_PER_MESSAGE_MAX).max(1)).map(move |_| {
        let changes = rest.by_ref().take(CHANGES_PER_MESSAGE_MAX).map(Into::into).collect();
        let cursor = if rest.len() == 0 { update.cursor.to_string() } else { String::new() };
        v1::WatchResponse { resync, changes, cursor }
    })
}

impl From<Change> for v1::Change {
    fn from(change: Change) -> v1::Change {
        match change {
            Change::Held(hold) => {
                let held = v1::Holder {
                    session_id: hold.session.to_string(),
                    request_id: hold.acquire_id.0,
                    client_id: hold.client_id,
                    token: hold.token.0,
                    fence: hold.fence.0,
                    slot: hold.slot.into(),
                    value: hold.value,
                    since_ms: hold.since_ms,
                    ..Default::default()
                };
                v1::Change { name: hold.name, held: Some(held), ended: None }
            }
            Change::Ended { name, session, acquire_id, token, reason, delay_ms, .. } => {
                let reason = match reason {
                    EndReason::Released => v1::EndReason::Released,
                    EndReason::Cancelled => v1::EndReason::Cancelled,
                    EndReason::Expired => v1::EndReason::Expired,
                    EndReason::Closed => v1::EndReason::Closed,
                    EndReason::Revoked => v1::EndReason::Revoked,
                    EndReason::MaxHold => v1::EndReason::MaxHold,
                };
                let session_id = session.to_string();
                let request_id = acquire_id.0;
                let ended =
                    v1::Ended { session_id, request_id, token: token.0, reason: reason.into(), delay_ms };
                v1::Change { name, held: None, ended: Some(ended) }
            }
        }
    }
}

impl From<ClaimInfo> for v1::Claim {
    fn from(claim: ClaimInfo) -> v1::Claim {
        let (mode, permits) = mode_fields(Some(claim.mode));
        v1::Claim {
            name: claim.name,
            request_id: claim.acquire_id.0,
            mode,
            permits,
            token: claim.token.0,
            fence: claim.fence.0,
            since_ms: claim.since_ms,
            release_requested: claim.is_release_requested,
        }
    }
}

impl From<LockInfo> for v1::GetLockResponse {
    fn from(lock: LockInfo) -> v1::GetLockResponse {
        let (mode, permits) = mode_fields((lock.holders_total > 0).then_some(lock.mode));
        let delays = lock.delays.iter().map(|it| v1::Delay {
            token: it.token.0,
            slot: it.slot.into(),
            left_ms: it.left_ms,
        });
        v1::GetLockResponse {
            mode,
            permits,
            holders: lock.holders.into_iter().map(Into::into).collect(),
            holders_total: lock.holders_total,
            waiters: lock.waiters.into_iter().map(Into::into).collect(),
            waiters_total: lock.waiters_total,
            delays: delays.collect(),
            delays_total: lock.delays_total,
            fence_floor: lock.fence_floor.0,
            in_grace_period: lock.grace_left_ms > 0,
            grace_left_ms: lock.grace_left_ms,
        }
    }
}

impl From<HolderInfo> for v1::Holder {
    fn from(holder: HolderInfo) -> v1::Holder {
        v1::Holder {
            session_id: holder.session.to_string(),
            request_id: holder.acquire_id.0,
            client_id: holder.client_id,
            principal: holder.principal,
            token: holder.token.0,
            fence: holder.fence.0,
            slot: holder.slot.into(),
            value: holder.value,
            since_ms: holder.since_ms,
            left_ms: holder.left_ms,
            release_requested: holder.is_release_requested,
        }
    }
}

impl From<WaiterInfo> for v1::Waiter {
    fn from(waiter: WaiterInfo) -> v1::Waiter {
        let (mode, permits) = mode_fields(Some(waiter.mode));
        v1::Waiter {
            session_id: waiter.session.to_string(),
            request_id: waiter.acquire_id.0,
            client_id: waiter.client_id,
            principal: waiter.principal,
            mode,
            permits,
            position: waiter.position,
            since_ms: waiter.since_ms,
        }
    }
}

impl From<LockSummary> for v1::Lock {
    fn from(lock: LockSummary) -> v1::Lock {
        let (mode, permits) = mode_fields((lock.holders > 0).then_some(lock.mode));
        v1::Lock {
            name: lock.name,
            mode,
            permits,
            holders_total: lock.holders,
            waiters_total: lock.waiters,
            delays_total: lock.delays,
            client_id: lock.client_id,
            principal: lock.principal,
            token: lock.token.0,
            since_ms: lock.since_ms,
        }
    }
}
