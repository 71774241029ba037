//! The I/O that a driver of the sans-io [core](lockstep_client_core) needs: a clock, timers and connections.

pub(crate) mod blocking;
pub mod clock;
pub(crate) mod credentials;
pub mod foreign;
pub(crate) mod host;
pub mod log;
pub(crate) mod process;
pub(crate) mod random;
pub(crate) mod resolver;
pub(crate) mod socket;
pub(crate) mod text_file;
#[cfg_attr(not(feature = "tls"), path = "runtime/no_tls.rs")]
pub(crate) mod tls;
pub(crate) mod token_source;
