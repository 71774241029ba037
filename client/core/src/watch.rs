//! Multiplexes the watches of one cell over links of their own, so that they never delay a keep-alive.
//!
//! A watch that is interrupted, whether by a failover, an overloaded member or a slow consumer, resumes after
//! its last complete batch. One watch never blocks another.

mod state;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lockstep_wire::limit::WATCHES_PER_CONNECTION_MAX;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::Request;
use lockstep_wire::watch::Changes;
use lockstep_wire::{ClusterId, Correlation, Retry, Revision, Status};

pub use self::state::HoldSet;
use self::state::WatchState;
pub use self::state::{Batch, Change, HoldInfo, ProxiedCaller};
use crate::config::ClientConfig;
use crate::link::{Incoming, KnownCell, Link, LinkEvent, ReadBuffer, Target, describe_rejection};
use crate::outcome::{Action, ConnectionId, Failure};
use crate::time::{Time, Timers};

/// Maximum number of watches per cell.
pub const WATCHES_MAX: usize = 64 * WATCHES_PER_CONNECTION_MAX;
/// Fail over after this long without a reply to any watch on a connection. Members report progress every 5 s,
/// so the link starts pinging after half of it.
pub(super) const SILENCE_MS_MAX: u64 = 12_000;
/// Delay before restarting a watch that a member ended. It doubles until a batch completes.
const RETRY_MS_MIN: u64 = 20;
const RETRY_MS_MAX: u64 = 5_000;
/// Consecutive failures after which [`WatchEvent::Stalled`] is emitted.
const STALLED_FAILURES: u32 = 6;

/// Identifies a watch. The caller chooses it and must not reuse it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WatchId(pub u64);

/// A notification about watches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// A complete batch. It counts as buffered until it is reported as consumed.
    Batch(WatchId, Batch),
    /// A member replied, but there is nothing to deliver.
    Progress(WatchId),
    /// The watch ended with a permanent error.
    Failed(WatchId, Failure),
    /// Some watches keep failing for the given reason, and are still being retried.
    Stalled(String),
}

#[derive(Debug)]
struct Entry {
    state: WatchState,
    /// Index of the watch's link, once the leader's revision is known.
    link_index: Option<usize>,
    /// Set while the member is serving the watch.
    correlation: Option<Correlation>,
    /// Size of the batches that were delivered but not consumed.
    buffered_bytes: usize,
    is_paused: bool,
    /// Restarts since the last complete batch.
    restarts: u32,
}

impl Entry {
    fn bytes(&self) -> usize {
        self.buffered_bytes + self.state.partial_bytes
    }
}

/// A link and its share of the watches.
#[derive(Debug)]
struct WatchLink {
    /// Unwatch requests have no tag.
    link: Link<Option<WatchId>>,
    buffer: ReadBuffer,
    assigned: usize,
    /// Number of watches in flight.
    active: usize,
    unsent: BTreeSet<WatchId>,
    last_contact: Time,
    /// Connections lost since the last reply.
    failures: u32,
}

impl WatchLink {
    fn silence_deadline(&self) -> Option<Time> {
        (self.active > 0).then(|| self.last_contact.plus_ms(SILENCE_MS_MAX))
    }
}

/// The watches of one cell. Its links are numbered from 1.
///
/// After every input, call [`Watches::flush`] and drain the `poll_*` methods.
#[derive(Debug)]
pub struct Watches {
    config: ClientConfig,
    known: KnownCell,
    entries: BTreeMap<WatchId, Entry>,
    links: Vec<WatchLink>,
    /// Watches that need a revision read. A read that began before a watch was added could be stale for it.
    added: BTreeSet<WatchId>,
    /// Watches that share the pending revision read.
    reading: BTreeSet<WatchId>,
    retries: Timers<WatchId>,
    /// Growth of the watches since their memory was last summed.
    unchecked_bytes: usize,
    events: VecDeque<WatchEvent>,
}

impl Watches {
    /// Creates an empty set, which has no connections.
    pub fn new(config: &ClientConfig, known: &KnownCell) -> Watches {
        Watches {
            config: config.clone(),
            known: known.clone(),
            entries: BTreeMap::new(),
            links: Vec::new(),
            added: BTreeSet::new(),
            reading: BTreeSet::new(),
            retries: Timers::new(),
            unchecked_bytes: 0,
            events: VecDeque::new(),
        }
    }

    /// Adds a watch on a lock or prefix.
    ///
    /// # Panics
    /// Panics if `id` is in use.
    pub fn add(&mut self, id: WatchId, path: &str, is_prefix: bool) {
        assert!(!self.entries.contains_key(&id), "watch ids are unique");
        if self.entries.len() >= WATCHES_MAX {
            return self.events.push_back(WatchEvent::Failed(id, Failure::Backlog));
        }
        match WatchState::new(self.config.cell, path, is_prefix) {
            Ok(state) => {
                let entry = Entry {
                    state,
                    link_index: None,
                    correlation: None,
                    buffered_bytes: 0,
                    is_paused: false,
                    restarts: 0,
                };
                self.entries.insert(id, entry);
                self.added.insert(id);
            }
            Err(failure) => self.events.push_back(WatchEvent::Failed(id, failure)),
        }
    }

    /// Adds a watch on behalf of a proxy's caller. `at_least` is the leader's revision, and `since` is 0 to
    /// start with the initial state.
    pub fn add_relayed(
        &mut self,
        id: WatchId,
        path: &str,
        is_prefix: bool,
        caller: Box<dyn ProxiedCaller>,
        since: Revision,
        at_least: Revision,
    ) {
        self.add(id, path, is_prefix);
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.state.relay(caller, since);
            self.added.remove(&id);
            self.start(id, at_least);
        }
    }

    /// Removes a watch, if it exists.
    pub fn remove(&mut self, id: WatchId) {
        self.unwatch(id);
        self.added.remove(&id);
        self.retries.clear(id);
        if let Some(index) = self.entries.remove(&id).and_then(|entry| entry.link_index) {
            self.links[index].assigned -= 1;
            self.links[index].unsent.remove(&id);
        }
    }

    /// Records that the consumer took a batch of [`Batch::size_bytes`]. A paused watch resumes once its
    /// buffer is half empty.
    pub fn on_consumed(&mut self, id: WatchId, bytes: usize) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        entry.buffered_bytes = entry.buffered_bytes.saturating_sub(bytes);
        if entry.buffered_bytes <= self.config.watch_buffer_bytes / 2 && std::mem::take(&mut entry.is_paused)
        {
            self.enqueue(id);
        }
    }

    /// Returns a lock that the owner must read from the leader, and answer with [`Watches::on_revision`]. The
    /// revision prevents a lagging member from serving a stale initial state.
    pub fn poll_revision_read(&mut self) -> Option<String> {
        let first = self.added.first().filter(|_| self.reading.is_empty())?;
        let name = self.entries[first].state.lock_name();
        self.reading = std::mem::take(&mut self.added);
        Some(name)
    }

    /// Handles the result of the revision read from `cluster`.
    pub fn on_revision(&mut self, cluster: ClusterId, result: Result<Revision, Failure>) {
        self.config.cluster = cluster;
        let mut ids = std::mem::take(&mut self.reading);
        match (&result, ids.first()) {
            (Err(Failure::NotExecuted { last_error }), _) => {
                self.events.push_back(WatchEvent::Stalled(last_error.clone()));
            }
            // The failure may be specific to the name that was read.
            (Err(failure), Some(first)) => self.fail(*first, failure.clone()),
            (_, _) => {}
        }
        ids.retain(|id| self.entries.contains_key(id));
        let Ok(revision) = result else { return self.added.append(&mut ids) };
        for id in ids {
            self.start(id, revision);
        }
    }

    fn start(&mut self, id: WatchId, at_least: Revision) {
        let index = self.assign_link();
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.link_index = Some(index);
            entry.state.start_at(at_least);
        }
        self.enqueue(id);
    }

    /// Ends all watches with an error.
    pub fn fail_all(&mut self, failure: &Failure) {
        while let Some((id, _)) = self.entries.first_key_value() {
            self.fail(*id, failure.clone());
        }
    }

    /// Handles an established connection.
    pub fn on_connected(&mut self, connection: ConnectionId) {
        self.links.iter_mut().for_each(|shared| shared.link.on_connected(connection));
    }

    /// Handles a lost connection or a failed connection attempt.
    pub fn on_disconnected(&mut self, connection: ConnectionId, reason: &str, now: Time) {
        self.links.iter_mut().for_each(|shared| shared.link.on_disconnected(connection, reason, now));
    }

    /// Handles received bytes.
    pub fn on_bytes(&mut self, connection: ConnectionId, mut bytes: &[u8], now: Time) {
        for index in 0..self.links.len() {
            let mut buffer = std::mem::take(&mut self.links[index].buffer);
            while let Some(incoming) = self.links[index].link.read(connection, &mut buffer, &mut bytes, now) {
                if let Incoming::Reply(correlation, reply) = incoming {
                    self.on_reply(index, correlation, &reply, now);
                }
            }
            self.links[index].buffer = buffer;
        }
    }

    /// Fires expired timers. Call no later than [`Watches::deadline`].
    pub fn on_tick(&mut self, now: Time) {
        while let Some(id) = self.retries.take_due(now) {
            self.enqueue(id);
        }
        for shared in &mut self.links {
            shared.link.on_tick(now);
            if shared.silence_deadline().is_some_and(|at| at <= now) {
                shared.link.fail_over("no watch progress", now);
            }
        }
    }

    /// Returns when [`Watches::on_tick`] must be called next.
    pub fn deadline(&self) -> Option<Time> {
        let deadlines =
            self.links.iter().flat_map(|shared| [shared.link.deadline(), shared.silence_deadline()]);
        deadlines.flatten().chain(self.retries.first()).min()
    }

    /// Opens and closes connections as needed, and sends pending requests.
    pub fn flush(&mut self, now: Time) {
        for index in 0..self.links.len() {
            while let Some(event) = self.links[index].link.poll_event() {
                match event {
                    LinkEvent::Ready => {}
                    LinkEvent::Lost(ids) => self.on_lost(ids),
                    LinkEvent::Retrying(_) => self.on_retry(index),
                    LinkEvent::Failed(failure) => self.fail_all(&failure),
                }
            }
        }
        for shared in &mut self.links {
            shared.link.connect_if(shared.active > 0 || !shared.unsent.is_empty(), now);
            if shared.active == 0 {
                shared.last_contact = now;
                if shared.unsent.is_empty() {
                    shared.link.close();
                }
            }
            while shared.link.is_ready()
                && let Some(id) = shared.unsent.pop_first()
                && let Some(entry) = self.entries.get_mut(&id)
            {
                let send = |request: &Request<'_>| shared.link.send(request, Some(id));
                entry.correlation = Some(entry.state.with_request(send));
                shared.active += 1;
            }
            shared.link.expect_replies(now);
            if shared.active > 0 {
                shared.link.expect_input(shared.last_contact.plus_ms(SILENCE_MS_MAX / 2), now);
            }
        }
    }

    /// Returns the next action for the driver.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.links.iter_mut().find_map(|shared| shared.link.poll_action())
    }

    /// Returns the next event for the user.
    pub fn poll_event(&mut self) -> Option<WatchEvent> {
        self.events.pop_front()
    }

    fn assign_link(&mut self) -> usize {
        let free = self.links.iter().position(|shared| shared.assigned < WATCHES_PER_CONNECTION_MAX);
        let index = free.unwrap_or(self.links.len());
        if free.is_none() {
            let number = u16::try_from(index + 1).expect("WATCHES_MAX bounds the number of links");
            self.links.push(WatchLink {
                link: Link::new(&self.config, &self.known, Target::AnyMember, number),
                buffer: ReadBuffer::default(),
                assigned: 0,
                active: 0,
                unsent: BTreeSet::new(),
                last_contact: Time(0),
                failures: 0,
            });
        }
        self.links[index].assigned += 1;
        index
    }

    fn on_lost(&mut self, ids: Vec<Option<WatchId>>) {
        for id in ids.into_iter().flatten() {
            self.deactivate(id);
            self.enqueue(id);
        }
    }

    fn on_retry(&mut self, index: usize) {
        let shared = &mut self.links[index];
        shared.failures = if shared.unsent.is_empty() { 0 } else { shared.failures.saturating_add(1) };
        if shared.failures == STALLED_FAILURES {
            self.events.push_back(WatchEvent::Stalled(shared.link.last_error()));
        }
    }

    fn on_reply(&mut self, index: usize, correlation: Correlation, reply: &Reply<'_>, now: Time) {
        let shared = &mut self.links[index];
        match (shared.link.tag_mut(correlation).copied().flatten(), reply) {
            (None, Reply::Done) => drop(shared.link.finish(correlation)),
            (Some(id), Reply::Changes(changes)) => {
                shared.last_contact = now;
                shared.failures = 0;
                if changes.is_complete {
                    shared.link.on_progress();
                }
                self.on_changes(id, changes);
            }
            (Some(id), Reply::Compacted) => {
                if let Some(entry) = self.entries.get_mut(&id) {
                    entry.state.on_compacted();
                }
                self.restart(id, "the change history was compacted", 0, now);
            }
            // A proxy's caller must learn of its quota.
            (Some(id), Reply::Rejected(rejection))
                if rejection.status == Status::Overloaded
                    || (rejection.status == Status::QuotaExceeded && !self.config.is_proxy) =>
            {
                let reason = describe_rejection(rejection.status, rejection.detail);
                self.restart(id, &reason, rejection.retry_after_ms, now);
            }
            (Some(id), Reply::Rejected(rejection))
                if rejection.status.retry() == Retry::Never || rejection.status == Status::QuotaExceeded =>
            {
                self.deactivate(id);
                self.fail(id, Failure::from_rejection(rejection));
            }
            (_, Reply::Rejected(rejection)) => {
                shared.link.fail_over(&describe_rejection(rejection.status, rejection.detail), now);
            }
            (_, _) => shared.link.fail_over("unexpected reply", now),
        }
    }

    fn on_changes(&mut self, id: WatchId, changes: &Changes<'_>) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        let has_content = changes.is_initial_state || !changes.rows.is_empty();
        if has_content && entry.buffered_bytes > self.config.watch_buffer_bytes {
            // Not reading the socket would block the other watches, so leave the backlog with the member.
            entry.is_paused = true;
            return self.unwatch(id);
        }
        if changes.is_complete {
            entry.restarts = 0;
        }
        let before = entry.bytes();
        self.events.push_back(match entry.state.on_changes(changes) {
            Some(batch) => {
                entry.buffered_bytes += batch.size_bytes();
                WatchEvent::Batch(id, batch)
            }
            None => WatchEvent::Progress(id),
        });
        self.unchecked_bytes = self.unchecked_bytes.saturating_add(entry.bytes().saturating_sub(before));
        if self.unchecked_bytes > self.config.watches_bytes_max / 4 {
            self.enforce_memory_limit();
        }
    }

    /// Whether the watch waits for its consumer.
    pub fn is_paused(&self, id: WatchId) -> bool {
        self.entries.get(&id).is_some_and(|entry| entry.is_paused)
    }

    /// The growth since the last [`Watches::measure`].
    pub fn unchecked_bytes(&self) -> usize {
        self.unchecked_bytes
    }

    /// Returns the memory of each watch.
    pub fn measure(&mut self) -> Vec<(usize, WatchId)> {
        self.unchecked_bytes = 0;
        self.entries.iter().map(|(id, entry)| (entry.bytes(), *id)).collect()
    }

    /// Fails the largest watches until the rest fit.
    fn enforce_memory_limit(&mut self) {
        let mut sizes = self.measure();
        let mut total: usize = sizes.iter().map(|(bytes, _)| bytes).sum();
        sizes.sort_unstable();
        while total > self.config.watches_bytes_max
            && let Some((bytes, id)) = sizes.pop()
        {
            total -= bytes;
            self.fail(id, Failure::Backlog);
        }
    }

    /// Schedules a new request for a watch that the member ended.
    fn restart(&mut self, id: WatchId, reason: &str, after_ms: u32, now: Time) {
        let Some((index, _)) = self.deactivate(id) else { return };
        let Some(entry) = self.entries.get_mut(&id) else { return };
        let ms = (RETRY_MS_MIN << entry.restarts.min(10)).max(after_ms.into()).min(RETRY_MS_MAX);
        self.retries.set(id, now.plus_ms(ms + self.links[index].link.rng().below(ms / 2)));
        entry.restarts = entry.restarts.saturating_add(1);
        if entry.restarts == STALLED_FAILURES {
            self.events.push_back(WatchEvent::Stalled(reason.to_owned()));
        }
    }

    fn enqueue(&mut self, id: WatchId) {
        if let Some(index) = self.entries.get(&id).and_then(|entry| entry.link_index) {
            self.links[index].unsent.insert(id);
        }
    }

    /// Stops accepting replies for a watch. Returns its link index and correlation id if it was in flight.
    fn deactivate(&mut self, id: WatchId) -> Option<(usize, Correlation)> {
        let entry = self.entries.get_mut(&id)?;
        let index = entry.link_index?;
        let correlation = entry.correlation.take()?;
        entry.state.discard_partial();
        self.links[index].active -= 1;
        self.links[index].link.finish(correlation);
        Some((index, correlation))
    }

    fn unwatch(&mut self, id: WatchId) {
        if let Some((index, watch)) = self.deactivate(id)
            && self.links[index].link.is_ready()
        {
            self.links[index].link.send(&Request::Unwatch { watch }, None);
        }
    }

    /// Ends one watch with an error.
    pub fn fail(&mut self, id: WatchId, failure: Failure) {
        if self.entries.contains_key(&id) {
            self.remove(id);
            self.events.push_back(WatchEvent::Failed(id, failure));
        }
    }
}
