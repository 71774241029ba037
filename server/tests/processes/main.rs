//! The built program as its users have it: real processes, real files, real sockets on loopback, real signals.
//!
//! Deliberately absent: faults that no process can make on a sound machine (torn writes, skewed clocks); those are the
//! simulator's. What takes long and seldom finds anything is in `tests/nightly`.

mod backup;
mod checks;
mod commands;
mod damage;
mod documents;
mod examples;
mod failover;
mod field;
mod flood;
mod health;
mod hostile;
mod identity;
mod join;
mod members;
mod pause;
mod refusal;
mod restart;
mod several;
mod shards;
mod snapshot;
mod snapshot_command;
mod space;
#[path = "../support/mod.rs"]
mod support;
mod wal;
mod watchers;
mod watching;

use support::{
    PATIENCE, PROGRAM, cluster, connection, dev, directory, filler, load, log, number_in, process, until,
    worker,
};
