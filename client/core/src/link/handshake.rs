//! Writes a link's Hellos, and checks that their replies come from the expected cluster.

use lockstep_wire::frame::{self, Header};
use lockstep_wire::hello::{self, Hello, HelloReply, Role};
use lockstep_wire::policy::BearerToken;
use lockstep_wire::request::{Request, kind};
use lockstep_wire::{CellId, ClusterId, Correlation, Lineage, NamespaceHash, Status};

use super::address_book::ForeignNode;
use super::known_cell::KnownCell;
use crate::config::ClientConfig;
use crate::shared_token::SharedToken;

/// Requests have higher ones.
pub(super) const HELLO_CORRELATION: Correlation = Correlation(1);

#[derive(Debug)]
pub(super) struct Handshake {
    pub(super) cell: CellId,
    /// Zero until it is configured or learned.
    pub(super) cluster: ClusterId,
    /// The cluster's cell count, or 0.
    pub(super) cells: u16,
    /// Lets the node choose `cell`.
    namespace: Option<NamespaceHash>,
    last_stream: Correlation,
    pub(super) known: KnownCell,
    role: Role,
    token: Option<SharedToken>,
}

/// A reply that does not come from the expected cluster.
#[derive(Debug)]
pub(super) enum Stranger {
    /// The node has withheld its identity.
    Anonymous,
    /// The node belongs to another cluster, or to a lineage with lower tokens. The text explains which.
    Foreign(String),
}

impl Handshake {
    pub(super) fn new(config: &ClientConfig, known: &KnownCell) -> Handshake {
        Handshake {
            cell: config.cell,
            cluster: config.cluster,
            cells: 0,
            namespace: config.namespace,
            last_stream: Correlation(0),
            known: known.clone(),
            role: if config.is_proxy { Role::Proxy } else { Role::Client },
            token: config.token.clone(),
        }
    }

    /// The token for a new connection.
    pub(super) fn token(&self) -> Option<BearerToken> {
        self.token.as_ref().map(SharedToken::current)
    }

    /// Encodes a Hello. Only the first one on a connection needs a token.
    pub(super) fn encode(&self, token: Option<&BearerToken>) -> Vec<u8> {
        let head = Header { kind: kind::HELLO, cell: self.cell, correlation: HELLO_CORRELATION };
        let hello = Hello {
            protocol_min: hello::PROTOCOL.0,
            protocol_max: hello::PROTOCOL.1,
            cluster: self.cluster,
            role: self.role,
            namespace: self.namespace,
            peer_address: "",
            credentials: token.map_or("", BearerToken::expose).as_bytes(),
        };
        let mut bytes = Vec::new();
        frame::encode(&mut bytes, head, |out| hello.put(out));
        bytes
    }

    /// Appends an `OpenStream` for a new stream, and returns its number.
    pub(super) fn open_stream(&mut self, out: &mut Vec<u8>) -> Correlation {
        self.last_stream.0 += 1;
        Request::OpenStream.encode(self.cell, self.last_stream, out);
        self.last_stream
    }

    /// Adopts the cell of a Hello reply, if the Hello left the choice to the node.
    pub(super) fn on_cell_named(&mut self, cell: CellId) {
        if self.namespace.is_some() {
            self.cell = cell;
        }
    }

    /// Adopts a lineage if it is the first or newer. Fails if its tokens may be lower.
    pub(super) fn verify_lineage(&self, lineage: Lineage) -> Result<(), String> {
        self.known.advance_lineage(lineage).map_err(|known| {
            format!(
                "the cell was reformatted, or restored with an old epoch, so its fences went back; \
                 restore it with an epoch above {}",
                known.epoch
            )
        })
    }

    /// Describes the node at `address` if its reply names another cluster than the expected one.
    pub(super) fn foreign_node(&self, address: &str, reply: &HelloReply<'_>) -> Option<ForeignNode> {
        let expected = self.cluster;
        let is_foreign = expected != ClusterId::default() && expected != reply.cluster;
        is_foreign.then(|| ForeignNode { address: address.to_owned(), found: reply.cluster, expected })
    }

    /// Checks the node's cluster and lineage, and adopts them if they are the first or newer.
    pub(super) fn verify(&mut self, reply: &HelloReply<'_>) -> Result<(), Stranger> {
        let HelloReply { status, cluster, lineage, .. } = *reply;
        if status != Status::Ok && cluster == ClusterId::default() {
            return Err(Stranger::Anonymous);
        }
        if self.cluster != ClusterId::default() && self.cluster != cluster {
            return Err(Stranger::Foreign(format!(
                "belongs to cluster {cluster}, expected {}",
                self.cluster
            )));
        }
        self.verify_lineage(lineage).map_err(Stranger::Foreign)?;
        if matches!(status, Status::Ok | Status::NotHosted) {
            self.cluster = cluster;
            self.cells = reply.cells;
        }
        Ok(())
    }
}

/// Formats a rejection for an error message.
pub fn describe_rejection(status: Status, detail: &str) -> String {
    if detail.is_empty() { status.name().to_owned() } else { format!("{}: {detail}", status.name()) }
}
