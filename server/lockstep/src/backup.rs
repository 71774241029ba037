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

use self::store::{Store, StoreError};
use self::url::ObjectUrl;

/// The exit code of `snapshot save` if the backup location shows that the cluster was rolled back. The
/// schedule acts on it.
pub(crate) const EXIT_ROLLED_BACK: u8 = 73;

#[cfg(any(target_os = "linux", not(feature = "s3")))]
const NO_S3: &str = "this build has no S3 support; use a packaged build, or rebuild with `--features s3`";

/// Returns a client for the bucket or file system of `url`.
pub(crate) fn open_store(url: &ObjectUrl) -> Result<Box<dyn Store>, StoreError> {
    if url.is_local() {
        return Ok(Box::new(directory::Directory { root: url.clone() }));
    }
    #[cfg(feature = "s3")]
    return s3::open(url);
    #[cfg(not(feature = "s3"))]
    Err(StoreError::other(format!("{url}: {NO_S3}")))
}
