//! The registered watchers: their memory budget, and the order in which they are served.
//!
//! An event that affects many watchers is only noted. [`Registry::run_upkeep`] then visits them in bounded
//! steps. Each watcher is in exactly one index, given by its [`State`], so removing it leaves nothing behind.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use lockstep_flow::{Charge, Class, FairQueue, Flow, Ledger};
use lockstep_wire::limit::{NAME_BYTES_MAX, WATCHES_PER_CONNECTION_MAX};
use lockstep_wire::policy::PrincipalId;
use lockstep_wire::reply::Rejection;
use lockstep_wire::watch::Watch;
use lockstep_wire::{Correlation, Revision, Status};

use super::cursor::{Cursor, Selector};
use super::history::Position;
use crate::cell::access::authentication::Subject;
use crate::cell::reads::backpressure::Flows;
use crate::effect::ConnectionId;
use crate::limits::WATCH_QUANTUM;
use crate::table::Tally;
use crate::time::{Span, Time};

/// Memory of a watcher with its own topic, excluding names. B-tree nodes are assumed to be half full.
const WATCHER_BYTES: usize =
    2 * (size_of::<(Key, Watcher)>() + size_of::<(Arc<str>, Topic)>() + size_of::<(Ticket, Key)>()) + 96;
/// Suggested delay before retrying a watch that exceeded the memory budget.
const RETRY_AFTER_MS: u32 = 1_000;
/// Interval at which caught-up watchers receive the replica's revision.
const PROGRESS_INTERVAL: Span = Span::from_ms(5_000);

/// A watcher, by its connection and the correlation id of its request.
pub(super) type Key = (ConnectionId, Correlation);

/// A unique, increasing number. It orders a queue or identifies a group of sleeping watchers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Ticket(u64);

impl Ticket {
    fn issue(&mut self) -> Ticket {
        self.0 += 1;
        *self
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Waiting for the replica to reach a revision.
    Waiting(Revision),
    /// May have something to send.
    Ready(Ticket),
    /// Was caught up when it joined this group.
    Asleep(Ticket),
}

/// The caller that starts a watch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Owner {
    pub(super) subject: Subject,
    pub(super) flows: Flows,
}

#[derive(Debug)]
struct Watcher {
    owner: Subject,
    memory: Charge,
    selector: Selector,
    cursor: Cursor,
    state: State,
    /// The revision that it resumed from or was last served at, or 0 before either.
    served: Revision,
}

/// State shared by the watchers with the same selector.
#[derive(Debug)]
struct Topic {
    watchers: u32,
    /// No history record from this position on matches.
    unchanged_from: Position,
    /// Whether the record just before `unchanged_from` is known to match.
    has_changed: bool,
    /// The group that the next change wakes. There is none unless this exceeds `Registry::woken_through`.
    group: Ticket,
}

/// A connection with at least one watcher.
#[derive(Debug, Default)]
struct Subscriber {
    watchers: usize,
    flow: Flow,
    /// The principal whose turn it is, or else the next one that is ready. A proxy's connection has several.
    serving: PrincipalId,
    progress_at: Time,
    /// Where the current round of progress messages continues.
    progress_from: Option<Correlation>,
}

#[derive(Debug)]
pub(super) struct Registry {
    watchers: BTreeMap<Key, Watcher>,
    /// The number of watchers by principal.
    pub(super) owners: Tally,
    subscribers: BTreeMap<ConnectionId, Subscriber>,
    /// Indexed by `is_prefix`, then by path.
    topics: [BTreeMap<Arc<str>, Topic>; 2],
    /// In bytes.
    memory: Ledger,
    tickets: Ticket,
    waiting: BTreeSet<(Revision, Key)>,
    ready: BTreeMap<(ConnectionId, PrincipalId, Ticket), Correlation>,
    asleep: BTreeSet<(Ticket, Key)>,
    /// Groups being woken, each with the position of the change that woke it.
    woken: VecDeque<(Ticket, Position)>,
    /// All groups up to this one are being woken, because the table was replaced.
    woken_through: Ticket,
    /// Connections with pending output. Closed ones are removed lazily.
    turns: FairQueue<ConnectionId>,
    /// The connections in `turns`.
    scheduled: BTreeSet<ConnectionId>,
    progress_timers: BTreeSet<(Time, ConnectionId)>,
    /// Closed connections whose watchers are being removed.
    closed: VecDeque<ConnectionId>,
}

impl Registry {
    pub(super) fn new(bytes_max: usize) -> Registry {
        Registry {
            watchers: BTreeMap::new(),
            owners: Tally::default(),
            subscribers: BTreeMap::new(),
            topics: Default::default(),
            memory: Ledger::new(bytes_max),
            tickets: Ticket(0),
            waiting: BTreeSet::new(),
            ready: BTreeMap::new(),
            asleep: BTreeSet::new(),
            woken: VecDeque::new(),
            woken_through: Ticket(0),
            turns: FairQueue::new(WATCH_QUANTUM),
            scheduled: BTreeSet::new(),
            progress_timers: BTreeSet::new(),
            closed: VecDeque::new(),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.memory.total()
    }

    /// Charges a new watch's memory to its flow, or returns the reason not to accept it.
    fn admit(&mut self, key: Key, flow: Flow, watch: &Watch<'_>) -> Result<Charge, Rejection<'static>> {
        if self.watchers.contains_key(&key) {
            let detail = "correlation: already used by another watch on this connection";
            return Err(Rejection::new(Status::Invalid, detail));
        }
        if self.subscribers.get(&key.0).is_some_and(|own| own.watchers >= WATCHES_PER_CONNECTION_MAX) {
            const { assert!(WATCHES_PER_CONNECTION_MAX == 4_096, "the detail states the limit") };
            return Err(Rejection::new(Status::Limit, "watches per connection: the limit is 4096"));
        }
        self.memory.admit(flow, key.0, Class::Read, watcher_bytes(watch)).ok_or_else(|| {
            let detail = "this node's memory for watches is full; use fewer watches or another member";
            Rejection { retry_after_ms: RETRY_AFTER_MS, ..Rejection::new(Status::Overloaded, detail) }
        })
    }

    /// Adds a watcher, given the table's revision and the end of the history.
    pub(super) fn insert(
        &mut self,
        key: Key,
        Owner { subject: owner, flows }: Owner,
        watch: &Watch<'_>,
        revision: Revision,
        end: Position,
        now: Time,
    ) -> Result<(), Rejection<'static>> {
        let memory = self.admit(key, flows.caller, watch)?;
        let topic = self.topics[usize::from(watch.is_prefix)].entry(watch.path.into());
        let selector = Selector { path: Arc::clone(topic.key()), is_prefix: watch.is_prefix };
        let new = Topic { watchers: 0, unchanged_from: end, has_changed: false, group: Ticket(0) };
        topic.or_insert(new).watchers += 1;
        let subscriber = self.subscribers.entry(key.0).or_insert_with(|| {
            self.progress_timers.insert((now + PROGRESS_INTERVAL, key.0));
            Subscriber {
                flow: flows.connection,
                progress_at: now + PROGRESS_INTERVAL,
                ..Subscriber::default()
            }
        });
        subscriber.watchers += 1;
        // A watcher resuming from a more up-to-date replica waits for this one to catch up.
        let at_least = watch.at_least.max(watch.since);
        let state =
            if revision < at_least { State::Waiting(at_least) } else { State::Ready(self.tickets.issue()) };
        self.owners.add(owner.id.0);
        self.watchers.insert(
            key,
            Watcher {
                owner,
                memory,
                selector,
                cursor: Cursor::Start { since: watch.since },
                state,
                served: watch.since,
            },
        );
        self.index(key, owner.id, state);
        Ok(())
    }

    pub(super) fn remove(&mut self, key: Key) {
        let Some(Watcher { owner, memory, selector, state, .. }) = self.watchers.remove(&key) else { return };
        self.owners.remove(owner.id.0);
        self.unindex(key, owner.id, state);
        let topics = &mut self.topics[usize::from(selector.is_prefix)];
        let topic = topics.get_mut(&selector.path).expect("a watcher has a topic");
        topic.watchers -= 1;
        if topic.watchers == 0 {
            topics.remove(&selector.path);
        }
        self.memory.refund(memory);
        if let Some(subscriber) = self.subscribers.get_mut(&key.0) {
            subscriber.watchers -= 1;
            if subscriber.watchers == 0 {
                self.close(key.0);
            }
        }
    }

    /// Stops serving a connection. Its watchers count against the memory budget until upkeep removes them.
    pub(super) fn close(&mut self, connection: ConnectionId) {
        let Some(subscriber) = self.subscribers.remove(&connection) else { return };
        self.progress_timers.remove(&(subscriber.progress_at, connection));
        // A stale replica takes no turns, so closed connections would accumulate.
        if self.scheduled.len() > 2 * self.subscribers.len() {
            self.scheduled.retain(|connection| self.subscribers.contains_key(connection));
            self.turns.retain(|connection| self.scheduled.contains(connection));
        }
        if subscriber.watchers > 0 {
            self.closed.push_back(connection);
        }
    }

    /// Notes a change at `position`. Returns the position of the lock's previous change, if known.
    pub(super) fn on_change(&mut self, name: &str, position: Position) -> Option<Position> {
        let [exact, prefixes] = &mut self.topics;
        let mut touch = |topic: &mut Topic| {
            if topic.group > self.woken_through {
                self.woken.push_back((std::mem::take(&mut topic.group), position));
            }
            let previous = topic.has_changed.then(|| topic.unchanged_from - 1);
            topic.unchanged_from = position + 1;
            topic.has_changed = true;
            previous
        };
        if !prefixes.is_empty() {
            for path in name.match_indices('/').map(|(end, _)| &name[..end]).chain([name]) {
                if let Some(topic) = prefixes.get_mut(path) {
                    touch(topic);
                }
            }
        }
        exact.get_mut(name).and_then(touch)
    }

    /// Wakes the sleeping watchers at or below `path`. `end` is the end of the history.
    pub(super) fn wake_below(&mut self, path: &str, end: Position) {
        for topics in &mut self.topics {
            let later = topics.range_mut::<str, _>((Bound::Included(path), Bound::Unbounded));
            for (other, topic) in later.take_while(|(other, _)| other.starts_with(path)) {
                let is_below = other.as_bytes().get(path.len()).is_none_or(|next| *next == b'/');
                if is_below && topic.group > self.woken_through {
                    self.woken.push_back((std::mem::take(&mut topic.group), end));
                }
            }
        }
    }

    /// Records that a watcher is served at `revision`, and returns its previous one. Returns `None` if it is
    /// still waiting for the replica to catch up.
    pub(super) fn note_served(&mut self, key: Key, revision: Revision) -> Option<Revision> {
        let watcher = self.watcher_mut(key);
        (!matches!(watcher.state, State::Waiting(_)))
            .then(|| std::mem::replace(&mut watcher.served, revision))
    }

    /// Wakes all sleeping watchers without advancing their cursors.
    pub(super) fn wake_all(&mut self) {
        self.woken_through = self.tickets;
    }

    /// When [`Registry::run_upkeep`] next has work.
    pub(super) fn upkeep_deadline(&self, revision: Revision) -> Time {
        if !self.woken.is_empty() || !self.closed.is_empty() || self.first_unblocked(revision).is_some() {
            return Time(0);
        }
        self.progress_timers.first().map_or(Time::NEVER, |(at, _)| *at)
    }

    /// Wakes watchers, removes those of closed connections and fires timers, in about `steps_max` steps.
    pub(super) fn run_upkeep(&mut self, steps_max: usize, revision: Revision, now: Time) {
        let mut steps = 0;
        while steps < steps_max && self.upkeep_deadline(revision) <= now {
            if let Some((group, position)) = self.woken.pop_front() {
                steps += 1;
                self.wake_one(group, position);
            }
            if let Some(key) = self.first_unblocked(revision) {
                steps += 1;
                self.make_ready(key);
            }
            if let Some(connection) = self.closed.front() {
                steps += 1;
                match self.watchers.range(keys_from(*connection, Correlation(0))).next() {
                    Some((key, _)) => self.remove(*key),
                    None => drop(self.closed.pop_front()),
                }
            }
            if let Some(&(_, connection)) = self.progress_timers.first().filter(|(at, _)| *at <= now) {
                steps += 1;
                let subscriber = self.subscribers.get_mut(&connection).expect("a timer has a subscriber");
                subscriber.progress_at = now + PROGRESS_INTERVAL;
                subscriber.progress_from.get_or_insert(Correlation(0));
                self.progress_timers.pop_first();
                self.progress_timers.insert((subscriber.progress_at, connection));
                self.schedule(connection);
            }
        }
    }

    /// Wakes one member of a group. Groups take turns, so a large one does not delay a small one.
    fn wake_one(&mut self, group: Ticket, position: Position) {
        let first = self.asleep.range((group, (ConnectionId(0), Correlation(0)))..).next();
        if let Some(&(_, key)) = first.filter(|(found, _)| *found == group) {
            self.watcher_mut(key).cursor = Cursor::Complete { position };
            self.make_ready(key);
            self.woken.push_back((group, position));
        }
    }

    /// A watcher whose revision was reached, or that slept while the table was replaced.
    fn first_unblocked(&self, revision: Revision) -> Option<Key> {
        let reached = self.waiting.first().filter(|(at_least, _)| *at_least <= revision);
        let replaced = self.asleep.first().filter(|(group, _)| *group <= self.woken_through);
        replaced.map(|(_, key)| *key).or(reached.map(|(_, key)| *key))
    }

    /// Queues a connection for a turn if it has pending output.
    pub(super) fn schedule(&mut self, connection: ConnectionId) {
        if let Some(subscriber) = self.subscribers.get(&connection)
            && self.has_output(connection)
            && self.scheduled.insert(connection)
        {
            self.turns.push(subscriber.flow, connection);
        }
    }

    pub(super) fn has_turns(&self) -> bool {
        !self.turns.is_empty()
    }

    pub(super) fn next_turn(&mut self) -> Option<ConnectionId> {
        loop {
            let (_, connection) = self.turns.pop()?;
            self.scheduled.remove(&connection);
            if self.subscribers.contains_key(&connection) {
                return Some(connection);
            }
        }
    }

    pub(super) fn has_output(&self, connection: ConnectionId) -> bool {
        self.first_ready(connection, PrincipalId(0)).is_some()
            || self.subscribers.get(&connection).is_some_and(|subscriber| subscriber.progress_from.is_some())
    }

    /// The longest-waiting watcher of the principal whose turn it is on a connection.
    pub(super) fn next_ready(&mut self, connection: ConnectionId) -> Option<Key> {
        let serving = self.subscribers.get(&connection)?.serving;
        let (owner, correlation) =
            self.first_ready(connection, serving).or_else(|| self.first_ready(connection, PrincipalId(0)))?;
        self.subscribers.get_mut(&connection)?.serving = owner;
        Some((connection, correlation))
    }

    fn first_ready(&self, connection: ConnectionId, from: PrincipalId) -> Option<(PrincipalId, Correlation)> {
        let ((found, owner, _), correlation) = self.ready.range((connection, from, Ticket(0))..).next()?;
        (*found == connection).then_some((*owner, *correlation))
    }

    /// Charges a turn, and queues the connection again if it has more output. Its next turn starts with
    /// another principal.
    pub(super) fn end_turn(&mut self, connection: ConnectionId, work: usize) {
        if let Some(subscriber) = self.subscribers.get_mut(&connection) {
            self.turns.charge(subscriber.flow, work);
            subscriber.serving.0 = subscriber.serving.0.wrapping_add(1);
        }
        self.schedule(connection);
    }

    /// Advances the connection's round of progress messages, if one is running.
    pub(super) fn next_for_progress(&mut self, connection: ConnectionId) -> Option<Key> {
        let from = &mut self.subscribers.get_mut(&connection)?.progress_from;
        let mut keys = self.watchers.range(keys_from(connection, (*from)?)).map(|(key, _)| *key);
        let key = keys.next();
        *from = keys.next().map(|(_, correlation)| correlation);
        key
    }

    /// Whether a watcher has been sent every matching change.
    pub(super) fn is_caught_up(&self, key: Key) -> bool {
        let watcher = &self.watchers[&key];
        let group = self.topic(&watcher.selector).group;
        group > self.woken_through && watcher.state == State::Asleep(group)
    }

    pub(super) fn get(&self, key: Key) -> (&Selector, &Cursor) {
        let watcher = &self.watchers[&key];
        (&watcher.selector, &watcher.cursor)
    }

    /// The caller when the watch started.
    pub(super) fn owner(&self, key: Key) -> Subject {
        self.watchers[&key].owner
    }

    /// Counts a watcher against the principal that its caller has under a newer policy.
    pub(super) fn set_owner(&mut self, key: Key, owner: Subject) {
        let watcher = self.watcher_mut(key);
        let old = std::mem::replace(&mut watcher.owner, owner);
        let state = watcher.state;
        if old.id != owner.id {
            self.owners.remove(old.id.0);
            self.owners.add(owner.id.0);
            self.unindex(key, old.id, state);
            self.index(key, owner.id, state);
        }
    }

    /// The position from which no history record matches a registered selector.
    pub(super) fn unchanged_from(&self, selector: &Selector) -> Position {
        self.topic(selector).unchanged_from
    }

    /// Stores a watcher's new cursor. It sleeps if it is at the `end` of the history, or else is requeued.
    pub(super) fn advance(&mut self, key: Key, cursor: Cursor, end: Position) {
        let watcher = self.watchers.get_mut(&key).expect("the watcher exists");
        watcher.cursor = cursor;
        if watcher.cursor != (Cursor::Complete { position: end }) {
            return self.make_ready(key);
        }
        let Selector { path, is_prefix } = &watcher.selector;
        let topic = self.topics[usize::from(*is_prefix)].get_mut(path).expect("a watcher has a topic");
        if topic.group <= self.woken_through {
            topic.group = self.tickets.issue();
        }
        let state = State::Asleep(topic.group);
        self.set_state(key, state);
    }

    fn topic(&self, selector: &Selector) -> &Topic {
        &self.topics[usize::from(selector.is_prefix)][&selector.path]
    }

    fn watcher_mut(&mut self, key: Key) -> &mut Watcher {
        self.watchers.get_mut(&key).expect("the watcher exists")
    }

    fn make_ready(&mut self, key: Key) {
        let state = State::Ready(self.tickets.issue());
        self.set_state(key, state);
    }

    fn set_state(&mut self, key: Key, state: State) {
        let watcher = self.watcher_mut(key);
        let owner = watcher.owner.id;
        let old = std::mem::replace(&mut watcher.state, state);
        self.unindex(key, owner, old);
        self.index(key, owner, state);
    }

    fn index(&mut self, key: Key, owner: PrincipalId, state: State) {
        match state {
            State::Waiting(revision) => drop(self.waiting.insert((revision, key))),
            State::Asleep(group) => drop(self.asleep.insert((group, key))),
            State::Ready(ticket) => {
                self.ready.insert((key.0, owner, ticket), key.1);
                self.schedule(key.0);
            }
        }
    }

    fn unindex(&mut self, key: Key, owner: PrincipalId, state: State) {
        match state {
            State::Waiting(revision) => drop(self.waiting.remove(&(revision, key))),
            State::Asleep(group) => drop(self.asleep.remove(&(group, key))),
            State::Ready(ticket) => drop(self.ready.remove(&(key.0, owner, ticket))),
        }
    }
}

fn keys_from(connection: ConnectionId, first: Correlation) -> RangeInclusive<Key> {
    (connection, first)..=(connection, Correlation(u64::MAX))
}

/// The memory charged for a watcher, including the lock name that its scan may keep alive.
fn watcher_bytes(watch: &Watch<'_>) -> usize {
    WATCHER_BYTES + watch.path.len() + if watch.is_prefix { NAME_BYTES_MAX } else { watch.path.len() }
}
