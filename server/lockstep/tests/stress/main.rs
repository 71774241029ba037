//! Long process tests under load and faults, which `cargo test` omits.
//!
//! `.ci/check` runs the module `short`, and `.ci/nightly` runs all modules.

mod chaos;
mod frozen_disks;
mod groups;
mod host_limits;
mod kills;
mod leases;
mod moves;
mod network;
mod one_fault;
mod restarts;
mod short;
mod silence;
mod slow_links;
#[path = "../support/lib.rs"]
#[allow(dead_code, reason = "the `processes` target detects unused helpers")]
mod support;
mod tls;
mod volume;
mod watchers;

use support::{
    WAIT_TIMEOUT, block_on, cli, cluster, connection, dev, directory, env_number, load, log, nodes, process,
    wait_until,
};
