//! The fields of an X.509 certificate that Lockstep uses. Parsing does not verify the certificate.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use lockstep_wire::transport::KeyPrefix;
use sha2::{Digest, Sha256};
use x509_parser::extensions::GeneralName;

use crate::Error;
use crate::files::PemFile;

pub(crate) const FINGERPRINT_PREFIX: &str = "spki-sha256:";

/// The SHA-256 hash of a certificate's public key.
///
/// A hash of the whole certificate would not do for a deny-list: the holder can change it by replacing the
/// ECDSA signature `(r, s)` with the equally valid `(r, -s)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fingerprint([u8; 32]);

impl Fingerprint {
    /// The first 64 bits.
    pub fn prefix(&self) -> KeyPrefix {
        KeyPrefix(u64::from_le_bytes(std::array::from_fn(|index| self.0[index])))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(FINGERPRINT_PREFIX)?;
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for Fingerprint {
    type Err = Error;

    fn from_str(text: &str) -> Result<Fingerprint, Error> {
        let is_hash = |hex: &&str| hex.len() == 64 && hex.bytes().all(|digit| digit.is_ascii_hexdigit());
        let hex = text.strip_prefix(FINGERPRINT_PREFIX).filter(is_hash).ok_or_else(|| {
            Error::Invalid(format!(
                "expected {FINGERPRINT_PREFIX}<64 hex digits>, as printed by `lockstep cert show`"
            ))
        })?;
        let byte = |index: usize| u8::from_str_radix(&hex[2 * index..][..2], 16).expect("two hex digits");
        Ok(Fingerprint(std::array::from_fn(byte)))
    }
}

/// The fingerprints of the certificates that may not connect.
pub type DenyList = Arc<BTreeSet<Fingerprint>>;

/// A parsed certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The subject's distinguished name.
    pub subject: String,
    /// The issuer's distinguished name.
    pub issuer: String,
    /// URI subject alternative names (SANs).
    pub uris: Vec<String>,
    /// DNS SANs, in lower case.
    pub dns_names: Vec<String>,
    /// IP address SANs.
    pub addresses: Vec<IpAddr>,
    /// The end of the validity period, in Unix seconds.
    pub not_after: u64,
    /// Identifies the key in a deny-list.
    pub fingerprint: Fingerprint,
    /// Whether this is a CA's certificate. No connection can use one as its own, so a deny-list cannot deny it.
    pub is_ca: bool,
}

impl Certificate {
    /// Reads all certificates in a PEM file.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or malformed, or has no certificate.
    pub fn read_all(path: &Path) -> Result<Vec<Certificate>, Error> {
        PemFile::read(path, "the certificate file")?.parsed()
    }

    /// An error completes a sentence that starts with "the certificate".
    pub(crate) fn parse(der: &[u8]) -> Result<Certificate, Error> {
        let malformed = |error: &dyn fmt::Display| Error::Invalid(format!("is malformed: {error}"));
        let (_, parsed) = x509_parser::parse_x509_certificate(der).map_err(|error| malformed(&error))?;
        let mut certificate = Certificate {
            subject: parsed.subject().to_string(),
            issuer: parsed.issuer().to_string(),
            uris: Vec::new(),
            dns_names: Vec::new(),
            addresses: Vec::new(),
            not_after: u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or(0),
            fingerprint: Fingerprint(Sha256::digest(parsed.public_key().raw).into()),
            is_ca: parsed.is_ca(),
        };
        let names = parsed.subject_alternative_name().map_err(|error| malformed(&error))?;
        for name in names.iter().flat_map(|names| &names.value.general_names) {
            match *name {
                GeneralName::URI(uri) => certificate.uris.push(uri.to_owned()),
                GeneralName::DNSName(name) => certificate.dns_names.push(name.to_ascii_lowercase()),
                GeneralName::IPAddress(bytes) => {
                    certificate.addresses.extend(<[u8; 4]>::try_from(bytes).map(IpAddr::from));
                    certificate.addresses.extend(<[u8; 16]>::try_from(bytes).map(IpAddr::from));
                }
                _ => {}
            }
        }
        Ok(certificate)
    }
}

/// Formats Unix seconds as an RFC 3339 timestamp.
pub fn format_time(seconds: u64) -> String {
    const END_OF_YEAR_9999: u64 = 253_402_300_799;
    let time = UNIX_EPOCH + Duration::from_secs(seconds.min(END_OF_YEAR_9999));
    humantime::format_rfc3339_seconds(time).to_string()
}
