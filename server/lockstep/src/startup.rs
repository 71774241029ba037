//! The steps between a configuration file and a running node.

pub(crate) mod empty;
pub(crate) mod proxy;
