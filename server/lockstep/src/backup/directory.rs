//! A store in the file system, such as an NFS mount. A key is an absolute path.
//!
//! An object gets its name only once it is durable. All I/O runs on other threads, so that the callers'
//! timeouts also work on a mount that hangs.

use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, fchown};
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use tempfile::TempPath;

use super::file::create_partial;
use super::listing::Entry;
use super::store::{ErrorKind, Object, Parts, Store, StoreError};
use super::url::ObjectUrl;

/// A series has the levels `CLUSTER/epoch-N/FILE`.
const DEPTH_MAX: usize = 3;

/// To a process in systemd's sandbox, a writable file system appears to be read-only.
pub(super) const READ_ONLY_ADVICE: &str = "check that the backup directory is mounted read-write. Under \
    systemd, it must also be in the unit's ReadWritePaths, and exist when the node starts";

pub(super) struct Directory {
    /// The location that the user named. It is never created, because its absence may mean a missing mount.
    pub(super) root: ObjectUrl,
}

#[async_trait]
impl Store for Directory {
    async fn list(&self, prefix: &ObjectUrl) -> Result<Vec<Object>, StoreError> {
        blocking(&self.root, |root| fs::metadata(&root.key)).await.map_err(|error| StoreError {
            message: format!("{}; check that the backup directory exists and is mounted", error.message),
            ..error
        })?;
        blocking(prefix, |prefix| walk(prefix, DEPTH_MAX)).await
    }

    async fn head(&self, url: &ObjectUrl) -> Result<Object, StoreError> {
        blocking(url, |url| match fs::metadata(&url.key)? {
            metadata if metadata.is_file() => object(url.clone(), &metadata),
            _ => Err(io::Error::new(io::ErrorKind::NotFound, "not a regular file")),
        })
        .await
    }

    async fn read(&self, object: &Object, range: Range<u64>) -> Result<Vec<u8>, StoreError> {
        let listed = object.e_tag.clone();
        blocking(&object.url, move |url| {
            let file = File::open(&url.key)?;
            if Some(version(&file.metadata()?)) != listed {
                return Err(io::Error::new(io::ErrorKind::NotFound, "the file was replaced"));
            }
            let mut bytes = vec![0; usize::try_from(range.end - range.start).map_err(io::Error::other)?];
            file.read_exact_at(&mut bytes, range.start)?;
            Ok(bytes)
        })
        .await
    }

    async fn put_empty(&self, url: &ObjectUrl) -> Result<(), StoreError> {
        self.put_parts(url).await?.complete().await
    }

    async fn create_new(&self, url: &ObjectUrl, id: String) -> Result<bool, StoreError> {
        let created = blocking(url, move |url| {
            let directory = create_parents(url)?;
            let file = match File::create_new(&url.key) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(false),
                result => result?,
            };
            inherit_owner(&file, directory)?;
            (&file).write_all(id.as_bytes())?;
            file.sync_all()?;
            File::open(directory)?.sync_all().map(|()| true)
        });
        created.await
    }

    async fn put_parts(&self, url: &ObjectUrl) -> Result<Box<dyn Parts>, StoreError> {
        let partial = blocking(url, |url| {
            let directory = create_parents(url)?;
            let (file, path) = create_partial(directory)?;
            inherit_owner(&file, directory)?;
            Ok(PartialFile { url: url.clone(), file: Arc::new(file), path: Some(path) })
        });
        Ok(Box::new(partial.await?))
    }

    async fn delete(&self, url: &ObjectUrl) -> Result<(), StoreError> {
        blocking(url, |url| if_present(fs::remove_file(&url.key)).map(drop)).await
    }
}

struct PartialFile {
    url: ObjectUrl,
    file: Arc<File>,
    /// Deletes the file when dropped.
    path: Option<TempPath>,
}

#[async_trait]
impl Parts for PartialFile {
    fn append(&mut self, part: Vec<u8>) -> BoxFuture<'static, Result<(), StoreError>> {
        let url = self.url.clone();
        let file = Arc::clone(&self.file);
        Box::pin(async move { blocking(&url, move |_| (&*file).write_all(&part)).await })
    }

    async fn complete(&mut self) -> Result<(), StoreError> {
        let file = Arc::clone(&self.file);
        let path = self.path.take().expect("an upload ends only once");
        blocking(&self.url, move |url| {
            file.sync_all()?;
            path.persist(&url.key)?;
            File::open(parent(Path::new(&url.key)))?.sync_all()
        })
        .await
    }

    async fn abort(&mut self) {
        if let Some(path) = self.path.take() {
            let _ = blocking(&self.url, |_| path.close()).await;
        }
    }
}

async fn blocking<T: Send + 'static>(
    url: &ObjectUrl,
    operation: impl FnOnce(&ObjectUrl) -> io::Result<T> + Send + 'static,
) -> Result<T, StoreError> {
    let owned = url.clone();
    let result = tokio::task::spawn_blocking(move || operation(&owned)).await;
    result.expect("a file operation does not panic").map_err(|error| {
        let kind = match error.kind() {
            io::ErrorKind::NotFound => ErrorKind::Gone,
            io::ErrorKind::PermissionDenied => ErrorKind::Denied,
            _ => ErrorKind::Other,
        };
        let message = match error.kind() {
            io::ErrorKind::ReadOnlyFilesystem => format!("{url}: {error}; {READ_ONLY_ADVICE}"),
            _ => format!("{url}: {error}"),
        };
        StoreError { kind, message }
    })
}

/// Lists the files up to `depth` levels below a directory. Hidden names are partial files, or a filer's own
/// snapshots.
fn walk(directory: &ObjectUrl, depth: usize) -> io::Result<Vec<Object>> {
    let mut objects = Vec::new();
    for entry in if_present(fs::read_dir(&directory.key))?.into_iter().flatten() {
        let name = entry?.file_name();
        let Some(name) = name.to_str().filter(|name| !name.starts_with('.') && *name != "lost+found") else {
            continue;
        };
        let url = directory.join(name);
        match if_present(fs::metadata(&url.key))? {
            Some(metadata) if metadata.is_file() => objects.push(object(url, &metadata)?),
            Some(metadata) if metadata.is_dir() && depth > 1 => objects.extend(walk(&url, depth - 1)?),
            Some(_) | None => {}
        }
    }
    Ok(objects)
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn object(url: ObjectUrl, metadata: &Metadata) -> io::Result<Object> {
    let uploaded_ms = Entry::starting_at(metadata.modified()?).started_ms;
    Ok(Object { url, bytes: metadata.len(), uploaded_ms, e_tag: Some(version(metadata)) })
}

/// Files are replaced by renaming, and never modified.
fn version(metadata: &Metadata) -> String {
    format!("{}-{}", metadata.ino(), metadata.len())
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

/// Creates the two directories above an object, and returns the inner one.
fn create_parents(url: &ObjectUrl) -> io::Result<&Path> {
    let directory = parent(Path::new(&url.key));
    create_directory(parent(directory))?;
    create_directory(directory).map(|()| directory)
}

fn create_directory(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
        result => result?,
    }
    let flags = rustix::fs::OFlags::DIRECTORY | rustix::fs::OFlags::NOFOLLOW | rustix::fs::OFlags::CLOEXEC;
    inherit_owner(&rustix::fs::open(path, flags, rustix::fs::Mode::empty())?.into(), parent(path))?;
    File::open(parent(path))?.sync_all()
}

/// Keeps a series readable for the nodes after root has added to it. Other users cannot give a file away.
fn inherit_owner(file: &File, directory: &Path) -> io::Result<()> {
    let _ = fchown(file, Some(directory.metadata()?.uid()), None);
    Ok(())
}
