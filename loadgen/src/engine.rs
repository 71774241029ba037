//! Runs a profile.

pub mod fleet;
