//! Checks that waits time out neither early nor too late (SEMANTICS section 5).
//!
//! `TIMED_OUT` is allowed only after the timeout of at least one send has elapsed. A wait must end within its
//! timeout plus:
//!
//! - 250 ms.
//! - Leaderless time and commit latency.
//! - One more timeout per leader change, because timers exist only in the leader's memory.
//! - 0.1% for clock drift.

use std::collections::BTreeMap;

use lockstep_core::table::Outcome;
use lockstep_wire::entry::Command;
use lockstep_wire::{RequestId, SessionId};

use super::leadership::Leadership;
use super::once::RequestKey;
use super::{Verdict, violated};

const MS: u64 = 1_000_000;
/// Allowed timer delay, in ns.
const LATE_MAX: u64 = 250 * MS;
/// Allowance for clock rounding, on top of drift, in ns.
const EARLY_MAX: u64 = MS;

#[derive(Clone, Copy, Debug)]
struct Wait {
    /// In ns.
    started: u64,
    /// The initial timeout.
    wait_ms: u32,
    /// The longest timeout of any send, which a new leader may restart.
    wait_ms_max: u32,
}

/// Tracks the waits of one cell.
#[derive(Debug, Default)]
pub struct Waits {
    /// The earliest time at which each acquire may time out.
    earliest: BTreeMap<RequestKey, u64>,
    running: BTreeMap<RequestKey, Wait>,
}

impl Waits {
    /// Records a send or retry of an acquire.
    pub fn on_sent(&mut self, request: RequestKey, wait_ms: u32, now: u64) {
        let wait = u64::from(wait_ms) * MS;
        let earliest = (now + wait).saturating_sub(wait / 1_000 + EARLY_MAX);
        let known = self.earliest.entry(request).or_insert(earliest);
        *known = earliest.min(*known);
    }

    /// Checks a `TIMED_OUT` reply.
    ///
    /// # Errors
    ///
    /// Fails if the timeout has not elapsed.
    pub fn on_timed_out(&self, request: RequestKey, now: u64) -> Verdict {
        match self.earliest.get(&request) {
            Some(earliest) if now < *earliest => violated(
                "a wait never times out early (SEMANTICS, section 5)",
                format!(
                    "request {} of session {} got TIMED_OUT {} us too early",
                    request.1,
                    request.0,
                    (earliest - now) / 1_000
                ),
            ),
            Some(_) | None => Ok(()),
        }
    }

    /// Checks a committed entry and its outcomes.
    ///
    /// # Errors
    ///
    /// Fails if the entry ends a wait too late.
    pub fn on_entry(
        &mut self,
        command: &Command<'_>,
        outcomes: &[Outcome],
        leadership: &Leadership,
    ) -> Verdict {
        for outcome in outcomes {
            match outcome {
                Outcome::WaitStarted { session, acquire_id, wait_ms } => {
                    let started = leadership.now();
                    let fresh = Wait { started, wait_ms: *wait_ms, wait_ms_max: *wait_ms };
                    let wait = self.running.entry((*session, *acquire_id)).or_insert(fresh);
                    wait.wait_ms_max = wait.wait_ms_max.max(*wait_ms);
                }
                Outcome::WaitEnded { session, acquire_id } => {
                    let request = (*session, *acquire_id);
                    if let Some(wait) = self.running.remove(&request) {
                        check(request, wait, leadership)?;
                    }
                }
                Outcome::Reply { .. }
                | Outcome::Opened { .. }
                | Outcome::OpenRejected { .. }
                | Outcome::HoldEnded { .. }
                | Outcome::ValueChanged { .. }
                | Outcome::HoldNotFound
                | Outcome::SessionEnded { .. }
                | Outcome::ReapNeeded => {}
            }
        }
        if let Command::EndSessions { sessions, .. } = command {
            sessions.iter().for_each(|session| self.forget(session));
        }
        Ok(())
    }

    /// Checks all current waits.
    ///
    /// # Errors
    ///
    /// Fails if a wait is overdue.
    pub fn check_all(&self, leadership: &Leadership) -> Verdict {
        self.running.iter().try_for_each(|(request, wait)| check(*request, *wait, leadership))
    }

    fn forget(&mut self, session: SessionId) {
        let range = (session, RequestId(0))..=(session, RequestId(u64::MAX));
        let requests: Vec<RequestKey> = self.running.range(range).map(|(request, _)| *request).collect();
        for request in requests {
            self.running.remove(&request);
        }
    }
}

fn check(request: RequestKey, wait: Wait, leadership: &Leadership) -> Verdict {
    let period = u64::from(wait.wait_ms) * MS;
    let elapsed = leadership.now().saturating_sub(wait.started);
    if elapsed <= period + LATE_MAX {
        return Ok(());
    }
    let changes = leadership.changes_since(wait.started);
    let periods = period + changes * u64::from(wait.wait_ms_max) * MS;
    let due = periods + periods / 1_000 + leadership.leaderless_since(wait.started);
    let allowed = due + LATE_MAX + leadership.wait_max_since(wait.started + due);
    if elapsed <= allowed {
        return Ok(());
    }
    violated(
        "a wait ends within its bound (SEMANTICS, section 5)",
        format!(
            "request {} of session {} with timeout {} ms waited {} ms ({changes} leader changes): {} \
             ms too long",
            request.1,
            request.0,
            wait.wait_ms,
            elapsed / MS,
            (elapsed - allowed) / MS
        ),
    )
}

#[cfg(test)]
mod tests {
    use lockstep_wire::reply::EndReason;
    use lockstep_wire::{LogIndex, NodeId, RoundId, Rows, Term};

    use super::super::leadership::Serving;
    use super::*;

    const ONE: RequestKey = (SessionId(1), RequestId(7));

    fn observe(leadership: &mut Leadership, ms: u64, term: u64) {
        let (node, index) = (NodeId(1), LogIndex(5));
        let (round, can_act) = (RoundId(0), true);
        let serving = Serving {
            node,
            term: Term(term),
            committed: index,
            last: index,
            confirmed: round,
            round,
            can_act,
        };
        leadership.observe(ms * MS, Some(serving));
    }

    /// A 2 s wait that started at 1 s.
    fn started() -> (Waits, Leadership) {
        let (mut waits, mut leadership) = (Waits::default(), Leadership::default());
        observe(&mut leadership, 1_000, 1);
        let started = Outcome::WaitStarted { session: ONE.0, acquire_id: ONE.1, wait_ms: 2_000 };
        assert_eq!(waits.on_entry(&Command::Noop, &[started], &leadership), Ok(()));
        (waits, leadership)
    }

    #[test]
    fn detects_early_timeout() {
        let mut waits = Waits::default();
        waits.on_sent(ONE, 2_000, 1_000 * MS);
        assert!(waits.on_timed_out(ONE, 2_990 * MS).is_err());
        assert_eq!(waits.on_timed_out(ONE, 2_998 * MS), Ok(()));
        waits.on_sent(ONE, 500, 1_500 * MS);
        assert_eq!(waits.on_timed_out(ONE, 2_000 * MS), Ok(()), "retried with a shorter timeout");
        assert!(waits.on_timed_out(ONE, 1_900 * MS).is_err());
    }

    #[test]
    fn detects_overdue_wait() {
        let (mut waits, mut leadership) = started();
        observe(&mut leadership, 3_250, 1);
        assert_eq!(waits.check_all(&leadership), Ok(()));
        observe(&mut leadership, 3_260, 1);
        assert!(waits.check_all(&leadership).is_err());
        let ended = Outcome::WaitEnded { session: ONE.0, acquire_id: ONE.1 };
        assert!(waits.on_entry(&Command::Noop, &[ended], &leadership).is_err());
        assert_eq!(waits.check_all(&leadership), Ok(()), "the wait has ended");
    }

    #[test]
    fn leader_change_adds_one_timeout() {
        let (waits, mut leadership) = started();
        observe(&mut leadership, 2_900, 2);
        observe(&mut leadership, 5_250, 2);
        assert_eq!(waits.check_all(&leadership), Ok(()));
        observe(&mut leadership, 5_260, 2);
        assert!(waits.check_all(&leadership).is_err());
    }

    #[test]
    fn waits_of_ended_sessions_are_ignored() {
        let (mut waits, mut leadership) = started();
        let sessions = [ONE.0];
        let end = Command::EndSessions { reason: EndReason::Expired, sessions: Rows::Slice(&sessions) };
        assert_eq!(waits.on_entry(&end, &[], &leadership), Ok(()));
        observe(&mut leadership, 60_000, 1);
        assert_eq!(waits.check_all(&leadership), Ok(()));
    }
}
