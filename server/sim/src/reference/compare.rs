//! Compares the real table with the model, using only their read APIs.

use lockstep_core::table::{Response, Table};
use lockstep_wire::{FencingToken, SessionId};

use super::Model;
use super::grace::ByNamespace;
use super::view::{HolderState, LockState, SessionState, WaiterState};

/// A mismatch between the table and the model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The item that was compared.
    pub subject: String,
    /// The table's value.
    pub table: String,
    /// The model's value.
    pub model: String,
}

impl std::fmt::Display for Difference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}\n  table: {}\n  model: {}", self.subject, self.table, self.model)
    }
}

pub(super) fn check_eq<T: PartialEq + std::fmt::Debug>(
    subject: &str,
    table: &T,
    model: &T,
) -> Result<(), Difference> {
    if table == model {
        return Ok(());
    }
    Err(Difference { subject: subject.to_owned(), table: format!("{table:?}"), model: format!("{model:?}") })
}

/// Compares all readable state.
///
/// # Errors
/// Returns the first mismatch.
pub fn compare(table: &Table, model: &Model) -> Result<(), Difference> {
    check_eq("applied index", &table.applied(), &model.applied())?;
    check_eq("needs reaping", &table.needs_reaping(), &model.needs_reaping())?;
    check_eq("cell time", &table.now_ms(), &model.cell_ms)?;
    check_eq("grace period", &table.in_grace_period(), &(model.grace != ByNamespace::default()))?;
    check_eq("grace left", &ByNamespace::from(&table.grace_left()), &model.grace_left())?;
    check_eq("longest leases", &ByNamespace::from(table.longest_leases()), &model.longest_leases)?;
    check_eq("ended keys", &table.ended_keys_len(), &model.ended_keys.len())?;
    check_eq("revision", &table.revision().0, &model.now())?;
    let routes: Vec<_> = model.routes.iter().map(|(namespace, row)| (namespace.as_str(), row)).collect();
    check_eq("routes", &table.routes().collect(), &routes)?;
    let names: Vec<&str> = table.locks_from("").map(|(name, _)| name).collect();
    let mut expected: Vec<&str> = model.lock_names().collect();
    expected.sort_unstable();
    check_eq("lock names", &names, &expected)?;
    for name in names {
        compare_lock(table, model, name)?;
    }
    check_eq("number of sessions", &table.sessions_len(), &model.session_ids().count())?;
    for id in model.session_ids() {
        compare_session(table, model, id)?;
    }
    check_eq("session records", &table.sessions_len(), &model.session_ids().count())?;
    Ok(())
}

/// Compares one lock.
///
/// # Errors
/// Returns the first mismatch.
pub fn compare_lock(table: &Table, model: &Model, name: &str) -> Result<(), Difference> {
    let expected = model.lock(name);
    let actual = lock_of(table, name);
    let subject = format!("lock {name}");
    check_eq(&subject, &actual, &expected)?;
    let view = table.lock(name);
    check_eq(&subject, &(view.holders_total() as usize), &expected.holders.len())?;
    check_eq(&subject, &(view.waiters_total() as usize), &expected.waiters.len())?;
    let latest = expected.holders.iter().map(|holder| holder.token).max().unwrap_or_default();
    let first_holder = expected.holders.first().map(|holder| holder.session);
    for (token, session) in
        [(latest, None), (FencingToken(latest.0.wrapping_add(1)), None), (latest, first_holder)]
    {
        let checked = table.check(name, token, session);
        let actual = (checked.is_current, checked.latest_token, checked.fence_floor);
        check_eq(&format!("check of token {token} of {name}"), &actual, &model.check(name, token, session))?;
    }
    Ok(())
}

/// Compares one session.
///
/// # Errors
/// Returns the mismatch.
pub fn compare_session(table: &Table, model: &Model, id: SessionId) -> Result<(), Difference> {
    check_eq(&format!("session {id}"), &session_of(table, id), &model.session(id))
}

/// Reads a session from the real table.
///
/// # Errors
/// Fails if the session is not live.
///
/// # Panics
/// Panics if the number of claims differs from the reported total.
pub fn session_of(table: &Table, id: SessionId) -> Result<SessionState, Response> {
    table.session(id).map(|view| {
        let mut claims: Vec<_> = view
            .claims()
            .map(|claim| (claim.acquire_id, claim.mode, claim.token, claim.fence, claim.name.to_owned()))
            .collect();
        assert_eq!(claims.len(), view.claims_total(), "the claim count matches the reported total");
        claims.sort();
        SessionState {
            ttl_ms: view.ttl_ms(),
            client_id: view.client_id().to_owned(),
            silence_ms: u64::from(view.silence_ms()),
            changes: view.changes(),
            next_request_id: view.next_request_id(),
            claims,
        }
    })
}

/// Reads a lock from the real table.
pub fn lock_of(table: &Table, name: &str) -> LockState {
    let view = table.lock(name);
    LockState {
        exists: view.exists(),
        mode: view.mode(),
        fence_floor: view.fence_floor(),
        delays: view.delays().collect(),
        holders: view
            .holders()
            .map(|holder| HolderState {
                session: holder.session,
                acquire_id: holder.acquire_id,
                token: holder.token,
                fence: holder.fence,
                slot: holder.slot,
                since_ms: holder.since_ms,
                client_id: holder.client_id.to_owned(),
                principal: holder.principal.to_owned(),
                value: holder.value.to_vec(),
                left_ms: holder.left_ms,
                is_release_requested: holder.is_release_requested,
            })
            .collect(),
        waiters: view
            .waiters()
            .map(|waiter| WaiterState {
                session: waiter.session,
                acquire_id: waiter.acquire_id,
                mode: waiter.mode,
                position: waiter.position,
                since_ms: waiter.since_ms,
            })
            .collect(),
    }
}
