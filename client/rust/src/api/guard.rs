//! Guards and handles for held locks.
//!
//! Every validity check reads the clock, so it is correct even after a suspend. The fence is available only
//! while the lock is held, and a reported loss is final.

use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lockstep_wire::{FencingToken, SessionName};
use tokio::sync::oneshot;

use crate::api::acquisition::Acquisition;
use crate::api::first_of::first_of;
use crate::api::hold::Hold;
use crate::api::set::{HoldSet, HoldSets};
use crate::api::set_validity::SetValidity;
use crate::api::shutdown::{Shutdown, unless};
use crate::driver::exit;
use crate::driver::state::BlockKind;
use crate::error::Error;
use crate::runtime::host::Host;

/// A cloneable handle to one or more held locks.
///
/// It does not keep them held: they are released when the work finishes or the [`LockGuard`] is dropped.
#[derive(Clone)]
pub struct LockHandle(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// Sorted by name; never empty.
    holds: Vec<Arc<Hold>>,
    /// Empty for a single lock, and for an acquire that is rolled back.
    set: OnceLock<Arc<HoldSet>>,
    /// `None` for a single lock.
    validity: Option<SetValidity>,
    /// Ends the handle's validity, even if the locks are still held.
    invalidated: Shutdown,
    supervisor: OnceLock<Supervisor>,
    /// The index of the lock whose loss first made a method fail.
    reported_loss: OnceLock<usize>,
}

/// The signals of the election or worker that runs the work, and releases the locks when it has returned.
struct Supervisor {
    resigned: Shutdown,
    shutdown: Shutdown,
}

impl LockHandle {
    fn new(holds: Vec<Arc<Hold>>) -> LockHandle {
        let validity = (holds.len() > 1).then(|| SetValidity::new(&holds));
        LockHandle(Arc::new(Shared { holds, validity, ..Shared::default() }))
    }

    /// Returns the fence to send with every write. The resource must reject a fence lower than the highest it
    /// has seen, which stops a paused holder that has not noticed losing its lock.
    ///
    /// # Errors
    /// Fails if the lock is lost, in which case the work must stop. Also fails if the handle covers several
    /// locks; use [`LockHandle::fence_of`] for those.
    pub fn fence(&self) -> Result<FencingToken, Error> {
        self.fence_of(self.single_name("fence")?)
    }

    /// Returns the fence of one of several locks.
    ///
    /// # Errors
    /// Fails if any of the locks is lost, or `name` is not one of them.
    pub fn fence_of(&self, name: &str) -> Result<FencingToken, Error> {
        Ok(self.hold_of(name)?.grant().fence)
    }

    /// Returns this hold's [semaphore](crate::Lock::permits) slot: the lowest number, from 0, that was free
    /// at grant time. The resource must track one fence per slot. Other locks use slot 0.
    ///
    /// # Errors
    /// See [`LockHandle::fence`].
    pub fn slot(&self) -> Result<u16, Error> {
        self.slot_of(self.single_name("slot")?)
    }

    /// Returns the slot in one of several semaphores.
    ///
    /// # Errors
    /// See [`LockHandle::fence_of`].
    pub fn slot_of(&self, name: &str) -> Result<u16, Error> {
        Ok(self.hold_of(name)?.grant().slot)
    }

    /// Returns the token for [`Client::check`](crate::Client::check). It equals the fence, except in shared
    /// mode.
    ///
    /// # Errors
    /// See [`LockHandle::fence`].
    pub fn token(&self) -> Result<FencingToken, Error> {
        self.token_of(self.single_name("token")?)
    }

    /// Returns the token of one of several locks.
    ///
    /// # Errors
    /// See [`LockHandle::fence_of`].
    pub fn token_of(&self, name: &str) -> Result<FencingToken, Error> {
        Ok(self.hold_of(name)?.grant().token)
    }

    /// Returns the session that holds the lock, for [`Client::check`](crate::Client::check).
    ///
    /// # Errors
    /// See [`LockHandle::fence`].
    pub fn session(&self) -> Result<SessionName, Error> {
        self.session_of(self.single_name("session")?)
    }

    /// Returns the session that holds one of several locks.
    ///
    /// # Errors
    /// See [`LockHandle::fence_of`].
    pub fn session_of(&self, name: &str) -> Result<SessionName, Error> {
        Ok(self.hold_of(name)?.session().id())
    }

    /// Returns the lock names in sorted order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.holds.iter().map(|hold| hold.name())
    }

    /// Replaces the value that readers and watchers see, up to 1 KiB.
    ///
    /// # Errors
    /// Fails if the value is too large, a lock is lost, or its cell is unavailable.
    #[doc(alias = "proclaim")]
    pub async fn set_value(&self, value: impl Into<Vec<u8>>) -> Result<(), Error> {
        let value = value.into();
        for hold in &self.0.holds {
            self.ensure_held()?;
            hold.set_value(value.clone()).await.or_else(|error| self.ensure_held().and(Err(error)))?;
        }
        Ok(())
    }

    /// Gives up the locks.
    ///
    /// In an [election](crate::Lock::lead) or a [partition](crate::Partitions::run), this only
    /// [asks the work to stop](LockHandle::stop_requested), and the locks are released when it has.
    /// Elsewhere, the release is immediate, unless [`Lock::run`](crate::Lock::run) is keeping a lost lock.
    pub fn resign(&self) {
        match self.0.supervisor.get() {
            Some(supervisor) if self.is_held() => supervisor.resigned.trigger(),
            Some(_) => {}
            None => self.release_in_background(),
        }
    }

    /// Returns whether the work should stop. See [`LockHandle::stop_requested`].
    pub fn is_stop_requested(&self) -> bool {
        !self.is_held()
            || self.has_resigned()
            || self.0.supervisor.get().is_some_and(|it| it.shutdown.is_triggered())
    }

    /// Resolves when the work should stop: on a handover, a resignation, a release request, a shutdown or a
    /// loss.
    ///
    /// Except after a loss, the fence stays valid until the work returns, so that it can save a checkpoint.
    /// Cancel-safe.
    pub async fn stop_requested(&self) {
        tokio::select! {
            () = self.lost() => {}
            () = self.resigned() => {}
            () = first_of(self.0.supervisor.get().into_iter().map(|it| it.shutdown.triggered())) => {}
        }
    }

    /// Like [`LockHandle::is_stop_requested`], for an observer of the work. It checks no deadline, because that
    /// would give up a lock whose session may recover before the work looks.
    #[doc(hidden)]
    pub fn is_stop_signalled(&self) -> bool {
        self.0.holds.iter().any(|hold| hold.state().end.get().is_some())
            || self.has_resigned()
            || self.0.supervisor.get().is_some_and(|it| it.shutdown.is_triggered())
    }

    /// Resolves when [`LockHandle::is_stop_signalled`] becomes true.
    pub(crate) async fn stop_signalled(&self) {
        tokio::select! {
            _ = first_of(self.0.holds.iter().map(|hold| hold.lost())) => {}
            () = self.resigned() => {}
            () = first_of(self.0.supervisor.get().into_iter().map(|it| it.shutdown.triggered())) => {}
        }
    }

    /// Returns whether an operator has asked for any of the locks with `lockstep revoke`.
    pub fn is_release_requested(&self) -> bool {
        match &self.0.validity {
            Some(validity) => validity.is_release_requested(),
            None => self.0.holds[0].is_release_requested(),
        }
    }

    /// Resolves when an operator asks for any of the locks with `lockstep revoke`. They stay held, so the
    /// work can stop cleanly. [`Lock::lead`](crate::Lock::lead) resigns automatically. Cancel-safe.
    pub async fn release_requested(&self) {
        first_of(self.0.holds.iter().map(|hold| hold.release_requested())).await;
    }

    /// Makes `resign` and `shutdown` signal the work. The caller releases the locks when the work has
    /// returned.
    pub(crate) fn supervise(&self, shutdown: &Shutdown) {
        self.0
            .supervisor
            .get_or_init(|| Supervisor { resigned: Shutdown::new(), shutdown: shutdown.clone() });
    }

    /// Makes the handle report a loss, without releasing the locks.
    pub(crate) fn invalidate(&self) {
        self.0.invalidated.trigger();
    }

    /// Makes the loss of one lock apply the lock-delay of all.
    pub(crate) fn register_set(&self, sets: &HoldSets) {
        if self.0.holds.len() > 1 {
            self.0.set.get_or_init(|| sets.register(self.0.holds.clone()));
        }
    }

    fn end_set(&self) {
        if let Some(set) = self.0.set.get() {
            set.end();
        }
    }

    pub(crate) fn release_in_background(&self) {
        self.end_set();
        self.invalidate();
        self.0.holds.iter().for_each(|hold| hold.release_in_background());
    }

    /// A release request counts as a resignation.
    pub(crate) fn has_resigned(&self) -> bool {
        self.0.supervisor.get().is_some_and(|it| it.resigned.is_triggered()) || self.is_release_requested()
    }

    pub(crate) async fn resigned(&self) {
        let resigned = first_of(self.0.supervisor.get().into_iter().map(|it| it.resigned.triggered()));
        unless(self.release_requested(), resigned).await;
    }

    /// Returns whether all locks are currently held.
    pub fn is_held(&self) -> bool {
        !self.remaining().is_zero()
    }

    /// Returns the remaining lease time, which each acknowledged keep-alive extends. Once any lock is lost,
    /// it stays zero.
    pub fn remaining(&self) -> Duration {
        if self.0.invalidated.is_triggered() {
            return Duration::ZERO;
        }
        let check_each = || self.0.holds.iter().map(|hold| hold.remaining()).min().unwrap_or_default();
        self.0.validity.as_ref().and_then(SetValidity::remaining).unwrap_or_else(check_each)
    }

    /// Resolves when any of the locks is lost. This happens before the cell grants the lock to another
    /// client, unless an operator revoked it. Cancel-safe.
    pub async fn lost(&self) {
        self.expires_within(Duration::ZERO).await;
    }

    /// Resolves when at most `margin` of the lease remains, so that the work can stop gracefully and
    /// [resign](LockHandle::resign). With a 10 s TTL, a healthy lease has at least 6 s remaining.
    /// Cancel-safe.
    pub async fn expires_within(&self, margin: Duration) {
        let expires = first_of(self.0.holds.iter().map(|hold| hold.expires_within(margin)));
        unless(self.0.invalidated.triggered(), expires).await;
    }

    /// The blocking version of [`LockHandle::set_value`].
    ///
    /// # Errors
    /// See [`LockHandle::set_value`].
    ///
    /// # Panics
    /// Panics if called from a tokio task.
    pub fn blocking_set_value(&self, value: impl Into<Vec<u8>>) -> Result<(), Error> {
        self.runtime().block_on(self.set_value(value))
    }

    /// The blocking version of [`LockHandle::lost`].
    ///
    /// # Panics
    /// Panics if called from a tokio task.
    pub fn blocking_lost(&self) {
        self.runtime().block_on(self.lost());
    }

    /// The blocking version of [`LockHandle::stop_requested`]. It waits for at most `timeout`, and returns
    /// whether the work should stop.
    ///
    /// # Panics
    /// Panics if called from a tokio task.
    pub fn blocking_stop_requested(&self, timeout: Duration) -> bool {
        self.runtime().block_on(unless(self.stop_requested(), self.host().sleep(timeout))).is_none()
    }

    pub(crate) fn holds(&self) -> &[Arc<Hold>] {
        &self.0.holds
    }

    pub(crate) fn runtime(&self) -> &tokio::runtime::Handle {
        self.host().runtime()
    }

    pub(crate) fn host(&self) -> &dyn Host {
        self.0.holds[0].host()
    }

    pub(crate) fn has_reported_loss(&self) -> bool {
        self.0.reported_loss.get().is_some()
    }

    fn ensure_held(&self) -> Result<(), Error> {
        if !self.has_reported_loss() && self.is_held() {
            return Ok(());
        }
        let find = || self.0.holds.iter().position(|hold| !hold.is_held()).unwrap_or(0);
        let lost = &self.0.holds[*self.0.reported_loss.get_or_init(find)];
        Err(Error::NotHeld { name: lost.name().to_owned() })
    }

    fn hold_of(&self, name: &str) -> Result<&Hold, Error> {
        let index =
            self.0.holds.binary_search_by_key(&name, |hold| hold.name()).map_err(|_| Error::Invalid {
                operation: format!("looking up {name}"),
                detail: format!("this handle's locks are {}", Vec::from_iter(self.names()).join(", ")),
            })?;
        self.ensure_held().map(|()| &*self.0.holds[index])
    }

    /// Returns the lock name, or an error if the handle covers several locks.
    fn single_name(&self, property: &str) -> Result<&str, Error> {
        match &self.0.holds[..] {
            [only] => Ok(only.name()),
            several => Err(Error::Invalid {
                operation: format!("getting the {property}"),
                detail: format!("this handle covers {} locks; use `{property}_of`", several.len()),
            }),
        }
    }
}

impl fmt::Debug for LockHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LockHandle ")?;
        f.debug_map().entries(self.0.holds.iter().map(|hold| (hold.name(), hold.fence().ok()))).finish()
    }
}

/// Holds one or more locks until dropped.
///
/// If one of several locks is lost, the others stay held, so drop the guard before reacquiring them. They
/// then keep their [lock-delay](crate::Lock::lock_delay).
///
/// Dropping releases the locks in the background. When `main` returns, the process waits for the releases
/// that the main thread started.
#[must_use = "the lock is released when the guard is dropped"]
pub struct LockGuard {
    acquisitions: Vec<Arc<Acquisition>>,
    handle: LockHandle,
    /// The block that runs under this guard. It ends with the guard.
    block: Option<BlockKind>,
}

impl LockGuard {
    pub(crate) fn new(acquisitions: Vec<Arc<Acquisition>>) -> LockGuard {
        let holds = acquisitions
            .iter()
            .map(|acquisition| Arc::clone(acquisition.hold.get().expect("the lock was granted")));
        LockGuard { handle: LockHandle::new(holds.collect()), acquisitions, block: None }
    }

    /// Makes the locks outlast a close or a loss for as long as this guard exists. Call it before the work
    /// starts.
    ///
    /// # Errors
    /// Fails if the close or the loss came first.
    #[doc(hidden)]
    pub fn start_block(&mut self) -> Result<(), Error> {
        self.start(BlockKind::Run)
    }

    /// Like [`LockGuard::start_block`], for the work of an election, whose locks outlast only a close.
    ///
    /// # Errors
    /// Fails if the close came first.
    #[doc(hidden)]
    pub fn start_term(&mut self) -> Result<(), Error> {
        self.start(BlockKind::Term)
    }

    fn start(&mut self, kind: BlockKind) -> Result<(), Error> {
        if self.block.is_some() {
            return Ok(());
        }
        self.block = Some(kind);
        self.handle.count_block(kind)
    }

    /// Ends the block, if there is one. After a close or a loss, this releases its locks and waits for
    /// confirmation.
    pub(crate) async fn finish_block(&mut self) {
        self.end_set();
        let mut confirmations = Vec::new();
        if let Some(kind) = self.block.take() {
            self.handle.end_block(kind, || {
                let (reply, confirmation) = oneshot::channel();
                confirmations.push(confirmation);
                Some(reply)
            });
        }
        for confirmation in confirmations {
            let _ = confirmation.await;
        }
    }

    /// Returns a handle for use in other tasks. The guard still controls the release.
    pub fn handle(&self) -> LockHandle {
        self.handle.clone()
    }

    /// Releases the locks and waits for confirmation. A [reentrant](crate::Lock::reentrant) lock stays held
    /// while its owner has another guard. If the future is dropped, the release continues in the background.
    ///
    /// # Errors
    /// Fails if a lock was already lost or its cell is unavailable. The lock is then freed when its TTL
    /// expires, at the latest.
    pub async fn release(mut self) -> Result<(), Error> {
        let mut outcome = self.ensure_held();
        self.finish_block().await;
        let acquisitions = std::mem::take(&mut self.acquisitions);
        for (acquisition, hold) in acquisitions.into_iter().zip(&self.handle.0.holds).rev() {
            if let Some(_last) = Arc::into_inner(acquisition) {
                let released = hold.release_and_wait().await;
                // Another lock's error must not hide a loss.
                if released.as_ref().is_err_and(|error| outcome.is_ok() || error.is_loss()) {
                    outcome = released;
                }
            }
        }
        outcome
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        self.end_set();
        if let Some(kind) = self.block {
            self.handle.end_block(kind, || {
                let delays_exit = self.host().runs_on_other_thread();
                delays_exit.then(|| exit::track_release("releasing a lock after its block")).flatten()
            });
        }
    }
}

impl Deref for LockGuard {
    type Target = LockHandle;

    fn deref(&self) -> &LockHandle {
        &self.handle
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LockGuard").field(&self.handle).finish()
    }
}
