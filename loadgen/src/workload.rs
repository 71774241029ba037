//! The behavior of simulated clients.
//!
//! Workloads are sans-io, like the client core: a driver supplies events and time. [`load::Load`] lists them.

pub(crate) mod connection;
mod failure;
pub(crate) mod group;
mod idle;
mod leases;
pub(crate) mod load;
pub(crate) mod paced;
pub(crate) mod pairs;
pub(crate) mod rollout;
pub(crate) mod soak;

use lockstep_client_core::{AcquireOptions, CallId, ClientCore, Event, Query, SessionKey, Time};
use lockstep_wire::Nonce;
use lockstep_wire::request::Mode;

use crate::measure::NameIndex;

/// The calls of [`ClientCore`] that also exist through a proxy, for exclusive locks.
pub(crate) trait Sessions {
    /// Whether a queued acquire causes [`Event::Queued`]. A proxy reports one only after a long poll.
    const REPORTS_QUEUING: bool = true;

    fn open_session(&mut self, ttl_ms: u32, nonce: Nonce, now: Time) -> (SessionKey, CallId);
    fn acquire(&mut self, session: SessionKey, options: AcquireOptions, now: Time) -> CallId;
    fn release(&mut self, acquire: CallId, now: Time) -> CallId;
    fn close_session(&mut self, session: SessionKey, now: Time) -> CallId;
    fn read(&mut self, name: String, now: Time) -> CallId;
    fn safe_until(&self, acquire: CallId) -> Option<Time>;

    /// Counts the attempts that were refused with a request to retry. Those of a proxy show only as latency.
    fn refusals(&self) -> u64 {
        0
    }

    /// The endpoint of the node that the client is connected to, or `None` for a proxy.
    fn node(&self) -> Option<&str> {
        None
    }
}

impl Sessions for ClientCore {
    fn open_session(&mut self, ttl_ms: u32, nonce: Nonce, now: Time) -> (SessionKey, CallId) {
        ClientCore::open_session(self, ttl_ms, nonce, now)
    }

    fn acquire(&mut self, session: SessionKey, options: AcquireOptions, now: Time) -> CallId {
        ClientCore::acquire(self, session, options, now)
    }

    fn release(&mut self, acquire: CallId, now: Time) -> CallId {
        ClientCore::release(self, acquire, now)
    }

    fn close_session(&mut self, session: SessionKey, now: Time) -> CallId {
        ClientCore::close_session(self, session, now)
    }

    fn read(&mut self, name: String, now: Time) -> CallId {
        self.query(Query::Lock { name }, now)
    }

    fn refusals(&self) -> u64 {
        ClientCore::refusals(self)
    }

    fn safe_until(&self, acquire: CallId) -> Option<Time> {
        ClientCore::safe_until(self, acquire)
    }

    fn node(&self) -> Option<&str> {
        self.member_endpoint()
    }
}

/// The simulated clients of one connection, whose protocol `C` implements.
pub(crate) trait Workload<C = ClientCore> {
    /// Handles an event from the client core.
    fn on_event(&mut self, event: Event, core: &mut C, now: Time);

    /// Performs the work that is due.
    fn on_tick(&mut self, core: &mut C, now: Time);

    /// Returns when [`Workload::on_tick`] is next due.
    fn deadline(&self) -> Option<Time>;

    /// Returns the outage to simulate on this connection, if any.
    fn outage(&self) -> Option<Outage> {
        None
    }

    /// Called when the outage ends. After a simulated restart, `core` is new and has no sessions.
    fn on_outage_end(&mut self, _core: &mut C, _now: Time) {}

    /// Called when the namespace has left the core's cell, where no hold remains. Closes all sessions and
    /// forgets all calls, without counting errors. The next tick gets a new core, and repeats the unfinished
    /// work.
    fn on_moved(&mut self, core: &mut C, now: Time);

    /// Stops issuing requests and closes all sessions.
    fn close(&mut self, core: &mut C, now: Time);
}

/// A simulated connection outage.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Outage {
    /// When the connection drops.
    pub(crate) from: Time,
    /// When the clients notice and reconnect.
    pub(crate) until: Time,
    /// Whether the clients restart and lose their sessions.
    pub(crate) is_restart: bool,
}

/// All connections drop at the same time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Storm {
    /// Offset from the start of the measurement.
    pub(crate) after_ms: u64,
    /// Reconnects are spread evenly over this window.
    pub(crate) window_ms: u32,
    /// Whether clients restart and lose their sessions.
    pub(crate) is_restart: bool,
}

/// A lock that a closed-loop client is about to acquire.
#[derive(Debug)]
struct Lock {
    name: String,
    usage: Usage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Usage {
    /// Acquired many times. The checker checks its grants.
    Repeated(NameIndex),
    /// Acquired once, and released at once.
    Once,
    /// Acquired once, and held until the end of a soak.
    LongLived,
}

/// Returns the options for an exclusive acquire without a value.
fn exclusive(name: String, wait_ms: u32) -> AcquireOptions {
    AcquireOptions { name, mode: Mode::Exclusive, wait_ms, timing: Default::default(), value: Vec::new() }
}
