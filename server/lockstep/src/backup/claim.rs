//! Epoch claims. The file `PREFIX/CLUSTER/epoch-N.claimed` records a restore, even if its cluster never saves
//! a backup. Only the command that creates a claim reads its contents.
//!
//! A claim is outside every series, so retention never deletes it.

use std::time::{Duration, UNIX_EPOCH};

use lockstep_wire::{ClusterId, Epoch};

use super::listing::CLAIM_SUFFIX;
use super::store::{Store, StoreError};
use super::url::ObjectUrl;

pub(crate) struct EpochClaim {
    pub(crate) epoch: Epoch,
    pub(crate) url: ObjectUrl,
    /// In whole seconds. It compares two clocks, so it is only a hint for the operator.
    pub(crate) age: Duration,
}

/// Returns the claims in `prefix`. `cluster` restricts them to one cluster's.
pub(crate) async fn list(
    store: &dyn Store,
    prefix: &ObjectUrl,
    cluster: Option<ClusterId>,
) -> Result<Vec<EpochClaim>, StoreError> {
    let directory = cluster.map_or_else(String::new, |cluster| format!("{cluster}/"));
    let objects = store.list(&prefix.join(&directory)).await?;
    let claims = objects.into_iter().filter_map(|object| {
        let (_, name) = object.url.key.strip_prefix(&prefix.key)?.split_once('/')?;
        let epoch = Epoch(name.strip_prefix("epoch-")?.strip_suffix(CLAIM_SUFFIX)?.parse().ok()?);
        let age = (UNIX_EPOCH + Duration::from_millis(object.uploaded_ms)).elapsed().unwrap_or_default();
        Some(EpochClaim { epoch, url: object.url, age: Duration::from_secs(age.as_secs()) })
    });
    Ok(claims.collect())
}

/// Creates a claim, or returns `false` if it exists.
pub(crate) async fn create(
    store: &dyn Store,
    prefix: &ObjectUrl,
    cluster: ClusterId,
    epoch: Epoch,
) -> Result<bool, StoreError> {
    // The listing fails for a missing backup directory, which the write would create.
    list(store, prefix, Some(cluster)).await?;
    let id = lockstep_node::random().map_err(|error| StoreError::other(error.to_string()))?;
    store
        .create_new(&prefix.join(&format!("{cluster}/epoch-{epoch}{CLAIM_SUFFIX}")), format!("{id:016x}\n"))
        .await
}
