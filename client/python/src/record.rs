//! Converts the results of reads and watches to dicts, from which `_records.py` builds dataclasses.

use std::time::{Duration, SystemTime};

use lockstep_client::admin::LockSummary;
use lockstep_client::{
    Assignment, Batch, Change, DelayInfo, HoldInfo, HolderInfo, LockInfo, RequestId, TokenInfo, WaiterInfo,
};
use pyo3::prelude::*;
use pyo3::types::PyDict;

/// A value with a Python counterpart.
pub(crate) struct Record<T>(pub(crate) T);

pub(crate) fn records<T>(values: Vec<T>) -> Vec<Record<T>> {
    values.into_iter().map(Record).collect()
}

/// Creates a dict with the name of a class and its fields.
macro_rules! record {
    ($py:ident, $class:literal, $($field:ident = $value:expr),* $(,)?) => {{
        let fields = PyDict::new($py);
        $(fields.set_item(stringify!($field), $value)?;)*
        fields.set_item("class", $class)?;
        fields.into_any()
    }};
}

/// Defines the conversion of each type.
macro_rules! conversions {
    ($py:ident; $($value:ident: $type:ty => $body:expr;)*) => {$(
        impl<'py> IntoPyObject<'py> for Record<$type> {
            type Target = PyAny;
            type Output = Bound<'py, PyAny>;
            type Error = PyErr;

            fn into_pyobject(self, $py: Python<'py>) -> PyResult<Self::Output> {
                let Record($value) = self;
                Ok($body)
            }
        }
    )*};
}

fn time(unix_ms: u64) -> Option<SystemTime> {
    (unix_ms != 0).then(|| SystemTime::UNIX_EPOCH + Duration::from_millis(unix_ms))
}

fn seconds(ms: u32) -> f64 {
    f64::from(ms) / 1_000.0
}

conversions! { py;
    lock: LockInfo => record!(py, "LockInfo",
        revision = lock.revision.0,
        mode = (lock.holders_total > 0).then(|| lock.mode.name()),
        holder_count = lock.holders_total,
        waiter_count = lock.waiters_total,
        holders = records(lock.holders),
        waiters = records(lock.waiters),
        delays = records(lock.delays),
    );
    holder: HolderInfo => record!(py, "Holder",
        client_id = holder.client_id,
        principal = holder.principal,
        session = holder.session.to_string(),
        token = holder.token.0,
        fence = holder.fence.0,
        slot = holder.slot,
        value = holder.value,
        since = time(holder.since_ms),
        is_lease = holder.acquire_id == RequestId::LEASE,
        remaining = (holder.left_ms != 0).then(|| seconds(holder.left_ms)),
        release_requested = holder.is_release_requested,
    );
    waiter: WaiterInfo => record!(py, "Waiter",
        client_id = waiter.client_id,
        principal = waiter.principal,
        session = waiter.session.to_string(),
        mode = waiter.mode.name(),
        position = waiter.position,
        since = time(waiter.since_ms),
    );
    delay: DelayInfo => record!(py, "Delay",
        token = delay.token.0,
        slot = delay.slot,
        remaining = seconds(delay.left_ms),
    );
    lock: LockSummary => record!(py, "LockSummary",
        name = lock.name,
        mode = (lock.holders > 0).then(|| lock.mode.name()),
        holder_count = lock.holders,
        waiter_count = lock.waiters,
    );
    token: TokenInfo => record!(py, "TokenInfo",
        is_current = token.is_current,
        latest_token = token.latest_token.0,
        fence_floor = token.fence_floor.0,
    );
    hold: HoldInfo => record!(py, "Held",
        name = hold.name,
        hold_id = format!("{}/{}", hold.session, hold.acquire_id.0),
        client_id = hold.client_id,
        session = hold.session.to_string(),
        mode = hold.mode.name(),
        token = hold.token.0,
        fence = hold.fence.0,
        slot = hold.slot,
        value = hold.value,
        since = time(hold.since_ms),
    );
    change: Change => match change {
        Change::Held(hold) => Record(hold).into_pyobject(py)?,
        Change::Ended { name, session, acquire_id, token, reason, delay_ms, .. } => record!(py, "Ended",
            name = name,
            hold_id = format!("{session}/{}", acquire_id.0),
            token = token.0,
            reason = reason.name(),
            delay = seconds(delay_ms),
        ),
    };
    assignment: Assignment => record!(py, "Assignment", owners = crate::partition::Assignment(assignment));
    batch: Batch => record!(py, "Batch",
        revision = batch.revision.0,
        is_initial_state = batch.is_initial_state,
        changes = records(batch.changes),
    );
}
