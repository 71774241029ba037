//! The Hello handshake (`docs/reference/protocol.md`, `docs/design/raft.md`).
//!
//! All settings that must match across nodes are compared here, before any other frame is read. A wrong
//! cluster, node, port, cell or cell count is rejected. Both ends of a peer link also check the
//! data directory's incarnation, because later frames carry only the node id. A timing mismatch only causes a
//! warning.

use lockstep_wire::frame::{self, Assembler, Header};
use lockstep_wire::hello::{Endpoint, Hello, HelloReply, PROTOCOL, PeerIdentity, Role, Timing};
use lockstep_wire::limit::{FIRST_FRAME_BYTES_MAX, MEMBERS_MAX, TTL_MS_MAX, TTL_MS_MIN};
use lockstep_wire::request::kind;
use lockstep_wire::{
    CellId, CellSet, ClusterId, Correlation, Epoch, Incarnation, NodeId, Placement, Rows, Status,
};

use crate::cell::Cell;
pub use crate::cell::HelloRejection;
use crate::members::Member;
use crate::time::Span;

// With more than one version, each connection must remember the highest common one, and be answered in it.
const _: () = assert!(PROTOCOL.0 == PROTOCOL.1);

/// The port that a connection arrived on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// The client port.
    Client,
    /// The peer port.
    Peer,
}

/// The local node's identity and settings, as exchanged in the handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster id.
    pub cluster: ClusterId,
    /// The node id.
    pub node: NodeId,
    /// The incarnation of the data directory.
    pub incarnation: Incarnation,
    /// Number of cells in the cluster.
    pub cells: u16,
    /// The node's cells and shards.
    pub placement: Placement,
    /// Heartbeat interval and election timeouts.
    pub timing: Timing,
}

impl Identity {
    /// How the local `shard` introduces itself to node `to`, for a cell whose state has this `epoch`.
    pub fn to_peer(&self, shard: u16, to: NodeId, epoch: Epoch) -> PeerIdentity {
        let Identity { node, incarnation, cells, timing, .. } = *self;
        PeerIdentity { node, to, shard, incarnation, epoch, cells, timing }
    }
}

/// What a Hello reply says about cells.
#[derive(Clone, Copy, Debug, Default)]
pub struct Hosting<'a> {
    /// The cells that the node hosts.
    pub hosted: CellSet,
    /// The replica of the Hello's cell, if the connection may learn about it.
    pub replica: Option<&'a Cell>,
    /// The replica has lost contact with its leader, and therefore sends no client there.
    pub expects_election: bool,
    /// The members to list without a replica.
    pub members: &'a [Member],
}

/// The role of an accepted connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accepted {
    /// A client of the given cell.
    Client(CellId),
    /// A peer that sends frames to the cells of one shard.
    Peer {
        /// The peer's id.
        node: NodeId,
        /// The incarnation of the peer's data directory.
        incarnation: Incarnation,
    },
    /// Any node of the cluster, for one exchange.
    Exchange,
}

/// Returns the shard for an accepted connection whose input starts with `bytes`: the one that runs the cell
/// of its Hello, in a cluster of `cells`. Shard 0 gets all others.
pub fn route(placement: Placement, cells: u16, mut bytes: &[u8]) -> u16 {
    let mut assembler = Assembler::default();
    let frame = assembler.next(&mut bytes, FIRST_FRAME_BYTES_MAX).ok().flatten();
    let cell = frame.and_then(|frame| Some(Hello::decode(frame.body).ok()?.cell(frame.header.cell, cells)));
    cell.and_then(|cell| placement.shard_of(cell)).unwrap_or(0)
}

/// Returns an error message if any of `cells` knows for certain that `node` has a different incarnation.
///
/// One cell suffices because node ids are cluster-wide. A connection is checked only against the cells of the
/// shard that it serves. `epoch` is that of the node's state, or 0 if it is unknown.
pub fn incarnation_conflict<'c>(
    cells: impl IntoIterator<Item = &'c Cell>,
    node: NodeId,
    incarnation: Incarnation,
    epoch: Epoch,
) -> Option<String> {
    cells.into_iter().find_map(|cell| cell.incarnation_conflict(node, incarnation, epoch))
}

/// Encodes the Hello that opens a connection to the shard of a peer that runs `cell`.
pub fn encode_peer_hello(local: &Identity, peer_address: &str, role: Role, cell: CellId, out: &mut Vec<u8>) {
    let hello = Hello {
        protocol_min: PROTOCOL.0,
        protocol_max: PROTOCOL.1,
        cluster: local.cluster,
        role,
        namespace: None,
        peer_address,
        credentials: b"",
    };
    let head = Header { kind: kind::HELLO, cell, correlation: Correlation(0) };
    frame::encode(out, head, |out| hello.put(out));
}

/// Encodes the reply to the Hello with header `head`.
pub fn encode_reply(
    local: &Identity,
    Hosting { hosted, replica: cell, expects_election, members }: Hosting<'_>,
    head: Header,
    status: Status,
    detail: &str,
    out: &mut Vec<u8>,
) {
    let (leader, leader_address) = match cell {
        Some(cell) if cell.raft().is_leader() => cell.leader(),
        Some(cell) if expects_election && cell.raft().leader().is_some() => (NodeId(0), ""),
        Some(cell) => cell.redirect(),
        None => (NodeId(0), ""),
    };
    let listed = members.iter().map(|member| member.client_address.as_str()).filter(|it| !it.is_empty());
    let addresses = cell.into_iter().flat_map(Cell::client_addresses).chain(listed);
    let members: Vec<Endpoint<'_>> = addresses.take(MEMBERS_MAX).map(Endpoint).collect();
    let reply = HelloReply {
        status,
        detail,
        protocol: PROTOCOL.1,
        node: local.node,
        cluster: local.cluster,
        incarnation: local.incarnation,
        ttl_ms_min: TTL_MS_MIN,
        ttl_ms_max: TTL_MS_MAX,
        leader,
        leader_address,
        cells: local.cells,
        placement: local.placement,
        hosted,
        timing: local.timing,
        members: Rows::Slice(&members),
        lineage: cell.map(Cell::lineage).unwrap_or_default(),
        term: cell.map(|cell| cell.raft().term()).unwrap_or_default(),
    };
    frame::encode(out, Header { kind: kind::HELLO | kind::REPLY, ..head }, |out| reply.put(out));
}

/// The minimum election timeout that a peer advertised.
pub fn election_timeout(timing: &Timing) -> Span {
    Span::from_ms(u64::from(timing.election_ms_min))
}

/// Returns a warning if the peer's timing differs from the local timing. The link stays up, so that timing
/// can be changed in a rolling restart.
pub fn timing_difference(local: &Identity, node: NodeId, remote: &Timing) -> Option<String> {
    let describe = |timing: &Timing| {
        let Timing { heartbeat_ms, election_ms_min, election_ms_max } = timing;
        format!(
            "heartbeat_ms {heartbeat_ms}, election_ms_min {election_ms_min}, \
             election_ms_max {election_ms_max}"
        )
    };
    (local.timing != *remote).then(|| {
        format!(
            "node {} and node {node} have different timing (local: {}; peer: {}); until they match, \
             leaders adapt their heartbeat interval to the shortest election timeout",
            local.node,
            describe(&local.timing),
            describe(remote)
        )
    })
}

/// Validates the Hello reply on an outgoing link to `node`. A peer that does not host the link's cell may
/// host others.
///
/// # Errors
///
/// Fails if the peer rejected the Hello, is a different node, or has an incarnation
/// that conflicts with one known to `cells`.
pub fn validate_reply<'c>(
    cells: impl IntoIterator<Item = &'c Cell>,
    node: NodeId,
    reply: &HelloReply<'_>,
) -> Result<(), String> {
    if !matches!(reply.status, Status::Ok | Status::NotHosted) {
        return Err(reply.detail.to_owned());
    }
    if reply.node != node {
        return Err(format!(
            "expected node {node} at this address but found node {}; check the configured addresses",
            reply.node
        ));
    }
    incarnation_conflict(cells, node, reply.incarnation, reply.lineage.epoch).map_or(Ok(()), Err)
}

/// Validates the Hello of an incoming connection.
///
/// # Errors
///
/// Fails if the protocol, cluster, port, cell, node, cell count or incarnation does not match. A client must
/// also pass [`Cell::authenticate`].
pub fn accept<'c>(
    local: &Identity,
    cells: impl IntoIterator<Item = &'c Cell>,
    port: Port,
    cell: CellId,
    hello: &Hello<'_>,
) -> Result<Accepted, HelloRejection> {
    let reject = |status, detail| Err(HelloRejection { status, detail });
    let (first, last) = PROTOCOL;
    if hello.protocol_min > last || hello.protocol_max < first {
        return reject(
            Status::Unsupported,
            format!(
                "protocol mismatch: this node supports versions {first} to {last}, the remote side {} \
                 to {}; upgrade the older one",
                hello.protocol_min, hello.protocol_max
            ),
        );
    }
    let is_cluster_unspecified =
        hello.cluster == ClusterId::default() && matches!(hello.role, Role::Client | Role::Proxy);
    if hello.cluster != local.cluster && !is_cluster_unspecified {
        return reject(
            Status::Denied,
            format!(
                "node {} belongs to cluster {}, not cluster {}: an address points to another cluster",
                local.node, local.cluster, hello.cluster
            ),
        );
    }
    match (hello.role, port) {
        (Role::Client | Role::Proxy, Port::Client) if cell.0 < local.cells => Ok(Accepted::Client(cell)),
        (Role::Client | Role::Proxy, Port::Client) => reject(
            Status::WrongCell,
            match local.cells {
                1 => format!("there is no cell {cell}: node {} serves only cell 0", local.node),
                cells => {
                    format!(
                        "there is no cell {cell}: node {} serves {cells} cells, 0 to {}",
                        local.node,
                        cells - 1
                    )
                }
            },
        ),
        (Role::Client | Role::Proxy, Port::Peer) => {
            reject(Status::Denied, "this is the peer port; clients must use the client port".to_owned())
        }
        (
            Role::PeerControl(_) | Role::PeerBulk(_) | Role::PeerStreams(_) | Role::PeerExchange(_),
            Port::Client,
        ) => reject(Status::Denied, "this is the client port; peers must use the peer port".to_owned()),
        // Any node will do. After a restore, the one at this address may even have the sender's id.
        (Role::PeerExchange(peer), Port::Peer) => match cells_mismatch(local, &peer) {
            Some(detail) => reject(Status::Denied, detail),
            None => Ok(Accepted::Exchange),
        },
        (Role::PeerControl(peer) | Role::PeerBulk(peer) | Role::PeerStreams(peer), Port::Peer) => {
            if let Some(mismatch) = peer_mismatch(local, &peer) {
                // A restore resets the ids of nodes that were replaced.
                let restore =
                    cells.into_iter().find_map(|it| it.describe_mixed_restore(peer.node, peer.epoch));
                return reject(Status::Denied, restore.unwrap_or(mismatch));
            }
            match incarnation_conflict(cells, peer.node, peer.incarnation, peer.epoch) {
                Some(detail) => reject(Status::Denied, detail),
                None => Ok(Accepted::Peer { node: peer.node, incarnation: peer.incarnation }),
            }
        }
    }
}

/// Returns an error message if a peer's link is not meant for this node, or its cell count differs.
fn peer_mismatch(local: &Identity, peer: &PeerIdentity) -> Option<String> {
    if peer.to != local.node {
        return Some(format!(
            "this is node {}, not node {}; check the addresses in the configuration, or run \
             `lockstep health` if a node was restored",
            local.node, peer.to
        ));
    }
    if peer.node == local.node || peer.node == NodeId(0) {
        return Some(format!("two nodes have the id {}; node ids must be unique", local.node));
    }
    cells_mismatch(local, peer)
}

fn cells_mismatch(local: &Identity, peer: &PeerIdentity) -> Option<String> {
    (peer.cells != local.cells).then(|| {
        format!(
            "node {} was formatted with {} cells, node {} with {}; all nodes must have the same \
             `cluster.cells`",
            local.node, local.cells, peer.node, peer.cells
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const INCARNATION: Incarnation = Incarnation([1; 16]);

    const TIMING: Timing = Timing { heartbeat_ms: 50, election_ms_min: 500, election_ms_max: 1_000 };

    fn local_identity() -> Identity {
        Identity {
            cluster: ClusterId([7; 16]),
            node: NodeId(2),
            incarnation: Incarnation([2; 16]),
            cells: 2,
            placement: Placement::new(2, 2),
            timing: TIMING,
        }
    }

    fn hello(role: Role) -> Hello<'static> {
        Hello {
            protocol_min: 1,
            protocol_max: 1,
            cluster: local_identity().cluster,
            role,
            namespace: None,
            peer_address: "",
            credentials: b"",
        }
    }

    fn identity(node: u16, to: u16, shard: u16) -> PeerIdentity {
        PeerIdentity {
            epoch: Epoch(0),
            node: NodeId(node),
            to: NodeId(to),
            shard,
            incarnation: INCARNATION,
            cells: 2,
            timing: TIMING,
        }
    }

    fn peer(node: u16, to: u16, shard: u16) -> Role {
        Role::PeerControl(identity(node, to, shard))
    }

    fn status(port: Port, cell: u16, hello: &Hello<'_>) -> Result<Accepted, Status> {
        accept(&local_identity(), [], port, CellId(cell), hello).map_err(|rejection| rejection.status)
    }

    #[test]
    fn clients_and_peers_are_accepted_only_on_their_ports() {
        let client = hello(Role::Client);
        assert_eq!(status(Port::Client, 1, &client), Ok(Accepted::Client(CellId(1))));
        assert_eq!(status(Port::Peer, 1, &client), Err(Status::Denied));
        let member = hello(peer(1, 2, 1));
        let accepted = Accepted::Peer { node: NodeId(1), incarnation: INCARNATION };
        assert_eq!(status(Port::Peer, 0, &member), Ok(accepted));
        assert_eq!(status(Port::Client, 0, &member), Err(Status::Denied));
    }

    #[test]
    fn wrong_cluster_node_cell_or_protocol_is_rejected() {
        let mut foreign = hello(peer(1, 2, 0));
        foreign.cluster = ClusterId([8; 16]);
        assert_eq!(status(Port::Peer, 0, &foreign), Err(Status::Denied));
        foreign.cluster = ClusterId::default();
        assert_eq!(status(Port::Peer, 0, &foreign), Err(Status::Denied), "peers must send the cluster id");
        for role in [peer(1, 3, 0), peer(2, 2, 0), peer(0, 2, 0)] {
            assert_eq!(status(Port::Peer, 0, &hello(role)), Err(Status::Denied), "{role:?}");
        }
        assert_eq!(status(Port::Client, 2, &hello(Role::Client)), Err(Status::WrongCell));
        for (cells, expected) in
            [(1, "there is no cell 2: node 2 serves only cell 0"), (2, "serves 2 cells, 0 to 1")]
        {
            let local = Identity { cells, ..local_identity() };
            let rejection =
                accept(&local, [], Port::Client, CellId(2), &hello(Role::Client)).expect_err("no such cell");
            assert!(rejection.detail.ends_with(expected), "{}", rejection.detail);
        }
        let mut newer = hello(Role::Client);
        newer.protocol_min = 2;
        newer.protocol_max = 3;
        assert_eq!(status(Port::Client, 0, &newer), Err(Status::Unsupported));
        newer.protocol_min = 1;
        assert_eq!(status(Port::Client, 0, &newer), Ok(Accepted::Client(CellId(0))));
    }

    #[test]
    fn cell_count_mismatch_is_rejected_with_both_values() {
        let rejection = |identity| {
            let hello = hello(Role::PeerControl(identity));
            accept(&local_identity(), [], Port::Peer, CellId(0), &hello).expect_err("layout mismatch").detail
        };
        let cells = rejection(PeerIdentity { cells: 8, ..identity(1, 2, 0) });
        assert!(cells.starts_with("node 2 was formatted with 2 cells, node 1 with 8; all nodes"), "{cells}");
    }

    #[test]
    fn timing_mismatch_is_accepted_with_warning() {
        let slower = Timing { heartbeat_ms: 600, election_ms_min: 5_000, election_ms_max: 9_000 };
        let member = hello(Role::PeerControl(PeerIdentity { timing: slower, ..identity(1, 2, 0) }));
        assert!(status(Port::Peer, 0, &member).is_ok());
        assert_eq!(timing_difference(&local_identity(), NodeId(1), &TIMING), None);
        let warning = timing_difference(&local_identity(), NodeId(1), &slower).expect("timings differ");
        for value in ["node 2", "heartbeat_ms 50,", "election_ms_min 500,", "node 1", "heartbeat_ms 600,"] {
            assert!(warning.contains(value), "{value} is missing: {warning}");
        }
    }

    #[test]
    fn client_may_omit_cluster_id() {
        let mut client = hello(Role::Client);
        client.cluster = ClusterId::default();
        assert_eq!(status(Port::Client, 0, &client), Ok(Accepted::Client(CellId(0))));
    }
}
