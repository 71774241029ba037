//! `lockstep history`: a lock's recent holders.

use std::time::Duration;

use clap::Args;
use lockstep_client::admin::LockHistory;
use lockstep_client::{Error, LockInfo};
use lockstep_inspect::history::{as_json, held_ms, read};
use lockstep_inspect::status::diagnose;
use lockstep_inspect::table;
use lockstep_inspect::timestamp::{ago, format_duration, rfc3339};

use crate::connection::ClusterArgs;
use crate::output::{escape, format_claimant, format_label, print};

/// Show the recent holders of a lock, newest first.
///
/// The history is the leader's in-memory buffer of recent changes, which all locks of a cell share. The last
/// line says how far back it reaches.
#[derive(Args, Debug)]
pub struct HistoryArgs {
    /// Lock name (/ls/<namespace>/...)
    name: String,
    /// Maximum number of ended holds to show.
    #[arg(long, short = 'n', default_value = "20", value_name = "COUNT")]
    limit: usize,
    /// Print the output of `lockstep get --json`, with a `history` field.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub(crate) async fn run(args: HistoryArgs) -> Result<u8, Error> {
    let request = async { read(&args.cluster.connect().await?, &args.name, args.limit).await };
    let (lock, history) = match request.await {
        Ok(found) => found,
        Err(error) => return Err(diagnose(&args.cluster, &args.name, error).await),
    };
    print(&if args.json {
        as_json(&args.name, &lock, &history).to_string()
    } else {
        describe(&escape(&args.name), &lock, &history)
    });
    Ok(0)
}

fn describe(name: &str, lock: &LockInfo, history: &LockHistory) -> String {
    let mut rows = vec![["GRANTED", "HELD", "END", "TOKEN", "HOLDER", "ID"].map(str::to_owned)];
    rows.extend(lock.holders.iter().rev().map(|holder| {
        [
            rfc3339(holder.since_ms),
            ago(holder.since_ms).unwrap_or_else(|| "-".to_owned()),
            "still held".to_owned(),
            holder.token.to_string(),
            format_label(&holder.client_id),
            format_claimant(holder.session, holder.acquire_id),
        ]
    }));
    rows.extend(history.holds.iter().map(|hold| {
        let held = match held_ms(hold) {
            None => "-".to_owned(),
            Some(0..1_000) => "<1s".to_owned(),
            Some(ms) => format_duration(Duration::from_millis(ms)),
        };
        [
            rfc3339(hold.since_ms),
            held,
            hold.reason.name().to_owned(),
            hold.token.to_string(),
            if hold.client_id.is_empty() { "-".to_owned() } else { format_label(&hold.client_id) },
            format_claimant(hold.session, hold.acquire_id),
        ]
    }));
    let mut lines = match rows.len() {
        1 if !history.is_truncated => vec![format!("{name} has no recent holders")],
        _ => table::align(rows, &[]),
    };
    if let more @ 1.. = (lock.holders_total as usize).saturating_sub(lock.holders.len()) {
        lines.push(format!("{more} current holders are not shown; see `lockstep get --all`"));
    }
    if history.is_truncated {
        lines.push("older holds are not shown; raise --limit to see them".to_owned());
    }
    lines.push(match ago(history.start_ms) {
        Some(ago) => format!("the history reaches back to {} ({ago} ago)", rfc3339(history.start_ms)),
        None => format!("the history reaches back to {}", rfc3339(history.start_ms)),
    });
    lines.join("\n")
}
