//! End-to-end tests of the binary, with real processes, files, sockets and signals.
//!
//! The simulator covers hardware faults such as torn writes and clock skew. Slow tests are in
//! `tests/stress`.

mod backends;
mod backup;
mod checks;
mod commands;
mod corruption;
mod documents;
mod edge_cases;
mod examples;
mod failover;
mod flood;
mod golden;
mod health;
mod hostile;
mod identity;
mod join;
mod leases;
mod members;
mod messages;
mod multi_lock;
mod namespaces;
mod pause;
mod pipes;
mod policy;
mod proxy;
mod restart;
mod shards;
mod snapshot;
mod snapshot_command;
mod space;
mod startup_errors;
#[path = "../support/lib.rs"]
mod support;
mod tls;
mod unattended;
// Other builds lack the test level.
#[cfg(debug_assertions)]
mod upgrade;
mod wal;
mod watchers;
mod watching;

use support::{
    PROGRAM, WAIT_TIMEOUT, cluster, connection, dev, directory, env_number, filler, load, log, process,
    wait_until, worker,
};
