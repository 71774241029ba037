//! Full simulation runs: determinism, mutants and real-world failure scenarios.
//!
//! All oracles are active in every run, in addition to each test's own assertions.

mod clients;
mod degradation;
mod faults;
mod leases;
mod membership;
mod moves;
mod mutants;
mod proxies;
mod restore;
mod scenarios;
mod seeds;
mod snapshots;
mod space;
