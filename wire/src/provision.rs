//! The messages of a node whose data directory is empty (`docs/reference/protocol.md`, `Provision`).
//!
//! Such a node rejects every Hello with [`Status::NoData`], and then serves one Provision request or one
//! delivery of a restored state.

use crate::cursor::{DecodeResult, Reader};
use crate::field::{self, Field, Max, put_detail};
use crate::hello::Endpoint;
use crate::limit::{ADDRESS_BYTES_MAX, CELLS_MAX, MEMBERS_MAX};
use crate::reply::DETAIL_BYTES_MAX;
use crate::rows::Rows;
use crate::{CellSet, ClusterId, NodeId, SnapshotId, Status};

/// The frame kind of a Provision request.
pub const KIND: u16 = 0x0002;
/// The frame kind of a [`Delivery`], and of the parts that follow it.
pub const DELIVERY_KIND: u16 = 0x0003;
/// Maximum total size of a delivery's snapshots. They have a policy and routes, but no sessions or locks.
pub const DELIVERY_BYTES_MAX: u64 = 128 << 20;

structs! {
    /// A member that a joining node can contact.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Contact<'a> {
        /// The node.
        pub node: NodeId,
        /// Its peer address.
        pub peer_address: &'a str as Max<ADDRESS_BYTES_MAX>,
        /// Its client address.
        pub client_address: &'a str as Max<ADDRESS_BYTES_MAX>,
    }

    /// A request to format the directory. A Provision request without a body only asks for the [`EmptyNode`].
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub struct Assignment<'a> {
        /// [`EmptyNode::nonce`], so that a delayed request cannot format a later directory.
        pub nonce: u64,
        /// The cluster id.
        pub cluster: ClusterId,
        /// The node id.
        pub node: NodeId,
        /// The cells to host. All of them for an initial member.
        pub hosted: CellSet,
        /// Members of those cells, or of some of them. Empty for an initial member.
        pub contacts: Rows<'a, Contact<'a>> as Max<{ MEMBERS_MAX - 1 }>,
        /// Whether to create a cluster even if the node's backup prefix may hold the backups of an earlier
        /// one.
        pub ignores_backups: bool,
        /// Whether to create a cluster even if a peer of another one has dialed the node.
        pub ignores_peers: bool,
    }
}

impl<'a> Assignment<'a> {
    /// Appends the encoding to `out`.
    pub fn put(&self, out: &mut Vec<u8>) {
        Field::put(self, out);
    }

    /// Decodes the message body.
    ///
    /// # Errors
    /// Fails if the input is malformed.
    pub fn decode(body: &'a [u8]) -> DecodeResult<Assignment<'a>> {
        field::decode(body, "assignment")
    }
}

structs! {
    /// Announces the snapshot of one cell.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct DeliveredSnapshot {
        /// The last entry that it includes.
        pub id: SnapshotId,
        /// Its size.
        pub bytes: u64,
    }

    /// A request to fill the directory with a restored state. The snapshots follow in further frames, each of
    /// which has a part of one snapshot. Every frame gets a [`ProvisionReply`], and the last one gets it when
    /// the state is durable.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub struct Delivery<'a> {
        /// [`EmptyNode::nonce`], so that a delayed request cannot fill a later directory.
        pub nonce: u64,
        /// The cluster id.
        pub cluster: ClusterId,
        /// The snapshot of every cell, by cell id.
        pub snapshots: Rows<'a, DeliveredSnapshot> as Max<CELLS_MAX>,
    }
}

impl<'a> Delivery<'a> {
    /// Appends the encoding to `out`.
    pub fn put(&self, out: &mut Vec<u8>) {
        Field::put(self, out);
    }

    /// Decodes the message body.
    ///
    /// # Errors
    /// Fails if the input is malformed.
    pub fn decode(body: &'a [u8]) -> DecodeResult<Delivery<'a>> {
        field::decode(body, "delivery")
    }
}

structs! {
    /// The configuration of a node whose data directory is empty.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub struct EmptyNode<'a> {
        /// A random number that identifies the process.
        pub nonce: u64,
        /// The node's addresses, and its id as an initial member or else 0.
        pub own: Contact<'a>,
        /// The cell count that it would format.
        pub cells: u16,
        /// The client addresses of the initial members, by id.
        pub members: Rows<'a, Endpoint<'a>> as Max<MEMBERS_MAX>,
    }
}

/// The reply to a Provision request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ProvisionReply<'a> {
    /// The request was accepted. An assignment is carried out afterwards, and may still fail.
    Accepted(EmptyNode<'a>),
    /// The request was rejected with a status other than `OK`, for the given reason.
    Rejected(Status, &'a str),
}

impl<'a> ProvisionReply<'a> {
    /// Appends the encoding to `out`.
    pub fn put(&self, out: &mut Vec<u8>) {
        match self {
            ProvisionReply::Accepted(node) => {
                Status::Ok.put(out);
                node.put(out);
            }
            ProvisionReply::Rejected(status, detail) => {
                status.put(out);
                put_detail(detail, out);
            }
        }
    }

    /// Decodes the message body.
    ///
    /// # Errors
    /// Fails if the input is malformed.
    pub fn decode(body: &'a [u8]) -> DecodeResult<ProvisionReply<'a>> {
        let mut reader = Reader::new(body);
        let reply = match Status::from_code(reader.u8("status")?)? {
            Status::Ok => ProvisionReply::Accepted(EmptyNode::read(&mut reader, "node")?),
            status => ProvisionReply::Rejected(status, reader.text(DETAIL_BYTES_MAX, "detail")?),
        };
        reader.finish().map(|()| reply)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTACT: Contact<'static> = Contact { node: NodeId(2), peer_address: "p", client_address: "c" };

    #[test]
    fn assignment_has_a_fixed_encoding() {
        let contacts = Rows::Slice(&[CONTACT]);
        let assignment = Assignment {
            nonce: 9,
            cluster: ClusterId([7; 16]),
            node: NodeId(4),
            hosted: CellSet(0xf0),
            contacts,
            ignores_backups: true,
            ignores_peers: false,
        };
        let mut bytes = Vec::new();
        assignment.put(&mut bytes);
        assert_eq!(
            bytes,
            [
                &b"\x09\0\0\0\0\0\0\0"[..],
                &[7; 16],
                b"\x04\0\xf0\0\0\0\0\0\0\0\x01\0\x02\0\x01\0p\x01\0c\x01\0"
            ]
            .concat()
        );
        assert_eq!(Assignment::decode(&bytes), Ok(assignment));
        assert!((0..bytes.len()).all(|len| Assignment::decode(&bytes[..len]).is_err()));
    }

    #[test]
    fn delivery_has_a_fixed_encoding() {
        let id = SnapshotId { index: crate::LogIndex(3), term: crate::Term(4) };
        let snapshots = [DeliveredSnapshot { id, bytes: 5 }];
        let delivery = Delivery { nonce: 9, cluster: ClusterId([7; 16]), snapshots: Rows::Slice(&snapshots) };
        let mut bytes = Vec::new();
        delivery.put(&mut bytes);
        let row = [3, 4, 5].map(u64::to_le_bytes).concat();
        assert_eq!(bytes, [&9_u64.to_le_bytes()[..], &[7; 16], b"\x01\0", &row].concat());
        assert_eq!(Delivery::decode(&bytes), Ok(delivery));
        assert!((0..bytes.len()).all(|len| Delivery::decode(&bytes[..len]).is_err()));
    }

    #[test]
    fn reply_has_a_fixed_encoding() {
        let members = Rows::Slice(&[Endpoint("c")]);
        let node = EmptyNode { nonce: 9, own: CONTACT, cells: 8, members };
        let accepted = b"\0\x09\0\0\0\0\0\0\0\x02\0\x01\0p\x01\0c\x08\0\x01\0\x01\0c";
        let rejected = [Status::Denied as u8, 1, 0, b'x'];
        for (reply, expected) in [
            (ProvisionReply::Accepted(node), &accepted[..]),
            (ProvisionReply::Rejected(Status::Denied, "x"), &rejected),
        ] {
            let mut bytes = Vec::new();
            reply.put(&mut bytes);
            assert_eq!(bytes, expected);
            assert_eq!(ProvisionReply::decode(&bytes), Ok(reply));
            assert!((0..bytes.len()).all(|len| ProvisionReply::decode(&bytes[..len]).is_err()));
        }
    }
}
