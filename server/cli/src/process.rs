//! Runs a command under a lock, and ends all of its processes when the lock is lost.
//!
//! This requires Linux, because it tracks the processes with `/proc` and a subreaper.

pub(crate) mod child;
pub(crate) mod daemons;
pub(crate) mod group;
pub(crate) mod process_tree;
pub(crate) mod reexec;
pub(crate) mod signals;
pub(crate) mod su;
pub(crate) mod supervisor;
pub(crate) mod unstoppable;
