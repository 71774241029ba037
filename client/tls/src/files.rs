//! Reads and parses certificate and key files.

use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use crate::verifier::PROVIDER;
use crate::{Certificate, Error};

const FILE_BYTES_MAX: u64 = 4 << 20;

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)) {
        Ok(len) if len as u64 > FILE_BYTES_MAX => Err(Error::file(path, "the file is larger than 4 MiB")),
        Ok(_) => Ok(bytes),
        Err(error) => Err(Error::file(path, error)),
    }
}

/// A file's contents. Reloads compare these, because timestamps miss quick rewrites and swapped symlinks.
#[derive(PartialEq, Eq)]
pub(crate) struct PemFile {
    path: PathBuf,
    bytes: Vec<u8>,
}

impl fmt::Debug for PemFile {
    /// Omits the contents, which may be a private key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}

impl PemFile {
    pub(crate) fn read(path: &Path) -> Result<PemFile, Error> {
        Ok(PemFile { path: path.to_owned(), bytes: read(path)? })
    }

    pub(crate) fn error(&self, reason: impl fmt::Display) -> Error {
        Error::file(&self.path, reason)
    }

    /// Returns at least one certificate.
    fn chain(&self) -> Result<Vec<CertificateDer<'static>>, Error> {
        match CertificateDer::pem_slice_iter(&self.bytes).collect::<Result<Vec<_>, _>>() {
            Ok(chain) if chain.is_empty() => Err(self.error("no PEM certificate found")),
            Ok(chain) => Ok(chain),
            // The parser's message can quote the file.
            Err(_) => Err(self.error("malformed or truncated PEM")),
        }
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
        let der = PrivateKeyDer::from_pem_slice(&key.bytes)
            .map_err(|_| key.error("no unencrypted PEM private key found"))?;
        CertifiedKey::from_der(self.chain()?, der, &PROVIDER).map(Arc::new).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => {
                key.error(format!("the key does not match {}", self.path.display()))
            }
            rustls::Error::InvalidCertificate(error) => {
                self.error(format!("not a usable X.509 version 3 certificate: {error}"))
            }
            other => key.error(other),
        })
    }
}
