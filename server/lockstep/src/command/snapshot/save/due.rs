//! Decides whether a scheduled backup is due.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::time::Duration;

use super::SaveArgs;
use crate::backup::file::BackupFile;
use crate::backup::listing::Entry;
use crate::backup::open_patient_store;
use crate::backup::series::{Series, early_delay, recent};
use crate::backup::transfer::Download;
use crate::backup::url::ObjectUrl;
use crate::command::snapshot::load;

/// Why no backup is saved now.
#[derive(Clone, Copy)]
pub(super) struct NotDue {
    /// The newest backup, which is recent.
    pub(super) newest: Entry,
    /// Zero if that backup has the required policy. Otherwise, the time until another one may be saved.
    pub(super) policy_delay: Duration,
}

/// Returns `None` if a backup is to be saved at the Unix time `now_ms`.
pub(super) async fn check(
    args: &SaveArgs,
    series: &Series,
    entries: &BTreeSet<Entry>,
    now_ms: u64,
) -> Option<NotDue> {
    let interval = args.scheduled?;
    let newest = recent(entries, now_ms, interval)?;
    if let Some(required) = args.policy_version {
        let url = series.url(newest);
        let saved = tokio::task::spawn_blocking(move || read_policy_version(&url)).await;
        // An unreadable backup needs a successor too. If the store is at fault, saving reports that.
        if saved.expect("reading a backup does not panic").is_none_or(|saved| saved < required) {
            let policy_delay = early_delay(entries, now_ms, interval, args.keep.unwrap_or(NonZeroUsize::MAX));
            return (!policy_delay.is_zero()).then_some(NotDue { newest, policy_delay });
        }
    }
    Some(NotDue { newest, policy_delay: Duration::ZERO })
}

/// Returns the version of the policy in a backup's first cell, or `None` if it is unreadable.
fn read_policy_version(url: &ObjectUrl) -> Option<u64> {
    let download = Download::open(open_patient_store(url).ok()?, url).ok()?;
    let mut backup = BackupFile::first_snapshot(download).ok()?;
    let (cell, id) = backup.snapshots().next()?;
    let (_, table) = load(&mut backup, cell, id.index).ok()?;
    Some(table.policy_id().version)
}
