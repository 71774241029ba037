//! The cluster under test.

pub mod credentials;
pub mod local;
pub mod metrics;
