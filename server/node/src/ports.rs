//! Binds a node's client and peer ports: both or neither.

use std::net::{SocketAddr, ToSocketAddrs};
use std::os::fd::OwnedFd;
use std::time::Duration;

use lockstep_io::net::{self, SocketOptions};

use crate::error::NodeError;

/// The kernel lowers this to `net.core.somaxconn`, so that setting alone decides.
const BACKLOG: u32 = u32::MAX;
/// How long a client may leave pending data unread before the kernel closes its connection.
const CLIENT_USER_TIMEOUT: Duration = Duration::from_secs(60);
/// `TCP_USER_TIMEOUT` at both ends of a peer link. Without it, retransmission backoff can stall a link after
/// a partition heals for as long as the partition lasted.
pub(crate) const PEER_USER_TIMEOUT: Duration = Duration::from_secs(3);
/// Receive and send buffer sizes of client sockets. Autotuning would let each client pin several MiB of
/// kernel memory, and queue that much input ahead of a session expiry.
const CLIENT_SOCKET_BUFFER_BYTES: (usize, usize) = (64 * 1024, 128 * 1024);

/// Resolves a `host:port` listen address.
///
/// # Errors
///
/// Fails if the name does not resolve to any address.
pub fn resolve_listen_address(address: &str) -> Result<SocketAddr, NodeError> {
    let found = address.to_socket_addrs().and_then(|mut found| {
        found.next().ok_or_else(|| std::io::Error::new(std::io::ErrorKind::NotFound, "no addresses found"))
    });
    found.map_err(|source| NodeError::Unresolved { address: address.to_owned(), source })
}

/// A node's listening sockets.
#[derive(Debug)]
pub struct Listeners {
    /// The client port.
    pub client: OwnedFd,
    /// The peer port.
    pub peer: OwnedFd,
}

/// A node's client and peer listeners, bound before it starts.
#[derive(Debug)]
pub struct Ports {
    /// The sockets.
    pub listeners: Listeners,
    /// The bound client address.
    pub client: SocketAddr,
    /// The bound peer address.
    pub peer: SocketAddr,
}

impl Ports {
    /// Binds both listeners.
    ///
    /// # Errors
    ///
    /// Fails if either address cannot be bound, in which case neither stays bound.
    pub fn bind(client: SocketAddr, peer: SocketAddr) -> Result<Ports, NodeError> {
        let listen = |address, user_timeout, buffer_bytes| {
            let options =
                SocketOptions { user_timeout: Some(user_timeout), buffer_bytes, ..SocketOptions::default() };
            let listener = net::listen(address, BACKLOG, &options);
            let bound = listener.and_then(|fd| net::local_address(&fd).map(|address| (fd, address)));
            bound.map_err(|source| NodeError::Listen { address, source })
        };
        let (client_fd, client) = listen(client, CLIENT_USER_TIMEOUT, Some(CLIENT_SOCKET_BUFFER_BYTES))?;
        let (peer_fd, peer) = listen(peer, PEER_USER_TIMEOUT, None)?;
        Ok(Ports { listeners: Listeners { client: client_fd, peer: peer_fd }, client, peer })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepted_clients_have_fixed_socket_buffers() {
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        let ports = Ports::bind(address, address).unwrap();
        let _client = std::net::TcpStream::connect(ports.client).unwrap();
        let (accepted, _) = socket2::SockRef::from(&ports.listeners.client).accept().unwrap();
        let sizes = (accepted.recv_buffer_size().unwrap(), accepted.send_buffer_size().unwrap());
        assert_eq!(sizes, (128 * 1024, 256 * 1024));
    }
}
