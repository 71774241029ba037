//! `lockstep health`: a cluster health check for monitoring systems.

use clap::Args;
use lockstep_client::Error;
use lockstep_inspect::health::{self, Health};
use tokio::time::{Instant, timeout_at};

use crate::connection::ClusterArgs;
use crate::exit;
use crate::output::{print, print_stderr};

/// Check cluster health.
///
/// Prints a one-line summary, then one line per finding. Always finishes within --timeout. A longer one
/// gives the nodes of a busy host more time to answer.
///
/// Exit codes: 0 healthy; 1 degraded (all cells still grant locks); 2 unavailable (a cell cannot grant locks,
/// or no member responded); 3 unknown (invalid arguments, no such cell, a node refuses the caller, a reply
/// cannot be decoded, or the check timed out).
#[derive(Args, Debug)]
pub struct HealthArgs {
    /// Check only this cell (default: all cells).
    #[arg(long, value_name = "ID")]
    cell: Option<u16>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub(crate) async fn run(mut args: HealthArgs) -> Result<u8, Error> {
    // A monitoring system reads only the report.
    args.cluster.on_silence = None;
    // The rest of the timeout is for process startup and exit.
    let end = Instant::now() + args.cluster.timeout * 9 / 10;
    let mut health = match health::check(&args.cluster, args.cell).await {
        Ok(health) => health,
        Err(error @ (Error::Invalid { .. } | Error::Rejected { .. })) => {
            print_stderr(&error.to_string());
            return Ok(exit::HEALTH_UNKNOWN);
        }
        Err(error) => Health::unreachable(&args.cluster.endpoints, &error),
    };
    _ = timeout_at(end, health.name_largest_users(&args.cluster)).await;
    print(&if args.json { health.as_json().to_string() } else { health.describe() });
    Ok(health.state().exit_code())
}
