//! The gRPC and HTTP/JSON API, served on one port. See `docs/guide/proxy.md`.
//!
//! This crate only translates requests and limits its callers. Routing, batching and retries are in
//! [`lockstep_relay`], where the simulator runs them. The proto file is the one definition of the API:
//! the JSON mapping and the OpenAPI document are derived from its descriptors.

mod batch;
mod budget;
mod cluster;
mod codec;
mod concurrency;
mod connection;
mod convert;
mod header_blocks;
mod json;
mod keep_alives;
mod limits;
mod metrics;
mod openapi;
mod problem;
mod router;
mod scheduler;
mod server;
mod service;
pub mod upstream;
pub mod v1;

pub use limits::Memory;
pub use server::{Config, Proxy, TlsState};
