//! TLS configuration and certificate roles, shared by Lockstep nodes and clients. See `docs/ops/tls.md`.
//!
//! - [`ClientTls`] and [`ServerTls`] build rustls configurations from PEM files, and reload them.
//! - [`Channel`] encrypts one connection, and [`Inbound`] takes an accepted one up to its first frame.
//!
//! This crate reads files, but has no sockets, threads or async runtime.

mod certificate;
mod channel;
mod client;
mod error;
mod files;
mod inbound;
#[cfg(any(feature = "issue", test))]
pub mod issue;
mod roles;
mod server;
#[cfg(test)]
mod tests;
mod verifier;

pub use certificate::{Certificate, Fingerprint, format_time};
pub use channel::{Channel, ChannelError};
pub use client::{ClientOptions, ClientTls};
pub use error::{Error, blames_local_credentials, describe, describe_io};
pub use files::PemFile;
pub use inbound::{Established, Inbound};
pub use rustls;
pub use server::{DenyList, ServerOptions, ServerState, ServerTls};
