//! `lockstep namespace`: lists namespaces, and moves them between cells.
//!
//! The cluster drives a move. This command only starts it and reports its progress.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use lockstep_client::admin::{AbortReason, Listing, NamespaceRow, PageRows, RouteState};
use lockstep_client::internal::format_left;
use lockstep_client::{Client, Error};
use lockstep_inspect::cluster::{Cluster, query_cells, select_cells};
use lockstep_inspect::status::diagnose_cell;
use lockstep_inspect::table::{align, indented};
use lockstep_inspect::text::pluralize;
use lockstep_wire::limit::DRAIN_MS_MAX;
use lockstep_wire::{CellId, Status, cell_of, validate_namespace};
use serde_json::{Value, json};

use super::members::view::leader_membership;
use crate::connection::ClusterArgs;
use crate::exit::{self, exit_code};
use crate::output::{escape, format_claimant, format_label, print, print_stderr};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of holds and delays that are listed.
const BLOCKERS_MAX: usize = 50;

type Row = NamespaceRow<String>;

/// List namespaces, or move one to another cell.
#[derive(Args, Debug)]
pub struct NamespaceArgs {
    #[command(subcommand)]
    action: Action,
    /// Print JSON (64-bit integers as strings).
    #[arg(long, global = true)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the cell and load of each namespace that is in use or was moved.
    List,
    /// Move a namespace to another cell.
    ///
    /// The namespace grants no locks until its holders, which are asked to release, are done. Clients then
    /// follow it by themselves. No hold is ever ended: if any remains at the timeout, the move is aborted.
    ///
    /// The move continues if this command is interrupted. Run it again to see the progress.
    Move(MoveArgs),
    /// Abort a move that is still waiting for holders.
    Abort {
        /// The namespace, such as shop.
        #[arg(value_parser = parse_namespace)]
        namespace: String,
    },
}

#[derive(Args, Debug)]
struct MoveArgs {
    /// The namespace, such as shop.
    #[arg(value_parser = parse_namespace)]
    namespace: String,
    /// The destination.
    #[arg(long, value_name = "ID")]
    to_cell: u16,
    /// How long to wait for holders, up to 1h.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_drain_timeout)]
    drain_timeout: Duration,
    /// Check the move and list the holders that it would ask to release, but change nothing.
    #[arg(long)]
    dry_run: bool,
}

fn parse_drain_timeout(text: &str) -> Result<Duration, String> {
    let timeout = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    let is_valid = (1..=DRAIN_MS_MAX.into()).contains(&timeout.as_millis());
    is_valid.then_some(timeout).ok_or_else(|| "must be between 1ms and 1h".to_owned())
}

pub(super) fn parse_namespace(text: &str) -> Result<String, &'static str> {
    let namespace = text.strip_prefix("/ls/").map_or(text, |rest| rest.trim_end_matches('/'));
    validate_namespace(namespace).map(|()| namespace.to_owned())
}

pub(crate) async fn run(mut args: NamespaceArgs) -> Result<u8, Error> {
    let cells = args.cluster.discover_unique(None).await?;
    let command = Command { client: args.cluster.connect().await?, cluster: &args.cluster, json: args.json };
    match &args.action {
        Action::List => command.list(&cells).await,
        Action::Move(args) => command.move_namespace(args).await,
        Action::Abort { namespace } => {
            let (source, _) = command.find_source(namespace).await?;
            command.client.abort_move(namespace, source).await?;
            let text = format!("aborted the move; namespace {namespace} stays in cell {source}");
            command.report(&text, &json!({ "namespace": namespace, "cell": source.0, "outcome": "aborted" }));
            Ok(0)
        }
    }
}

struct Command<'a> {
    client: Client,
    cluster: &'a Cluster,
    json: bool,
}

impl Command<'_> {
    fn report(&self, text: &str, json: &Value) {
        print(&if self.json { json.to_string() } else { text.to_owned() });
    }

    async fn list(&self, cells: &[CellId]) -> Result<u8, Error> {
        let read = |cell| {
            let client = self.client.clone();
            async move { (cell, client.namespaces(cell).await) }
        };
        let mut newest = BTreeMap::<String, Row>::new();
        let mut code = 0;
        for (cell, result) in query_cells(cells, read).await {
            let rows = match result {
                Ok(rows) => rows,
                Err(error) if exit_code(&error) == exit::DENIED => return Err(error),
                Err(error) => {
                    code = exit_code(&error);
                    print_stderr(&diagnose_cell(self.cluster, cell, error).await.to_string());
                    continue;
                }
            };
            let rank = |row: &Row| (row.route, row.state.is_owner(), row.state.is_moving());
            for row in rows {
                if newest.get(&row.namespace).is_none_or(|known| rank(known) < rank(&row)) {
                    newest.insert(row.namespace.clone(), row);
                }
            }
        }
        if self.json {
            newest.values().for_each(|row| print(&row_json(row, self.cluster.cells).to_string()));
        } else if newest.is_empty() && code == 0 {
            print("no namespace is in use or was moved");
        } else if !newest.is_empty() {
            let heading =
                ["NAMESPACE", "CELL", "MOVES", "HOLDS", "WAITERS", "GRANTS/S", "STATE"].map(String::from);
            let lines = newest.values().map(|row| {
                let Row { route, holds, waits, grants_per_second: rate, .. } = row;
                let moves = route.generation.moves();
                let [cell, moves, holds, waits, rate] =
                    [route.cell.0.into(), moves, (*holds).into(), (*waits).into(), (*rate).into()]
                        .map(|n| n.to_string());
                [escape(&row.namespace), cell, moves, holds, waits, rate, describe(row)]
            });
            print(&align(std::iter::once(heading).chain(lines), &[]).join("\n"));
        }
        Ok(code)
    }

    /// Follows a namespace's routes to its owner, or to the cell that is handing it off.
    async fn find_source(&self, namespace: &str) -> Result<(CellId, Row), Error> {
        let mut cell = cell_of(namespace, self.cluster.cells);
        loop {
            let row = match self.client.namespace(cell, namespace).await {
                Ok(row) => row,
                Err(error) => return Err(diagnose_cell(self.cluster, cell, error).await),
            };
            // A confirmed route leads to a cell that knows a route at least as new.
            if row.state != RouteState::Foreign {
                return Ok((cell, row));
            }
            cell = row.route.cell;
        }
    }

    async fn move_namespace(&self, args: &MoveArgs) -> Result<u8, Error> {
        let namespace = &*args.namespace;
        let target = select_cells(self.cluster.cells, Some(args.to_cell))?[0];
        let started = Instant::now();
        let result = |outcome: &str, source: CellId, blockers: &Blockers| {
            json!({
                "namespace": namespace,
                "from_cell": source.0,
                "to_cell": target.0,
                "outcome": outcome,
                "holds_total": blockers.total,
                "holds": blockers.json(),
            })
        };
        let (source, before) = loop {
            let (source, row) = self.find_source(namespace).await?;
            match row.state {
                RouteState::HandedOff { .. } if row.route.cell == target => break (source, row),
                RouteState::HandedOff { .. } => {
                    let detail = format!("it is still being handed to cell {}; retry later", row.route.cell);
                    return Ok(refuse(namespace, &detail));
                }
                _ if source == target && !row.state.is_moving() => {
                    let text = format!("namespace {namespace} is already in cell {target}");
                    self.report(&text, &result("unchanged", source, &Blockers::default()));
                    return Ok(0);
                }
                RouteState::Draining { target: other, .. } if other != target => {
                    let detail =
                        format!("it is being moved to cell {other}; wait, or run `lockstep namespace abort`");
                    return Ok(refuse(namespace, &detail));
                }
                _ => {}
            }
            if let Some(detail) = self.check_target(namespace, source, target).await? {
                return Ok(refuse(namespace, &detail));
            }
            match self.client.start_move(namespace, source, target, args.drain_timeout, args.dry_run).await {
                Ok(()) => break (source, row),
                // This or another move has just handed it off.
                Err(Error::Moved { .. }) => {}
                Err(Error::Rejected { status: Status::Conflict, detail, .. }) => {
                    let blockers = self.blockers(source, namespace).await?;
                    if self.json {
                        print(&result("refused", source, &blockers).to_string());
                    }
                    return Ok(refuse(namespace, format!("{detail}\n{}", blockers.table()).trim_end()));
                }
                Err(error) => return Err(diagnose_cell(self.cluster, source, error).await),
            }
        };
        if before.route.generation.moves() == 0 && before.holds + before.waits + before.grants_per_second == 0
        {
            print_stderr(&format!("namespace {namespace} is not in use at the moment; check its name"));
        }
        if args.dry_run {
            let blockers = self.blockers(source, namespace).await?;
            let text = format!(
                "would move namespace {namespace} from cell {source} to cell {target}, \
                 after waiting for {}\n{}",
                pluralize(blockers.total, "hold"),
                blockers.table()
            );
            self.report(&text, &result("dry-run", source, &blockers));
            return Ok(0);
        }
        print_stderr(&format!("moving namespace {namespace} from cell {source} to cell {target}"));
        let row = self.wait(source, namespace).await?;
        if let RouteState::Aborted(reason) = row.state
            && row.route == before.route
        {
            let mut blockers = Blockers::default();
            if reason == AbortReason::HoldsRemain {
                blockers = self.blockers(source, namespace).await?;
            }
            print_stderr(
                format!(
                    "the move was aborted, because {reason}. Namespace {namespace} stays in cell {source} \
                     and grants locks again\n{}",
                    blockers.table()
                )
                .trim_end(),
            );
            if self.json {
                print(&result("aborted", source, &blockers).to_string());
            }
            return Ok(exit::FAILED);
        }
        if row.route.cell != target {
            print_stderr(&format!("another move took namespace {namespace} to cell {}", row.route.cell));
            return Ok(exit::FAILED);
        }
        let seconds = started.elapsed().as_secs_f64();
        let text =
            format!("moved namespace {namespace} from cell {source} to cell {target} in {seconds:.2} s");
        self.report(&text, &result("moved", source, &Blockers::default()));
        Ok(0)
    }

    /// Returns why the namespace should not be paused for a move to `target`, if there is a reason.
    async fn check_target(
        &self,
        namespace: &str,
        source: CellId,
        target: CellId,
    ) -> Result<Option<String>, Error> {
        let mut policies = Vec::new();
        for cell in [source, target] {
            // Unlike a status request, this read needs a quorum.
            if let Err(error) = self.client.list(cell, Listing::Sessions).next().await {
                return Err(diagnose_cell(self.cluster, cell, error).await);
            }
            let status = self.client.status(cell).await?;
            let left_ms = status.grace_exceptions.get(namespace).copied().unwrap_or(status.grace_left_ms);
            // Only the owner reports the namespace's own period. The target checks it during the move.
            if cell == source && left_ms > 0 {
                return Ok(Some(format!(
                    "it is in its post-restore grace period ({})",
                    format_left(left_ms)
                )));
            }
            policies.push(status.policy);
        }
        let [from, to] = [source, target].map(|cell| leader_membership(self.cluster, cell));
        if from.await?.level != to.await?.level {
            return Ok(Some(AbortReason::LevelMismatch.to_string()));
        }
        Ok((policies[0] != policies[1]).then(|| AbortReason::PolicyMismatch.to_string()))
    }

    /// Reports progress until `source` has no move of the namespace in progress.
    async fn wait(&self, source: CellId, namespace: &str) -> Result<Row, Error> {
        let mut reported = Instant::now();
        loop {
            let row = match self.client.namespace(source, namespace).await {
                Ok(row) if !row.state.is_moving() => return Ok(row),
                Ok(row) => row,
                Err(error) => {
                    print_stderr("the cluster will finish or abort the move; see `lockstep namespace list`");
                    return Err(diagnose_cell(self.cluster, source, error).await);
                }
            };
            if reported.elapsed() >= PROGRESS_INTERVAL {
                reported = Instant::now();
                let holds = pluralize(row.holds, "hold");
                let waits = pluralize(row.waits, "waiter");
                print_stderr(&format!("{}; {holds}, {waits}", describe(&row)));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Lists the oldest holds and delays among the first locks of a namespace. After an abort, these are the
    /// ones that did not drain.
    async fn blockers(&self, cell: CellId, namespace: &str) -> Result<Blockers, Error> {
        let mut pages = self.client.list(cell, Listing::Locks { path: format!("/ls/{namespace}") });
        let mut total = 0;
        let mut oldest = Vec::new();
        while let Some(page) = pages.next().await? {
            let PageRows::Locks(locks) = page.rows else { continue };
            total += locks.iter().map(|lock| u64::from(lock.holders + lock.delays)).sum::<u64>();
            oldest.extend(locks.into_iter().filter(|lock| lock.holders + lock.delays > 0));
            oldest.sort_by_key(|lock| lock.token);
            oldest.truncate(BLOCKERS_MAX);
        }
        let mut rows = Vec::new();
        for name in oldest.into_iter().map(|lock| lock.name) {
            let lock = self.client.get(&name).await?;
            for holder in lock.holders {
                let claimant = format_claimant(holder.session, holder.acquire_id);
                rows.push([name.clone(), claimant, holder.client_id, holder.token.to_string()]);
            }
            for delay in lock.delays {
                rows.push([name.clone(), "delay".to_owned(), String::new(), delay.token.to_string()]);
            }
        }
        rows.truncate(BLOCKERS_MAX);
        Ok(Blockers { total, rows })
    }
}

/// The holds and delays that a move waits for.
#[derive(Default)]
struct Blockers {
    total: u64,
    /// Lock, holder, client id and token.
    rows: Vec<[String; 4]>,
}

impl Blockers {
    fn table(&self) -> String {
        let columns = |[name, holder, client, token]: &[String; 4]| {
            [escape(name), holder.clone(), format_label(client), format!("token {token}")]
        };
        let mut text =
            if self.rows.is_empty() { String::new() } else { indented(self.rows.iter().map(columns)) };
        if let more @ 1.. = self.total.saturating_sub(self.rows.len() as u64) {
            text += &format!("  and {more} more; see `lockstep list`");
        }
        text
    }

    fn json(&self) -> Vec<Value> {
        let row = |[name, holder, client, token]: &[String; 4]| {
            json!({
                "name": name,
                "holder": holder,
                "client_id": client,
                "token": token,
            })
        };
        self.rows.iter().map(row).collect()
    }
}

fn refuse(namespace: &str, reason: &str) -> u8 {
    print_stderr(&format!("cannot move namespace {namespace}: {reason}"));
    exit::FAILED
}

fn describe(row: &Row) -> String {
    match row.state {
        RouteState::Owned | RouteState::Foreign => "serving".to_owned(),
        RouteState::Aborted(reason) => format!("serving (last move aborted: {reason})"),
        RouteState::Draining { target, .. } => {
            format!("draining for a move to cell {target}, {} s left", row.left_ms.div_ceil(1_000))
        }
        RouteState::HandedOff { .. } => format!("waiting for cell {} to adopt it", row.route.cell),
    }
}

fn row_json(row: &Row, cells: u16) -> Value {
    let (state, target) = match row.state {
        RouteState::Owned | RouteState::Foreign | RouteState::Aborted(_) => ("serving", None),
        RouteState::Draining { target, .. } => ("draining", Some(target.0)),
        RouteState::HandedOff { .. } => ("handed-off", Some(row.route.cell.0)),
    };
    json!({
        "namespace": row.namespace,
        "cell": row.route.cell.0,
        "initial_cell": cell_of(&row.namespace, cells).0,
        "moves": row.route.generation.moves().to_string(),
        "state": state,
        "to_cell": target,
        "last_abort": if let RouteState::Aborted(reason) = row.state {
            Some(reason.to_string())
        } else {
            None
        },
        "holds": row.holds,
        "waiters": row.waits,
        "grants_per_second": row.grants_per_second,
    })
}
