//! The API for applications. Its files import each other in one direction: a feature adds its own methods to
//! `Client`.

pub(crate) mod acquisition;
pub(crate) mod backoff;
mod block;
pub mod blocking;
pub(crate) mod busy;
pub(crate) mod client;
pub(crate) mod closing;
pub(crate) mod config;
pub(crate) mod discovery;
pub(crate) mod election;
mod first_of;
mod grace;
pub(crate) mod guard;
pub(crate) mod hold;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod name;
pub(crate) mod own_holds;
pub(crate) mod partition;
pub(crate) mod session;
pub(crate) mod set;
mod set_validity;
pub(crate) mod shutdown;
pub(crate) mod token;
pub(crate) mod watch;
