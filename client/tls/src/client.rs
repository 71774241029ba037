//! A client's TLS settings.

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};

use crate::files::{PemFile, unreadable};
use crate::roles::{ClusterName, Roles};
use crate::verifier::{Required, Verifier};
use crate::{Error, describe};

const CA: &str = "the CA bundle (--tls-ca or LOCKSTEP_TLS_CA)";
const CERT: &str = "the TLS certificate (--tls-cert or LOCKSTEP_TLS_CERT)";
const KEY: &str = "the TLS key (--tls-key or LOCKSTEP_TLS_KEY)";

/// The files and names that a client uses for TLS. The default is plaintext.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "clap", derive(clap::Args), command(about = None, long_about = None))]
#[cfg_attr(feature = "clap", command(mut_args(ignore_empty_variable), mut_args(hide_file_contents)))]
#[non_exhaustive]
pub struct ClientOptions {
    /// PEM bundle of trusted CAs. Enables TLS.
    #[cfg_attr(feature = "clap", arg(long = "tls-ca", id = "tls-ca", env = "LOCKSTEP_TLS_CA"))]
    #[cfg_attr(feature = "clap", arg(global = true, help_heading = "TLS options", value_name = "FILE"))]
    pub ca: Option<PathBuf>,
    /// PEM client certificate, followed by any intermediates.
    #[cfg_attr(feature = "clap", arg(long = "tls-cert", id = "tls-cert", env = "LOCKSTEP_TLS_CERT"))]
    #[cfg_attr(feature = "clap", arg(global = true, help_heading = "TLS options", value_name = "FILE"))]
    pub cert: Option<PathBuf>,
    /// PEM private key of the client certificate.
    #[cfg_attr(feature = "clap", arg(long = "tls-key", id = "tls-key", env = "LOCKSTEP_TLS_KEY"))]
    #[cfg_attr(feature = "clap", arg(global = true, help_heading = "TLS options", value_name = "FILE"))]
    pub key: Option<PathBuf>,
    /// Host name to expect in every node's certificate (default: the dialed host).
    #[cfg_attr(feature = "clap", arg(long = "tls-server-name", id = "tls-server-name"))]
    #[cfg_attr(feature = "clap", arg(env = "LOCKSTEP_TLS_SERVER_NAME", hide_short_help = true))]
    #[cfg_attr(feature = "clap", arg(global = true, help_heading = "TLS options", value_name = "HOST"))]
    pub server_name: Option<String>,
    /// Cluster name to expect in the nodes' certificates (default: that of the client certificate).
    #[cfg_attr(feature = "clap", arg(long = "tls-cluster", id = "tls-cluster"))]
    #[cfg_attr(feature = "clap", arg(env = "LOCKSTEP_TLS_CLUSTER", hide_short_help = true))]
    #[cfg_attr(feature = "clap", arg(global = true, help_heading = "TLS options", value_name = "NAME"))]
    pub cluster: Option<String>,
    /// Name patterns that identify nodes whose certificates have no role URI.
    #[cfg_attr(feature = "clap", arg(long = "tls-node-names", id = "tls-node-names", value_delimiter = ','))]
    #[cfg_attr(feature = "clap", arg(env = "LOCKSTEP_TLS_NODE_NAMES", hide_short_help = true))]
    #[cfg_attr(feature = "clap", arg(global = true, help_heading = "TLS options", value_name = "PATTERNS"))]
    pub node_names: Vec<String>,
}

/// Templates and unit files often define a variable as empty to leave it out.
#[cfg(feature = "clap")]
fn ignore_empty_variable(arg: clap::Arg) -> clap::Arg {
    let is_empty = arg.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
    if is_empty && arg.get_id().as_str().starts_with("tls-") { arg.env(None) } else { arg }
}

/// A file's contents may be given in place of its path. The help would show the variable's value, and the
/// leading hyphens of PEM would make an argument look like an unknown option, which an error quotes.
#[cfg(feature = "clap")]
fn hide_file_contents(arg: clap::Arg) -> clap::Arg {
    let is_file = matches!(arg.get_id().as_str(), "tls-ca" | "tls-cert" | "tls-key");
    if is_file { arg.hide_env_values(true).allow_hyphen_values(true) } else { arg }
}

impl ClientOptions {
    /// Reads `LOCKSTEP_TLS_CA`, `_CERT`, `_KEY`, `_SERVER_NAME`, `_CLUSTER` and `_NODE_NAMES`. Empty ones are
    /// ignored.
    pub fn from_env() -> ClientOptions {
        let path = |name: &str| {
            std::env::var_os(format!("LOCKSTEP_TLS_{name}"))
                .filter(|value| !value.is_empty())
                .map(PathBuf::from)
        };
        let text = |name| path(name).map(|value| value.display().to_string());
        ClientOptions {
            ca: path("CA"),
            cert: path("CERT"),
            key: path("KEY"),
            server_name: text("SERVER_NAME"),
            cluster: text("CLUSTER"),
            node_names: text("NODE_NAMES")
                .iter()
                .flat_map(|list| list.split(','))
                .map(str::to_owned)
                .collect(),
        }
    }

    /// Reads the files. Returns `None` if no option is set. Relative paths keep their meaning if the process
    /// later changes its working directory.
    ///
    /// # Errors
    ///
    /// Fails if the options are incomplete, or a file is unreadable or invalid.
    #[doc(hidden)]
    pub fn load(mut self) -> Result<Option<ClientTls>, Error> {
        if self == ClientOptions::default() {
            return Ok(None);
        }
        for (path, setting) in [(&mut self.ca, CA), (&mut self.cert, CERT), (&mut self.key, KEY)] {
            let Some(path) = path else { continue };
            // Symbolic links stay unresolved, because a rotation may swap them.
            *path = std::path::absolute(&*path).map_err(|error| unreadable(path, setting, &error))?;
        }
        self.server_name.as_deref().map(parse_host).transpose()?;
        let files = self.read()?;
        let config = Mutex::new(self.build(&files)?);
        Ok(Some(ClientTls(Arc::new(Shared { options: self, files: Mutex::new(Some(files)), config }))))
    }

    fn read(&self) -> Result<Files, Error> {
        Ok(Files { ca: self.read_ca()?, own: self.read_own()? })
    }

    fn read_ca(&self) -> Result<PemFile, Error> {
        let Some(ca) = &self.ca else {
            return Err(Error::Invalid("TLS needs a CA bundle (--tls-ca or LOCKSTEP_TLS_CA)".to_owned()));
        };
        PemFile::read(ca, CA)
    }

    fn read_own(&self) -> Result<Option<(PemFile, PemFile)>, Error> {
        match (&self.cert, &self.key) {
            (Some(cert), Some(key)) => Ok(Some((PemFile::read(cert, CERT)?, PemFile::read(key, KEY)?))),
            (None, None) => Ok(None),
            _ => Err(Error::Invalid("the TLS certificate and key must be set together".to_owned())),
        }
    }

    fn build(&self, files: &Files) -> Result<Arc<ClientConfig>, Error> {
        let (own, own_cluster) = match &files.own {
            Some((cert, key)) => (Some(cert.with_key(key)?), cert.parsed()?[0].cluster()),
            None => (None, None),
        };
        let cluster = match self.cluster.clone().or(own_cluster) {
            Some(name) => ClusterName::Exactly(name),
            None if self.node_names.is_empty() => ClusterName::Any,
            None => ClusterName::Unnamed,
        };
        let roles = Roles { cluster, patterns: [self.node_names.clone(), Vec::new(), Vec::new()] };
        Ok(Verifier::new(files.ca.roots()?, roles, Required::NodeAtHost).into_client_config(own))
    }
}

#[derive(PartialEq, Eq)]
struct Files {
    ca: PemFile,
    /// The certificate and its key.
    own: Option<(PemFile, PemFile)>,
}

/// A client's loaded TLS files. Clones share reloads.
#[derive(Clone)]
pub struct ClientTls(Arc<Shared>);

struct Shared {
    options: ClientOptions,
    /// Locked during a reload. `None` for a fixed configuration.
    files: Mutex<Option<Files>>,
    config: Mutex<Arc<ClientConfig>>,
}

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.options.fmt(f)
    }
}

impl ClientTls {
    /// Wraps a configuration that has no files, and is never reloaded.
    #[doc(hidden)]
    pub fn fixed(config: Arc<ClientConfig>) -> ClientTls {
        let (options, files) = Default::default();
        ClientTls(Arc::new(Shared { options, files, config: Mutex::new(config) }))
    }

    /// The options that were loaded.
    pub fn options(&self) -> &ClientOptions {
        &self.0.options
    }

    /// Reads the files again, unless another thread is doing so. Blocks on the file system.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or invalid. The previous CAs, or the previous certificate and key, then
    /// stay in use. They are independent, so that a half-replaced key pair does not hide a new CA.
    #[doc(hidden)]
    pub fn reload(&self) -> Result<(), Error> {
        let Ok(mut loaded) = self.0.files.try_lock() else { return Ok(()) };
        let Some(loaded) = &mut *loaded else { return Ok(()) };
        let options = &self.0.options;
        let ca = options.read_ca().and_then(|ca| self.apply(Files { ca, own: loaded.own.clone() }, loaded));
        let own = options.read_own().and_then(|own| self.apply(Files { ca: loaded.ca.clone(), own }, loaded));
        ca.and(own)
    }

    fn apply(&self, files: Files, loaded: &mut Files) -> Result<(), Error> {
        if files != *loaded {
            let config = self.0.options.build(&files)?;
            *self.0.config.lock().unwrap_or_else(PoisonError::into_inner) = config;
            *loaded = files;
        }
        Ok(())
    }

    /// The configuration from the last successful load.
    #[doc(hidden)]
    pub fn config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.0.config.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// The name to verify when connecting to `host:port`.
    ///
    /// # Errors
    ///
    /// Fails if the host is neither a DNS name nor an IP address.
    #[doc(hidden)]
    pub fn server_name(&self, endpoint: &str) -> Result<ServerName<'static>, Error> {
        parse_host(self.0.options.server_name.as_deref().unwrap_or(host_of(endpoint)))
    }

    /// Starts a sans-io handshake with `host:port`.
    ///
    /// # Errors
    ///
    /// Fails if the host is invalid or the system RNG is unavailable.
    #[doc(hidden)]
    pub fn connect(&self, endpoint: &str) -> Result<ClientConnection, Error> {
        ClientConnection::new(self.config(), self.server_name(endpoint)?)
            .map_err(|error| Error::Invalid(describe(&error)))
    }
}

/// Returns the host of `host:port`, without the brackets of an IPv6 address.
pub(crate) fn host_of(endpoint: &str) -> &str {
    endpoint.rsplit_once(':').map_or(endpoint, |(host, _)| host).trim_matches(['[', ']'])
}

pub(crate) fn parse_host(host: &str) -> Result<ServerName<'static>, Error> {
    ServerName::try_from(host.to_owned())
        .map_err(|_| Error::Invalid(format!("{host:?} is not a DNS name or IP address")))
}
