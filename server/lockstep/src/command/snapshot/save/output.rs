//! The destination of a backup: a file, a stream or an object.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use lockstep_inspect::text::format_cells;
use lockstep_wire::{CellId, SnapshotId};

use super::SaveArgs;
use crate::backup::contents::Contents;
use crate::backup::file::{BackupWriter, is_stream};
use crate::backup::format::{BackupEncoder, BackupHeader};
use crate::backup::listing::{Backup, identify};
use crate::backup::open_patient_store;
use crate::backup::store::ErrorKind;
use crate::backup::transfer::Upload;
use crate::backup::url::ObjectUrl;
use crate::command::failure::Failure;

const IN_MEMORY: &str = "writing to a Vec cannot fail";
const FINISHED: &str = "the output is already finished";

/// A backup that is being written. [`Output::finish`] takes the writer.
pub(super) enum Output {
    Local(Option<BackupWriter>, PathBuf),
    Object(Option<BackupEncoder<Vec<u8>>>, Box<Upload>),
}

impl Output {
    /// Starts a backup to `url`, or else to the path in `args`.
    pub(super) async fn create(
        args: &SaveArgs,
        url: Option<ObjectUrl>,
        header: &BackupHeader,
    ) -> Result<Output, Failure> {
        let Some(url) = url else {
            let writer = BackupWriter::create(&args.file, header, args.force);
            return Ok(Output::Local(Some(writer.map_err(write_error(&args.file))?), args.file.clone()));
        };
        let upload = Upload::start(open_patient_store(&url)?, url, args.force).await?;
        let encoder = BackupEncoder::new(Vec::new(), header).expect(IN_MEMORY);
        Ok(Output::Object(Some(encoder), Box::new(upload)))
    }

    pub(super) fn is_upload(&self) -> bool {
        matches!(self, Output::Object(..))
    }

    /// See [`BackupEncoder::begin`].
    pub(super) fn begin(&mut self, cell: CellId) {
        match self {
            Output::Local(writer, _) => writer.as_mut().expect(FINISHED).begin(cell),
            Output::Object(encoder, _) => encoder.as_mut().expect(FINISHED).begin(cell),
        }
    }

    /// See [`BackupEncoder::write`]. The chunk is appended even if the future is cancelled.
    pub(super) async fn write(&mut self, id: SnapshotId, is_last: bool, bytes: &[u8]) -> Result<(), Failure> {
        match self {
            Output::Local(writer, path) => {
                writer.as_mut().expect(FINISHED).write(id, is_last, bytes).map_err(write_error(path))
            }
            Output::Object(encoder, upload) => {
                let encoder = encoder.as_mut().expect(FINISHED);
                encoder.write(id, is_last, bytes).expect(IN_MEMORY);
                Ok(upload.send_full_parts(encoder.get_mut()).await?)
            }
        }
    }

    /// Adds the addresses of `nodes`, and makes the backup durable and visible. Returns the size of an object
    /// in bytes, and otherwise 0.
    pub(super) async fn finish(&mut self, nodes: &BTreeSet<String>) -> Result<u64, Failure> {
        match self {
            Output::Local(writer, path) => {
                writer.take().expect(FINISHED).finish(nodes).map(|()| 0).map_err(write_error(path))
            }
            Output::Object(encoder, upload) => {
                Ok(upload.finish(encoder.take().expect(FINISHED).finish(nodes).expect(IN_MEMORY)).await?)
            }
        }
    }

    /// Removes what was written, if possible.
    pub(super) async fn discard(self) {
        if let Output::Object(_, upload) = self {
            upload.discard().await;
        }
    }
}

/// Returns the complete backup that `--force` would replace at `url`, or else at the path in `args`. Refuses
/// other content.
pub(super) async fn find_replaced(
    args: &SaveArgs,
    url: Option<ObjectUrl>,
) -> Result<Option<Backup>, Failure> {
    if !args.force || is_stream(&args.file) {
        return Ok(None);
    }
    let url = url.map_or_else(|| ObjectUrl::local(&args.file), Ok).map_err(Failure::usage)?;
    let store = open_patient_store(&url)?;
    let object = match store.head(&url).await {
        Err(error) if error.kind == ErrorKind::Gone => return Ok(None),
        Ok(object) if object.bytes == 0 => return Ok(None),
        object => object?,
    };
    identify(&*store, &[object]).await?.pop().map(Some).ok_or_else(|| {
        Failure::new(format!(
            "nothing was saved: {url} is not a complete, uncompressed backup, \
             so its state cannot be compared; choose another name"
        ))
    })
}

/// Refuses to replace a backup with one that has fewer cells or older state.
pub(super) fn check_contents(old: &Backup, new: &Contents) -> Result<(), Failure> {
    let lost = old.contents.newer_than(new);
    if lost.is_empty() {
        return Ok(());
    }
    Err(Failure::new(format!(
        "nothing was saved: {} has state of {} that the new backup lacks; choose another name",
        old.url,
        format_cells(&Vec::from_iter(lost.iter()))
    )))
}

/// Refuses to replace a backup that `header` does not continue. A job that runs against a recreated cluster
/// would otherwise destroy the backup that should have been restored.
pub(super) fn check_lineage(
    Backup { url, header: old, .. }: &Backup,
    header: &BackupHeader,
) -> Result<(), Failure> {
    if old.cluster == header.cluster && old.epoch() <= header.epoch() && !old.conflicts_with(header) {
        return Ok(());
    }
    Err(Failure::new(format!(
        "nothing was saved: {url} is a backup of cluster {} in epoch {}, which the source (cluster {} in \
         epoch {}) does not continue; check the endpoints, or choose another name",
        old.cluster,
        old.epoch(),
        header.cluster,
        header.epoch()
    )))
}

fn write_error(file: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| {
        let file = file.display();
        Failure::new(match error.kind() {
            io::ErrorKind::AlreadyExists => {
                format!("{file} already exists; choose another name or pass --force")
            }
            io::ErrorKind::NotFound => format!("{file}: parent directory does not exist; nothing was saved"),
            _ => format!("{file}: {error}; nothing was saved"),
        })
    }
}
