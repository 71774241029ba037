//! The outgoing links to a peer.
//!
//! A link joins the local shard to one shard of the peer, and serves the cells that both run. It has one
//! connection per lane. A new peer gets one link for all cells, which is divided once a Hello reply shows the
//! peer's placement.
//!
//! A link is up once all handshakes succeed and a large probe has returned. It is down when any connection
//! fails, or when a later probe does not return (`docs/design/partial-faults.md`). It is redialed immediately
//! after going down, so that "connection refused" reveals a crashed peer quickly, and again when the peer
//! connects to this node.

use lockstep_core::{ConnectionId, Lane, Span, Time};
use lockstep_wire::peer::Heartbeat;
use lockstep_wire::stream::PROBE_BYTES_MAX;
use lockstep_wire::{CellId, CellSet, NodeId, mutant};

use crate::connections::Connections;
use crate::trunks;

pub(crate) const LANES: [Lane; 3] = [Lane::Control, Lane::Bulk, Lane::Streams];

/// Maximum reconnect backoff.
const RETRY_MAX: Span = Span::from_ms(500);
/// Initial reconnect backoff.
const RETRY_MIN: Span = Span::from_ms(20);
/// Covers connecting and the handshake. The first probe gets as long again.
const CONNECT_TIMEOUT: Span = Span::from_ms(2_000);
const PROBE_INTERVAL: Span = Span::from_ms(1_000);
/// A link fails when a probe has been outstanding for this many intervals in which heartbeats arrived. Other
/// intervals do not count, because one of the nodes may only have been paused.
const PROBE_MISSES_MAX: u8 = 3;
/// Fills a packet of the usual MTU. Only a link's first probe also fills a jumbo frame.
const PROBE_BYTES: usize = 1_500;

/// Shorter outages, such as restarts, are not logged.
const UNREACHABLE_REPORT_DELAY: Span = Span::from_ms(5_000);

/// The state of one of a link's connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LaneState {
    Down,
    /// Connecting, or waiting for the Hello reply.
    Dialing(ConnectionId),
    Up(ConnectionId),
}

/// Names the link to the shard of `node` that runs `cell`. Any cell of the link will do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LinkId {
    pub(crate) node: NodeId,
    pub(crate) cell: CellId,
}

/// Another node, and the local shard's links to it.
#[derive(Debug)]
pub(crate) struct Peer {
    /// The address from the peer's latest Hello. Not persisted.
    advertised: Option<String>,
    /// The peer's addresses according to the cells.
    pub(crate) known: Vec<String>,
    /// Number of incoming connections from this peer.
    pub(crate) incoming: usize,
    /// Never empty. No two links share a cell.
    pub(crate) links: Vec<Link>,
    /// When one of its bulk lanes last delivered bytes.
    pub(crate) bulk_received_at: Option<Time>,
    /// Lasts until all links are up.
    outage: Option<Outage>,
}

#[derive(Debug)]
struct Outage {
    since: Time,
    is_reported: bool,
}

#[derive(Debug)]
pub(crate) struct Link {
    /// The cells that the link serves. Never empty.
    pub(crate) cells: CellSet,
    /// Consecutive failed attempts. Selects the next address.
    pub(crate) failures: usize,
    /// Indexed by [`Lane`].
    lanes: [LaneState; LANES.len()],
    /// Whether the streams lane was dialed to this host.
    pub(crate) is_loopback: bool,
    /// Whether the cells consider the link up.
    pub(crate) is_up: bool,
    /// Heartbeats batched until the end of the iteration.
    pub(crate) heartbeats: Vec<Heartbeat>,
    /// The peer's minimum election timeout.
    pub(crate) election_timeout: Span,
    /// Set while a probe is outstanding. See [`PROBE_MISSES_MAX`].
    probe_misses: Option<u8>,
    /// Whether a heartbeat has arrived in this probe interval.
    pub(crate) is_peer_heard: bool,
    /// The next attempt while down, the deadline while dialing, or the end of the probe interval while up.
    pub(crate) due: Time,
    dialed_at: Time,
    backoff: Span,
    pub(crate) last_error: String,
}

impl Peer {
    /// Creates a peer with one link for all of the local shard's `cells`.
    pub(crate) fn new(cells: CellSet, now: Time) -> Peer {
        Peer {
            advertised: None,
            known: Vec::new(),
            incoming: 0,
            links: vec![Link::new(cells, now)],
            bulk_received_at: None,
            outage: Some(Outage { since: now, is_reported: false }),
        }
    }

    /// The link that serves `cell`.
    pub(crate) fn link(&mut self, cell: CellId) -> Option<&mut Link> {
        self.links.iter_mut().find(|link| link.cells.contains(cell))
    }

    /// Replaces the links, which must be idle, by one for each group of cells. They start with the address
    /// that `failures` selects.
    pub(crate) fn regroup(&mut self, groups: &[CellSet], failures: usize, now: Time) {
        assert!(self.links.iter().all(Link::is_idle), "a replaced link has no connections");
        self.links = groups.iter().map(|cells| Link { failures, ..Link::new(*cells, now) }).collect();
    }

    /// Records that a link went down.
    pub(crate) fn begin_outage(&mut self, now: Time) {
        self.outage.get_or_insert(Outage { since: now, is_reported: false });
    }

    /// Returns `true` once per outage, after [`UNREACHABLE_REPORT_DELAY`].
    pub(crate) fn should_report_outage(&mut self, now: Time) -> bool {
        match &mut self.outage {
            Some(outage) if !outage.is_reported && now >= outage.since + UNREACHABLE_REPORT_DELAY => {
                outage.is_reported = true;
                !self.known.is_empty()
            }
            Some(_) | None => false,
        }
    }

    /// Ends the outage if all links are up. Returns whether it ended and had been logged.
    pub(crate) fn end_outage(&mut self) -> bool {
        let ended = self.outage.take_if(|_| self.links.iter().all(|link| link.is_up));
        ended.is_some_and(|outage| outage.is_reported && !self.known.is_empty())
    }

    /// The address to try after this many failures, if any is known.
    pub(crate) fn address(&self, failures: usize) -> Option<&str> {
        let others = self.known.iter().filter(|address| Some(*address) != self.advertised.as_ref());
        let count = self.known.len() + 1;
        let mut all = self.advertised.iter().chain(others).cycle().take(count * 2);
        all.nth(failures % count).map(String::as_str)
    }

    /// Records a connection from the peer, and redials immediately. The backoff is kept, since the peer may
    /// still reject us.
    pub(crate) fn on_incoming(&mut self, address: &str, now: Time) {
        self.incoming += 1;
        if !address.is_empty() && self.advertised.as_deref() != Some(address) {
            self.advertised = Some(address.to_owned());
            self.links.iter_mut().for_each(|link| link.failures = 0);
        }
        self.links.iter_mut().filter(|link| link.is_idle()).for_each(|link| link.due = now);
    }
}

impl Link {
    /// Creates a link that is due to be dialed immediately.
    fn new(cells: CellSet, now: Time) -> Link {
        Link {
            cells,
            failures: 0,
            lanes: [LaneState::Down; LANES.len()],
            is_loopback: false,
            is_up: false,
            heartbeats: Vec::new(),
            election_timeout: Span(0),
            probe_misses: None,
            is_peer_heard: false,
            due: now,
            dialed_at: now,
            backoff: RETRY_MIN,
            last_error: String::new(),
        }
    }

    /// The link's id, given its peer.
    pub(crate) fn id(&self, node: NodeId) -> LinkId {
        LinkId { node, cell: self.cells.iter().next().expect("a link serves a cell") }
    }

    /// The lane's connection, if its handshake is complete.
    pub(crate) fn connection(&self, lane: Lane) -> Option<ConnectionId> {
        match self.lanes[lane as usize] {
            LaneState::Up(id) => Some(id),
            LaneState::Down | LaneState::Dialing(_) => None,
        }
    }

    pub(crate) fn connections(&self) -> impl Iterator<Item = ConnectionId> + use<> {
        self.lanes.into_iter().filter_map(|state| match state {
            LaneState::Dialing(id) | LaneState::Up(id) => Some(id),
            LaneState::Down => None,
        })
    }

    /// Whether no lane is up or dialing.
    pub(crate) fn is_idle(&self) -> bool {
        self.connections().next().is_none()
    }

    pub(crate) fn on_dialed(&mut self, lane: Lane, id: ConnectionId, now: Time) {
        self.lanes[lane as usize] = LaneState::Dialing(id);
        self.dialed_at = now;
        self.due = now + CONNECT_TIMEOUT;
    }

    /// Backs off when dialing could not start, to avoid a busy loop.
    pub(crate) fn on_dial_not_started(&mut self, now: Time) {
        if self.is_idle() {
            self.on_down(now);
        }
    }

    /// Records a completed handshake. Returns whether it was the last.
    pub(crate) fn on_lane_up(&mut self, lane: Lane, id: ConnectionId) -> bool {
        self.lanes[lane as usize] = LaneState::Up(id);
        !self.is_up && LANES.iter().all(|lane| self.connection(*lane).is_some())
    }

    /// Sends a probe on the streams lane, unless one is outstanding. Returns `false` if the link has failed.
    pub(crate) fn probe<S: Copy>(&mut self, connections: &mut Connections<S>, now: Time) -> bool {
        let Some(trunk) = self.connection(Lane::Streams) else { return false };
        let is_peer_heard = std::mem::take(&mut self.is_peer_heard);
        self.due = now + if self.is_up { PROBE_INTERVAL } else { CONNECT_TIMEOUT };
        if let Some(misses) = &mut self.probe_misses {
            *misses += u8::from(is_peer_heard);
            return *misses < PROBE_MISSES_MAX;
        }
        self.probe_misses = Some(0);
        let bytes = if self.is_up { PROBE_BYTES } else { PROBE_BYTES_MAX };
        mutant!(ProbeWithoutPadding, bytes = 0);
        trunks::send_probe(trunk, &[0; PROBE_BYTES_MAX][..bytes], connections);
        true
    }

    /// Whether only the first probe keeps the link from coming up.
    pub(crate) fn awaits_first_probe(&self) -> bool {
        !self.is_up && self.probe_misses.is_some()
    }

    /// Records that the probe has returned. Returns whether this brings the link up.
    pub(crate) fn on_probe_returned(&mut self, now: Time) -> bool {
        let is_first = self.awaits_first_probe();
        self.probe_misses = None;
        if is_first {
            self.on_up();
            self.due = now + PROBE_INTERVAL;
        }
        is_first
    }

    fn on_up(&mut self) {
        self.is_up = true;
        self.failures = 0;
        self.backoff = RETRY_MIN;
        self.last_error.clear();
    }

    /// Marks the link down. Redials immediately if it was up, and with exponential backoff otherwise. The
    /// backoff counts from the start of the attempt, so a slow failure adds no delay.
    pub(crate) fn on_down(&mut self, now: Time) {
        let attempted_at = if self.is_idle() { now } else { self.dialed_at };
        self.lanes.fill(LaneState::Down);
        self.heartbeats.clear();
        self.probe_misses = None;
        if std::mem::take(&mut self.is_up) {
            self.due = now;
        } else {
            self.failures = self.failures.wrapping_add(1);
            self.due = now.max(attempted_at + self.backoff);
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
        let mut link = Link::new(CellSet::all(1), NOW);
        link.on_dial_not_started(NOW);
        assert_eq!(link.due, NOW + RETRY_MIN);
        link.on_dial_not_started(NOW);
        assert!(link.due > NOW + RETRY_MIN, "the backoff grows");
    }

    #[test]
    fn backoff_counts_from_the_start_of_an_attempt() {
        for (failed_at, due) in [(NOW, NOW + RETRY_MIN), (later(1), later(1))] {
            let mut link = Link::new(CellSet::all(1), NOW);
            link.on_dialed(Lane::Control, ConnectionId(1), NOW);
            link.on_down(failed_at);
            assert_eq!(link.due, due);
        }
    }

    #[test]
    fn only_long_outages_are_reported() {
        let mut peer = Peer { known: vec!["a:1".to_owned()], ..Peer::new(CellSet::all(2), NOW) };
        assert_eq!([1, 6, 7].map(|seconds| peer.should_report_outage(later(seconds))), [false, true, false]);
        peer.regroup(&[CellSet(0b01), CellSet(0b10)], 0, NOW);
        peer.links[0].on_up();
        assert!(!peer.end_outage(), "the other link is still down");
        peer.links[1].on_up();
        assert!(peer.end_outage());
        peer.begin_outage(later(10));
        assert!(
            !peer.should_report_outage(later(12)) && !peer.end_outage(),
            "a short outage is not reported"
        );
    }

    #[test]
    fn advertised_address_is_tried_first() {
        let mut peer = Peer::new(CellSet::all(1), NOW);
        assert_eq!(peer.address(0), None);
        peer.known = vec!["a:1".to_owned(), "a:2".to_owned()];
        peer.on_incoming("a:3", NOW);
        assert_eq!(
            [0, 1, 2, 3].map(|failures| peer.address(failures)),
            ["a:3", "a:1", "a:2", "a:3"].map(Some)
        );
        peer.links[0].on_down(NOW);
        peer.on_incoming("a:2", NOW);
        assert_eq!(peer.address(peer.links[0].failures), Some("a:2"), "the new address is tried first");
    }
}
