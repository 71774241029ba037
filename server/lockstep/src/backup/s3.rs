//! The S3 client.
//!
//! An error contains no request URL, and only the code and message of a response, because the rest can
//! contain credentials.

use std::error::Error;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::TryStreamExt;
use futures_util::future::BoxFuture;
use lockstep_tls::PemFile;
use object_store::aws::{
    AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, AwsCredentialProvider, Checksum,
};
use object_store::path::Path;
use object_store::{
    BackoffConfig, Certificate, ClientOptions, CredentialProvider, GetOptions, MultipartUpload, ObjectMeta,
    ObjectStore, ObjectStoreExt, PutMode, PutPayload, RetryConfig,
};

use super::BRIEF_RETRIES;
use super::store::{ErrorKind, Object, Parts, Store, StoreError};
use super::url::ObjectUrl;

/// The longest pause before a retry.
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// How often a conditional write is tried while the store reports a conflict, but has no object.
const CREATE_ATTEMPTS_MAX: u32 = 5;
const CREATE_PAUSE: Duration = Duration::from_millis(200);
/// Maximum length of the store's own explanation in an error.
const REASON_CHARS_MAX: usize = 200;

/// Configures a client from the `AWS_*` environment variables. It retries each request for `retry_timeout`.
pub(super) fn open(url: &ObjectUrl, retry_timeout: Duration) -> Result<Box<dyn Store>, StoreError> {
    // reqwest uses the process-wide provider. This fails only if one is already installed.
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds much faster than aws-lc")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let builder = builder_from_env().map_err(|message| StoreError::other(format!("{url}: {message}")))?;
    let build = |builder: AmazonS3Builder, retry_timeout| {
        let backoff = BackoffConfig { max_backoff: BACKOFF_MAX, ..BackoffConfig::default() };
        let retry = RetryConfig { backoff, max_retries: usize::MAX, retry_timeout };
        builder.with_bucket_name(&url.bucket).with_retry(retry).build().map_err(failed(url))
    };
    // Outside EC2, missing credentials look like an outage of the metadata service.
    let credentials = Credentials(Arc::clone(build(builder.clone(), BRIEF_RETRIES)?.credentials()));
    Ok(Box::new(Bucket(build(builder.with_credentials(Arc::new(credentials)), retry_timeout)?)))
}

/// Marks the errors of a source of credentials, which would otherwise pass for the store's.
#[derive(Debug)]
struct Credentials(AwsCredentialProvider);

#[derive(Debug, thiserror::Error)]
#[error("cannot get credentials")]
struct NoCredentials(#[source] object_store::Error);

#[async_trait]
impl CredentialProvider for Credentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let marked =
            |error| object_store::Error::Generic { store: "S3", source: Box::new(NoCredentials(error)) };
        self.0.get_credential().await.map_err(marked)
    }
}

struct Bucket(AmazonS3);

impl Bucket {
    /// Returns whether the object contains `id`, or `None` if there is no object.
    async fn contains(&self, url: &ObjectUrl, id: &str) -> object_store::Result<Option<bool>> {
        match self.0.get(&path(url)).await {
            Ok(found) => Ok(Some(found.meta.size == id.len() as u64 && found.bytes().await? == id)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

#[async_trait]
impl Store for Bucket {
    async fn list(&self, prefix: &ObjectUrl) -> Result<Vec<Object>, StoreError> {
        let objects = self.0.list(Some(&path(prefix))).map_ok(|meta| object(&prefix.bucket, meta));
        objects.try_collect().await.map_err(failed(prefix))
    }

    async fn head(&self, url: &ObjectUrl) -> Result<Object, StoreError> {
        self.0.head(&path(url)).await.map(|meta| object(&url.bucket, meta)).map_err(failed(url))
    }

    async fn read(&self, object: &Object, range: Range<u64>) -> Result<Vec<u8>, StoreError> {
        let options =
            GetOptions { range: Some(range.into()), if_match: object.e_tag.clone(), ..GetOptions::default() };
        let response = self.0.get_opts(&path(&object.url), options).await.map_err(failed(&object.url))?;
        response.bytes().await.map(Vec::from).map_err(failed(&object.url))
    }

    async fn put_empty(&self, url: &ObjectUrl) -> Result<(), StoreError> {
        self.0.put(&path(url), PutPayload::new()).await.map(drop).map_err(failed(url))
    }

    async fn create_new(&self, url: &ObjectUrl, id: String) -> Result<bool, StoreError> {
        let payload = PutPayload::from(id.clone());
        let mut has_failed = false;
        for _ in 0..CREATE_ATTEMPTS_MAX {
            let Err(error) = self.0.put_opts(&path(url), payload.clone(), PutMode::Create.into()).await
            else {
                return Ok(true);
            };
            // The conflict may be with an earlier attempt of this request, or with a write that then failed.
            let is_conflict = matches!(error, object_store::Error::AlreadyExists { .. });
            match self.contains(url, &id).await {
                Ok(Some(is_ours)) => return Ok(is_ours),
                Ok(None) if is_conflict => tokio::time::sleep(CREATE_PAUSE).await,
                Ok(None) if rejects_condition(&error) => {
                    return self.0.put(&path(url), payload).await.map(|_| true).map_err(failed(url));
                }
                // Each attempt has its own retries, and the caller's deadline must not hide the cause.
                Ok(None) if !has_failed => has_failed = true,
                Err(_) if is_conflict => return Ok(false),
                Ok(None) | Err(_) => return Err(failed(url)(error)),
            }
        }
        Err(StoreError::other(format!("{url}: the store keeps reporting a conflict, but has no such object")))
    }

    async fn put_parts(&self, url: &ObjectUrl) -> Result<Box<dyn Parts>, StoreError> {
        let upload = self.0.put_multipart(&path(url)).await.map_err(failed(url))?;
        Ok(Box::new(Multipart { upload, url: url.clone() }))
    }

    async fn delete(&self, url: &ObjectUrl) -> Result<(), StoreError> {
        match self.0.delete(&path(url)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(failed(url)(error)),
        }
    }
}

struct Multipart {
    upload: Box<dyn MultipartUpload>,
    url: ObjectUrl,
}

#[async_trait]
impl Parts for Multipart {
    fn append(&mut self, part: Vec<u8>) -> BoxFuture<'static, Result<(), StoreError>> {
        let sending = self.upload.put_part(part.into());
        let url = self.url.clone();
        Box::pin(async move { sending.await.map_err(failed(&url)) })
    }

    async fn complete(&mut self) -> Result<(), StoreError> {
        self.upload.complete().await.map(drop).map_err(failed(&self.url))
    }

    async fn abort(&mut self) {
        let _ = self.upload.abort().await;
    }
}

fn object(bucket: &str, meta: ObjectMeta) -> Object {
    Object {
        url: ObjectUrl { bucket: bucket.to_owned(), key: meta.location.to_string() },
        bytes: meta.size,
        uploaded_ms: u64::try_from(meta.last_modified.timestamp_millis()).unwrap_or(0),
        e_tag: meta.e_tag,
    }
}

fn path(url: &ObjectUrl) -> Path {
    Path::parse(&url.key).expect("ObjectUrl validates the key")
}

/// Like [`AmazonS3Builder::from_env`], but ignores empty variables and rejects values that would cause a
/// panic.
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
        let roots = PemFile::read(file.as_ref(), "the CA bundle").and_then(|pem| pem.chain());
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
        let name = name.to_string_lossy();
        let value = value.to_string_lossy();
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

/// Iterates from an error to its root cause.
fn causes(error: &object_store::Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(Some(error as &dyn Error), |error| (*error).source())
}

/// Describes a failed request for `url`.
fn failed(url: &ObjectUrl) -> impl Fn(object_store::Error) -> StoreError {
    move |error| {
        let lacks_credentials = causes(&error).any(<dyn Error>::is::<NoCredentials>);
        let chain: Vec<String> = causes(&error).map(ToString::to_string).collect();
        let secrets = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
        let secrets: Vec<String> = secrets.into_iter().filter_map(|name| std::env::var(name).ok()).collect();
        if lacks_credentials {
            return StoreError::other(format!("{url}: {}", describe_credentials(&chain, &secrets)));
        }
        let cause = describe(&chain, &secrets);
        let kind = match error {
            object_store::Error::NotFound { .. } | object_store::Error::Precondition { .. } => {
                ErrorKind::Gone
            }
            _ => cause.kind,
        };
        StoreError { kind, message: format!("{url}: {}", cause.message) }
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

/// Returns the HTTP status in the root cause of an error.
fn http_status(root: &str) -> Option<&str> {
    root.split_once("status code: ").and_then(|(_, rest)| rest.split(':').next())
}

/// Whether a conditional write failed as it does in a store that has no such writes.
fn rejects_condition(error: &object_store::Error) -> bool {
    let root = causes(error).last().expect("a chain has at least one error").to_string();
    matches!(error, object_store::Error::NotImplemented { .. })
        || http_status(&root).is_some_and(|status| status.starts_with("400") || status.starts_with("501"))
}

/// Describes a failure to get the credentials of a role.
fn describe_credentials(chain: &[String], secrets: &[String]) -> String {
    let root = chain.last().expect("a chain has at least one error");
    let cause = match http_status(root) {
        Some(status) => format!("responded with {status}{}", s3_reason(root, secrets)),
        None => format!("failed: {root}"),
    };
    format!(
        "no credentials found; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give this instance or \
         container an IAM role (the source of a role's credentials {cause})"
    )
}

/// Reduces a chain of error messages to the HTTP status and the store's reason, or else to the root cause.
fn describe(chain: &[String], secrets: &[String]) -> StoreError {
    let root = chain.last().expect("a chain has at least one error");
    let reason = s3_reason(root, secrets);
    let cause = match http_status(root) {
        Some(status) if status.starts_with("401") || status.starts_with("403") => {
            let advice = "check the AWS credentials and their permissions";
            let message = format!("the store responded with {status}{reason}; {advice}");
            return StoreError { kind: ErrorKind::Denied, message };
        }
        Some(status) if status.starts_with("404") => format!("no such bucket or object{reason}"),
        Some(status) => format!("the store responded with {status}{reason}"),
        None if root.contains("error response") => format!("the store responded with an error{reason}"),
        None if chain[0].contains("HTTP error") => format!("the request to the store failed: {root}"),
        None => root.clone(),
    };
    StoreError::other(cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// AWS quotes the access key and the session token when it rejects a signature.
    #[test]
    fn errors_show_the_reason_without_credentials() {
        let body = "<Error><Code>SignatureDoesNotMatch</Code><Message>bad key \
            AKIA1</Message><CanonicalRequest>token:hunter2</CanonicalRequest>";
        for (prefix, expected) in [
            ("Server returned non-2xx status code: 403 Forbidden", ErrorKind::Denied),
            ("Server returned non-2xx status code: 400 Bad Request", ErrorKind::Other),
            ("Server returned error response", ErrorKind::Other),
        ] {
            let StoreError { kind, message } =
                describe(&[format!("{prefix}: {body}")], &["AKIA1".to_owned()]);
            assert!(
                message.contains("(SignatureDoesNotMatch: bad key ***)") && !message.contains("hunter2"),
                "{message}"
            );
            assert_eq!(kind, expected);
        }
    }
}
