//! The operations that backups need from an object store or a directory.

use std::ops::Range;

use async_trait::async_trait;
use futures_util::future::BoxFuture;

use super::url::ObjectUrl;

/// A failed operation.
#[derive(Debug)]
pub(crate) struct StoreError {
    pub(crate) kind: ErrorKind,
    /// Names the object, and contains no credentials.
    pub(crate) message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorKind {
    /// The object does not exist, or was replaced after it was listed.
    Gone,
    /// The store rejected the credentials.
    Denied,
    /// The store returned other data than was uploaded.
    Corrupt,
    /// The store shows that the cluster has had newer state than it has now.
    RolledBack,
    Other,
}

impl StoreError {
    pub(super) fn other(message: String) -> StoreError {
        StoreError { kind: ErrorKind::Other, message }
    }
}

/// One version of an object.
pub(crate) struct Object {
    pub(super) url: ObjectUrl,
    pub(crate) bytes: u64,
    /// Upload time in Unix milliseconds.
    pub(super) uploaded_ms: u64,
    pub(super) e_tag: Option<String>,
}

/// A client for one bucket or directory. Every request to a bucket has a timeout and a bounded number of
/// retries.
#[async_trait]
pub(crate) trait Store: Sync {
    /// Lists the objects below a prefix, at least to the depth of a series.
    async fn list(&self, prefix: &ObjectUrl) -> Result<Vec<Object>, StoreError>;

    async fn head(&self, url: &ObjectUrl) -> Result<Object, StoreError>;

    /// Reads a range. Fails if the object has been replaced.
    async fn read(&self, object: &Object, range: Range<u64>) -> Result<Vec<u8>, StoreError>;

    async fn put_empty(&self, url: &ObjectUrl) -> Result<(), StoreError>;

    /// Creates an object, or returns `false` if it exists. Of concurrent callers, only one creates it, unless a
    /// bucket lacks conditional writes. The object contains `id`, which must be unique, so that a caller can
    /// recognize its own after a lost reply.
    async fn create_new(&self, url: &ObjectUrl, id: String) -> Result<bool, StoreError>;

    async fn put_parts(&self, url: &ObjectUrl) -> Result<Box<dyn Parts>, StoreError>;

    /// Succeeds if the object does not exist.
    async fn delete(&self, url: &ObjectUrl) -> Result<(), StoreError>;

    async fn exists(&self, url: &ObjectUrl) -> Result<bool, StoreError> {
        match self.head(url).await {
            Ok(_) => Ok(true),
            Err(error) if error.kind == ErrorKind::Gone => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// A multipart upload. The object appears only when the upload completes.
#[async_trait]
pub(crate) trait Parts: Send {
    /// The previous part must have completed.
    fn append(&mut self, part: Vec<u8>) -> BoxFuture<'static, Result<(), StoreError>>;

    async fn complete(&mut self) -> Result<(), StoreError>;

    /// Tries to remove the parts.
    async fn abort(&mut self);
}
