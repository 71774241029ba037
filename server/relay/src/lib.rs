//! The sans-io core of a proxy, which relays calls to all cells of a cluster (`docs/design/proxy.md`).
//!
//! After every batch of inputs, call [`Relay::flush`] and exhaust the `poll_*` methods.
//!
//! Invariants:
//! - It keeps no state beyond a route cache and the pending calls, and each of those is safe to repeat on any
//!   proxy.
//! - It sends a keep-alive only for a pending call, and answers that call only from its own row.
//! - It sends nothing for a call that arrived more than [`CALL_MS_MAX`] ago, other than a watch.

mod exposure;
mod identity;
mod keep_alive;
mod operation;
mod reply;
mod response;
mod route;
mod uplink;
mod watch;

use std::collections::VecDeque;

use lockstep_client_core::link::{
    AddressBook, Incoming, KnownCell, Link, LinkEvent, Obstacle, ReadBuffer, Target,
};
use lockstep_client_core::retry::{Attempts, Sender};
use lockstep_client_core::{
    Action, CallId, ClientConfig, ConnectionId, IdMap, LazyTimers, ProxiedCaller, Routes, SessionInfo, Time,
    WatchId, Watches,
};
use lockstep_wire::limit::PRINCIPAL_BYTES_MAX;
use lockstep_wire::list::{List, ListTarget};
use lockstep_wire::proxy::Proxied;
use lockstep_wire::request::Request;
use lockstep_wire::{CellId, ClusterId, Correlation, Nonce, Status, routing_name};
use smallvec::smallvec;

pub use self::identity::{Caller, Credentials, Cursor, PageToken, SessionHandle};
pub use self::operation::{LeaseKey, LockRequest, Operation};
pub use self::response::{
    Acquired, Checked, Closed, Error, LeaseRelease, LeaseRenewal, LockPage, Opened, Renewed, Response, Stats,
    Validity, WatchUpdate,
};

use self::exposure::{Exposure, refusal};
use self::uplink::{Sent, Uplink};

/// Maximum duration of a long poll. A queued lease must be repeated well within its 30 s.
pub const POLL_MS_MAX: u64 = 10_000;
/// Maximum age of a call that is sent. The cell remembers ended lease keys for longer than this.
pub const CALL_MS_MAX: u64 = 30_000;
/// Maximum age of a keep-alive that is sent, which bounds how long one outlives its caller.
const KEEP_ALIVE_MS_MAX: u64 = 3_000;
/// Memory for the unconsumed batches of one watch.
pub const WATCH_BYTES: usize = 256 * 1024;
/// A close can return 128 names, and the leader does not pace such replies.
const CLOSE_COST: usize = 16;
/// The uplinks of a cell.
const REQUESTS: usize = 0;
const KEEP_ALIVES: usize = 1;
/// The numbers of their links. Watches number theirs from 1.
const UPLINKS: [u16; 2] = [0, u16::MAX - 1];
const DISCOVERY_LINK: u16 = u16::MAX;

/// Configuration of a [`Relay`].
#[derive(Clone, Debug)]
pub struct RelayConfig {
    /// At least one member address as `host:port`.
    pub endpoints: Vec<String>,
    /// The cluster to serve. If `None`, the proxy serves the first one that responds.
    pub cluster: Option<ClusterId>,
    /// Seed for jitter. Should differ between proxies.
    pub seed: u64,
    /// See [`ClientConfig::silence_timeout_ms`]. A proxy serves sessions of any TTL, so its default is
    /// shorter.
    pub silence_timeout_ms: u64,
    /// Minimum time between a cell's keep-alive batches.
    pub keep_alive_interval_ms: u64,
    /// Duration of a long poll, capped at [`POLL_MS_MAX`].
    pub poll_timeout_ms: u64,
    /// How long a call is retried, capped at [`CALL_MS_MAX`].
    pub call_timeout_ms: u64,
    /// Maximum number of watches, which bounds their connections. The driver limits all other calls.
    pub watches_max: usize,
    /// Memory for the unconsumed batches of all watches. They can exceed it by a quarter.
    pub watches_bytes_max: usize,
}

impl RelayConfig {
    /// Creates a configuration with default timeouts and limits.
    pub fn new(endpoints: Vec<String>, seed: u64) -> RelayConfig {
        RelayConfig {
            endpoints,
            cluster: None,
            seed,
            silence_timeout_ms: 1_000,
            keep_alive_interval_ms: 100,
            poll_timeout_ms: POLL_MS_MAX,
            call_timeout_ms: 10_000,
            watches_max: 65_536,
            watches_bytes_max: 48 << 20,
        }
    }
}

/// How a call's result reaches its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// In a response of its own.
    Alone,
    /// In one response with the results of other calls to the same cell. The call must not delay those, so it
    /// ends as soon as it is queued or refused.
    Batched,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// In an uplink's backlog, or waiting for discovery.
    Unsent,
    /// Waiting until this time for a retry.
    Delayed(Time),
    Sent,
    /// In the lock's wait queue. The final reply follows.
    Queued(Correlation),
    /// Served by [`Watches`].
    Watching,
}

#[derive(Debug)]
struct Call {
    caller: Caller,
    operation: Operation,
    delivery: Delivery,
    /// Set when the call is first queued.
    cell: CellId,
    state: State,
    arrived_at: Time,
    sent_at: Time,
    deadline: Time,
    /// Set while an acquire is known to be queued.
    position: Option<u32>,
    attempts: Attempts,
    /// See [`Call::must_locate`].
    is_located: bool,
    /// For a session with many claims: those read so far, and the next cursor.
    claims: Option<Box<(SessionInfo, Vec<u8>)>>,
}

/// The connections to one cell.
#[derive(Debug)]
struct CellLinks {
    uplinks: [Uplink; 2],
    next_batch_at: Time,
    watches: Watches,
}

/// The upstream side of a proxy.
#[derive(Debug)]
pub struct Relay {
    config: RelayConfig,
    /// Shared by the links to all cells.
    book: AddressBook,
    /// Learns the cluster id and the cell count from any node, and is idle afterwards.
    discovery: Link<()>,
    discovery_buffer: ReadBuffer,
    /// Empty until the cell count is known.
    cells: Vec<CellLinks>,
    exposure: Exposure,
    routes: Routes,
    calls: IdMap<CallId, Call>,
    timers: LazyTimers<CallId>,
    results: VecDeque<(CallId, Result<Response, Error>)>,
    stats: Stats,
    is_shutting_down: bool,
}

impl Relay {
    /// Creates a core, which connects at the first [`Relay::flush`].
    ///
    /// # Panics
    /// Panics if `config.endpoints` is empty.
    pub fn new(mut config: RelayConfig) -> Relay {
        config.poll_timeout_ms = config.poll_timeout_ms.min(POLL_MS_MAX);
        config.call_timeout_ms = config.call_timeout_ms.min(CALL_MS_MAX);
        let book = AddressBook::default();
        Relay {
            discovery: Link::new(
                &link_config(&config, &book, CellId(0)),
                &KnownCell::default(),
                Target::AnyMember,
                DISCOVERY_LINK,
            ),
            discovery_buffer: ReadBuffer::default(),
            book,
            config,
            cells: Vec::new(),
            exposure: Exposure::default(),
            routes: Routes::new(1),
            calls: IdMap::default(),
            timers: LazyTimers::default(),
            results: VecDeque::new(),
            stats: Stats::default(),
            is_shutting_down: false,
        }
    }

    /// Starts a call. Its `id` must be new. [`Relay::poll_result`] returns one result for it, or several for
    /// a watch.
    pub fn submit(
        &mut self,
        id: CallId,
        caller: Caller,
        operation: Operation,
        delivery: Delivery,
        now: Time,
    ) {
        if let Err(error) = self.admit(&caller, &operation) {
            return self.results.push_back((id, Err(error)));
        }
        let timeout_ms = match operation {
            Operation::KeepAlive(_) => self.config.call_timeout_ms.min(KEEP_ALIVE_MS_MAX),
            _ => self.config.call_timeout_ms,
        };
        *self.gauge(&operation) += 1;
        let sender = match delivery {
            Delivery::Alone => Sender::Relay,
            Delivery::Batched => Sender::Batch,
        };
        let call = Call {
            attempts: Attempts::new(sender, operation.effect()),
            caller,
            operation,
            delivery,
            cell: CellId(0),
            state: State::Unsent,
            arrived_at: now,
            sent_at: now,
            deadline: now.plus_ms(timeout_ms),
            position: None,
            is_located: false,
            claims: None,
        };
        self.calls.insert(id, call);
        self.enqueue(id);
    }

    /// Forgets a call whose caller is gone. This ends a watch, but leaves an acquire in its queue.
    pub fn abandon(&mut self, id: CallId) {
        let Some(call) = self.calls.remove(&id) else { return };
        self.timers.clear(id);
        *self.gauge(&call.operation) -= 1;
        match call.state {
            State::Queued(correlation) => {
                drop(self.links(call.cell).uplinks[REQUESTS].link.finish(correlation))
            }
            State::Watching => self.links(call.cell).watches.remove(WatchId(id.0)),
            State::Unsent | State::Delayed(_) | State::Sent => {}
        }
    }

    /// Records that the caller took a watch's batch of
    /// [`Batch::size_bytes`](lockstep_client_core::Batch::size_bytes).
    pub fn on_consumed(&mut self, id: CallId, bytes: usize) {
        if let Some(&Call { cell, state: State::Watching, .. }) = self.calls.get(&id) {
            self.links(cell).watches.on_consumed(WatchId(id.0), bytes);
        }
    }

    /// Ends all watches and long polls, now and in future, so that their callers move to another proxy.
    pub fn shut_down(&mut self) {
        self.is_shutting_down = true;
        self.config.poll_timeout_ms = 0;
        for id in self.calls.sorted_keys() {
            match self.calls.get(&id).map(|call| &call.operation) {
                Some(Operation::Watch { .. }) => self.finish(id, Err(Error::stopping())),
                _ => self.schedule(id),
            }
        }
    }

    /// Tests the connections to all leaders. One that stays silent no longer counts as connected, and is
    /// replaced.
    pub fn ping(&mut self, now: Time) {
        for uplink in self.cells.iter_mut().flat_map(|links| &mut links.uplinks) {
            uplink.link.ping(now);
        }
    }

    /// Handles an established connection.
    pub fn on_connected(&mut self, connection: ConnectionId) {
        self.discovery.on_connected(connection);
        if let Some(links) = self.cells.get_mut(usize::from(connection.cell().0)) {
            links.uplinks.iter_mut().for_each(|uplink| uplink.link.on_connected(connection));
            links.watches.on_connected(connection);
        }
    }

    /// Handles a lost connection or a failed connection attempt.
    pub fn on_disconnected(&mut self, connection: ConnectionId, reason: &str, now: Time) {
        self.exposure.on_closed(connection);
        self.discovery.on_disconnected(connection, reason, now);
        if let Some(links) = self.cells.get_mut(usize::from(connection.cell().0)) {
            links.uplinks.iter_mut().for_each(|uplink| uplink.link.on_disconnected(connection, reason, now));
            links.watches.on_disconnected(connection, reason, now);
        }
    }

    /// Handles received bytes.
    pub fn on_bytes(&mut self, connection: ConnectionId, mut bytes: &[u8], now: Time) {
        if self.cells.is_empty() {
            while self.discovery.read(connection, &mut self.discovery_buffer, &mut bytes, now).is_some() {}
            return;
        }
        let cell = connection.cell();
        for uplink in [REQUESTS, KEEP_ALIVES] {
            let mut buffer = std::mem::take(&mut self.links(cell).uplinks[uplink].buffer);
            while let Some(incoming) =
                self.links(cell).uplinks[uplink].link.read(connection, &mut buffer, &mut bytes, now)
            {
                if let Incoming::Reply(correlation, reply) = incoming {
                    self.on_reply(cell, uplink, correlation, &reply, now);
                }
            }
            self.links(cell).uplinks[uplink].buffer = buffer;
        }
        self.links(cell).watches.on_bytes(connection, bytes, now);
        self.limit_watch_memory();
    }

    /// Fires timers, maintains the connections and sends what is pending. Call no later than
    /// [`Relay::deadline`].
    pub fn flush(&mut self, now: Time) {
        self.discover(now);
        for cell in (0..self.stats.cells).map(CellId) {
            self.maintain(cell, now);
        }
        while let Some(id) = self.timers.take_due(now) {
            self.on_timer(id, now);
        }
        for cell in (0..self.stats.cells).map(CellId) {
            self.send_keep_alives(cell, now);
            self.send_requests(cell, now);
            self.flush_watches(cell, now);
        }
    }

    /// Returns when [`Relay::flush`] must be called next.
    pub fn deadline(&self) -> Option<Time> {
        let cells = self.cells.iter().flat_map(|links| {
            let batch = links.uplinks[KEEP_ALIVES].can_send().then_some(links.next_batch_at);
            let uplinks = links.uplinks.iter().map(|uplink| uplink.link.deadline());
            uplinks.chain([batch, links.watches.deadline()])
        });
        cells.chain([self.discovery.deadline(), self.timers.first()]).flatten().min()
    }

    /// Returns the addresses of all known nodes, to which a later action may connect.
    pub fn address_book(&self) -> &AddressBook {
        &self.book
    }

    /// Returns the next action for the driver.
    pub fn poll_action(&mut self) -> Option<Action> {
        let action = self.discovery.poll_action().or_else(|| {
            self.cells.iter_mut().find_map(|CellLinks { uplinks, watches, .. }| {
                uplinks
                    .iter_mut()
                    .find_map(|uplink| uplink.link.poll_action())
                    .or_else(|| watches.poll_action())
            })
        });
        if let Some(Action::Disconnect { connection }) = &action {
            self.exposure.on_closed(*connection);
        }
        action
    }

    /// Returns the next result of a call.
    pub fn poll_result(&mut self) -> Option<(CallId, Result<Response, Error>)> {
        self.results.pop_front()
    }

    /// Returns the current counters.
    pub fn stats(&self) -> Stats {
        let connected =
            self.cells.iter().filter(|links| links.uplinks.iter().all(|uplink| uplink.link.is_responsive()));
        let cells_connected = connected.fold(0, |count, _| count + 1);
        let is_waiting_for_init = self.cells.is_empty() && self.discovery.has_found(Obstacle::NoData);
        let cluster = Some(self.discovery.cluster()).filter(|id| *id != ClusterId::default());
        Stats { is_ready: cells_connected > 0, is_waiting_for_init, cluster, cells_connected, ..self.stats }
    }

    /// Describes why a leader is not connected, if one is not. It names members, so callers must not see it.
    pub fn last_error(&self) -> Option<String> {
        if self.cells.is_empty() {
            return Some(self.discovery.last_error());
        }
        self.cells.iter().enumerate().find_map(|(cell, links)| {
            let uplink = links.uplinks.iter().find(|uplink| !uplink.link.is_responsive())?;
            Some(format!("cell {cell}: {}", uplink.link.last_error()))
        })
    }

    fn links(&mut self, cell: CellId) -> &mut CellLinks {
        &mut self.cells[usize::from(cell.0)]
    }

    /// The number of pending calls of this kind.
    fn gauge(&mut self, operation: &Operation) -> &mut usize {
        match operation {
            Operation::KeepAlive(_) => &mut self.stats.keep_alives,
            Operation::Watch { .. } => &mut self.stats.watches,
            _ => &mut self.stats.calls,
        }
    }

    fn admit(&self, caller: &Caller, operation: &Operation) -> Result<(), Error> {
        if caller.identity().bytes().len() > PRINCIPAL_BYTES_MAX {
            return Err(Error::new(Status::Unauthenticated, "the certificate's name is too long"));
        }
        operation.validate()?;
        match operation {
            Operation::Watch { .. } if self.is_shutting_down => Err(Error::stopping()),
            Operation::Watch { .. } if self.stats.watches >= self.config.watches_max => {
                Err(Error::overloaded("the proxy has too many watches"))
            }
            _ => Ok(()),
        }
    }

    /// Routes a call and queues it for its next attempt.
    fn enqueue(&mut self, id: CallId) {
        let Some(call) = self.calls.get(&id) else { return };
        if self.cells.is_empty() {
            return self.schedule(id);
        }
        let uplink = if matches!(call.operation, Operation::KeepAlive(_)) { KEEP_ALIVES } else { REQUESTS };
        let cell = self.route(&call.operation);
        let invalid =
            call.operation.session().map_or(PageToken::invalid as fn() -> Error, |_| SessionHandle::invalid);
        let (Some(links), Some(call)) = (self.cells.get_mut(usize::from(cell.0)), self.calls.get_mut(&id))
        else {
            return self.finish(id, Err(invalid()));
        };
        call.cell = cell;
        call.state = State::Unsent;
        links.uplinks[uplink].push(call.caller.flow, id);
        links.uplinks[uplink].prune(self.calls.len(), |id| self.calls.contains_key(&id));
        self.schedule(id);
    }

    /// Sets the call's timer to the end of its long poll or its deadline, or to an earlier retry.
    fn schedule(&mut self, id: CallId) {
        let Some(call) = self.calls.get(&id) else { return };
        let ends_at = call.ends_at(&self.config);
        self.timers.set(id, if let State::Delayed(at) = call.state { at.min(ends_at) } else { ends_at });
    }

    fn on_timer(&mut self, id: CallId, now: Time) {
        let Some(call) = self.calls.get(&id) else { return };
        if now < call.ends_at(&self.config) {
            return self.enqueue(id);
        }
        // A watch that waits for its caller receives nothing.
        if call.state == State::Watching
            && self.cells[usize::from(call.cell.0)].watches.is_paused(WatchId(id.0))
        {
            return self.on_watch_progress(id, now);
        }
        let result = match call.position {
            Some(position) => Ok(Response::Acquired(Acquired::Queued { position })),
            None if call.attempts.may_have_executed(call.state == State::Sent) => {
                Err(Error::new(Status::OutcomeUnknown, "the cluster did not confirm the request; repeat it"))
            }
            None => Err(Error::new(
                Status::NoQuorum,
                "the proxy cannot reach the cluster, or it has no working leader; see the proxy's log",
            )),
        };
        self.finish(id, result);
    }

    fn finish(&mut self, id: CallId, result: Result<Response, Error>) {
        if self.calls.contains_key(&id) {
            self.abandon(id);
            self.results.push_back((id, result));
        }
    }

    fn discover(&mut self, now: Time) {
        if !self.cells.is_empty() {
            return;
        }
        self.discovery.on_tick(now);
        while self.discovery.poll_event().is_some() {}
        self.stats.cells = self.discovery.cells();
        self.discovery.connect_if(self.stats.cells == 0, now);
        if self.stats.cells == 0 {
            return;
        }
        self.discovery.close();
        self.routes = Routes::new(self.stats.cells);
        for cell in (0..self.stats.cells).map(CellId) {
            let config = ClientConfig {
                cluster: self.discovery.cluster(),
                watch_buffer_bytes: WATCH_BYTES,
                // The cells share one limit.
                watches_bytes_max: usize::MAX,
                ..link_config(&self.config, &self.book, cell)
            };
            let known = KnownCell::default();
            let uplinks = UPLINKS.map(|number| Uplink::new(&config, &known, number));
            self.cells.push(CellLinks {
                uplinks,
                next_batch_at: now,
                watches: Watches::new(&config, &known),
            });
        }
        self.calls.sorted_keys().into_iter().for_each(|id| self.enqueue(id));
    }

    /// Replaces failed connections, and queues their calls again.
    fn maintain(&mut self, cell: CellId, now: Time) {
        for uplink in [REQUESTS, KEEP_ALIVES] {
            self.links(cell).uplinks[uplink].link.on_tick(now);
            self.links(cell).uplinks[uplink].link.connect_if(true, now);
            while let Some(event) = self.links(cell).uplinks[uplink].link.poll_event() {
                match event {
                    LinkEvent::Ready | LinkEvent::Retrying(_) => {}
                    // Tokens may decrease in another cluster or lineage, so following it takes a restart.
                    LinkEvent::Failed(_) => {}
                    LinkEvent::Lost(sent) => {
                        self.stats.connections_lost += 1;
                        self.links(cell).uplinks[uplink].on_lost();
                        if uplink == KEEP_ALIVES {
                            // Long polls expect no reply, so they cannot reveal that their connection has
                            // failed too.
                            self.links(cell).uplinks[REQUESTS].link.ping(now);
                        } else {
                            self.end_delays(cell);
                        }
                        for id in sent.into_iter().flat_map(|sent| sent.calls) {
                            if let Some(call) = self.calls.get_mut(&id) {
                                call.attempts.mark_in_doubt();
                                self.enqueue(id);
                            }
                        }
                    }
                }
            }
            self.links(cell).uplinks[uplink].link.expect_replies(now);
        }
    }

    /// Queues the calls that back off, because the next leader may accept them.
    fn end_delays(&mut self, cell: CellId) {
        for id in self.calls.sorted_keys() {
            if self
                .calls
                .get(&id)
                .is_some_and(|call| call.cell == cell && matches!(call.state, State::Delayed(_)))
            {
                self.enqueue(id);
            }
        }
    }

    fn send_requests(&mut self, cell: CellId, now: Time) {
        let uplink = &mut self.cells[usize::from(cell.0)].uplinks[REQUESTS];
        let mut refused = Vec::new();
        while uplink.can_send()
            && let Some(id) = uplink.pop()
        {
            let Some(call) = self.calls.get_mut(&id) else { continue };
            if self.exposure.affects_uplink(call, REQUESTS) {
                refused.push(id);
                continue;
            }
            call.state = State::Sent;
            call.sent_at = now;
            let cost = if matches!(call.operation, Operation::CloseSession(_)) { CLOSE_COST } else { 1 };
            uplink.charge(call.caller.flow, cost);
            let proof = call.operation.session().map(|session| session.proof);
            let mut send = |request: &Request<'_>| {
                let nonce = proof.map_or(Nonce::default(), |proof| proof.nonce);
                let proxied = Request::Proxied(Proxied::new(call.caller.identity(), nonce, request));
                uplink.send(&proxied, Sent { calls: smallvec![id], cost }, now);
            };
            match (call.claims.as_deref(), proof) {
                (Some((_, after)), Some(proof)) => {
                    send(&Request::List(List {
                        target: ListTarget::Claims { session: proof.session },
                        after,
                    }));
                }
                _ if call.must_locate(self.stats.cells) => {
                    let name = &routing_name(&format!("/ls/{}", call.operation.namespace()));
                    send(&Request::GetLock { name });
                }
                _ => call.operation.with_request(send),
            }
            self.stats.request_frames += 1;
        }
        refused.into_iter().for_each(|id| self.on_rejected(id, &refusal(), now));
    }
}

impl Call {
    /// Converts the duration that the cell granted to the latest attempt.
    fn validity(&self, granted_ms: u32, now: Time) -> Validity {
        Validity::until(self.sent_at.plus_validity(granted_ms), self.arrived_at..now)
    }

    fn ends_at(&self, config: &RelayConfig) -> Time {
        match (self.position, self.delivery) {
            (None, _) => self.deadline,
            (Some(_), Delivery::Alone) => self.arrived_at.plus_ms(config.poll_timeout_ms),
            (Some(_), Delivery::Batched) => self.arrived_at,
        }
    }
}

fn link_config(config: &RelayConfig, book: &AddressBook, cell: CellId) -> ClientConfig {
    ClientConfig {
        book: book.clone(),
        cluster: config.cluster.unwrap_or_default(),
        is_proxy: true,
        prefer_leader: true,
        silence_timeout_ms: config.silence_timeout_ms,
        ..ClientConfig::new(cell, config.endpoints.clone(), "", config.seed)
    }
}
