//! Finds partition workers among a cell's registrations (`docs/design/partitions.md`).
//!
//! The server knows nothing about partitions. The commands, the dashboard and the metrics all interpret them
//! here.

use lockstep_client::internal::{MemberValue, format_label};
use lockstep_client::{Client, Error};
use lockstep_wire::diagnosis::{Findings, RegistrationRow, Topic};
use lockstep_wire::{CellId, SessionName};
use serde_json::{Value, json};

use crate::text::format_ranges;

/// The size of a page of ordinary registrations. A tenant can make one about six times as large.
const PAGE_BYTES: usize = 32 * 1024;

/// Whether a worker needs attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// It renews its session, and reports no stuck work.
    Ok,
    /// Some of its work ignores the request to stop.
    Stuck,
    /// It has sent no keep-alive for half of its TTL, so it is probably dead, paused or cut off.
    Silent,
}

impl Condition {
    /// All variants, in order.
    pub const ALL: [Condition; 3] = [Condition::Ok, Condition::Stuck, Condition::Silent];

    /// Classifies a worker by its value and its keep-alives.
    pub fn of(value: &MemberValue, is_late: bool) -> Condition {
        if is_late {
            Condition::Silent
        } else if value.stuck.is_empty() {
            Condition::Ok
        } else {
            Condition::Stuck
        }
    }

    /// Returns the name in JSON and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Condition::Ok => "ok",
            Condition::Stuck => "stuck",
            Condition::Silent => "silent",
        }
    }
}

/// Returns the pool whose workers hold `lock`, if it is named like a pool's shared lock.
pub(crate) fn pool_of(lock: &str) -> Option<&str> {
    lock.strip_suffix("/members")
}

/// Returns the pool and the decoded value of a registration, if it is a worker's.
pub fn parse<'a>(lock: &'a str, value: &[u8]) -> Option<(&'a str, MemberValue)> {
    Some((pool_of(lock)?, MemberValue::parse(value)?))
}

/// A partition worker.
#[derive(Clone, Debug)]
pub struct Worker {
    /// The name of its pool.
    pub pool: String,
    /// Its session.
    pub session: SessionName,
    /// Whether it needs attention.
    pub condition: Condition,
    client_id: String,
    value: MemberValue,
    ttl_ms: u32,
    silence_ms: u32,
}

impl Worker {
    pub(crate) fn from_row(cell: CellId, row: &RegistrationRow<'_>) -> Option<Worker> {
        let (pool, value) = parse(row.lock, row.value)?;
        Some(Worker {
            pool: pool.to_owned(),
            session: SessionName { cell, id: row.session },
            condition: Condition::of(&value, row.is_late()),
            client_id: row.client_id.to_owned(),
            value,
            ttl_ms: row.ttl_ms,
            silence_ms: row.silence_ms,
        })
    }

    /// Says what is wrong with the worker, if anything.
    pub fn describe_problem(&self) -> Option<String> {
        let name = match &self.value.id {
            Some(id) => format!("{} ({})", format_label(id), format_label(&self.client_id)),
            None => format_label(&self.client_id),
        };
        match self.condition {
            Condition::Ok => None,
            Condition::Stuck => Some(format!(
                "worker {name} is stuck: its work on partition{} {} ignores the request to stop",
                if self.value.stuck.len() == 1 { "" } else { "s" },
                self.stuck_ranges()
            )),
            Condition::Silent => Some(format!(
                "worker {name} has been silent for {} s, and may be dead; it loses its partitions in {} s",
                self.silence_ms / 1_000,
                self.ttl_ms.saturating_sub(self.silence_ms).div_ceil(1_000)
            )),
        }
    }

    fn stuck_ranges(&self) -> String {
        format_ranges(&Vec::from_iter(self.value.stuck.iter().copied()))
    }

    pub(crate) fn as_json(&self) -> Value {
        json!({
            "pool": self.pool,
            "session": self.session.to_string(),
            "client_id": self.client_id,
            "id": self.value.id,
            "count": self.value.count,
            "state": self.condition.name(),
            "leaving": self.value.is_leaving,
            "stuck": self.value.stuck,
            "silence_ms": self.silence_ms,
        })
    }
}

/// The workers that a cell reported.
#[derive(Debug, Default)]
pub struct Workers {
    /// [`read`] lists them in the order in which they joined.
    pub list: Vec<Worker>,
    /// Whether a limit may have left some out.
    pub is_partial: bool,
}

/// Reads the workers at or below `path`, or all readable ones if it is empty. A page has up to 128. One
/// with unusually large names or values counts as several of the `pages_max`.
///
/// # Errors
/// Fails if the path is invalid or not readable, or the cell is unavailable.
pub async fn read(client: &Client, cell: CellId, path: &str, pages_max: usize) -> Result<Workers, Error> {
    let mut pages = client.diagnose(cell, Topic::Registrations { path: path.to_owned() });
    let mut list = Vec::new();
    let mut pages_left = pages_max;
    while pages_left > 0 {
        let Some(page) = pages.next_diagnosis().await? else {
            return Ok(Workers { list, is_partial: false });
        };
        let mut bytes: usize = 0;
        if let Findings::Registrations(rows) = page.findings() {
            bytes = rows.iter().map(|row| row.lock.len() + row.client_id.len() + row.value.len()).sum();
            list.extend(rows.iter().filter_map(|row| Worker::from_row(cell, &row)));
        }
        pages_left = pages_left.saturating_sub(bytes.div_ceil(PAGE_BYTES).max(1));
    }
    Ok(Workers { list, is_partial: true })
}
