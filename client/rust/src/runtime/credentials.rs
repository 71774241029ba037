//! How a client secures its connections.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lockstep_client_core::SharedToken;
use tokio::sync::oneshot;

use crate::error::Error;
use crate::runtime::blocking;
use crate::runtime::tls::{self, Tls};
use crate::runtime::token_source::TokenSource;

/// How long a connection waits for a credential file to be read again before it uses the previous contents.
pub(crate) const RELOAD_TIMEOUT: Duration = Duration::from_millis(50);

/// A client's security settings. The default is anonymous plaintext.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Credentials {
    /// Enables TLS. Each new connection reads the files again, so rotating them needs no restart.
    pub tls: Option<Tls>,
    /// Authenticates as a `token:` principal. Needs TLS, except over loopback.
    pub token: Option<TokenSource>,
}

impl Credentials {
    /// Reads the `LOCKSTEP_TLS_*` variables, and those listed at [`Credentials::load_token`].
    ///
    /// # Errors
    ///
    /// Fails if the settings are incomplete or a file is invalid. Without the `tls` feature, fails if any
    /// `LOCKSTEP_TLS_*` variable is set.
    pub fn from_env() -> Result<Credentials, Error> {
        let mut credentials = Credentials { tls: tls::from_env()?, token: None };
        credentials.load_token(None)?;
        Ok(credentials)
    }

    /// Loads the token from `file`, `LOCKSTEP_TOKEN_FILE` or `LOCKSTEP_AUTH_TOKEN`, whichever is set first.
    /// A client reads a file again for each new connection, and every second while it is connected.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or the token is malformed.
    pub fn load_token(&mut self, file: Option<&Path>) -> Result<(), Error> {
        let var = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let file_source = if file.is_some() {
            "the token file (--token-file or token_file)"
        } else {
            "the file in LOCKSTEP_TOKEN_FILE"
        };
        let file = file.map(Path::to_owned).or_else(|| var("LOCKSTEP_TOKEN_FILE").map(PathBuf::from));
        // Errors omit the path, in case it is the token itself.
        let (source, token) = match (file, var("LOCKSTEP_AUTH_TOKEN")) {
            (Some(file), _) => {
                let explain = |error: io::Error| {
                    let advice =
                        if file.exists() { "" } else { "; it takes the path of a file, not a token" };
                    io::Error::other(format!("{error}{advice}"))
                };
                (file_source, TokenSource::from_file(&file).map_err(explain))
            }
            (None, Some(text)) => {
                ("LOCKSTEP_AUTH_TOKEN", text.to_string_lossy().parse().map_err(io::Error::other))
            }
            (None, None) => return Ok(()),
        };
        let invalid = |error: io::Error| Error::Invalid {
            operation: format!("reading {source}"),
            detail: error.to_string(),
        };
        self.token = Some(token.map_err(invalid)?);
        Ok(())
    }

    /// Returns the token for a core, which sees every reload.
    #[doc(hidden)]
    pub fn shared_token(&self) -> Option<SharedToken> {
        self.token.as_ref().map(|source| source.token.clone())
    }

    /// Starts reading the token file again, if there is one and a thread can start. A stalled file system
    /// must not block the thread that sends keep-alives.
    pub(crate) fn reload_token(&self) -> Option<oneshot::Receiver<()>> {
        let token = self.token.clone().filter(|token| token.file.is_some())?;
        blocking::spawn(move || token.reload()).ok()
    }

    /// Checks that these credentials are safe to send to `address`.
    ///
    /// # Errors
    ///
    /// Fails if a token would leave this host in plaintext.
    #[doc(hidden)]
    pub fn check_destination(&self, address: SocketAddr) -> io::Result<()> {
        if self.token.is_some() && self.tls.is_none() && !address.ip().to_canonical().is_loopback() {
            return Err(io::Error::other("refusing to send a token without TLS; configure the cluster's CA"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_sent_in_plaintext_only_over_loopback() {
        let credentials =
            Credentials { tls: None, token: Some(crate::BearerToken::from_random([1; 32]).into()) };
        let is_safe = |address: &str| credentials.check_destination(address.parse().unwrap()).is_ok();
        assert_eq!(["127.0.0.2:1", "[::1]:1", "10.0.0.1:1"].map(is_safe), [true, true, false]);
    }
}
