//! Slow process tests: chaos runs and repeated kills. `.ci/nightly` runs them. The fast tests are in
//! `tests/processes`.
//!
//! Run `chaos` in its own process: it starts the client's shared I/O thread inside a network namespace.

mod chaos;
mod frozen_disks;
mod kills;
mod leases;
mod namespaces;
#[path = "../support/lib.rs"]
#[allow(dead_code, reason = "the `processes` target detects unused helpers")]
mod support;
mod tls;

use support::{WAIT_TIMEOUT, cluster, dev, directory, env_number, load, log, process, wait_until};
