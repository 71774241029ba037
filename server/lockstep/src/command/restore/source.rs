//! Finds the backups to restore, and the highest epoch that the stores have seen.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lockstep_cli::print_stderr;
use lockstep_inspect::text::pluralize;
use lockstep_wire::{CellId, CellSet, ClusterId, Epoch, SnapshotId};
use tokio::runtime::Runtime;

use super::fail;
use crate::backup::file::BackupFile;
use crate::backup::format::BackupHeader;
use crate::backup::listing::{Backup, find};
use crate::backup::open_store;
use crate::backup::series::{highest_epoch, prefix_of};
use crate::backup::url::ObjectUrl;
use crate::command::failure::Failure;
use crate::command::snapshot::open_backup;

/// Limits a listing that only guards against a reused epoch, so that a dead store cannot block a restore.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// An open backup.
pub(super) struct Source {
    /// Its path or URL, which is never a prefix.
    pub(super) path: PathBuf,
    pub(super) file: BackupFile,
}

/// An epoch that the cluster has used.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct UsedEpoch {
    pub(super) epoch: Epoch,
    /// The backup, prefix or node that shows it.
    pub(super) evidence: String,
}

/// At least one backup, all of a single cluster.
pub(super) struct Sources {
    pub(super) backups: Vec<Source>,
    /// The highest epoch in the backups, their prefixes and the node's own prefix.
    pub(super) used: UsedEpoch,
}

impl Sources {
    /// Opens files, URLs and prefixes. `configured` is the node's `[backup]` prefix.
    pub(super) fn open(
        paths: &[PathBuf],
        configured: Option<&ObjectUrl>,
        runtime: &Runtime,
    ) -> Result<Sources, Failure> {
        let mut prefixes = Vec::from_iter(configured.cloned());
        let mut backups = Vec::new();
        for path in paths {
            let (path, url) = match ObjectUrl::from_path(path).map_err(Failure::usage)? {
                Some(url) => {
                    let url = runtime.block_on(resolve(url))?;
                    (url.to_string().into(), Some(url))
                }
                None => (path.clone(), ObjectUrl::local(path).ok()),
            };
            prefixes.extend(url.as_ref().and_then(prefix_of).filter(|prefix| !prefixes.contains(prefix)));
            backups.push(Source { file: open_backup(&path)?, path });
        }
        check_compatible(&backups)?;
        let mut used = UsedEpoch::default();
        for Source { path, file } in &backups {
            used = used.max(UsedEpoch { epoch: file.header().epoch(), evidence: path.display().to_string() });
        }
        if prefixes.is_empty() {
            print_stderr(
                "warning: without a `[backup]` location, this command cannot see the epochs of earlier restores. \
                 Unless the new epoch is above all of them, fences will fall",
            );
        }
        for prefix in prefixes {
            // The node's clients may remember the fences of any cluster that has used its prefix.
            let cluster = (configured != Some(&prefix)).then_some(backups[0].file.header().cluster);
            match runtime.block_on(epoch_in(&prefix, cluster)) {
                Ok(epoch) => used = used.max(UsedEpoch { epoch, evidence: prefix.to_string() }),
                Err(cause) => print_stderr(&format!(
                    "warning: cannot check that the epoch is above those of later backups: {cause}"
                )),
            }
        }
        Ok(Sources { backups, used })
    }

    /// Describes the cluster.
    pub(super) fn header(&self) -> &BackupHeader {
        self.backups[0].file.header()
    }

    /// Returns the cells that are in none of the backups.
    pub(super) fn missing_cells(&self) -> CellSet {
        let saved = self.backups.iter().flat_map(|source| source.file.snapshots()).map(|(cell, _)| cell);
        CellSet::all(self.header().cells()).without(saved.collect())
    }

    /// Returns the backup with the cell's newest snapshot. Within an epoch, as in a Raft election, the highest
    /// `(term, index)` includes every entry committed in the others.
    pub(super) fn newest(&mut self, cell: CellId) -> Option<(&mut Source, SnapshotId)> {
        let candidates = self.backups.iter_mut().filter_map(|source| {
            let (_, id) = source.file.snapshots().find(|(other, _)| *other == cell)?;
            Some((source, id))
        });
        candidates.max_by_key(|(source, id)| {
            (source.file.header().lineages[usize::from(cell.0)].epoch, id.term, id.index)
        })
    }
}

/// Replaces a prefix with the URL of the backup that it stands for.
async fn resolve(url: ObjectUrl) -> Result<ObjectUrl, Failure> {
    let store = open_store(&url)?;
    // `backup.url` names a prefix with or without the final slash.
    if !url.is_prefix() && store.exists(&url).await? {
        return Ok(url);
    }
    let backups = find(&*store, &url).await?;
    choose(&url, &backups).map(|backup| backup.url.clone()).map_err(Failure::new)
}

/// Returns the newest verified backup of the highest epoch. `backups` are ordered oldest first.
fn choose<'a>(prefix: &ObjectUrl, backups: &'a [Backup]) -> Result<&'a Backup, String> {
    let advice = format!("name one backup from `lockstep snapshot list {prefix}`");
    let clusters: BTreeSet<String> = backups.iter().map(|it| it.header.cluster.to_string()).collect();
    if clusters.len() > 1 {
        let clusters = Vec::from_iter(clusters).join(", ");
        return Err(format!(
            "{prefix} has backups of several clusters ({clusters}); add the cluster id to the prefix, or {advice}"
        ));
    }
    let Some(epoch) = backups.iter().map(|it| it.header.epoch()).max() else {
        return Err(format!("{prefix}: no such backup, and no backups below this prefix"));
    };
    let candidates = || backups.iter().filter(|it| it.header.epoch() == epoch);
    let Some(newest) = candidates().rfind(|it| it.is_verified == Some(true)) else {
        return Err(format!("{prefix} has no verified backup of its highest epoch, {epoch}; {advice}"));
    };
    match candidates().find(|other| other.header.conflicts_with(&newest.header)) {
        Some(other) => {
            Err(format!("{}; {advice}", describe_conflict(&other.url.to_string(), &newest.url.to_string())))
        }
        None => Ok(newest),
    }
}

fn describe_conflict(first: &str, second: &str) -> String {
    format!(
        "{first} and {second} have the same epoch but different bootstrap ids, so the cluster was reformatted or \
         restored between them"
    )
}

fn check_compatible(backups: &[Source]) -> Result<(), Failure> {
    let name = |path: &Path| path.display().to_string();
    for (index, first) in backups.iter().enumerate() {
        for second in &backups[index + 1..] {
            let (ours, theirs) = (first.file.header(), second.file.header());
            if ours.cluster != theirs.cluster || ours.cells() != theirs.cells() {
                return fail(format!(
                    "{} is from cluster {} with {}, but {} is from cluster {} with {}; use backups of a single \
                     cluster",
                    name(&first.path),
                    ours.cluster,
                    pluralize(ours.cells(), "cell"),
                    name(&second.path),
                    theirs.cluster,
                    pluralize(theirs.cells(), "cell"),
                ));
            }
            if ours.conflicts_with(theirs) {
                let conflict = describe_conflict(&name(&first.path), &name(&second.path));
                return fail(format!("{conflict}; use only one of them"));
            }
        }
    }
    Ok(())
}

async fn epoch_in(prefix: &ObjectUrl, cluster: Option<ClusterId>) -> Result<Epoch, String> {
    let listing = async { highest_epoch(&*open_store(prefix)?, prefix, cluster).await };
    match tokio::time::timeout(LIST_TIMEOUT, listing).await {
        Ok(epoch) => epoch.map_err(|error| error.message),
        Err(_) => Err(format!(
            "{prefix}: no reply within {LIST_TIMEOUT:?}; check the mount, or the AWS_* variables"
        )),
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::{BootstrapId, Lineage};

    use super::*;

    /// Each word is a backup: its cluster, epoch and bootstrap id, and `v` if it is verified.
    fn chosen(words: &str) -> Result<String, String> {
        let backup = |word: &str| {
            let &[cluster, epoch, id, ..] = word.as_bytes() else { panic!("{word}") };
            let lineage =
                Lineage { epoch: Epoch((epoch - b'0').into()), bootstrap_id: BootstrapId([id; 16]) };
            Backup {
                url: format!("s3://b/{word}").parse().unwrap(),
                time_ms: 0,
                bytes: 0,
                header: BackupHeader { cluster: ClusterId([cluster; 16]), lineages: vec![lineage] },
                is_verified: Some(word.contains('v')),
            }
        };
        let backups: Vec<Backup> = words.split_whitespace().map(backup).collect();
        choose(&"s3://b/".parse().unwrap(), &backups).map(|backup| backup.url.key.clone())
    }

    #[test]
    fn prefix_means_the_newest_verified_backup_of_the_highest_epoch() {
        assert_eq!(chosen("A1xv A2yv1 A2yv2 A2y A1xv").as_deref(), Ok("A2yv2"));
        for (backups, reason) in [
            ("", "no backups"),
            ("A1xv B0yv", "several clusters"),
            ("A1xv A2y", "no verified backup of its highest epoch, 2"),
            ("A1xv A1yv", "different bootstrap ids"),
        ] {
            assert!(chosen(backups).unwrap_err().contains(reason), "{backups}");
        }
    }
}
