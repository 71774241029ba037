//! Tests of the log's public API against the in-memory disk with fault injection. Tests on real files are in
//! `lockstep-io`.

mod catch_up;
mod damage;
mod formatting;
mod harness;
mod holes;
mod last_batch;
mod limits;
mod model;
mod property;
mod restore;
mod retention;
mod retirement;
mod rotation;
mod snapshot;
mod snapshot_files;
mod space;
