//! The client and peer ports of an empty node. Both reject every Hello, and the client port then serves one
//! Provision request or one delivery.

use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lockstep_core::NodeAdmin;
use lockstep_core::hello::{Identity, Port, encode_reply};
use lockstep_core::provision::delivery::Receiver;
use lockstep_core::provision::{Backups, Peers, Rejection, authorize, validate};
use lockstep_net::{Connection, Event, Failure, Service};
use lockstep_node::acceptor::{Handshakes, Ingress};
use lockstep_node::restore::restore;
use lockstep_tls::{Channel, Established};
use lockstep_wire::frame::{self, Assembler, Header};
use lockstep_wire::hello::{Endpoint, Hello, Timing};
use lockstep_wire::limit::{CLIENT_FRAME_BYTES_MAX, FIRST_FRAME_BYTES_MAX};
use lockstep_wire::provision::{self, Assignment, Contact, Delivery, EmptyNode, ProvisionReply};
use lockstep_wire::request::kind;
use lockstep_wire::{ClusterId, Incarnation, NodeId, Rows, Status};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, oneshot, watch};
use tokio::time::{timeout, timeout_at};

use super::backups::BackupCheck;
use super::{Order, WAITING};
use crate::config::{LocalNode, NodeTable, check_nodes};

/// Maximum time to send or receive one frame. Only an administrator gets to send more than one request.
const FRAME_TIMEOUT: Duration = Duration::from_secs(5);

const FORMATTING: Rejection<'static> =
    (Status::Conflict, "the node is still formatting or filling its data directory");
const MALFORMED: Rejection<'static> = (Status::Invalid, "the request is malformed");

/// The state that the connections share.
#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) ingress: Arc<Ingress>,
    pub(super) settings: LocalNode,
    /// The client addresses of the initial members.
    pub(super) members: Vec<String>,
    pub(super) admins: Vec<NodeAdmin>,
    /// A setting with which the node must not found a cluster. It may still join or restore one.
    pub(super) mistake: Option<String>,
    /// The likely reason why an admin is denied.
    pub(super) mistake_in_admins: Option<String>,
    pub(super) nonce: u64,
    pub(super) backups: BackupCheck,
    pub(super) peers: watch::Sender<Peers>,
    pub(super) started_at: Instant,
    pub(super) data: PathBuf,
    /// The first valid assignment takes this. A delivery holds the lock, and takes it if it succeeds.
    pub(super) order: Arc<Mutex<Option<oneshot::Sender<Order>>>>,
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
        self.node.serve(&mut connection, established, self.handshakes.port).await;
        connection.linger().await;
        Ok(())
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
        let access = authorize(&self.admins, &transport, hello.credentials)
            .map_err(|(status, detail)| (status, self.mistake_in_admins.as_deref().unwrap_or(detail)));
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
        let (header, body) = receive(socket, &mut channel).await?;
        let LocalNode { own, cells, .. } = &self.settings;
        let members: Vec<Endpoint<'_>> = self.members.iter().map(|member| Endpoint(member)).collect();
        let node = EmptyNode {
            nonce: self.nonce,
            own: Contact { node: own.node, peer_address: &own.peer, client_address: &own.client },
            cells: *cells,
            members: Rows::Slice(&members),
        };
        let certificate = transport.certificate.map(|certificate| certificate.name);
        let mut exchange = Exchange { socket, channel, header };
        if header.kind == provision::DELIVERY_KIND {
            if let Err(rejection) = access {
                return exchange.reply(Err(rejection)).await;
            }
            tracing::info!(%remote, certificate, "received a request to restore the data directory");
            return self.receive_state(&mut exchange, node, &body).await;
        }
        if header.kind != provision::KIND {
            return None;
        }
        let backups = if access.is_ok() && self.depends_on_backups(&body) {
            self.backups.list_now().await
        } else {
            Backups::Unchecked
        };
        let peers = self.peers.borrow().clone();
        let result = access.and_then(|()| {
            if body.is_empty() { self.check_empty() } else { self.assign(&node, &backups, &peers, &body) }
        });
        if result.is_ok() && !body.is_empty() {
            tracing::info!(%remote, certificate, "accepted a request to format the data directory");
        }
        exchange.reply(result.map(|()| node)).await
    }

    /// Receives a restored state, and fills the directory. After any failure, the node is empty and waits.
    async fn receive_state(
        &self,
        exchange: &mut Exchange<'_>,
        node: EmptyNode<'_>,
        body: &[u8],
    ) -> Option<()> {
        let Some(mut order) = Arc::clone(&self.order).try_lock_owned().ok().filter(|it| it.is_some()) else {
            return exchange.reply(Err(FORMATTING)).await;
        };
        let Ok(delivery) = Delivery::decode(body) else { return exchange.reply(Err(MALFORMED)).await };
        let mut receiver = match Receiver::new(&node, &delivery) {
            Ok(receiver) => receiver,
            Err(rejection) => return exchange.reply(Err(rejection)).await,
        };
        let mut states = loop {
            exchange.reply(Ok(node)).await?;
            match receiver.push(&exchange.next_part().await?) {
                Ok(None) => {}
                Ok(Some(states)) => break states,
                Err(rejection) => return exchange.reply(Err(rejection)).await,
            }
        };
        let options = self.settings.restore_options(delivery.cluster, u16::try_from(states.len()).ok()?);
        let data = self.data.clone();
        // The thread owns the lock, because it outlives a connection that is evicted.
        let filling = tokio::task::spawn_blocking(move || {
            let result = restore(&data, &options, &mut states);
            order.take_if(|_| result.is_ok());
            (result, order)
        });
        let (result, _order) = filling.await.ok()?;
        match result {
            Ok(formatted) => {
                tracing::info!(cluster = %delivery.cluster, "filled the data directory, {formatted}");
                exchange.reply(Ok(node)).await
            }
            Err(error) => {
                tracing::error!("cannot store the restored state: {error}");
                exchange.reply(Err((Status::Invalid, &error.to_string()))).await
            }
        }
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
        self.order.try_lock().map_err(|_| FORMATTING)?.as_ref().map(drop).ok_or(FORMATTING)
    }

    fn assign<'a>(
        &'a self,
        node: &EmptyNode<'_>,
        backups: &'a Backups,
        peers: &'a Peers,
        body: &[u8],
    ) -> Result<(), Rejection<'a>> {
        let assignment = Assignment::decode(body).map_err(|_| MALFORMED)?;
        if let Some(mistake) = self.mistake.as_ref().filter(|_| assignment.contacts.iter().next().is_none()) {
            return Err((Status::Invalid, mistake));
        }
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
        let sender = self.order.try_lock().map_err(|_| FORMATTING)?.take();
        sender.and_then(|sender| sender.send(order).ok()).ok_or(FORMATTING)
    }
}

/// A connection with the header of its latest request.
struct Exchange<'a> {
    socket: &'a mut TcpStream,
    channel: Option<Channel>,
    header: Header,
}

impl Exchange<'_> {
    async fn reply(&mut self, result: Result<EmptyNode<'_>, Rejection<'_>>) -> Option<()> {
        let reply = match result {
            Ok(node) => ProvisionReply::Accepted(node),
            Err((status, detail)) => ProvisionReply::Rejected(status, detail),
        };
        let header = Header { kind: self.header.kind | kind::REPLY, ..self.header };
        let mut output = Vec::new();
        frame::encode(&mut output, header, |out| reply.put(out));
        send(self.socket, &mut self.channel, output).await
    }

    async fn next_part(&mut self) -> Option<Vec<u8>> {
        let (header, part) = receive(self.socket, &mut self.channel).await?;
        self.header = header;
        (header.kind == provision::DELIVERY_KIND).then_some(part)
    }
}

async fn send(socket: &mut TcpStream, channel: &mut Option<Channel>, mut bytes: Vec<u8>) -> Option<()> {
    if let Some(channel) = channel {
        channel.encrypt(&mut bytes);
    }
    timeout(FRAME_TIMEOUT, socket.write_all(&bytes)).await.ok()?.ok()
}

async fn receive(socket: &mut TcpStream, channel: &mut Option<Channel>) -> Option<(Header, Vec<u8>)> {
    let mut assembler = Assembler::default();
    let mut input = [0; 2_048];
    let deadline = tokio::time::Instant::now() + FRAME_TIMEOUT;
    while let Ok(Ok(len @ 1..)) = timeout_at(deadline, socket.read(&mut input)).await {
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
