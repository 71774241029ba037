//! `lockstep snapshot list`: shows the complete backups in a bucket or directory.

use std::path::PathBuf;

use clap::Args;
use lockstep_cli::{block_on, print};
use lockstep_inspect::table::align;
use lockstep_inspect::timestamp::rfc3339;
use serde_json::json;

use super::header_json;
use crate::backup::listing::{Backup, find};
use crate::backup::open_store;
use crate::backup::url::ObjectUrl;
use crate::command::failure::Failure;

/// List the backups in a bucket or directory, oldest state first.
///
/// Shows the objects that start and end like a complete backup; `lockstep snapshot verify` checks the rest.
/// The AWS_* environment variables select the endpoint, region and credentials.
#[derive(Args, Debug)]
pub(super) struct ListArgs {
    /// A directory, s3://BUCKET or s3://BUCKET/PREFIX.
    // Parsed later, because clap quotes an invalid value.
    #[arg(value_name = "DIR|URL")]
    location: PathBuf,
    /// Print JSON (64-bit integers as strings).
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &ListArgs) -> u8 {
    block_on(async { Ok(list(args).await.map_or_else(Failure::report, |()| 0)) })
}

async fn list(args: &ListArgs) -> Result<(), Failure> {
    let url = ObjectUrl::from_path(&args.location).transpose();
    let prefix = url.unwrap_or_else(|| ObjectUrl::local(&args.location)).map_err(Failure::usage)?;
    let backups = find(&*open_store(&prefix)?, &prefix).await?;
    print(&if args.json { as_json(&backups) } else { describe(&backups) });
    Ok(())
}

fn describe(backups: &[Backup]) -> String {
    if backups.is_empty() {
        return "no backups".to_owned();
    }
    let rows = backups.iter().map(|Backup { url, time_ms, bytes, header, contents, is_verified }| {
        let note = if *is_verified == Some(false) { "  (unverified)" } else { "" };
        let cells = match contents.cells().count() {
            saved if saved < header.cells() => format!("{saved} of {}", header.cells()),
            saved => saved.to_string(),
        };
        [
            rfc3339(*time_ms),
            bytes.to_string(),
            header.cluster.to_string(),
            cells,
            header.epoch().to_string(),
            format!("{url}{note}"),
        ]
    });
    let heading = ["TIME", "BYTES", "CLUSTER", "CELLS", "EPOCH", "URL"].map(str::to_owned);
    align(std::iter::once(heading).chain(rows), &[]).join("\n")
}

fn as_json(backups: &[Backup]) -> String {
    let rows = backups.iter().map(|backup| {
        let mut row = header_json(&backup.header);
        row["url"] = json!(backup.url.to_string());
        row["time"] = json!(rfc3339(backup.time_ms));
        row["bytes"] = json!(backup.bytes.to_string());
        row["saved_cells"] = backup.contents.cells().iter().map(|cell| cell.0).collect();
        row["verified"] = json!(backup.is_verified);
        row
    });
    json!({ "backups": rows.collect::<Vec<_>>() }).to_string()
}
