//! The JSON form of locks and sessions. 64-bit integers are strings, because JavaScript would round them.

use lockstep_client::admin::{LockSummary, SessionSummary};
use lockstep_client::{DelayInfo, LockInfo};
use lockstep_wire::diagnosis::BlockedRow;
use lockstep_wire::{CellId, RequestId, SessionName};
use serde_json::{Value, json};

use crate::timestamp::rfc3339;

/// Formats Unix milliseconds, or returns `None` for 0 (unknown).
pub(crate) fn time(ms: u64) -> Option<String> {
    (ms != 0).then(|| rfc3339(ms))
}

/// Returns the output of `lockstep get --json`.
pub fn lock_json(name: &str, lock: &LockInfo) -> Value {
    let is_held = lock.holders_total > 0;
    let holders: Vec<Value> = lock
        .holders
        .iter()
        .map(|holder| {
            json!({
                "client_id": holder.client_id,
                "principal": holder.principal,
                "session": holder.session.to_string(),
                "acquire_id": holder.acquire_id.to_string(),
                "token": holder.token.to_string(),
                "fence": holder.fence.to_string(),
                "slot": holder.slot,
                "lease": holder.acquire_id == RequestId::LEASE,
                "left_ms": (holder.left_ms > 0).then_some(holder.left_ms),
                "release_requested": holder.is_release_requested,
                "since": time(holder.since_ms),
                "value": String::from_utf8_lossy(&holder.value),
            })
        })
        .collect();
    let waiters: Vec<Value> = lock
        .waiters
        .iter()
        .map(|waiter| {
            json!({
                "client_id": waiter.client_id,
                "principal": waiter.principal,
                "session": waiter.session.to_string(),
                "acquire_id": waiter.acquire_id.to_string(),
                "mode": waiter.mode.name(),
                "permits": waiter.mode.permits(),
                "position": waiter.position,
                "lease": waiter.acquire_id == RequestId::LEASE,
                "since": time(waiter.since_ms),
            })
        })
        .collect();
    json!({
        "name": name,
        "revision": lock.revision.to_string(),
        "held": is_held,
        "mode": is_held.then(|| lock.mode.name()),
        "permits": is_held.then(|| lock.mode.permits()),
        "in_grace_period": lock.grace_left_ms > 0,
        "grace_left_ms": lock.grace_left_ms,
        "fence_floor": (!is_held).then(|| lock.fence_floor.to_string()),
        "holders_total": lock.holders_total,
        "holders": holders,
        "waiters_total": lock.waiters_total,
        "waiters": waiters,
        "delays_total": lock.delays_total,
        "delays": lock.delays.iter().map(delay_json).collect::<Value>(),
    })
}

fn delay_json(delay: &DelayInfo) -> Value {
    json!({
        "session": delay.session.to_string(),
        "acquire_id": delay.acquire_id.to_string(),
        "token": delay.token.to_string(),
        "mode": delay.mode.name(),
        "slot": delay.slot,
        "left_ms": delay.left_ms,
    })
}

/// Returns one line of `lockstep list --json`.
pub fn lock_summary_json(lock: &LockSummary) -> Value {
    let is_held = lock.holders > 0;
    json!({
        "name": lock.name,
        "holders_total": lock.holders,
        "waiters_total": lock.waiters,
        "delays_total": lock.delays,
        "lease": is_held.then_some(lock.is_lease),
        "mode": is_held.then(|| lock.mode.name()),
        "permits": is_held.then(|| lock.mode.permits()),
        "client_id": is_held.then_some(&lock.client_id),
        "principal": is_held.then_some(&lock.principal),
        "session": is_held.then(|| lock.session.to_string()),
        "token": is_held.then(|| lock.token.to_string()),
        "since": time(lock.since_ms),
    })
}

/// Returns one line of `lockstep sessions --json`.
pub fn session_json(row: &SessionSummary) -> Value {
    json!({
        "session": row.session.to_string(),
        "client_id": row.client_id,
        "principal": row.principal,
        "ttl_ms": row.ttl_ms,
        "silence_ms": row.silence_ms,
        "holds": row.holds,
        "waits": row.waits,
    })
}

/// Returns one line of `lockstep blocked --json`.
pub fn blocked_json(cell: CellId, row: &BlockedRow<'_>) -> Value {
    let lock = &row.lock;
    json!({
        "name": lock.name,
        "waiter": {
            "client_id": row.client_id,
            "principal": row.principal,
            "session": SessionName { cell, id: row.session }.to_string(),
            "lease": row.acquire_id == RequestId::LEASE,
            "mode": row.mode.name(),
            "since": time(row.since_ms),
        },
        "holder": (lock.holders > 0).then(|| json!({
            "client_id": lock.client_id,
            "principal": lock.principal,
            "session": SessionName { cell, id: lock.session }.to_string(),
            "lease": lock.is_lease,
            "token": lock.token.to_string(),
            "since": time(lock.since_ms),
        })),
        "holders_total": lock.holders,
        "waiters_total": lock.waiters,
        "delays_total": lock.delays,
    })
}
