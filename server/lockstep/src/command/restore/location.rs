//! Chooses the backups that a directory or prefix stands for.

use std::collections::BTreeSet;

use lockstep_cli::print_stderr;
use lockstep_inspect::text::shell_word;
use lockstep_wire::CellSet;
use lockstep_wire::limit::LEASE_MS_MAX;

use crate::backup::contents::EpochRank;
use crate::backup::listing::{Backup, identify, unrecognized};
use crate::backup::open_patient_store;
use crate::backup::series::prefix_of;
use crate::backup::url::ObjectUrl;
use crate::command::failure::Failure;

/// A location may hold any number of unrelated files.
const NAMED_FILES_MAX: usize = 10;

/// The longest that a hold can outlast the backup that shows it.
const SIBLING_AGE_MS_MAX: u64 = LEASE_MS_MAX as u64;

/// The backups that a path stands for.
pub(super) struct Resolved {
    pub(super) chosen: Vec<ObjectUrl>,
    /// The other recent files that were saved by hand, unless their epoch is older. After a rollback, one may
    /// have another history. An abandoned restore may have had sources that are now lost.
    pub(super) siblings: Vec<ObjectUrl>,
    /// The prefixes that have a series, and so record epochs, even if no backup of that series is chosen.
    pub(super) prefixes: Vec<ObjectUrl>,
}

/// Replaces a prefix with the backups that it stands for, and names the skipped files that may have newer
/// state.
pub(super) async fn resolve(url: ObjectUrl) -> Result<Resolved, Failure> {
    let store = open_patient_store(&url)?;
    // `backup.url` names a prefix with or without the final slash.
    if !url.is_prefix() && store.exists(&url).await? {
        return Ok(Resolved { chosen: vec![url], siblings: Vec::new(), prefixes: Vec::new() });
    }
    let objects = store.list(&url).await?;
    let backups = identify(&*store, &objects).await?;
    let skipped = unrecognized(&objects, &backups);
    for file in skipped.iter().take(NAMED_FILES_MAX) {
        print_stderr(&format!(
            "warning: skipped {file}: not a complete, uncompressed backup of this version"
        ));
    }
    if skipped.len() > NAMED_FILES_MAX {
        print_stderr(&format!("warning: skipped {} such files in total", skipped.len()));
    }
    let chosen = choose(&url, &backups).map_err(Failure::new)?;
    for Backup { url, contents, .. } in &backups {
        let is_newer = |cell| chosen.iter().all(|it| contents.position(cell) > it.contents.position(cell));
        if contents.cells().iter().any(is_newer) {
            print_stderr(&format!(
                "warning: skipped {url}: it has newer state, but is unverified. \
                 If `lockstep snapshot verify` accepts it, add it to this command"
            ));
        }
    }
    let is_recent = |other: &Backup| {
        chosen.iter().any(|it| {
            it.header.epoch() <= other.header.epoch() && it.time_ms < other.time_ms + SIBLING_AGE_MS_MAX
        })
    };
    let chosen: Vec<ObjectUrl> = chosen.iter().map(|backup| backup.url.clone()).collect();
    let siblings =
        backups.iter().filter(|it| it.is_verified.is_none() && is_recent(it) && !chosen.contains(&it.url));
    let siblings = siblings.map(|backup| backup.url.clone()).collect();
    let prefixes = backups.iter().filter_map(|backup| prefix_of(&backup.url)).collect();
    Ok(Resolved { chosen, siblings, prefixes })
}

/// Returns the backups that have the newest state of each cell, which is usually one. `backups` are ordered
/// oldest first.
fn choose<'a>(prefix: &ObjectUrl, backups: &'a [Backup]) -> Result<Vec<&'a Backup>, String> {
    let advice = format!("name one backup from `lockstep snapshot list {}`", shell_word(&prefix.to_string()));
    let clusters: BTreeSet<String> = backups.iter().map(|it| it.header.cluster.to_string()).collect();
    if clusters.len() > 1 {
        let clusters = Vec::from_iter(clusters).join(", ");
        return Err(format!("{prefix} has backups of several clusters ({clusters}); {advice}"));
    }
    let Some(header) = backups.iter().map(|it| &it.header).max_by_key(|it| EpochRank::of_backup(it)) else {
        return Err(format!(
            "{prefix}: no such backup, and no backups below this prefix; check the path and the mount. Omit it \
             only if no backup was ever saved there"
        ));
    };
    let mut chosen: Vec<&Backup> = Vec::new();
    for cell in CellSet::all(header.cells()).iter() {
        let candidates =
            backups.iter().filter(|it| it.is_verified != Some(false) && it.contents.cells().contains(cell));
        if let Some(newest) = candidates.max_by_key(|it| it.contents.position(cell))
            && chosen.iter().all(|it| it.url != newest.url)
        {
            chosen.push(newest);
        }
    }
    let highest = EpochRank::of_backup(header);
    if chosen.iter().all(|it| EpochRank::of_backup(&it.header) < highest) {
        let epoch = highest.epoch;
        return Err(format!("{prefix} has no verified backup of its highest epoch, {epoch}; {advice}"));
    }
    for backup in &chosen {
        if let Some(other) = backups.iter().find(|other| other.header.conflicts_with(&backup.header)) {
            return Err(format!(
                "{}; {advice}",
                describe_conflict(&other.url.to_string(), &backup.url.to_string())
            ));
        }
    }
    Ok(chosen)
}

pub(super) fn describe_conflict(first: &str, second: &str) -> String {
    format!(
        "{first} and {second} have the same epoch but different bootstrap ids, \
         so the cluster was reformatted or restored between them"
    )
}

#[cfg(test)]
mod tests {
    use lockstep_wire::{BootstrapId, CellId, ClusterId, Epoch, Lineage, LogIndex, SnapshotId, Term};

    use super::*;
    use crate::backup::contents::Contents;
    use crate::backup::format::BackupHeader;

    /// Each word is a backup: its cluster, epoch and bootstrap id, and `v` if it is verified.
    fn chosen(words: &str) -> Result<String, String> {
        let backup = |word: &str| {
            let &[cluster, epoch, id, ..] = word.as_bytes() else { panic!("{word}") };
            let lineage =
                Lineage { epoch: Epoch((epoch - b'0').into()), bootstrap_id: BootstrapId([id; 16]) };
            let header = BackupHeader { cluster: ClusterId([cluster; 16]), lineages: vec![lineage] };
            Backup {
                url: format!("s3://b/{word}").parse().unwrap(),
                time_ms: 0,
                bytes: 0,
                contents: Contents::new(
                    &header,
                    [(CellId(0), SnapshotId { index: LogIndex(1), term: Term(1) })],
                ),
                header,
                is_verified: Some(word.contains('v')),
            }
        };
        let backups: Vec<Backup> = words.split_whitespace().map(backup).collect();
        choose(&"s3://b/".parse().unwrap(), &backups)
            .map(|chosen| chosen.iter().map(|it| &*it.url.key).collect())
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
