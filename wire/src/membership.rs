//! Cell membership and membership changes (`docs/design/membership.md`).
//!
//! Member ids are strictly increasing and at most `node_max`, so a membership has exactly one encoding. An id
//! up to `node_max` that is not listed is retired permanently.

use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::entry::{self, Command};
use crate::field::{Field, Max, arbitrary_count, arbitrary_text};
use crate::limit::{ADDRESS_BYTES_MAX, MEMBERS_MAX};
use crate::request::{Need, Relay};
use crate::rng::Rng;
use crate::rows::Rows;
use crate::{Class, Incarnation, NodeId};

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

impl<'a> Field<'a> for MemberRow<'a> {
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
    fn read(reader: &mut Reader<'a>, _: &'static str) -> DecodeResult<MemberRow<'a>> {
        let node = NodeId(reader.u16("node")?);
        let incarnation = Incarnation(reader.bytes16("incarnation")?);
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
    fn arbitrary(rng: &mut Rng) -> Self {
        let is_voter = rng.percent(50);
        MemberRow {
            node: NodeId::arbitrary(rng),
            incarnation: Incarnation::arbitrary(rng),
            is_voter,
            replaces: if is_voter { NodeId::arbitrary(rng) } else { NodeId(0) },
            peer_address: arbitrary_text(rng, ADDRESS_BYTES_MAX),
            client_address: arbitrary_text(rng, ADDRESS_BYTES_MAX),
        }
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

impl<'a> Field<'a> for Members<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u16(self.node_max.0);
        self.members.put(out);
    }

    /// Fails if the input is malformed, the ids are out of order or out of range, or there is no voter.
    fn read(reader: &mut Reader<'a>, _: &'static str) -> DecodeResult<Members<'a>> {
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

    fn arbitrary(rng: &mut Rng) -> Self {
        let count = 1 + arbitrary_count(rng, MEMBERS_MAX - 1);
        let member = |node| MemberRow { node: NodeId(node), ..MemberRow::arbitrary(rng) };
        let members = Vec::leak((1..).take(count).map(member).collect());
        members[0].is_voter = true;
        Members {
            node_max: members[count - 1].node.max(NodeId::arbitrary(rng)),
            members: Rows::Slice(members),
        }
    }
}

impl<'a> Members<'a> {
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

requests! {
    /// A single-server membership change (Raft dissertation, section 4.1).
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum MemberChange<'a> in codes {
        /// Adds a non-voting member.
        AddLearner {
            /// The new node. Its id must be greater than all ids ever used.
            node: NodeId,
            /// The incarnation of its data directory.
            incarnation: Incarnation,
            /// Its peer address.
            peer_address: &'a str as Max<ADDRESS_BYTES_MAX>,
            /// Its client address.
            client_address: &'a str as Max<ADDRESS_BYTES_MAX>,
        } = 0x0152 ADD_LEARNER, Class::Release, Need::ClusterAdmin, Relay::Never, [Done];

        /// Promotes a caught-up learner to voter.
        Promote {
            /// The learner.
            node: NodeId,
            /// The member that it replaces, or 0. This only records the intent to remove that member.
            replaces: NodeId,
        } = 0x0153 PROMOTE, Class::Release, Need::ClusterAdmin, Relay::Never, [Done];

        /// Removes a member permanently.
        Remove {
            /// The member.
            node: NodeId,
        } = 0x0154 REMOVE, Class::Release, Need::ClusterAdmin, Relay::Never, [Done];

        /// Changes a member's addresses.
        SetAddresses {
            /// The member.
            node: NodeId,
            /// The new peer address.
            peer_address: &'a str as Max<ADDRESS_BYTES_MAX>,
            /// The new client address.
            client_address: &'a str as Max<ADDRESS_BYTES_MAX>,
        } = 0x0158 SET_ADDRESSES, Class::Release, Need::ClusterAdmin, Relay::Never, [Done];
    }
}

impl MemberChange<'_> {
    /// Returns the affected node.
    pub fn node(&self) -> NodeId {
        match self {
            MemberChange::AddLearner { node, .. }
            | MemberChange::Promote { node, .. }
            | MemberChange::Remove { node }
            | MemberChange::SetAddresses { node, .. } => *node,
        }
    }
}
