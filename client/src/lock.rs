//! A plan to take locks, and work that is done under them.
//!
//! Invariant: work is never polled past the deadline of its lock, and succeeds only if the lock was held to its end. An acquire
//! without a limit goes on through outages. Several locks are taken in the order of their names, so that nobody waits in a
//! circle. Deliberately absent: sessions; those are the client's.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use lockstep_wire::request::Mode;

use crate::claim::Claim;
use crate::client::Client;
use crate::core::Time;
use crate::error::{Error, ErrorKind};
use crate::held::{Guard, Held};
use crate::hold::Hold;

/// The first and the longest pause before something is tried again.
const REST_MIN: Duration = Duration::from_millis(50);
const REST_MAX: Duration = Duration::from_secs(1);
/// How long the end of work waits for the release of its lock, which goes on without it.
const RELEASE_MAX: Duration = Duration::from_secs(1);

/// A plan to take one lock, or several together. Nothing is sent before [`Lock::run`], [`Lock::lead`] or [`Lock::acquire`].
///
/// All three are cancel-safe: a future that is dropped leaves the line, and gives back what it holds.
#[derive(Clone, Debug)]
#[must_use = "a plan does nothing until it is run, led or acquired"]
pub struct Lock {
    pub(crate) client: Client,
    /// In their order, each once.
    names: Vec<String>,
    within: Duration,
    /// None for a shared hold.
    permits: Option<u32>,
    data: Vec<u8>,
    owner: Option<String>,
}

impl Lock {
    pub(crate) fn new(client: Client, mut names: Vec<String>) -> Lock {
        names.sort_unstable();
        names.dedup();
        Lock { client, names, within: Duration::MAX, permits: Some(1), data: Vec::new(), owner: None }
    }

    /// Gives up when the lock is not held after so long, whatever the cluster does: [`ErrorKind::Busy`] when somebody else had the
    /// lock. The work under the lock has no limit. Without `within` the lock is waited for, also through outages; after each day in line
    /// the acquire lines up anew.
    ///
    /// Zero asks once and does not stand in line; the answer may take [`Config::call_timeout`](crate::Config::call_timeout).
    pub fn within(mut self, limit: Duration) -> Lock {
        self.within = limit;
        self
    }

    /// Holds the lock together with others who hold it shared, as readers do.
    pub fn shared(mut self) -> Lock {
        self.permits = None;
        self
    }

    /// Holds the lock as one of so many at once, 1 to 65,535: a semaphore. Each holder has a [slot](Held::slot), and the resource
    /// keeps one fence for each slot. No lock has more than 1,024 holders.
    #[doc(alias = "semaphore")]
    pub fn permits(mut self, permits: u32) -> Lock {
        self.permits = Some(permits);
        self
    }

    /// Shows this to clients that look at the lock, such as the address of a leader; 1 KiB at most.
    pub fn show(mut self, data: impl Into<Vec<u8>>) -> Lock {
        self.data = data.into();
        self
    }

    /// Joins the hold that the same `owner` has on this client, instead of waiting for its end. The lock is given back with the
    /// owner's last guard. An owner names one line of work, such as a request or a job: work with the same owner is not kept apart.
    ///
    /// A second acquire fails at once while the first one stands in line ([`ErrorKind::Busy`]), when the hold is lost
    /// ([`ErrorKind::Lost`]), or when it asks for more than the hold gives ([`ErrorKind::Invalid`]). What the hold shows stays as it is.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), lockstep_client::Error> {
    /// # let client = lockstep_client::testing::Cell::new().client();
    /// let account = client.lock("/ls/bank/anna").reentrant("request 4711");
    /// let outer = account.acquire().await?;
    /// let inner = account.acquire().await?;
    /// assert_eq!(inner.fence()?, outer.fence()?);
    /// drop(inner);
    /// assert!(outer.is_held());
    /// # Ok(())
    /// # }
    /// ```
    pub fn reentrant(mut self, owner: impl Into<String>) -> Lock {
        self.owner = Some(owner.into());
        self
    }

    /// Takes the lock, does the work once, and gives the lock back. When the lock is lost, the work is dropped at the `await` where
    /// it stands.
    ///
    /// Where the compiler cannot infer the error type, end the work with `Ok::<_, Error>(())` or `anyhow::Ok(())`.
    ///
    /// # Errors
    /// Those of the work, and those of [`Lock::acquire`]. [`ErrorKind::Lost`] when the lock was lost before the work had ended: any
    /// part of the work may have been done.
    pub async fn run<T, E: From<Error>>(self, work: impl AsyncFnOnce(Held) -> Result<T, E>) -> Result<T, E> {
        let guard = self.acquire().await?;
        let done = while_held(&guard, work(guard.held())).await;
        self.end_run(guard, done).await
    }

    /// Does the work whenever this client has the lock: the way of a leader, or of the one worker that runs while others stand by.
    /// When the lock is lost or [resigned](Held::resign), the work is dropped, and this client stands by again. Returns when the work
    /// ends with the lock still held.
    ///
    /// Each term of office begins with a fresh clone of the closure. Borrow what is to outlast a term, or put it into an `Arc`.
    ///
    /// # Errors
    /// Those of the work, as long as the lock was held; and those of [`Lock::acquire`].
    #[doc(alias = "campaign", alias = "elect")]
    pub async fn lead<T, E: From<Error>>(
        self,
        work: impl AsyncFnOnce(Held) -> Result<T, E> + Clone,
    ) -> Result<T, E> {
        loop {
            let guard = self.acquire().await?;
            let done = while_held(&guard, work.clone()(guard.held())).await;
            if let Some(outcome) = self.end_term(guard, done).await {
                return outcome;
            }
        }
    }

    /// Takes the lock, for where a closure does not fit. The lock is given back when the guard is dropped.
    ///
    /// # Errors
    /// [`ErrorKind::Busy`] when somebody else had the lock for as long as [`Lock::within`] allows; the last trouble when the cluster
    /// did not answer for so long; and at once what no waiting can mend, such as a malformed name or a closed client.
    pub async fn acquire(&self) -> Result<Guard, Error> {
        let mode = self.check()?;
        let until = if self.within.is_zero() { Time::NEVER } else { self.client.host().after(self.within) };
        loop {
            let mut claims = Vec::new();
            for name in &self.names {
                let claim = match &self.owner {
                    Some(owner) => self.client.owners().claim(owner, name, mode)?,
                    None => Claim::new(mode),
                };
                if claim.hold.get().is_none() {
                    let hold = self.acquire_one(name, mode, until).await?;
                    claim.hold.get_or_init(|| Arc::new(hold));
                }
                claims.push(claim);
            }
            // One of several can be lost while the others are waited for.
            let guard = Guard::new(claims);
            if guard.is_held() {
                return Ok(guard);
            }
        }
    }

    /// Refuses a plan that cannot work before any of its locks is waited for.
    fn check(&self) -> Result<Mode, Error> {
        let invalid = |detail| Error::Invalid { what: format!("acquiring {:?}", self.names), detail };
        if self.names.is_empty() {
            return Err(invalid("no lock was named".to_owned()));
        }
        for name in &self.names {
            self.client.cell(name)?;
        }
        let Some(permits) = self.permits else { return Ok(Mode::Shared) };
        let mode = u16::try_from(permits).ok().filter(|permits| *permits > 0).map(Mode::of_permits);
        mode.ok_or_else(|| invalid(format!("a semaphore has 1 to {} permits, not {permits}", u16::MAX)))
    }

    /// Takes one lock, and tries again for as long as that makes sense.
    async fn acquire_one(&self, name: &str, mode: Mode, until: Time) -> Result<Hold, Error> {
        let host = self.client.host();
        let mut rest = REST_MIN;
        loop {
            let error = match self.try_one(name, mode, until).await {
                Ok(hold) => return Ok(hold),
                Err(error) => error,
            };
            if self.within.is_zero() || host.until(until) <= rest || error.kind() == ErrorKind::Invalid {
                return Err(error);
            }
            tracing::warn!(lock = name, %error, "not acquired yet; trying again");
            host.sleep(rest).await;
            rest = (rest * 2).min(REST_MAX);
        }
    }

    /// Asks once, and waits in line until the limit, or for as long as the cell allows.
    async fn try_one(&self, name: &str, mode: Mode, until: Time) -> Result<Hold, Error> {
        let what = || format!("acquiring {name}");
        let silence = || format!("no answer within {:?}", self.within);
        let timed_out = || Error::TimedOut { name: name.to_owned(), waited: self.within };
        let session = self.before(until, self.client.session(name)).await;
        let session = session.ok_or_else(|| Error::NoCluster { what: what(), trouble: silence() })??;
        let wait = self.client.host().until(until).min(self.within);
        let acquire = session.acquire(name).mode(mode).data(self.data.clone()).wait(wait);
        let is_queued = acquire.is_queued();
        // An acquire is withdrawn with its future.
        match self.before(until, acquire.into_future()).await {
            Some(Err(error)) if error.kind() == ErrorKind::Busy && until < Time::NEVER => Err(timed_out()),
            Some(outcome) => outcome,
            None if is_queued.load(Ordering::Relaxed) => Err(timed_out()),
            None => Err(Error::OutcomeUnknown {
                what: what(),
                trouble: silence(),
                next: "the acquire is being withdrawn",
            }),
        }
    }

    /// The output of a future; none when the moment comes first.
    async fn before<T>(&self, until: Time, future: impl Future<Output = T>) -> Option<T> {
        let host = self.client.host();
        tokio::select! {
            biased;
            output = future => Some(output),
            () = async { host.sleep(host.until(until)).await }, if until < Time::NEVER => None,
        }
    }

    /// Gives the lock back behind the work of `run`, and says how the run went.
    pub(crate) async fn end_run<T, E: From<Error>>(
        &self,
        guard: Guard,
        done: Option<Result<T, E>>,
    ) -> Result<T, E> {
        let was_held = self.give_back(guard).await;
        let done = done.filter(|outcome| was_held || outcome.is_err());
        done.unwrap_or_else(|| Err(Error::NotHeld { name: self.names.join(", ") }.into()))
    }

    /// Gives the lock back behind the work of `lead`. None: the lock was lost first, so what the work says does not count.
    pub(crate) async fn end_term<T>(&self, guard: Guard, done: Option<T>) -> Option<T> {
        if self.give_back(guard).await {
            return done;
        }
        tracing::warn!(locks = self.names.join(", "), "not leading any more; standing by again");
        None
    }

    /// Says whether the lock was held until now. A lock that cannot be given back is free by the end of its TTL.
    async fn give_back(&self, guard: Guard) -> bool {
        if !guard.is_held() {
            return false;
        }
        let released = self.before(self.client.host().after(RELEASE_MAX), guard.release()).await;
        // The cell may know of an operator's revoke that this client had not heard of.
        !matches!(released, Some(Err(Error::Stale { .. })))
    }
}

/// The output of the work; none when the lock is lost first.
async fn while_held<T>(held: &Held, work: impl Future<Output = T>) -> Option<T> {
    let (mut work, mut lost) = (pin!(work), pin!(held.lost()));
    poll_fn(|cx| {
        // After a pause of the process the work may be woken before any timer: only the clock knows.
        if !held.is_held() {
            return Poll::Ready(None);
        }
        match work.as_mut().poll(cx) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending => lost.as_mut().poll(cx).map(|()| None),
        }
    })
    .await
}
