//! Finds the complete backups in a store.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::{StreamExt, TryStreamExt, stream};

use super::contents::Contents;
use super::format::{BackupError, BackupHeader, FOOTER_BYTES, HEADER_BYTES, decode_footer};
use super::store::{ErrorKind, Object, Store, StoreError};
use super::url::ObjectUrl;

const CONCURRENT_READS_MAX: usize = 16;
/// The suffix of a verified backup's marker.
pub(crate) const VERIFIED: &str = ".verified";

/// A backup in a series. The order is by content, and the time only breaks ties.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Entry {
    /// See [`Contents::progress`]. Zero if the backup is incomplete or has not been read.
    pub(crate) progress: u64,
    /// Unix time at which the backup started.
    pub(crate) started_ms: u64,
    pub(crate) bytes: u64,
    pub(crate) is_verified: bool,
}

impl Entry {
    pub(crate) fn starting_at(time: SystemTime) -> Entry {
        let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        Entry {
            progress: 0,
            started_ms: u64::try_from(since.as_millis()).unwrap_or(0),
            bytes: 0,
            is_verified: false,
        }
    }

    /// Parses a name such as `2026-11-30T08-00-00.000Z.backup`.
    pub(crate) fn parse(name: &str) -> Option<Entry> {
        let (date, time) = name.strip_suffix(".backup")?.split_once('T')?;
        let time = humantime::parse_rfc3339(&format!("{date}T{}", time.replace('-', ":"))).ok()?;
        Some(Entry::starting_at(time)).filter(|entry| entry.name() == name)
    }

    pub(super) fn name(self) -> String {
        let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(self.started_ms));
        format!("{time}.backup").replace(':', "-")
    }
}

/// Ends the name of an epoch claim.
#[cfg(target_os = "linux")]
pub(super) const CLAIM_SUFFIX: &str = ".claimed";

/// A complete backup in a store.
pub(crate) struct Backup {
    pub(crate) url: ObjectUrl,
    /// Start time in Unix milliseconds, or the upload time if the name has none.
    pub(crate) time_ms: u64,
    pub(crate) bytes: u64,
    pub(crate) header: BackupHeader,
    pub(crate) contents: Contents,
    /// `None` outside a series, where verification leaves no record.
    pub(crate) is_verified: Option<bool>,
}

/// Returns the complete backups below a prefix. Those of each cluster are ordered by content, oldest first.
pub(crate) async fn find(store: &dyn Store, prefix: &ObjectUrl) -> Result<Vec<Backup>, StoreError> {
    identify(store, &store.list(prefix).await?).await
}

/// Like [`find`], for the objects of an earlier listing.
pub(crate) async fn identify(store: &dyn Store, objects: &[Object]) -> Result<Vec<Backup>, StoreError> {
    let verified: BTreeSet<&str> =
        objects.iter().filter_map(|object| object.url.key.strip_suffix(VERIFIED)).collect();
    let probe = async |object: &Object| {
        let url = object.url.clone();
        let (header, footer) = match read_ends(store, object).await {
            // Retention deleted it, or it was replaced.
            Err(error) if error.kind == ErrorKind::Gone => return Ok(None),
            ends => ends?,
        };
        let entry = url.key.rsplit('/').next().and_then(Entry::parse);
        let header = match BackupHeader::decode(&header) {
            Ok(header) => header,
            // Skipping it would let a restore or the retention overlook a real backup.
            Err(error @ BackupError::UnsupportedVersion(_)) if entry.is_some() => {
                return Err(StoreError::other(format!("{url}: {error}")));
            }
            Err(_) => return Ok(None),
        };
        let Some(snapshots) = decode_footer(&header, &footer, object.bytes) else { return Ok(None) };
        Ok(Some(Backup {
            time_ms: entry.map_or(object.uploaded_ms, |entry| entry.started_ms),
            bytes: object.bytes,
            contents: Contents::new(&header, snapshots),
            header,
            is_verified: entry.map(|_| verified.contains(&*url.key)),
            url,
        }))
    };
    let candidates = objects.iter().filter(|object| object.bytes >= (HEADER_BYTES + FOOTER_BYTES) as u64);
    let found: Vec<_> =
        stream::iter(candidates).map(&probe).buffered(CONCURRENT_READS_MAX).try_collect().await?;
    let mut backups: Vec<Backup> = found.into_iter().flatten().collect();
    backups.sort_by_key(|it| (it.header.cluster.0, it.header.epoch(), it.contents.progress(), it.time_ms));
    Ok(backups)
}

/// Returns the objects that are not among `backups`, except for epoch claims, and empty ones such as markers.
#[cfg(target_os = "linux")]
pub(crate) fn unrecognized<'a>(objects: &'a [Object], backups: &[Backup]) -> Vec<&'a ObjectUrl> {
    let known: BTreeSet<&String> = backups.iter().map(|backup| &backup.url.key).collect();
    let others = objects.iter().filter(|it| it.bytes > 0 && !it.url.key.ends_with(CLAIM_SUFFIX));
    others.filter(|it| !known.contains(&it.url.key)).map(|it| &it.url).collect()
}

/// Reads an object's header and footer.
async fn read_ends(store: &dyn Store, object: &Object) -> Result<(Vec<u8>, Vec<u8>), StoreError> {
    let header = store.read(object, 0..HEADER_BYTES as u64).await?;
    let footer = store.read(object, object.bytes - FOOTER_BYTES as u64..object.bytes).await?;
    Ok((header, footer))
}
