//! Backup files: the snapshots of a cluster's cells in a single file.
//!
//! A header is followed by one section per cell. Sections use the snapshot file format, so each chunk can be
//! verified on its own.
//!
//! A backup gets its final name only once it is durable, and replaces an existing file only if forced. Only
//! its owner can read it, because it contains session nonces, which are secrets.
//!
//! Streams pass through an unnamed temporary file, because the header is written last, a cell's download may
//! restart, and readers need random access.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IsTerminal, Read, Seek, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};

use lockstep_wal::disk::{DiskError, FileName, StorageRead};
use lockstep_wal::encode_snapshot_chunk;
use lockstep_wire::limit::CELLS_MAX;
use lockstep_wire::{CellId, ClusterId, LogIndex, SnapshotId, Term};
use tempfile::TempPath;

const MAGIC: &[u8; 8] = b"LSBACKUP";
/// File format version.
const VERSION: u32 = 1;
/// Header size. The header holds the magic, checksum, version, cluster id and cell count, then one row per
/// possible cell.
const HEADER_BYTES: usize = 4_096;
const CHECKSUM_OFFSET: usize = 8;
const VERSION_OFFSET: usize = 12;
const CLUSTER_OFFSET: usize = 16;
const CELLS_OFFSET: usize = 32;
const ROWS_OFFSET: usize = 64;
/// Size of a header row: section offset, section length (0 if the cell is absent), snapshot index and
/// snapshot term.
const ROW_BYTES: usize = 32;

const _: () =
    assert!(ROWS_OFFSET + CELLS_MAX * ROW_BYTES <= HEADER_BYTES, "the header must fit a row for every cell");

/// Location of one cell's snapshot in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Section {
    offset: u64,
    bytes: u64,
    id: SnapshotId,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Header {
    cluster: ClusterId,
    cells: u16,
    sections: BTreeMap<CellId, Section>,
}

impl Header {
    fn encode(&self) -> Vec<u8> {
        let mut header = vec![0; HEADER_BYTES];
        let mut put = |at: usize, bytes: &[u8]| header[at..at + bytes.len()].copy_from_slice(bytes);
        put(0, MAGIC);
        put(VERSION_OFFSET, &VERSION.to_le_bytes());
        put(CLUSTER_OFFSET, &self.cluster.0);
        put(CELLS_OFFSET, &self.cells.to_le_bytes());
        for (cell, section) in &self.sections {
            let row = ROWS_OFFSET + usize::from(cell.0) * ROW_BYTES;
            let numbers = [section.offset, section.bytes, section.id.index.0, section.id.term.0];
            for (at, number) in numbers.iter().enumerate() {
                put(row + at * 8, &number.to_le_bytes());
            }
        }
        let checksum = crc32fast::hash(&header[VERSION_OFFSET..]);
        header[CHECKSUM_OFFSET..VERSION_OFFSET].copy_from_slice(&checksum.to_le_bytes());
        header
    }

    fn decode(header: &[u8]) -> Result<Header, BackupError> {
        if header.len() < HEADER_BYTES || !header.starts_with(MAGIC) {
            return Err(BackupError::NotABackup);
        }
        let number = |at: usize, bytes: usize| {
            let mut number = [0; 8];
            number[..bytes].copy_from_slice(&header[at..at + bytes]);
            u64::from_le_bytes(number)
        };
        if number(CHECKSUM_OFFSET, 4) != u64::from(crc32fast::hash(&header[VERSION_OFFSET..HEADER_BYTES])) {
            return Err(BackupError::CorruptHeader);
        }
        if number(VERSION_OFFSET, 4) != u64::from(VERSION) {
            return Err(BackupError::UnsupportedVersion(number(VERSION_OFFSET, 4)));
        }
        let mut cluster = ClusterId::default();
        cluster.0.copy_from_slice(&header[CLUSTER_OFFSET..CELLS_OFFSET]);
        let section = |cell: u16| {
            let at = |field: usize| number(ROWS_OFFSET + usize::from(cell) * ROW_BYTES + field * 8, 8);
            let id = SnapshotId { index: LogIndex(at(2)), term: Term(at(3)) };
            (at(1) > 0).then(|| (CellId(cell), Section { offset: at(0), bytes: at(1), id }))
        };
        let cells = u16::try_from(number(CELLS_OFFSET, 2)).expect("two bytes fit in a u16");
        if usize::from(cells) > CELLS_MAX {
            return Err(BackupError::CorruptHeader);
        }
        Ok(Header { cluster, cells, sections: (0..cells).filter_map(section).collect() })
    }
}

/// An error opening a backup file.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// An I/O error occurred.
    #[error(transparent)]
    Unreadable(#[from] io::Error),
    /// The file does not start with a backup header.
    #[error("not a backup file; create one with `lockstep snapshot save`")]
    NotABackup,
    /// The path is a directory, terminal or other device.
    #[error("not a regular file or a pipe")]
    NotARegularFile,
    /// The file is truncated or has trailing bytes.
    #[error("file is {found} bytes, expected {expected}; copy it again or use another backup")]
    LengthMismatch {
        /// Actual length in bytes.
        found: u64,
        /// Length according to the header.
        expected: u64,
    },
    /// The header failed validation.
    #[error("backup header (first 4096 bytes) is corrupt; use another backup")]
    CorruptHeader,
    /// The file has a different format version.
    #[error(
        "unsupported backup format version {0} (expected {VERSION}); use the lockstep version that \
         wrote it"
    )]
    UnsupportedVersion(u64),
}

/// Returns whether `path` names a standard stream (`-`) or a pipe.
pub fn is_stream(path: &Path) -> bool {
    is_stdout(path) || path.metadata().is_ok_and(|found| found.file_type().is_fifo())
}

fn is_stdout(path: &Path) -> bool {
    path == Path::new("-") || path == Path::new("/dev/stdout")
}

fn spool_file() -> io::Result<File> {
    tempfile::tempfile().map_err(spool_error)
}

fn spool_error(error: io::Error) -> io::Error {
    io::Error::other(format!(
        "cannot buffer the backup in {} ({error}); set TMPDIR to another directory",
        std::env::temp_dir().display()
    ))
}

/// Where a finished backup goes. Each constructor also returns the file to assemble it in.
#[derive(Debug)]
enum Destination {
    File { temporary: TempPath, path: PathBuf, directory: PathBuf, is_forced: bool },
    Stream(File),
}

impl Destination {
    fn file(path: &Path, is_forced: bool) -> io::Result<(File, Destination)> {
        match path.symlink_metadata() {
            Ok(_) if !is_forced => return Err(io::ErrorKind::AlreadyExists.into()),
            Ok(found) if !found.is_file() => {
                return Err(io::Error::other("cannot overwrite: not a regular file"));
            }
            Ok(_) | Err(_) => {}
        }
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        let directory = parent.unwrap_or(Path::new(".")).to_owned();
        let file = tempfile::Builder::new().prefix(".lockstep-").suffix(".partial").tempfile_in(&directory);
        // Drop the original message, which names the temporary file.
        let (file, temporary) = file.map_err(|error| io::Error::from(error.kind()))?.into_parts();
        Ok((file, Destination::File { temporary, path: path.to_owned(), directory, is_forced }))
    }

    fn stream(path: &Path) -> io::Result<(File, Destination)> {
        let stream = match is_stdout(path) {
            true => io::stdout().as_fd().try_clone_to_owned()?.into(),
            false => File::options().write(true).open(path)?,
        };
        if stream.is_terminal() {
            return Err(io::Error::other("standard output is a terminal; redirect it or name a file"));
        }
        Ok((spool_file()?, Destination::Stream(stream)))
    }
}

/// Writes a backup. Dropping the writer before [`BackupWriter::finish`] removes the partial file.
#[derive(Debug)]
pub struct BackupWriter {
    destination: Destination,
    /// The temporary file in which the backup is assembled.
    file: File,
    /// File length up to the end of the last finished cell.
    bytes: u64,
    header: Header,
    /// The cell being written.
    cell: CellId,
    chunks: u32,
    /// Reusable buffer for one encoded chunk.
    extent: Vec<u8>,
}

impl BackupWriter {
    /// Starts a backup to a file or a [stream](is_stream).
    ///
    /// # Errors
    ///
    /// Fails if the temporary file cannot be written, or if `path` exists. With `is_forced`, `path` may be an
    /// existing regular file.
    pub fn create(path: &Path, cluster: ClusterId, cells: u16, is_forced: bool) -> io::Result<BackupWriter> {
        let (file, destination) = match is_stream(path) {
            true => Destination::stream(path)?,
            false => Destination::file(path, is_forced)?,
        };
        let mut writer = BackupWriter {
            destination,
            file,
            bytes: HEADER_BYTES as u64,
            header: Header { cluster, cells, sections: BTreeMap::new() },
            cell: CellId(0),
            chunks: 0,
            extent: Vec::new(),
        };
        // Reserve space for the header, which is written last.
        writer.file.write_all(&[0; HEADER_BYTES])?;
        Ok(writer)
    }

    /// Starts a cell's section, discarding any unfinished section.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be truncated.
    pub fn begin(&mut self, cell: CellId) -> io::Result<()> {
        self.file.set_len(self.bytes)?;
        self.file.seek(io::SeekFrom::End(0))?;
        (self.cell, self.chunks) = (cell, 0);
        Ok(())
    }

    /// Appends a snapshot chunk. The last chunk completes the cell's section.
    ///
    /// # Errors
    ///
    /// Fails if the write fails.
    pub fn write(&mut self, id: SnapshotId, is_last: bool, bytes: &[u8]) -> io::Result<()> {
        self.extent.clear();
        encode_snapshot_chunk(self.cell, id, self.chunks, is_last, bytes, &mut self.extent);
        self.chunks += 1;
        self.file.write_all(&self.extent).map_err(|error| match self.destination {
            Destination::File { .. } => error,
            Destination::Stream(_) => spool_error(error),
        })?;
        if is_last {
            let offset = self.bytes;
            self.bytes = self.file.stream_position()?;
            self.header.sections.insert(self.cell, Section { offset, bytes: self.bytes - offset, id });
        }
        Ok(())
    }

    /// Syncs the file and renames it into place, or copies it to the stream. Discards an unfinished section.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, or if the destination now exists and overwriting was not forced.
    pub fn finish(mut self) -> io::Result<()> {
        self.file.set_len(self.bytes)?;
        self.file.write_all_at(&self.header.encode(), 0)?;
        match self.destination {
            Destination::File { temporary, path, directory, is_forced } => {
                self.file.sync_all()?;
                if is_forced { temporary.persist(path) } else { temporary.persist_noclobber(path) }?;
                File::open(directory)?.sync_all()
            }
            Destination::Stream(mut stream) => {
                self.file.rewind()?;
                io::copy(&mut self.file, &mut stream)?;
                // Stdout may be redirected to a file.
                if stream.metadata()?.is_file() { stream.sync_all() } else { Ok(()) }
            }
        }
    }
}

/// An open backup, which exposes its snapshots through [`StorageRead`] like a data directory.
#[derive(Debug)]
pub struct BackupFile {
    file: File,
    header: Header,
}

impl BackupFile {
    /// Opens a backup file or [stream](is_stream) and validates its header and length.
    ///
    /// # Errors
    /// Fails if the file is unreadable or is not a valid backup.
    pub fn open(path: &Path) -> Result<BackupFile, BackupError> {
        let is_stdin = path == Path::new("-");
        let mut file =
            if is_stdin { io::stdin().as_fd().try_clone_to_owned()?.into() } else { File::open(path)? };
        let is_stream = is_stdin || is_stream(path);
        if file.is_terminal() || !(is_stream || file.metadata()?.is_file()) {
            return Err(BackupError::NotARegularFile);
        }
        let mut header = Vec::new();
        (&file).take(HEADER_BYTES as u64).read_to_end(&mut header)?;
        let header = Header::decode(&header)?;
        let ends = header.sections.values().map(|section| section.offset.saturating_add(section.bytes));
        let expected = ends.fold(HEADER_BYTES as u64, u64::max);
        if is_stream {
            // One extra byte is enough to detect trailing data.
            let mut sections = file.take(expected - HEADER_BYTES as u64 + 1);
            file = spool_file()?;
            file.write_all(&header.encode())
                .and_then(|()| io::copy(&mut sections, &mut file))
                .map_err(spool_error)?;
        }
        let found = file.metadata()?.len();
        if found != expected {
            return Err(BackupError::LengthMismatch { found, expected });
        }
        Ok(BackupFile { file, header })
    }

    /// Returns the id of the cluster that was backed up.
    pub fn cluster(&self) -> ClusterId {
        self.header.cluster
    }

    /// Returns the cluster's cell count. The file may contain fewer cells.
    pub fn cells(&self) -> u16 {
        self.header.cells
    }

    /// Returns the cells in the file with their snapshot ids.
    pub fn snapshots(&self) -> impl Iterator<Item = (CellId, SnapshotId)> {
        self.header.sections.iter().map(|(cell, section)| (*cell, section.id))
    }
}

impl StorageRead for BackupFile {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        let sections = self.header.sections.iter();
        let name = |cell: CellId, section: &Section| FileName::Snapshot { cell, index: section.id.index };
        Ok(sections.map(|(cell, section)| (name(*cell, section), section.bytes)).collect())
    }

    fn read(&mut self, file: FileName, offset: u64, bytes: &mut [u8]) -> Result<(), DiskError> {
        let FileName::Snapshot { cell, index } = file else { return Err(DiskError::NotFound) };
        let section = self.header.sections.get(&cell).filter(|section| section.id.index == index);
        let section = section.ok_or(DiskError::NotFound)?;
        if offset + bytes.len() as u64 > section.bytes {
            return Err(DiskError::EndOfFile);
        }
        self.file.read_exact_at(bytes, section.offset + offset).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => DiskError::EndOfFile,
            _ => DiskError::Io(error.raw_os_error().unwrap_or(0)),
        })
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wal::inspect_snapshot;
    use lockstep_wire::limit::SNAPSHOT_CHUNK_BYTES_MAX;

    use super::*;

    fn id(index: u64) -> SnapshotId {
        SnapshotId { index: LogIndex(index), term: Term(2) }
    }

    #[test]
    fn backup_round_trips_and_omits_unfinished_cells() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("backup");
        let mut writer = BackupWriter::create(&path, ClusterId([7; 16]), 8, false).unwrap();
        let long = vec![1; SNAPSHOT_CHUNK_BYTES_MAX];
        writer.begin(CellId(1)).unwrap();
        writer.write(id(9), false, &long).unwrap();
        writer.begin(CellId(1)).unwrap();
        writer.write(id(10), false, &long).unwrap();
        writer.write(id(10), true, b"one").unwrap();
        writer.begin(CellId(5)).unwrap();
        writer.write(id(20), true, b"five").unwrap();
        writer.begin(CellId(6)).unwrap();
        writer.write(id(30), false, &long).unwrap();
        writer.finish().unwrap();

        let mut backup = BackupFile::open(&path).unwrap();
        assert_eq!((backup.cluster(), backup.cells()), (ClusterId([7; 16]), 8));
        let snapshots: Vec<_> = backup.snapshots().collect();
        assert_eq!(snapshots, [(CellId(1), id(10)), (CellId(5), id(20))]);
        let mut read = |cell, id: SnapshotId| {
            let mut bytes = Vec::new();
            let found =
                inspect_snapshot(&mut backup, cell, id.index, &mut |chunk| bytes.extend_from_slice(chunk));
            (found.unwrap().id, bytes)
        };
        assert_eq!(read(CellId(5), id(20)), (id(20), b"five".to_vec()));
        assert_eq!(read(CellId(1), id(10)), (id(10), [&long[..], b"one"].concat()));
    }

    #[test]
    fn invalid_and_corrupt_files_are_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("backup");
        let open_error = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            BackupFile::open(&path).unwrap_err().to_string()
        };
        assert!(open_error(b"").starts_with("not a backup file"));
        assert!(open_error(&[1; HEADER_BYTES]).starts_with("not a backup file"));
        let header = Header { cluster: ClusterId([7; 16]), cells: 8, sections: BTreeMap::new() };
        let mut bytes = header.encode();
        assert_eq!(Header::decode(&bytes).unwrap(), header);
        bytes[CELLS_OFFSET] ^= 1;
        assert!(open_error(&bytes).contains("is corrupt"));
        assert!(matches!(BackupFile::open(&path.join("x")), Err(BackupError::Unreadable(_))));
        assert!(matches!(BackupFile::open(Path::new("/dev/null")), Err(BackupError::NotARegularFile)));
        let valid = header.encode();
        assert!(open_error(&[&valid[..], b"x"].concat()).contains("file is 4097 bytes, expected 4096"));
    }
}
