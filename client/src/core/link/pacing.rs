//! The delays between a link's attempts and between its probes.

use lockstep_wire::rng::Rng;

use crate::core::time::Time;

/// Initial backoff; doubles with each retry.
const BACKOFF_MS_MIN: u64 = 10;
const BACKOFF_MS_MAX: u64 = 1_000;
/// How long an attempt stays alone, unless the silence timeout is shorter.
const STAGGER_MS: u64 = 1_000;
/// Assumed until a member reports its minimum election timeout.
const ELECTION_MS_ASSUMED: u64 = 250;
/// The pause between probes begins at half an election timeout, and grows by this factor.
const PAUSE_FACTOR: u64 = 4;

#[derive(Debug)]
pub(super) struct Pacing {
    pub(super) rng: Rng,
    /// See [`ClientConfig::silence_timeout_ms`](crate::core::ClientConfig::silence_timeout_ms).
    pub(super) silence_ms: u64,
    /// Backoffs since a member last served a request. A member that only accepts connections does not reset it.
    pub(super) retries: u32,
    /// The cell's minimum election timeout.
    election_ms: u64,
    /// The silence after which the first probe starts.
    probe_delay_ms: u64,
    /// The latest pause. It outlasts a silence, so that a leader that is often slow causes few probes.
    pause_ms: u64,
    paused_until: Time,
}

impl Pacing {
    pub(super) fn new(rng: Rng, silence_ms: u64) -> Pacing {
        Pacing {
            rng,
            silence_ms,
            retries: 0,
            election_ms: ELECTION_MS_ASSUMED,
            probe_delay_ms: ELECTION_MS_ASSUMED,
            pause_ms: 0,
            paused_until: Time(0),
        }
    }

    /// Starts probes in the last fifth of the election timeout. The member holds a probe until the election ends.
    pub(super) fn set_election_timeout(&mut self, election_ms: u32) {
        if election_ms > 0 {
            self.election_ms = election_ms.into();
            self.probe_delay_ms = self.jitter(self.election_ms);
        }
    }

    /// Counts a retry, and returns its time: at once for the first, then exponential with 50% jitter.
    pub(super) fn back_off(&mut self, now: Time) -> Time {
        self.retries = self.retries.saturating_add(1);
        let Some(doublings) = self.retries.checked_sub(2) else { return now };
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

    /// When to start probing, if the connected member has been silent `since` then.
    pub(super) fn probe_time(&self, since: Time) -> Time {
        since.plus_ms(self.probe_delay_ms.min(self.silence_ms)).max(self.paused_until)
    }

    /// Returns the end of the pause between probes, and starts a longer one if it has passed.
    pub(super) fn pause(&mut self, now: Time) -> Time {
        if now.ms_since(self.paused_until) > self.stagger_ms_max() {
            self.pause_ms = 0;
        }
        if self.paused_until <= now {
            let first_ms = self.election_ms.div_ceil(2);
            // With jitter, the longest pause still lasts a silence timeout.
            let max_ms = self.silence_ms.saturating_add(self.silence_ms / 4);
            self.pause_ms = self.pause_ms.saturating_mul(PAUSE_FACTOR).max(first_ms).min(max_ms);
            self.paused_until = now.plus_ms(self.jitter(self.pause_ms));
        }
        self.paused_until
    }

    /// Forgets the probes that the previous member caused, and allows the next one after `delay_ms`.
    pub(super) fn reset_pause(&mut self, delay_ms: u64, now: Time) {
        self.pause_ms = 0;
        self.paused_until = now.plus_ms(delay_ms.min(self.silence_ms));
    }

    fn jitter(&mut self, ms: u64) -> u64 {
        ms - self.rng.below(ms / 5 + 1)
    }
}
