//! The delays between attempts, after failures and after redirects (see `docs/design/moves.md`).

use std::time::Duration;

use lockstep_client_core::{LossReason, Time};
use lockstep_wire::Status;

use crate::error::{Error, ErrorKind};
use crate::runtime::host::Host;
use crate::runtime::random::random_seed;

pub(crate) const BACKOFF_MIN: Duration = Duration::from_millis(50);
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Delays before asking a cell again that has yet to adopt a namespace. Adopting usually takes one commit.
const REDIRECT_DELAY_MIN: Duration = Duration::from_millis(2);
const REDIRECT_DELAY_MAX: Duration = Duration::from_millis(200);
/// The shortest delay that a cell requests with `QUOTA_EXCEEDED`.
const OVER_QUOTA_BACKOFF_MIN: Duration = Duration::from_millis(100);
/// How long after the end of its wait a refused acquire may still get its reply, which settles whether it was
/// granted.
const REPLY_GRACE: Duration = Duration::from_secs(2);

/// The failed attempts of one acquire.
#[derive(Debug, Default)]
pub(crate) struct Retries {
    backoff: Duration,
    /// The cell's explanation, if a quota or a full cell refused the latest attempt.
    refusal: Option<String>,
    /// An attempt before the latest may have been granted.
    is_in_doubt: bool,
    /// How many locks of a set are held, and how many it has.
    pub(crate) progress: (usize, usize),
}

impl Retries {
    /// Returns the delay before the next attempt, or `None` if too little of the wait is `left`.
    pub(crate) fn next_delay(&mut self, error: &Error, left: Duration) -> Option<Duration> {
        if matches!(error.kind(), ErrorKind::Lost | ErrorKind::OutcomeUnknown) {
            self.mark_in_doubt();
        }
        self.backoff = (self.backoff * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        let Error::Rejected { status: Status::QuotaExceeded, detail, .. } = error else {
            self.refusal = None;
            return (self.backoff < left).then_some(self.backoff);
        };
        self.refusal = Some(detail.clone());
        self.backoff = self.backoff.max(OVER_QUOTA_BACKOFF_MIN);
        // Acquires that retry together would fill their session each time.
        let jitter_percent = random_seed().map_or(0, |seed| (seed % 50) as u32);
        let delay = self.backoff + self.backoff * jitter_percent / 100;
        (!left.is_zero()).then_some(delay.min(left))
    }

    /// Records an attempt that may have been granted, although the caller did not get the lock.
    pub(crate) fn mark_in_doubt(&mut self) {
        self.is_in_doubt = true;
    }

    /// Returns the error of the whole acquire, given that of its last attempt. "Not executed" must cover all
    /// attempts, because an earlier grant can have left a lock-delay or min-hold.
    pub(crate) fn conclude(&self, name: &str, error: Error) -> Error {
        let last_error = match error {
            Error::SessionEnded { reason, .. } if reason != LossReason::ClusterChanged => {
                format!("the session ended: {reason}")
            }
            _ if !self.is_in_doubt => return error,
            Error::Unavailable { last_error, .. } => last_error,
            Error::Rejected { status: Status::QuotaExceeded, detail, .. } => detail,
            Error::NoSpace { .. } => {
                "the cluster's disks are full, or its data directories are gone".to_owned()
            }
            Error::Backlog { .. } => "too many pending calls in this client".to_owned(),
            other => return other,
        };
        Error::OutcomeUnknown {
            operation: format!("acquiring {name}"),
            last_error,
            advice: "an earlier attempt may have been granted, but you do not hold the lock; safe to retry",
        }
    }

    /// Returns when to abandon an attempt. After a refusal, the last attempt starts at the end of the wait.
    pub(crate) fn cutoff(&self, deadline: Time) -> Time {
        if self.refusal.is_some() { deadline.plus_ms(REPLY_GRACE.as_secs() * 1_000) } else { deadline }
    }

    /// Explains an attempt that was abandoned.
    pub(crate) fn describe_silence(&self, wait: Duration, cause: &str) -> String {
        match (&self.refusal, self.progress) {
            (Some(detail), _) => format!("{detail}, and the last retry was not answered; {cause}"),
            (None, (held @ 1.., total)) => {
                format!("acquired {held} of {total} locks within {wait:?}, one at a time; {cause}")
            }
            (None, _) => format!("no response within {wait:?}; {cause}"),
        }
    }
}

/// Paces the retries of one call after redirects.
#[derive(Debug, Default)]
pub(crate) struct Redirects {
    count: u32,
    /// When the current series of redirects began, and when the last one arrived.
    series: Option<(Time, Time)>,
}

impl Redirects {
    /// Returns the delay before the next attempt, and how long the redirects have lasted.
    pub(crate) fn next(&mut self, host: &dyn Host) -> (Duration, Duration) {
        let now = host.now();
        // After a long attempt, such as a wait in the queue, this is another move.
        let current = self
            .series
            .filter(|(_, last)| Duration::from_millis(now.ms_since(*last)) < 5 * REDIRECT_DELAY_MAX);
        let since = current.map_or(now, |(since, _)| since);
        self.count = if current.is_some() { self.count + 1 } else { 0 };
        self.series = Some((since, now));
        let delay = match self.count {
            0 => Duration::ZERO,
            count => (REDIRECT_DELAY_MIN * (1 << (count - 1).min(10))).min(REDIRECT_DELAY_MAX),
        };
        (delay, Duration::from_millis(now.ms_since(since)))
    }
}
