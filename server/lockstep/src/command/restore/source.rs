//! Finds the backups to restore, and keeps the stores' record of epochs.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lockstep_cli::print_stderr;
use lockstep_inspect::text::pluralize;
use lockstep_inspect::timestamp::format_duration;
use lockstep_wire::{CellId, CellSet, ClusterId, Epoch, SnapshotId};
use tokio::runtime::Runtime;

use super::fail;
use super::location::{describe_conflict, resolve};
use crate::backup::contents::Position;
use crate::backup::file::BackupFile;
use crate::backup::format::BackupHeader;
use crate::backup::listing::{Backup, find};
use crate::backup::series::{highest_epoch, highest_epoch_outside_series, last_by_name, prefix_of};
use crate::backup::store::StoreError;
use crate::backup::url::ObjectUrl;
use crate::backup::{claim, open_store};
use crate::command::failure::Failure;
use crate::command::snapshot::open_backup;

/// Limits an operation that only guards against mistakes, so that a dead store cannot block a restore.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// An open backup.
pub(super) struct Source {
    /// Its path or URL, which is never a prefix.
    pub(super) path: PathBuf,
    pub(super) file: BackupFile,
}

/// An epoch that the cluster has used, or may have.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct UsedEpoch {
    pub(super) epoch: Epoch,
    /// The backup, prefix, claim or node that shows it.
    pub(super) evidence: String,
}

/// The known epochs of a cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct EpochRecord {
    /// The highest epoch in which the cluster has run. A new one must be above it.
    pub(super) used: UsedEpoch,
    /// The highest epoch that a restore has chosen. Only a rerun of that restore may use it.
    pub(super) claimed: UsedEpoch,
    /// A location with this cluster's series, which should therefore know every restore.
    pub(super) trusted: Option<ObjectUrl>,
}

impl EpochRecord {
    pub(super) fn add_used(&mut self, epoch: Epoch, evidence: String) {
        self.used = UsedEpoch { epoch, evidence }.max(self.used.clone());
    }

    pub(super) fn add_claimed(&mut self, epoch: Epoch, evidence: String) {
        if epoch > self.claimed.epoch {
            self.claimed = UsedEpoch { epoch, evidence };
        }
    }

    pub(super) fn highest(&self) -> Epoch {
        self.used.epoch.max(self.claimed.epoch)
    }
}

/// At least one backup, all of a single cluster.
pub(super) struct Sources {
    pub(super) backups: Vec<Source>,
    /// The epochs in the backups and in `prefixes`.
    pub(super) epochs: EpochRecord,
    /// The node's own prefix, those of the backups, and those in the named locations.
    prefixes: Vec<ObjectUrl>,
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
    /// Opens files, URLs and prefixes. `configured` is the node's `[backup]` prefix, and
    /// `survivor` is the state of the local data directory.
    pub(super) fn open(
        paths: &[PathBuf],
        configured: Option<&ObjectUrl>,
        survivor: Option<Source>,
        runtime: &Runtime,
    ) -> Result<Sources, Failure> {
        let mut prefixes = Vec::from_iter(configured.cloned());
        let mut files: Vec<(PathBuf, Option<ObjectUrl>)> = Vec::new();
        let mut siblings = Vec::new();
        let mut named_prefixes = Vec::new();
        for path in paths {
            match ObjectUrl::from_path(path).map_err(Failure::usage)? {
                Some(url) => {
                    let resolved = runtime.block_on(resolve(url))?;
                    named_prefixes.extend(resolved.prefixes);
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
        for prefix in named_prefixes {
            if !prefixes.contains(&prefix) {
                prefixes.push(prefix);
            }
        }
        backups.extend(survivor);
        if backups.is_empty() {
            return Err(Failure::usage(
                "nothing was changed: there is nothing to restore from. Name a backup. If this host's node has \
                 survived with its data, stop the node, and run this command again",
            ));
        }
        check_compatible(&backups)?;
        let mut epochs = EpochRecord::default();
        for Source { path, file } in &backups {
            epochs.add_used(file.header().epoch(), path.display().to_string());
        }
        if prefixes.is_empty() {
            print_stderr(
                "warning: without a `[backup]` location, this command cannot see the epochs of earlier \
                 restores, or record this one. Unless the new epoch is above all of them, fences will fall",
            );
        }
        let cluster = backups[0].file.header().cluster;
        let mut stored = Stored::default();
        let mut is_complete = true;
        for prefix in &prefixes {
            let scan = scan_prefix(&mut epochs, &mut stored, prefix, cluster, configured == Some(prefix));
            if let Err(cause) = runtime.block_on(scan) {
                is_complete = false;
                print_stderr(&format!(
                    "warning: cannot check that the epoch is above those of later backups: {cause}"
                ));
            }
        }
        epochs.trusted = epochs.trusted.filter(|_| is_complete);
        Ok(Sources { backups, epochs, prefixes, siblings, stored })
    }

    /// Returns the epochs with the current claims. Another restore may have begun since the first listing.
    pub(super) async fn current_epochs(&self) -> EpochRecord {
        let mut epochs = self.epochs.clone();
        for prefix in &self.prefixes {
            let listing = add_claims(&mut epochs, prefix, Some(self.header().cluster));
            // `claim` warns about a store that fails.
            let _ = with_timeout(prefix, listing).await;
        }
        epochs
    }

    /// Claims `epoch` in every prefix, or warns. Fails if a rival has claimed it, unless this restore
    /// `is_resumed`.
    pub(super) async fn claim(&self, epoch: Epoch, is_resumed: bool) -> Result<(), Failure> {
        // The first claim decides, because two prefixes may be names of one directory.
        let mut is_ours = is_resumed;
        for prefix in &self.prefixes {
            let create =
                async { claim::create(&*open_store(prefix)?, prefix, self.header().cluster, epoch).await };
            match with_timeout(prefix, create).await {
                Ok(false) if !is_ours => {
                    return fail(format!(
                        "nothing was changed: a restore has claimed epoch {epoch} in {prefix} just now. \
                         Find out who is running it before you try again"
                    ));
                }
                Ok(_) => is_ours = true,
                Err(cause) => print_stderr(&format!(
                    "warning: cannot record epoch {epoch}: {cause}. Record it yourself: \
                     a later restore needs a higher epoch, but may not suggest one"
                )),
            }
        }
        Ok(())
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

    /// Returns the client addresses of the nodes that the backups list.
    pub(super) fn nodes(&self) -> impl Iterator<Item = &String> {
        self.backups.iter().flat_map(|source| source.file.nodes())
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
            let ours = first.file.header();
            let theirs = second.file.header();
            if ours.cluster != theirs.cluster || ours.cells() != theirs.cells() {
                return fail(format!(
                    "{} is from cluster {} with {}, but {} is from cluster {} with {}; \
                     use backups of a single cluster",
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

/// Adds the epochs in `prefix` to `epochs`, and its backups to `stored`. A failure keeps the result so far.
async fn scan_prefix(
    epochs: &mut EpochRecord,
    stored: &mut Stored,
    prefix: &ObjectUrl,
    cluster: ClusterId,
    is_configured: bool,
) -> Result<(), String> {
    let listing = async {
        let store = open_store(prefix)?;
        // The node's clients may remember the fences of any cluster that has used its prefix.
        let scope = (!is_configured).then_some(cluster);
        epochs.add_used(highest_epoch(&*store, prefix, scope).await?, prefix.to_string());
        add_claims(epochs, prefix, scope).await?;
        epochs.add_used(highest_epoch_outside_series(&*store, prefix, cluster).await?, prefix.to_string());
        let last = last_by_name(&*store, prefix, cluster).await?;
        find(&*store, prefix).await.map(|found| {
            if found.iter().any(|it| it.header.cluster == cluster) {
                // The claims are beside the series. If its directory was renamed, they have not been read.
                if last.is_some() {
                    epochs.trusted.get_or_insert_with(|| prefix.clone());
                }
            } else if is_configured {
                warn_of_other_clusters(prefix, cluster, &found);
            }
            stored.damaged.extend(last.filter(|last| found.iter().all(|it| it.url != *last)));
            stored.complete.extend(found.into_iter().filter(|it| it.header.cluster == cluster));
        })
    };
    with_timeout(prefix, listing).await
}

/// After a total loss, only the configured location shows that the sources are from the wrong cluster.
fn warn_of_other_clusters(prefix: &ObjectUrl, cluster: ClusterId, found: &[Backup]) {
    let others: BTreeSet<String> = found.iter().map(|it| format!("cluster {}", it.header.cluster)).collect();
    if !others.is_empty() {
        print_stderr(&format!(
            "warning: the sources are from cluster {cluster}, but this node's backup location {prefix} has \
             only backups of {}. Check that you have named the right backups: those of another cluster have \
             the wrong policy, and their grace period may not outlast this cluster's leases",
            Vec::from_iter(others).join(" and ")
        ));
    }
}

async fn add_claims(
    epochs: &mut EpochRecord,
    prefix: &ObjectUrl,
    scope: Option<ClusterId>,
) -> Result<(), StoreError> {
    for claim in claim::list(&*open_store(prefix)?, prefix, scope).await? {
        epochs.add_claimed(claim.epoch, format!("{} ago, in {}", format_duration(claim.age), claim.url));
    }
    Ok(())
}

async fn with_timeout<T>(
    prefix: &ObjectUrl,
    operation: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, String> {
    match tokio::time::timeout(STORE_TIMEOUT, operation).await {
        Ok(result) => result.map_err(|error| error.message),
        Err(_) => Err(format!(
            "{prefix}: no reply within {STORE_TIMEOUT:?}; check the mount, or the AWS_* variables"
        )),
    }
}
