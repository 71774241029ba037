//! Looks for the backups of an earlier cluster in an empty node's backup location.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use lockstep_core::provision::Backups;
use lockstep_inspect::text::shell_word;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;

use crate::backup::schedule::BackupConfig;

/// Time between the listings for the node's advice, and the maximum age of a slow listing's result.
const LIST_INTERVAL: Duration = Duration::from_secs(10);
/// How long a request waits for a listing. `init` waits 2 s for the reply.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct BackupCheck {
    config: Option<BackupConfig>,
    /// The most recent result.
    pub(super) latest: watch::Sender<Backups>,
    /// A listing that outlasted its request. It returns its result and completion time.
    pending: Mutex<Option<JoinHandle<(Backups, Instant)>>>,
}

impl BackupCheck {
    pub(super) fn new(config: Option<BackupConfig>) -> BackupCheck {
        let initial = if config.is_some() { Backups::Unchecked } else { Backups::Absent };
        BackupCheck { config, latest: watch::Sender::new(initial), pending: Mutex::default() }
    }

    /// Keeps `latest` up to date.
    pub(super) async fn refresh(&self) -> Infallible {
        loop {
            self.latest.send_replace(list(self.config.as_ref()).await);
            tokio::time::sleep(LIST_INTERVAL).await;
        }
    }

    /// Lists the location for `init`, because the operator may have just created or mounted it. If the store
    /// is slow, this returns [`Backups::Unchecked`], and a retry collects the result.
    pub(super) async fn list_now(&self) -> Backups {
        let mut pending = self.pending.lock().await;
        let listing = pending.get_or_insert_with(|| {
            let config = self.config.clone();
            tokio::spawn(async move { (list(config.as_ref()).await, Instant::now()) })
        });
        let Ok(result) = tokio::time::timeout(REQUEST_TIMEOUT, listing).await else {
            return Backups::Unchecked;
        };
        *pending = None;
        let (backups, listed_at) = result.expect("a listing does not panic");
        if listed_at.elapsed() < LIST_INTERVAL { backups } else { Backups::Unchecked }
    }
}

async fn list(config: Option<&BackupConfig>) -> Backups {
    let Some(config) = config else { return Backups::Absent };
    match config.has_backups().await {
        Ok(false) => Backups::Absent,
        Ok(true) => Backups::Possible(format!(
            "{0} has backups. If their cluster is lost, run `lockstep restore --config FILE {1}` on one \
             member. If fencing tokens may fall and no earlier holder is running, \
             run `lockstep init --ignore-backups`",
            config.prefix(),
            shell_word(&config.prefix().to_string())
        )),
        Err(error) => Backups::Possible(format!(
            "the backup prefix cannot be listed, so it may have backups: {error}. Make it accessible, \
             or correct `backup.url`"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_without_a_backup_location_never_waits_for_a_listing() {
        assert!(matches!(*BackupCheck::new(None).latest.borrow(), Backups::Absent));
    }
}
