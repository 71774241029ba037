//! The decisions of one worker, from the grant of `NAME/members` until its session closes.
//!
//! A slot is released only after its work has returned or it is lost. The same holds for the session.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lockstep_wire::{SessionName, mutant};

use super::pool::WorkerInfo;
use crate::time::Time;
use crate::watch::SILENCE_MS_MAX;

/// Half of a session's request window, which leaves room for its other requests.
const WAITS_MAX: usize = 32;
const BACKOFF_MS_MIN: u64 = 50;
const BACKOFF_MS_MAX: u64 = 5_000;

/// Identifies an acquire of a slot, and then its hold and its work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClaimId(pub u64);

/// A command for the driver of a [`Balancer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Queue for a slot in the worker's session, for one TTL. The limit tells a long queue from a cell that
    /// keeps asking for retries.
    Acquire(ClaimId),
    /// Cancel the acquire, and release its slot if it was granted.
    Cancel(ClaimId),
    /// Ask the work to stop, and then call [`Balancer::on_ended`]. Unless the worker is
    /// [lost](Departure::Lost), the fence stays valid meanwhile.
    Stop(ClaimId),
    /// Release the slot.
    Release(ClaimId),
    /// Publish that the worker is leaving, and retry until that succeeds.
    MarkLeaving,
    /// Close the session.
    Close,
}

/// Why a worker leaves its pool. A later variant overrides an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Departure {
    /// The application or an operator asked for it.
    Requested,
    /// Its acquires have failed for one TTL.
    CannotAcquire,
    /// Its watch has been broken for one TTL.
    CannotWatch,
    /// It lost `NAME/members`, or its local deadline passed.
    Lost,
}

/// Delays the next attempt at joining or working: 50 ms, doubling up to 5 s.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backoff {
    delay_ms: u64,
}

impl Backoff {
    /// Returns the delay after an attempt. One that lasted 5 s resets it.
    pub fn next_ms(&mut self, lasted_ms: u64) -> u64 {
        let doubled = if lasted_ms < BACKOFF_MS_MAX { self.delay_ms * 2 } else { 0 };
        self.delay_ms = doubled.clamp(BACKOFF_MS_MIN, BACKOFF_MS_MAX);
        self.delay_ms
    }
}

/// Acquires that have failed with no success in between.
#[derive(Debug)]
struct Failures {
    /// When the first one started.
    since: Time,
    backoff: Backoff,
}

/// Moves one worker towards its quota.
#[derive(Debug)]
pub struct Balancer {
    session: SessionName,
    ttl_ms: u64,
    /// `None` until a view contains this worker. An earlier view may lack workers with another count.
    quota: Option<usize>,
    departure: Option<Departure>,
    is_closed: bool,
    claims_started: u64,
    /// The start of each pending acquire.
    waiting: BTreeMap<ClaimId, Time>,
    running: BTreeSet<ClaimId>,
    stopping: BTreeSet<ClaimId>,
    steps: VecDeque<Step>,
    /// No acquire starts before this time.
    paused_until: Option<Time>,
    failures: Option<Failures>,
    last_contact: Time,
}

impl Balancer {
    /// Creates the state of a worker that has just been granted `NAME/members` in `session`.
    pub fn new(session: SessionName, ttl_ms: u64, now: Time) -> Balancer {
        Balancer {
            session,
            ttl_ms,
            quota: None,
            departure: None,
            is_closed: false,
            claims_started: 0,
            waiting: BTreeMap::new(),
            running: BTreeSet::new(),
            stopping: BTreeSet::new(),
            steps: VecDeque::new(),
            paused_until: None,
            failures: None,
            last_contact: now,
        }
    }

    /// Handles a complete view of the pool's workers.
    pub fn on_view(&mut self, workers: &[WorkerInfo]) {
        match workers.iter().find(|worker| worker.hold.session == self.session) {
            Some(own) => self.quota = Some(own.quota as usize),
            None if self.quota.is_some() => self.leave(Departure::Lost),
            None => {}
        }
    }

    /// Records the time of the watch's latest message.
    pub fn on_contact(&mut self, at: Time) {
        self.last_contact = self.last_contact.max(at);
    }

    /// Handles a grant. Returns whether to start its work, which is false if the acquire was cancelled.
    pub fn on_granted(&mut self, claim: ClaimId) -> bool {
        self.failures = None;
        self.waiting.remove(&claim).is_some() && self.running.insert(claim)
    }

    /// Handles an acquire that timed out in the queue, because all slots are taken.
    pub fn on_timed_out(&mut self, claim: ClaimId) {
        self.failures = None;
        self.waiting.remove(&claim);
    }

    /// Handles any other failure of an acquire.
    pub fn on_failed(&mut self, claim: ClaimId, now: Time) {
        let Some(started) = self.waiting.remove(&claim) else { return };
        let failures = self.failures.get_or_insert(Failures { since: started, backoff: Backoff::default() });
        let gives_up_at = failures.since.plus_ms(self.ttl_ms);
        if now < gives_up_at {
            self.paused_until
                .get_or_insert_with(|| now.plus_ms(failures.backoff.next_ms(0)).min(gives_up_at));
        } else if self.waiting.values().any(|other| *other < started) {
            // An older acquire may be queued, which only its outcome shows.
            self.paused_until.get_or_insert(now.plus_ms(BACKOFF_MS_MIN));
        } else {
            self.leave(Departure::CannotAcquire);
        }
    }

    /// Handles the loss of one slot, a request to release it, or work that resigns.
    pub fn on_interrupted(&mut self, claim: ClaimId, now: Time) {
        if self.running.contains(&claim) {
            let step = self.stop(claim);
            self.steps.push_back(step);
            // Work that always resigns must not flood the cell.
            self.paused_until.get_or_insert(now.plus_ms(BACKOFF_MS_MIN));
        }
    }

    /// Handles the return of work that was stopped, or the loss of its slot. Either makes room for another
    /// slot.
    pub fn on_ended(&mut self, claim: ClaimId) {
        if self.stopping.remove(&claim) {
            self.steps.push_back(Step::Release(claim));
        }
    }

    /// Starts leaving the pool.
    pub fn leave(&mut self, departure: Departure) {
        if self.is_closed {
            return;
        }
        if self.departure.is_none() && departure != Departure::Lost {
            self.steps.push_back(Step::MarkLeaving);
        }
        self.departure = self.departure.max(Some(departure));
    }

    /// Returns the next step. Drain this after every input, and at [`Balancer::deadline`].
    pub fn poll_step(&mut self, now: Time) -> Option<Step> {
        self.paused_until.take_if(|until| *until <= now);
        if self.departure.is_none() && self.watch_deadline() <= now {
            self.leave(Departure::CannotWatch);
        }
        if let Some(step) = self.steps.pop_front() {
            return Some(step);
        }
        let quota = if self.departure.is_some() { 0 } else { self.quota.unwrap_or(0) };
        if self.running.len() >= quota {
            self.failures = None;
        }
        let kept = self.waiting.len() + self.running.len();
        if kept > quota {
            // The newest work has the least state to lose.
            return match self.waiting.pop_last() {
                Some((claim, _)) => Some(Step::Cancel(claim)),
                None => Some(self.stop(*self.running.last()?)),
            };
        }
        if kept + self.stopping.len() < quota && self.waiting.len() < WAITS_MAX && self.paused_until.is_none()
        {
            self.claims_started += 1;
            let claim = ClaimId(self.claims_started);
            self.waiting.insert(claim, now);
            return Some(Step::Acquire(claim));
        }
        let may_close = self.departure? == Departure::Lost || self.stopping.is_empty();
        if may_close && !self.is_closed {
            self.is_closed = true;
            return Some(Step::Close);
        }
        None
    }

    /// Returns when [`Balancer::poll_step`] must be called next.
    pub fn deadline(&self) -> Option<Time> {
        self.departure.is_none().then(|| self.watch_deadline().min(self.paused_until.unwrap_or(Time::NEVER)))
    }

    /// Returns why the worker is leaving, if it is.
    pub fn departure(&self) -> Option<Departure> {
        self.departure
    }

    /// Returns whether the session is closing. The worker may then join again, even if lost work is still
    /// running.
    pub fn has_left(&self) -> bool {
        self.is_closed
    }

    /// Returns the minimum delay before joining again. Each join of a stalled worker interrupts other
    /// workers.
    pub fn rejoin_delay_ms(&self) -> u64 {
        match self.departure {
            Some(Departure::CannotAcquire | Departure::CannotWatch) => self.ttl_ms,
            Some(Departure::Requested | Departure::Lost) | None => 0,
        }
    }

    fn stop(&mut self, claim: ClaimId) -> Step {
        self.running.remove(&claim);
        self.stopping.insert(claim);
        mutant!(SlotReleasedBeforeReturn, { self.on_ended(claim) });
        Step::Stop(claim)
    }

    /// An idle watch is silent for seconds, so the TTL counts from when the client gives its connection up.
    fn watch_deadline(&self) -> Time {
        self.last_contact.plus_ms(SILENCE_MS_MAX + self.ttl_ms)
    }
}
