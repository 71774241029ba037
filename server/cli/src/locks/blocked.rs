//! `lockstep blocked`: who waits for whom.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use futures_util::{StreamExt, stream};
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

/// Maximum number of locks that are read at once.
const CONCURRENT_READS_MAX: usize = 32;

/// Show who waits for whom, longest wait first.
///
/// A lock is marked if a holder has been asked to release it, and has not done so yet.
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
    let held = waits.iter().filter(|(_, row)| row.lock.holders > 0).map(|(cell, row)| (*cell, row.lock.name));
    let (requests, failure) = read_release_requests(&client, held.collect()).await;
    errors.extend(failure.as_ref().map(|(cell, error)| (*cell, error)));
    let is_requested = |row: &BlockedRow<'_>| match row.lock.holders {
        0 => Some(false),
        _ => requests.get(row.lock.name).copied(),
    };
    if args.json {
        for (cell, row) in &waits {
            let mut json = blocked_json(*cell, row);
            json["release_requested"] = is_requested(row).into();
            print(&json.to_string());
        }
    } else if !waits.is_empty() {
        let heading = ["WAITED", "WAITER", "LOCK", "QUEUE", "HOLDER", "TOKEN", "HELD"].map(str::to_owned);
        let rows = waits.iter().map(|(cell, row)| columns(*cell, row, is_requested(row) == Some(true)));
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

/// Returns for each lock whether a holder has been asked to release it, which the list of waits does not say.
/// Stops at the first failure, so that an outage costs only one timeout.
async fn read_release_requests<'a>(
    client: &Client,
    locks: BTreeSet<(CellId, &'a str)>,
) -> (BTreeMap<&'a str, bool>, Option<(CellId, Error)>) {
    let reads = locks.into_iter().map(|(cell, name)| async move { (cell, name, client.get(name).await) });
    let mut replies = stream::iter(reads).buffer_unordered(CONCURRENT_READS_MAX);
    let mut requests = BTreeMap::new();
    while let Some((cell, name, reply)) = replies.next().await {
        match reply {
            Ok(lock) => requests.insert(name, lock.holders.iter().any(|holder| holder.is_release_requested)),
            Err(error) => return (requests, Some((cell, error))),
        };
    }
    (requests, None)
}

fn rows(page: &Diagnosis) -> Vec<BlockedRow<'_>> {
    if let Findings::Blocked(rows) = page.findings() { rows.iter().collect() } else { Vec::new() }
}

fn columns(cell: CellId, row: &BlockedRow<'_>, is_release_requested: bool) -> [String; 7] {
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
    let holder = if is_release_requested { holder + ", release requested" } else { holder };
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
