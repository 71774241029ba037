//! The outgoing link to a peer: one control and one bulk connection.
//!
//! A link is up once both handshakes succeed, and down when either connection fails. It is redialed
//! immediately after going down, so that "connection refused" reveals a crashed peer quickly, and again when
//! the peer connects to this node.

use lockstep_core::{ConnectionId, Lane, Span, Time};
use lockstep_wire::NodeId;
use lockstep_wire::peer::Heartbeat;

/// Maximum reconnect backoff.
const RETRY_MAX: Span = Span::from_ms(500);
/// Initial reconnect backoff.
const RETRY_MIN: Span = Span::from_ms(20);
/// Covers connecting and the handshake.
const CONNECT_TIMEOUT: Span = Span::from_ms(2_000);

/// Shorter outages, such as restarts, are not logged.
const UNREACHABLE_REPORT_DELAY: Span = Span::from_ms(5_000);

/// The state of one of a link's two connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LaneState {
    Down,
    /// Connecting, or waiting for the Hello reply.
    Dialing(ConnectionId),
    Up(ConnectionId),
}

#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) node: NodeId,
    /// The address from the peer's latest Hello. Not persisted.
    advertised: Option<String>,
    /// The peer's addresses according to the cells.
    known: Vec<String>,
    /// Consecutive failed attempts. Selects the next address.
    pub(crate) failures: usize,
    /// Number of incoming connections from this peer.
    pub(crate) incoming: usize,
    control: LaneState,
    bulk: LaneState,
    /// Whether the cells consider the link up.
    pub(crate) is_up: bool,
    /// Heartbeats batched until the end of the iteration.
    pub(crate) heartbeats: Vec<Heartbeat>,
    /// The next attempt while down, or the connect deadline while dialing.
    pub(crate) due: Time,
    backoff: Span,
    pub(crate) last_error: String,
    /// When the link went down, and whether that was logged.
    outage: Option<(Time, bool)>,
}

impl Link {
    /// Creates a link that is due to be dialed immediately.
    pub(crate) fn new(node: NodeId, known: Vec<String>, now: Time) -> Link {
        Link {
            node,
            advertised: None,
            known,
            failures: 0,
            incoming: 0,
            control: LaneState::Down,
            bulk: LaneState::Down,
            is_up: false,
            heartbeats: Vec::new(),
            due: now,
            backoff: RETRY_MIN,
            last_error: String::new(),
            outage: Some((now, false)),
        }
    }

    /// Returns `true` once per outage, after [`UNREACHABLE_REPORT_DELAY`].
    pub(crate) fn should_report_outage(&mut self, now: Time) -> bool {
        match &mut self.outage {
            Some((since, is_reported)) if !*is_reported && now >= *since + UNREACHABLE_REPORT_DELAY => {
                *is_reported = true;
                !self.known.is_empty()
            }
            Some(_) | None => false,
        }
    }

    /// The next address to try, if any is known.
    pub(crate) fn address(&self) -> Option<&str> {
        let others = self.known.iter().filter(|address| Some(*address) != self.advertised.as_ref());
        let count = self.known.len() + 1;
        let mut all = self.advertised.iter().chain(others).cycle().take(count * 2);
        all.nth(self.failures % count).map(String::as_str)
    }

    pub(crate) fn set_known(&mut self, known: Vec<String>) {
        self.known = known;
    }

    pub(crate) fn set_advertised(&mut self, address: &str) {
        if !address.is_empty() && self.advertised.as_deref() != Some(address) {
            self.advertised = Some(address.to_owned());
            self.failures = 0;
        }
    }

    fn lane_mut(&mut self, lane: Lane) -> &mut LaneState {
        match lane {
            Lane::Control => &mut self.control,
            Lane::Bulk => &mut self.bulk,
        }
    }

    /// The lane's connection, if its handshake is complete.
    pub(crate) fn connection(&self, lane: Lane) -> Option<ConnectionId> {
        let state = match lane {
            Lane::Control => self.control,
            Lane::Bulk => self.bulk,
        };
        match state {
            LaneState::Up(id) => Some(id),
            LaneState::Down | LaneState::Dialing(_) => None,
        }
    }

    pub(crate) fn connections(&self) -> impl Iterator<Item = ConnectionId> + use<> {
        [self.control, self.bulk].into_iter().filter_map(|state| match state {
            LaneState::Dialing(id) | LaneState::Up(id) => Some(id),
            LaneState::Down => None,
        })
    }

    /// Whether neither lane is up or dialing.
    pub(crate) fn is_idle(&self) -> bool {
        self.control == LaneState::Down && self.bulk == LaneState::Down
    }

    pub(crate) fn on_dialed(&mut self, lane: Lane, id: ConnectionId, now: Time) {
        *self.lane_mut(lane) = LaneState::Dialing(id);
        self.due = now + CONNECT_TIMEOUT;
    }

    /// Backs off when dialing could not start, to avoid a busy loop.
    pub(crate) fn on_dial_not_started(&mut self, now: Time) {
        if self.is_idle() {
            self.on_down(now);
        }
    }

    /// Records a completed handshake. Returns whether this brings the link up.
    pub(crate) fn on_lane_up(&mut self, lane: Lane, id: ConnectionId) -> bool {
        *self.lane_mut(lane) = LaneState::Up(id);
        !self.is_up && self.connection(Lane::Control).is_some() && self.connection(Lane::Bulk).is_some()
    }

    /// Marks the link up. Returns whether its outage had been logged.
    pub(crate) fn on_up(&mut self) -> bool {
        self.is_up = true;
        self.failures = 0;
        self.backoff = RETRY_MIN;
        self.last_error.clear();
        self.outage.take().is_some_and(|(_, is_reported)| is_reported && !self.known.is_empty())
    }

    /// Redials immediately because the peer has connected to us. The backoff is kept, since the peer may
    /// still reject us.
    pub(crate) fn on_incoming(&mut self, now: Time) {
        if self.is_idle() {
            self.due = now;
        }
    }

    /// Marks the link down. Redials immediately if it was up, and with exponential backoff otherwise.
    pub(crate) fn on_down(&mut self, now: Time) {
        self.control = LaneState::Down;
        self.bulk = LaneState::Down;
        self.heartbeats.clear();
        if std::mem::take(&mut self.is_up) {
            self.due = now;
            self.outage = Some((now, false));
        } else {
            self.failures = self.failures.wrapping_add(1);
            self.due = now + self.backoff;
            self.backoff = Span(self.backoff.0 * 2).min(RETRY_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Time = Time(1_000_000_000);

    fn later(seconds: u64) -> Time {
        NOW + Span::from_ms(seconds * 1_000)
    }

    #[test]
    fn failure_to_dial_backs_off() {
        let mut link = Link::new(NodeId(2), vec!["a:1".to_owned()], NOW);
        link.on_dial_not_started(NOW);
        assert_eq!(link.due, NOW + RETRY_MIN);
        link.on_dial_not_started(NOW);
        assert!(link.due > NOW + RETRY_MIN, "the backoff grows");
    }

    #[test]
    fn only_long_outages_are_reported() {
        let mut link = Link::new(NodeId(2), vec!["a:1".to_owned()], NOW);
        assert_eq!([1, 6, 7].map(|seconds| link.should_report_outage(later(seconds))), [false, true, false]);
        assert!(link.on_up());
        link.on_down(later(10));
        assert!(!link.should_report_outage(later(12)) && !link.on_up(), "a short outage is not reported");
    }

    #[test]
    fn advertised_address_is_tried_first() {
        let address = |port: u16| format!("a:{port}");
        let mut link = Link::new(NodeId(2), Vec::new(), NOW);
        assert_eq!(link.address(), None);
        link.set_known(vec![address(1), address(2)]);
        link.set_advertised(&address(3));
        let mut tried = Vec::new();
        for _ in 0..4 {
            tried.extend(link.address().map(str::to_owned));
            link.on_down(NOW);
        }
        assert_eq!(tried, [address(3), address(1), address(2), address(3)]);
        link.set_advertised(&address(2));
        assert_eq!(link.address(), Some(address(2).as_str()), "the new address is tried first");
    }
}
