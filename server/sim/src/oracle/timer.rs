//! Checks waits, leases, max-holds, delays and the grace period in true time (semantics.md, sections 12 to
//! 14).
//!
//! - No timer fires before its requested duration, or a validity stated in a reply, is over.
//! - A holder's local deadline precedes that time even if the clocks drift apart at the highest permitted
//!   rate. This is checked at the grant, so a short run covers a 24-hour lease.
//! - A delay blocks conflicting grants from the moment that its hold or session ends.
//! - Every timer fires within the bound in `docs/design/cell-time.md`.
//!
//! This oracle never reads cell time. All times are in ns.

mod period;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use lockstep_core::table::{Durations, Outcome, Response, Table};
use lockstep_wire::RequestId;
use lockstep_wire::entry::{AdminCommand, Command, TimeCommand};
use lockstep_wire::lease::HoldOptions;
use lockstep_wire::reply::{EndReason, Grant};
use lockstep_wire::request::{Acquire, Mode};

use super::leadership::Leadership;
use super::lease::Unified;
use super::once::RequestKey;
use super::{Verdict, violated};
use period::{LATE_MAX, MS, Period, lost_to_failovers};

/// The lower bound.
pub const EARLY: &str = "no timer fires early (semantics.md, section 12)";
/// The upper bound.
pub const LATE: &str = "a timer fires within its bound (semantics.md, section 12)";
/// Lock-delay and min-hold.
pub const DELAYS: &str = "a delay blocks conflicting grants (semantics.md, section 14)";
/// The client's side of the lower bound.
pub const LOCAL_DEADLINE: &str = "a holder's deadline precedes its timer (semantics.md, section 12)";
const QUEUED_LEASE_MS: u32 = 30_000;

/// The true times of an entry.
#[derive(Clone, Copy, Debug, Default)]
pub struct EntryTime {
    /// When its leader read the clock for the iteration that appended it.
    pub appended: u64,
    /// When the first replica applied it.
    pub committed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Waiting,
    Unconfirmed,
    Held,
    /// Its session has ended, but it has not been reaped.
    Dead,
    Delay,
}

#[derive(Debug)]
struct Claim {
    name: String,
    mode: Mode,
    slot: u16,
    options: HoldOptions,
    /// The TTL that created a lease.
    ttl_ms: Option<u32>,
    stage: Stage,
    /// The stage ends when any of these is over: wait timeouts, or the max-hold.
    limits: Vec<Period>,
    /// The stage also ends when all of these are over: a lease's TTLs, or the lock-delay and min-hold.
    extensions: Vec<Period>,
    min_hold: Option<Period>,
}

impl Claim {
    /// Evaluates `time` for the period that ends the stage.
    fn end<T: Ord>(&self, time: impl Fn(&Period) -> T) -> Option<T> {
        self.limits.iter().map(&time).chain(self.extensions.iter().map(&time).max()).min()
    }

    fn earliest(&self) -> Option<u64> {
        self.end(|period| period.earliest)
    }

    fn is_delaying(&self, at: u64) -> bool {
        matches!(self.stage, Stage::Dead | Stage::Delay) && self.earliest() > Some(at)
    }
}

/// The start of the periods of the current entry.
#[derive(Clone, Copy, Debug, Default)]
struct Start {
    time: EntryTime,
    /// Total time that the bound grants for sliced reaping, and for failovers without disk space.
    excused: u64,
}

impl Start {
    fn period(self, ms: u32) -> Period {
        let length = u64::from(ms) * MS;
        let earliest = self.time.appended + length - length / 2_000;
        Period { length, earliest, committed: self.time.committed, excused: self.excused }
    }

    fn option(self, ms: u32) -> Option<Period> {
        (ms > 0).then(|| self.period(ms))
    }
}

/// The timers of one cell.
#[derive(Debug, Default)]
pub struct Timers {
    start: Start,
    claims: BTreeMap<RequestKey, Claim>,
    /// The end of the validity that replies stated for each hold with a timer. Kept after the hold ends.
    promises: BTreeMap<RequestKey, u64>,
    /// The unfinished grace periods by namespace. The default has the empty name.
    grace: BTreeMap<String, Period>,
    last_tick: u64,
    /// The last time at which a disk was known to be full.
    last_full: Option<u64>,
}

impl Timers {
    /// Replaces all timers with the grace periods of a cell restored at `now`.
    pub fn on_restored(&mut self, now: u64, grace: &Durations) {
        self.claims.clear();
        self.start.time = EntryTime { appended: now, committed: now };
        let periods = grace.exceptions().chain([("", grace.default_ms())]);
        self.grace = periods
            .filter_map(|(namespace, ms)| Some((namespace.to_owned(), self.start.option(ms)?)))
            .collect();
    }

    /// Records that a disk is full at `now`, which may suspend periodic ticks.
    pub fn on_disk_full(&mut self, now: u64) {
        self.last_full = Some(now);
    }

    /// The most by which a timer that was running at `since` may have been extended.
    pub fn uncounted_since(&self, since: u64, leadership: &Leadership) -> u64 {
        LATE_MAX + lost_to_failovers(since, leadership) + self.start.excused
    }

    /// Whether a hold was granted with a TTL or a max-hold.
    pub fn has_timer(&self, id: RequestKey) -> bool {
        self.promises.contains_key(&id)
    }

    /// The lock name of each lease and delay.
    pub fn sessionless(&self) -> impl Iterator<Item = &str> {
        let claims =
            self.claims.values().filter(|claim| claim.ttl_ms.is_some() || claim.stage == Stage::Delay);
        claims.map(|claim| claim.name.as_str())
    }

    /// Checks a committed entry. `table` is the state after applying it.
    ///
    /// # Errors
    ///
    /// Fails if the entry fires a timer early or ignores a delay.
    pub fn on_entry(&mut self, time: EntryTime, entry: &Unified<'_>, table: &Table) -> Verdict {
        self.start.time = time;
        match entry.command {
            Command::Time(TimeCommand::Tick { .. }) => self.last_tick = time.appended,
            Command::Time(TimeCommand::Reap { .. }) => self.start.excused += time.committed - time.appended,
            Command::Noop if self.last_full >= Some(self.last_tick) => {
                self.start.excused += time.appended.saturating_sub(self.last_tick);
                self.last_tick = time.appended;
            }
            Command::Admin(AdminCommand::EndGracePeriod { namespace: "" }) => self.grace.clear(),
            Command::Admin(AdminCommand::EndGracePeriod { namespace })
                if entry.outcomes.contains(&Outcome::Done) =>
            {
                self.grace.remove(namespace);
            }
            Command::Admin(AdminCommand::ClearDelay(hold)) if entry.outcomes.contains(&Outcome::Done) => {
                self.claims.remove(&(hold.session, hold.acquire_id));
            }
            _ => {}
        }
        for (namespace, grace) in &self.grace {
            if table.grace_left_ms(namespace) == 0 && time.appended < grace.earliest {
                return violated(
                    EARLY,
                    format!("the grace period of {namespace:?} ends at {}: {grace:?}", time.appended),
                );
            }
        }
        self.grace.retain(|namespace, _| table.grace_left_ms(namespace) > 0);
        entry.outcomes.iter().try_for_each(|outcome| self.on_outcome(entry, outcome))?;
        self.remove_ended_delays(table)
    }

    fn on_outcome(&mut self, entry: &Unified<'_>, outcome: &Outcome) -> Verdict {
        let ttl_ms = entry.lease.map(|(_, ttl_ms)| ttl_ms);
        match (outcome, &entry.command) {
            (&Outcome::Reply { session, request_id, response }, Command::Acquire(acquire)) => {
                self.on_acquire((session, request_id), acquire, ttl_ms, response)?;
            }
            (&Outcome::Reply { session, request_id, response }, _) => match response {
                Response::Granted(grant) => self.on_granted((session, request_id), &grant, None)?,
                Response::TimedOut | Response::Cancelled | Response::Moved(_) => {
                    if response == Response::TimedOut {
                        self.check_fired((session, request_id))?;
                    }
                    self.claims.remove(&(session, request_id));
                }
                _ => {}
            },
            (Outcome::LeaseReply { response: Response::Granted(grant), .. }, _) => {
                let (id, _) = entry.lease.expect("a renewal has a lease");
                self.on_granted((id, RequestId::LEASE), grant, ttl_ms)?;
            }
            (&Outcome::HoldEnded { session, acquire_id, reason, delay_ms, .. }, _) => {
                if reason == EndReason::MaxHold
                    || (reason, acquire_id) == (EndReason::Expired, RequestId::LEASE)
                {
                    self.check_fired((session, acquire_id))?;
                }
                if let Some(claim) = self.claims.get_mut(&(session, acquire_id)) {
                    end_hold(claim, Stage::Delay, reason, self.start);
                    // A min-hold has no timer until now, so its lateness counts from this entry.
                    claim.extensions.push(Period { earliest: 0, ..self.start.period(delay_ms) });
                }
            }
            (&Outcome::SessionEnded { session, reason, .. }, _) => self.claims.retain(|(owner, _), claim| {
                if *owner == session && claim.stage == Stage::Held {
                    end_hold(claim, Stage::Dead, reason, self.start);
                }
                *owner != session || claim.stage != Stage::Waiting
            }),
            (_, _) => {}
        }
        Ok(())
    }

    fn on_acquire(
        &mut self,
        id: RequestKey,
        acquire: &Acquire<'_>,
        ttl_ms: Option<u32>,
        response: Response,
    ) -> Verdict {
        if !matches!(response, Response::Granted(_) | Response::Queued { .. }) {
            return Ok(());
        }
        let claim = self.claims.entry(id).or_insert_with(|| Claim {
            name: acquire.name.to_owned(),
            mode: acquire.mode,
            slot: 0,
            options: acquire.options,
            ttl_ms,
            stage: Stage::Waiting,
            limits: Vec::new(),
            extensions: Vec::new(),
            min_hold: None,
        });
        if let Response::Granted(grant) = response {
            return self.on_granted(id, &grant, ttl_ms);
        }
        claim.limits.push(self.start.period(acquire.wait_ms));
        claim.extensions = Vec::from_iter(ttl_ms.map(|_| self.start.period(QUEUED_LEASE_MS)));
        Ok(())
    }

    /// Handles a grant, a replay or a renewal. `ttl_ms` is set if the entry is the lease's own command.
    fn on_granted(&mut self, id: RequestKey, grant: &Grant, ttl_ms: Option<u32>) -> Verdict {
        let start = self.start;
        let Some(claim) = self.claims.get_mut(&id) else { return Ok(()) };
        let is_new = claim.stage == Stage::Waiting;
        if is_new {
            claim.stage = Stage::Held;
            claim.slot = grant.slot;
            claim.limits = Vec::from_iter(start.option(claim.options.max_hold_ms));
            claim.min_hold = start.option(claim.options.min_hold_ms);
            if let (Some(queued), Some(ttl_ms)) = (claim.extensions.first_mut(), claim.ttl_ms) {
                // Either period is an upper bound.
                *queued = std::cmp::min_by_key(*queued, start.period(ttl_ms), |period| period.earliest);
                claim.stage = Stage::Unconfirmed;
            }
        }
        if let Some(ttl) = ttl_ms.and_then(|ttl_ms| start.option(ttl_ms)) {
            claim.stage = Stage::Held;
            claim.extensions.push(ttl);
        }
        if claim.earliest().is_some() {
            let promise = self.promises.entry(id).or_default();
            *promise = start.period(grant.hold_left_ms).earliest.max(*promise);
        }
        if is_new { self.check_delays(id) } else { Ok(()) }
    }

    /// Checks a new hold against the delays of its lock. `queue` checks it against live holds alone.
    fn check_delays(&self, id: RequestKey) -> Verdict {
        let new = &self.claims[&id];
        let at = self.start.time.appended;
        let occupants = self.claims.values().filter(|claim| {
            (claim.is_delaying(at) || matches!(claim.stage, Stage::Held | Stage::Unconfirmed))
                && claim.name == new.name
        });
        let conflicts = |delay: &&Claim| match (delay.mode, new.mode) {
            (Mode::Shared, Mode::Shared) => false,
            (Mode::Permits(_), Mode::Permits(_)) => {
                let count = occupants.clone().count();
                delay.slot == new.slot || occupants.clone().any(|it| usize::from(it.mode.permits()) < count)
            }
            (_, _) => true,
        };
        match occupants.clone().filter(|claim| claim.is_delaying(at)).find(conflicts) {
            Some(delay) => violated(DELAYS, format!("{id:?} is granted {new:?} at {at}, despite {delay:?}")),
            None => Ok(()),
        }
    }

    fn check_fired(&self, id: RequestKey) -> Verdict {
        let Some(claim) = self.claims.get(&id) else { return Ok(()) };
        let promise = self.promises.get(&id).copied().unwrap_or_default();
        match claim.earliest().unwrap_or(u64::MAX).max(promise).saturating_sub(self.start.time.appended) {
            0 => Ok(()),
            early => {
                violated(EARLY, format!("{id:?} ends {early} ns early: {claim:?}, valid until {promise}"))
            }
        }
    }

    /// The end of a delay has no outcome, so this reads the table.
    fn remove_ended_delays(&mut self, table: &Table) -> Verdict {
        let at = self.start.time.appended;
        let mut verdict = Ok(());
        self.claims.retain(|id, claim| {
            let remains = claim.stage != Stage::Delay
                || table.lock(&claim.name).delays().any(|delay| (delay.session, delay.acquire_id) == *id);
            if !remains && claim.is_delaying(at) {
                verdict = violated(DELAYS, format!("{id:?} has no delay at {at}: {claim:?}"));
            }
            remains
        });
        verdict
    }

    /// Checks a holder that, at `now`, considers its hold valid for `left` more on its own clock.
    ///
    /// # Errors
    ///
    /// Fails if the hold's timer could fire first.
    pub fn on_local_deadline(&self, id: RequestKey, now: u64, left: u64) -> Verdict {
        let latest = now.saturating_add(left).saturating_add(left.div_ceil(1_999));
        match self.promises.get(&id) {
            Some(promise) if left > 0 && latest > *promise => violated(
                LOCAL_DEADLINE,
                format!("the holder of {id:?} may use it {} ns too long", latest - promise),
            ),
            Some(_) | None => Ok(()),
        }
    }

    /// Checks all pending timers. Call this periodically, and before each entry that can fire one.
    ///
    /// # Errors
    ///
    /// Fails if a timer is overdue.
    pub fn check_all(&self, leadership: &Leadership) -> Verdict {
        let overdue = |period: &Period| period.overdue(leadership, self.start.excused);
        if let Some(late @ 1..) = self.grace.values().map(overdue).max() {
            return violated(LATE, format!("a grace period is {late} ns overdue"));
        }
        for (id, claim) in self.claims.iter().filter(|(_, claim)| claim.stage != Stage::Dead) {
            if let Some(Reverse(late @ 1..)) = claim.end(|period| Reverse(overdue(period))) {
                return violated(LATE, format!("{id:?} is {late} ns overdue: {claim:?}"));
            }
        }
        Ok(())
    }
}

/// Replaces the periods of a hold with those of its delay.
fn end_hold(claim: &mut Claim, stage: Stage, reason: EndReason, start: Start) {
    let was_used = claim.stage != Stage::Unconfirmed && reason != EndReason::Cancelled;
    let is_involuntary = matches!(reason, EndReason::Expired | EndReason::Revoked | EndReason::MaxHold);
    let lock_delay = start.option(claim.options.lock_delay_ms).filter(|_| is_involuntary);
    claim.stage = stage;
    claim.limits.clear();
    claim.extensions = lock_delay.into_iter().chain(claim.min_hold).filter(|_| was_used).collect();
}
