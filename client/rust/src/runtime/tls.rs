//! TLS connections. Without the `tls` feature, `no_tls.rs` replaces this module.

use std::io;

pub use lockstep_tls::{ClientOptions as TlsOptions, ClientTls as Tls};
pub(crate) use lockstep_tls::{blames_local_credentials, describe_io};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tracing::field::display;

use crate::error::Error;
use crate::runtime::blocking;
use crate::runtime::credentials::{Credentials, RELOAD_TIMEOUT};
use crate::runtime::host::Transport;
use crate::runtime::log::log;

impl Credentials {
    /// Loads TLS files.
    ///
    /// ```no_run
    /// # use lockstep_client::{Config, Credentials, TlsOptions};
    /// let mut options = TlsOptions::default();
    /// options.ca = Some("ca.crt".into());
    /// options.cert = Some("shop.crt".into());
    /// options.key = Some("shop.key".into());
    /// let mut config = Config::from("db1:7400");
    /// config.credentials = Credentials::with_tls(options)?;
    /// # Ok::<(), lockstep_client::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the options are incomplete, or a file is unreadable or invalid.
    pub fn with_tls(options: TlsOptions) -> Result<Credentials, Error> {
        let tls = options.load().map_err(|error| Error::Invalid {
            operation: "loading the TLS files".to_owned(),
            detail: error.to_string(),
        })?;
        Ok(Credentials { tls, token: None })
    }
}

pub(crate) fn from_env() -> Result<Option<Tls>, Error> {
    Ok(Credentials::with_tls(TlsOptions::from_env())?.tls)
}

/// Performs the TLS handshake with the latest files.
pub(crate) async fn handshake(tls: Tls, endpoint: &str, stream: TcpStream) -> io::Result<Box<dyn Transport>> {
    let reloading = tls.clone();
    // A stalled file system must not block the thread that sends keep-alives.
    if let Ok(reload) = blocking::spawn(move || reloading.reload())
        && let Ok(Ok(Err(error))) = tokio::time::timeout(RELOAD_TIMEOUT, reload).await
    {
        log!(WARN, error = display(error); "cannot reload the TLS files; using the previous ones");
    }
    let name = tls.server_name(endpoint).map_err(io::Error::other)?;
    Ok(Box::new(TlsConnector::from(tls.config()).connect(name, stream).await?))
}
