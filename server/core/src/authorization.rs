//! Authorization hooks, called for every Hello and before every request (`docs/PROTOCOL.md`).
//!
//! No policy is implemented yet: everything is allowed.

use lockstep_wire::request::Request;

pub(crate) fn may_connect(_credentials: &[u8]) -> bool {
    true
}

pub(crate) fn may_execute(_request: &Request<'_>) -> bool {
    true
}
