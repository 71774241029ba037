//! A lock's current and recent holders.

use lockstep_client::admin::{LockHistory, PastHold};
use lockstep_client::{Client, Error, LockInfo, RequestId};
use serde_json::{Value, json};

use crate::json::{lock_json, time};

/// Reads a lock and at most `limit` of its ended holds.
///
/// # Errors
///
/// Fails like [`Client::history`].
pub async fn read(client: &Client, name: &str, limit: usize) -> Result<(LockInfo, LockHistory), Error> {
    let mut lock = client.get(name).await?;
    let history = client.history(name, limit).await?;
    // A hold may have ended between the two reads.
    let listed = lock.holders.len();
    lock.holders.retain(|holder| {
        history
            .holds
            .iter()
            .all(|past| (past.session, past.acquire_id) != (holder.session, holder.acquire_id))
    });
    lock.holders_total -= u32::try_from(listed - lock.holders.len()).unwrap_or(0);
    Ok((lock, history))
}

/// Returns how long a hold lasted, if both of its times are known.
pub fn held_ms(hold: &PastHold) -> Option<u64> {
    (hold.since_ms != 0 && hold.ended_ms != 0).then(|| hold.ended_ms.saturating_sub(hold.since_ms))
}

/// Returns the output of `lockstep history --json`.
pub fn as_json(name: &str, lock: &LockInfo, history: &LockHistory) -> Value {
    let holds = history.holds.iter().map(|hold| {
        json!({
            "client_id": (!hold.client_id.is_empty()).then_some(&hold.client_id),
            "session": hold.session.to_string(),
            "lease": hold.acquire_id == RequestId::LEASE,
            "token": hold.token.to_string(),
            "since": time(hold.since_ms),
            "ended": time(hold.ended_ms),
            "held_ms": held_ms(hold),
            "reason": hold.reason.name(),
        })
    });
    let mut json = lock_json(name, lock);
    json["history"] = json!({
        "start": time(history.start_ms),
        "truncated": history.is_truncated,
        "holds": holds.collect::<Value>(),
    });
    json
}
