//! Transfers backups to and from S3, one part at a time.
//!
//! Invariants:
//! - An object appears only when its multipart upload completes.
//! - Every request has a timeout and a bounded number of retries.
//! - An error contains no request URL, and only the code and message of a response, because the rest can contain
//!   credentials.

use std::error::Error;
use std::io::{self, Cursor, Read};
use std::ops::Range;
use std::time::Duration;

use futures_util::TryStreamExt;
use lockstep_cli::backup::ObjectUrl;
use lockstep_cli::exit;
use lockstep_tls::PemFile;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::path::Path;
use object_store::{
    Certificate, ClientOptions, GetOptions, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt,
    PutPayload, RetryConfig,
};
use sha2::{Digest, Sha256};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

/// Size of an uploaded part or a downloaded range. S3 allows 10,000 parts, so a backup can have 78 GiB.
const PART_BYTES: usize = 8 << 20;
const RETRIES_MAX: usize = 5;
/// No retry starts later than this after a request's first attempt.
const RETRY_TIMEOUT: Duration = Duration::from_secs(45);
/// Time allowed to clean up after a failure.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum length of the store's own explanation in an error.
const REASON_CHARS_MAX: usize = 200;

/// An error message and exit code.
pub(crate) type StoreError = (String, u8);

/// A client for one bucket.
pub(crate) struct Store(AmazonS3);

impl Store {
    /// Configures a client from the `AWS_*` environment variables.
    pub(crate) fn open(url: &ObjectUrl) -> Result<Store, StoreError> {
        // reqwest uses the process-wide provider. This fails only if one is already installed.
        #[allow(
            deprecated,
            reason = "ring has no post-quantum key exchange, but builds much faster than aws-lc"
        )]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let builder = builder_from_env().map_err(|message| (format!("{url}: {message}"), exit::FAILED))?;
        let retry =
            RetryConfig { max_retries: RETRIES_MAX, retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
        builder.with_bucket_name(&url.bucket).with_retry(retry).build().map(Store).map_err(failed(url))
    }

    /// Lists the objects below a prefix, at any depth.
    pub(super) async fn list(&self, prefix: &ObjectUrl) -> Result<Vec<ObjectMeta>, StoreError> {
        self.0.list(Some(&path(prefix))).try_collect().await.map_err(failed(prefix))
    }

    pub(crate) async fn exists(&self, url: &ObjectUrl) -> Result<bool, StoreError> {
        match self.0.head(&path(url)).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(failed(url)(error)),
        }
    }

    /// Reads a range. Fails if the object has been replaced.
    pub(super) async fn read(&self, object: &ObjectMeta, range: Range<u64>) -> object_store::Result<Vec<u8>> {
        let options =
            GetOptions { range: Some(range.into()), if_match: object.e_tag.clone(), ..GetOptions::default() };
        Ok(self.0.get_opts(&object.location, options).await?.bytes().await?.into())
    }

    /// Reads the part that starts at `offset`. It is empty at the end of the object.
    async fn read_part(&self, object: &ObjectMeta, offset: u64) -> object_store::Result<Vec<u8>> {
        let range = offset..object.size.min(offset + PART_BYTES as u64);
        if range.is_empty() { Ok(Vec::new()) } else { self.read(object, range).await }
    }

    pub(super) async fn put_empty(&self, url: &ObjectUrl) -> Result<(), StoreError> {
        self.0.put(&path(url), PutPayload::new()).await.map(drop).map_err(failed(url))
    }

    pub(super) async fn delete(&self, url: &ObjectUrl) -> Result<(), StoreError> {
        match self.0.delete(&path(url)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(failed(url)(error)),
        }
    }
}

fn path(url: &ObjectUrl) -> Path {
    Path::parse(&url.key).expect("ObjectUrl validates the key")
}

/// Like [`AmazonS3Builder::from_env`], but ignores empty variables and rejects values that would cause a panic.
fn builder_from_env() -> Result<AmazonS3Builder, String> {
    let var = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let endpoint = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"].into_iter().find_map(var);
    let is_valid = |url: reqwest::Url| {
        matches!(url.scheme(), "http" | "https") && url.username().is_empty() && url.password().is_none()
    };
    if endpoint.as_ref().is_some_and(|endpoint| !endpoint.parse().is_ok_and(is_valid)) {
        return Err("AWS_ENDPOINT_URL must have the form https://HOST[:PORT]".to_owned());
    }
    let is_plaintext = endpoint.is_some_and(|endpoint| endpoint.starts_with("http://"));
    // Loading the system's CAs fails if there are none, as in a minimal container.
    let mut options = ClientOptions::new()
        .with_allow_http(is_plaintext)
        .with_no_system_certificates(is_plaintext && var("AWS_ACCESS_KEY_ID").is_some());
    if let Some(file) = var("AWS_CA_BUNDLE") {
        let roots = PemFile::read(file.as_ref()).and_then(|pem| pem.chain());
        for root in roots.map_err(|error| format!("AWS_CA_BUNDLE: {error}"))? {
            let root = Certificate::from_der(&root).map_err(|error| format!("AWS_CA_BUNDLE: {error}"))?;
            options = options.with_root_certificate(root);
        }
        options = options.with_no_system_certificates(true);
    }
    let mut builder = AmazonS3Builder::new().with_client_options(options);
    // Object Lock requires checksums. The AWS SDKs use the same variable for stores that reject them.
    if !var("AWS_REQUEST_CHECKSUM_CALCULATION").is_some_and(|it| it.eq_ignore_ascii_case("when_required")) {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    for (name, value) in std::env::vars_os().filter(|(_, value)| !value.is_empty()) {
        let (name, value) = (name.to_string_lossy(), value.to_string_lossy());
        if name.starts_with("AWS_")
            && let Ok(key) = name.to_ascii_lowercase().parse::<AmazonS3ConfigKey>()
        {
            if value.trim() != value || !matches!(key, AmazonS3ConfigKey::Client(_)) && value.contains('\n') {
                return Err(format!("{name} contains a line break or surrounding whitespace"));
            }
            builder = builder.with_config(key, value);
        }
    }
    Ok(builder)
}

/// Describes a failed request for `url`.
pub(super) fn failed(url: &ObjectUrl) -> impl Fn(object_store::Error) -> StoreError {
    move |error| {
        let chain = std::iter::successors(Some(&error as &dyn Error), |error| (*error).source());
        let chain: Vec<String> = chain.map(ToString::to_string).collect();
        let secrets = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
        let secrets: Vec<String> = secrets.into_iter().filter_map(|name| std::env::var(name).ok()).collect();
        let (cause, code) = describe(&chain, &secrets);
        (format!("{url}: {cause}"), code)
    }
}

/// Returns the code and message of an S3 error response in parentheses, or an empty string.
fn s3_reason(response: &str, secrets: &[String]) -> String {
    let element = |name: &str| {
        let (_, rest) = response.split_once(&format!("<{name}>"))?;
        Some(rest.split_once(&format!("</{name}>"))?.0)
    };
    let mut reason = ["Code", "Message"].into_iter().filter_map(element).collect::<Vec<_>>().join(": ");
    for secret in secrets.iter().filter(|secret| !secret.is_empty()) {
        reason = reason.replace(secret, "***");
    }
    let reason: String = reason.chars().filter(|it| !it.is_control()).take(REASON_CHARS_MAX).collect();
    if reason.is_empty() { reason } else { format!(" ({reason})") }
}

/// Reduces a chain of error messages to the HTTP status and the store's reason, or else to the root cause.
fn describe(chain: &[String], secrets: &[String]) -> StoreError {
    let root = chain.last().expect("a chain has at least one error");
    let reason = s3_reason(root, secrets);
    let status = root.split_once("status code: ").and_then(|(_, rest)| rest.split(':').next());
    let cause = match status {
        Some(status) if status.starts_with("401") || status.starts_with("403") => {
            let advice = "check the AWS credentials and their permissions";
            return (format!("the store responded with {status}{reason}; {advice}"), exit::DENIED);
        }
        Some(status) if status.starts_with("404") => format!("no such bucket or object{reason}"),
        Some(status) => format!("the store responded with {status}{reason}"),
        None if root.contains("error response") => format!("the store responded with an error{reason}"),
        None if chain[0].contains("/latest/api/token") => {
            "no credentials found; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".to_owned()
        }
        None if chain[0].contains("HTTP error") => format!("the request to the store failed: {root}"),
        None => root.clone(),
    };
    (cause, exit::FAILED)
}

/// A multipart upload with at most one part in flight.
pub(super) struct Upload {
    store: Store,
    url: ObjectUrl,
    parts: Box<dyn MultipartUpload>,
    in_flight: JoinSet<object_store::Result<()>>,
    digest: Sha256,
    is_complete: bool,
    /// Whether to keep a complete object that could not be read back, because it replaced an older one.
    keeps_unverified: bool,
}

impl Upload {
    pub(super) async fn start(store: Store, url: ObjectUrl, is_forced: bool) -> Result<Upload, StoreError> {
        let exists = store.exists(&url).await?;
        if exists && !is_forced {
            return Err((format!("{url} already exists; choose another name or pass --force"), exit::FAILED));
        }
        let parts = store.0.put_multipart(&path(&url)).await.map_err(failed(&url))?;
        let (in_flight, digest) = (JoinSet::new(), Sha256::new());
        Ok(Upload { store, url, parts, in_flight, digest, is_complete: false, keeps_unverified: exists })
    }

    /// Uploads the full parts at the start of `buffer`, and removes them. Cancellation loses no data.
    pub(super) async fn drain(&mut self, buffer: &mut Vec<u8>) -> Result<(), StoreError> {
        while buffer.len() >= PART_BYTES {
            self.flush().await?;
            let rest = buffer.split_off(PART_BYTES);
            self.send(std::mem::replace(buffer, rest));
        }
        Ok(())
    }

    fn send(&mut self, part: Vec<u8>) {
        self.digest.update(&part);
        self.in_flight.spawn(self.parts.put_part(part.into()));
    }

    async fn flush(&mut self) -> Result<(), StoreError> {
        while let Some(sent) = self.in_flight.join_next().await {
            sent.expect("an upload task does not panic").map_err(failed(&self.url))?;
        }
        Ok(())
    }

    /// Uploads the remaining bytes, completes the object, and reads it back. Returns its size in bytes.
    pub(super) async fn finish(&mut self, mut rest: Vec<u8>) -> Result<u64, StoreError> {
        self.drain(&mut rest).await?;
        self.flush().await?;
        if !rest.is_empty() {
            self.send(rest);
            self.flush().await?;
        }
        self.parts.complete().await.map_err(failed(&self.url))?;
        self.is_complete = true;
        let unverified = |error| {
            let (message, code) = failed(&self.url)(error);
            (format!("cannot verify the upload: {message}"), code)
        };
        let object = self.store.0.head(&path(&self.url)).await.map_err(unverified)?;
        let mut digest = Sha256::new();
        for offset in (0..object.size).step_by(PART_BYTES) {
            digest.update(self.store.read_part(&object, offset).await.map_err(unverified)?);
        }
        if digest.finalize() != self.digest.finalize_reset() {
            self.keeps_unverified = false;
            let message = format!("{}: the store returned different data than was uploaded", self.url);
            return Err((message, exit::CORRUPT));
        }
        Ok(object.size)
    }

    /// Tries to remove the parts or the object of a failed upload.
    pub(super) async fn discard(mut self) {
        self.in_flight.shutdown().await;
        let discard = async {
            if !self.is_complete {
                let _ = self.parts.abort().await;
            } else if !self.keeps_unverified {
                let _ = self.store.delete(&self.url).await;
            }
        };
        let _ = tokio::time::timeout(DISCARD_TIMEOUT, discard).await;
    }
}

/// A blocking reader of an object. It cannot be used inside a runtime.
pub(super) struct Download {
    store: Store,
    url: ObjectUrl,
    object: ObjectMeta,
    part: Cursor<Vec<u8>>,
    next_offset: u64,
    runtime: Runtime,
}

impl Download {
    pub(super) fn open(url: &ObjectUrl) -> Result<Download, StoreError> {
        if url.is_prefix() {
            return Err((
                format!("{url} is a prefix; choose a backup from `lockstep snapshot list {url}`"),
                2,
            ));
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime =
            runtime.map_err(|error| (format!("cannot start the async runtime: {error}"), exit::FAILED))?;
        let store = Store::open(url)?;
        let object = runtime.block_on(store.0.head(&path(url))).map_err(failed(url))?;
        Ok(Download { store, url: url.clone(), object, part: Cursor::default(), next_offset: 0, runtime })
    }
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.part.position() == self.part.get_ref().len() as u64 {
            self.part = Cursor::default();
            let part = self.runtime.block_on(self.store.read_part(&self.object, self.next_offset));
            let part = part.map_err(|error| {
                // The caller names the object.
                io::Error::other(failed(&self.url)(error).0.replacen(&format!("{}: ", self.url), "", 1))
            })?;
            self.next_offset += part.len() as u64;
            self.part = Cursor::new(part);
        }
        self.part.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// AWS quotes the access key and the session token when it rejects a signature.
    #[test]
    fn errors_show_the_reason_without_credentials() {
        let body = "<Error><Code>SignatureDoesNotMatch</Code><Message>bad key AKIA1</Message><CanonicalRequest>token:hunter2</CanonicalRequest>";
        for (prefix, code) in [
            ("Server returned non-2xx status code: 403 Forbidden", exit::DENIED),
            ("Server returned non-2xx status code: 400 Bad Request", exit::FAILED),
            ("Server returned error response", exit::FAILED),
        ] {
            let (message, found) = describe(&[format!("{prefix}: {body}")], &["AKIA1".to_owned()]);
            assert!(
                message.contains("(SignatureDoesNotMatch: bad key ***)") && !message.contains("hunter2"),
                "{message}"
            );
            assert_eq!(found, code);
        }
    }
}
