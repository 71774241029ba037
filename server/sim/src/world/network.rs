//! Simulated TCP connections ("wires") over links that can be delayed or cut.
//!
//! A wire delivers a prefix of the bytes written, in order. A reset drops in-flight data; a cut only delays
//! it. Packet loss appears as head-of-line blocking. Reordering and duplication occur only across
//! connections.
//!
//! A connection becomes half-open when one end loses power or, between peers, times out on unacknowledged
//! data. The other end finds out when the remote machine resets it. TCP keep-alive is modeled only after such
//! a timeout, because a peer that has left its cells never reconnects.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_core::hello::Port;
use lockstep_wire::transport::Transport;

use super::schedule::{Event, MS, Schedule, SimTime};
use super::trace::{Trace, hash_bytes};
use crate::random::SimRng;

/// How long data sent to a peer may stay unacknowledged before the sender drops the connection.
const UNACKNOWLEDGED_MAX: u64 = 3_000 * MS;
/// The longest that a node's TCP keep-alive needs to detect a dead connection: 10 s idle, then three probes.
const KEEP_ALIVE_MAX: SimTime = 40_000 * MS;
/// The largest write that passes an MTU black hole.
const SMALL_PACKET_BYTES_MAX: usize = 600;

/// Identifies a connection. Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WireId(pub u64);

/// One of the two ends of a wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum End {
    /// The end that connected.
    Dialer,
    /// The end that accepted.
    Acceptor,
}

impl End {
    /// The opposite end.
    pub fn other(self) -> End {
        match self {
            End::Dialer => End::Acceptor,
            End::Acceptor => End::Dialer,
        }
    }
}

/// A machine on the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Site {
    /// A server, by index.
    Node(usize),
    /// A client, by index.
    Client(usize),
}

impl Site {
    /// What a node knows about a connection from this machine.
    pub fn transport(self) -> Transport {
        let (network, index) = match self {
            Site::Node(index) => (0, index),
            Site::Client(index) => (1, index),
        };
        let [low, high, ..] = index.to_le_bytes();
        Transport { remote: Some(([10, network, high, low], 1).into()), ..Transport::default() }
    }
}

/// One of a node's listening sockets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listener {
    /// The client port.
    Client,
    /// The peer port.
    Peer,
}

impl Listener {
    /// Converts to the shard's port type.
    pub fn port(self) -> Port {
        match self {
            Listener::Client => Port::Client,
            Listener::Peer => Port::Peer,
        }
    }
}

#[derive(Debug)]
enum Packet {
    Bytes(Vec<u8>),
    Close,
}

#[derive(Debug, Default)]
struct Direction {
    /// Later packets never arrive before this time, which preserves order.
    last_arrival: SimTime,
    /// Packets held back by a cut.
    held: Vec<Packet>,
    held_since: SimTime,
    /// The used part of a node's send buffer.
    unacknowledged_bytes: usize,
    /// That node waits for room.
    is_full: bool,
}

#[derive(Debug)]
struct Wire {
    dialer: Site,
    acceptor: Site,
    listener: Listener,
    /// Indexed by `End`.
    is_open: [bool; 2],
    to_dialer: Direction,
    to_acceptor: Direction,
    /// In-flight data is dropped.
    is_reset: bool,
}

impl Wire {
    fn site(&self, end: End) -> Site {
        match end {
            End::Dialer => self.dialer,
            End::Acceptor => self.acceptor,
        }
    }

    fn towards(&mut self, end: End) -> &mut Direction {
        match end {
            End::Dialer => &mut self.to_dialer,
            End::Acceptor => &mut self.to_acceptor,
        }
    }
}

/// The state of all connections and links.
#[derive(Debug)]
pub struct Network {
    rng: SimRng,
    wires: BTreeMap<WireId, Wire>,
    dialed: u64,
    /// Blocked links as `(from, to)`.
    cut: BTreeSet<(Site, Site)>,
    latency_mean: u64,
    latency_min: u64,
    /// Probability of a retransmission delay.
    late_permille: u64,
    send_buffer_bytes: usize,
    /// End time and mean extra delay of each slow link.
    lags: BTreeMap<(Site, Site), (SimTime, u64)>,
    /// Until when large writes do not cross each link.
    mtu_black_holes: BTreeMap<(Site, Site), SimTime>,
}

/// State shared by all nodes and clients.
#[derive(Debug)]
pub struct Fabric {
    /// Future events.
    pub schedule: Schedule,
    /// Past events.
    pub trace: Trace,
    /// The network.
    pub network: Network,
}

impl Network {
    /// Creates a network without connections.
    pub fn new(rng: SimRng, latency_mean: u64, late_permille: u64, send_buffer_bytes: usize) -> Network {
        Network {
            rng,
            wires: BTreeMap::new(),
            dialed: 0,
            cut: BTreeSet::new(),
            latency_mean,
            latency_min: latency_mean / 4 + 1_000,
            late_permille,
            send_buffer_bytes,
            lags: BTreeMap::new(),
            mtu_black_holes: BTreeMap::new(),
        }
    }

    /// Disables retransmission delays and lag.
    pub fn clear_delays(&mut self) {
        self.late_permille = 0;
        self.lags.clear();
        self.mtu_black_holes.clear();
    }

    /// Stalls each connection of a link at its first large write, until the given time.
    pub fn drop_large_packets(&mut self, from: Site, to: Site, until: SimTime) {
        self.mtu_black_holes.insert((from, to), until);
    }

    /// Adds a mean `delay` to a link until the given time.
    pub fn lag(&mut self, from: Site, to: Site, until: SimTime, delay: u64) {
        self.lags.insert((from, to), (until, delay));
    }

    fn latency_between(&mut self, from: Site, to: Site, now: SimTime) -> u64 {
        let latency = self.latency();
        match self.lags.get(&(from, to)) {
            Some((until, delay)) if now < *until => latency + self.rng.exponential(*delay),
            Some(_) | None => latency,
        }
    }

    fn latency(&mut self) -> u64 {
        let mut latency = self.latency_min + self.rng.exponential(self.latency_mean);
        if self.late_permille > 0 && self.rng.below(1_000) < self.late_permille {
            latency += self.rng.between(5, 220) * MS;
        }
        latency
    }

    fn is_cut(&self, from: Site, to: Site) -> bool {
        self.cut.contains(&(from, to))
    }

    /// Whether this end's socket is open.
    pub fn is_open(&self, wire: WireId, end: End) -> bool {
        self.wires.get(&wire).is_some_and(|wire| wire.is_open[end as usize])
    }

    /// The machine at this end, and the listener that was dialed.
    pub fn site(&self, wire: WireId, end: End) -> Option<(Site, Listener)> {
        self.wires.get(&wire).map(|wire| (wire.site(end), wire.listener))
    }

    fn wires_of(&self, site: Site) -> Vec<(WireId, End)> {
        let mut found = Vec::new();
        for (id, wire) in &self.wires {
            for end in [End::Dialer, End::Acceptor] {
                if wire.site(end) == site {
                    found.push((*id, end));
                }
            }
        }
        found
    }
}

impl Fabric {
    /// The current simulated time.
    pub fn now(&self) -> SimTime {
        self.schedule.now()
    }

    /// Starts connecting to a node. A client's connect is repeated until it gets through, but a peer must
    /// time out.
    pub fn dial(&mut self, from: Site, to: usize, listener: Listener) -> WireId {
        let network = &mut self.network;
        network.dialed += 1;
        let id = WireId(network.dialed);
        let acceptor = Site::Node(to);
        let wire = Wire {
            dialer: from,
            acceptor,
            listener,
            is_open: [true, false],
            to_dialer: Direction::default(),
            to_acceptor: Direction::default(),
            is_reset: false,
        };
        network.wires.insert(id, wire);
        if listener == Listener::Client || !network.is_cut(from, acceptor) {
            let latency = network.latency_between(from, acceptor, self.schedule.now());
            self.schedule.after(latency, Event::Dial { wire: id });
        }
        id
    }

    /// Accepts or refuses a connection attempt.
    pub fn complete_dial(&mut self, wire: WireId, is_accepted: bool) {
        let network = &mut self.network;
        let Some(state) = network.wires.get_mut(&wire) else { return };
        state.is_open[End::Acceptor as usize] = is_accepted;
        let from = state.acceptor;
        let to = state.dialer;
        if network.is_cut(from, to) {
            return;
        }
        let now = self.schedule.now();
        let at = now + self.network.latency_between(from, to, now);
        if let Some(state) = self.network.wires.get_mut(&wire) {
            state.to_dialer.last_arrival = at;
        }
        self.schedule.at(at, Event::DialResult { wire, is_refused: !is_accepted });
    }

    /// Sends bytes from one end.
    pub fn write(&mut self, wire: WireId, from: End, bytes: Vec<u8>) {
        if bytes.is_empty() || !self.network.is_open(wire, from) {
            return;
        }
        let words = [10, wire.0, from as u64, hash_bytes(&bytes)];
        let length = bytes.len();
        self.trace
            .record(self.schedule.now(), &words, || format!("wire {} {from:?} sends {length} bytes", wire.0));
        self.transmit(wire, from.other(), Packet::Bytes(bytes));
    }

    /// Sends as many bytes as fit in a node's send buffer, and returns their number.
    pub fn write_some(&mut self, wire: WireId, from: End, bytes: &[u8]) -> usize {
        let state = self.network.wires.get_mut(&wire).filter(|state| state.is_open[from as usize]);
        let Some(state) = state else { return bytes.len() };
        let direction = state.towards(from.other());
        let count = bytes.len().min(self.network.send_buffer_bytes - direction.unacknowledged_bytes);
        direction.unacknowledged_bytes += count;
        direction.is_full = count < bytes.len();
        self.write(wire, from, bytes[..count].to_vec());
        count
    }

    /// Frees the send buffer of `bytes` that have reached `end`. Returns the node that waits for the room, if
    /// any.
    pub fn acknowledge(&mut self, wire: WireId, end: End, bytes: usize) -> Option<usize> {
        let state = self.network.wires.get_mut(&wire)?;
        let Site::Node(sender) = state.site(end.other()) else { return None };
        let direction = state.towards(end);
        direction.unacknowledged_bytes -= bytes;
        // As in Linux, a writer wakes only when a good part of the buffer is free.
        let has_room = direction.unacknowledged_bytes <= self.network.send_buffer_bytes / 2;
        (has_room && std::mem::take(&mut direction.is_full)).then_some(sender)
    }

    /// Closes one end. The other end sees the close after all earlier data.
    pub fn close(&mut self, wire: WireId, end: End) {
        let Some(state) = self.network.wires.get_mut(&wire) else { return };
        if std::mem::replace(&mut state.is_open[end as usize], false) {
            self.transmit(wire, end.other(), Packet::Close);
        }
        self.forget_if_closed(wire);
    }

    /// Drops in-flight data and notifies both ends.
    pub fn reset(&mut self, wire: WireId) {
        let Some(state) = self.network.wires.get_mut(&wire) else { return };
        state.is_reset = true;
        state.to_dialer.held.clear();
        state.to_acceptor.held.clear();
        for end in [End::Dialer, End::Acceptor] {
            let delay = self.network.latency();
            self.schedule.after(delay, Event::Closed { wire, end });
        }
    }

    /// Resets the connections to a node's client port.
    pub fn reset_clients(&mut self, node: usize) {
        for (wire, end) in self.network.wires_of(Site::Node(node)) {
            if self.network.site(wire, end).is_some_and(|(_, listener)| listener == Listener::Client) {
                self.reset(wire);
            }
        }
    }

    /// Marks an end as closed once it has been notified.
    pub fn on_closed(&mut self, wire: WireId, end: End) {
        if let Some(state) = self.network.wires.get_mut(&wire) {
            state.is_open[end as usize] = false;
        }
        self.forget_if_closed(wire);
    }

    fn forget_if_closed(&mut self, wire: WireId) {
        if self.network.wires.get(&wire).is_some_and(|state| state.is_open == [false, false]) {
            self.network.wires.remove(&wire);
        }
    }

    fn transmit(&mut self, wire: WireId, to: End, packet: Packet) {
        let now = self.schedule.now();
        let Some(state) = self.network.wires.get(&wire) else { return };
        if state.is_reset {
            return;
        }
        let source = state.site(to.other());
        let target = state.site(to);
        let listener = state.listener;
        let latency = self.network.latency_between(source, target, now);
        let is_too_large = matches!(&packet, Packet::Bytes(bytes) if bytes.len() > SMALL_PACKET_BYTES_MAX)
            && self.network.mtu_black_holes.get(&(source, target)).is_some_and(|until| now < *until);
        let is_cut = is_too_large || self.network.is_cut(source, target);
        let Some(state) = self.network.wires.get_mut(&wire) else { return };
        let direction = state.towards(to);
        if is_cut || !direction.held.is_empty() {
            if direction.held.is_empty() {
                direction.held_since = now;
                if listener == Listener::Peer {
                    let end = to.other();
                    self.schedule.after(UNACKNOWLEDGED_MAX, Event::Unacknowledged { wire, end, since: now });
                }
            }
            direction.held.push(packet);
            return;
        }
        let at = direction.last_arrival.max(now + latency);
        direction.last_arrival = at;
        let event = match packet {
            Packet::Bytes(bytes) => Event::Arrive { wire, end: to, bytes },
            Packet::Close => Event::Closed { wire, end: to },
        };
        self.schedule.at(at, event);
    }

    /// Closes `end` without notifying its peer if data is still blocked since `since`. Returns whether it
    /// did.
    pub fn on_unacknowledged(&mut self, wire: WireId, end: End, since: SimTime) -> bool {
        let Some(state) = self.network.wires.get_mut(&wire) else { return false };
        let direction = state.towards(end.other());
        if direction.held.is_empty() || direction.held_since != since {
            return false;
        }
        direction.held.clear();
        self.schedule.after(0, Event::Closed { wire, end });
        self.schedule.after(KEEP_ALIVE_MAX, Event::Closed { wire, end: end.other() });
        true
    }

    /// Handles data that reached a closed end. The machine responds with a reset if it is up.
    pub fn on_undeliverable(&mut self, wire: WireId, end: End, is_machine_up: bool) {
        let Some(state) = self.network.wires.get(&wire) else { return };
        if state.is_reset || !state.is_open[end.other() as usize] {
            return;
        }
        let listener = state.listener;
        let sender = end.other();
        if is_machine_up {
            if !self.is_cut_towards(wire, sender) {
                let delay = self.network.latency();
                self.schedule.after(delay, Event::Closed { wire, end: sender });
            }
        } else if listener == Listener::Peer {
            self.schedule.after(UNACKNOWLEDGED_MAX, Event::Closed { wire, end: sender });
        }
    }

    /// Whether this end can still receive data.
    pub fn is_deliverable(&self, wire: WireId, end: End) -> bool {
        self.network.wires.get(&wire).is_some_and(|state| !state.is_reset && state.is_open[end as usize])
    }

    /// Closes the connections of a dead process. In-flight data may be lost.
    pub fn close_all(&mut self, site: Site) {
        for (wire, end) in self.network.wires_of(site) {
            let drops_in_flight = self.network.rng.percent(50);
            if let Some(state) = self.network.wires.get_mut(&wire)
                && drops_in_flight
            {
                state.is_reset = true;
            }
            self.abandon(wire, end);
            let delay = self.network.latency();
            if !self.is_cut_towards(wire, end.other()) {
                self.schedule.after(delay, Event::Closed { wire, end: end.other() });
            } else if let Some(state) = self.network.wires.get_mut(&wire) {
                state.is_reset = false;
                state.towards(end.other()).held.push(Packet::Close);
            }
        }
    }

    /// Drops a machine's connections without notifying the other ends, as on power loss.
    pub fn drop_all(&mut self, site: Site) {
        for (wire, end) in self.network.wires_of(site) {
            self.abandon(wire, end);
        }
    }

    /// Resets the half-open connections to a restarted machine.
    pub fn reset_stale(&mut self, site: Site) {
        for (wire, end) in self.network.wires_of(site) {
            if !self.network.is_open(wire, end) && self.network.is_open(wire, end.other()) {
                let delay = self.network.latency();
                self.schedule.after(delay, Event::Closed { wire, end: end.other() });
            }
        }
    }

    fn abandon(&mut self, wire: WireId, end: End) {
        if let Some(state) = self.network.wires.get_mut(&wire) {
            state.is_open[end as usize] = false;
            state.towards(end).held.clear();
        }
        self.forget_if_closed(wire);
    }

    /// Whether packets to this end are blocked.
    pub fn is_cut_towards(&self, wire: WireId, to: End) -> bool {
        let state = self.network.wires.get(&wire);
        state.is_some_and(|state| self.network.is_cut(state.site(to.other()), state.site(to)))
    }

    /// Blocks a link. Returns false if it was already blocked.
    pub fn cut(&mut self, from: Site, to: Site) -> bool {
        self.network.cut.insert((from, to))
    }

    /// Unblocks a link and delivers the held packets. Returns whether it was blocked.
    pub fn heal(&mut self, from: Site, to: Site) -> bool {
        if !self.network.cut.remove(&(from, to)) {
            return false;
        }
        for (wire, end) in self.network.wires_of(to) {
            if self.network.site(wire, end.other()).is_none_or(|(site, _)| site != from) {
                continue;
            }
            let Some(state) = self.network.wires.get_mut(&wire) else { continue };
            for packet in std::mem::take(&mut state.towards(end).held) {
                self.transmit(wire, end, packet);
            }
        }
        true
    }

    /// Unblocks all links.
    pub fn heal_all(&mut self) {
        for (from, to) in self.network.cut.clone() {
            self.heal(from, to);
        }
    }

    /// The connections between two machines.
    pub fn wires_between(&self, one: Site, other: Site) -> Vec<WireId> {
        self.network
            .wires_of(one)
            .into_iter()
            .filter(|(wire, end)| {
                self.network.site(*wire, end.other()).is_some_and(|(site, _)| site == other)
            })
            .map(|(wire, _)| wire)
            .collect()
    }
}
