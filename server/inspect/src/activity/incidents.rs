//! The rules that turn load and workers into incidents. `docs/ops/monitoring.md` lists them.

use std::fmt;

use lockstep_client::internal::format_label;
use lockstep_wire::diagnosis::{EXPIRY_WINDOW_MINUTES, Example, Fullness, LargestUser, Overview, UsageRow};
use serde_json::{Value, json};

use super::{CellActivity, Load, format_rate};
use crate::workers::{self, Condition, Worker};

/// Below this rate per second, writes and failed acquires are not worth reporting.
const RATE_MIN: f64 = 10.0;
const REFUSAL_RATE_MIN: f64 = 1.0;
/// The share of all writes at which one namespace dominates.
const WRITE_SHARE_MIN: f64 = 0.75;
/// The share of a namespace's acquires that may fail through ordinary contention.
const FAILURE_SHARE_MIN: f64 = 0.1;
const EXPIRED_HOLDERS_MIN: u32 = 3;

/// In order of decreasing urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    FillsCell,
    WorkerStuck,
    WorkerSilent,
    HoldersExpiring,
    WorkerExpired,
    WritesRefused,
    AcquiresFailing,
    MostWrites,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::FillsCell => "fills cell",
            Kind::WorkerStuck => "worker stuck",
            Kind::WorkerSilent => "worker silent",
            Kind::HoldersExpiring => "holders expiring",
            Kind::WorkerExpired => "worker expired",
            Kind::WritesRefused => "writes refused",
            Kind::AcquiresFailing => "acquires failing",
            Kind::MostWrites => "most writes",
        }
    }

    /// One large tenant can be a cluster's normal state.
    pub(super) fn is_warning(self) -> bool {
        self != Kind::MostWrites
    }
}

/// The cause of an incident.
#[derive(Clone, Debug)]
pub(super) enum Subject {
    /// A namespace or pool.
    Path(String),
    /// A principal or host.
    Caller(String),
    /// A cell's unlisted namespaces.
    Others,
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Subject::Path(path) => write!(f, "{}", path.escape_debug()),
            Subject::Caller(name) => write!(f, "{} (sessions)", name.escape_debug()),
            Subject::Others => f.write_str("other namespaces"),
        }
    }
}

#[derive(Debug)]
pub(super) struct Incident {
    pub(super) kind: Kind,
    pub(super) subject: Subject,
    text: String,
    /// Time since it last happened, or 0 if it continues.
    age_ms: u32,
}

impl Incident {
    pub(super) fn describe(&self) -> String {
        let severity = if self.kind.is_warning() { "warning" } else { "notice" };
        format!("{severity}: {}: {}", self.subject, self.text)
    }

    pub(super) fn as_json(&self) -> Value {
        let path = if let Subject::Path(path) = &self.subject { Some(path) } else { None };
        json!({
            "kind": self.kind.name(),
            "warning": self.kind.is_warning(),
            "path": path,
            "subject": self.subject.to_string(),
            "message": self.text,
        })
    }
}

/// Returns the incidents, with the latest warnings first. `is_listed` says whether `workers` has all workers
/// of a pool.
pub(super) fn find(
    loads: &[Load<'_>],
    workers: &[&Worker],
    is_listed: impl Fn(&str) -> bool,
) -> Vec<Incident> {
    let mut incidents: Vec<Incident> = workers.iter().filter_map(|worker| of_worker(worker)).collect();
    let all_writes: f64 = loads.iter().map(|load| load.writes).sum();
    for load in loads {
        let subject = load.name().map_or(Subject::Others, |name| Subject::Path(format!("/ls/{name}")));
        let row = &load.row;
        let is_empty = |pool: &str| is_listed(pool) && workers.iter().all(|worker| worker.pool != pool);
        if let Some((kind, text)) = describe_expiries(row, is_empty) {
            incidents.push(Incident { kind, subject: subject.clone(), text, age_ms: row.expiry_age_ms });
        }
        let mut report =
            |kind, text| incidents.push(Incident { kind, subject: subject.clone(), text, age_ms: 0 });
        if load.refusals >= REFUSAL_RATE_MIN {
            let rate = format_rate(load.refusals);
            report(
                Kind::WritesRefused,
                format!("{rate} writes/s are refused by a permission, quota or limit"),
            );
        }
        let is_spinning = load.failures >= RATE_MIN.max(FAILURE_SHARE_MIN * (load.failures + load.grants));
        if is_spinning {
            let rate = format_rate(load.failures);
            let latest = describe_latest(row.latest_busy);
            report(
                Kind::AcquiresFailing,
                format!(
                    "{rate} acquires/s find their lock taken, as when a client spins on a try-lock{latest}"
                ),
            );
        }
        if loads.len() > 1
            && load.name().is_some()
            && load.writes >= RATE_MIN.max(WRITE_SHARE_MIN * all_writes)
        {
            let percent = 100.0 * load.writes / all_writes;
            report(
                Kind::MostWrites,
                format!("causes {percent:.0}% of the writes ({}/s)", format_rate(load.writes)),
            );
        }
    }
    incidents.sort_by_key(|incident| (!incident.kind.is_warning(), incident.age_ms, incident.kind));
    incidents
}

/// Reports the largest user of a cell that is nearly full.
pub(super) fn of_fullness(reply: &CellActivity) -> Option<Incident> {
    let Overview { fullness, largest_user, .. } = reply.overview();
    let subject = match largest_user {
        LargestUser { namespace: "", caller: "", .. } => return None,
        LargestUser { namespace: "", caller, .. } => Subject::Caller(caller.to_owned()),
        LargestUser { namespace, .. } => Subject::Path(format!("/ls/{namespace}")),
    };
    let text = format!("uses {} of cell {}, which is {fullness} full", largest_user.fullness, reply.cell);
    (fullness >= Fullness::HIGH).then_some(Incident { kind: Kind::FillsCell, subject, text, age_ms: 0 })
}

fn describe_expiries(row: &UsageRow<'_>, is_empty: impl Fn(&str) -> bool) -> Option<(Kind, String)> {
    let count = row.expired_holders;
    let age = row.expiry_age_ms / 1_000;
    let pool = workers::pool_of(row.latest_expiry.lock);
    let outage = if pool.is_some_and(is_empty) { "; that pool has no workers left" } else { "" };
    match count {
        0 => None,
        1..EXPIRED_HOLDERS_MIN => {
            let worker = format_label(row.latest_expiry.client_id);
            let text = format!("worker {worker} of {} expired {age} s ago{outage}", pool?.escape_debug());
            Some((Kind::WorkerExpired, text))
        }
        EXPIRED_HOLDERS_MIN.. => {
            let latest = describe_latest(row.latest_expiry);
            let text = format!(
                "{count} holders expired in {EXPIRY_WINDOW_MINUTES} minutes, most recently {age} s ago"
            );
            Some((Kind::HoldersExpiring, format!("{text}{latest}{outage}")))
        }
    }
}

pub(super) fn of_worker(worker: &Worker) -> Option<Incident> {
    let kind = if worker.condition == Condition::Stuck { Kind::WorkerStuck } else { Kind::WorkerSilent };
    Some(Incident {
        kind,
        subject: Subject::Path(worker.pool.clone()),
        text: worker.describe_problem()?,
        age_ms: 0,
    })
}

fn describe_latest(Example { lock, client_id }: Example<'_>) -> String {
    match (lock, client_id) {
        ("", _) => String::new(),
        (_, "") => format!("; latest: a lease on {}", lock.escape_debug()),
        (_, _) => format!("; latest: {} on {}", format_label(client_id), lock.escape_debug()),
    }
}
