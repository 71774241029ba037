//! The messages that nodes of different groups exchange (`docs/design/groups.md`).
//!
//! They travel on a short-lived connection to the peer port, whose Hello has [`Role::PeerExchange`]. The
//! dialer sends any move steps and then its directory. The other side replies with its own directory, and
//! closes.
//!
//! [`Role::PeerExchange`]: crate::hello::Role::PeerExchange

use crate::cursor::DecodeResult;
use crate::field::{self, Max, Variants};
use crate::frame::{self, Frame, Header};
use crate::limit::{CELLS_MAX, MEMBERS_MAX};
use crate::provision::Contact;
use crate::route::MoveStep;
use crate::rows::Rows;
use crate::{CellId, CellSet, Correlation, Epoch, LogIndex};

structs! {
    /// The last known members of a cell.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub struct LocationRow<'a> {
        /// The cell.
        pub cell: CellId,
        /// A log index at which these members were committed.
        pub index: LogIndex,
        /// The voters and learners. An unknown address is empty.
        pub members: Rows<'a, Contact<'a>> as Max<MEMBERS_MAX>,
    }

    /// A node's directory.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub struct DirectoryView<'a> {
        /// The highest epoch in which the node knows of a bootstrapped cell. All locations are of this epoch.
        pub epoch: Epoch,
        /// The cells that the node hosts.
        pub hosted: CellSet,
        /// The known locations.
        pub locations: Rows<'a, LocationRow<'a>> as Max<CELLS_MAX>,
    }
}

variants! {
    /// A message on an exchange connection.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub enum ExchangeMessage<'a>: u16 as "kind" {
        /// The sender's directory, which is its last message.
        Directory(directory: DirectoryView<'a>) = 0x0260,
        /// A step of a namespace move, for the cell in the frame header.
        Step {
            /// The epoch of the sending cell. A cell of another epoch ignores the step.
            epoch: Epoch,
            /// The step.
            step: MoveStep<'a>,
        } = 0x0261,
    }
}

impl<'a> ExchangeMessage<'a> {
    /// Appends the message to `out` as a frame.
    pub fn encode(&self, cell: CellId, out: &mut Vec<u8>) {
        let header = Header { kind: self.code(), cell, correlation: Correlation(0) };
        frame::encode(out, header, |out| self.put_fields(out));
    }

    /// Decodes a message.
    ///
    /// # Errors
    /// Fails if the frame has a different kind or a malformed body.
    pub fn decode(frame: &Frame<'a>) -> DecodeResult<ExchangeMessage<'a>> {
        field::decode_variant(frame.header.kind, frame.body)
    }
}
