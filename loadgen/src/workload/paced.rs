//! An open-loop workload of uncontended pairs (acquire and release) and reads, with Poisson arrivals.
//!
//! Every scheduled request gets exactly one outcome; see [`ScheduledPhase`].

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use lockstep_client_core::{CallId, Event, Outcome, SessionKey, Time};
use lockstep_local::cleanup::is_interrupted;

use super::connection::{Connection, SessionChange};
use super::{Sessions, Workload, exclusive, failure};
use crate::measure::{ClientIndex, Lease, NameIndex, Operation, ScheduledPhase};

/// Acquire timeout. The locks are uncontended.
const WAIT_MS: u32 = 10_000;
/// Maximum writes in flight per connection. The rest wait in the generator, where they delay no keep-alive.
pub(crate) const WRITES_MAX: u32 = 256;
/// Bounds the work of one tick when the generator is behind.
const ARRIVALS_PER_TICK_MAX: usize = 1_024;

/// The parameters that hold in every phase.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pacing {
    /// Reads per second.
    pub(crate) reads: u32,
    /// Arrivals are scheduled for the next multiple of this, so that they share wakeups and packets. Those
    /// cost more CPU time than the writes themselves.
    pub(crate) step_ms: u64,
    /// A pair counts as unsent if no client becomes free within this time.
    pub(crate) backlog_timeout_ms: u64,
    /// Marks load that only disturbs another group. Its writes stay out of the run's tally.
    pub(crate) is_noise: bool,
}

impl Default for Pacing {
    fn default() -> Pacing {
        Pacing { reads: 0, step_ms: 1, backlog_timeout_ms: 10_000, is_noise: false }
    }
}

/// A scheduled request without an outcome.
#[derive(Debug)]
struct Request {
    operation: Operation,
    due: Time,
    phase: Arc<ScheduledPhase>,
}

/// An acquire or release in flight.
struct Write {
    client: u32,
    session: SessionKey,
    request: Request,
}

/// The clients of one connection.
pub(super) struct Paced {
    connection: Connection,
    pacing: Pacing,
    /// Sessions without a pending call. Lost ones are skipped when they come up.
    free: Vec<SessionKey>,
    writes: HashMap<CallId, Write>,
    reads: HashMap<CallId, Request>,
    /// Reads to repeat after a move.
    moved_reads: Vec<Request>,
    /// Acquires that are waiting for a free client.
    backlog: VecDeque<Request>,
    /// The current or most recent phase.
    phase: Option<Arc<ScheduledPhase>>,
    phases_started: usize,
    /// The next arrival, or `None` between phases.
    next: Option<Time>,
    /// The core's refusals that have been recorded.
    refusals: u64,
}

impl Paced {
    pub(super) fn new(connection: Connection, pacing: Pacing) -> Paced {
        Paced {
            connection,
            pacing,

            free: Vec::new(),
            writes: HashMap::new(),
            reads: HashMap::new(),
            moved_reads: Vec::new(),
            backlog: VecDeque::new(),
            phase: None,
            phases_started: 0,
            next: None,
            refusals: 0,
        }
    }

    /// Draws from the open interval (0, 1).
    fn uniform(&mut self) -> f64 {
        (f64::from(self.connection.rng.below_u32(1 << 24)) + 0.5) / f64::from(1 << 24)
    }

    /// Returns the pairs and reads per second of all connections.
    fn arrival_rate(&self, phase: &ScheduledPhase) -> f64 {
        f64::from(phase.spec.rate) / 2.0 + f64::from(self.pacing.reads)
    }

    #[expect(clippy::cast_possible_truncation, reason = "the cast saturates, so a zero rate means never")]
    fn next_arrival(&mut self, after: Time, phase: &ScheduledPhase) -> Time {
        let group = &self.connection.group;
        let weight = if phase.spec.is_hot {
            usize::from(self.connection.cell() == 0) * group.namespaces.len()
        } else {
            1
        };
        let per_second = self.arrival_rate(phase) * weight as f64 / group.placements.len() as f64;
        after.plus_ns((-self.uniform().ln() * 1e9 / per_second) as u64)
    }

    fn scheduled_time(&self, arrival: Time) -> Time {
        arrival.0.checked_next_multiple_of(self.pacing.step_ms * 1_000_000).map_or(Time::NEVER, Time)
    }

    /// Returns the time of the next arrival, or of the next start or end of a phase.
    fn next_due(&self) -> Option<Time> {
        match self.next.zip(self.phase.as_ref()) {
            Some((next, phase)) => Some(self.scheduled_time(next).min(phase.until())),
            None => self.connection.group.phase(self.phases_started).map(|phase| phase.from),
        }
    }

    /// Handles the event at [`Paced::next_due`].
    fn advance(&mut self, core: &mut impl Sessions, now: Time) {
        let Some((arrival, phase)) = self.next.take().zip(self.phase.clone()) else {
            let phase = self.connection.group.phase(self.phases_started).expect("a phase is due");
            self.next = Some(self.next_arrival(phase.from, &phase));
            self.phase = Some(phase);
            self.phases_started += 1;
            return;
        };
        let due = self.scheduled_time(arrival);
        if due >= phase.until() {
            return phase.on_connection_done();
        }
        self.next = Some(self.next_arrival(arrival, &phase));
        let is_read = self.uniform() * self.arrival_rate(&phase) < f64::from(self.pacing.reads);
        let operation = if is_read { Operation::Read } else { Operation::Acquire };
        phase.on_scheduled(operation, due, now);
        let request = Request { operation, due, phase };
        if is_read {
            self.read(request, core, now);
        } else {
            self.backlog.push_back(request);
        }
    }

    fn read(&mut self, request: Request, core: &mut impl Sessions, now: Time) {
        let clients = self.connection.clients.clone();
        let client = clients.start + self.connection.rng.below_u32(clients.end - clients.start);
        let name = self.connection.lock_name(client);
        self.reads.insert(core.read(name, now), request);
    }

    /// Opens missing sessions, and assigns the oldest backlog entries to free clients.
    fn dispatch(&mut self, core: &mut impl Sessions, now: Time) {
        while let Some(request) = self.moved_reads.pop() {
            self.read(request, core, now);
        }
        self.connection.open_sessions(core, now);
        let timeout_ms = self.pacing.backlog_timeout_ms;
        while self.backlog.front().is_some_and(|request| now.ms_since(request.due) > timeout_ms)
            && let Some(request) = self.backlog.pop_front()
        {
            self.on_failure(&request, "UNSENT", "", now);
        }
        while !self.backlog.is_empty()
            && self.writes.len() < WRITES_MAX as usize
            && let Some(session) = self.free.pop()
        {
            if let Some(client) = self.connection.client_of(session)
                && let Some(request) = self.backlog.pop_front()
            {
                let options = exclusive(self.connection.lock_name(client), WAIT_MS);
                self.writes.insert(core.acquire(session, options, now), Write { client, session, request });
            }
        }
    }

    fn record_refusals(&mut self, core: &impl Sessions, now: Time) {
        let recorded = std::mem::replace(&mut self.refusals, core.refusals());
        let Some(phase) = &self.phase else { return };
        for _ in recorded..self.refusals {
            if self.pacing.is_noise {
                // Later refusals would inflate the rate of attempts.
                if now < phase.until() {
                    phase.on_refused(now);
                }
                continue;
            }
            phase.on_refused(now);
            self.connection.recorder.on_scheduled_failure(Operation::Acquire, "REFUSED", "", now);
        }
    }

    fn on_failure(&self, request: &Request, kind: &str, detail: &str, now: Time) {
        request.phase.on_outcome(request.operation, request.due, None);
        if !self.pacing.is_noise {
            self.connection.recorder.on_scheduled_failure(request.operation, kind, detail, now);
        }
    }

    fn record(&self, request: &Request, outcome: &Outcome, now: Time) {
        if !matches!(outcome, Outcome::Granted(_) | Outcome::Released | Outcome::Lock(_)) {
            let (kind, detail) = failure::describe(outcome);
            return self.on_failure(request, kind, &detail, now);
        }
        request.phase.on_outcome(request.operation, request.due, Some(now));
        if request.operation != Operation::Read
            && let Some(phase) = &self.phase
        {
            phase.on_write_completed(now);
        }
        if !self.pacing.is_noise {
            self.connection.recorder.on_scheduled_success(request.operation, request.due, now);
        }
    }

    fn on_finished(&mut self, call: CallId, outcome: &Outcome, core: &mut impl Sessions, now: Time) {
        if let Some(Write { client, session, request }) = self.writes.remove(&call) {
            self.record(&request, outcome, now);
            let Outcome::Granted(grant) = outcome else { return self.free.push(session) };
            // The client releases the lock at once.
            let lease = Lease { client: ClientIndex(client), token: grant.token, until: now };
            self.connection.group.checker.on_granted(NameIndex(client), lease, now);
            let release = Request { operation: Operation::Release, due: now, ..request };
            self.writes.insert(core.release(call, now), Write { client, session, request: release });
        } else if let Some(request) = self.reads.remove(&call) {
            self.record(&request, outcome, now);
        }
    }
}

impl<C: Sessions> Workload<C> for Paced {
    fn on_moved(&mut self, core: &mut C, now: Time) {
        self.connection.close_sessions(core, now);
        self.free.clear();
        self.refusals = 0;
        for Write { request, .. } in std::mem::take(&mut self.writes).into_values() {
            match request.operation {
                // The namespace could not have left before.
                Operation::Release => self.record(&request, &Outcome::Released, now),
                _ => self.backlog.push_back(request),
            }
        }
        self.backlog.make_contiguous().sort_by_key(|request| request.due);
        self.moved_reads.extend(self.reads.drain().map(|(_, request)| request));
    }

    fn on_event(&mut self, event: Event, core: &mut C, now: Time) {
        if self.connection.is_closing {
            return;
        }
        self.record_refusals(core, now);
        if let Some(SessionChange::Opened { session, .. }) = self.connection.on_event(&event, core, now) {
            self.connection.on_ready(session);
            self.free.push(session);
        }
        match event {
            Event::Finished { call, outcome } => self.on_finished(call, &outcome, core, now),
            Event::Confirmed { sessions, sent_at } => {
                self.connection.recorder.on_keep_alive(sessions, sent_at, now);
            }
            _ => {}
        }
        self.dispatch(core, now);
    }

    fn on_tick(&mut self, core: &mut C, now: Time) {
        self.record_refusals(core, now);
        for _ in 0..ARRIVALS_PER_TICK_MAX {
            if self.next_due().is_none_or(|due| due > now) {
                break;
            }
            self.advance(core, now);
        }
        self.dispatch(core, now);
    }

    fn deadline(&self) -> Option<Time> {
        self.connection
            .deadline()
            .into_iter()
            .chain(self.next_due())
            .min()
            .filter(|_| !self.connection.is_closing)
    }

    fn close(&mut self, core: &mut C, now: Time) {
        self.connection.close(core, now);
        if !is_interrupted() {
            self.backlog.iter().for_each(|request| self.on_failure(request, "UNSENT", "", now));
            let writes = self.writes.values().map(|write| &write.request);
            for request in writes.chain(self.reads.values()).chain(&self.moved_reads) {
                self.on_failure(request, "UNANSWERED", "", now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use lockstep_client_core::ClientCore;

    use super::*;
    use crate::measure::{LATENCY_US_MAX, Phase};
    use crate::workload::connection::testing::{START, connection, core, finish_opens};

    #[test]
    fn arrivals_share_ticks_and_keep_their_rate() {
        let mut paced = Paced::new(connection(1), Pacing::default());
        let mut core = core();
        paced.on_tick(&mut core, START);
        let phase = paced.connection.group.schedule(Phase::paced("steady", 100, 100_000), START);
        let mut ticks = 0;
        while let Some(now) = Workload::<ClientCore>::deadline(&paced).filter(|_| ticks < 1_000) {
            paced.on_tick(&mut core, now);
            ticks += 1;
        }
        let lag = phase.summarize().send_lag;
        assert!(ticks == 101 && (4_600..5_400).contains(&lag.count) && lag.max_us == 0, "{ticks}: {lag:?}");
    }

    #[test]
    fn unsent_and_unanswered_requests_are_infinitely_slow() {
        let mut paced = Paced::new(connection(1), Pacing::default());
        let mut core = core();
        paced.on_tick(&mut core, START);
        let opened = finish_opens(&paced.connection, &Outcome::Opened { ttl_ms: 10_000 }).remove(0);
        paced.on_event(opened, &mut core, START);
        let phase = paced.connection.group.schedule(Phase::paced("steady", 1_000, 1_000), START);
        let late = START.plus_ms(2_000);
        paced.on_tick(&mut core, late);
        let report = phase.summarize();
        assert!((400..600).contains(&report.failed) && report.acquire.p50_us >= LATENCY_US_MAX, "{report:?}");
        assert!(report.is_backlog_growing && report.send_lag.p50_us > 1_000_000, "{report:?}");

        paced.close(&mut core, late);
        let recorder = &paced.connection.recorder;
        assert_eq!((recorder.errors("UNANSWERED"), recorder.errors("UNSENT")), (1, report.failed - 1));
        let latencies = recorder.tally.borrow().timeline.total(Operation::Acquire);
        assert_eq!(latencies.count_at(LATENCY_US_MAX), report.failed);
    }
}
