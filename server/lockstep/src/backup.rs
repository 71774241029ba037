//! Backups: their format, the files and stores that hold them, and their schedule
//! (`docs/design/snapshots.md`).

#[cfg(target_os = "linux")]
pub(crate) mod claim;
pub(crate) mod contents;
mod directory;
pub(crate) mod file;
pub(crate) mod format;
pub(crate) mod listing;
#[cfg(feature = "s3")]
mod s3;
#[cfg(target_os = "linux")]
pub(crate) mod schedule;
pub(crate) mod series;
pub(crate) mod store;
pub(crate) mod transfer;
pub(crate) mod url;

use std::time::Duration;

use self::store::{Store, StoreError};
use self::url::ObjectUrl;

/// The exit code of `snapshot save` if the backup location shows that the cluster was rolled back. The
/// schedule acts on it.
pub(crate) const EXIT_ROLLED_BACK: u8 = 73;

#[cfg(any(target_os = "linux", not(feature = "s3")))]
const NO_S3: &str = "this build has no S3 support; use a packaged build, or rebuild with `--features s3`";

/// How long a request is retried if its caller has a short deadline, and needs the cause before that.
const BRIEF_RETRIES: Duration = Duration::from_secs(2);
/// How long the other requests are retried.
const PATIENT_RETRIES: Duration = Duration::from_secs(45);

/// Returns a client for the bucket or file system of `url`, which reports a failure promptly.
pub(crate) fn open_store(url: &ObjectUrl) -> Result<Box<dyn Store>, StoreError> {
    open(url, BRIEF_RETRIES)
}

/// Like [`open_store`], for saving or downloading a backup, which should outlast a short outage.
pub(crate) fn open_patient_store(url: &ObjectUrl) -> Result<Box<dyn Store>, StoreError> {
    open(url, PATIENT_RETRIES)
}

#[cfg_attr(not(feature = "s3"), expect(unused_variables, reason = "only S3 requests are retried"))]
fn open(url: &ObjectUrl, retry_timeout: Duration) -> Result<Box<dyn Store>, StoreError> {
    if url.is_local() {
        return Ok(Box::new(directory::Directory { root: url.clone() }));
    }
    #[cfg(feature = "s3")]
    return s3::open(url, retry_timeout);
    #[cfg(not(feature = "s3"))]
    Err(StoreError::other(format!("{url}: {NO_S3}")))
}
