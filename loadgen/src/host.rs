//! The machine that runs the generator.

pub mod environment;
pub(crate) mod gauge;
pub(crate) mod limits;
