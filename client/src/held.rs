//! Locks that are held, as the work under them sees it.
//!
//! Invariant: whether a lock is held is asked of the clock at that moment, so that a program that was suspended is told the truth. The
//! fence can be had only while the lock is held, and never again after a loss was told.
//! Deliberately absent: how locks are kept alive; that is their session's.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use lockstep_wire::FencingToken;
use lockstep_wire::reply::Grant;

use crate::claim::Claim;
use crate::error::Error;
use crate::hold::Hold;

/// What to present with every write to the resource that a lock protects. The resource refuses a write whose fence is lower than the
/// greatest that it has seen; then a holder that was paused and does not know that its lock is lost can do no harm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fence(pub u64);

impl fmt::Display for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl From<Fence> for u64 {
    fn from(fence: Fence) -> u64 {
        fence.0
    }
}

impl From<Fence> for i64 {
    /// For databases that have no unsigned numbers: fences stay below 2^63, and their order is kept.
    fn from(fence: Fence) -> i64 {
        i64::try_from(fence.0).unwrap_or(i64::MAX)
    }
}

impl From<FencingToken> for Fence {
    fn from(token: FencingToken) -> Fence {
        Fence(token.0)
    }
}

/// The locks under which work is done. Clones are the same locks; they are given back when the work ends, or with the [`Guard`].
#[derive(Clone)]
pub struct Held(
    /// In the order of their names; one at least.
    Arc<[Arc<Hold>]>,
);

impl Held {
    /// What to present with every write, while the lock is held.
    ///
    /// # Errors
    /// When the lock is lost, which is the moment to stop; and when several locks are held together, of which each has a fence of its own
    /// ([`Held::fence_of`]).
    pub fn fence(&self) -> Result<Fence, Error> {
        self.fence_of(self.only("fence")?)
    }

    /// The fence of one of several locks, while all of them are held.
    ///
    /// # Errors
    /// When one of the locks is lost, or this one is not among them.
    pub fn fence_of(&self, name: &str) -> Result<Fence, Error> {
        Ok(self.grant_of(name)?.fence.into())
    }

    /// Which place of a [semaphore](crate::Lock::permits) this hold has: the lowest number that no other holder has, from 0. The
    /// resource keeps one fence for each slot. Other locks have the slot 0.
    ///
    /// # Errors
    /// As [`Held::fence`].
    pub fn slot(&self) -> Result<u16, Error> {
        self.slot_of(self.only("slot")?)
    }

    /// The slot in one of several semaphores.
    ///
    /// # Errors
    /// As [`Held::fence_of`].
    pub fn slot_of(&self, name: &str) -> Result<u16, Error> {
        Ok(self.grant_of(name)?.slot)
    }

    /// The locks, in the order of their names.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|hold| hold.name())
    }

    /// Shows something else to clients that look at the locks or watch them, such as what a leader proclaims; 1 KiB at most.
    ///
    /// # Errors
    /// When a lock is lost, or its cell does not answer.
    #[doc(alias = "proclaim")]
    pub async fn show(&self, data: impl Into<Vec<u8>>) -> Result<(), Error> {
        let data = data.into();
        for hold in &*self.0 {
            self.check()?;
            hold.show(data.clone()).await?;
        }
        Ok(())
    }

    /// Gives the locks up at once, as if they were lost. Under [`Lock::lead`](crate::Lock::lead) the next candidate takes over,
    /// and this client stands by at the end of the line.
    pub fn resign(&self) {
        self.0.iter().for_each(|hold| hold.let_go());
    }

    /// Whether every lock is held at this moment.
    pub fn is_held(&self) -> bool {
        !self.left().is_zero()
    }

    /// For how long the locks are surely held if nothing more is heard of their cells. Each heartbeat that is answered makes it
    /// longer. Zero when one of the locks is lost, and from then on.
    pub fn left(&self) -> Duration {
        self.0.iter().map(|hold| hold.left()).min().unwrap_or_default()
    }

    /// Resolves when one of the locks is lost: before the cell gives the lock to anybody else, unless an operator has taken it by
    /// force. Cancel-safe.
    pub async fn lost(&self) {
        self.ends_in(Duration::ZERO).await;
    }

    /// Resolves when the locks are surely held only for so long any more: time to stop gracefully, and then to
    /// [resign](Held::resign). With a TTL of 10 s, heartbeats keep at least 6 s ahead while all is well. Cancel-safe.
    pub async fn ends_in(&self, margin: Duration) {
        let mut all: Vec<_> = self.0.iter().map(|hold| Box::pin(hold.ends_in(margin))).collect();
        std::future::poll_fn(|cx| {
            all.iter_mut().map(|one| one.as_mut().poll(cx)).find(Poll::is_ready).unwrap_or(Poll::Pending)
        })
        .await;
    }

    /// [`Held::show`] for programs without async code.
    ///
    /// # Errors
    /// When a lock is lost, or its cell does not answer.
    ///
    /// # Panics
    /// In an async task of tokio.
    pub fn blocking_show(&self, data: impl Into<Vec<u8>>) -> Result<(), Error> {
        self.runtime().block_on(self.show(data))
    }

    /// [`Held::lost`] for programs without async code.
    ///
    /// # Panics
    /// In an async task of tokio.
    pub fn blocking_lost(&self) {
        self.runtime().block_on(self.lost());
    }

    pub(crate) fn runtime(&self) -> &tokio::runtime::Handle {
        self.0[0].host().runtime()
    }

    fn check(&self) -> Result<(), Error> {
        if self.is_held() {
            return Ok(());
        }
        let lost = self.0.iter().find(|hold| !hold.is_held()).unwrap_or(&self.0[0]);
        Err(Error::NotHeld { name: lost.name().to_owned() })
    }

    fn grant_of(&self, name: &str) -> Result<&Grant, Error> {
        let hold = self.0.iter().find(|hold| hold.name() == name).ok_or_else(|| Error::Invalid {
            what: format!("asking about {name}"),
            detail: "it is not among the locks that are held here".to_owned(),
        })?;
        self.check().map(|()| hold.grant())
    }

    /// The name of the lock, when there is only one to ask for this.
    fn only(&self, what: &str) -> Result<&str, Error> {
        match &self.0[..] {
            [only] => Ok(only.name()),
            several => Err(Error::Invalid {
                what: format!("asking for the {what}"),
                detail: format!(
                    "{} locks are held together; ask for the {what} of each, with `{what}_of`",
                    several.len()
                ),
            }),
        }
    }
}

impl fmt::Debug for Held {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Held ")?;
        f.debug_map().entries(self.0.iter().map(|hold| (hold.name(), hold.fence()))).finish()
    }
}

/// Locks that are held until this is dropped.
///
/// When one of several locks is lost, the others stay held: drop the guard before acquiring them anew. A drop on the main thread
/// waits for some microseconds, until the release has left the process, because the program may be about to end.
#[must_use = "the lock is given back when the guard is dropped"]
pub struct Guard {
    claims: Vec<Arc<Claim>>,
    held: Held,
}

impl Guard {
    pub(crate) fn new(claims: Vec<Arc<Claim>>) -> Guard {
        let holds = claims.iter().map(|claim| Arc::clone(claim.hold.get().expect("the lock was granted")));
        Guard { held: Held(holds.collect()), claims }
    }

    /// The locks for other tasks to look at. The locks still end with the guard.
    pub fn held(&self) -> Held {
        self.held.clone()
    }

    /// Gives the locks back, and waits until that is certain. A lock stays held while its [reentrant](crate::Lock::reentrant) owner
    /// has another guard. When the future is dropped, the release goes on in the background.
    ///
    /// # Errors
    /// When a lock was lost before, or its cell does not answer; the lock is free by the end of its TTL at the latest.
    pub async fn release(self) -> Result<(), Error> {
        let mut outcome = self.check();
        for (claim, hold) in self.claims.into_iter().zip(&*self.held.0).rev() {
            if let Some(_last) = Arc::into_inner(claim) {
                outcome = hold.give_back().await.and(outcome);
            }
        }
        outcome
    }
}

impl Deref for Guard {
    type Target = Held;

    fn deref(&self) -> &Held {
        &self.held
    }
}

impl fmt::Debug for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Guard").field(&self.held).finish()
    }
}
