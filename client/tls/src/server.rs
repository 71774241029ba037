//! A node's or proxy's TLS settings and their reloading.
//!
//! The CA bundle, certificate and key are replaced together, and only if the node would accept itself as a
//! peer. The deny-list reloads separately, so that a broken certificate file cannot delay a revocation.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lockstep_wire::transport::CertificateIdentity;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::verify_server_name;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, ServerConfig, ServerConnection};

use crate::client::{host_of, parse_host};
use crate::deny_list::DenyListFile;
use crate::error::describe_certificate;
use crate::files::PemFile;
use crate::roles::{ClusterName, Roles};
use crate::verifier::{Required, Verifier};
use crate::{Certificate, ClientOptions, DenyList, Error, Fingerprint, format_time};

const DEFAULT_EXPIRY_WARNING_DAYS: u16 = 30;

/// The `[tls]` table of a node's configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(deny_unknown_fields))]
pub struct ServerOptions {
    /// PEM bundle of trusted CAs.
    pub ca: PathBuf,
    /// PEM node certificate, followed by any intermediates.
    pub cert: PathBuf,
    /// PEM private key.
    pub key: PathBuf,
    /// A file with one fingerprint per line.
    pub deny_list: Option<PathBuf>,
    /// The cluster name in role URIs. Defaults to that of the node's certificate at startup.
    pub cluster: Option<String>,
    /// Whether clients must present a certificate.
    #[cfg_attr(feature = "serde", serde(default))]
    pub require_client_cert: bool,
    /// Whether the HTTP port uses TLS. Defaults to `true`.
    pub http: Option<bool>,
    /// How long before an expiry to warn. Defaults to 30.
    pub expiry_warning_days: Option<u16>,
    /// Name patterns of nodes.
    #[cfg_attr(feature = "serde", serde(default))]
    pub node_names: Vec<String>,
    /// Name patterns of proxies.
    #[cfg_attr(feature = "serde", serde(default))]
    pub proxy_names: Vec<String>,
    /// Name patterns of clients.
    #[cfg_attr(feature = "serde", serde(default))]
    pub client_names: Vec<String>,
}

impl ServerOptions {
    /// Returns the options for connecting to nodes with the same files.
    pub fn to_client(&self) -> ClientOptions {
        ClientOptions {
            ca: Some(self.ca.clone()),
            cert: Some(self.cert.clone()),
            key: Some(self.key.clone()),
            server_name: None,
            cluster: self.cluster.clone(),
            node_names: self.node_names.clone(),
        }
    }

    fn read(&self) -> Result<[PemFile; 3], Error> {
        Ok([
            PemFile::read(&self.ca, "the CA bundle (`tls.ca` or --tls-ca)")?,
            PemFile::read(&self.cert, "the TLS certificate (`tls.cert` or --tls-cert)")?,
            PemFile::read(&self.key, "the TLS key (`tls.key` or --tls-key)")?,
        ])
    }

    fn read_deny_list(&self) -> Result<DenyListFile, Error> {
        self.deny_list.as_deref().map_or_else(|| Ok(DenyListFile::default()), DenyListFile::read)
    }
}

/// A validated CA bundle, certificate and key.
#[derive(Debug)]
struct Material {
    files: [PemFile; 3],
    verifier: Verifier,
    own: Arc<CertifiedKey>,
    fingerprint: Fingerprint,
    expiries: [(&'static str, u64); 2],
    /// The subjects of the certificates that cause `expiries`.
    expiring: [String; 2],
    /// The CAs in `ca` and `cert`.
    authorities: Vec<Certificate>,
}

impl Material {
    fn new(files: [PemFile; 3], roles: Roles, required: Required) -> Result<Material, Error> {
        let [ca, cert, key] = &files;
        let own = cert.with_key(key)?;
        let verifier = Verifier::new(ca.roots()?, roles, required);
        let leaf = &own.cert[0];
        let rest = &own.cert[1..];
        let verify_at = |seconds| {
            let time = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
            verifier.verify_client_cert(leaf, rest, time)?;
            verifier.verify_server_cert(leaf, rest, &Ipv4Addr::LOCALHOST.into(), &[], time)
        };
        let now = UnixTime::now().as_secs();
        verify_at(now).map_err(|error| match error {
            rustls::Error::InvalidCertificate(error) => {
                cert.error(format!("the certificate {}", describe_certificate(&error)))
            }
            other => cert.error(other),
        })?;
        // The file may have certificates that the chain does not need, such as cross-signed ones.
        let chain = cert.parsed()?;
        let ends = chain.iter().map(|certificate| certificate.not_after);
        let cert_expiry = ends.filter(|end| *end >= now && verify_at(end + 1).is_err()).min();
        let roots = ca.parsed()?;
        let ca_expiry = roots.iter().map(|certificate| certificate.not_after).min();
        let expiries = [("cert", cert_expiry.unwrap_or(0)), ("ca", ca_expiry.unwrap_or(0))];
        let fingerprint = chain[0].fingerprint;
        let expiring = [(&chain, cert_expiry), (&roots, ca_expiry)].map(|(certificates, expiry)| {
            let first = certificates.iter().find(|certificate| Some(certificate.not_after) == expiry);
            first.map(|certificate| certificate.subject.clone()).unwrap_or_default()
        });
        let authorities = roots.into_iter().chain(chain).filter(|certificate| certificate.is_ca).collect();
        Ok(Material { files, verifier, own, fingerprint, expiries, expiring, authorities })
    }

    fn covers(&self, host: &ServerName<'_>) -> bool {
        ParsedCertificate::try_from(&self.own.cert[0])
            .is_ok_and(|leaf| verify_server_name(&leaf, host).is_ok())
    }
}

/// A node's loaded TLS files.
#[derive(Debug)]
pub struct ServerTls {
    options: ServerOptions,
    material: Material,
    denied: DenyListFile,
    /// See [`ServerTls::require_host`].
    host: Option<ServerName<'static>>,
    reload_errors: Vec<Error>,
}

/// The settings in effect at one time.
#[derive(Debug)]
pub struct ServerState {
    pub(crate) client_port: Arc<ServerConfig>,
    pub(crate) peer_port: Arc<ServerConfig>,
    pub(crate) roles: Roles,
    /// For the HTTP port, unless it is plaintext. Client certificates are optional.
    pub http_port: Option<Arc<ServerConfig>>,
    /// Whether the client port requires a certificate.
    pub requires_client_cert: bool,
    /// For a proxy's port: like the client port, with ALPN for HTTP/2 and HTTP/1.1.
    pub proxy_port: Arc<ServerConfig>,
    /// For connecting to peers. Ignores the server name.
    pub dialing: Arc<ClientConfig>,
    /// The deny-list. Established connections must be checked against it.
    pub denied: DenyList,
    /// The fingerprint of the node's certificate.
    pub fingerprint: Fingerprint,
    /// When the chain in `cert` stops verifying, and the earliest expiry in `ca`, in Unix seconds.
    pub expiries: [(&'static str, u64); 2],
    /// Whether the node's certificate has expired, so that clients reject it. The warning then says so.
    pub is_expired: bool,
    /// Whether a file on disk is unusable.
    pub has_reload_failed: bool,
    /// The problems that need an operator. Empty if there are none.
    pub warning: String,
}

impl ServerState {
    /// Returns the cluster name in role URIs, or `None` if the cluster uses only name patterns.
    pub fn cluster_name(&self) -> Option<&str> {
        match &self.roles.cluster {
            ClusterName::Exactly(name) => Some(name),
            ClusterName::Any | ClusterName::Unnamed => None,
        }
    }

    /// Returns the certificate, if any, that a completed handshake with these settings has verified.
    pub fn identify(&self, connection: &ServerConnection) -> Option<(Certificate, CertificateIdentity)> {
        let certificate = Certificate::parse(connection.peer_certificates()?.first()?).ok()?;
        let identity = self.roles.identify(&certificate).ok()?;
        Some((certificate, identity))
    }
}

impl ServerTls {
    /// Reads and validates the files.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or malformed, or the certificate is not a valid node certificate.
    pub fn load(options: ServerOptions) -> Result<ServerTls, Error> {
        ServerTls::load_as(options, Required::Node)
    }

    /// Like [`ServerTls::load`], for a proxy.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or malformed, or the certificate is not a valid proxy certificate.
    pub fn load_proxy(options: ServerOptions) -> Result<ServerTls, Error> {
        ServerTls::load_as(options, Required::Proxy)
    }

    fn load_as(options: ServerOptions, required: Required) -> Result<ServerTls, Error> {
        let files = options.read()?;
        let [_, cert, _] = &files;
        let cluster = options.cluster.clone().or(cert.parsed()?[0].cluster());
        let roles = Roles {
            cluster: cluster.map_or(ClusterName::Unnamed, ClusterName::Exactly),
            patterns: [&options.node_names, &options.proxy_names, &options.client_names].map(Vec::clone),
        };
        let material = Material::new(files, roles, required)?;
        let denied = options.read_deny_list()?;
        Ok(ServerTls { options, material, denied, host: None, reload_errors: Vec::new() })
    }

    /// Reads the files again, and returns whether new contents took effect. A failure keeps the previous
    /// contents and shows in [`ServerState::warning`].
    pub fn reload(&mut self) -> bool {
        let results = [self.reload_deny_list(), self.reload_material()];
        let has_changed = results.contains(&Ok(true));
        self.reload_errors = results.into_iter().filter_map(Result::err).collect();
        has_changed
    }

    fn reload_deny_list(&mut self) -> Result<bool, Error> {
        let previous = std::mem::replace(&mut self.denied, self.options.read_deny_list()?);
        Ok(previous.keys != self.denied.keys)
    }

    fn reload_material(&mut self) -> Result<bool, Error> {
        let files = self.options.read()?;
        let has_changed = files != self.material.files;
        if has_changed {
            let verifier = &self.material.verifier;
            let material = Material::new(files, verifier.roles.clone(), verifier.required)?;
            if let Some(host) = self.host.as_ref().filter(|host| !material.covers(host)) {
                let reason = format!("the certificate is not valid for host {}", host.to_str());
                return Err(Error::file(&self.options.cert, reason));
            }
            self.material = material;
        }
        Ok(has_changed)
    }

    /// Returns whether the certificate is valid for the host of `host:port`. If so, its replacements must be
    /// too.
    pub fn require_host(&mut self, endpoint: &str) -> bool {
        self.host = parse_host(host_of(endpoint)).ok().filter(|host| self.material.covers(host));
        self.host.is_some()
    }

    /// Returns the current settings.
    pub fn state(&self) -> Arc<ServerState> {
        let Material { verifier, own, fingerprint, expiries, .. } = &self.material;
        let port = |required| verifier.with(&self.denied.keys, required).into_server_config(Arc::clone(own));
        let requires_client_cert = self.options.require_client_cert;
        // Read the clock for the warning first, so that a warning about the expiry implies the flag.
        let warning = self.warning();
        let client_port = port(if requires_client_cert { Required::AnyRole } else { Required::Optional });
        let mut proxy_port = ServerConfig::clone(&client_port);
        proxy_port.alpn_protocols = vec![b"h2".into(), b"http/1.1".into(), b"http/1.0".into()];
        Arc::new(ServerState {
            client_port,
            proxy_port: Arc::new(proxy_port),
            peer_port: port(Required::Node),
            roles: verifier.roles.clone(),
            http_port: self.options.http.unwrap_or(true).then(|| port(Required::Optional)),
            requires_client_cert,
            dialing: verifier
                .with(&self.denied.keys, Required::Node)
                .into_client_config(Some(Arc::clone(own))),
            denied: Arc::clone(&self.denied.keys),
            fingerprint: *fingerprint,
            expiries: *expiries,
            has_reload_failed: !self.reload_errors.is_empty(),
            is_expired: expiries[0].1 < UnixTime::now().as_secs(),
            warning,
        })
    }

    /// Returns the current [`ServerState::warning`], which also changes as time passes.
    pub fn warning(&self) -> String {
        let mut warnings = Vec::new();
        let now = UnixTime::now().as_secs();
        let days = self.options.expiry_warning_days.unwrap_or(DEFAULT_EXPIRY_WARNING_DAYS);
        for ((key, expiry), subject) in self.material.expiries.into_iter().zip(&self.material.expiring) {
            if expiry < now + u64::from(days) * 86_400 {
                let verb = if expiry < now { "expired" } else { "expires" };
                warnings.push(format!(
                    "a certificate in `tls.{key}` {verb} at {}: {subject:?}",
                    format_time(expiry)
                ));
            }
        }
        if self.denied.keys.contains(&self.material.fingerprint) {
            warnings.push("the node's own certificate is on the deny-list".to_owned());
        }
        if let Some(ca) =
            self.material.authorities.iter().find(|it| self.denied.keys.contains(&it.fingerprint))
        {
            warnings.push(format!(
                "the deny-list has the key of the CA {:?}, which denies nothing; replace the entry {} with \
                 those of the certificates to deny",
                ca.subject, ca.fingerprint
            ));
        }
        warnings.extend(self.denied.warning());
        let errors = self.reload_errors.iter();
        warnings
            .extend(errors.map(|error| format!("cannot reload {error} (the previous version stays in use)")));
        warnings.join("; ")
    }
}
