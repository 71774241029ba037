//! Watch registration and notification (`docs/design/watches.md`).
//!
//! Every replica keeps a history of recent changes to holds and serves its own watchers. Watchers have no
//! queue of their own. A caught-up watcher sleeps in a group keyed by its path, and a change wakes the whole
//! group at once. Notifications are spread over later iterations, so the cost of a write does not depend on
//! the number of watchers.
//!
//! Invariants:
//! - A watcher receives every matching change exactly once and in order, or `Compacted`.
//! - A slow watcher blocks no other client.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use lockstep_wire::limit::{WATCH_ROWS_MAX, WATCHES_PER_CONNECTION_MAX};
use lockstep_wire::mutant;
use lockstep_wire::reply::{EndReason, Reply};
use lockstep_wire::request::Mode;
use lockstep_wire::watch::{Change, Changes, Watch};
use lockstep_wire::{Correlation, FencingToken, RequestId, Revision, Rows, SessionId, Status};

use super::Cell;
use super::calls::Call;
use crate::effect::{ConnectionId, Effects, RequestTime};
use crate::table::{HoldRef, Outcome, Response, Table};
use crate::time::{Span, Time};

/// Size of the change history kept for slow or reconnecting watchers.
const HISTORY_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Fixed overhead of a change, rounded up, excluding variable-length fields.
const CHANGE_BYTES: usize = 160;
/// Target size of one frame of changes.
const FRAME_BYTES: usize = 64 * 1024;
/// Maximum size of a watch's initial state.
const STATE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Notification budget per iteration, which bounds the delay to other work. One notification costs 1.
const NOTIFY_BUDGET: usize = 256;
/// Pause after the budget is spent. Spending it takes about 0.2 ms, so notifications use about 20% of the CPU
/// at most.
const NOTIFY_PAUSE: Span = Span::from_ms(1);
/// Cost of the first notification on a connection, which includes the kernel's send.
const CONNECTION_COST: usize = 8;
/// Bytes after which a connection must flush before it gets more notifications. Kept small because thousands
/// of watchers may never read.
const UNSENT_BYTES_MAX: usize = 16 * 1024;
/// Interval at which idle watchers receive the replica's current revision.
const PROGRESS_INTERVAL: Span = Span::from_ms(5_000);

/// A watcher, by its connection and the correlation id of its request.
type Key = (ConnectionId, Correlation);

#[derive(Debug)]
enum ChangeKind {
    Held { mode: Mode, slot: u16, fence: FencingToken, since_ms: u64, client_id: Box<str>, value: Box<[u8]> },
    Ended(EndReason),
}

/// An entry in the change history.
#[derive(Debug)]
struct ChangeRecord {
    revision: Revision,
    name: Arc<str>,
    session: SessionId,
    acquire_id: RequestId,
    token: FencingToken,
    kind: ChangeKind,
}

impl ChangeRecord {
    fn bytes(&self) -> usize {
        let payload = match &self.kind {
            ChangeKind::Held { client_id, value, .. } => client_id.len() + value.len(),
            ChangeKind::Ended(_) => 0,
        };
        CHANGE_BYTES + self.name.len() + payload
    }

    fn change(&self) -> Change<'_> {
        let ChangeRecord { name, session, acquire_id, token, .. } = self;
        let (session, acquire_id, token) = (*session, *acquire_id, *token);
        match &self.kind {
            ChangeKind::Held { mode, slot, fence, since_ms, client_id, value } => Change::Held {
                name,
                session,
                acquire_id,
                mode: *mode,
                slot: *slot,
                token,
                fence: *fence,
                since_ms: *since_ms,
                client_id,
                value,
            },
            ChangeKind::Ended(reason) => Change::Ended { name, session, acquire_id, token, reason: *reason },
        }
    }
}

#[derive(Debug)]
struct Watcher {
    call: Call,
    path: Box<str>,
    is_prefix: bool,
    /// Revision through which changes have been sent, or 0 before the initial state.
    since: Revision,
    /// The watcher was caught up and has not been processed since.
    is_asleep: bool,
    /// Nothing is sent until this replica reaches this revision.
    at_least: Revision,
    notified_at: Time,
    /// Time of the next progress check, or `None` until the watcher first catches up.
    due: Option<Time>,
}

impl Watcher {
    fn matches(&self, name: &str) -> bool {
        match name.strip_prefix(&*self.path) {
            Some("") => !self.is_prefix,
            Some(below) => self.is_prefix && below.starts_with('/'),
            None => false,
        }
    }
}

/// Watchers woken together. Those that were asleep have no matching change through `since`.
#[derive(Debug)]
struct WakeGroup {
    since: Revision,
    keys: BTreeSet<Key>,
}

/// The last batch sent in this iteration, reused for identical watchers.
#[derive(Debug)]
struct SentBatch {
    path: Box<str>,
    is_prefix: bool,
    since: Revision,
    /// Last revision that the batch covers.
    through: Revision,
    is_caught_up: bool,
    /// Indexes of the batch's replies in the effect list.
    replies: Range<usize>,
}

impl SentBatch {
    fn is_for(&self, watcher: &Watcher) -> bool {
        self.since == watcher.since && self.is_prefix == watcher.is_prefix && self.path == watcher.path
    }
}

/// Remaining notification budget.
struct Budget {
    left: usize,
    /// The connection charged last.
    last: Option<ConnectionId>,
}

impl Budget {
    fn new() -> Budget {
        Budget { left: NOTIFY_BUDGET, last: None }
    }

    fn has_remaining(&self) -> bool {
        self.left > 0
    }

    fn charge(&mut self, (connection, _): Key) {
        let is_same_connection = self.last.replace(connection) == Some(connection);
        self.left = self.left.saturating_sub(if is_same_connection { 1 } else { CONNECTION_COST });
    }
}

/// The change history and the registered watchers.
#[derive(Debug, Default)]
pub(crate) struct Watches {
    /// Complete revisions, oldest first.
    history: VecDeque<ChangeRecord>,
    history_bytes: usize,
    /// Changes through this revision are unavailable.
    compacted_through: Revision,
    watchers: BTreeMap<Key, Watcher>,
    /// Caught-up watchers of a single lock, by name.
    asleep: BTreeMap<Box<str>, BTreeSet<Key>>,
    /// Caught-up prefix watchers, by path.
    asleep_by_prefix: BTreeMap<Box<str>, BTreeSet<Key>>,
    due: BTreeSet<(Time, Key)>,
    /// Watchers that may have unsent changes, in wake order.
    awake: VecDeque<WakeGroup>,
    /// Watchers whose `at_least` revision has not been reached.
    awaiting_revision: BTreeSet<(Revision, Key)>,
    paused_until: Time,
    /// Watchers waiting for their connection to become writable.
    blocked: BTreeMap<ConnectionId, Vec<Key>>,
}

impl Watches {
    /// Discards the history and wakes all watchers after a snapshot has replaced the table.
    pub(crate) fn on_state_replaced(&mut self, revision: Revision) {
        self.history.clear();
        self.history_bytes = 0;
        self.compacted_through = revision;
        let asleep = std::mem::take(&mut self.asleep).into_values();
        let below = std::mem::take(&mut self.asleep_by_prefix).into_values();
        self.awake.extend(asleep.chain(below).map(|keys| WakeGroup { since: Revision(0), keys }));
    }

    /// Queues watchers that may have unsent changes.
    fn enqueue(&mut self, keys: impl IntoIterator<Item = Key>) {
        self.awake.push_back(WakeGroup { since: Revision(0), keys: keys.into_iter().collect() });
    }

    fn next_awake(&mut self) -> Option<Key> {
        loop {
            let group = self.awake.front_mut()?;
            let Some(key) = group.keys.pop_first() else {
                self.awake.pop_front();
                continue;
            };
            let since = group.since;
            if group.keys.is_empty() {
                self.awake.pop_front();
            }
            // Skip removed watchers.
            let Some(watcher) = self.watchers.get_mut(&key) else { continue };
            if std::mem::take(&mut watcher.is_asleep) {
                watcher.since = watcher.since.max(since);
            }
            return Some(key);
        }
    }

    /// Records a new hold or a change of its value.
    pub(crate) fn on_held(
        &mut self,
        revision: Revision,
        session: SessionId,
        acquire_id: RequestId,
        held: &HoldRef<'_>,
    ) {
        let kind = ChangeKind::Held {
            mode: held.mode,
            slot: held.slot,
            fence: held.fence,
            since_ms: held.since_ms,
            client_id: held.client_id.into(),
            value: held.value.into(),
        };
        let (name, token) = (Arc::clone(held.name), held.token);
        self.push_change(ChangeRecord { revision, name, session, acquire_id, token, kind });
    }

    fn push_change(&mut self, record: ChangeRecord) {
        self.wake(&record.name, record.revision);
        self.history_bytes += record.bytes();
        self.history.push_back(record);
        // Never evict any part of the latest revision.
        let last = self.history.back().map(|record| record.revision);
        while self.history_bytes > HISTORY_BYTES_MAX
            && let Some(oldest) = self.history.front().map(|record| record.revision)
            && Some(oldest) != last
        {
            while self.history.front().is_some_and(|record| record.revision == oldest) {
                let record = self.history.pop_front().expect("the history is not empty");
                self.history_bytes -= record.bytes();
            }
            self.compacted_through = oldest;
        }
    }

    /// Wakes the watchers of `name` and of each ancestor path.
    fn wake(&mut self, name: &str, revision: Revision) {
        let ancestors = name.rmatch_indices('/').map(|(end, _)| &name[..end]).filter(|path| !path.is_empty());
        let below = ancestors.filter_map(|path| self.asleep_by_prefix.remove(path));
        let woken = self.asleep.remove(name).into_iter().chain(below);
        self.awake.extend(woken.map(|keys| WakeGroup { since: Revision(revision.0 - 1), keys }));
    }

    /// Puts a watcher to sleep that is caught up through `revision`.
    fn fall_asleep(&mut self, key: Key, revision: Revision, now: Time) {
        let Some(watcher) = self.watchers.get_mut(&key) else { return };
        (watcher.since, watcher.notified_at, watcher.is_asleep) = (revision, now, true);
        if watcher.due.is_none() {
            watcher.due = Some(now + PROGRESS_INTERVAL);
            self.due.insert((now + PROGRESS_INTERVAL, key));
        }
        let asleep = if watcher.is_prefix { &mut self.asleep_by_prefix } else { &mut self.asleep };
        match asleep.get_mut(&watcher.path) {
            Some(keys) => drop(keys.insert(key)),
            None => drop(asleep.insert(watcher.path.clone(), BTreeSet::from([key]))),
        }
    }

    fn is_asleep(&self, key: Key) -> bool {
        let watcher = &self.watchers[&key];
        let asleep = if watcher.is_prefix { &self.asleep_by_prefix } else { &self.asleep };
        asleep.get(&watcher.path).is_some_and(|keys| keys.contains(&key))
    }

    /// Returns the next watcher that is due for a progress notification, and reschedules it.
    fn next_due(&mut self, now: Time) -> Option<Key> {
        while let Some((due, key)) = self.due.first().copied().filter(|(due, _)| *due <= now) {
            self.due.remove(&(due, key));
            let watcher = self.watchers.get_mut(&key).expect("a scheduled watcher exists");
            let is_due = watcher.notified_at + PROGRESS_INTERVAL <= now;
            let next = if is_due { now } else { watcher.notified_at } + PROGRESS_INTERVAL;
            watcher.due = Some(next);
            self.due.insert((next, key));
            if is_due {
                return Some(key);
            }
        }
        None
    }

    /// Removes a watcher. Its stale keys in `awake` and `blocked` are skipped later.
    fn remove(&mut self, key: Key) -> Option<Watcher> {
        let watcher = self.watchers.remove(&key)?;
        if let Some(due) = watcher.due {
            self.due.remove(&(due, key));
        }
        self.awaiting_revision.remove(&(watcher.at_least, key));
        let asleep = if watcher.is_prefix { &mut self.asleep_by_prefix } else { &mut self.asleep };
        if let Some(keys) = asleep.get_mut(&watcher.path) {
            keys.remove(&key);
            if keys.is_empty() {
                asleep.remove(&watcher.path);
            }
        }
        Some(watcher)
    }

    /// Removes all watchers of a closed connection.
    pub(crate) fn on_disconnected(&mut self, connection: ConnectionId) {
        let all = (connection, Correlation(0))..=(connection, Correlation(u64::MAX));
        let keys: Vec<Key> = self.watchers.range(all).map(|(key, _)| *key).collect();
        keys.into_iter().for_each(|key| drop(self.remove(key)));
        self.blocked.remove(&connection);
    }

    /// Resumes the watchers of a connection that has become writable.
    pub(crate) fn on_writable(&mut self, connection: ConnectionId) {
        if let Some(keys) = self.blocked.remove(&connection) {
            self.enqueue(keys);
        }
    }

    /// When the next notification is due.
    pub(crate) fn deadline(&self) -> Time {
        let due = self.due.first().map_or(Time::NEVER, |(due, _)| *due);
        self.paused_until.max(if self.awake.is_empty() { due } else { Time(0) })
    }
}

impl Cell {
    /// Registers a watch, on any replica. The first reply is sent once the replica reaches the requested
    /// revision.
    pub(super) fn on_watch(&mut self, call: Call, watch: &Watch<'_>, fx: &mut Effects) {
        let example = if watch.is_prefix { format!("{}/x", watch.path) } else { watch.path.to_owned() };
        if !self.check_owns_name(call, &example, fx) {
            return;
        }
        let key = (call.connection, call.correlation);
        let connection_keys = (call.connection, Correlation(0))..=(call.connection, Correlation(u64::MAX));
        if self.watches.watchers.contains_key(&key) {
            return self.reject(
                call,
                Status::Invalid,
                "correlation: already used by another watch on this connection",
                fx,
            );
        }
        if self.watches.watchers.range(connection_keys).count() >= WATCHES_PER_CONNECTION_MAX {
            return self.reject(call, Status::Limit, "watches per connection", fx);
        }
        let (path, is_prefix, since) = (watch.path.into(), watch.is_prefix, watch.since);
        // A watcher resuming from a more up-to-date replica waits for this one to catch up.
        let at_least = watch.at_least.max(since);
        let (is_asleep, notified_at, due) = (false, Time(0), None);
        // Notifications are event-driven, so exclude them from request latency metrics.
        let call = Call { since: RequestTime::Unsolicited, ..call };
        let watcher = Watcher { call, path, is_prefix, since, is_asleep, at_least, notified_at, due };
        self.watches.watchers.insert(key, watcher);
        if self.table.revision() < at_least {
            self.watches.awaiting_revision.insert((at_least, key));
        } else {
            self.watches.enqueue([key]);
        }
    }

    pub(super) fn on_unwatch(&mut self, call: Call, watch: Correlation, fx: &mut Effects) {
        self.watches.remove((call.connection, watch));
        self.reply(call, &Reply::Done, fx);
    }

    /// Adds an entry's changes to the history. Runs on every replica.
    pub(super) fn record_changes(&mut self, outcomes: &[Outcome]) {
        let revision = self.table.revision();
        for outcome in outcomes {
            match outcome {
                // Skip replayed grants, which carry an older token.
                Outcome::Reply { session, request_id, response: Response::Granted(grant) }
                    if grant.token.0 == revision.0 =>
                {
                    let held = self.table.held(*session, *request_id).expect("a newly granted hold exists");
                    self.watches.on_held(revision, *session, *request_id, &held);
                }
                Outcome::ValueChanged { session, acquire_id } => {
                    let held =
                        self.table.held(*session, *acquire_id).expect("a hold whose value changed exists");
                    self.watches.on_held(revision, *session, *acquire_id, &held);
                }
                Outcome::HoldEnded { session, acquire_id, name, token, reason, since_ms: _ } => {
                    mutant!(WatchForgetsEnds, { continue });
                    let (session, acquire_id, token) = (*session, *acquire_id, *token);
                    let (name, kind) = (Arc::clone(name), ChangeKind::Ended(*reason));
                    self.watches.push_change(ChangeRecord {
                        revision,
                        name,
                        session,
                        acquire_id,
                        token,
                        kind,
                    });
                }
                _ => {}
            }
        }
    }

    /// Sends pending notifications within the budget. Called once per iteration.
    pub(super) fn notify_watchers(&mut self, now: Time, fx: &mut Effects) {
        if now < self.watches.paused_until {
            return;
        }
        let revision = self.table.revision();
        while let Some((at_least, key)) = self.watches.awaiting_revision.first().copied()
            && at_least <= revision
        {
            self.watches.awaiting_revision.pop_first();
            self.watches.enqueue([key]);
        }
        let (mut budget, mut sent) = (Budget::new(), None);
        while budget.has_remaining()
            && let Some(key) = self.watches.next_awake()
        {
            if self.backpressure.is_writable(key.0) {
                budget.charge(key);
                self.notify(key, now, &mut sent, fx);
            } else {
                self.watches.blocked.entry(key.0).or_default().push(key);
            }
        }
        // A replica without a leader may be stale, so it sends no progress notifications.
        let is_current = self.raft.leader().is_some();
        let mut progress_budget = Budget::new();
        while progress_budget.has_remaining()
            && let Some(key) = self.watches.next_due(now)
        {
            progress_budget.charge(key);
            if is_current && self.backpressure.is_writable(key.0) && self.watches.is_asleep(key) {
                let watcher = self.watches.watchers.get_mut(&key).expect("a sleeping watcher exists");
                (watcher.since, watcher.notified_at) = (revision, now);
                let (call, rows, before) = (watcher.call, Rows::Slice(&[]), fx.bytes().len());
                let progress = Changes { revision, is_initial_state: false, is_complete: true, rows };
                self.reply(call, &Reply::Changes(progress), fx);
                self.charge_window(key.0, (fx.bytes().len() - before, UNSENT_BYTES_MAX), fx);
            }
        }
        if !budget.has_remaining() || !progress_budget.has_remaining() {
            self.watches.paused_until = now + NOTIFY_PAUSE;
        }
    }

    /// Sends a watcher its initial state or about one frame of changes, reusing `sent` if it matches.
    fn notify(&mut self, key: Key, now: Time, sent: &mut Option<SentBatch>, fx: &mut Effects) {
        let watcher = &self.watches.watchers[&key];
        let before = fx.bytes().len();
        match sent.take_if(|sent| sent.is_for(watcher)) {
            Some(same) => {
                for reply in same.replies.clone() {
                    fx.repeat_reply(reply, key.0, key.1);
                }
                *sent = Some(same);
            }
            None => *sent = self.send_update(watcher, fx),
        }
        let Some(SentBatch { through, is_caught_up, .. }) = *sent else {
            self.watches.remove(key);
            return;
        };
        self.charge_window(key.0, (fx.bytes().len() - before, UNSENT_BYTES_MAX), fx);
        if is_caught_up {
            self.watches.fall_asleep(key, through, now);
        } else {
            self.watches.watchers.get_mut(&key).expect("the watcher exists").since = through;
            self.watches.enqueue([key]);
        }
    }

    /// Builds and sends a watcher's next batch. Returns `None` if that ended the watch.
    fn send_update(&self, watcher: &Watcher, fx: &mut Effects) -> Option<SentBatch> {
        let revision = self.table.revision();
        let (call, since, first) = (watcher.call, watcher.since, fx.list().len());
        let sent = |(through, is_caught_up), fx: &Effects| SentBatch {
            path: watcher.path.clone(),
            is_prefix: watcher.is_prefix,
            since,
            through,
            is_caught_up,
            replies: first..fx.list().len(),
        };
        if since == Revision(0) {
            let Some(rows) = initial_state(&self.table, watcher) else {
                self.reject(
                    call,
                    Status::Limit,
                    "too many holds under this path; watch a more specific one",
                    fx,
                );
                return None;
            };
            self.send_batch(call, (revision, true), &rows, fx);
            return Some(sent((revision, true), fx));
        }
        if since < self.watches.compacted_through {
            self.reply(call, &Reply::Compacted, fx);
            return None;
        }
        let history = &self.watches.history;
        let (mut rows, mut bytes, mut through, mut is_caught_up) = (Vec::new(), 0, since, true);
        for record in history.range(history.partition_point(|record| record.revision <= since)..) {
            if record.revision > through {
                if bytes >= FRAME_BYTES {
                    is_caught_up = false;
                    break;
                }
                through = record.revision;
            }
            if watcher.matches(&record.name) {
                bytes += record.bytes();
                rows.push(record.change());
            }
        }
        let through = if is_caught_up { revision } else { through };
        if !rows.is_empty() {
            self.send_batch(call, (through, false), &rows, fx);
        }
        Some(sent((through, is_caught_up), fx))
    }

    /// Sends a batch in as many frames as it needs.
    fn send_batch(
        &self,
        call: Call,
        (revision, is_initial_state): (Revision, bool),
        rows: &[Change<'_>],
        fx: &mut Effects,
    ) {
        let mut left = rows;
        loop {
            let mut bytes = 0;
            let fits = left.iter().take(WATCH_ROWS_MAX).take_while(|row| {
                bytes += CHANGE_BYTES + row.variable_len();
                bytes <= FRAME_BYTES
            });
            let count = fits.count().max(1).min(left.len());
            let (part, rest) = left.split_at(count);
            let is_complete = rest.is_empty();
            let changes = Changes { revision, is_initial_state, is_complete, rows: Rows::Slice(part) };
            self.reply(call, &Reply::Changes(changes), fx);
            left = rest;
            if is_complete {
                return;
            }
        }
    }
}

/// The current holds that match a watcher, or `None` if they exceed [`STATE_BYTES_MAX`].
fn initial_state<'t>(table: &'t Table, watcher: &Watcher) -> Option<Vec<Change<'t>>> {
    let (mut rows, mut bytes) = (Vec::new(), 0);
    // Descendants need not sort directly after their parent: `/a-b` comes before `/a/b`.
    let from = if watcher.is_prefix { format!("{}/", watcher.path) } else { watcher.path.to_string() };
    for (name, lock) in table.locks_from(&from).take_while(|(name, _)| watcher.matches(name)) {
        for holder in lock.holders() {
            let row = Change::Held {
                name,
                session: holder.session,
                acquire_id: holder.acquire_id,
                mode: lock.mode().unwrap_or(Mode::Exclusive),
                slot: holder.slot,
                token: holder.token,
                fence: holder.fence,
                since_ms: holder.since_ms,
                client_id: holder.client_id,
                value: holder.value,
            };
            bytes += CHANGE_BYTES + row.variable_len();
            rows.push(row);
        }
        if bytes > STATE_BYTES_MAX {
            return None;
        }
    }
    Some(rows)
}
