//! Writes a link's Hellos, and checks that their replies come from the expected cluster.

use lockstep_wire::frame::{self, Header};
use lockstep_wire::hello::{self, Hello, HelloReply, Role};
use lockstep_wire::policy::BearerToken;
use lockstep_wire::request::kind;
use lockstep_wire::{BootstrapId, CellId, ClusterId, Correlation, Status, Term};

use super::known_cell::KnownCell;
use crate::core::config::ClientConfig;
use crate::core::token_source::TokenSource;

/// Requests have higher ones.
pub(super) const HELLO_CORRELATION: Correlation = Correlation(1);

#[derive(Debug)]
pub(super) struct Handshake {
    pub(super) cell: CellId,
    /// Zero until it is configured or learned.
    pub(super) cluster: ClusterId,
    /// The cluster's cell count, or 0.
    pub(super) cells: u16,
    /// The term of the newest leader that the link has learned of, or 0.
    pub(super) term: Term,
    /// The history that `term` belongs to. Terms are not comparable across a restore.
    bootstrap_id: BootstrapId,
    pub(super) known: KnownCell,
    role: Role,
    token: Option<TokenSource>,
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
            term: Term(0),
            bootstrap_id: BootstrapId::default(),
            known: known.clone(),
            role: if config.is_proxy { Role::Proxy } else { Role::Client },
            token: config.token.clone(),
        }
    }

    /// The token for a new connection.
    pub(super) fn token(&self) -> Option<BearerToken> {
        self.token.as_ref().map(TokenSource::current)
    }

    /// Encodes a Hello. Only the first one on a connection needs a token.
    pub(super) fn encode(&self, token: Option<&BearerToken>, awaits_leader: bool) -> Vec<u8> {
        let head = Header { kind: kind::HELLO, cell: self.cell, correlation: HELLO_CORRELATION };
        let hello = Hello {
            protocol_min: hello::PROTOCOL.0,
            protocol_max: hello::PROTOCOL.1,
            cluster: self.cluster,
            role: self.role,
            awaits_leader: awaits_leader.then_some(self.term),
            peer_address: "",
            credentials: token.map_or("", BearerToken::expose).as_bytes(),
        };
        let mut bytes = Vec::new();
        frame::encode(&mut bytes, head, |out| hello.put(out));
        bytes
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
        if let Err(known) = self.known.advance_lineage(lineage) {
            return Err(Stranger::Foreign(format!(
                "the cell was reformatted, or restored with an old epoch, so its fences went back; restore it \
                 with an epoch above {}",
                known.epoch
            )));
        }
        if lineage.is_bootstrapped() && lineage.bootstrap_id != self.bootstrap_id {
            self.bootstrap_id = lineage.bootstrap_id;
            self.term = Term(0);
        }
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
