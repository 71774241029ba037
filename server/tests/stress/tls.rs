//! The TLS scenarios at full scale, with the default election timeouts.

use rustix::process::{Resource, getrlimit};

use crate::process::layout;
use crate::support::{reserve_files, tls};

#[test]
fn five_thousand_handshakes_cost_no_session_or_election() {
    let Some(_files) = reserve_files() else { return };
    if getrlimit(Resource::Nofile).current.is_some_and(|limit| limit < 8_192) {
        return lockstep_local::skip("the open file limit is below 8,192");
    }
    tls::handshake_storm(5_000, "");
}

#[test]
fn repeated_half_open_floods_cost_no_session_or_election() {
    let Some(_files) = reserve_files() else { return };
    tls::half_open_flood(15, "");
}

#[test]
fn five_nodes_rotate_their_ca_under_load() {
    tls::rotate_under_load(5, layout(8, 2), 20_000);
}
