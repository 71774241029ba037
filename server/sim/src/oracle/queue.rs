//! Checks grants in log order (guarantees 1 and 3; semantics.md, section 1).
//!
//! - Waiters are granted in FIFO order across modes, and no request overtakes a live waiter.
//! - Holds never conflict, and semaphore holders have distinct slots.
//! - All grantable waiters are promoted in the same entry, unless it reports `ReapNeeded`.
//! - Holds of ended sessions are reported as ended before their lock is granted.
//! - A namespace gets no grant during its post-restore grace period.
//! - Tokens increase per name, even across restores, and fences match their phase.
//!
//! This oracle keeps its own state, independent of the table and the reference model.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_core::table::{Durations, Outcome, Response};
use lockstep_wire::entry::{AdminCommand, Command, TimeCommand};
use lockstep_wire::limit::TICK_MS;
use lockstep_wire::policy::namespace_of;
use lockstep_wire::reply::Grant;
use lockstep_wire::request::Mode;
use lockstep_wire::{FencingToken, LogIndex, SessionId};

use super::once::{self, RequestKey};
use super::{Verdict, Violation, violated};

/// No request overtakes an earlier waiter.
pub const FIFO: &str = "grants are FIFO (guarantee 3)";
/// A grantable waiter is promoted.
pub const VACANCY: &str = "no grantable request keeps waiting (guarantee 3)";
/// A lock has one exclusive hold, only shared holds, or no more holds than their lowest permit count.
pub const EXCLUSION: &str = "no two conflicting holds (guarantee 1)";
/// A watcher sees the old hold end before the new one starts.
pub const DEAD_HOLDS: &str = "a lock is granted when its dead holds are gone (semantics.md, section 1)";
/// A restored cell grants nothing until all old leases have run out.
pub const GRACE_PERIOD: &str = "no grants during the post-restore grace period (guarantee 1)";
/// Tokens and fences increase.
pub const TOKENS: &str = "every later grant has a greater token (guarantee 1)";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Held {
    mode: Mode,
    token: FencingToken,
    fence: FencingToken,
    slot: u16,
}

impl Held {
    fn from_grant(mode: Mode, grant: &Grant) -> Held {
        Held { mode, token: grant.token, fence: grant.fence, slot: grant.slot }
    }
}

#[derive(Clone, Debug)]
struct Requested {
    name: String,
    mode: Mode,
}

/// The wait queue and holders of a name. Kept after the table deletes the lock.
#[derive(Debug, Default)]
struct LockState {
    queue: Vec<(RequestKey, Mode)>,
    holds: BTreeMap<RequestKey, Held>,
    /// Holds of ended sessions that have not been reported as ended.
    dead_holds: BTreeMap<RequestKey, Held>,
    /// The mode and latest end of each delay, which can keep the lock vacant. `timer` checks that it does.
    delays: BTreeMap<RequestKey, (Mode, u64)>,
    newest: FencingToken,
    newest_index: LogIndex,
    /// Semaphore slots granted by the entry at `newest_index`.
    newest_slots: BTreeSet<u16>,
    /// The highest fence of a non-shared hold. Later shared phases must exceed it.
    newest_exclusive: FencingToken,
}

/// The wait queues of one cell.
#[derive(Debug)]
pub struct Queues {
    holders_per_lock_max: usize,
    names: BTreeMap<String, LockState>,
    /// Every acquire that was queued or granted.
    requested: BTreeMap<RequestKey, Requested>,
    /// The request and its queue position.
    last_dequeued: Option<(RequestKey, usize)>,
    /// Names changed since the last vacancy check.
    dirty: BTreeSet<String>,
    cell_ms: u64,
    /// The grace periods, which start at cell time 0.
    grace: Durations,
    /// The namespaces that grant nothing after the next entry, because they are being drained.
    pub draining: BTreeSet<String>,
}

impl Queues {
    /// Creates empty queues.
    pub fn new(holders_per_lock_max: u32) -> Queues {
        Queues {
            holders_per_lock_max: holders_per_lock_max as usize,
            names: BTreeMap::new(),
            requested: BTreeMap::new(),
            last_dequeued: None,
            dirty: BTreeSet::new(),
            cell_ms: 0,
            grace: Durations::default(),
            draining: BTreeSet::new(),
        }
    }

    /// Clears all holds and waits after a restore, but keeps the token history.
    pub fn on_restored(&mut self, grace: &Durations) {
        for name in self.names.values_mut() {
            name.queue.clear();
            name.holds.clear();
            name.dead_holds.clear();
            name.delays.clear();
            name.newest_index = LogIndex(0);
        }
        self.last_dequeued = None;
        self.cell_ms = 0;
        self.grace.clone_from(grace);
    }

    /// Checks a committed entry and its outcomes.
    ///
    /// # Errors
    ///
    /// Fails if the entry violates one of this module's rules.
    pub fn on_entry(&mut self, index: LogIndex, command: &Command<'_>, outcomes: &[Outcome]) -> Verdict {
        let own = match command {
            Command::Acquire(acquire) => {
                let request = (acquire.mutation.session, acquire.mutation.request_id);
                Some((request, Requested { name: acquire.name.to_owned(), mode: acquire.mode }))
            }
            _ => None,
        };
        match command {
            Command::Admin(AdminCommand::EndGracePeriod { namespace: "" }) => {
                self.grace = Durations::default()
            }
            Command::Admin(AdminCommand::EndGracePeriod { namespace })
                if outcomes.contains(&Outcome::Done) =>
            {
                self.grace.set(namespace, 0);
            }
            Command::Time(TimeCommand::Tick { elapsed_ms, .. }) => {
                self.cell_ms += u64::from(*elapsed_ms);
                self.end_delays(None);
            }
            Command::Admin(AdminCommand::ClearDelay(hold)) if outcomes.contains(&Outcome::Done) => {
                self.end_delays(Some((hold.session, hold.acquire_id)))
            }
            _ => {}
        }
        let mut is_unfinished = false;
        for outcome in outcomes {
            match outcome {
                Outcome::Reply { session, request_id, response } => {
                    let request = (*session, *request_id);
                    let requested = own.as_ref().filter(|(own, _)| *own == request);
                    self.on_response(index, request, response, requested.map(|(_, requested)| requested))?;
                }
                Outcome::WaitEnded { session, acquire_id } => self.dequeue((*session, *acquire_id)),
                Outcome::HoldEnded { session, acquire_id, name, delay_ms, .. } => {
                    self.end_hold((*session, *acquire_id), name, *delay_ms);
                }
                Outcome::SessionEnded { session, .. } => self.end_session(*session),
                Outcome::ReapNeeded => is_unfinished = true,
                Outcome::Opened { .. }
                | Outcome::OpenRejected { .. }
                | Outcome::UpdateReply { .. }
                | Outcome::ValueChanged { .. }
                | Outcome::HoldNotFound
                | Outcome::TooManyGraceExceptions
                | Outcome::LeaseReply { .. }
                | Outcome::QueuedLeaseReply { .. }
                | Outcome::ReleaseRequested { .. }
                | Outcome::Done => {}
            }
        }
        if is_unfinished { Ok(()) } else { self.check_vacancy(index) }
    }

    fn on_response(
        &mut self,
        index: LogIndex,
        request: RequestKey,
        response: &Response,
        requested: Option<&Requested>,
    ) -> Verdict {
        if let Response::Granted(grant) = response
            && requested.or(self.requested.get(&request)).is_some_and(|it| self.in_grace_period(&it.name))
        {
            return violated(
                GRACE_PERIOD,
                format!("{request:?} is granted token {} at {index}", grant.token),
            );
        }
        match (response, requested) {
            (Response::Queued { .. }, Some(requested)) if !self.requested.contains_key(&request) => {
                self.names.entry(requested.name.clone()).or_default().queue.push((request, requested.mode));
                self.dirty.insert(requested.name.clone());
                self.requested.insert(request, requested.clone());
            }
            (Response::Granted(grant), Some(requested)) => {
                let held = Held::from_grant(requested.mode, grant);
                let name = self.names.entry(requested.name.clone()).or_default();
                // A token from an earlier entry must be a replay of an existing hold.
                if grant.token.index() == index {
                    name.admit(index, request, held, false, self.holders_per_lock_max)?;
                } else if name.holds.get(&request) != Some(&held) {
                    let known = name.holds.get(&request);
                    let is_retry = self.requested.contains_key(&request);
                    return violated(
                        if is_retry { once::RULE } else { TOKENS },
                        format!("{request:?} is granted {held:?} again at {index}, and has {known:?}"),
                    );
                }
                self.requested.entry(request).or_insert_with(|| requested.clone());
            }
            (Response::Granted(grant), None) => {
                let Some(requested) = self.requested.get(&request).cloned() else {
                    return violated(FIFO, format!("{request:?} is granted at {index} but was never queued"));
                };
                if self.last_dequeued != Some((request, 0)) {
                    let last_dequeued = self.last_dequeued;
                    return violated(
                        FIFO,
                        format!(
                            "{request:?} is granted at {index}, but the last dequeue was {last_dequeued:?}"
                        ),
                    );
                }
                let held = Held::from_grant(requested.mode, grant);
                let name = self.names.entry(requested.name).or_default();
                name.admit(index, request, held, true, self.holders_per_lock_max)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Removes a waiter and records its position, which must be 0 if a grant follows.
    fn dequeue(&mut self, request: RequestKey) {
        self.last_dequeued = None;
        if let Some(requested) = self.requested.get(&request)
            && let Some(name) = self.names.get_mut(&requested.name)
            && let Some(at) = name.queue.iter().position(|(waiting, _)| *waiting == request)
        {
            name.queue.remove(at);
            self.last_dequeued = Some((request, at));
            self.dirty.insert(requested.name.clone());
        }
    }

    fn in_grace_period(&self, name: &str) -> bool {
        let period_ms = self.grace.get(namespace_of(name));
        period_ms > 0 && self.cell_ms < u64::from(period_ms + TICK_MS)
    }

    fn end_hold(&mut self, request: RequestKey, name: &str, delay_ms: u32) {
        if let Some(state) = self.names.get_mut(name)
            && let Some(held) = state.holds.remove(&request).or(state.dead_holds.remove(&request))
        {
            if delay_ms > 0 {
                state.delays.insert(request, (held.mode, self.cell_ms + u64::from(delay_ms + TICK_MS)));
            }
            self.dirty.insert(name.to_owned());
        }
    }

    /// Removes the delays that are due or `cleared`.
    fn end_delays(&mut self, cleared: Option<RequestKey>) {
        for (name, state) in &mut self.names {
            let before = state.delays.len();
            state.delays.retain(|id, (_, end)| *end > self.cell_ms && Some(*id) != cleared);
            if state.delays.len() != before {
                self.dirty.insert(name.clone());
            }
        }
    }

    /// Removes the session's waits and marks its holds as dead.
    fn end_session(&mut self, session: SessionId) {
        for (name, state) in &mut self.names {
            let before = state.holds.len() + state.queue.len();
            state.dead_holds.extend(state.holds.iter().filter(|((owner, _), _)| *owner == session));
            state.holds.retain(|(owner, _), _| *owner != session);
            state.queue.retain(|((owner, _), _)| *owner != session);
            if state.holds.len() + state.queue.len() != before {
                self.dirty.insert(name.clone());
            }
        }
    }

    /// Checks that no changed queue has a grantable head.
    fn check_vacancy(&mut self, index: LogIndex) -> Verdict {
        for name in std::mem::take(&mut self.dirty) {
            if self.draining.contains(namespace_of(&name)) || self.in_grace_period(&name) {
                self.dirty.insert(name);
                continue;
            }
            let Some(state) = self.names.get(&name) else { continue };
            let Some((first, mode)) = state.queue.first() else { continue };
            let delays: Vec<Mode> = state.delays.values().map(|(mode, _)| *mode).collect();
            if state.can_grant(*mode, &delays, self.holders_per_lock_max) {
                let holds = &state.holds;
                return violated(
                    VACANCY,
                    format!("{first:?} waits for {name} after entry {index}, which is held by {holds:?}"),
                );
            }
        }
        Ok(())
    }
}

impl LockState {
    fn can_grant(&self, mode: Mode, delays: &[Mode], holders_max: usize) -> bool {
        let modes = self.holds.values().map(|held| held.mode).chain(delays.iter().copied()).chain([mode]);
        let is_compatible = modes.clone().all(|other| (other == Mode::Shared) == (mode == Mode::Shared));
        let capacity = |mode: Mode| match mode.permits() {
            0 => holders_max,
            permits => holders_max.min(usize::from(permits)),
        };
        is_compatible && modes.map(capacity).all(|capacity| self.holds.len() + delays.len() < capacity)
    }

    /// Checks and records a grant. `has_waited` means that it was promoted from the head of the queue.
    fn admit(
        &mut self,
        index: LogIndex,
        holder: RequestKey,
        held: Held,
        has_waited: bool,
        holders_max: usize,
    ) -> Result<(), Violation> {
        if let Some((first, _)) = self.queue.first()
            && !has_waited
        {
            return violated(FIFO, format!("{holder:?} is granted at {index} ahead of waiter {first:?}"));
        }
        if let Some(dead) = self.dead_holds.keys().next() {
            return violated(
                DEAD_HOLDS,
                format!("{holder:?} is granted at {index} before the end of {dead:?} was reported"),
            );
        }
        let is_slot_free =
            held.mode == Mode::Shared || self.holds.values().all(|other| other.slot != held.slot);
        if !is_slot_free || !self.can_grant(held.mode, &[], holders_max) {
            let holds = &self.holds;
            return violated(
                EXCLUSION,
                format!("{holder:?} is granted {held:?} at {index}, in conflict with {holds:?}"),
            );
        }
        if self.newest_index != index {
            self.newest_slots.clear();
        }
        let is_new_slot = self.newest_slots.insert(held.slot);
        let shares_entry = self.newest_index == index
            && match held.mode {
                Mode::Exclusive => false,
                Mode::Shared => true,
                Mode::Permits(_) => is_new_slot,
            };
        if held.token <= self.newest && !(shares_entry && held.token == self.newest) {
            return violated(
                TOKENS,
                format!(
                    "{holder:?} gets token {} at {index}, and {} was granted before",
                    held.token, self.newest
                ),
            );
        }
        self.check_fence(holder, held)?;
        self.newest = held.token;
        self.newest_index = index;
        if held.mode != Mode::Shared {
            self.newest_exclusive = held.fence;
        }
        self.holds.insert(holder, held);
        Ok(())
    }

    fn check_fence(&self, holder: RequestKey, held: Held) -> Verdict {
        let is_valid = match (held.mode, self.holds.values().next()) {
            (Mode::Shared, Some(other)) => held.fence == other.fence,
            (_, _) => held.fence == held.token,
        };
        // For other modes the fence equals the token, which was already checked.
        let is_above = held.mode != Mode::Shared || held.fence > self.newest_exclusive;
        if !is_valid || !is_above {
            return violated(
                TOKENS,
                format!("{holder:?} gets fence {} with token {}", held.fence, held.token),
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::reply::EndReason;
    use lockstep_wire::request::{Acquire, Mutation};
    use lockstep_wire::{RequestId, Rows};

    use super::*;

    /// Applies an acquire of lock `n` with request id 1.
    fn acquire(queues: &mut Queues, index: u64, session: u64, mode: Mode, response: Response) -> Verdict {
        let mutation =
            Mutation { session: SessionId(session), request_id: RequestId(1), seen: Rows::Slice(&[]) };
        let acquire = Acquire { mode, wait_ms: 1, ..Acquire::exclusive(mutation, "n") };
        queues.on_entry(LogIndex(index), &Command::Acquire(acquire), &[reply(session, response)])
    }

    fn reply(session: u64, response: Response) -> Outcome {
        Outcome::Reply { session: SessionId(session), request_id: RequestId(1), response }
    }

    fn granted(token: u64, fence: u64) -> Response {
        let token = FencingToken(token);
        let fence = FencingToken(fence);
        Response::Granted(Grant {
            token,
            fence,
            slot: 0,
            hold_left_ms: 0,
            holders: 1,
            is_release_requested: false,
        })
    }

    fn granted_slot(token: u64, slot: u16) -> Response {
        let token = FencingToken(token);
        Response::Granted(Grant {
            token,
            fence: token,
            slot,
            hold_left_ms: 0,
            holders: 1,
            is_release_requested: false,
        })
    }

    fn released(session: u64, token: u64) -> Outcome {
        Outcome::HoldEnded {
            session: SessionId(session),
            acquire_id: RequestId(1),
            name: "n".into(),
            token: FencingToken(token),
            since_ms: 0,
            delay_ms: 0,
            reason: EndReason::Released,
        }
    }

    fn dequeued(session: u64) -> Outcome {
        Outcome::WaitEnded { session: SessionId(session), acquire_id: RequestId(1) }
    }

    const QUEUED: Response = Response::Queued { position: 1 };

    /// Session 1 holds exclusively from entry 5. Sessions 2, 3, ... wait with `modes`.
    fn queue(modes: &[Mode]) -> Queues {
        let mut queues = Queues::new(9);
        acquire(&mut queues, 5, 1, Mode::Exclusive, granted(5, 5)).unwrap();
        for (mode, session) in modes.iter().zip(2..) {
            acquire(&mut queues, 4 + session, session, *mode, QUEUED).unwrap();
        }
        queues
    }

    fn apply(queues: &mut Queues, index: u64, outcomes: &[Outcome]) -> Verdict {
        queues.on_entry(LogIndex(index), &Command::Time(TimeCommand::Reap { budget: 4_096 }), outcomes)
    }

    #[test]
    fn detects_grant_ahead_of_waiter() {
        let mut queues = queue(&[Mode::Exclusive]);
        apply(&mut queues, 7, &[released(1, 5), Outcome::ReapNeeded]).unwrap();
        assert!(acquire(&mut queues, 8, 3, Mode::Shared, granted(8, 8)).is_err());
    }

    #[test]
    fn detects_conflicting_holds() {
        assert!(acquire(&mut queue(&[]), 6, 2, Mode::Shared, granted(6, 6)).is_err());
    }

    #[test]
    fn detects_excess_holder_and_duplicate_slot() {
        let semaphore = |permits| {
            let mut queues = Queues::new(9);
            acquire(&mut queues, 5, 1, Mode::Permits(permits), granted_slot(5, 0)).unwrap();
            queues
        };
        assert!(acquire(&mut semaphore(2), 6, 2, Mode::Permits(3), granted_slot(6, 1)).is_ok());
        assert!(acquire(&mut semaphore(3), 6, 2, Mode::Permits(3), granted_slot(6, 0)).is_err());
        assert!(acquire(&mut semaphore(3), 6, 2, Mode::Shared, granted(6, 6)).is_err());
        let mut queues = semaphore(2);
        acquire(&mut queues, 6, 2, Mode::Permits(5), granted_slot(6, 1)).unwrap();
        assert!(acquire(&mut queues, 7, 3, Mode::Permits(5), granted_slot(7, 2)).is_err());
    }

    #[test]
    fn detects_grant_before_dead_hold_is_reaped() {
        let ended = |session| Outcome::SessionEnded {
            session: SessionId(session),
            reason: EndReason::Expired,
            released_total: 0,
            released: Vec::new(),
        };
        let mut queues = queue(&[]);
        apply(&mut queues, 6, &[ended(1), Outcome::ReapNeeded]).unwrap();
        assert!(acquire(&mut queues, 7, 2, Mode::Exclusive, granted(7, 7)).is_err());
        apply(&mut queues, 8, &[released(1, 5)]).unwrap();
        assert!(acquire(&mut queues, 9, 3, Mode::Exclusive, granted(9, 9)).is_ok());
    }

    #[test]
    fn detects_token_regression_after_lock_deletion() {
        let mut queues = queue(&[]);
        apply(&mut queues, 6, &[released(1, 5)]).unwrap();
        queues.names.get_mut("n").unwrap().newest = FencingToken(9);
        assert!(acquire(&mut queues, 7, 2, Mode::Exclusive, granted(7, 7)).is_err());
    }

    #[test]
    fn detects_out_of_order_promotion() {
        let mut queues = queue(&[Mode::Exclusive, Mode::Exclusive]);
        let outcomes = [released(1, 5), dequeued(3), reply(3, granted(8, 8))];
        assert!(apply(&mut queues, 8, &outcomes).is_err());
    }

    #[test]
    fn accepts_promotion_of_first_waiter() {
        let mut queues = queue(&[Mode::Exclusive, Mode::Exclusive]);
        assert!(apply(&mut queues, 8, &[released(1, 5), dequeued(2), reply(2, granted(8, 8))]).is_ok());
    }

    #[test]
    fn detects_missed_promotion_unless_reap_is_pending() {
        let mut queues = queue(&[Mode::Exclusive]);
        assert!(apply(&mut queues, 7, &[released(1, 5), Outcome::ReapNeeded]).is_ok());
        assert!(apply(&mut queues, 8, &[]).is_err());
    }

    #[test]
    fn detects_partial_promotion_of_shared_waiters() {
        let mut queues = queue(&[Mode::Shared, Mode::Shared]);
        assert!(apply(&mut queues, 8, &[released(1, 5), dequeued(2), reply(2, granted(8, 8))]).is_err());
        let mut queues = queue(&[Mode::Shared, Mode::Shared]);
        let run =
            [released(1, 5), dequeued(2), reply(2, granted(8, 8)), dequeued(3), reply(3, granted(8, 8))];
        assert!(apply(&mut queues, 8, &run).is_ok());
    }

    #[test]
    fn detects_wrong_fence_in_shared_phase() {
        let mut queues = Queues::new(9);
        acquire(&mut queues, 5, 1, Mode::Shared, granted(5, 5)).unwrap();
        assert!(acquire(&mut queues, 6, 2, Mode::Shared, granted(6, 5)).is_ok());
        assert!(acquire(&mut queues, 7, 3, Mode::Shared, granted(7, 7)).is_err());
    }

    #[test]
    fn detects_grant_during_grace_period() {
        let mut queues = queue(&[Mode::Exclusive]);
        queues.on_restored(&Durations::uniform(60_000));
        assert!(
            acquire(&mut queues, 4, 9, Mode::Exclusive, QUEUED).is_ok(),
            "queued although the lock is free"
        );
        assert!(apply(&mut queues, 5, &[dequeued(9), reply(9, granted(5, 5))]).is_err());
    }

    #[test]
    fn tokens_must_increase_across_restore() {
        for (token, is_valid) in [(5, false), (1 << 48 | 4, true)] {
            let mut queues = queue(&[]);
            queues.on_restored(&Durations::uniform(60_000));
            queues
                .on_entry(LogIndex(3), &Command::Admin(AdminCommand::EndGracePeriod { namespace: "" }), &[])
                .unwrap();
            let granted = acquire(&mut queues, 4, 9, Mode::Exclusive, granted(token, token));
            assert_eq!(granted.is_ok(), is_valid, "token {token}");
        }
    }

    #[test]
    fn replayed_grant_requires_existing_hold() {
        let mut queues = queue(&[]);
        assert!(acquire(&mut queues, 7, 1, Mode::Exclusive, granted(5, 5)).is_ok());
        apply(&mut queues, 8, &[released(1, 5)]).unwrap();
        assert!(acquire(&mut queues, 9, 1, Mode::Exclusive, granted(5, 5)).is_err());
    }
}
