//! `lockstep list`: lists locks that have holders, waiters or delays.
//!
//! Merges all cells in name order, buffering one page per cell.

use std::collections::VecDeque;

use clap::Args;
use lockstep_client::Error;
use lockstep_client::admin::{Listing, LockSummary, PageRows, Pages};
use lockstep_inspect::cluster::Cluster;
use lockstep_inspect::json::lock_summary_json;
use lockstep_inspect::status::diagnose_cell;
use lockstep_inspect::table::align;
use lockstep_inspect::text::pluralize;
use lockstep_inspect::timestamp::{ago, rfc3339};
use lockstep_wire::request::Mode;
use lockstep_wire::{CellId, routing_name};

use crate::connection::ClusterArgs;
use crate::output::{escape, format_client, print};

/// List locks that have holders, waiters or delays.
#[derive(Args, Debug)]
pub struct ListArgs {
    /// List only locks at or below this path, such as /ls/shop (default: all locks).
    #[arg(default_value = "", hide_default_value = true)]
    path: String,
    /// Print one JSON object per line (64-bit integers as strings).
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Maximum padded column width, so that one long value does not widen every row.
const WIDTH_MAX: u16 = 60;
/// Number of rows aligned and printed together.
const BATCH_ROWS: usize = 256;

/// One cell's listing and its buffered rows.
struct Cursor {
    cell: CellId,
    pages: Pages,
    rows: VecDeque<LockSummary>,
}

pub(crate) async fn run(args: ListArgs) -> Result<u8, Error> {
    let client = args.cluster.connect().await?;
    let path = match args.path.strip_suffix('/').unwrap_or(&args.path) {
        "/ls" => "",
        path => path,
    };
    let cells: Vec<CellId> = match path {
        "" => (0..client.cells().await?).map(CellId).collect(),
        path => vec![client.cell(&routing_name(path)).await?],
    };
    let listing = Listing::Locks { path: path.to_owned() };
    let cursor = |cell| Cursor { cell, pages: client.list(cell, listing.clone()), rows: VecDeque::new() };
    let mut cursors: Vec<Cursor> = cells.into_iter().map(cursor).collect();
    let mut batch = Vec::new();
    let mut widths = [0; 3];
    let mut total = 0;
    while let Some(lock) = next(&args.cluster, &mut cursors).await? {
        total += 1;
        if args.json {
            print(&lock_summary_json(&lock).to_string());
            continue;
        }
        batch.push(columns(&lock));
        if batch.len() == BATCH_ROWS {
            print(&table(&std::mem::take(&mut batch), &mut widths));
        }
    }
    if !batch.is_empty() {
        print(&table(&batch, &mut widths));
    }
    if total == 0 && !args.json {
        let scope = if path.is_empty() { String::new() } else { format!(" at or below {path}") };
        print(&format!("no locks found{scope}"));
    }
    Ok(0)
}

/// Returns the next lock in name order across all cells.
async fn next(cluster: &Cluster, cursors: &mut Vec<Cursor>) -> Result<Option<LockSummary>, Error> {
    let mut index = 0;
    while index < cursors.len() {
        let cursor = &mut cursors[index];
        if !cursor.rows.is_empty() {
            index += 1;
            continue;
        }
        let page = match cursor.pages.next().await {
            Ok(page) => page,
            Err(error) => return Err(diagnose_cell(cluster, cursor.cell, error).await),
        };
        match page {
            Some(page) => {
                if let PageRows::Locks(rows) = page.rows {
                    cursor.rows.extend(rows);
                }
            }
            None => drop(cursors.swap_remove(index)),
        }
    }
    let lowest = cursors.iter_mut().min_by(|one, other| one.rows[0].name.cmp(&other.rows[0].name));
    Ok(lowest.and_then(|cursor| cursor.rows.pop_front()))
}

/// Returns the name, holder, grant time and waiter columns.
fn columns(lock: &LockSummary) -> [String; 4] {
    let client = format_client(&lock.client_id, &lock.principal);
    let holder = match (lock.holders, lock.mode) {
        (0, _) => "(none)".to_owned(),
        (1, Mode::Exclusive) if lock.is_lease => format!("{client} (lease)"),
        (1, Mode::Exclusive) => client,
        (1, mode) => format!("{client} ({})", mode.name()),
        (count, mode) => format!("{client} and {} more ({})", count - 1, mode.name()),
    };
    let since = match ago(lock.since_ms) {
        Some(ago) => format!("{} ({ago})", rfc3339(lock.since_ms)),
        None => rfc3339(lock.since_ms),
    };
    let counts = [
        (lock.waiters > 0).then(|| format!("{} waiting", lock.waiters)),
        (lock.delays > 0).then(|| pluralize(lock.delays, "delay")),
    ];
    [escape(&lock.name), holder, since, counts.into_iter().flatten().collect::<Vec<_>>().join(", ")]
}

/// Aligns a batch of rows. Column widths only grow between batches.
fn table(rows: &[[String; 4]], widths: &mut [u16; 3]) -> String {
    let width_of = |text: &String| u16::try_from(text.chars().count()).unwrap_or(u16::MAX);
    for row in rows {
        for (width, text) in widths.iter_mut().zip(row) {
            *width = width_of(text).min(WIDTH_MAX).max(*width);
        }
    }
    let fits = |row: &[String; 4]| row.iter().all(|text| width_of(text) <= WIDTH_MAX);
    let runs = rows.chunk_by(|one, next| fits(one) && fits(next));
    runs.flat_map(|run| align(run, widths)).map(|line| line + "\n").collect()
}

#[cfg(test)]
mod tests {
    use lockstep_wire::{FencingToken, SessionId, SessionName};
    use serde_json::{Value, json};

    use super::*;

    fn lock(name: &str, holders: u32, waiters: u32) -> LockSummary {
        let mut lock = LockSummary::default();
        lock.name = name.to_owned();
        lock.mode = if holders > 1 { Mode::Permits(5) } else { Mode::Exclusive };
        lock.holders = holders;
        lock.waiters = waiters;
        lock.session = SessionName { cell: CellId(5), id: SessionId(12) };
        lock.token = FencingToken(1 << 60);
        lock.client_id = if holders > 0 { "alpha/77\n".to_owned() } else { String::new() };
        lock.principal = "cert:a".to_owned();
        lock
    }

    #[test]
    fn columns_are_aligned() {
        let rows = [lock("/ls/a/job", 1, 0), lock("/ls/a/encoders", 3, 12), lock("/ls/a/b", 0, 1)];
        let mut widths = [0; 3];
        let text = table(&rows.map(|lock| columns(&lock)), &mut widths);
        let expected = "/ls/a/job       alpha/77\\n as cert:a                         -
/ls/a/encoders  alpha/77\\n as cert:a and 2 more (semaphore)  -  12 waiting
/ls/a/b         (none)                                       -  1 waiting
";
        assert_eq!(text, expected);
        assert!(table(&[columns(&lock("/x", 1, 0))], &mut widths).starts_with("/x              alpha"));
    }

    #[test]
    fn unheld_lock_has_null_holder_in_json() {
        let json = lock_summary_json(&lock("/ls/a/b", 0, 1));
        assert_eq!((&json["client_id"], &json["waiters_total"]), (&Value::Null, &json!(1)));
        assert_eq!(lock_summary_json(&lock("/ls/a/b", 1, 1))["token"], "1152921504606846976");
    }
}
