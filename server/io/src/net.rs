//! Creates and configures TCP sockets for use with a ring.
//!
//! All sockets are close-on-exec, use TCP_NODELAY and are in blocking mode (io_uring polls them, so no thread
//! blocks). Accepted connections inherit their listener's options and need no further system calls.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};

/// TCP socket options.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SocketOptions {
    /// Idle time before the first keep-alive probe, and between probes; `None` for no probing.
    pub keepalive_interval: Option<Duration>,
    /// Unanswered probes after which the connection is dead.
    pub keepalive_probes: u32,
    /// How long sent data may stay unacknowledged before the connection is dead; `None` for the kernel's
    /// default.
    pub user_timeout: Option<Duration>,
    /// Fixed `(SO_RCVBUF, SO_SNDBUF)` in bytes, which the kernel doubles; `None` for autotuning.
    pub buffer_bytes: Option<(usize, usize)>,
}

impl Default for SocketOptions {
    fn default() -> Self {
        Self {
            keepalive_interval: Some(Duration::from_secs(10)),
            keepalive_probes: 3,
            user_timeout: None,
            buffer_bytes: None,
        }
    }
}

/// How long to retry on EADDRINUSE. The kernel tears down a killed process's ring, including its listeners,
/// shortly after the process exits.
const BIND_TIMEOUT: Duration = Duration::from_millis(1000);
const BIND_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Listens on `address` with SO_REUSEADDR. Blocks for up to 1 s while the address is in use. The kernel caps
/// `backlog` at `net.core.somaxconn`. A listener on `[::]` also accepts IPv4.
///
/// # Errors
///
/// Fails if the socket cannot be created or bound, or if the address stays in use.
pub fn listen(address: SocketAddr, backlog: u32, options: &SocketOptions) -> io::Result<OwnedFd> {
    let socket = new_socket(address, options)?;
    socket.set_reuse_address(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    let backlog = i32::try_from(backlog).unwrap_or(i32::MAX);
    let deadline = Instant::now() + BIND_TIMEOUT;
    retry_while_in_use(deadline, || socket.bind(&address.into()))?;
    retry_while_in_use(deadline, || socket.listen(backlog))?;
    Ok(socket.into())
}

fn retry_while_in_use(deadline: Instant, mut attempt: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    loop {
        match attempt() {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline => {
                std::thread::sleep(BIND_RETRY_DELAY);
            }
            outcome => return outcome,
        }
    }
}

/// Creates a socket for connecting to `address`, optionally bound to `local`.
///
/// # Errors
///
/// Fails if the socket cannot be created, configured or bound.
pub fn outgoing(
    address: SocketAddr,
    local: Option<SocketAddr>,
    options: &SocketOptions,
) -> io::Result<OwnedFd> {
    let socket = new_socket(address, options)?;
    if let Some(local) = local {
        socket.bind(&local.into())?;
    }
    Ok(socket.into())
}

fn new_socket(address: SocketAddr, options: &SocketOptions) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_tcp_nodelay(true)?;
    // Otherwise FIONREAD counts only up to an urgent mark, and the receive barrier would miss the rest.
    socket.set_out_of_band_inline(true)?;
    if let Some(interval) = options.keepalive_interval {
        let keepalive = TcpKeepalive::new().with_time(interval).with_interval(interval);
        socket.set_tcp_keepalive(&keepalive.with_retries(options.keepalive_probes))?;
    }
    socket.set_tcp_user_timeout(options.user_timeout)?;
    if let Some((receive, send)) = options.buffer_bytes {
        socket.set_recv_buffer_size(receive)?;
        socket.set_send_buffer_size(send)?;
    }
    Ok(socket)
}

/// Returns the socket's remote address. That of an IPv4 peer is IPv4, also on an IPv6 socket.
///
/// # Errors
///
/// Fails if the socket is not connected or is not an IP socket.
pub fn peer_address(socket: impl AsFd) -> io::Result<SocketAddr> {
    let mut address = ip_address(SockRef::from(&socket).peer_addr()?)?;
    address.set_ip(address.ip().to_canonical());
    Ok(address)
}

/// Returns the socket's local address, including the assigned port if it was bound to port 0.
///
/// # Errors
///
/// Fails if `getsockname` fails or the socket is not an IP socket.
pub fn local_address(socket: impl AsFd) -> io::Result<SocketAddr> {
    ip_address(SockRef::from(&socket).local_addr()?)
}

fn ip_address(address: socket2::SockAddr) -> io::Result<SocketAddr> {
    address.as_socket().ok_or_else(|| io::Error::from(io::ErrorKind::Unsupported))
}
