//! Messages that read and replace a cell's policy.

use std::fmt;

use super::checksum;
use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::limit::{POLICY_BYTES_MAX, POLICY_PART_BYTES_MAX};
use crate::request::Kind;

/// Identifies a policy. The default stands for no policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyId {
    /// Increases with every change, starting at 1.
    pub version: u64,
    /// The [`checksum`] of the encoded policy.
    pub checksum: u64,
}

impl PolicyId {
    pub(crate) fn put(self, out: &mut Vec<u8>) {
        out.put_u64(self.version);
        out.put_u64(self.checksum);
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> DecodeResult<PolicyId> {
        Ok(PolicyId { version: reader.u64("policy.version")?, checksum: reader.u64("policy.checksum")? })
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
    pub bytes: &'a [u8],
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

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        self.id.put(out);
        out.put_u32(self.offset);
        out.put_bool(self.is_last);
        out.put_bytes(self.bytes);
    }

    pub(crate) fn read(reader: &mut Reader<'a>) -> DecodeResult<PolicyPart<'a>> {
        Ok(PolicyPart {
            id: PolicyId::read(reader)?,
            offset: reader.u32("offset")?,
            is_last: reader.bool("is_last")?,
            bytes: reader.bytes(POLICY_PART_BYTES_MAX, "part")?,
        })
    }
}

/// A request about the policy. Only the leader serves it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PolicyRequest<'a> {
    /// Uploads a part of a new policy.
    Apply(PolicyPart<'a>),
    /// Reads the policy.
    Get,
    /// Reads the caller's excerpt of the policy.
    WhoAmI,
    /// Lists the locks with a holder that no longer has the `lock` permission.
    SurvivingHolds {
        /// The previous page's cursor, or empty for the first page.
        after: &'a str,
    },
}

impl PolicyRequest<'_> {
    pub(crate) fn kind(&self) -> Kind {
        match self {
            PolicyRequest::Apply(_) => Kind::ApplyPolicy,
            PolicyRequest::Get => Kind::GetPolicy,
            PolicyRequest::WhoAmI => Kind::WhoAmI,
            PolicyRequest::SurvivingHolds { .. } => Kind::SurvivingHolds,
        }
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        match self {
            PolicyRequest::Apply(part) => part.put(out),
            PolicyRequest::Get | PolicyRequest::WhoAmI => {}
            PolicyRequest::SurvivingHolds { after } => out.put_bytes(after.as_bytes()),
        }
    }
}

/// A cell's policy, or an excerpt of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PolicyReply<'a> {
    /// The policy in effect.
    pub id: PolicyId,
    /// Whether the caller administers this node regardless of the policy.
    pub is_node_admin: bool,
    /// The input for [`Policy::decode`](super::Policy::decode).
    pub encoded: &'a [u8],
}

impl<'a> PolicyReply<'a> {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        self.id.put(out);
        out.put_bool(self.is_node_admin);
        out.put_u32(u32::try_from(self.encoded.len()).expect("a policy fits its limit"));
        out.put(self.encoded);
    }

    pub(crate) fn read(reader: &mut Reader<'a>) -> DecodeResult<PolicyReply<'a>> {
        let (id, is_node_admin) = (PolicyId::read(reader)?, reader.bool("is_node_admin")?);
        let count = reader.u32("policy")? as usize;
        if count > POLICY_BYTES_MAX {
            return Err(DecodeError::TooLarge("policy"));
        }
        Ok(PolicyReply { id, is_node_admin, encoded: reader.take(count, "policy")? })
    }
}
