//! Samples the memory and disk usage of local nodes.
//!
//! A process or directory that disappears during the run reads as zero.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use lockstep_local::process::rss_bytes;
use serde::Serialize;

/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;

/// A periodically sampled size in bytes.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Gauge {
    /// The pid or path.
    pub(crate) label: String,
    /// The baseline sample.
    pub(crate) first: u64,
    pub(crate) max: u64,
    pub(crate) last: u64,
    #[serde(skip)]
    source: Source,
}

#[derive(Clone, Debug)]
enum Source {
    Process(u32),
    Directory(PathBuf),
}

impl Gauge {
    /// Tracks the resident memory of a process.
    pub(crate) fn of_process(id: u32) -> anyhow::Result<Gauge> {
        Gauge::new(id.to_string(), Source::Process(id))
    }

    /// Tracks the disk usage of a directory.
    pub(crate) fn of_directory(path: &Path) -> anyhow::Result<Gauge> {
        Gauge::new(path.display().to_string(), Source::Directory(path.to_owned()))
    }

    fn new(label: String, source: Source) -> anyhow::Result<Gauge> {
        let first = source.read().with_context(|| label.clone())?;
        Ok(Gauge { label, first, max: first, last: first, source })
    }

    pub(crate) fn sample(&mut self) -> u64 {
        // Fails after a node restart, because the pid changes.
        self.last = self.source.read().unwrap_or(0);
        self.max = self.max.max(self.last);
        self.last
    }

    pub(crate) fn reset_baseline(&mut self) {
        self.first = self.sample();
    }
}

impl Source {
    fn read(&self) -> io::Result<u64> {
        match self {
            Source::Process(id) => rss_bytes(*id),
            Source::Directory(path) => directory_bytes(path),
        }
    }
}

/// Returns the disk space allocated to a file.
pub(crate) fn allocated_bytes(metadata: &fs::Metadata) -> u64 {
    metadata.blocks() * STAT_BLOCK_BYTES
}

fn directory_bytes(path: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        bytes += match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => directory_bytes(&entry.path())?,
            Ok(metadata) => allocated_bytes(&metadata),
            Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
            Err(error) => return Err(error),
        };
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_gauge_reports_memory() {
        let mut gauge = Gauge::of_process(std::process::id()).expect("read process memory usage");
        assert!(gauge.first > 0 && gauge.sample() > 0 && gauge.max >= gauge.first);
    }

    #[test]
    fn directory_gauge_tracks_usage_and_peak() {
        let directory = tempfile::tempdir().expect("a directory");
        fs::create_dir(directory.path().join("node")).expect("a directory");
        let mut gauge = Gauge::of_directory(directory.path()).expect("the directory exists");
        assert_eq!(gauge.first, 0);
        let file = directory.path().join("node/file");
        fs::write(&file, vec![1; 100_000]).expect("a file");
        assert!((100_000..200_000).contains(&gauge.sample()), "{gauge:?}");
        gauge.reset_baseline();
        fs::remove_file(&file).expect("remove file");
        assert_eq!(gauge.sample(), 0);
        assert!(gauge.max >= 100_000 && gauge.first == gauge.max && gauge.last == 0, "{gauge:?}");
    }

    #[test]
    fn missing_directory_is_rejected() {
        let error = Gauge::of_directory(Path::new("/nowhere/at/all")).expect_err("the directory is missing");
        assert!(error.to_string().contains("/nowhere/at/all"), "{error}");
    }
}
