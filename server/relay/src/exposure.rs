//! Keeps callers' tokens off the connections that leave this host in plaintext.

use std::collections::BTreeSet;

use lockstep_client_core::ConnectionId;
use lockstep_wire::Status;
use lockstep_wire::reply::Rejection;

use crate::{Call, Credentials, DISCOVERY_LINK, Error, Relay, State, UPLINKS};

pub(crate) fn refusal() -> Rejection<'static> {
    Rejection::new(
        Status::Unauthenticated,
        "the proxy refuses to send a token to another host without TLS; enable TLS in the cluster",
    )
}

/// The open connections that others can read.
#[derive(Debug, Default)]
pub(crate) struct Exposure(BTreeSet<ConnectionId>);

impl Exposure {
    pub(crate) fn on_closed(&mut self, connection: ConnectionId) {
        self.0.remove(&connection);
    }

    /// Whether sending the call on this uplink of its cell would expose a token.
    pub(crate) fn affects_uplink(&self, call: &Call, uplink: usize) -> bool {
        self.affects(call, |link| link == UPLINKS[uplink])
    }

    /// Whether watching for the call would expose a token. A watch may use any member of its cell.
    pub(crate) fn affects_watch(&self, call: &Call) -> bool {
        self.affects(call, |link| link != DISCOVERY_LINK && !UPLINKS.contains(&link))
    }

    fn affects(&self, call: &Call, is_used: impl Fn(u16) -> bool) -> bool {
        matches!(call.caller.credentials, Credentials::Token(..))
            && self.0.iter().any(|it| it.cell() == call.cell && is_used(it.link()))
    }
}

impl Relay {
    /// Records that a connection is plaintext and may leave this host. Call it before
    /// [`Relay::on_connected`].
    pub fn on_exposed(&mut self, connection: ConnectionId) {
        self.exposure.0.insert(connection);
        for id in self.calls.sorted_keys() {
            let call = self.calls.get(&id);
            if call.is_some_and(|call| call.state == State::Watching && self.exposure.affects_watch(call)) {
                self.finish(id, Err(Error::rejected(&refusal())));
            }
        }
    }
}
