//! `lockstep snapshot list`: finds the complete backups in a bucket.

use std::collections::BTreeSet;

use clap::Args;
use futures_util::{StreamExt, TryStreamExt, stream};
use lockstep_cli::backup::{HEADER_BYTES, ObjectUrl, RECORD_BYTES, identify};
use lockstep_cli::{align, block_on, print, print_stderr, rfc3339};
use lockstep_wire::ClusterId;
use object_store::ObjectMeta;
use serde_json::json;

use super::series::{Entry, VERIFIED};
use super::store::{Store, StoreError, failed};

const CONCURRENT_READS_MAX: usize = 16;

/// List the backups in a bucket, oldest first.
///
/// Shows the objects that start and end like a complete backup; `lockstep snapshot verify` checks the rest.
/// The AWS_* environment variables select the endpoint, region and credentials.
#[derive(Args, Debug)]
pub(super) struct ListArgs {
    /// s3://BUCKET or s3://BUCKET/PREFIX.
    // Parsed later, because clap quotes an invalid value.
    url: String,
    /// Print JSON (64-bit integers as strings).
    #[arg(long)]
    json: bool,
}

struct Backup {
    url: String,
    /// Start time in Unix milliseconds, or the upload time if the name has none.
    time_ms: u64,
    bytes: u64,
    cluster: ClusterId,
    cells: u16,
    /// `None` outside a series, where verification leaves no record.
    is_verified: Option<bool>,
}

pub(super) fn run(args: &ListArgs) -> u8 {
    block_on(async {
        match find(&args.url).await {
            Ok(backups) => print(&if args.json { as_json(&backups) } else { describe(&backups) }),
            Err((message, code)) => {
                print_stderr(&message);
                return Ok(code);
            }
        }
        Ok(0)
    })
}

async fn find(url: &str) -> Result<Vec<Backup>, StoreError> {
    let prefix: ObjectUrl = url.parse().map_err(|message| (message, 2))?;
    let store = Store::open(&prefix)?;
    let objects = store.list(&prefix).await?;
    let verified: BTreeSet<&str> =
        objects.iter().filter_map(|object| object.location.as_ref().strip_suffix(VERIFIED)).collect();
    let probe = async |object: &ObjectMeta| {
        let url = ObjectUrl { bucket: prefix.bucket.clone(), key: object.location.to_string() };
        let found = match read_ends(&store, object).await {
            // Retention deleted it, or it was replaced.
            Err(object_store::Error::NotFound { .. } | object_store::Error::Precondition { .. }) => None,
            found => found.map_err(failed(&url))?,
        };
        let entry = object.location.filename().and_then(Entry::parse);
        let uploaded_ms = u64::try_from(object.last_modified.timestamp_millis()).unwrap_or(0);
        Ok::<_, StoreError>(found.map(|(cluster, cells)| Backup {
            url: url.to_string(),
            time_ms: entry.map_or(uploaded_ms, |entry| entry.started_ms),
            bytes: object.size,
            cluster,
            cells,
            is_verified: entry.map(|_| verified.contains(&*url.key)),
        }))
    };
    let candidates = objects.iter().filter(|object| object.size >= (HEADER_BYTES + RECORD_BYTES) as u64);
    let found: Vec<_> =
        stream::iter(candidates).map(&probe).buffered(CONCURRENT_READS_MAX).try_collect().await?;
    let mut backups: Vec<Backup> = found.into_iter().flatten().collect();
    backups.sort_by_key(|backup| backup.time_ms);
    Ok(backups)
}

async fn read_ends(store: &Store, object: &ObjectMeta) -> object_store::Result<Option<(ClusterId, u16)>> {
    let header = store.read(object, 0..HEADER_BYTES as u64).await?;
    let last_record = store.read(object, object.size - RECORD_BYTES as u64..object.size).await?;
    Ok(identify(&header, &last_record, object.size))
}

fn describe(backups: &[Backup]) -> String {
    if backups.is_empty() {
        return "no backups".to_owned();
    }
    let rows = backups.iter().map(|Backup { url, time_ms, bytes, cluster, cells, is_verified }| {
        let note = if *is_verified == Some(false) { "  (unverified)" } else { "" };
        [rfc3339(*time_ms), bytes.to_string(), cluster.to_string(), cells.to_string(), format!("{url}{note}")]
    });
    let heading = ["TIME", "BYTES", "CLUSTER", "CELLS", "URL"].map(str::to_owned);
    align(std::iter::once(heading).chain(rows), &[]).join("\n")
}

fn as_json(backups: &[Backup]) -> String {
    let rows = backups.iter().map(|backup| {
        json!({
            "url": backup.url,
            "time": rfc3339(backup.time_ms),
            "bytes": backup.bytes.to_string(),
            "cluster": backup.cluster.to_string(),
            "cells": backup.cells,
            "verified": backup.is_verified,
        })
    });
    json!({ "backups": rows.collect::<Vec<_>>() }).to_string()
}
