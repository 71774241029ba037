//! Queries, formats and fills a node whose data directory is empty.

use std::io;
use std::time::Duration;

use lockstep_wire::frame::{self, Assembler, Header};
use lockstep_wire::hello::{Hello, HelloReply, PROTOCOL, Role};
use lockstep_wire::limit::CLIENT_FRAME_BYTES_MAX;
use lockstep_wire::provision::{self, Assignment, Delivery, ProvisionReply};
use lockstep_wire::request::kind;
use lockstep_wire::{CellId, ClusterId, Correlation, NodeId, Status};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::error::Error;
use crate::runtime::credentials::Credentials;
use crate::runtime::host::{self, Transport};
use crate::runtime::tls;
use crate::{BearerToken, TokenSource};

/// The size of a delivery's parts.
const PART_BYTES: usize = CLIENT_FRAME_BYTES_MAX / 2;

/// The configuration of a node whose data directory is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EmptyNodeInfo {
    /// Identifies the process in an assignment.
    pub nonce: u64,
    /// Its id as an initial member, or 0 if it is not one.
    pub node: NodeId,
    /// Its peer address.
    pub peer_address: String,
    /// Its client address.
    pub client_address: String,
    /// The cell count that it would format.
    pub cells: u16,
    /// The client addresses of the initial members, by id.
    pub members: Vec<String>,
}

/// Describes the empty node at `endpoint`, and sends it the assignment, if any. Returns `None` if the node
/// has data. Makes one attempt, and must run on a Tokio runtime.
///
/// # Errors
///
/// Fails if the node rejects the request or does not respond within `timeout`.
pub async fn provision(
    endpoint: &str,
    assignment: Option<Assignment<'_>>,
    timeout: Duration,
    credentials: &Credentials,
) -> Result<Option<EmptyNodeInfo>, Error> {
    let mut body = Vec::new();
    assignment.iter().for_each(|it| it.put(&mut body));
    call(endpoint, provision::KIND, &[&body], timeout, credentials).await
}

/// Like [`provision`], but sends a restored state, and returns when the node has stored it. `snapshots` are
/// those that `delivery` announces.
///
/// # Errors
///
/// Fails if the node rejects the state, cannot store it, or does not finish within `timeout`.
pub async fn deliver(
    endpoint: &str,
    delivery: Delivery<'_>,
    snapshots: &[Vec<u8>],
    timeout: Duration,
    credentials: &Credentials,
) -> Result<Option<EmptyNodeInfo>, Error> {
    let mut first = Vec::new();
    delivery.put(&mut first);
    let mut bodies = vec![&first[..]];
    bodies.extend(snapshots.iter().flat_map(|snapshot| snapshot.chunks(PART_BYTES)));
    call(endpoint, provision::DELIVERY_KIND, &bodies, timeout, credentials).await
}

async fn call(
    endpoint: &str,
    frame_kind: u16,
    bodies: &[&[u8]],
    timeout: Duration,
    credentials: &Credentials,
) -> Result<Option<EmptyNodeInfo>, Error> {
    let operation = format!("contacting {endpoint}");
    let result = tokio::time::timeout(timeout, request(endpoint, frame_kind, bodies, credentials)).await;
    let (status, detail) = match result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
        Ok(Ok(node)) => return Ok(node),
        Ok(Err(rejection)) => rejection,
        Err(error) => match tls::describe_io(&error) {
            Some(detail) if tls::blames_local_credentials(&error) => (Status::Unauthenticated, detail),
            Some(detail) => (Status::Unsupported, detail),
            None => return Err(Error::Unavailable { operation, last_error: error.to_string() }),
        },
    };
    Err(Error::Rejected { operation, status, detail })
}

async fn request(
    endpoint: &str,
    frame_kind: u16,
    bodies: &[&[u8]],
    credentials: &Credentials,
) -> io::Result<Result<Option<EmptyNodeInfo>, (Status, String)>> {
    let host = host::current_host().ok_or_else(|| io::Error::other("there is no Tokio runtime"))?;
    let mut stream = host.connect(endpoint.to_owned(), credentials).await?;
    let token = credentials.token.as_ref().map(TokenSource::current);
    let hello = Hello {
        protocol_min: PROTOCOL.0,
        protocol_max: PROTOCOL.1,
        cluster: ClusterId::default(),
        role: Role::Client,
        namespace: None,
        peer_address: "",
        credentials: token.as_ref().map_or("", BearerToken::expose).as_bytes(),
    };
    let body = exchange(&mut stream, kind::HELLO, |out| hello.put(out)).await?;
    let reply = HelloReply::decode(&body).map_err(invalid)?;
    if reply.cluster != ClusterId::default() {
        return Ok(Ok(None));
    }
    if reply.status != Status::NoData {
        return Ok(Err((reply.status, reply.detail.to_owned())));
    }
    let mut reply = Vec::new();
    for body in bodies {
        reply = exchange(&mut stream, frame_kind, |out| out.extend_from_slice(body)).await?;
        if !matches!(ProvisionReply::decode(&reply), Ok(ProvisionReply::Accepted(_))) {
            break;
        }
    }
    Ok(match ProvisionReply::decode(&reply).map_err(invalid)? {
        ProvisionReply::Rejected(status, detail) => Err((status, detail.to_owned())),
        ProvisionReply::Accepted(node) => Ok(Some(EmptyNodeInfo {
            nonce: node.nonce,
            node: node.own.node,
            peer_address: node.own.peer_address.to_owned(),
            client_address: node.own.client_address.to_owned(),
            cells: node.cells,
            members: node.members.iter().map(|member| member.0.to_owned()).collect(),
        })),
    })
}

/// Sends one frame and returns the body of the reply.
async fn exchange(
    stream: &mut Box<dyn Transport>,
    kind: u16,
    body: impl FnOnce(&mut Vec<u8>),
) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut assembler = Assembler::default();
    frame::encode(&mut bytes, Header { kind, cell: CellId(0), correlation: Correlation(0) }, body);
    stream.write_all(&bytes).await?;
    stream.flush().await?;
    let mut input = [0; 1_024];
    while let len @ 1.. = stream.read(&mut input).await? {
        if let Some(frame) = assembler.next(&mut &input[..len], CLIENT_FRAME_BYTES_MAX).map_err(invalid)? {
            return Ok(frame.body.to_vec());
        }
    }
    Err(io::Error::other("the node closed the connection"))
}

fn invalid(error: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("invalid reply: {error}"))
}
