//! A raw, blocking protocol connection.
//!
//! It verifies frame checksums but, unlike the client library, never retries or follows leader hints.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use lockstep_tls::ClientTls;
use lockstep_tls::rustls::{ClientConnection, Stream};
use lockstep_wire::frame::{self, Assembler, Frame, Header};
use lockstep_wire::hello::{Hello, HelloReply, PROTOCOL, Role};
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::policy::BearerToken;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::{Request, kind};
use lockstep_wire::{
    CellId, CellSet, ClusterId, Correlation, NodeId, ReplicaRole, Status, namespace_in_cell,
};

use crate::wait_until;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A client connection that has completed the handshake.
#[derive(Debug)]
pub struct Connection {
    /// The socket, for sending arbitrary bytes.
    pub stream: TcpStream,
    tls: Option<ClientConnection>,
    cell: CellId,
    /// Number of cells in the cluster.
    pub cells: u16,
    /// The cells that the node hosts.
    pub hosted: CellSet,
    /// Number of shards on the node.
    pub shards: u16,
    /// Client addresses of the cell's members, as far as the node knows.
    pub members: Vec<String>,
    correlation: u64,
    /// The node at the other end.
    pub node: NodeId,
    /// The leader reported in the handshake.
    pub leader: NodeId,
    /// That leader's client address, if known.
    pub leader_address: Option<SocketAddr>,
}

/// The cause of a failed handshake with a node that does not host the cell.
#[derive(Debug)]
pub struct NotHosted {
    /// Client addresses of the cell's last known members.
    pub members: Vec<String>,
    detail: String,
}

impl NotHosted {
    /// Returns the redirect in an error of [`Connection::open`], or `None` if it has another cause.
    pub fn of(error: &io::Error) -> Option<&NotHosted> {
        error.get_ref()?.downcast_ref()
    }
}

impl fmt::Display for NotHosted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", Status::NotHosted.name(), self.detail)
    }
}

impl std::error::Error for NotHosted {}

/// A received frame.
#[derive(Clone, Debug)]
pub struct Response {
    /// Frame header.
    pub head: Header,
    /// Frame body.
    pub body: Vec<u8>,
}

/// One node's view of a cell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// The node's role.
    pub role: ReplicaRole,
    /// The node's I/O backend: `uring` or `epoll`.
    pub io_backend: String,
    /// Current term.
    pub term: u64,
    /// The leader's node id, or 0 if unknown.
    pub leader: u16,
    /// Commit index.
    pub committed: u64,
    /// The last index on the node's own disk. A majority of other nodes can commit an entry first.
    pub durable: u64,
    /// Applied index.
    pub applied: u64,
    /// State digest.
    pub digest: u64,
    /// Number of sessions.
    pub sessions: u64,
    /// Number of locks.
    pub locks: u64,
}

impl Response {
    /// Decodes the frame as a reply.
    pub fn reply(&self) -> Reply<'_> {
        let frame = Frame { header: self.head, body: &self.body };
        Reply::decode(&frame).expect("malformed reply")
    }
}

impl Connection {
    /// Connects to a cell and performs the client handshake.
    ///
    /// # Errors
    /// Fails on an I/O error or if the node rejects the handshake, for example with [`NotHosted`].
    pub fn open(address: SocketAddr, cell: CellId) -> io::Result<Connection> {
        Connection::open_with(address, cell, None)
    }

    /// Like [`Connection::open`], for any `host:port` and with optional TLS.
    ///
    /// # Errors
    /// Fails on an I/O or TLS error, or if the node rejects the handshake.
    pub fn open_with(
        endpoint: impl ToString,
        cell: CellId,
        tls: Option<&ClientTls>,
    ) -> io::Result<Connection> {
        Connection::open_as(endpoint, cell, tls, None)
    }

    /// Like [`Connection::open_with`], with a token. It is sent only over TLS or loopback.
    ///
    /// # Errors
    /// Fails if the connection or the handshake fails.
    pub fn open_as(
        endpoint: impl ToString,
        cell: CellId,
        tls: Option<&ClientTls>,
        token: Option<&BearerToken>,
    ) -> io::Result<Connection> {
        let endpoint = endpoint.to_string();
        let mut tls = tls.map(|tls| tls.connect(&endpoint)).transpose().map_err(io::Error::other)?;
        let mut stream = Err(io::Error::from(io::ErrorKind::NotFound));
        for address in endpoint.to_socket_addrs()? {
            stream = stream.or_else(|_| TcpStream::connect_timeout(&address, Duration::from_secs(2)));
        }
        let mut stream = stream?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        stream.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
        let is_private = tls.is_some() || stream.peer_addr()?.ip().is_loopback();
        let token = token.filter(|_| is_private).map_or("", BearerToken::expose);
        send(&mut stream, &mut tls, &hello_with(cell, ClusterId::default(), Role::Client, token))?;
        let response = receive(&mut stream, &mut tls)?;
        let reply = HelloReply::decode(&response.body).map_err(io::Error::other)?;
        let members = reply.members.iter().map(|member| member.0.to_owned()).collect();
        if reply.status == Status::NotHosted {
            return Err(io::Error::other(NotHosted { members, detail: reply.detail.to_owned() }));
        }
        if reply.status != Status::Ok {
            return Err(io::Error::other(format!("{}: {}", reply.status.name(), reply.detail)));
        }
        let HelloReply { node, leader, cells, hosted, .. } = reply;
        let leader_address = reply.leader_address.parse().ok();
        Ok(Connection {
            stream,
            tls,
            cell,
            cells,
            hosted,
            shards: reply.placement.shards,
            members,
            correlation: 0,
            node,
            leader,
            leader_address,
        })
    }

    /// Connects in turn to each reachable node that hosts `cell`, among `endpoints` and the members that they
    /// redirect to.
    pub fn open_each<E: ToString>(
        endpoints: &[E],
        cell: CellId,
        tls: Option<ClientTls>,
        token: Option<BearerToken>,
    ) -> impl Iterator<Item = Connection> + use<E> {
        let mut pending: VecDeque<String> = endpoints.iter().map(ToString::to_string).collect();
        let mut tried = BTreeSet::new();
        std::iter::from_fn(move || {
            while let Some(endpoint) = pending.pop_front() {
                if !tried.insert(endpoint.clone()) {
                    continue;
                }
                match Connection::open_as(endpoint, cell, tls.as_ref(), token.as_ref()) {
                    Ok(connection) => return Some(connection),
                    Err(error) => {
                        let members = NotHosted::of(&error).into_iter().flat_map(|it| &it.members);
                        members.for_each(|member| pending.push_front(member.clone()));
                    }
                }
            }
            None
        })
    }

    /// Opens a stream, so that the node passes further requests to its leader.
    ///
    /// # Errors
    /// Fails like [`Connection::call`], or if the stream is rejected.
    pub fn open_stream(mut self) -> io::Result<Connection> {
        if let Reply::Rejected(rejection) = self.call(&Request::OpenStream)?.reply() {
            return Err(io::Error::other(format!("{}: {}", rejection.status.name(), rejection.detail)));
        }
        Ok(self)
    }

    /// Sends a request without waiting for the response.
    ///
    /// # Errors
    /// Fails if the socket write fails or times out.
    pub fn send(&mut self, request: &Request<'_>) -> io::Result<Correlation> {
        self.correlation += 1;
        let correlation = Correlation(self.correlation);
        let mut bytes = Vec::new();
        request.encode(self.cell, correlation, &mut bytes);
        send(&mut self.stream, &mut self.tls, &bytes)?;
        Ok(correlation)
    }

    /// Reads the next response, skipping events.
    ///
    /// # Errors
    /// Fails on an I/O error, a timeout or an invalid frame.
    pub fn receive(&mut self) -> io::Result<Response> {
        loop {
            let response = receive(&mut self.stream, &mut self.tls)?;
            if response.head.kind != kind::EVENT {
                return Ok(response);
            }
        }
    }

    /// Reads the final response to a request, skipping all others.
    ///
    /// # Errors
    /// Fails on an I/O error, a timeout or an invalid frame.
    pub fn receive_final(&mut self, correlation: Correlation) -> io::Result<Response> {
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        while Instant::now() < deadline {
            let response = self.receive()?;
            if response.head.correlation == correlation && response.reply().status() != Status::Queued {
                return Ok(response);
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    /// Sends a request and waits for its final response.
    ///
    /// # Errors
    /// Fails on an I/O error, a timeout or an invalid frame.
    pub fn call(&mut self, request: &Request<'_>) -> io::Result<Response> {
        let correlation = self.send(request)?;
        self.receive_final(correlation)
    }

    /// Queries the node's view of the cell.
    ///
    /// # Errors
    /// See [`Connection::call`].
    pub fn status(&mut self) -> io::Result<NodeStatus> {
        let response = self.call(&Request::Status)?;
        let Reply::Status(status) = response.reply() else {
            panic!("unexpected reply to Status: {response:?}")
        };
        Ok(NodeStatus {
            role: status.role,
            io_backend: status.io_backend.to_owned(),
            term: status.term.0,
            leader: status.leader.0,
            committed: status.committed.0,
            durable: status.durable.0,
            applied: status.applied.0,
            digest: status.digest,
            sessions: status.sessions,
            locks: status.locks,
        })
    }
}

fn send(stream: &mut TcpStream, tls: &mut Option<ClientConnection>, bytes: &[u8]) -> io::Result<()> {
    match tls {
        Some(tls) => Stream::new(tls, stream).write_all(bytes),
        None => stream.write_all(bytes),
    }
}

fn receive(stream: &mut TcpStream, tls: &mut Option<ClientConnection>) -> io::Result<Response> {
    match tls {
        Some(tls) => read_frame(&mut Stream::new(tls, stream)),
        None => read_frame(stream),
    }
}

/// Encodes a Hello frame.
pub fn hello(cell: CellId, cluster: ClusterId, role: Role) -> Vec<u8> {
    hello_with(cell, cluster, role, "")
}

fn hello_with(cell: CellId, cluster: ClusterId, role: Role, token: &str) -> Vec<u8> {
    let hello = Hello {
        protocol_min: PROTOCOL.0,
        protocol_max: PROTOCOL.1,
        cluster,
        role,
        namespace: None,
        peer_address: "",
        credentials: token.as_bytes(),
    };
    let mut bytes = Vec::new();
    let head = Header { kind: kind::HELLO, cell, correlation: Correlation(0) };
    frame::encode(&mut bytes, head, |out| hello.put(out));
    bytes
}

/// Reads exactly one frame.
///
/// # Errors
/// Fails on an I/O error or if the frame is oversized or corrupt.
pub fn read_frame(stream: &mut impl Read) -> io::Result<Response> {
    let mut bytes = vec![0; 8];
    stream.read_exact(&mut bytes)?;
    let length = u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]) as usize;
    if length > REPLY_FRAME_BYTES_MAX {
        return Err(io::Error::other(format!("a reply of {length} bytes is over the limit")));
    }
    bytes.resize(8 + length, 0);
    stream.read_exact(&mut bytes[8..])?;
    let mut assembler = Assembler::default();
    let mut rest = bytes.as_slice();
    match assembler.next(&mut rest, REPLY_FRAME_BYTES_MAX) {
        Ok(Some(frame)) => Ok(Response { head: frame.header, body: frame.body.to_vec() }),
        Ok(None) => Err(io::ErrorKind::UnexpectedEof.into()),
        Err(error) => Err(io::Error::other(error.to_string())),
    }
}

/// Waits for a leader that serves a linearizable read, and returns the connection to it. The endpoints need
/// not host the cell.
#[track_caller]
pub fn leader(endpoints: &[SocketAddr], cell: CellId, timeout: Duration) -> Connection {
    wait_until("a leader serves the cell", timeout, || {
        Connection::open_each(endpoints, cell, None, None)
            .find_map(|member| try_leader(member).ok().flatten())
    })
}

/// Connects to the leader if the connected member is the leader or knows its address.
fn try_leader(mut connection: Connection) -> io::Result<Option<Connection>> {
    let cell = connection.cell;
    if connection.leader != connection.node {
        let Some(address) = connection.leader_address else { return Ok(None) };
        connection = Connection::open(address, cell)?;
    }
    let name = format!("/ls/{}/leader", namespace_in_cell("probe", cell, connection.cells));
    let response = connection.call(&Request::GetLock { name: &name })?;
    Ok(matches!(response.reply(), Reply::Lock(_)).then_some(connection))
}
