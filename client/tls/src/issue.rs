//! Creates a CA and its certificates, with ECDSA P-256 keys.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lockstep_wire::transport::CertificateRole;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType, SignatureAlgorithm,
};
use rustls::pki_types::UnixTime;

use crate::client::parse_host;
use crate::files::PemFile;
use crate::roles::{SCHEME, role_name};
use crate::{Error, format_time};

/// rcgen's default, P-384, makes a handshake several times slower.
const KEY_ALGORITHM: &SignatureAlgorithm = &rcgen::PKCS_ECDSA_P256_SHA256;
/// Certificates are backdated by this much, to tolerate clock skew.
const BACKDATE: Duration = Duration::from_secs(3_600);
const VALIDITY_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);
/// The limit of an X.509 common name.
const NAME_BYTES_MAX: usize = 64;

/// The paths of a certificate and its key.
#[derive(Clone, Debug)]
pub struct Paths {
    /// `<name>.crt`
    pub cert: PathBuf,
    /// `<name>.key`
    pub key: PathBuf,
}

impl Paths {
    /// Returns the paths for `name` in `directory`. A CA's name is `ca`.
    pub fn new(directory: &Path, name: &str) -> Paths {
        Paths { cert: directory.join(format!("{name}.crt")), key: directory.join(format!("{name}.key")) }
    }

    /// Returns one of the files, if any exists.
    pub fn existing(&self) -> Option<&Path> {
        [&*self.cert, &*self.key].into_iter().find(|path| path.symlink_metadata().is_ok())
    }

    fn write(self, certificate: &rcgen::Certificate, key: &KeyPair) -> Result<Paths, Error> {
        for (path, text, mode) in
            [(&self.key, key.serialize_pem(), 0o600), (&self.cert, certificate.pem(), 0o644)]
        {
            replace_file(path, &text, mode).map_err(|error| Error::file(path, error))?;
        }
        Ok(self)
    }
}

/// Replaces a file atomically, because a node may be reading it.
fn replace_file(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let temporary = path.with_extension(format!("{}.tmp", std::process::id()));
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
    file.write_all(text.as_bytes())
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(&temporary, path))
        .inspect_err(|_| drop(fs::remove_file(&temporary)))
}

/// The contents of a certificate.
#[derive(Clone, Copy, Debug)]
pub struct Subject<'a> {
    /// The role.
    pub role: CertificateRole,
    /// The name of the principal and of the files.
    pub name: &'a str,
    /// The DNS names and IP addresses that clients connect to.
    pub hosts: &'a [String],
    /// The lifetime. A certificate never outlives its CA.
    pub valid_for: Duration,
}

/// Writes `ca.crt` and `ca.key` for a cluster.
///
/// # Errors
///
/// Fails if the name is invalid, or a file exists or cannot be written.
pub fn create_ca(directory: &Path, cluster: &str, valid_for: Duration) -> Result<Paths, Error> {
    check_name(cluster)?;
    let paths = Paths::new(directory, "ca");
    if let Some(path) = paths.existing() {
        return Err(Error::file(path, "already exists; create a new CA in another directory"));
    }
    let key = KeyPair::generate_for(KEY_ALGORITHM)?;
    // Both CAs are in one bundle during a rotation, so their names must differ.
    let id: String = key.public_key_raw()[1..5].iter().map(|byte| format!("{byte:02x}")).collect();
    let mut params = params(&format!("Lockstep CA {id}"), cluster, &[], valid_for)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    paths.write(&params.self_signed(&key)?, &key)
}

/// Writes a new key and a certificate from the CA in `ca_directory`. Replaces existing files.
///
/// # Errors
///
/// Fails if the subject is invalid, the CA is unusable, or a file cannot be written.
pub fn issue(ca_directory: &Path, subject: &Subject<'_>, directory: &Path) -> Result<Paths, Error> {
    check_name(subject.name)?;
    if subject.name.eq_ignore_ascii_case("ca") {
        return Err(Error::Invalid("the name `ca` is reserved for the CA's files".to_owned()));
    }
    let ca_paths = Paths::new(ca_directory, "ca");
    let ca_file = PemFile::read(&ca_paths.cert, "the CA's certificate")?;
    let key_file = PemFile::read(&ca_paths.key, "the CA's key")?;
    let pair = ca_file.with_key(&key_file)?;
    let ca = ca_file.parsed()?.remove(0);
    let cluster = ca.cluster().ok_or_else(|| ca_file.error("not created by `lockstep cert ca`"))?;
    let Some(seconds_left) = ca.not_after.checked_sub(UnixTime::now().as_secs()) else {
        return Err(ca_file.error(format!("the CA expired at {}", format_time(ca.not_after))));
    };
    let ca_key = KeyPair::try_from(&key_file.private_key()?)?;
    let issuer = Issuer::from_ca_cert_der(&pair.cert[0], ca_key)?;

    let uri = format!("{cluster}/{}/{}", role_name(subject.role), subject.name);
    let valid_for = subject.valid_for.min(Duration::from_secs(seconds_left));
    let mut params = params(subject.name, &uri, subject.hosts, valid_for)?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if subject.role != CertificateRole::Client {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    let key = KeyPair::generate_for(KEY_ALGORITHM)?;
    Paths::new(directory, subject.name).write(&params.signed_by(&key, &issuer)?, &key)
}

fn params(name: &str, uri: &str, hosts: &[String], valid_for: Duration) -> Result<CertificateParams, Error> {
    hosts.iter().try_for_each(|host| parse_host(host.strip_prefix("*.").unwrap_or(host)).map(drop))?;
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name.push(DnType::CommonName, name);
    params.subject_alt_names.push(SanType::URI(format!("{SCHEME}{uri}").try_into()?));
    let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(UnixTime::now().as_secs());
    params.not_before = now - BACKDATE;
    params.not_after = now + valid_for.min(VALIDITY_MAX);
    Ok(params)
}

fn check_name(name: &str) -> Result<(), Error> {
    if name.len() > NAME_BYTES_MAX {
        return Err(Error::Invalid(format!(
            "the name must be at most {NAME_BYTES_MAX} bytes, got {} bytes",
            name.len()
        )));
    }
    let is_valid = name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    is_valid.then_some(()).ok_or_else(|| {
        Error::Invalid(format!(
            "invalid name {name:?}: use letters, digits, `.`, `_` and `-`, starting with a letter or digit"
        ))
    })
}

impl From<rcgen::Error> for Error {
    fn from(error: rcgen::Error) -> Error {
        Error::Invalid(format!("cannot create the certificate: {error}"))
    }
}
