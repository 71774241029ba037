//! Replaces `tls.rs` without the `tls` feature. A request for TLS fails, and never falls back to plaintext.

use std::io;

use tokio::net::TcpStream;

use crate::error::Error;
use crate::runtime::host::Transport;

/// TLS settings. This type has no values, because the `tls` feature is disabled.
#[derive(Clone, Debug)]
pub enum Tls {}

pub(crate) fn from_env() -> Result<Option<Tls>, Error> {
    let variables = std::env::vars_os().filter(|(_, value)| !value.is_empty());
    let mut names = variables.map(|(name, _)| name.to_string_lossy().into_owned());
    let Some(name) = names.find(|name| name.starts_with("LOCKSTEP_TLS_")) else { return Ok(None) };
    Err(Error::Invalid {
        operation: "loading the TLS files".to_owned(),
        detail: format!(
            "{name} is set, but this build has no TLS; enable the `tls` feature of lockstep-client"
        ),
    })
}

pub(crate) async fn handshake(
    tls: Tls,
    _endpoint: &str,
    _stream: TcpStream,
) -> io::Result<Box<dyn Transport>> {
    match tls {}
}

pub(crate) fn describe_io(_error: &io::Error) -> Option<String> {
    None
}

pub(crate) fn blames_local_credentials(_error: &io::Error) -> bool {
    false
}
