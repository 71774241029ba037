//! What every listening port of a node or proxy has in common.

pub mod admission;
pub mod guard;
pub mod throttle;
