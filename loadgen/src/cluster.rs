//! The cluster under test: how to start, reach and observe it.

pub(crate) mod caps;
pub(crate) mod credentials;
pub(crate) mod handshakes;
pub mod local;
pub(crate) mod metrics;
pub(crate) mod proxy;
pub(crate) mod query;
