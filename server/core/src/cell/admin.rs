//! Operator requests: membership, leadership transfer, policies, feature levels and namespace moves.

pub(super) mod level;
pub(super) mod members;
pub(super) mod moves;
pub(super) mod policy;
pub(super) mod transfer;
