//! The gRPC and HTTP/JSON API, served on one port. See `docs/guide/proxy.md`.
//!
//! This crate only translates requests and limits its callers. Routing, batching and retries are in
//! [`lockstep_relay`], where the simulator runs them. The proto file is the one definition of the API:
//! the JSON mapping and the OpenAPI document are derived from its descriptors.

mod budget;
mod codec;
mod concurrency;
mod connection;
mod convert;
mod header_blocks;
mod json;
mod keep_alives;
mod metrics;
mod openapi;
mod problem;
mod router;
mod scheduler;
mod server;
mod service;
pub mod upstream;

pub use budget::Memory;
pub use server::{Config, Proxy, TlsState};

/// The generated messages, client and server of `lockstep.v1`.
#[allow(missing_docs, rust_2018_idioms, rustdoc::all, clippy::all, clippy::pedantic, reason = "generated")]
pub mod v1 {
    tonic::include_proto!("lockstep.v1");

    /// The encoded `FileDescriptorSet`, with comments.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
}
