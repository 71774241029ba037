//! The I/O that a driver of the sans-io [core](lockstep_client_core) needs: a clock, timers and connections.
//!
//! Applications do not need this module, because a [`Client`](crate::Client) has its own driver.

pub mod clock;
pub(crate) mod credentials;
pub(crate) mod host;
pub(crate) mod process;
pub(crate) mod random;
pub(crate) mod socket;
#[cfg_attr(not(feature = "tls"), path = "runtime/no_tls.rs")]
pub(crate) mod tls;
pub(crate) mod token_source;

pub use host::{Connecting, Host, Stream, current_host};
pub use socket::{SocketEvent, Sockets};
