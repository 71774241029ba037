//! An application's use of a lock, and what the documentation promises to it.

use std::cell::{Cell, OnceCell};
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use crate::driver::handle::CloseMode;
use crate::{Client, Error, FencingToken, LockHandle};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Kind {
    /// Outlasts a close and a loss.
    Run,
    /// A leader's work, which outlasts only a close.
    Term,
    /// Outlasts neither.
    Guard,
}

pub(super) struct Work {
    pub(super) client: Client,
    pub(super) kind: Kind,
    names: Vec<&'static str>,
    lock_delay: Duration,
    /// The reentrant owner, which is also the value of the holds.
    owner: String,
    /// Set when the work begins. A token is missing if its lock was already lost.
    granted: OnceCell<(LockHandle, Vec<Option<FencingToken>>)>,
    /// Whether the work was dropped, once it has ended.
    is_dropped: Cell<Option<bool>>,
    /// The later of the work's end and the close.
    given_up_at: Cell<Instant>,
    changed: Notify,
    close: Cell<Option<CloseMode>>,
    /// Whether it was running when a fault began that can cost it a lock.
    has_seen_fault: Cell<bool>,
    was_lost_before_close: Cell<bool>,
}

impl Work {
    pub(super) fn new(
        client: Client,
        kind: Kind,
        names: Vec<&'static str>,
        lock_delay: Duration,
        owner: String,
    ) -> Work {
        Work {
            client,
            kind,
            names,
            lock_delay,
            owner,
            granted: OnceCell::new(),
            is_dropped: Cell::new(None),
            given_up_at: Cell::new(Instant::now()),
            changed: Notify::new(),
            close: Cell::new(None),
            has_seen_fault: Cell::new(false),
            was_lost_before_close: Cell::new(false),
        }
    }

    /// Returns a block that shares this one's locks.
    pub(super) fn nested(&self) -> Work {
        let Work { client, names, lock_delay, owner, close, .. } = self;
        let work = Work::new(client.clone(), Kind::Run, names.clone(), *lock_delay, owner.clone());
        Work { close: close.clone(), ..work }
    }

    pub(super) fn spawn(self) -> Rc<Work> {
        let work = Rc::new(self);
        let task = Rc::clone(&work);
        tokio::task::spawn_local(async move { task.drive().await });
        work
    }

    /// Stops polling the block once it has begun, like work that blocks its thread and cannot be cancelled.
    async fn drive(&self) {
        let mut block = Box::pin(self.use_lock());
        tokio::select! {
            biased;
            () = self.until(|| self.granted.get().is_some() || self.has_ended()) => {}
            _ = &mut block => return self.end(true),
        }
        self.until(|| self.has_ended()).await;
        if self.is_dropped.get() == Some(false) && self.granted.get().is_some() {
            let _ = block.await;
        }
    }

    async fn use_lock(&self) -> Result<(), Error> {
        let lock = self.client.locks(self.names.clone()).lock_delay(self.lock_delay).value(&*self.owner);
        let body = async |handle: LockHandle| {
            let tokens = self.names.iter().map(|name| handle.token_of(name).ok()).collect();
            self.granted.set((handle, tokens)).unwrap();
            self.changed.notify_waiters();
            self.until(|| self.has_ended()).await;
            Ok::<_, Error>(())
        };
        match self.kind {
            Kind::Run => lock.reentrant(&self.owner).run(body).await,
            Kind::Term => lock.campaign().next().await?.run(body).await.map(drop),
            Kind::Guard => {
                let guard = lock.acquire().await?;
                body(guard.handle()).await?;
                guard.release().await
            }
        }
    }

    async fn until(&self, condition: impl Fn() -> bool) {
        while !condition() {
            self.changed.notified().await;
        }
    }

    pub(super) fn end(&self, is_dropped: bool) {
        if !self.has_ended() {
            self.is_dropped.set(Some(is_dropped));
            self.given_up_at.set(Instant::now());
            self.changed.notify_waiters();
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.is_dropped.get().is_some()
    }

    /// Returns `None` unless the work is running.
    pub(super) fn handle(&self) -> Option<&LockHandle> {
        self.granted.get().filter(|_| !self.has_ended()).map(|(handle, _)| handle)
    }

    pub(super) fn on_close(&self, mode: CloseMode) {
        if self.close.get().is_none() {
            self.was_lost_before_close.set(self.handle().is_some_and(LockHandle::is_stop_signalled));
        }
        if self.close.get() != Some(CloseMode::Now) {
            self.close.set(Some(mode));
            self.given_up_at.set(Instant::now());
        }
    }

    pub(super) fn on_fault(&self) {
        self.has_seen_fault.set(self.has_seen_fault.get() || self.handle().is_some());
    }

    /// The loss of one lock of a set applies the lock-delay of the others.
    pub(super) fn on_revoke(&self, name: &str, token: FencingToken) {
        if self.names.len() > 1 && self.token(name) == Some(token) {
            self.on_fault();
        }
    }

    fn token(&self, name: &str) -> Option<FencingToken> {
        self.granted.get()?.1[self.names.iter().position(|own| *own == name)?]
    }

    /// Whether a close, if there was one, keeps this work's locks.
    fn outlasts_close(&self) -> bool {
        match self.close.get() {
            None => true,
            Some(CloseMode::AfterBlocks) => self.kind != Kind::Guard && self.granted.get().is_some(),
            Some(CloseMode::Now) => false,
        }
    }

    /// Returns the token of the hold that the client must keep for this work.
    pub(super) fn must_hold(&self, name: &str) -> Option<FencingToken> {
        let is_lost = self.has_seen_fault.get() && self.handle()?.is_stop_signalled();
        let is_kept = !self.has_ended() && self.outlasts_close() && (self.kind == Kind::Run || !is_lost);
        self.token(name).filter(|_| is_kept)
    }

    pub(super) fn may_hold(&self, name: &str, token: FencingToken, value: &str) -> bool {
        if value != self.owner || self.has_ended() || !self.outlasts_close() {
            return false;
        }
        // A set holds its first lock while it waits for the second.
        let Some(handle) = self.handle() else { return self.names.len() > 1 };
        let is_kept = self.kind == Kind::Run || self.close.get().is_some() || handle.is_held();
        is_kept && self.token(name).is_none_or(|own| own == token)
    }

    /// Whether its client is closed, and may have lost a lock with a lock-delay under this work.
    pub(super) fn may_owe_lock_delay(&self) -> bool {
        self.has_seen_fault.get() && !self.lock_delay.is_zero() && self.close.get().is_some()
    }

    /// Returns the time since a closed client could release this work's locks, at the earliest.
    pub(super) fn since_given_up(&self) -> Option<Duration> {
        self.close.get().map(|_| self.given_up_at.get().elapsed())
    }

    pub(super) fn may_wait(&self, name: &str, client_id: &str) -> bool {
        let is_waiting = !self.has_ended() && self.granted.get().is_none() && self.close.get().is_none();
        is_waiting && self.client.id() == client_id && self.names.contains(&name)
    }

    /// Describes a running block.
    pub(super) fn situation(&self) -> Option<&'static str> {
        let handle = self.handle().filter(|_| self.kind == Kind::Run && self.names.len() == 1)?;
        Some(match self.close.get() {
            None if handle.is_held() => "held",
            None => "lost",
            Some(_) if self.was_lost_before_close.get() => "lost and closed",
            Some(_) => "closed",
        })
    }
}

impl fmt::Display for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Work { kind, owner, names, lock_delay, .. } = self;
        write!(f, "{kind:?} {owner} of {} on {names:?} with a lock-delay of {lock_delay:?}", self.client.id())
    }
}
