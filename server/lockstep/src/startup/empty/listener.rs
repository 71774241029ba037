//! The client and peer ports of an empty node. Both reject every Hello, and the client port then serves one
//! Provision request.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use lockstep_core::NodeAdmin;
use lockstep_core::hello::{Identity, Port, encode_reply};
use lockstep_core::provision::{Backups, Peers, Rejection, authorize, validate};
use lockstep_net::{Connection, Event, Failure, Service};
use lockstep_node::acceptor::{Handshakes, Ingress};
use lockstep_tls::{Channel, Established};
use lockstep_wire::frame::{self, Assembler, Header};
use lockstep_wire::hello::{Endpoint, Hello, Timing};
use lockstep_wire::limit::{CLIENT_FRAME_BYTES_MAX, FIRST_FRAME_BYTES_MAX};
use lockstep_wire::provision::{self, Assignment, Contact, EmptyNode, ProvisionReply};
use lockstep_wire::request::kind;
use lockstep_wire::{ClusterId, Incarnation, NodeId, Rows, Status};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use super::backups::BackupCheck;
use super::{Order, WAITING};
use crate::config::{LocalNode, NodeTable, check_nodes};

/// Maximum lifetime of a connection after its Hello.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

const FORMATTING: Rejection<'static> = (Status::Conflict, "the node is still formatting its data directory");

/// The state that the connections share.
#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) ingress: Arc<Ingress>,
    pub(super) settings: LocalNode,
    /// The client addresses of the initial members.
    pub(super) members: Vec<String>,
    pub(super) admins: Vec<NodeAdmin>,
    pub(super) nonce: u64,
    pub(super) backups: BackupCheck,
    pub(super) peers: watch::Sender<Peers>,
    pub(super) started_at: Instant,
    /// The first valid assignment takes this.
    pub(super) order: Mutex<Option<oneshot::Sender<Order>>>,
}

/// Serves a port until dropped. The listener stays open for the running node.
pub(super) async fn accept(node: &Arc<Waiting>, port: Port, listener: &OwnedFd) -> io::Result<()> {
    let listener = std::net::TcpListener::from(listener.try_clone()?);
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    let handshakes = Handshakes { port, ingress: Arc::clone(&node.ingress), runtime: Handle::current() };
    let service = Arc::new(WaitingPort { node: Arc::clone(node), handshakes });
    lockstep_net::accept(&listener, node.ingress.admission(port), service).await;
    Ok(())
}

struct WaitingPort {
    node: Arc<Waiting>,
    handshakes: Handshakes,
}

impl Service for WaitingPort {
    async fn serve(self: Arc<Self>, connection: Connection) -> Result<(), Failure> {
        let (mut connection, established) = self.handshakes.establish(connection).await?;
        let serving = async {
            self.node.serve(&mut connection, established, self.handshakes.port).await;
            connection.linger().await;
            Ok(())
        };
        tokio::time::timeout(CONNECTION_TIMEOUT, serving).await?
    }

    fn on_event(&self, event: Event<'_>) {
        self.handshakes.on_event(event);
    }
}

impl Waiting {
    async fn serve(&self, connection: &mut Connection, established: Established, port: Port) -> Option<()> {
        let Connection { stream: socket, remote, .. } = connection;
        let Established { transport, mut channel, plaintext, .. } = established;
        let mut assembler = Assembler::default();
        let mut rest = &plaintext[..];
        let first = assembler.next(&mut rest, FIRST_FRAME_BYTES_MAX).ok()??;
        let hello = Hello::decode(first.body).ok().filter(|_| first.header.kind == kind::HELLO)?;
        if port == Port::Peer && !hello.peer_address.is_empty() {
            self.peers.send_modify(|peers| peers.on_hello(hello.cluster, hello.peer_address));
        }
        let access = authorize(&self.admins, &transport, hello.credentials);
        let cluster = ClusterId::default();
        let incarnation = Incarnation([0; 16]);
        let timing = Timing::default();
        let nobody = Identity {
            cluster,
            node: NodeId(0),
            incarnation,
            cells: 0,
            placement: Default::default(),
            timing,
        };
        let mut output = Vec::new();
        encode_reply(&nobody, Default::default(), first.header, Status::NoData, WAITING, &mut output);
        send(socket, &mut channel, output).await?;
        // An ordinary client may have sent its requests already.
        if port == Port::Peer || !rest.is_empty() {
            return None;
        }
        let (header, body) = receive(socket, &mut channel).await.filter(|it| it.0.kind == provision::KIND)?;
        let LocalNode { own, cells, .. } = &self.settings;
        let members: Vec<Endpoint<'_>> = self.members.iter().map(|member| Endpoint(member)).collect();
        let node = EmptyNode {
            nonce: self.nonce,
            own: Contact { node: own.node, peer_address: &own.peer, client_address: &own.client },
            cells: *cells,
            members: Rows::Slice(&members),
        };
        let backups = if access.is_ok() && self.depends_on_backups(&body) {
            self.backups.list_now().await
        } else {
            Backups::Unchecked
        };
        let peers = self.peers.borrow().clone();
        let reply = match access.and_then(|()| {
            if body.is_empty() { self.check_empty() } else { self.assign(&node, &backups, &peers, &body) }
        }) {
            Ok(()) => ProvisionReply::Accepted(node),
            Err((status, detail)) => ProvisionReply::Rejected(status, detail),
        };
        if matches!(reply, ProvisionReply::Accepted(_)) && !body.is_empty() {
            let certificate = transport.certificate.map(|certificate| certificate.name);
            tracing::info!(%remote, certificate, "accepted a request to format the data directory");
        }
        let mut output = Vec::new();
        frame::encode(&mut output, Header { kind: header.kind | kind::REPLY, ..header }, |out| {
            reply.put(out)
        });
        send(socket, &mut channel, output).await
    }

    fn listened_ms(&self) -> u64 {
        self.started_at.elapsed().as_millis().try_into().unwrap_or(u64::MAX)
    }

    /// Returns whether a request would create a cluster if the backup location is empty.
    fn depends_on_backups(&self, body: &[u8]) -> bool {
        Assignment::decode(body).is_ok_and(|assignment| {
            assignment.contacts.iter().next().is_none()
                && !assignment.ignores_backups
                && self.peers.borrow().validate(&assignment, self.listened_ms()).is_ok()
        })
    }

    /// A node that has been assigned an id must not look empty, or a second command could give that id to
    /// another.
    fn check_empty(&self) -> Result<(), Rejection<'static>> {
        self.order.lock().unwrap_or_else(PoisonError::into_inner).as_ref().map(drop).ok_or(FORMATTING)
    }

    fn assign<'a>(
        &self,
        node: &EmptyNode<'_>,
        backups: &'a Backups,
        peers: &'a Peers,
        body: &[u8],
    ) -> Result<(), Rejection<'a>> {
        const MALFORMED: Rejection<'_> = (Status::Invalid, "the assignment is malformed");
        let assignment = Assignment::decode(body).map_err(|_| MALFORMED)?;
        peers.validate(&assignment, self.listened_ms())?;
        validate(node, backups, &assignment)?;
        let contacts = assignment.contacts.iter().map(|contact| NodeTable {
            id: contact.node.0,
            client: contact.client_address.to_owned(),
            peer: contact.peer_address.to_owned(),
        });
        let contacts: Vec<NodeTable> = contacts.collect();
        if !contacts.is_empty() {
            check_nodes(&contacts).map_err(|_| MALFORMED)?;
        }
        let order =
            Order { cluster: assignment.cluster, node: assignment.node, hosted: assignment.hosted, contacts };
        let sender = self.order.lock().unwrap_or_else(PoisonError::into_inner).take();
        sender.and_then(|sender| sender.send(order).ok()).ok_or(FORMATTING)
    }
}

async fn send(socket: &mut TcpStream, channel: &mut Option<Channel>, mut bytes: Vec<u8>) -> Option<()> {
    if let Some(channel) = channel {
        channel.encrypt(&mut bytes);
    }
    socket.write_all(&bytes).await.ok()
}

async fn receive(socket: &mut TcpStream, channel: &mut Option<Channel>) -> Option<(Header, Vec<u8>)> {
    let mut assembler = Assembler::default();
    let mut input = [0; 2_048];
    while let Ok(len @ 1..) = socket.read(&mut input).await {
        let mut plaintext = Vec::new();
        match channel {
            Some(channel) => channel.decrypt(&input[..len], &mut plaintext).ok()?,
            None => plaintext.extend_from_slice(&input[..len]),
        }
        if let Some(frame) = assembler.next(&mut &plaintext[..], CLIENT_FRAME_BYTES_MAX).ok()? {
            return Some((frame.header, frame.body.to_vec()));
        }
    }
    None
}
