//! The handshake messages (`docs/reference/protocol.md`, `Hello`).
//!
//! A connection accepts no other message before a valid Hello, and goes to the shard of the cell named in it.
//! `lockstep-core` decides whether to accept a Hello.

use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::field::{self, Detail, Field, Max};
use crate::limit::{ADDRESS_BYTES_MAX, CREDENTIALS_BYTES_MAX, MEMBERS_MAX};
use crate::rows::Rows;
use crate::{
    CellId, CellSet, ClusterId, Epoch, Incarnation, Lineage, NamespaceHash, NodeId, Placement, Status, Term,
};

/// The minimum and maximum protocol version that this build supports.
pub const PROTOCOL: (u16, u16) = (1, 1);

/// The role of the connecting side.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A client of the cell named in the frame header.
    Client,
    /// A client that relays the requests of its own callers, and has no permissions itself.
    Proxy,
    /// A peer's control lane: votes, heartbeats and replies, which must not queue behind bulk data.
    PeerControl(PeerIdentity),
    /// A peer's bulk lane, which carries entries.
    PeerBulk(PeerIdentity),
    /// A peer's streams lane, which carries [`crate::stream::StreamMessage`]s in both directions.
    PeerStreams(PeerIdentity),
    /// Any node of the cluster, for one exchange of [`crate::directory::ExchangeMessage`]s.
    PeerExchange(PeerIdentity),
}

structs! {
    /// The identity and configuration of a connecting peer.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct PeerIdentity {
        /// The node that opened the connection.
        pub node: NodeId,
        /// The intended recipient.
        pub to: NodeId,
        /// The sender's shard. The frame header's cell selects the recipient's shard.
        pub shard: u16,
        /// The incarnation of the sender's data directory.
        pub incarnation: Incarnation,
        /// The epoch of the sender's state in the frame header's cell, or 0. It only explains a rejection.
        pub epoch: Epoch,
        /// Number of cells in the sender's cluster.
        pub cells: u16,
        /// The sender's Raft timing.
        pub timing: Timing,
    }

    /// Raft heartbeat interval and election timeout range.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Timing {
        /// Heartbeat interval.
        pub heartbeat_ms: u32,
        /// Minimum election timeout.
        pub election_ms_min: u32,
        /// Maximum election timeout.
        pub election_ms_max: u32,
    }
}

/// A member's client address, as `host:port`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Endpoint<'a>(pub &'a str);

newtypes!(Endpoint<'a> as Max<ADDRESS_BYTES_MAX>);

/// The first message sent by the connecting side.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello<'a> {
    /// Lowest supported protocol version.
    pub protocol_min: u16,
    /// Highest supported protocol version.
    pub protocol_max: u16,
    /// The expected cluster, or all zeros if a client does not know it yet.
    pub cluster: ClusterId,
    /// The sender's role.
    pub role: Role,
    /// Selects the cell instead of the frame header, for a client that does not know the cell count yet. The
    /// reply's header names that cell. Encoded only for [`Role::Client`].
    pub namespace: Option<NamespaceHash>,
    /// The sender's peer address, as `host:port`. Not encoded for clients.
    pub peer_address: &'a str,
    /// The text of a client's bearer token, or empty.
    pub credentials: &'a [u8],
}

structs! {
    /// The reply to a [`Hello`].
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub struct HelloReply<'a> {
        /// `OK`, or the reason why the connection will be closed.
        pub status: Status,
        /// Human-readable reason for a rejection. Empty on success.
        pub detail: &'a str as Detail,
        /// The negotiated protocol version.
        pub protocol: u16,
        /// The replying node.
        pub node: NodeId,
        /// The node's cluster.
        pub cluster: ClusterId,
        /// The incarnation of the node's data directory.
        pub incarnation: Incarnation,
        /// Minimum TTL that the cell grants.
        pub ttl_ms_min: u32,
        /// Maximum TTL that the cell grants.
        pub ttl_ms_max: u32,
        /// The current leader, or 0 if unknown.
        pub leader: NodeId,
        /// The client address of the leader or else of its expected successor. Empty if unknown.
        pub leader_address: &'a str as Max<ADDRESS_BYTES_MAX>,
        /// Number of cells in the cluster. See [`crate::cell_of`].
        pub cells: u16,
        /// The node's Raft timing.
        pub timing: Timing,
        /// Client addresses of the cell's members, as far as the node knows. Also set for `NOT_HOSTED`.
        pub members: Rows<'a, Endpoint<'a>> as Max<MEMBERS_MAX>,
        /// The cell's lineage on this node. Zero in a rejection.
        pub lineage: Lineage,
        /// The cell's term on this node, which is the leader's if `leader` is not 0. Zero in a rejection.
        pub term: Term,
        /// The cells and shards that the node was formatted with, by which a peer divides its links.
        pub placement: Placement,
        /// The cells of `placement` that the node has not retired.
        pub hosted: CellSet,
    }
}

impl<'a> Hello<'a> {
    /// The cell that the sender asks for, given the one in the frame header and the cluster's cell count.
    pub fn cell(&self, in_header: CellId, cells: u16) -> CellId {
        self.namespace.map_or(in_header, |namespace| namespace.cell(cells))
    }

    /// Appends the encoding to `out`.
    pub fn put(&self, out: &mut Vec<u8>) {
        out.put_u16(self.protocol_min);
        out.put_u16(self.protocol_max);
        out.put(&self.cluster.0);
        let (code, identity) = match self.role {
            Role::Client => (if self.namespace.is_some() { 3 } else { 0 }, None),
            Role::Proxy => (4, None),
            Role::PeerControl(identity) => (1, Some(identity)),
            Role::PeerBulk(identity) => (2, Some(identity)),
            Role::PeerStreams(identity) => (5, Some(identity)),
            Role::PeerExchange(identity) => (6, Some(identity)),
        };
        out.put_u8(code);
        if let Some(identity) = identity {
            identity.put(out);
            out.put_bytes(self.peer_address.as_bytes());
        } else if let (Role::Client, Some(namespace)) = (self.role, self.namespace) {
            namespace.put(out);
        }
        out.put_bytes(self.credentials);
    }

    /// Decodes the message body.
    ///
    /// # Errors
    /// Fails if the input is malformed.
    pub fn decode(body: &'a [u8]) -> DecodeResult<Hello<'a>> {
        let mut reader = Reader::new(body);
        let protocol_min = reader.u16("protocol_min")?;
        let protocol_max = reader.u16("protocol_max")?;
        if protocol_max < protocol_min {
            return Err(DecodeError::Invalid("protocol_max"));
        }
        let cluster = ClusterId(reader.bytes16("cluster")?);
        let code = reader.u8("role")?;
        let mut peer_address = "";
        let role = match code {
            0 | 3 => Role::Client,
            4 => Role::Proxy,
            1 | 2 | 5 | 6 => {
                let identity = PeerIdentity::read(&mut reader, "identity")?;
                peer_address = reader.text(ADDRESS_BYTES_MAX, "peer_address")?;
                match code {
                    1 => Role::PeerControl(identity),
                    2 => Role::PeerBulk(identity),
                    5 => Role::PeerStreams(identity),
                    _ => Role::PeerExchange(identity),
                }
            }
            _ => return Err(DecodeError::Invalid("role")),
        };
        let namespace = (code == 3).then(|| NamespaceHash::read(&mut reader, "namespace")).transpose()?;
        let credentials = reader.bytes(CREDENTIALS_BYTES_MAX, "credentials")?;
        reader.finish()?;
        Ok(Hello { protocol_min, protocol_max, cluster, role, namespace, peer_address, credentials })
    }
}

impl<'a> HelloReply<'a> {
    /// Appends the encoding to `out`.
    pub fn put(&self, out: &mut Vec<u8>) {
        Field::put(self, out);
    }

    /// Decodes the message body.
    ///
    /// # Errors
    /// Fails if the input is malformed.
    pub fn decode(body: &'a [u8]) -> DecodeResult<HelloReply<'a>> {
        field::decode(body, "reply")
    }
}
