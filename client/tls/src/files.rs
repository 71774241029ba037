//! Reads and parses certificate and key files.

use std::ffi::OsStr;
use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_parser::public_key::PublicKey;

use crate::error::SUPPORTED_KEYS;
use crate::secrets::has_secret;
use crate::verifier::PROVIDER;
use crate::{Certificate, Error};

const FILE_BYTES_MAX: u64 = 4 << 20;

/// Reads a text file without its byte-order marks, which concatenation also leaves in the middle.
/// `describe` converts an I/O error.
pub(crate) fn read(path: &Path, describe: impl FnOnce(&io::Error) -> Error) -> Result<String, Error> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)) {
        Ok(len) if len as u64 > FILE_BYTES_MAX => Err(Error::file(path, "the file is larger than 4 MiB")),
        Ok(_) if bytes.contains(&0) => Err(Error::file(
            path,
            "the file has binary data, such as DER or UTF-16; convert it to ASCII text",
        )),
        Ok(_) => Ok(String::from_utf8_lossy(&bytes).replace('\u{feff}', "")),
        Err(error) => Err(describe(&error)),
    }
}

/// Quotes only what is evidently a path, because it may be a key or token in any encoding. Those have no
/// file name extension.
pub(crate) fn unreadable(path: &Path, setting: &str, error: &io::Error) -> Error {
    let is_word = |text: &OsStr| text.as_encoded_bytes().iter().all(u8::is_ascii_alphanumeric);
    let is_file_name = path.extension().is_some_and(is_word) && !has_secret(&path.to_string_lossy());
    if is_file_name || path.symlink_metadata().is_ok() {
        return Error::file(path, error);
    }
    Error::Invalid(format!("cannot read {setting}: {error}; it takes the path of a file, not its contents"))
}

/// A file's contents. Reloads compare these, because timestamps miss quick rewrites and swapped symlinks.
#[derive(Clone, PartialEq, Eq)]
pub struct PemFile {
    path: PathBuf,
    text: String,
}

impl fmt::Debug for PemFile {
    /// Omits the contents, which may be a private key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}

impl PemFile {
    /// Reads a file, which may be a concatenation of files without final newlines. `setting` names the
    /// origin of `path` in an error that cannot quote it.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable, too large or not text.
    pub fn read(path: &Path, setting: &str) -> Result<PemFile, Error> {
        let text = read(path, |error| unreadable(path, setting, error))?;
        let text = text.replace("----------BEGIN ", "-----\n-----BEGIN ");
        Ok(PemFile { path: path.to_owned(), text })
    }

    pub(crate) fn error(&self, reason: impl fmt::Display) -> Error {
        Error::file(&self.path, reason)
    }

    /// Returns all certificates, of which there is at least one.
    ///
    /// # Errors
    ///
    /// Fails if there is none, or if any of them cannot be decoded.
    pub fn chain(&self) -> Result<Vec<CertificateDer<'static>>, Error> {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(self.text.as_bytes()).collect();
        // The parser's message can quote the file.
        let chain = chain.map_err(|_| self.error("malformed or truncated PEM"))?;
        // The parser silently skips a block with an indented marker or another label.
        let lines = self.text.split(['\n', '\r']).filter(|line| !line.trim_start().starts_with('#'));
        let markers: usize = lines.map(|line| line.matches(" CERTIFICATE-----").count()).sum();
        if markers != 2 * chain.len() {
            return Err(self.error(
                "a certificate is not valid PEM; `-----BEGIN CERTIFICATE-----` and \
                 `-----END CERTIFICATE-----` must each start a line",
            ));
        }
        if chain.is_empty() {
            return Err(self.error("no PEM certificate found"));
        }
        Ok(chain)
    }

    /// Returns the first private key.
    ///
    /// # Errors
    ///
    /// Fails if there is no unencrypted key.
    pub fn private_key(&self) -> Result<PrivateKeyDer<'static>, Error> {
        PrivateKeyDer::from_pem_slice(self.text.as_bytes())
            .map_err(|_| self.error("no unencrypted PEM private key found"))
    }

    /// Returns at least one certificate.
    pub(crate) fn parsed(&self) -> Result<Vec<Certificate>, Error> {
        let parsed: Result<_, _> = self.chain()?.iter().map(|der| Certificate::parse(der)).collect();
        parsed.map_err(|error| self.error(format!("a certificate {error}")))
    }

    pub(crate) fn roots(&self) -> Result<Arc<RootCertStore>, Error> {
        let mut roots = RootCertStore::empty();
        self.chain()?.into_iter().try_for_each(|der| roots.add(der)).map_err(|error| self.error(error))?;
        Ok(Arc::new(roots))
    }

    /// Pairs this certificate chain with its private key.
    pub(crate) fn with_key(&self, key: &PemFile) -> Result<Arc<CertifiedKey>, Error> {
        let der = key.private_key()?;
        let chain = self.chain()?;
        let lacks_public_part = chain.first().is_some_and(|leaf| lacks_public_point(&der, leaf));
        CertifiedKey::from_der(chain, der, &PROVIDER).map(Arc::new).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => {
                key.error(format!("the key does not match {}", self.path.display()))
            }
            rustls::Error::InvalidCertificate(error) => {
                self.error(format!("not a usable X.509 version 3 certificate: {error}"))
            }
            _ if lacks_public_part => key.error(
                "the ECDSA key lacks its public part, as one from keytool does; write a complete copy with \
                 `openssl ec -in KEY_FILE -out NEW_KEY_FILE`, and use that",
            ),
            _ => key.error(format!("the key is malformed or of an unsupported type; use {SUPPORTED_KEYS}")),
        })
    }
}

/// Whether `certificate` has a P-256 or P-384 key, and `key` is too short for both its private part and its point.
fn lacks_public_point(key: &PrivateKeyDer<'_>, certificate: &CertificateDer<'_>) -> bool {
    let Ok((_, certificate)) = x509_parser::parse_x509_certificate(certificate) else { return false };
    let Ok(PublicKey::EC(point)) = certificate.public_key().parsed() else { return false };
    matches!(point.key_size(), 256 | 384)
        && key.secret_der().len() < point.key_size() / 8 + point.data().len()
}
