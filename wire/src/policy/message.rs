//! Messages that read and replace a cell's policy.

use std::fmt;

use crate::Class;
use crate::field::{LongMax, Max};
use crate::limit::{POLICY_BYTES_MAX, POLICY_PART_BYTES_MAX};
use crate::policy::checksum;
use crate::request::{Need, Relay};

structs! {
    /// Identifies a policy. The default stands for no policy.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
    pub struct PolicyId {
        /// Increases with every change, starting at 1.
        pub version: u64 = "policy.version",
        /// The [`checksum`] of the encoded policy.
        pub checksum: u64 = "policy.checksum",
    }
}

impl fmt::Display for PolicyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.version {
            0 => f.write_str("no policy"),
            version => write!(f, "policy version {version} ({:016x})", self.checksum),
        }
    }
}

structs! {
    /// A part of an encoded policy that fits in a log entry. The policy takes effect with its last part.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct PolicyPart<'a> {
        /// The complete policy.
        pub id: PolicyId,
        /// Position of `bytes` in the encoded policy.
        pub offset: u32,
        /// Whether this is the last part.
        pub is_last: bool,
        /// At most [`POLICY_PART_BYTES_MAX`] bytes.
        pub bytes: &'a [u8] as Max<POLICY_PART_BYTES_MAX> = "part",
    }
}

impl<'a> PolicyPart<'a> {
    /// Splits an encoded policy into parts, which must be applied in order.
    pub fn split(version: u64, encoded: &'a [u8]) -> impl Iterator<Item = PolicyPart<'a>> {
        let id = PolicyId { version, checksum: checksum(encoded) };
        let offsets = (0_u32..).step_by(POLICY_PART_BYTES_MAX);
        offsets.zip(encoded.chunks(POLICY_PART_BYTES_MAX)).map(move |(offset, bytes)| PolicyPart {
            id,
            offset,
            is_last: offset as usize + bytes.len() == encoded.len(),
            bytes,
        })
    }
}

requests! {
    /// A request about the policy. Only the leader serves it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum PolicyRequest<'a> in codes {
        /// Uploads a part of a new policy.
        Apply(part: PolicyPart<'a>)
            = 0x0160 APPLY_POLICY, Class::Release, Need::ClusterAdmin, Relay::Never, [Done];

        /// Reads the policy.
        Get
            = 0x0161 GET_POLICY, Class::Release, Need::ClusterAdmin, Relay::Never, [Policy];

        /// Reads the caller's excerpt of the policy.
        WhoAmI
            = 0x0162 WHO_AM_I, Class::Read, Need::ValidCredentials, Relay::Never, [Policy];

        /// Lists the locks with a holder that no longer has the `lock` permission.
        SurvivingHolds {
            /// The previous page's cursor, or empty for the first page.
            after: &'a str,
        } = 0x0163 SURVIVING_HOLDS, Class::Release, Need::ClusterAdmin, Relay::Never, [Page];
    }
}

structs! {
    /// A cell's policy, or an excerpt of it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct PolicyReply<'a> {
        /// The policy in effect.
        pub id: PolicyId,
        /// Whether the caller administers this node regardless of the policy.
        pub is_node_admin: bool,
        /// The input for [`Policy::decode`](super::Policy::decode).
        pub encoded: &'a [u8] as LongMax<POLICY_BYTES_MAX> = "policy",
    }
}
