//! The start of a connection: TLS for HTTP ports, and TLS and the first frame for the binary protocol.
//!
//! A TLS handshake is computed in steps, one for each read, and each step waits for its turn. A slow client
//! therefore delays no other. Timeouts count only the time spent waiting for the client, so a backlog of any
//! length discards no work.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use lockstep_tls::{ChannelError, Established, Inbound, ServerState};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::{self, AlertDescription, ContentType, ServerConfig, ServerConnection};
use tokio_rustls::server::TlsStream;

use crate::{Connection, Failure};

/// The client's time for its first message: a ClientHello, or the first frame in plaintext.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The client's time for the rest of a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
const READ_BYTES: usize = 4_096;

/// Whether a handshake is complete, or why it has failed.
type Progress = Result<bool, ChannelError>;

/// Waits for a plaintext connection's first input and then for its host's turn.
///
/// # Errors
///
/// Fails if the connection is closed or reset meanwhile, or stays silent.
pub async fn wait_for_turn(connection: &Connection) -> Result<(), Failure> {
    if !matches!(timeout(FIRST_MESSAGE_TIMEOUT, connection.stream.peek(&mut [0])).await?, Ok(1..)) {
        return Err(Failure::Closed);
    }
    drop(connection.entry.start().await);
    connection.stream.peer_addr()?;
    Ok(())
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
    let is_tls = tls.is_some();
    let mut inbound = Inbound::new(tls, is_peer_port);
    let step = |input: &[u8], output: &mut Vec<u8>| inbound.on_bytes(input, output);
    let outcome = if is_tls {
        exchange_in_turns(&mut connection, step).await?
    } else {
        timeout(FIRST_MESSAGE_TIMEOUT, exchange(&mut connection.stream, step)).await??
    };
    let connection = conclude(connection, outcome)?;
    let established = inbound.finish(connection.remote);
    Ok((connection, established))
}

/// The response to plaintext on an HTTPS port. Clients act on its `reason`; see `docs/guide/proxy.md`.
const TLS_REQUIRED: &str = concat!(
    "HTTP/1.0 400 Bad Request\r\ncontent-type: application/problem+json\r\n\r\n",
    r#"{"status":400,"reason":"TLS_REQUIRED","detail":"this port requires HTTPS"}"#,
    "\n",
);

/// Completes the TLS handshake of an HTTP port. A plaintext request gets a response that asks for HTTPS.
///
/// # Errors
///
/// Fails if the connection is closed, is too slow, or does not meet the port's TLS requirements.
pub async fn https(
    mut connection: Connection,
    config: Arc<ServerConfig>,
) -> Result<Connection<Box<TlsStream<TcpStream>>>, Failure> {
    let mut session = match ServerConnection::new(Arc::clone(&config)) {
        Ok(session) => session,
        Err(error) => return Err(connection.reject(lockstep_tls::describe(&error))),
    };
    let mut is_first_step = true;
    let step = |input: &[u8], output: &mut Vec<u8>| {
        if std::mem::take(&mut is_first_step) && input[0].is_ascii_uppercase() {
            output.extend(TLS_REQUIRED.as_bytes());
            return Err(ChannelError::Failed("plaintext on a TLS port; use HTTPS".to_owned()));
        }
        let progress = feed(&mut session, input);
        while session.wants_write() {
            session.write_tls(output).expect("writing to a Vec cannot fail");
        }
        progress
    };
    let outcome = exchange_in_turns(&mut connection, step).await?;
    let Connection { stream, remote, entry, permits } = conclude(connection, outcome)?;
    // This is the only way to wrap an established session. It completes at once.
    let stream = TlsAcceptor::from(config).accept_with(stream, |unused| *unused = session).await?;
    Ok(Connection { stream: Box::new(stream), remote, entry, permits })
}

/// Passes input to `step` and sends its output, until it completes or fails.
async fn exchange(
    stream: &mut TcpStream,
    mut step: impl FnMut(&[u8], &mut Vec<u8>) -> Progress,
) -> Result<Progress, Failure> {
    loop {
        stream.readable().await?;
        let (progress, output) = read_and_step(stream, &mut step);
        // After a failed write, the next read fails too.
        let _ = stream.write_all(&output).await;
        if progress != Ok(false) {
            return Ok(progress);
        }
    }
}

/// Like [`exchange`], for expensive steps.
async fn exchange_in_turns(
    connection: &mut Connection,
    mut step: impl FnMut(&[u8], &mut Vec<u8>) -> Progress,
) -> Result<Progress, Failure> {
    let Connection { stream, entry, .. } = connection;
    let mut time_left = FIRST_MESSAGE_TIMEOUT;
    let mut first = [0];
    if wait_for_client(&mut time_left, stream.peek(&mut first)).await?? == 0 {
        return Err(Failure::Closed);
    }
    let (mut turn, mut place) = entry.start().await;
    let steps = async {
        let mut has_replied = false;
        loop {
            // Other input before a FIN may be an alert to log, or a request from a client that has closed
            // only its own direction.
            let is_client_hello = !has_replied && ContentType::from(first[0]) == ContentType::Handshake;
            if is_client_hello && has_hung_up(stream) {
                return Err(Failure::Closed);
            }
            let (progress, output) = read_and_step(stream, &mut step);
            drop(turn);
            if !has_replied && !output.is_empty() {
                has_replied = true;
                time_left = HANDSHAKE_TIMEOUT;
            }
            let _ = wait_for_client(&mut time_left, stream.write_all(&output)).await?;
            if progress != Ok(false) {
                return Ok(progress);
            }
            wait_for_client(&mut time_left, stream.peek(&mut [0])).await??;
            turn = entry.resume().await;
        }
    };
    tokio::select! {
        biased;
        outcome = steps => outcome,
        _ = &mut place.eviction => Err(Failure::Evicted),
    }
}

/// Whether a FIN or a reset has arrived, even behind unread input. The runtime's readiness can lag behind the
/// socket.
fn has_hung_up(stream: &TcpStream) -> bool {
    poll(&mut [PollFd::new(stream, PollFlags::RDHUP)], Some(&Timespec::default())) == Ok(1)
}

/// Deducts the duration of `io` from `time_left`, and fails if that runs out.
async fn wait_for_client<T>(time_left: &mut Duration, io: impl Future<Output = T>) -> Result<T, Failure> {
    let start = Instant::now();
    let result = timeout(*time_left, io).await?;
    *time_left = time_left.saturating_sub(start.elapsed());
    Ok(result)
}

/// Also returns the bytes to send. It is not async, so that a waiting connection has no read buffer.
fn read_and_step(
    stream: &TcpStream,
    step: impl FnOnce(&[u8], &mut Vec<u8>) -> Progress,
) -> (Progress, Vec<u8>) {
    let mut input = [0; READ_BYTES];
    let mut output = Vec::new();
    let progress = match stream.try_read(&mut input) {
        Ok(len @ 1..) => step(&input[..len], &mut output),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
        Ok(0) | Err(_) => Err(ChannelError::Closed),
    };
    (progress, output)
}

fn conclude(connection: Connection, outcome: Progress) -> Result<Connection, Failure> {
    match outcome {
        Ok(_) => Ok(connection),
        Err(ChannelError::Closed) => Err(Failure::Closed),
        Err(ChannelError::Failed(reason)) => Err(connection.reject(reason)),
    }
}

/// Any plaintext stays in the session.
fn feed(session: &mut ServerConnection, mut input: &[u8]) -> Progress {
    while !input.is_empty() {
        session.read_tls(&mut input).map_err(|error| ChannelError::Failed(format!("TLS: {error}")))?;
        let state = session.process_new_packets().map_err(|error| ChannelError::Failed(describe(&error)))?;
        if state.peer_has_closed() {
            return if session.is_handshaking() { Err(ChannelError::Closed) } else { Ok(true) };
        }
    }
    Ok(!session.is_handshaking())
}

/// Browsers report any distrust with the alert that our own clients use for a wrong role or cluster.
fn describe(error: &rustls::Error) -> String {
    match error {
        rustls::Error::AlertReceived(AlertDescription::CertificateUnknown) => {
            "the client rejected this server's certificate; in a browser, \
             import the CA and use a host name that the certificate covers"
                .to_owned()
        }
        _ => lockstep_tls::describe(error),
    }
}

impl From<io::Error> for Failure {
    fn from(_: io::Error) -> Failure {
        Failure::Closed
    }
}

impl From<tokio::time::error::Elapsed> for Failure {
    fn from(_: tokio::time::error::Elapsed) -> Failure {
        Failure::TimedOut
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use lockstep_flow::Flow;
    use tokio::net::TcpListener;
    use tokio::task::{JoinHandle, yield_now};
    use tokio::time::{advance, pause, resume, sleep};

    use super::*;
    use crate::Admission;

    type Server = JoinHandle<Result<Progress, Failure>>;

    /// Sends `first` to a server that answers "hello", completes on "finished", and panics on other input.
    async fn connect(admission: &Admission, first: &[u8]) -> (std::net::TcpStream, Server) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        client.write_all(first).unwrap();
        let (stream, remote) = listener.accept().await.unwrap();
        let (entry, _) = admission.register(Flow::host(remote.ip()));
        let mut connection =
            Connection { stream, remote, entry, permits: admission.reserve().await.unwrap() };
        let step = |input: &[u8], output: &mut Vec<u8>| {
            assert!(matches!(input, b"hello" | b"finished"));
            output.push(0);
            Ok(input == b"finished")
        };
        (client, tokio::spawn(async move { exchange_in_turns(&mut connection, step).await }))
    }

    /// Lets the servers handle their input, and then skips ahead.
    async fn pass(time: Duration) {
        for _ in 0..10 {
            sleep(Duration::from_millis(1)).await;
        }
        pause();
        advance(time).await;
        yield_now().await;
        resume();
    }

    #[tokio::test]
    async fn queued_connection_never_times_out_and_costs_nothing_once_closed() {
        let admission = Admission::new(8, 8, 1);
        let (other, _) = admission.register(Flow::Unknown);
        let only_turn = other.start().await;
        let (closed, abandoned) = connect(&admission, b"\x16 must not be read").await;
        let (_open, served) = connect(&admission, b"finished").await;
        pass(10 * HANDSHAKE_TIMEOUT).await;
        assert_eq!(admission.backlog(), 2);
        drop(closed);
        pass(Duration::ZERO).await;
        drop(only_turn);
        assert!(matches!(abandoned.await, Ok(Err(Failure::Closed))));
        assert!(matches!(served.await, Ok(Ok(Ok(true)))));
        assert_eq!(admission.backlog(), 0);
    }

    #[tokio::test]
    async fn slow_client_holds_no_turn_and_gets_more_time_than_a_silent_one() {
        let admission = Admission::new(8, 8, 1);
        let (_silent, unanswered) = connect(&admission, b"").await;
        let (mut stalling, stalled) = connect(&admission, b"hello").await;
        let (mut slow, served) = connect(&admission, b"hello").await;
        pass(Duration::from_secs(20)).await;
        slow.write_all(b"finished").unwrap();
        assert!(matches!(served.await, Ok(Ok(Ok(true)))));
        assert!(unanswered.is_finished() && !stalled.is_finished());
        // More input does not extend the limit.
        stalling.write_all(b"hello").unwrap();
        pass(Duration::from_secs(11)).await;
        assert!(matches!(timeout(FIRST_MESSAGE_TIMEOUT, stalled).await, Ok(Ok(Err(Failure::TimedOut)))));
    }
}
