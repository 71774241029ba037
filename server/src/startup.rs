//! The steps between a configuration file and a running node.

pub(crate) mod origin;
pub(crate) mod proxy;
pub(crate) mod unattended;
