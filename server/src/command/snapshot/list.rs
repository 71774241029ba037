//! `lockstep snapshot list`: finds the complete backups in a bucket.

use std::collections::BTreeSet;

use clap::Args;
use futures_util::{StreamExt, TryStreamExt, stream};
use lockstep_cli::backup::{BackupError, BackupHeader, HEADER_BYTES, ObjectUrl, RECORD_BYTES, is_complete};
use lockstep_cli::{block_on, exit, print, print_stderr};
use lockstep_inspect::table::align;
use lockstep_inspect::timestamp::rfc3339;
use object_store::ObjectMeta;
use serde_json::json;

use super::header_json;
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

/// A complete backup in a bucket.
pub(crate) struct Backup {
    pub(crate) url: ObjectUrl,
    /// Start time in Unix milliseconds, or the upload time if the name has none.
    pub(crate) time_ms: u64,
    pub(crate) bytes: u64,
    pub(crate) header: BackupHeader,
    /// `None` outside a series, where verification leaves no record.
    pub(crate) is_verified: Option<bool>,
}

pub(super) fn run(args: &ListArgs) -> u8 {
    block_on(async {
        let listing = async {
            let prefix: ObjectUrl = args.url.parse().map_err(|message| (message, 2))?;
            find(&Store::open(&prefix)?, &prefix).await
        };
        match listing.await {
            Ok(backups) => print(&if args.json { as_json(&backups) } else { describe(&backups) }),
            Err((message, code)) => {
                print_stderr(&message);
                return Ok(code);
            }
        }
        Ok(0)
    })
}

/// Returns the complete backups below a prefix, oldest first.
pub(crate) async fn find(store: &Store, prefix: &ObjectUrl) -> Result<Vec<Backup>, StoreError> {
    identify(store, prefix, &store.list(prefix).await?).await
}

/// Like [`find`], for the objects of an earlier listing.
pub(super) async fn identify(
    store: &Store,
    prefix: &ObjectUrl,
    objects: &[ObjectMeta],
) -> Result<Vec<Backup>, StoreError> {
    let verified: BTreeSet<&str> =
        objects.iter().filter_map(|object| object.location.as_ref().strip_suffix(VERIFIED)).collect();
    let probe = async |object: &ObjectMeta| {
        let url = ObjectUrl { bucket: prefix.bucket.clone(), key: object.location.to_string() };
        let (header, last_record) = match read_ends(store, object).await {
            // Retention deleted it, or it was replaced.
            Err(object_store::Error::NotFound { .. } | object_store::Error::Precondition { .. }) => {
                return Ok(None);
            }
            ends => ends.map_err(failed(&url))?,
        };
        let entry = object.location.filename().and_then(Entry::parse);
        let header = match BackupHeader::decode(&header) {
            Ok(header) if is_complete(&last_record, object.size) => header,
            // Skipping it would let a restore or the retention overlook a real backup.
            Err(error @ BackupError::UnsupportedVersion(_)) if entry.is_some() => {
                return Err((format!("{url}: {error}"), exit::FAILED));
            }
            Ok(_) | Err(_) => return Ok(None),
        };
        let uploaded_ms = u64::try_from(object.last_modified.timestamp_millis()).unwrap_or(0);
        Ok(Some(Backup {
            time_ms: entry.map_or(uploaded_ms, |entry| entry.started_ms),
            bytes: object.size,
            header,
            is_verified: entry.map(|_| verified.contains(&*url.key)),
            url,
        }))
    };
    let candidates = objects.iter().filter(|object| object.size >= (HEADER_BYTES + RECORD_BYTES) as u64);
    let found: Vec<_> =
        stream::iter(candidates).map(&probe).buffered(CONCURRENT_READS_MAX).try_collect().await?;
    let mut backups: Vec<Backup> = found.into_iter().flatten().collect();
    backups.sort_by_key(|backup| backup.time_ms);
    Ok(backups)
}

/// Reads an object's header and last record.
async fn read_ends(store: &Store, object: &ObjectMeta) -> object_store::Result<(Vec<u8>, Vec<u8>)> {
    let header = store.read(object, 0..HEADER_BYTES as u64).await?;
    let last_record = store.read(object, object.size - RECORD_BYTES as u64..object.size).await?;
    Ok((header, last_record))
}

fn describe(backups: &[Backup]) -> String {
    if backups.is_empty() {
        return "no backups".to_owned();
    }
    let rows = backups.iter().map(|Backup { url, time_ms, bytes, header, is_verified }| {
        let note = if *is_verified == Some(false) { "  (unverified)" } else { "" };
        [
            rfc3339(*time_ms),
            bytes.to_string(),
            header.cluster.to_string(),
            header.cells().to_string(),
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
        row["verified"] = json!(backup.is_verified);
        row
    });
    json!({ "backups": rows.collect::<Vec<_>>() }).to_string()
}
