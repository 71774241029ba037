//! The retry policy of sessions, leases and the relay (see "Failures" in `docs/design/client.md`).
//!
//! Each call owns an [`Attempts`], which decides whether and when to resend it. Only this module concludes
//! that a call was not executed: it does so if no attempt can have executed, or if the cell's reply covers
//! them all.

#[cfg(test)]
mod tests;

use lockstep_wire::reply::Rejection;
use lockstep_wire::{Retry, Status};

use crate::link::{Link, describe_rejection};
use crate::outcome::Failure;
use crate::time::Time;

/// Minimum retry delay, also used when the cell gives none.
const DELAY_MS_MIN: u64 = 20;
/// Upper bound on a retry delay that the cell requests.
const DELAY_MS_MAX: u64 = 5_000;
const DELAY_DOUBLINGS_MAX: u32 = 5;
/// How long a client retries `NO_SPACE`. Recycling a segment takes about 1 s; a longer shortage needs an
/// operator.
const NO_SPACE_MS_MAX: u64 = 3_000;
/// How long a client retries `MOVING`. This covers a move with short holds.
const MOVING_MS_MAX: u64 = 1_000;
/// How long a client retries `QUOTA_EXCEEDED`, except for an open or acquire. This absorbs a burst, but
/// reports sustained overuse.
const OVER_QUOTA_MS_MAX: u64 = 3_000;
/// How often the relay retries `OVERLOADED`, which is brief after an election or a policy change.
const RELAY_OVERLOADED_RETRIES_MAX: u32 = 3;
/// How often the relay retries `MOVING`. These retries take just over [`MOVING_MS_MAX`].
const RELAY_MOVING_RETRIES_MAX: u32 = 6;

/// The layer that sends a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// A client's session connection, which also carries its queries.
    Session,
    /// A client's lease connection.
    Lease,
    /// A proxy. All callers share its connection, and they retry by themselves.
    Relay,
    /// A proxy, for one call of a batch. Backing off after a refusal would delay the batch's other results.
    Batch,
}

/// What a call does to the cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It changes nothing, so a lost reply leaves no doubt.
    Read,
    /// It may leave an empty session.
    Open,
    /// It may leave a hold or a wait.
    Acquire,
    /// It ends a session's hold or wait, and continues in the background after its timeout.
    Release,
    /// Any other change that is safe to repeat.
    Write,
    /// A change that is not safe to repeat.
    WriteOnce,
}

/// The response to a rejection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Resend on the same connection, after [`Attempts::next_delay_ms`] or when the link has a new stream.
    BackOff,
    /// Resend after attaching the session again.
    Reattach,
    /// End the call as if its deadline had passed.
    TimeOut,
    /// Report the rejection. The call has no lasting effect.
    NotExecuted,
    /// Report that the call may have executed.
    OutcomeUnknown,
}

/// Numbers of retries, for metrics.
#[derive(Clone, Copy, Debug, Default)]
pub struct RetryCounts {
    /// Attempts to connect again.
    pub connects: u64,
    /// Requests that were delayed after a temporary rejection.
    pub requests: u64,
}

/// What is known about the attempts of one call.
#[derive(Debug)]
pub struct Attempts {
    sender: Sender,
    effect: Effect,
    is_in_doubt: bool,
    retries: u32,
    /// Boxed, because few calls are ever rejected.
    rejections: Option<Box<Rejections>>,
}

/// When a call was first rejected for each temporary cause.
#[derive(Debug, Default)]
struct Rejections {
    no_space_since: Option<Time>,
    moving_since: Option<Time>,
    over_quota_since: Option<Time>,
    /// The latest reason for a retry on the same connection.
    last_error: Option<String>,
}

impl Attempts {
    /// Creates the state of a call that has not been sent.
    pub fn new(sender: Sender, effect: Effect) -> Attempts {
        Attempts { sender, effect, is_in_doubt: false, retries: 0, rejections: None }
    }

    /// Records an attempt that may have executed, but did not complete the call.
    pub fn mark_in_doubt(&mut self) {
        self.is_in_doubt = self.effect != Effect::Read;
    }

    /// Returns whether an earlier attempt may have executed.
    pub fn is_in_doubt(&self) -> bool {
        self.is_in_doubt
    }

    /// Returns whether a call that ends now, without a final reply, has an unknown outcome.
    pub fn may_have_executed(&self, is_in_flight: bool) -> bool {
        match self.effect {
            Effect::Read => false,
            Effect::Release => true,
            Effect::Open | Effect::Acquire | Effect::Write | Effect::WriteOnce => {
                self.is_in_doubt || is_in_flight
            }
        }
    }

    /// Decides how a call continues after the cell rejected its latest attempt.
    pub fn on_rejected(&mut self, rejection: &Rejection<'_>, now: Time) -> Decision {
        let Rejection { status, detail, .. } = *rejection;
        if status.retry() == Retry::SameRequestId {
            self.mark_in_doubt();
        }
        let decision = match status {
            _ if self.effect == Effect::WriteOnce => self.conclude(status),
            _ if is_refusal(status) => self.on_refused(status, now),
            Status::NotAttached if self.sender == Sender::Session => Decision::Reattach,
            Status::NotLeader
            | Status::ShuttingDown
            | Status::NoQuorum
            | Status::OutcomeUnknown
            | Status::NotAttached => Decision::BackOff,
            _ => self.conclude(status),
        };
        if decision != Decision::Reattach {
            self.record_error(describe_rejection(status, detail));
        }
        decision
    }

    /// Returns the delay before the next attempt. The caller may add jitter.
    pub fn next_delay_ms(&mut self, retry_after_ms: u32, now: Time) -> u64 {
        let backoff_ms = if self.sender == Sender::Session {
            // A delayed mutation occupies its session's request window, so only a quota makes the delay grow.
            let since = self.rejections.as_ref().and_then(|rejections| rejections.over_quota_since);
            since.map_or(0, |since| now.ms_since(since).min(OVER_QUOTA_MS_MAX / 3))
        } else {
            DELAY_MS_MIN << self.retries.min(DELAY_DOUBLINGS_MAX)
        };
        self.retries += 1;
        requested_delay_ms(retry_after_ms).max(backoff_ms)
    }

    /// Records that the cell accepted an attempt, so that a later shortage gets its full retry period.
    pub(super) fn on_accepted(&mut self) {
        if let Some(rejections) = &mut self.rejections {
            **rejections = Rejections { moving_since: rejections.moving_since, ..Rejections::default() };
        }
    }

    /// Sets the cause that a timeout reports.
    pub(super) fn record_error(&mut self, error: String) {
        self.rejections.get_or_insert_default().last_error = Some(error);
    }

    /// Returns the failure of a call that ends without a final reply.
    pub(super) fn timeout_failure<T>(&self, is_in_flight: bool, link: &Link<T>) -> Failure {
        let rejections = self.rejections.as_deref();
        let rejection = rejections.and_then(|it| it.last_error.clone()).filter(|_| link.is_ready());
        let last_error = rejection.unwrap_or_else(|| link.last_error());
        if self.may_have_executed(is_in_flight) {
            Failure::OutcomeUnknown { last_error }
        } else if rejections.is_some_and(|it| it.no_space_since.is_some()) {
            Failure::NoSpace
        } else {
            Failure::NotExecuted { last_error }
        }
    }

    /// Returns the failure of a call whose link has failed permanently.
    pub(super) fn link_failure<T>(&self, failure: &Failure, link: &Link<T>) -> Failure {
        // A rejected handshake says nothing about an earlier attempt.
        if self.is_in_doubt && !matches!(failure, Failure::ClusterChanged { .. }) {
            Failure::OutcomeUnknown { last_error: link.last_error() }
        } else {
            failure.clone()
        }
    }

    fn on_refused(&mut self, status: Status, now: Time) -> Decision {
        if self.sender == Sender::Batch {
            return self.conclude(status);
        }
        if self.sender == Sender::Relay {
            let retries_max = match status {
                Status::Overloaded => RELAY_OVERLOADED_RETRIES_MAX,
                Status::Moving => RELAY_MOVING_RETRIES_MAX,
                _ => 0,
            };
            return if self.retries < retries_max { Decision::BackOff } else { self.conclude(status) };
        }
        // A quota must not stop a call on which a hold may depend.
        let must_finish = self.is_in_doubt
            || matches!((self.sender, self.effect), (_, Effect::Release) | (Sender::Lease, Effect::Write));
        // The caller retries these while its wait lasts. Here they would occupy a session that other locks
        // need.
        if status == Status::QuotaExceeded
            && matches!(self.effect, Effect::Open | Effect::Acquire)
            && !must_finish
        {
            return Decision::NotExecuted;
        }
        let Rejections { no_space_since, moving_since, over_quota_since, .. } =
            &mut **self.rejections.get_or_insert_default();
        let elapsed_ms = |since: &mut Option<Time>| now.ms_since(*since.get_or_insert(now));
        let (is_exhausted, decision) = match status {
            Status::NoSpace => (elapsed_ms(no_space_since) >= NO_SPACE_MS_MAX, Decision::TimeOut),
            Status::Moving => (elapsed_ms(moving_since) >= MOVING_MS_MAX, Decision::TimeOut),
            Status::QuotaExceeded => {
                (elapsed_ms(over_quota_since) >= OVER_QUOTA_MS_MAX && !must_finish, Decision::NotExecuted)
            }
            _ => return Decision::BackOff,
        };
        if is_exhausted { decision } else { Decision::BackOff }
    }

    /// Classifies a final rejection. It always covers the latest attempt, but not always the earlier ones.
    fn conclude(&self, status: Status) -> Decision {
        let covers_earlier_attempts = match status {
            Status::WrongCell => true,
            // An earlier attempt may still be in transit, so the client must end the lease's key.
            _ if (self.sender, self.effect) == (Sender::Lease, Effect::Acquire) => false,
            // The cell refuses an acquire only if it neither holds nor waits.
            Status::Denied | Status::Limit => self.effect == Effect::Acquire,
            Status::Unauthenticated => false,
            _ => matches!(status.retry(), Retry::Done | Retry::Never),
        };
        if self.is_in_doubt && !covers_earlier_attempts {
            Decision::OutcomeUnknown
        } else {
            Decision::NotExecuted
        }
    }
}

/// Whether the leader asks for a later retry, because of a temporary shortage or a move.
pub(super) fn is_refusal(status: Status) -> bool {
    matches!(status, Status::Overloaded | Status::NoSpace | Status::QuotaExceeded | Status::Moving)
}

/// Bounds the retry delay in a rejection.
pub(super) fn requested_delay_ms(retry_after_ms: u32) -> u64 {
    u64::from(retry_after_ms).clamp(DELAY_MS_MIN, DELAY_MS_MAX)
}
