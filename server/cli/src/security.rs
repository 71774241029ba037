//! Commands that manage certificates, tokens and the access policy.

pub(crate) mod cert;
pub(crate) mod policy;
pub(crate) mod token;
