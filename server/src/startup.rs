//! The steps between a configuration file and a running node.

pub mod origin;
pub mod proxy;
pub mod unattended;
