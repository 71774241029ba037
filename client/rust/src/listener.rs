//! Reports waits, holds, losses and retries to the application's metrics.

use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lockstep_client_core::Time;

use crate::error::Error;
use crate::runtime::host::Host;
use crate::runtime::log::log;

/// Receives a client's events, for metrics. Set it in [`Config::listener`](crate::Config::listener).
///
/// The methods **must not block**, because they may run on the thread that sends keep-alives. A panic is
/// caught and logged. Lock names are unbounded, so do not use them as metric labels.
///
/// ```
/// use std::sync::Arc;
/// use std::sync::atomic::{AtomicU64, Ordering};
///
/// use lockstep_client::{Config, Error, Listener};
///
/// #[derive(Debug, Default)]
/// struct Losses(AtomicU64);
///
/// impl Listener for Losses {
///     fn on_loss(&self, _name: &str, _error: &Error) {
///         self.0.fetch_add(1, Ordering::Relaxed);
///     }
/// }
///
/// let mut config = Config::from("db1:7400");
/// config.listener = Some(Arc::new(Losses::default()));
/// ```
#[expect(unused_variables, reason = "the default methods ignore their event")]
pub trait Listener: Debug + Send + Sync {
    /// The acquire of one lock or lease has ended. `error` is `None` for a grant, and [`Error::TimedOut`] if
    /// the future was dropped.
    fn on_acquire(&self, name: &str, waited: Duration, error: Option<&Error>) {}

    /// A granted lock has ended for any reason, including a loss. Not called for a lease, which any process
    /// can end.
    fn on_release(&self, name: &str, held: Duration) {}

    /// A lock was lost, or a renewal or release found that its lease had ended. Closing the client is no
    /// loss.
    fn on_loss(&self, name: &str, error: &Error) {}

    /// An attempt failed and will be repeated. `operation` is `connect`, `request` or `acquire`.
    fn on_retry(&self, operation: &str, error: &Error) {}
}

/// A listener and the clock for its durations.
#[derive(Clone, Debug)]
pub(crate) struct Reporter {
    pub(crate) listener: Arc<dyn Listener>,
    pub(crate) host: Arc<dyn Host>,
}

impl Reporter {
    pub(crate) fn report(&self, event: impl FnOnce(&dyn Listener)) {
        if catch_unwind(AssertUnwindSafe(|| event(&*self.listener))).is_err() {
            log!(ERROR; "the listener panicked");
        }
    }

    fn elapsed(&self, since: Time) -> Duration {
        Duration::from_nanos(self.host.now().0.saturating_sub(since.0))
    }
}

/// Reports one acquire, even if its future is dropped.
pub(crate) struct AcquireTimer<'a> {
    /// `None` without a listener, and after the report.
    reporter: Option<&'a Reporter>,
    name: &'a str,
    started_at: Time,
}

impl<'a> AcquireTimer<'a> {
    pub(crate) fn start(reporter: Option<&'a Reporter>, name: &'a str) -> AcquireTimer<'a> {
        AcquireTimer { reporter, name, started_at: reporter.map_or(Time(0), |it| it.host.now()) }
    }

    /// Reports `result` and returns it.
    pub(crate) fn finish<T>(mut self, result: Result<T, Error>) -> Result<T, Error> {
        if let Some(reporter) = self.reporter.take() {
            let waited = reporter.elapsed(self.started_at);
            reporter.report(|it| it.on_acquire(self.name, waited, result.as_ref().err()));
        }
        result
    }
}

impl Drop for AcquireTimer<'_> {
    fn drop(&mut self) {
        if let Some(reporter) = self.reporter {
            let waited = reporter.elapsed(self.started_at);
            let error = Error::TimedOut { name: self.name.to_owned(), waited, grace_left_ms: 0, state: None };
            reporter.report(|it| it.on_acquire(self.name, waited, Some(&error)));
        }
    }
}

/// Reports the end and the loss of one hold, each at most once.
#[derive(Debug)]
pub(crate) struct HoldTimer {
    reporter: Reporter,
    granted_at: Time,
    has_ended: AtomicBool,
    is_lost: AtomicBool,
}

impl HoldTimer {
    pub(crate) fn start(reporter: &Reporter) -> HoldTimer {
        HoldTimer {
            reporter: reporter.clone(),
            granted_at: reporter.host.now(),
            has_ended: AtomicBool::new(false),
            is_lost: AtomicBool::new(false),
        }
    }

    pub(crate) fn finish(&self, name: &str, is_lost: bool) {
        if is_lost && !self.is_lost.swap(true, Ordering::Relaxed) {
            self.reporter.report(|it| it.on_loss(name, &Error::NotHeld { name: name.to_owned() }));
        }
        if !self.has_ended.swap(true, Ordering::Relaxed) {
            self.reporter.report(|it| it.on_release(name, self.reporter.elapsed(self.granted_at)));
        }
    }
}
