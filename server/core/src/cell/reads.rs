//! Reads: waiting for a ReadIndex round, and building the replies.

pub(super) mod backpressure;
pub(super) mod diagnosis;
pub(super) mod list;
pub(super) mod namespaces;
pub(super) mod query;
pub(super) mod view;
