//! Measurements and safety checks. Workloads write them, and the engine turns them into a report.

mod fifo;
mod grants;
mod latency;
mod monitor;
mod number;
mod phase;
mod recent;
mod recovery;
mod tally;
mod timeline;

pub(crate) use self::fifo::{FifoChecker, Handoff};
pub(crate) use self::grants::{ClientIndex, GrantChecker, Lease, NameIndex, Safety};
pub(crate) use self::latency::{LATENCY_US_MAX, Latency, format_ms, format_us, histogram, ms};
pub(crate) use self::monitor::{Gap, Monitor};
pub(crate) use self::number::{counted, format_count, grouped, rate, rounded, rounded_up};
pub(crate) use self::phase::{Phase, PhaseReport, ScheduledPhase};
pub(crate) use self::recovery::{Admission, Recovery};
pub(crate) use self::tally::{Recorder, Tally};
#[cfg(test)]
pub(crate) use self::timeline::LeaderChange;
pub(crate) use self::timeline::{OPERATIONS, Operation, Timeline, interval_ms};
