//! The location of a backup in a store.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

/// An `s3://BUCKET/KEY` URL, or an absolute path. As in the AWS CLI, the key is literal and not
/// percent-encoded.
///
/// Parse errors omit the text, in case it contains credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ObjectUrl {
    /// The bucket name, or empty for the file system.
    pub(crate) bucket: String,
    /// The key, without a leading slash, or the absolute path.
    pub(crate) key: String,
}

impl ObjectUrl {
    /// Parses a command-line argument. Returns `None` for a file or a stream.
    ///
    /// Fails if the argument is a URL, but not a valid `s3://` one.
    pub(crate) fn from_path(path: &Path) -> Result<Option<ObjectUrl>, String> {
        let text = path.to_string_lossy();
        let is_url = text.split_once("://").is_some_and(|(scheme, _)| !scheme.contains('/'));
        if is_url {
            text.parse().map(Some)
        } else if text.ends_with('/') || (text != "-" && path.is_dir()) {
            Ok(Some(ObjectUrl::local(path)?.join("")))
        } else {
            Ok(None)
        }
    }

    /// Returns the location of a file or directory, which need not exist.
    pub(crate) fn local(path: &Path) -> Result<ObjectUrl, String> {
        let absolute = std::path::absolute(path).map_err(|error| format!("{}: {error}", path.display()))?;
        let key =
            absolute.to_str().ok_or_else(|| format!("{}: the path must be valid UTF-8", path.display()))?;
        Ok(ObjectUrl { bucket: String::new(), key: key.to_owned() })
    }

    pub(crate) fn is_local(&self) -> bool {
        self.bucket.is_empty()
    }

    /// Whether the URL names a bucket or ends with a slash.
    pub(crate) fn is_prefix(&self) -> bool {
        self.key.is_empty() || self.key.ends_with('/')
    }

    /// Treats the URL as a directory, and returns the URL of `name` in it.
    pub(crate) fn join(&self, name: &str) -> ObjectUrl {
        let separator = if self.is_prefix() { "" } else { "/" };
        ObjectUrl { bucket: self.bucket.clone(), key: format!("{}{separator}{name}", self.key) }
    }
}

impl FromStr for ObjectUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<ObjectUrl, String> {
        if text.starts_with('/') {
            return ObjectUrl::local(Path::new(text));
        }
        let rest = text
            .strip_prefix("s3://")
            .ok_or("unsupported URL: expected s3://BUCKET/KEY or an absolute path")?;
        let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));
        if !bucket.starts_with(|it: char| it.is_ascii_alphanumeric())
            || !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
        {
            return Err("invalid bucket name in the s3:// URL; credentials belong in AWS_ACCESS_KEY_ID and \
                        AWS_SECRET_ACCESS_KEY"
                .to_owned());
        }
        if key.split_terminator('/').any(|part| matches!(part, "" | "." | ".."))
            || key.contains(|it: char| it.is_control() || it == '?')
        {
            return Err("invalid key in the s3:// URL: it has an empty, `.` or `..` segment, a `?` or a \
                        control character"
                .to_owned());
        }
        Ok(ObjectUrl { bucket: bucket.to_owned(), key: key.to_owned() })
    }
}

impl fmt::Display for ObjectUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_local() { f.write_str(&self.key) } else { write!(f, "s3://{}/{}", self.bucket, self.key) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_distinguished_from_paths() {
        let joined = |text| ObjectUrl::from_path(Path::new(text)).map(|url| Some(url?.join("x").to_string()));
        for (text, expected) in [
            ("s3://b", Some("s3://b/x")),
            ("s3://b/a", Some("s3://b/a/x")),
            ("s3://b/a b/", Some("s3://b/a b/x")),
            ("./s3://b", None),
            ("-", None),
            ("/mnt//backups/", Some("/mnt/backups/x")),
        ] {
            assert_eq!(joined(text).unwrap().as_deref(), expected);
        }
        for text in [
            "s3://",
            "s3://../a",
            "s3://b//a",
            "s3://b/../a",
            "gs://b/a",
            "s3://k:hunter2@b",
            "s3://b/a?hunter2",
        ] {
            assert!(!joined(text).unwrap_err().contains("hunter2"), "{text}");
        }
    }
}
