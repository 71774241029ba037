//! The load of each namespace and the incidents of its clients, for `lockstep top` and the dashboard.

mod incidents;
#[cfg(test)]
mod tests;

use lockstep_client::admin::Diagnosis;
use lockstep_client::{Client, Error};
use lockstep_wire::CellId;
use lockstep_wire::diagnosis::{Findings, Fullness, Overview, Topic, UsageRow};
use serde_json::{Value, json};

use self::incidents::Incident;
use crate::table;
use crate::workers::{self, Condition, Worker, Workers};

/// A namespace with this much of its cell sorts before the busy ones, because a leak is idle once it is
/// refused.
const LARGE: Fullness = Fullness { permille: 200 };

/// The replies of one cell's leader.
#[derive(Debug)]
pub struct CellActivity {
    cell: CellId,
    path: String,
    overview: Diagnosis,
    workers: Workers,
}

impl CellActivity {
    /// Reads the namespace of `path`, or all readable ones if it is empty. See [`workers::read`] for
    /// `pages_max`.
    ///
    /// # Errors
    /// Fails if the path is invalid or not readable, or the cell is unavailable.
    pub async fn read(
        client: &Client,
        cell: CellId,
        path: &str,
        pages_max: usize,
    ) -> Result<CellActivity, Error> {
        let mut pages = client.diagnose(cell, Topic::Overview { path: path.to_owned() });
        let (page, workers) =
            tokio::try_join!(pages.next_diagnosis(), workers::read(client, cell, path, pages_max))?;
        let overview = page.filter(|page| matches!(page.findings(), Findings::Overview(_)));
        let overview = overview.ok_or_else(|| Error::Unavailable {
            operation: format!("reading the overview of cell {cell}"),
            last_error: "the leader sent an unexpected reply".to_owned(),
        })?;
        Ok(CellActivity { cell, path: path.to_owned(), overview, workers })
    }

    /// Whether the reply lists every worker of a pool in this cell.
    fn covers(&self, pool: &str) -> bool {
        let rest = pool.strip_prefix(self.path.trim_end_matches('/'));
        !self.workers.is_partial && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// Names the largest user, if the cell is nearly full and the caller may read that user.
    pub(crate) fn describe_largest_user(&self) -> Option<String> {
        let subject = incidents::of_fullness(self)?.subject;
        Some(format!("{subject} uses {}", self.overview().largest_user.fullness))
    }

    /// Returns the cell's load and contention.
    pub fn overview(&self) -> Overview<'_> {
        let Findings::Overview(overview) = self.overview.findings() else {
            unreachable!("`read` checked the page")
        };
        overview
    }
}

/// Drops workers until they and their incidents take at most `bytes_max` in [`Activity::as_json`].
pub fn limit_workers(cells: &mut [CellActivity], bytes_max: usize) {
    share_bytes(cells.iter_mut().map(|cell| &mut cell.workers).collect(), bytes_max);
}

/// Gives each cell an equal share, and passes on what the cells with fewer workers do not use. A cell keeps
/// its faulty workers first.
fn share_bytes(mut cells: Vec<&mut Workers>, mut bytes_left: usize) {
    cells.sort_by_key(|workers| workers.list.len());
    for (cells_left, workers) in (1..=cells.len()).rev().zip(cells) {
        let bytes_for_others = bytes_left - bytes_left / cells_left;
        workers.list.sort_by_key(|worker| worker.condition == Condition::Ok);
        let mut kept = 0;
        for bytes in workers.list.iter().map(json_bytes) {
            if bytes_for_others + bytes > bytes_left {
                break;
            }
            bytes_left -= bytes;
            kept += 1;
        }
        workers.is_partial |= kept < workers.list.len();
        workers.list.truncate(kept);
    }
}

/// Returns the size of a worker's row and incident, each with its comma.
fn json_bytes(worker: &Worker) -> usize {
    let incident = incidents::of_worker(worker).map(|incident| incident.as_json());
    incident.into_iter().chain([worker.as_json()]).map(|row| row.to_string().len() + 1).sum()
}

/// A namespace's row, with its rates per second.
#[derive(Debug)]
struct Load<'a> {
    cell: CellId,
    row: UsageRow<'a>,
    writes: f64,
    grants: f64,
    failures: f64,
    refusals: f64,
}

impl<'a> Load<'a> {
    fn new(cell: CellId, row: UsageRow<'a>, window_ms: u32) -> Load<'a> {
        let rate = |count: u64| count as f64 * 1e3 / f64::from(window_ms.max(1));
        let recent = row.recent;
        Load {
            cell,
            row,
            writes: rate(recent.writes),
            grants: rate(recent.grants),
            failures: rate(recent.failures),
            refusals: rate(recent.refusals),
        }
    }

    /// Returns `None` for the sum of a cell's unlisted namespaces.
    fn name(&self) -> Option<&'a str> {
        Some(self.row.namespace).filter(|name| !name.is_empty())
    }

    fn columns(&self) -> [String; 10] {
        [
            self.name().map_or("(others)".to_owned(), |name| name.escape_debug().to_string()),
            self.cell.to_string(),
            format_rate(self.writes),
            format_rate(self.grants),
            format_rate(self.failures),
            format_rate(self.refusals),
            self.row.expired_holders.to_string(),
            self.row.holds.to_string(),
            self.row.waits.to_string(),
            self.name().map_or("-".to_owned(), |_| self.row.fullness.to_string()),
        ]
    }

    fn as_json(&self) -> Value {
        json!({
            "name": self.name(),
            "cell": self.cell.0,
            "writes_per_second": self.writes,
            "grants_per_second": self.grants,
            "failures_per_second": self.failures,
            "refusals_per_second": self.refusals,
            "expired_holders": self.row.expired_holders,
            "holds": self.row.holds,
            "waits": self.row.waits,
            "fullness": self.name().map(|_| self.row.fullness.ratio()),
        })
    }
}

fn format_rate(rate: f64) -> String {
    if rate > 0.0 && rate < 10.0 { format!("{rate:.1}") } else { format!("{rate:.0}") }
}

/// The activity in all cells that replied.
#[derive(Debug)]
pub struct Activity<'a> {
    /// Large ones first, and then the busiest.
    loads: Vec<Load<'a>>,
    workers: Vec<&'a Worker>,
    has_more_workers: bool,
    incidents: Vec<Incident>,
}

impl<'a> Activity<'a> {
    /// Ranks the namespaces, and looks for incidents.
    pub fn of(cells: &'a [CellActivity]) -> Activity<'a> {
        let mut loads = Vec::new();
        for reply in cells {
            let overview = reply.overview();
            loads
                .extend(overview.namespaces.iter().map(|row| Load::new(reply.cell, row, overview.window_ms)));
        }
        loads.sort_by(|a, b| {
            let state = |load: &Load<'_>| (load.row.expired_holders, load.row.waits, load.row.holds);
            let by_size = b.row.fullness.max(LARGE).cmp(&a.row.fullness.max(LARGE));
            let by_rate = (b.writes + b.refusals).total_cmp(&(a.writes + a.refusals));
            by_size.then(by_rate).then(state(b).cmp(&state(a)))
        });
        let workers: Vec<&Worker> = cells.iter().flat_map(|reply| &reply.workers.list).collect();
        let mut incidents: Vec<Incident> = cells.iter().filter_map(incidents::of_fullness).collect();
        incidents
            .extend(incidents::find(&loads, &workers, |pool| cells.iter().all(|reply| reply.covers(pool))));
        let has_more_workers = cells.iter().any(|reply| reply.workers.is_partial);
        Activity { loads, workers, has_more_workers, incidents }
    }

    /// Whether an incident is more than a notice.
    pub fn has_warnings(&self) -> bool {
        self.incidents.iter().any(|incident| incident.kind.is_warning())
    }

    /// Returns whether the cells have reported no incident and no namespace.
    pub fn is_empty(&self) -> bool {
        self.incidents.is_empty() && self.loads.is_empty()
    }

    /// Returns one line per incident, and a table of the busiest `rows_max` namespaces.
    pub fn describe(&self, rows_max: usize) -> String {
        let mut lines: Vec<String> = self.incidents.iter().map(Incident::describe).collect();
        lines.push(String::new());
        if self.loads.is_empty() {
            lines.push("no readable namespace is in use".to_owned());
            return lines.join("\n");
        }
        let heading = [
            "NAMESPACE",
            "CELL",
            "WRITES/S",
            "GRANTS/S",
            "FAILED/S",
            "REFUSED/S",
            "EXPIRED/5M",
            "HOLDS",
            "WAITERS",
            "CELL-USAGE",
        ];
        let rows = self.loads.iter().take(rows_max).map(Load::columns);
        lines.extend(table::align([heading.map(str::to_owned)].into_iter().chain(rows), &[]));
        if self.loads.len() > rows_max {
            lines.push(format!("and {} more", self.loads.len() - rows_max));
        }
        lines.join("\n")
    }

    /// Returns all incidents, namespaces and workers.
    pub fn as_json(&self) -> Value {
        json!({
            "incidents": self.incidents.iter().map(Incident::as_json).collect::<Value>(),
            "namespaces": self.loads.iter().map(Load::as_json).collect::<Value>(),
            "workers": self.workers.iter().map(|worker| worker.as_json()).collect::<Value>(),
            "workers_partial": self.has_more_workers,
        })
    }
}
