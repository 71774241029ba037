//! Full simulation runs of scripted failures and special plans. They need an optimized build, so `.ci/check`
//! runs them and `cargo test` does not.
//!
//! All oracles are active in every run, in addition to each test's own assertions.

mod clients;
mod degradation;
mod failover;
mod faults;
mod groups;
mod leases;
mod membership;
mod moves;
mod mutants;
mod restore;
mod scenarios;
mod seeds;
mod snapshots;
mod space;
