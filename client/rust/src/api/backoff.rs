//! The delays between attempts, after failures and after redirects (see `docs/design/moves.md`).

use std::time::Duration;

use lockstep_client_core::Time;

use crate::runtime::host::Host;

pub(crate) const BACKOFF_MIN: Duration = Duration::from_millis(50);
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Delays before asking a cell again that has yet to adopt a namespace. Adopting usually takes one commit.
const REDIRECT_DELAY_MIN: Duration = Duration::from_millis(2);
const REDIRECT_DELAY_MAX: Duration = Duration::from_millis(200);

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
