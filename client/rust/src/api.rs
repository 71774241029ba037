//! The API for applications, and the task that drives the core for it.

pub mod blocking;
pub(crate) mod busy;
pub(crate) mod claim;
pub(crate) mod client;
pub(crate) mod discovery;
pub(crate) mod driver;
pub(crate) mod election;
pub(crate) mod exit;
pub(crate) mod guard;
pub(crate) mod hold;
pub(crate) mod lease;
pub(crate) mod listener;
pub(crate) mod lock;
pub(crate) mod name;
pub(crate) mod operation;
pub(crate) mod partition;
pub(crate) mod route;
pub mod session;
pub(crate) mod token;
pub(crate) mod watch;
