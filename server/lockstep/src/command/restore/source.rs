//! Finds the backups to restore, and the highest epoch that the stores have seen.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lockstep_cli::print_stderr;
use lockstep_inspect::text::pluralize;
use lockstep_wire::{CellId, CellSet, ClusterId, Epoch, SnapshotId};
use tokio::runtime::Runtime;

use super::fail;
use super::location::{describe_conflict, resolve};
use crate::backup::contents::Position;
use crate::backup::file::BackupFile;
use crate::backup::format::BackupHeader;
use crate::backup::listing::{Backup, find};
use crate::backup::open_store;
use crate::backup::series::{highest_epoch, highest_epoch_outside_series, last_by_name, prefix_of};
use crate::backup::url::ObjectUrl;
use crate::command::failure::Failure;
use crate::command::snapshot::open_backup;

/// Limits a listing that only guards against mistakes, so that a dead store cannot block a restore.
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
    /// See [`super::location::Resolved::siblings`].
    pub(super) siblings: Vec<PathBuf>,
    stored: Stored,
}

/// The cluster's backups in the prefixes that a restore can see.
#[derive(Default)]
struct Stored {
    complete: Vec<Backup>,
    /// The last backup of each series, if its contents are unknown.
    damaged: Vec<ObjectUrl>,
}

impl Sources {
    /// Opens files, URLs and prefixes. `configured` is the node's `[backup]` prefix.
    pub(super) fn open(
        paths: &[PathBuf],
        configured: Option<&ObjectUrl>,
        runtime: &Runtime,
    ) -> Result<Sources, Failure> {
        let mut prefixes = Vec::from_iter(configured.cloned());
        let mut files: Vec<(PathBuf, Option<ObjectUrl>)> = Vec::new();
        let mut siblings = Vec::new();
        for path in paths {
            match ObjectUrl::from_path(path).map_err(Failure::usage)? {
                Some(url) => {
                    let resolved = runtime.block_on(resolve(url))?;
                    siblings.extend(resolved.siblings.iter().map(|url| PathBuf::from(url.to_string())));
                    files.extend(resolved.chosen.into_iter().map(|url| (url.to_string().into(), Some(url))));
                }
                None => files.push((path.clone(), ObjectUrl::local(path).ok())),
            }
        }
        let mut backups = Vec::new();
        for (path, url) in files {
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
        let cluster = backups[0].file.header().cluster;
        let mut stored = Stored::default();
        for prefix in &prefixes {
            let scan = scan_prefix(&mut used, &mut stored, prefix, cluster, configured == Some(prefix));
            if let Err(cause) = runtime.block_on(scan) {
                print_stderr(&format!(
                    "warning: cannot check that the epoch is above those of later backups: {cause}"
                ));
            }
        }
        Ok(Sources { backups, used, siblings, stored })
    }

    /// Returns the backups that are not being restored, although they may have the newest state of a cell.
    pub(super) fn omitted(&mut self) -> BTreeSet<PathBuf> {
        let mut urls = self.stored.damaged.clone();
        for cell in CellSet::all(self.header().cells()).iter() {
            let restored =
                self.newest(cell).map(|(source, id)| Position::new(source.file.header(), cell, id));
            let newer = self.stored.complete.iter().filter(|it| it.contents.position(cell) > restored);
            let newest = newer.max_by_key(|it| it.contents.position(cell));
            urls.extend(newest.map(|it| it.url.clone()));
        }
        urls.iter().map(|url| url.to_string().into()).collect()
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

    /// Returns the backup with the cell's newest snapshot.
    pub(super) fn newest(&mut self, cell: CellId) -> Option<(&mut Source, SnapshotId)> {
        self.snapshots_of(cell).max_by_key(|(source, id)| Position::new(source.file.header(), cell, *id))
    }

    pub(super) fn snapshots_of(&mut self, cell: CellId) -> impl Iterator<Item = (&mut Source, SnapshotId)> {
        self.backups.iter_mut().filter_map(move |source| {
            let (_, id) = source.file.snapshots().find(|(other, _)| *other == cell)?;
            Some((source, id))
        })
    }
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

/// Raises `used` to the highest epoch in `prefix`, and adds its backups to `stored`. A failure keeps the result so far.
async fn scan_prefix(
    used: &mut UsedEpoch,
    stored: &mut Stored,
    prefix: &ObjectUrl,
    cluster: ClusterId,
    is_configured: bool,
) -> Result<(), String> {
    let mut raise = |epoch| *used = UsedEpoch { epoch, evidence: prefix.to_string() }.max(used.clone());
    let listing = async {
        let store = open_store(prefix)?;
        // The node's clients may remember the fences of any cluster that has used its prefix.
        raise(highest_epoch(&*store, prefix, (!is_configured).then_some(cluster)).await?);
        raise(highest_epoch_outside_series(&*store, prefix, cluster).await?);
        let last = last_by_name(&*store, prefix, cluster).await?;
        find(&*store, prefix).await.map(|found| {
            stored.damaged.extend(last.filter(|last| found.iter().all(|it| it.url != *last)));
            stored.complete.extend(found.into_iter().filter(|it| it.header.cluster == cluster));
        })
    };
    match tokio::time::timeout(LIST_TIMEOUT, listing).await {
        Ok(result) => result.map_err(|error| error.message),
        Err(_) => Err(format!(
            "{prefix}: no reply within {LIST_TIMEOUT:?}; check the mount, or the AWS_* variables"
        )),
    }
}
