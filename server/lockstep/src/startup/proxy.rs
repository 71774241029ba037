//! Configures a proxy, alone or beside a node. The proxy itself is in `lockstep-proxy`.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::num::NonZeroUsize;
use std::time::{Duration, SystemTime};

use lockstep_net::guard::Guard;
use lockstep_node::{Node, NodeError, raise_open_files};
use lockstep_proxy::upstream::UpstreamConfig;
use lockstep_proxy::{Config, Memory, Proxy, TlsState};
use lockstep_tls::{ClientTls, ServerTls};
use rustix::net::sockopt::{set_socket_recv_buffer_size, set_socket_send_buffer_size};

use crate::config::ServeConfig;

/// The default port.
pub(crate) const DEFAULT_PORT: u16 = 7410;

/// Descriptors for the connections to 64 cells, the runtime and the TLS files.
const RESERVED_FILES: usize = 256;
/// The kernel lowers this to `net.core.somaxconn`.
const BACKLOG: i32 = i32::MAX;
/// Linux doubles this. Without a fixed size, it buffers megabytes for each caller that does not read.
const SOCKET_BUFFER_BYTES: usize = 32 * 1024;

/// Binds the proxy's listener.
///
/// Fails if the address cannot be bound.
pub(crate) fn bind(address: SocketAddr) -> Result<TcpListener, NodeError> {
    let listener = crate::http::bind(address)?;
    // Accepted sockets inherit the buffer sizes.
    set_socket_send_buffer_size(&listener, SOCKET_BUFFER_BYTES)
        .and_then(|()| set_socket_recv_buffer_size(&listener, SOCKET_BUFFER_BYTES))
        // The standard library's backlog is too short for the callers of a proxy that has failed.
        .and_then(|()| rustix::net::listen(&listener, BACKLOG))
        .map_err(|error| NodeError::Listen { address, source: error.into() })?;
    Ok(listener)
}

/// Returns the default settings, with a plaintext listener. `setting` names the source of `hosts`.
pub(crate) fn config(
    endpoints: Vec<String>,
    tls: Option<ClientTls>,
    hosts: &[String],
    setting: &'static str,
    memory_mib: Option<u32>,
) -> Config {
    let memory = Memory::from_mib(memory_mib.unwrap_or(Memory::DEFAULT_MIB));
    Config {
        upstream: UpstreamConfig { tls, ..UpstreamConfig::new(endpoints) },
        tls: None,
        is_plaintext: false,
        guard: Guard { is_tls: false, hosts: hosts.into(), setting },
        memory,
        connections_max: connections_max(raise_open_files()).min(memory.connections_max()),
        threads: NonZeroUsize::MIN,
        drain_delay: Duration::ZERO,
        registry: crate::http::process_registry(SystemTime::now()),
    }
}

fn connections_max(open_files: u64) -> usize {
    usize::try_from(open_files).unwrap_or(usize::MAX).saturating_sub(RESERVED_FILES).max(16)
}

/// Reloads TLS files in the background.
///
/// Fails if the thread cannot be created.
pub(crate) fn reload(files: ServerTls) -> io::Result<TlsState> {
    lockstep_node::start_reloading(files)
}

/// Returns the settings of a node's embedded proxy, if it has one.
///
/// Fails if a TLS file is unusable.
pub(crate) fn embedded(settings: &ServeConfig) -> Result<Option<Config>, NodeError> {
    let Some(table) = &settings.proxy else { return Ok(None) };
    // These include the node itself, which knows the members of every cell even if it hosts none.
    let endpoints = settings.node.nodes.iter().map(|node| node.client.clone()).collect();
    let tls = settings.tls.as_ref().map(|options| options.to_client().load()).transpose()?.flatten();
    let defaults = config(endpoints, tls, &settings.http_hosts, "listen.http_hosts", table.memory_mib);
    Ok(Some(Config {
        connections_max: connections_max(raise_open_files() / 2).min(defaults.connections_max),
        threads: table.threads.unwrap_or(NonZeroUsize::MIN),
        drain_delay: Duration::from_millis(table.drain_delay_ms.into()),
        ..defaults
    }))
}

/// Starts a proxy that shares the node's cluster id, certificate and deny-list. The id matters because a
/// configured member may have been replaced, and its address given to another cluster.
///
/// See [`Proxy::start`].
pub(crate) fn embed(node: &Node, listener: TcpListener, config: Config) -> io::Result<Proxy> {
    let handle = node.status_handle();
    let upstream = UpstreamConfig { cluster: Some(handle.cluster), ..config.upstream };
    Proxy::start(listener, Config { upstream, tls: handle.ingress.watch_tls(), ..config })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepted_callers_have_fixed_socket_buffers() {
        let listener = bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let _caller = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (accepted, _) = socket2::SockRef::from(&listener).accept().unwrap();
        let sizes = (accepted.recv_buffer_size().unwrap(), accepted.send_buffer_size().unwrap());
        assert_eq!(sizes, (64 * 1024, 64 * 1024));
    }
}
