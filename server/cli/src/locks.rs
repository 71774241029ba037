//! Commands that take, inspect and release locks.

pub(crate) mod acquire;
pub(crate) mod blocked;
pub(crate) mod check;
pub(crate) mod get;
pub(crate) mod history;
pub(crate) mod lease;
pub(crate) mod list;
#[cfg(target_os = "linux")]
pub(crate) mod lock;
pub(crate) mod outage;
pub(crate) mod partitions;
mod prefix;
pub(crate) mod revoke;
pub(crate) mod sessions;
pub(crate) mod unblock;
pub(crate) mod watch;
