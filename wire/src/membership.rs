//! Cell membership and membership changes (`docs/design/membership.md`).
//!
//! Member ids are strictly increasing and at most `node_max`, so a membership has exactly one encoding. An id
//! up to `node_max` that is not listed is retired permanently.

use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::entry::{self, Command};
use crate::limit::{ADDRESS_BYTES_MAX, MEMBERS_MAX};
use crate::rows::{Row, Rows};
use crate::{Incarnation, NodeId};

/// A member as recorded in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberRow<'a> {
    /// The node.
    pub node: NodeId,
    /// The incarnation of its data directory. A node with a different one is not this member.
    pub incarnation: Incarnation,
    /// Whether the member is a voter rather than a learner.
    pub is_voter: bool,
    /// The member that this voter was promoted to replace, or 0. Not encoded for a learner.
    pub replaces: NodeId,
    /// Peer address. If empty, each node uses its own configuration.
    pub peer_address: &'a str,
    /// Client address. If empty, each node uses its own configuration.
    pub client_address: &'a str,
}

impl<'a> Row<'a> for MemberRow<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u16(self.node.0);
        out.put(&self.incarnation.0);
        if self.is_voter && self.replaces != NodeId(0) {
            out.put_u8(2);
            out.put_u16(self.replaces.0);
        } else {
            out.put_bool(self.is_voter);
        }
        out.put_bytes(self.peer_address.as_bytes());
        out.put_bytes(self.client_address.as_bytes());
    }
    fn read(reader: &mut Reader<'a>) -> DecodeResult<MemberRow<'a>> {
        let (node, incarnation) = (NodeId(reader.u16("node")?), Incarnation(reader.bytes16("incarnation")?));
        let role = reader.u8("role")?;
        let replaces = NodeId(if role == 2 { reader.u16("replaces")? } else { 0 });
        if role > 1 && replaces == NodeId(0) {
            return Err(DecodeError::Invalid("role"));
        }
        Ok(MemberRow {
            node,
            incarnation,
            is_voter: role != 0,
            replaces,
            peer_address: reader.text(ADDRESS_BYTES_MAX, "peer_address")?,
            client_address: reader.text(ADDRESS_BYTES_MAX, "client_address")?,
        })
    }
}

/// A cell's membership.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Members<'a> {
    /// The highest node id ever used.
    pub node_max: NodeId,
    /// The members, by id.
    pub members: Rows<'a, MemberRow<'a>>,
}

impl<'a> Members<'a> {
    /// Appends the encoding to `out`.
    pub fn put(&self, out: &mut Vec<u8>) {
        out.put_u16(self.node_max.0);
        self.members.put(out);
    }

    /// Decodes a membership.
    ///
    /// # Errors
    /// Fails if the input is malformed, the ids are out of order or out of range, or there is no voter.
    pub fn read(reader: &mut Reader<'a>) -> DecodeResult<Members<'a>> {
        let node_max = NodeId(reader.u16("node_max")?);
        let members: Rows<'a, MemberRow<'a>> = Rows::read(reader, MEMBERS_MAX, "members")?;
        let mut last = NodeId(0);
        for member in members.iter() {
            if member.node <= last || member.node > node_max {
                return Err(DecodeError::Invalid("members"));
            }
            last = member.node;
        }
        // Without a voter, no further change could ever commit.
        if !members.iter().any(|member| member.is_voter) {
            return Err(DecodeError::Invalid("members"));
        }
        Ok(Members { node_max, members })
    }

    /// Decodes `payload` if it is a membership entry. Raft needs this at append time, before the entry is
    /// applied.
    pub fn in_entry(payload: &'a [u8]) -> Option<DecodeResult<Members<'a>>> {
        let kind = payload.get(2..4)?;
        (kind == entry::kind::MEMBERS.to_le_bytes()).then(|| match Command::decode(payload)? {
            Command::Members(members) => Ok(members),
            other => Err(DecodeError::UnknownKind(other.kind())),
        })
    }
}

/// A single-server membership change (Raft dissertation, section 4.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberChange<'a> {
    /// Adds a non-voting member.
    AddLearner {
        /// The new node. Its id must be greater than all ids ever used.
        node: NodeId,
        /// The incarnation of its data directory.
        incarnation: Incarnation,
        /// Its peer address.
        peer_address: &'a str,
        /// Its client address.
        client_address: &'a str,
    },
    /// Promotes a caught-up learner to voter.
    Promote {
        /// The learner.
        node: NodeId,
        /// The member that it replaces, or 0. This only records the intent to remove that member.
        replaces: NodeId,
    },
    /// Removes a member permanently.
    Remove {
        /// The member.
        node: NodeId,
    },
    /// Changes a member's addresses.
    SetAddresses {
        /// The member.
        node: NodeId,
        /// The new peer address.
        peer_address: &'a str,
        /// The new client address.
        client_address: &'a str,
    },
}

impl<'a> MemberChange<'a> {
    /// Returns the affected node.
    pub fn node(&self) -> NodeId {
        match self {
            MemberChange::AddLearner { node, .. }
            | MemberChange::Promote { node, .. }
            | MemberChange::Remove { node }
            | MemberChange::SetAddresses { node, .. } => *node,
        }
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.put_u16(self.node().0);
        match self {
            MemberChange::AddLearner { incarnation, peer_address, client_address, .. } => {
                out.put(&incarnation.0);
                out.put_bytes(peer_address.as_bytes());
                out.put_bytes(client_address.as_bytes());
            }
            MemberChange::SetAddresses { peer_address, client_address, .. } => {
                out.put_bytes(peer_address.as_bytes());
                out.put_bytes(client_address.as_bytes());
            }
            MemberChange::Promote { replaces, .. } => out.put_u16(replaces.0),
            MemberChange::Remove { .. } => {}
        }
    }

    pub(crate) fn read_add_learner(reader: &mut Reader<'a>) -> DecodeResult<MemberChange<'a>> {
        Ok(MemberChange::AddLearner {
            node: NodeId(reader.u16("node")?),
            incarnation: Incarnation(reader.bytes16("incarnation")?),
            peer_address: reader.text(ADDRESS_BYTES_MAX, "peer_address")?,
            client_address: reader.text(ADDRESS_BYTES_MAX, "client_address")?,
        })
    }

    pub(crate) fn read_set_addresses(reader: &mut Reader<'a>) -> DecodeResult<MemberChange<'a>> {
        Ok(MemberChange::SetAddresses {
            node: NodeId(reader.u16("node")?),
            peer_address: reader.text(ADDRESS_BYTES_MAX, "peer_address")?,
            client_address: reader.text(ADDRESS_BYTES_MAX, "client_address")?,
        })
    }
}
