//! Backups: their format, the files and buckets that hold them, and their schedule (`docs/design/snapshots.md`).

pub(crate) mod file;
pub(crate) mod format;
pub(crate) mod listing;
mod s3;
#[cfg(target_os = "linux")]
pub(crate) mod schedule;
pub(crate) mod series;
pub(crate) mod store;
pub(crate) mod transfer;
pub(crate) mod url;

use self::store::{Store, StoreError};
use self::url::ObjectUrl;

/// Returns a client for the bucket of `url`.
pub(crate) fn open_store(url: &ObjectUrl) -> Result<Box<dyn Store>, StoreError> {
    s3::open(url)
}
