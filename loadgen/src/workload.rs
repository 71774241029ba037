//! The behavior of simulated clients.

pub(crate) mod failure;
pub(crate) mod idle;
pub(crate) mod paced;
