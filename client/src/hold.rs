//! What a session holds: one lock, from its grant to its release.
//!
//! Invariant: [`Hold::is_held`], [`Hold::token`] and [`Hold::fence`] ask the clock at every call, so that a starved or suspended process
//! is told the truth however late its tasks run.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lockstep_wire::FencingToken;
use lockstep_wire::reply::Grant;
use tokio::sync::watch;

use crate::core::{CallId, Condition, Loss, Outcome, Time};
use crate::driver::Command;
use crate::error::Error;
use crate::host::Host;
use crate::session::{Session, loss_of, odd};

/// A lock that a session holds. Dropping it releases the lock in the background.
#[derive(Debug)]
#[must_use = "the lock is given back when this is dropped"]
pub struct Hold {
    session: Session,
    call: CallId,
    name: String,
    grant: Grant,
    lost: watch::Receiver<Option<Loss>>,
    /// It is being given back, or was.
    is_released: AtomicBool,
    /// No thread is promised time between the moment when another one sees none left and the release.
    telling: Mutex<()>,
}

impl Hold {
    pub(crate) fn new(
        session: Session,
        call: CallId,
        name: String,
        grant: Grant,
        lost: watch::Receiver<Option<Loss>>,
    ) -> Hold {
        session.holds().fetch_add(1, Ordering::Relaxed);
        Hold {
            session,
            call,
            name,
            grant,
            lost,
            is_released: AtomicBool::new(false),
            telling: Mutex::new(()),
        }
    }

    /// The lock.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The session that holds it.
    pub fn session(&self) -> &Session {
        &self.session
    }

    /// Whether the lock is held at this moment, as far as anybody can know: the session's deadline lies ahead, and no end of
    /// the hold was heard of.
    pub fn is_held(&self) -> bool {
        !self.is_released.load(Ordering::Acquire) && self.lost.borrow().is_none() && self.session.is_safe()
    }

    /// The fencing token, while the lock is held.
    pub fn token(&self) -> Option<FencingToken> {
        self.is_held().then_some(self.grant.token)
    }

    /// What to present to a resource with every write, while the lock is held: the token of an exclusive hold, and one number
    /// for all who hold it shared together.
    pub fn fence(&self) -> Option<FencingToken> {
        self.is_held().then_some(self.grant.fence)
    }

    /// Which place of a semaphore it has, from 0 on: the resource keeps one fence for each. 0 otherwise.
    pub fn slot(&self) -> u16 {
        self.grant.slot
    }

    /// Until when it is held if nothing else is heard, on [`clock::now`](crate::clock::now)'s clock; each acknowledged beat moves it on.
    pub fn safe_until(&self) -> Time {
        let is_over = self.is_released.load(Ordering::Acquire) || self.lost.borrow().is_some();
        if is_over { Time(0) } else { self.session.safe_until() }
    }

    /// How long that is from now.
    pub fn safe_for(&self) -> Duration {
        self.host().until(self.safe_until())
    }

    pub(crate) fn grant(&self) -> &Grant {
        &self.grant
    }

    pub(crate) fn host(&self) -> &dyn Host {
        self.session.handle().host()
    }

    /// As [`Hold::safe_for`], but zero is final. A session may come back from jeopardy, but work that was told to stop does not,
    /// so the lock is given back.
    pub(crate) fn left(&self) -> Duration {
        let _telling = self.telling.lock();
        let left = self.safe_for();
        if left.is_zero() {
            self.let_go();
        }
        left
    }

    /// Resolves once no more than `margin` is left.
    pub(crate) async fn ends_in(&self, margin: Duration) {
        while let left = self.left()
            && left > margin
        {
            tokio::select! {
                () = self.at_risk() => {}
                () = self.host().sleep(left - margin) => {}
            }
        }
    }

    /// Resolves with the reason once the hold is lost for good: its cell has said so, or could not be asked until the
    /// grace period after the deadline was over. See [`Hold::at_risk`] for what comes first.
    pub async fn lost(&self) -> Loss {
        let mut lost = self.lost.clone();
        match lost.wait_for(Option::is_some).await {
            Ok(reason) => reason.unwrap_or(Loss::Unknown),
            // The driver is gone, and with it whatever kept the session alive.
            Err(_) => loss_of(self.session.condition()).unwrap_or(Loss::Unknown),
        }
    }

    /// Resolves as soon as the lock may not be relied on any more: its deadline has passed, or it is lost. From jeopardy it may
    /// come back ([`Hold::is_held`] is true again), without anybody else having held it.
    pub async fn at_risk(&self) {
        let mut conditions = self.session.conditions();
        tokio::select! {
            _ = self.lost() => {}
            _ = conditions.wait_for(|condition| *condition != Condition::Safe) => {}
        }
    }

    /// Shows something else to whoever looks at the lock or watches it; 1 KiB at most.
    pub async fn show(&self, data: impl Into<Vec<u8>>) -> Result<(), Error> {
        let what = format!("showing something beside {}", self.name);
        let (call, data) = (self.call, data.into());
        let shown = self.session.handle().ask(&what, |answer| Command::Show {
            call,
            data,
            answer,
            what: what.clone(),
        });
        match shown.await? {
            Outcome::DataSet => Ok(()),
            Outcome::StaleToken => Err(Error::NotHeld { name: self.name.clone() }),
            other => Err(odd(&what, &other)),
        }
    }

    /// Gives the lock back and waits until that is certain.
    pub async fn release(self) -> Result<(), Error> {
        self.give_back().await
    }

    /// Likewise, where others look at it, too.
    pub(crate) async fn give_back(&self) -> Result<(), Error> {
        if self.is_released.swap(true, Ordering::AcqRel) {
            return Ok(());
        }
        let what = format!("releasing {}", self.name);
        let lost = *self.lost.borrow();
        if lost.is_some() {
            return Err(match self.session.condition() {
                Condition::Ended(reason) => Error::SessionEnded { what, reason },
                Condition::Opening | Condition::Safe | Condition::Jeopardy => {
                    Error::Stale { name: self.name.clone(), token: self.grant.token }
                }
            });
        }
        let call = self.call;
        let asked = self.session.handle().ask(&what, |answer| Command::Release {
            call,
            answer: Some(answer),
            what: what.clone(),
        });
        let next = "it is tried for as long as the session lives; the lock is free by its end at the latest";
        match asked.await.map_err(|error| error.with_next(next))? {
            Outcome::Released => Ok(()),
            Outcome::StaleToken => Err(Error::Stale { name: self.name.clone(), token: self.grant.token }),
            other => Err(odd(&what, &other)),
        }
    }

    /// Gives the lock back in the background, if that has not begun yet.
    pub(crate) fn let_go(&self) {
        if !self.is_released.swap(true, Ordering::AcqRel) {
            let what = format!("releasing {}", self.name);
            self.session.handle().tell(Command::Release { call: self.call, answer: None, what });
            self.session.handle().flush_on_main_thread();
        }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.let_go();
        self.session.holds().fetch_sub(1, Ordering::Relaxed);
    }
}
