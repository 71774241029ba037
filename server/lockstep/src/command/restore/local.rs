//! The data directory on the command's host, which may be that of a survivor.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};

use lockstep_cli::print_stderr;
use lockstep_core::provision::delivery::InitialState;
use lockstep_core::provision::restore::{Member, StateId};
use lockstep_io::storage::ReadOnlyDirectory;
use lockstep_node::format::{FormatOptions, is_empty};
use lockstep_node::restore::{discard_interrupted, restore};
use lockstep_node::{NodeError, old_data};
use lockstep_wire::{ClusterId, Epoch};

use super::source::Source;
use super::{HOW_TO_EMPTY, fail};
use crate::command::failure::Failure;
use crate::command::snapshot::{ReadOptions, StoppedNode};
use crate::command::wal;

#[derive(Default)]
pub(super) struct LocalDirectory {
    data: PathBuf,
    /// Keeps the node from starting on its old data, and a second command from moving it.
    lock: Option<ReadOnlyDirectory>,
    /// What the directory holds. `None` if its node is running, and so answers for itself.
    pub(super) member: Option<Member>,
    /// The cluster whose old data must be moved aside.
    old_cluster: Option<ClusterId>,
    /// The epoch of the latest restore that has moved old data aside.
    pub(super) moved_for: Option<Epoch>,
    /// The subdirectories that an operator has filled, unless they hold a restore that never started.
    pub(super) unused_directories: Vec<PathBuf>,
    /// The highest [`StoppedNode::outlived_epoch`] of the directory and its subdirectories.
    pub(super) outlived_epochs: BTreeMap<ClusterId, Epoch>,
    /// The survivor's state, wherever its data is now.
    pub(super) source: Option<Source>,
}

impl LocalDirectory {
    /// Reads the directory. If its node is stopped, also locks it, and tidies up after an interrupted restore.
    pub(super) fn open(data: &Path, is_stopped: bool) -> Result<LocalDirectory, Failure> {
        let member = is_stopped.then_some(Member::Local);
        let mut local = LocalDirectory { data: data.to_owned(), member, ..LocalDirectory::default() };
        if !data.try_exists().map_err(failed(data))? {
            return Ok(local);
        }
        if is_stopped {
            local.lock_and_read()?;
        }
        local.moved_for = old_data::latest(data).map_err(failed(data))?;
        // A rerun needs the sources of the first run.
        if let Some(epoch) = local.moved_for.filter(|_| local.old_cluster.is_none()) {
            let path = old_data::path(data, epoch);
            let node = read(&path, "move it out of the data directory")?;
            local.record_outlived_epoch(&node);
            local.source = into_source(&path, node)?;
        }
        local.read_unused_directories();
        Ok(local)
    }

    fn lock_and_read(&mut self) -> Result<(), Failure> {
        let data = &self.data.clone();
        discard_interrupted(data)?;
        let lock = self.lock.insert(ReadOnlyDirectory::open(data).map_err(failed(data))?);
        lock.lock().map_err(failed(data))?;
        old_data::finish_move(data).map_err(failed(data))?;
        if is_empty(data)? {
            return Ok(());
        }
        let node = read(data, HOW_TO_EMPTY)?;
        self.record_outlived_epoch(&node);
        if is_unstarted_restore(&node) {
            self.member = Some(Member::Restored(StateId::of(node.header.cluster, &node.states)));
        } else {
            self.old_cluster = Some(node.header.cluster);
            self.source = into_source(data, node)?;
        }
        Ok(())
    }

    /// A subdirectory that cannot be read may still have a survivor's data.
    fn read_unused_directories(&mut self) {
        for path in old_data::moved_by_hand(&self.data) {
            if let Ok(node) = replay(&path) {
                self.record_outlived_epoch(&node);
                if is_unstarted_restore(&node) {
                    continue;
                }
            }
            self.unused_directories.push(path);
        }
    }

    fn record_outlived_epoch(&mut self, node: &StoppedNode) {
        if let Some(epoch) = node.outlived_epoch {
            let highest = self.outlived_epochs.entry(node.header.cluster).or_default();
            *highest = epoch.max(*highest);
        }
    }

    /// Returns where a restore with `epoch` would move the old data, if there is any.
    pub(super) fn destination(&self, epoch: Epoch) -> Option<PathBuf> {
        self.old_cluster.map(|_| old_data::path(&self.data, epoch))
    }

    /// Refuses to move the data of another cluster. For a drill, that includes the original one.
    pub(super) fn check_cluster(&self, cluster: ClusterId) -> Result<(), Failure> {
        match self.old_cluster {
            Some(other) if other != cluster => fail(format!(
                "nothing was changed: {} has data of cluster {other}, but this command creates cluster \
                 {cluster}; check `data` in the configuration",
                self.data.display()
            )),
            _ => Ok(()),
        }
    }

    /// Moves any old data aside, and writes the restored state.
    pub(super) fn fill(
        &mut self,
        options: &FormatOptions,
        epoch: Epoch,
        states: &mut [InitialState],
    ) -> Result<(), Failure> {
        if let Some(destination) = self.destination(epoch) {
            print_stderr(&format!("moving the old data to {}", destination.display()));
            old_data::move_aside(&self.data, epoch).map_err(failed(&destination))?;
            self.moved_for = Some(epoch);
        }
        // Formatting takes the lock again. A node that starts in between finds no data, and waits.
        self.lock = None;
        let formatted = restore(&self.data, options, states).or_else(|error| {
            fail(format!(
                "{error}. Keep any subdirectory `before-epoch-N`, because the restore still needs it"
            ))
        })?;
        print_stderr(&format!("filled {}, {formatted}", self.data.display()));
        formatted.warning.iter().for_each(|warning| print_stderr(warning));
        Ok(())
    }
}

fn is_unstarted_restore(node: &StoppedNode) -> bool {
    node.header.lineages.iter().all(|it| it.epoch > Epoch(0) && !it.is_bootstrapped())
}

fn replay(path: &Path) -> Result<StoppedNode, Failure> {
    print_stderr(&format!("reading {}", path.display()));
    StoppedNode::read(path, &mut wal::open(path)?, ReadOptions::default())
}

fn read(path: &Path, how_to_omit: &str) -> Result<StoppedNode, Failure> {
    replay(path).map_err(|failure| Failure {
        message: format!("{}\nTo restore without {}, {how_to_omit}", failure.message, path.display()),
        ..failure
    })
}

fn into_source(path: &Path, node: StoppedNode) -> Result<Option<Source>, Failure> {
    if node.states.is_empty() {
        return Ok(None);
    }
    Ok(Some(Source { path: path.to_owned(), file: node.into_backup().map_err(failed(path))? }))
}

fn failed<E: Display>(path: &Path) -> impl Fn(E) -> Failure {
    move |error| Failure::new(format!("{}: {error}", path.display()))
}

impl From<NodeError> for Failure {
    fn from(error: NodeError) -> Failure {
        Failure::new(error.to_string())
    }
}
