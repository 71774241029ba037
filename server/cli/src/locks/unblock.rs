//! `lockstep clear-delay` and `lockstep end-grace`: end a safety period early.

use clap::Args;
use lockstep_client::{Error, SessionName};
use lockstep_inspect::cluster::query_cells;
use lockstep_inspect::status::{diagnose, diagnose_cell};
use lockstep_inspect::text::{format_cells, pluralize};
use lockstep_wire::policy::ANY_NAMESPACE;
use lockstep_wire::validate_namespace;
use serde_json::json;

use super::prefix::{self, Kind, PrefixArgs};
use crate::connection::ClusterArgs;
use crate::exit::{self, exit_code};
use crate::output::{print, print_stderr};

/// End a lock-delay or min-hold early.
///
/// The next waiter is granted the lock immediately, so make sure that the previous holder has stopped, and
/// that its job may run again. Exits with 1 if no delay matches, and with 2 if --prefix is not confirmed.
#[derive(Args, Debug)]
pub struct ClearDelayArgs {
    /// Lock name (/ls/<namespace>/...)
    #[arg(required_unless_present = "prefix")]
    name: Option<String>,
    /// Token of the delay, as shown by `lockstep get`.
    #[arg(required_unless_present = "prefix")]
    token: Option<u64>,
    /// Clear only the delay of this session or lease; shared and semaphore holds can have the same token.
    #[arg(long, value_name = "SESSION")]
    session: Option<SessionName>,
    #[command(flatten)]
    many: PrefixArgs,
    /// Print JSON (64-bit integers as strings).
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub(crate) async fn clear_delay(args: ClearDelayArgs) -> Result<u8, Error> {
    let client = args.cluster.connect().await?;
    let (Some(name), Some(token)) = (&args.name, args.token) else {
        return prefix::run(&client, &args.many, Kind::Delay, args.json).await;
    };
    let lock = match client.get(name).await {
        Ok(lock) => lock,
        Err(error) => return Err(diagnose(&args.cluster, name, error).await),
    };
    let mut cleared = 0;
    for delay in &lock.delays {
        if delay.token.0 == token && args.session.is_none_or(|session| session == delay.session) {
            cleared += u32::from(client.clear_delay(name, delay).await?);
        }
    }
    if lock.delays.len() < lock.delays_total as usize {
        print_stderr(&format!(
            "only the oldest {} of {} delays were checked",
            lock.delays.len(),
            lock.delays_total
        ));
    }
    print(&match (args.json, cleared) {
        (true, _) => json!({ "name": name, "token": token.to_string(), "cleared": cleared }).to_string(),
        (false, 0) => format!("{name} has no matching delay with token {token}; nothing changed"),
        (false, _) => format!("cleared {} of {name}", pluralize(cleared, "delay")),
    });
    Ok(if cleared == 0 { exit::STALE } else { 0 })
}

/// End the post-restore grace period early.
///
/// Holders from before the restore may still consider their locks valid. Use this only if they have all
/// stopped, or if every protected resource checks fences. The restore also discarded every min-hold, so a job
/// that has already run can run again.
#[derive(Args, Debug)]
pub struct EndGraceArgs {
    /// End it only for this namespace (default: all namespaces).
    #[arg(long, value_name = "NAMESPACE", conflicts_with = "cell", value_parser = parse_namespace)]
    namespace: Option<String>,
    /// End it only in this cell (default: all cells).
    #[arg(long, value_name = "ID")]
    cell: Option<u16>,
    /// End the grace period. Without this flag, only describe the risk.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

fn parse_namespace(text: &str) -> Result<String, &'static str> {
    if text == ANY_NAMESPACE {
        return Err("there are no patterns; name one namespace");
    }
    validate_namespace(text).map(|()| text.to_owned())
}

pub(crate) async fn end_grace(mut args: EndGraceArgs) -> Result<u8, Error> {
    let scope = args.namespace.as_ref().map_or("all namespaces".to_owned(), |it| format!("namespace {it}"));
    if !args.force {
        let mut detail = "holders from before the restore may still be running, such as those of the leases \
            that `restore` listed. The restore also discarded every min-hold, so a job can run twice. If such \
            jobs may run again, and either all holders have stopped or every resource checks fences, add --force"
            .to_owned();
        if args.namespace.is_none() {
            detail += ". To end it for one team only, also pass --namespace";
        }
        return Err(Error::Invalid { operation: format!("ending the grace period of {scope}"), detail });
    }
    let cells = args.cluster.discover_unique(args.cell).await?;
    let client = args.cluster.connect().await?;
    // The other cells may still need the request, after a partial failure.
    if let Some(namespace) = &args.namespace
        && client.get(&format!("/ls/{namespace}/x")).await.is_ok_and(|lock| lock.grace_left_ms == 0)
    {
        print_stderr(&format!(
            "warning: {scope} was not in a grace period; check its name with `lockstep status`"
        ));
    }
    let end = |cell| {
        let client = client.clone();
        let namespace = args.namespace.clone();
        async move { (cell, client.end_grace_period(cell, namespace.as_deref()).await) }
    };
    let mut ended = Vec::new();
    let mut code = 0;
    for (cell, result) in query_cells(&cells, end).await {
        match result {
            Ok(()) => ended.push(cell),
            Err(error) => {
                code = exit_code(&error);
                print_stderr(&diagnose_cell(&args.cluster, cell, error).await.to_string());
            }
        }
    }
    if !ended.is_empty() {
        print(&format!("{}: the grace period is over for {scope}", format_cells(&ended)));
    }
    Ok(code)
}
