//! Measurements and safety checks. Workloads write them, and the engine turns them into a report.

pub(crate) mod fifo;
pub(crate) mod latency;
pub(crate) mod ledger;
pub(crate) mod monitor;
pub(crate) mod number;
pub(crate) mod phase;
mod recent;
pub(crate) mod tally;
pub(crate) mod timeline;
