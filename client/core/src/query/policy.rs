//! Policy requests and their outcomes.

use lockstep_wire::CellId;
use lockstep_wire::policy::{Policy, PolicyId, PolicyPart, PolicyRequest};
use lockstep_wire::reply::Reply;

use crate::outcome::Outcome;
use crate::view::{PageInfo, PolicyInfo};

/// An owned [`PolicyRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PolicyQuery {
    /// Uploads a [`PolicyPart`]. Yields [`Outcome::PolicyAccepted`].
    Apply {
        /// The complete policy.
        id: PolicyId,
        /// Position of `bytes` in the encoded policy.
        offset: u32,
        /// Whether this is the last part.
        is_last: bool,
        /// The part.
        bytes: Vec<u8>,
    },
    /// Reads the policy. Yields [`Outcome::Policy`].
    Get,
    /// Reads the caller's excerpt of the policy. Yields [`Outcome::Policy`].
    WhoAmI,
    /// Lists the locks held without permission. Yields [`Outcome::Page`].
    SurvivingHolds {
        /// The previous page's cursor, or empty for the first page.
        after: String,
    },
}

impl PolicyQuery {
    pub(super) fn request(&self) -> PolicyRequest<'_> {
        match *self {
            PolicyQuery::Apply { id, offset, is_last, ref bytes } => {
                PolicyRequest::Apply(PolicyPart { id, offset, is_last, bytes })
            }
            PolicyQuery::Get => PolicyRequest::Get,
            PolicyQuery::WhoAmI => PolicyRequest::WhoAmI,
            PolicyQuery::SurvivingHolds { ref after } => PolicyRequest::SurvivingHolds { after },
        }
    }
}

/// Converts the reply to a policy request. The link has already checked its kind.
pub(super) fn outcome(cell: CellId, reply: &Reply<'_>) -> Option<Outcome> {
    Some(match reply {
        Reply::Done => Outcome::PolicyAccepted,
        Reply::Page(page) => Outcome::Page(PageInfo::from_wire(cell, *page)),
        Reply::Policy(reply) => {
            let policy = Policy::decode(reply.encoded).ok()?;
            Outcome::Policy(Box::new(PolicyInfo { id: reply.id, is_node_admin: reply.is_node_admin, policy }))
        }
        _ => return None,
    })
}
