//! Measurements.

pub mod ledger;
pub(crate) mod recent;
pub(crate) mod step;
pub(crate) mod tally;
pub mod timeline;
