//! The delays between a link's attempts and between its pings.

use lockstep_wire::rng::Rng;

use crate::time::Time;

/// Initial backoff; doubles with each retry.
const BACKOFF_MS_MIN: u64 = 10;
const BACKOFF_MS_MAX: u64 = 1_000;
/// How long an attempt stays alone, unless the silence timeout is shorter.
const STAGGER_MS: u64 = 1_000;
/// Assumed until a member reports its minimum election timeout.
const ELECTION_MS_ASSUMED: u64 = 250;

#[derive(Debug)]
pub(super) struct Pacing {
    pub(super) rng: Rng,
    /// See [`ClientConfig::silence_timeout_ms`](crate::ClientConfig::silence_timeout_ms).
    pub(super) silence_ms: u64,
    /// Backoffs since a member last served a request. A member that only accepts connections does not reset
    /// it.
    pub(super) retries: u32,
    /// The cell's minimum election timeout.
    election_ms: u64,
    /// The silence after which a member that ignores its ping is doubted.
    doubt_delay_ms: u64,
    /// The member is not doubted before this time, unless a ping is overdue.
    paused_until: Time,
    /// See [`Dialer::record_latency`](super::dialer::Dialer::record_latency).
    pub(super) latency_ms: u64,
}

impl Pacing {
    pub(super) fn new(rng: Rng, silence_ms: u64) -> Pacing {
        Pacing {
            rng,
            silence_ms,
            retries: 0,
            election_ms: ELECTION_MS_ASSUMED,
            doubt_delay_ms: ELECTION_MS_ASSUMED,
            paused_until: Time(0),
            latency_ms: 0,
        }
    }

    /// Starts doubts in the last fifth of the election timeout. Another member holds the new stream until the
    /// election ends.
    pub(super) fn set_election_timeout(&mut self, election_ms: u32) {
        if election_ms > 0 {
            self.election_ms = election_ms.into();
            self.doubt_delay_ms = self.jitter(self.election_ms);
        }
    }

    /// Counts a retry, and returns its time.
    pub(super) fn back_off(&mut self, now: Time) -> Time {
        self.retries = self.retries.saturating_add(1);
        self.retry_time(self.retries, now)
    }

    /// The time of a retry: at once for the first, then exponential with 50% jitter.
    pub(super) fn retry_time(&mut self, retries: u32, now: Time) -> Time {
        let Some(doublings) = retries.checked_sub(2) else { return now };
        let half_ns = BACKOFF_MS_MAX.min(BACKOFF_MS_MIN << doublings.min(10)) * 500_000;
        now.plus_ns(half_ns + self.rng.below(half_ns))
    }

    /// The delay before a further attempt, if the open ones have been pending for `waited_ms`.
    pub(super) fn stagger_ms(&self, waited_ms: u64) -> u64 {
        waited_ms.clamp(STAGGER_MS.min(self.silence_ms), self.stagger_ms_max())
    }

    pub(super) fn stagger_ms_max(&self) -> u64 {
        self.silence_ms.saturating_mul(2)
    }

    /// When to ping next, if input has been due `since` then. The intervals double, so that pings do not add
    /// much to the load of a slow cell.
    pub(super) fn ping_time(&self, since: Time, now: Time) -> Time {
        since.max(now).plus_ms(now.ms_since(since).clamp(self.ping_delay_ms(), self.silence_ms.div_ceil(2)))
    }

    /// When to doubt a member that has not answered a ping.
    pub(super) fn doubt_time(&self, pinged_at: Time) -> Time {
        let ping_delay_ms = self.ping_delay_ms();
        pinged_at
            .plus_ms(self.doubt_delay_ms.saturating_sub(ping_delay_ms).max(ping_delay_ms))
            .max(self.paused_until)
    }

    /// When the silence timeout ends for an unanswered ping.
    pub(super) fn overdue_time(&self, pinged_at: Time) -> Time {
        pinged_at.plus_ms(self.silence_ms - self.ping_delay_ms())
    }

    /// When to move to the leader. The calls that a failover has delayed finish first.
    pub(super) fn approach_time(&mut self, now: Time) -> Time {
        now.plus_ms(self.jitter(self.ping_delay_ms())).max(self.paused_until)
    }

    /// Gives a new member as long again as it took to admit the link, because it is still busy with other
    /// clients.
    pub(super) fn on_admitted(&mut self, waited_ms: u64, now: Time) {
        self.paused_until = now.plus_ms(waited_ms.min(self.silence_ms));
    }

    /// When a new member should have answered its first requests.
    pub(super) fn first_replies_time(&self) -> Time {
        self.paused_until.plus_ms(self.doubt_delay_ms)
    }

    /// It follows the latency, because a ping with every keep-alive would double the load of an overloaded
    /// cell.
    fn ping_delay_ms(&self) -> u64 {
        (self.election_ms * 2 / 5).max(2 * self.latency_ms).clamp(1, self.silence_ms.div_ceil(2))
    }

    fn jitter(&mut self, ms: u64) -> u64 {
        ms - self.rng.below(ms / 5 + 1)
    }
}
