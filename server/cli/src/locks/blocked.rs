//! `lockstep blocked`: who waits for whom.

use clap::Args;
use lockstep_client::admin::Diagnosis;
use lockstep_client::{CellId, Client, Error, RequestId, SessionName};
use lockstep_inspect::cluster::query_cells;
use lockstep_inspect::json::blocked_json;
use lockstep_inspect::status::error_cause;
use lockstep_inspect::table;
use lockstep_inspect::text::group_by_message;
use lockstep_inspect::timestamp::ago;
use lockstep_wire::diagnosis::{BlockedRow, Findings, Topic};

use crate::connection::ClusterArgs;
use crate::exit::exit_code;
use crate::output::{escape, format_client, print, print_stderr};

/// Show who waits for whom, longest wait first.
///
/// If a cell is unavailable, this shows the waits of the others and then fails.
#[derive(Args, Debug)]
pub struct BlockedArgs {
    /// Show only the locks at or below this path, such as /ls/shop (default: all readable locks).
    path: Option<String>,
    /// Maximum number of waits to show.
    #[arg(long, short = 'n', default_value = "50", value_name = "COUNT")]
    limit: usize,
    /// Print one JSON object per line (64-bit integers as strings).
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub(crate) async fn run(args: BlockedArgs) -> Result<u8, Error> {
    let client = args.cluster.connect().await?;
    let cells: Vec<CellId> = (0..client.cells().await?).map(CellId).collect();
    let path = args.path.as_deref().unwrap_or_default().trim_end_matches('/');
    let path = if path == "/ls" { "" } else { path };
    let replies = query_cells(&cells, |cell| read(client.clone(), cell, path.to_owned(), args.limit)).await;
    let mut waits = Vec::new();
    let mut errors = Vec::new();
    for (cell, reply) in cells.iter().zip(&replies) {
        match reply {
            Ok(pages) => waits.extend(pages.iter().flat_map(rows).map(|row| (*cell, row))),
            // These do not depend on the cell.
            Err(error @ (Error::Invalid { .. } | Error::Rejected { .. })) => return Err(error.clone()),
            Err(error) => errors.push((*cell, error)),
        }
    }
    waits.sort_by_key(|(_, row)| row.since_ms);
    let is_truncated = waits.len() > args.limit;
    waits.truncate(args.limit);
    if args.json {
        waits.iter().for_each(|(cell, row)| print(&blocked_json(*cell, row).to_string()));
    } else if !waits.is_empty() {
        let heading = ["WAITED", "WAITER", "LOCK", "QUEUE", "HOLDER", "TOKEN", "HELD"].map(str::to_owned);
        let rows = waits.iter().map(|(cell, row)| columns(*cell, row));
        print(&table::align([heading].into_iter().chain(rows), &[]).join("\n"));
    } else if errors.is_empty() && !is_truncated {
        print("no clients are waiting");
    }
    if is_truncated {
        print_stderr("shorter waits are not shown; raise --limit to see them");
    }
    let causes = errors.iter().map(|(cell, error)| (*cell, error_cause(error)));
    group_by_message(causes).iter().for_each(|line| print_stderr(&format!("cannot read {line}")));
    Ok(errors.first().map_or(0, |(_, error)| exit_code(error)))
}

/// Reads pages until they have more than `limit` waits.
async fn read(client: Client, cell: CellId, path: String, limit: usize) -> Result<Vec<Diagnosis>, Error> {
    let mut pages = client.diagnose(cell, Topic::Blocked { path });
    let mut found = Vec::new();
    let mut count = 0;
    while count <= limit
        && let Some(page) = pages.next_diagnosis().await?
    {
        count += rows(&page).len();
        found.push(page);
    }
    Ok(found)
}

fn rows(page: &Diagnosis) -> Vec<BlockedRow<'_>> {
    if let Findings::Blocked(rows) = page.findings() { rows.iter().collect() } else { Vec::new() }
}

fn columns(cell: CellId, row: &BlockedRow<'_>) -> [String; 7] {
    let age = |ms| ago(ms).unwrap_or_else(|| "-".to_owned());
    let client = |name, principal, id, is_lease| {
        format!(
            "{} ({} {})",
            format_client(name, principal),
            if is_lease { "lease" } else { "session" },
            SessionName { cell, id }
        )
    };
    let lock = &row.lock;
    let oldest = client(lock.client_id, lock.principal, lock.session, lock.is_lease);
    let holder = match lock.holders {
        0 if lock.delays > 0 => "none (lock-delay or min-hold)".to_owned(),
        0 => "none (grants are paused)".to_owned(),
        1 => oldest,
        count => format!("{oldest} and {} more", count - 1),
    };
    let waiter = client(row.client_id, row.principal, row.session, row.acquire_id == RequestId::LEASE);
    let token = if lock.holders == 0 { "-".to_owned() } else { lock.token.to_string() };
    [
        age(row.since_ms),
        waiter,
        escape(lock.name),
        lock.waiters.to_string(),
        holder,
        token,
        age(lock.since_ms),
    ]
}
