//! End-to-end tests of the binary, with real processes, files, sockets and signals.
//!
//! The simulator covers hardware faults such as torn writes and clock skew. Long runs are in
//! `tests/stress`.

mod backends;
mod backup;
mod backup_directory;
mod backup_policy;
mod checks;
mod commands;
mod corruption;
mod documents;
mod edge_cases;
mod emptied;
mod examples;
mod expiry;
mod failover;
mod forwarding;
mod golden;
mod grace;
mod groups;
mod health;
mod hostile;
mod identity;
mod init;
mod leak;
mod leases;
mod members;
mod messages;
mod multi_lock;
mod namespaces;
mod old_nodes;
mod other_cluster;
mod partial_restore;
mod partitions;
mod pause;
mod pipes;
mod policy;
mod priority;
mod proxy;
mod restart;
mod restore;
mod restore_mistakes;
mod restore_sources;
mod rollback;
mod safeguards;
mod secrets;
mod settings;
mod setup;
mod shards;
mod snapshot;
mod snapshot_command;
mod startup_errors;
mod stopping;
#[path = "../support/lib.rs"]
mod support;
mod timeouts;
mod tls;
mod unstoppable;
mod viewers;
mod wal;
mod watching;

use support::{
    PROGRAM, WAIT_TIMEOUT, block_on, cli, cluster, connection, dev, directory, env_number, load, log, nodes,
    process, session, short_ttl_s, wait_until, worker,
};
