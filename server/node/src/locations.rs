//! Shares the node's directory of cells between its shards, and stores it in the background.
//!
//! The file is only a hint. A node that loses it asks the other nodes that it knows.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use lockstep_core::Directory;
use lockstep_wire::CellSet;

use crate::error::NodeError;

/// The file in the data directory.
pub const DIRECTORY_FILE: &str = "directory";
const STAGING_FILE: &str = "directory.tmp";

/// A handle to the directory. The writer's thread exits when the last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Locations {
    directory: Arc<Mutex<Directory>>,
    changed: SyncSender<()>,
}

/// Reads the stored directory of a node that was formatted with the cells `hosted`. A missing or damaged file
/// gives an empty one.
pub fn load(data: &Path, hosted: CellSet) -> Directory {
    let stored = std::fs::read(data.join(DIRECTORY_FILE)).ok();
    stored.and_then(|bytes| Directory::decode(hosted, &bytes)).unwrap_or_else(|| Directory::new(hosted))
}

impl Locations {
    /// Loads the directory, and starts the thread that stores it.
    pub(crate) fn start(data: &Path, hosted: CellSet) -> Result<(Locations, JoinHandle<()>), NodeError> {
        let directory = Arc::new(Mutex::new(load(data, hosted)));
        let (changed, changes) = sync_channel(1);
        let shared = Arc::clone(&directory);
        let data = data.to_owned();
        let write = move || {
            for () in changes {
                let mut bytes = Vec::new();
                lock(&shared).encode(&mut bytes);
                if let Err(error) = store(&data, &bytes) {
                    tracing::warn!(%error, "cannot write {}", data.join(DIRECTORY_FILE).display());
                }
            }
        };
        let thread = std::thread::Builder::new().name("directory".to_owned()).spawn(write);
        let thread = thread.map_err(NodeError::kernel("cannot spawn the directory thread"))?;
        Ok((Locations { directory, changed }, thread))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Directory> {
        lock(&self.directory)
    }

    /// Schedules a write, unless one is already waiting.
    pub(crate) fn save(&self) {
        self.changed.try_send(()).unwrap_or_default();
    }
}

fn lock(directory: &Mutex<Directory>) -> MutexGuard<'_, Directory> {
    directory.lock().unwrap_or_else(PoisonError::into_inner)
}

fn store(data: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::create(data.join(STAGING_FILE))?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(data.join(STAGING_FILE), data.join(DIRECTORY_FILE))?;
    File::open(data)?.sync_all()
}
