//! The start of a connection: TLS for HTTP ports, and TLS and the first frame for the binary protocol.
//!
//! TLS handshakes are expensive, so hosts take turns at starting them. Only the start is queued, so that under
//! overload the handshakes in progress finish first.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use lockstep_tls::{ChannelError, Established, Inbound, ServerState};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::{self, AlertDescription, ServerConfig};
use tokio_rustls::server::TlsStream;

use crate::{Connection, Failure};

/// Time from accepting a connection to the end of its handshake.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a handshake gets even if it had to wait for its turn until near the timeout.
const TIME_MIN: Duration = Duration::from_secs(1);

/// Waits for a connection's first input and then for its host's turn. Returns the deadline of its handshake.
///
/// # Errors
///
/// Fails if the connection is closed or reset meanwhile, or the timeout passes.
pub async fn wait_for_turn(connection: &Connection) -> Result<Instant, Failure> {
    let deadline = Instant::now() + TIMEOUT;
    if !matches!(timeout_at(deadline, connection.stream.peek(&mut [0])).await?, Ok(1..)) {
        return Err(Failure::Closed);
    }
    timeout_at(deadline, connection.entry.wait_for_turn()).await?;
    connection.stream.peer_addr().map_err(|_| Failure::Closed)?;
    Ok(deadline.max(Instant::now() + TIME_MIN))
}

/// Takes a connection of the binary protocol through TLS, if the port uses it, to the end of its first frame.
///
/// # Errors
///
/// Fails if the connection is closed, is too slow, or does not meet the port's TLS requirements.
pub async fn binary(
    mut connection: Connection,
    tls: Option<Arc<ServerState>>,
    is_peer_port: bool,
) -> Result<(Connection, Established), Failure> {
    let deadline = if tls.is_some() { wait_for_turn(&connection).await? } else { Instant::now() + TIMEOUT };
    let mut inbound = Inbound::new(tls, is_peer_port);
    match timeout_at(deadline, read_first_frame(&mut connection.stream, &mut inbound)).await? {
        Ok(()) => {
            let established = inbound.finish(connection.remote);
            Ok((connection, established))
        }
        Err(ChannelError::Closed) => Err(Failure::Closed),
        Err(ChannelError::Failed(reason)) => Err(connection.reject(reason)),
    }
}

async fn read_first_frame(socket: &mut TcpStream, inbound: &mut Inbound) -> Result<(), ChannelError> {
    let mut input = [0; 2_048];
    while let Ok(len @ 1..) = socket.read(&mut input).await {
        let mut output = Vec::new();
        let is_complete = inbound.on_bytes(&input[..len], &mut output);
        // After a failed write, the next read fails too.
        let _ = socket.write_all(&output).await;
        if is_complete? {
            return Ok(());
        }
    }
    Err(ChannelError::Closed)
}

/// Completes the TLS handshake of an HTTP port. A plaintext request gets a response that asks for HTTPS.
///
/// # Errors
///
/// Fails if the connection is closed, is too slow, or does not meet the port's TLS requirements.
pub async fn https(
    mut connection: Connection,
    config: Arc<ServerConfig>,
) -> Result<Connection<Box<TlsStream<TcpStream>>>, Failure> {
    let deadline = wait_for_turn(&connection).await?;
    let mut first = [0];
    if connection.stream.peek(&mut first).await.is_ok() && first[0].is_ascii_uppercase() {
        let response = b"HTTP/1.0 400 Bad Request\r\n\r\nthis port requires HTTPS\n";
        let _ = connection.stream.write_all(response).await;
        return Err(connection.reject("plaintext on a TLS port; use HTTPS".to_owned()));
    }
    let Connection { stream, remote, entry, permits } = connection;
    match timeout_at(deadline, TlsAcceptor::from(config).accept(stream).into_fallible()).await? {
        Ok(stream) => Ok(Connection { stream: Box::new(stream), remote, entry, permits }),
        Err((error, stream)) => {
            let reason = describe(&error).ok_or(Failure::Closed)?;
            Err(Connection { stream, remote, entry, permits }.reject(reason))
        }
    }
}

/// Browsers report any distrust with the alert that our own clients use for a wrong role or cluster.
fn describe(error: &io::Error) -> Option<String> {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::AlertReceived(AlertDescription::CertificateUnknown)) => Some(
            "the client rejected this server's certificate; in a browser, import the CA and use a host name that \
             the certificate covers"
                .to_owned(),
        ),
        _ => lockstep_tls::describe_io(error),
    }
}

impl From<tokio::time::error::Elapsed> for Failure {
    fn from(_: tokio::time::error::Elapsed) -> Failure {
        Failure::TimedOut
    }
}
