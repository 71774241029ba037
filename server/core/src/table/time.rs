//! Cell time, and the timers and delays that run on it.

pub(super) mod delay;
pub(super) mod durations;
mod floor;
pub(super) mod grace;
pub(super) mod timers;
