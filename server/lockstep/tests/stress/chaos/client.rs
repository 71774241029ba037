//! Real clients that record their operations in a shared history.
//!
//! A request is recorded before it is sent, a reply after it arrives, and a local deadline together with the
//! current time. The history is therefore in real-time order.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lockstep_client::session::{Condition, Hold, Session};
use lockstep_client::{Client, Error, LossReason, clock};
use lockstep_sim::oracle::history::{Event, Tag};
use lockstep_sim::random::{Purpose, SimRng};
use lockstep_wire::request::Mode;
use lockstep_wire::{LogIndex, SessionId};

/// Number of contended locks.
const NAMES: u64 = 8;
/// Maximum TTL of short-lived sessions.
const TTL_MS_MAX: u64 = 3_000;
/// TTL of the keeper sessions, which must survive all faults.
pub(super) const KEPT_TTL_MS: u64 = 60_000;
/// Maximum number of holds per keeper.
const KEPT_MAX: usize = 40;

/// The events recorded by all clients.
#[derive(Debug, Default)]
pub(super) struct History {
    events: Mutex<Vec<Event>>,
    /// Allocates ids for acquires and reads.
    ids: AtomicU64,
    pub(super) stop: AtomicBool,
}

impl History {
    fn lock_events(&self) -> MutexGuard<'_, Vec<Event>> {
        self.events.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record(&self, event: Event) {
        self.lock_events().push(event);
    }

    fn next_id(&self) -> u64 {
        self.ids.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Records a write to the protected resource, with the holder's current local deadline.
    fn write(&self, tag: Tag, guard: &Hold) {
        let mut events = self.lock_events();
        let safe_until = guard.safe_until().0;
        events.push(Event::Wrote { tag, safe_until, now: clock::now().0 });
    }

    pub(super) fn is_over(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Returns whether each of `clients` has received a grant.
    pub(super) fn all_have_been_granted(&self, clients: Range<usize>) -> bool {
        let events = self.lock_events();
        let granted: BTreeSet<Tag> = events
            .iter()
            .filter_map(|event| if let Event::Granted { tag, .. } = event { Some(*tag) } else { None })
            .collect();
        let mut missing: BTreeSet<usize> = clients.collect();
        for event in events.iter() {
            if let Event::Requested { client, tag, .. } = event
                && granted.contains(tag)
            {
                missing.remove(client);
            }
        }
        missing.is_empty()
    }

    pub(super) fn events(&self) -> Vec<Event> {
        self.lock_events().clone()
    }
}

/// Returns the name of a contended lock.
fn name(number: u64) -> String {
    format!("/ls/chaos/{number}")
}

/// A client with its own RNG stream.
pub(super) struct Actor {
    pub(super) number: usize,
    pub(super) client: Client,
    pub(super) history: Arc<History>,
    pub(super) rng: SimRng,
}

impl Actor {
    pub(super) fn new(number: usize, client: Client, history: Arc<History>, seed: u64) -> Actor {
        Actor { number, client, history, rng: SimRng::new(seed, Purpose::Workload, number as u64) }
    }

    /// Opens a session. Returns `None` if the cell is unreachable.
    async fn open(&mut self, ttl_ms: u64) -> Option<Session> {
        let session = self.client.open_session(&name(0), Duration::from_millis(ttl_ms)).await.ok()?;
        self.history.record(Event::Opened { session: session.id().id });
        Some(session)
    }

    /// Repeatedly opens, uses and closes sessions until the run ends.
    pub(super) async fn churn(mut self) {
        while !self.history.is_over() {
            let ttl_ms = self.rng.between(1_000, TTL_MS_MAX);
            let Some(session) = self.open(ttl_ms).await else { continue };
            let id = session.id().id;
            while !self.history.is_over() && !matches!(session.condition(), Condition::Ended(_)) {
                if self.rng.percent(2) {
                    break;
                }
                self.act(&session).await;
                self.sleep_around(20).await;
            }
            if let Condition::Ended(loss) = session.condition() {
                self.record_end(id, loss);
            } else if session.close().await.is_ok() {
                self.history.record(Event::Ended { session: id });
            }
        }
    }

    fn record_end(&self, session: SessionId, loss: LossReason) {
        if let LossReason::Ended(_) = loss {
            self.history.record(Event::Ended { session });
        }
    }

    async fn sleep_around(&mut self, mean_ms: u64) {
        tokio::time::sleep(Duration::from_millis(self.rng.exponential(mean_ms))).await;
    }

    /// Reads or acquires a random lock.
    async fn act(&mut self, session: &Session) {
        let name = name(self.rng.below(NAMES));
        if self.rng.percent(25) {
            return self.read_lock(&name).await;
        }
        let mode = if self.rng.percent(40) { Mode::Shared } else { Mode::Exclusive };
        let wait_ms = self.rng.one_of(&[0, 50, 500, 3_000]);
        let tag = Tag(self.history.next_id());
        let acquire = self.client.lock(&name).value(tag.value()).wait(Duration::from_millis(wait_ms));
        let acquire = if mode == Mode::Shared { acquire.shared() } else { acquire };
        self.record_request(session, tag, &name, mode);
        // Cancel some acquires at a random point.
        let timeout_ms = if self.rng.percent(15) { self.rng.exponential(30) } else { 60_000 };
        match tokio::time::timeout(Duration::from_millis(timeout_ms), acquire.acquire_in(session)).await {
            Ok(Ok(guard)) => self.hold(tag, guard).await,
            Ok(Err(error)) => self.record_denied(tag, &error),
            Err(_) => {}
        }
    }

    fn record_request(&self, session: &Session, tag: Tag, name: &str, mode: Mode) {
        let client = self.number;
        let session = session.id().id;
        let name = name.to_owned();
        self.history.record(Event::Requested { client, session, tag, name, mode });
    }

    fn record_denied(&self, tag: Tag, error: &Error) {
        if matches!(error, Error::Busy { .. } | Error::TimedOut { .. } | Error::Unavailable { .. }) {
            self.history.record(Event::Denied { tag });
        }
    }

    /// Records a grant. Returns `false` if the hold is already lost.
    fn record_granted(&self, tag: Tag, guard: &Hold) -> bool {
        let (Ok(token), Ok(fence)) = (guard.token(), guard.fence()) else { return false };
        self.history.record(Event::Granted { tag, token, fence });
        true
    }

    /// Writes a few times without checking the lease, then releases or drops the hold.
    async fn hold(&mut self, tag: Tag, guard: Hold) {
        if !self.record_granted(tag, &guard) {
            return;
        }
        for _ in 0..self.rng.between(1, 4) {
            self.history.write(tag, &guard);
            // Sometimes hold for longer than the TTL.
            let mean_ms = if self.rng.percent(5) { 1_500 } else { 8 };
            self.sleep_around(mean_ms).await;
        }
        self.history.write(tag, &guard);
        if self.rng.percent(80) && guard.release().await.is_ok() {
            self.history.record(Event::Released { tag });
        }
    }

    async fn read_lock(&mut self, name: &str) {
        let read = self.history.next_id();
        self.history.record(Event::ReadStarted { read, name: name.to_owned() });
        if let Ok(info) = self.client.get(name).await {
            let holders =
                info.holders.iter().map(|held| (held.session.id, held.acquire_id, held.token)).collect();
            let revision = LogIndex(info.revision.0 & ((1 << 48) - 1));
            self.history.record(Event::ReadFinished { read, revision, holders });
        }
    }

    /// Runs a keeper: one long-lived session that accumulates locks and releases none.
    pub(super) async fn keep(mut self) -> Vec<(Tag, Hold)> {
        let mut kept = Vec::new();
        let session = loop {
            match self.open(KEPT_TTL_MS).await {
                Some(session) => break session,
                None => assert!(!self.history.is_over(), "keeper {} never had a session", self.number),
            }
        };
        while !self.history.is_over() {
            if kept.len() < KEPT_MAX {
                let tag = Tag(self.history.next_id());
                let name = format!("/ls/chaos/kept-{}-{}", self.number, tag.0);
                self.record_request(&session, tag, &name, Mode::Exclusive);
                match self.client.lock(&name).value(tag.value()).acquire_in(&session).await {
                    Ok(guard) if self.record_granted(tag, &guard) => kept.push((tag, guard)),
                    Ok(_) => {}
                    Err(error) => self.record_denied(tag, &error),
                }
            }
            for (tag, guard) in &kept {
                self.history.write(*tag, guard);
            }
            self.sleep_around(300).await;
        }
        kept
    }

    /// Checks that the cell still has every kept hold, then releases them.
    pub(super) async fn verify_and_release(&self, kept: Vec<(Tag, Hold)>) {
        for (tag, guard) in kept {
            assert!(guard.is_held(), "the keeper lost {}", guard.name());
            self.history.write(tag, &guard);
            let token = guard.token().expect("the lock is held");
            let checked = self
                .client
                .check(guard.name(), token, Some(guard.session().id()))
                .await
                .expect("no reply from the cell");
            assert!(checked.is_current, "{} with token {token} is lost: {checked:?}", guard.name());
            guard.release().await.expect("release failed");
            self.history.record(Event::Released { tag });
        }
    }

    /// Acquires and releases every contended lock once.
    pub(super) async fn acquire_each_lock(mut self) {
        let session = self.open(10_000).await.expect("the cell opens a session");
        for number in 0..NAMES {
            let tag = Tag(self.history.next_id());
            let name = name(number);
            self.record_request(&session, tag, &name, Mode::Exclusive);
            let guard = self
                .client
                .lock(&name)
                .value(tag.value())
                .wait(Duration::from_secs(15))
                .acquire_in(&session)
                .await;
            let guard = guard.unwrap_or_else(|error| panic!("after healing: {error}"));
            assert!(self.record_granted(tag, &guard), "{name} was granted and is lost");
            guard.release().await.expect("release failed");
            self.history.record(Event::Released { tag });
        }
        let id = session.id().id;
        session.close().await.expect("a session can be closed");
        self.history.record(Event::Ended { session: id });
    }
}
