//! `lockstep top`: the dashboard's first screen, as text.

use clap::Args;
use lockstep_client::admin::StatusInfo;
use lockstep_client::{CellId, Error};
use lockstep_inspect::activity::{Activity, CellActivity};
use lockstep_inspect::cluster::query_cells;
use lockstep_inspect::health::{self, Health, HealthState};
use lockstep_inspect::status::error_cause;
use lockstep_inspect::text::group_by_message;

use super::namespace::parse_namespace;
use crate::connection::ClusterArgs;
use crate::exit::{self, exit_code};
use crate::output::{print, print_stderr};

/// Show what needs attention, and the busiest namespaces.
///
/// Prints the cluster's health, and then names the namespaces that cause most writes, spin on a try-lock, are
/// refused, lose holders by expiry, or have a stuck or silent partition worker. Rates cover the last 5 to
/// 10 s.
///
/// Exit codes: 0 no warning; 1 a warning, or the cluster is not healthy; 69 a cell did not reply.
#[derive(Args, Debug)]
pub struct TopArgs {
    /// Show only this namespace, such as shop (default: all readable ones).
    #[arg(value_parser = parse_namespace)]
    namespace: Option<String>,
    /// Maximum number of rows in the table.
    #[arg(long, short = 'n', default_value = "20", value_name = "COUNT")]
    limit: usize,
    /// Print JSON, with all namespaces and partition workers.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub(crate) async fn run(args: TopArgs) -> Result<u8, Error> {
    let (health, results) = tokio::join!(health::check(&args.cluster, None), read(&args));
    let answered = results.iter().flatten().filter_map(|(_, result)| result.as_ref().ok());
    let leaders: Vec<_> = answered.clone().filter_map(|reply| reply.leader.clone()).collect();
    let health = match health {
        Err(Error::Unavailable { .. }) if answered.count() > 0 => Health::timed_out(),
        health => health?.with_leaders(&leaders),
    };
    if !args.json {
        // This explains any error below.
        print(&health.describe());
    }
    let mut replies = Vec::new();
    let mut errors = Vec::new();
    for (cell, result) in results? {
        match result {
            Ok(reply) => replies.push(reply.activity),
            // These do not depend on the cell.
            Err(error @ (Error::Invalid { .. } | Error::Rejected { .. })) => return Err(error),
            Err(error) => errors.push((cell, error)),
        }
    }
    let activity = Activity::of(&replies);
    if args.json {
        let mut json = activity.as_json();
        json["health"] = health.as_json();
        print(&json.to_string());
    } else if errors.is_empty() || !activity.is_empty() {
        // Otherwise it would claim that no namespace is in use, although one may be in an unread cell.
        print(&activity.describe(args.limit));
    }
    let causes = errors.iter().map(|(cell, error)| (*cell, error_cause(error)));
    group_by_message(causes).iter().for_each(|line| print_stderr(&format!("cannot read {line}")));
    Ok(match errors.first() {
        Some((_, error)) => exit_code(error),
        None if activity.has_warnings() || health.state() != HealthState::Healthy => exit::NEEDS_ATTENTION,
        None => 0,
    })
}

/// What a cell's leader has answered.
struct CellReply {
    activity: CellActivity,
    /// Only refines the health check, so the activity is shown without it too.
    leader: Option<(CellId, StatusInfo)>,
}

async fn read(args: &TopArgs) -> Result<Vec<(CellId, Result<CellReply, Error>)>, Error> {
    let client = args.cluster.connect().await?;
    let cells: Vec<CellId> = (0..client.cells().await?).map(CellId).collect();
    let path = args.namespace.as_ref().map(|name| format!("/ls/{name}")).unwrap_or_default();
    let read_cell = |cell| {
        let client = client.clone();
        let path = path.clone();
        async move {
            let activity = CellActivity::read(&client, cell, &path, usize::MAX);
            let (activity, status) = tokio::join!(activity, client.status(cell));
            let leader = status.ok().map(|status| (cell, status));
            (cell, activity.map(|activity| CellReply { activity, leader }))
        }
    };
    Ok(query_cells(&cells, read_cell).await)
}
