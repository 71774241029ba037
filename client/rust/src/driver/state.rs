//! The state that a driver shares with sessions and holds.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, Weak};

use lockstep_client_core::{Condition, LossReason, Routes, SessionKey, Time};
use lockstep_wire::reply::EndReason;
use lockstep_wire::route::Route;
use lockstep_wire::{CellId, FencingToken, SessionId, SessionName};
use tokio::sync::{Notify, watch};

use crate::listener::HoldTimer;
use crate::runtime::log::log;

/// A client's route cache, shared with its sessions.
#[derive(Clone, Debug)]
pub(crate) struct SharedRoutes(Arc<RwLock<Routes>>);

impl SharedRoutes {
    pub(crate) fn new(cells: u16) -> SharedRoutes {
        SharedRoutes(Arc::new(RwLock::new(Routes::new(cells))))
    }

    pub(crate) fn cell(&self, path: &str) -> CellId {
        self.0.read().unwrap_or_else(PoisonError::into_inner).cell(path)
    }

    pub(crate) fn learn(&self, path: &str, route: Route) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).learn(path, route);
    }
}

/// Session state that the driver publishes to guards.
#[derive(Debug)]
pub(crate) struct SessionState {
    key: SessionKey,
    cell: CellId,
    id: AtomicU64,
    pub(crate) ttl_ms: AtomicU32,
    /// Local deadline in nanoseconds, or 0 if there is no lease.
    safe_until: AtomicU64,
    pub(crate) condition: watch::Sender<Condition>,
}

impl SessionState {
    pub(crate) fn new(key: SessionKey, cell: CellId) -> SessionState {
        SessionState {
            key,
            cell,
            id: AtomicU64::new(0),
            ttl_ms: AtomicU32::new(0),
            safe_until: AtomicU64::new(0),
            condition: watch::Sender::new(Condition::Opening),
        }
    }

    pub(crate) fn publish_lease(&self, safe_until: Option<Time>, id: Option<SessionId>) {
        self.safe_until.store(safe_until.unwrap_or_default().0, Ordering::Release);
        if let Some(id) = id {
            self.id.store(id.0, Ordering::Relaxed);
        }
    }

    pub(crate) fn set_ttl(&self, ttl_ms: u32) {
        self.ttl_ms.store(ttl_ms, Ordering::Relaxed);
    }

    pub(crate) fn set_condition(&self, condition: Condition) {
        if matches!(condition, Condition::Ended(_)) {
            self.safe_until.store(0, Ordering::Release);
        }
        self.condition.send_replace(condition);
    }

    pub(crate) fn name(&self) -> SessionName {
        SessionName { cell: self.cell, id: SessionId(self.id.load(Ordering::Relaxed)) }
    }

    pub(super) fn safe_until(&self) -> Time {
        Time(self.safe_until.load(Ordering::Acquire))
    }

    pub(crate) fn key(&self) -> SessionKey {
        self.key
    }

    pub(crate) fn condition(&self) -> Condition {
        *self.condition.borrow()
    }
}

/// The state of an acquire and its hold, shared with the driver.
#[derive(Debug, Default)]
pub(crate) struct HoldState {
    pub(crate) name: String,
    /// Set once the acquire is in the cell's wait queue.
    pub(crate) is_queued: AtomicBool,
    /// Set when the hold ends for the application. `None` means that it was released or the driver stopped.
    pub(crate) end: OnceLock<Option<LossReason>>,
    pub(crate) ended: Notify,
    /// Raised before the hold's loss or release is published.
    pub(crate) end_flags: SetFlags,
    /// Raised before a release request is published.
    pub(crate) release_request_flags: SetFlags,
    pub(crate) is_release_requested: AtomicBool,
    pub(crate) release_requested: Notify,
    /// Set if the hold has a lock-delay and its set was lost.
    pub(crate) keeps_lock_delay: AtomicBool,
    /// Set once a wait of the same client has been logged as blocked by this hold.
    pub(crate) has_blocked_wait: AtomicBool,
    pub(crate) timer: OnceLock<HoldTimer>,
    /// All running blocks. The close of the client seals this count.
    pub(crate) blocks: BlockCount,
    /// The running blocks that keep a lost lock. The loss seals this count.
    pub(crate) runs: BlockCount,
    /// Set if the hold was lost while a closed client kept it for a block.
    pub(crate) is_lost_after_close: AtomicBool,
}

impl HoldState {
    pub(crate) fn new(name: &str) -> Arc<HoldState> {
        Arc::new(HoldState { name: name.to_owned(), ..HoldState::default() })
    }

    /// Called after setting `end` or `timer`. The fence ensures that one of the two callers sees both.
    pub(crate) fn report_end(&self) {
        std::sync::atomic::fence(Ordering::SeqCst);
        if let (Some(timer), Some(end)) = (self.timer.get(), self.end.get()) {
            timer.finish(&self.name, end.is_some_and(|loss| loss != LossReason::Ended(EndReason::Closed)));
        }
    }

    pub(crate) fn loss(&self) -> Option<LossReason> {
        *self.end.get()?
    }
}

/// The flags that report one event of a hold to the lock sets that include it.
#[derive(Debug, Default)]
pub(crate) struct SetFlags(Mutex<(bool, Vec<Weak<AtomicBool>>)>);

impl SetFlags {
    pub(crate) fn add(&self, flag: &Arc<AtomicBool>) {
        let (is_raised, flags) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        flag.fetch_or(*is_raised, Ordering::SeqCst);
        // A reentrant hold can outlive many sets.
        flags.retain(|flag| flag.strong_count() > 0);
        flags.push(Arc::downgrade(flag));
    }

    pub(crate) fn raise(&self) {
        let (is_raised, flags) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *is_raised = true;
        flags.drain(..).filter_map(|flag| flag.upgrade()).for_each(|flag| flag.store(true, Ordering::SeqCst));
    }
}

/// Decides whether a block keeps its locks after their loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BlockKind {
    /// Work that runs once. It keeps them.
    Run,
    /// The work of an election or a partition. It does not keep them, because one hung task must not leave a
    /// service without a leader.
    Term,
}

/// A number of running blocks under a hold, and whether the driver has sealed it. They share one word, so that
/// a block either starts before the seal and is counted by the driver, or is refused.
#[derive(Debug, Default)]
pub(crate) struct BlockCount(AtomicU32);

impl BlockCount {
    const SEALED: u32 = 1 << 31;
    const PINNED: u32 = 1 << 30;

    /// Returns whether the block may run.
    pub(crate) fn start(&self) -> bool {
        self.0.fetch_add(1, Ordering::AcqRel) & Self::SEALED == 0
    }

    /// Returns whether this was the last block, and the count is sealed.
    pub(crate) fn end(&self) -> bool {
        self.0.fetch_sub(1, Ordering::AcqRel) == Self::SEALED + 1
    }

    /// Keeps the hold like a block that never ends, but without any work.
    pub(crate) fn pin(&self) {
        self.0.fetch_or(Self::PINNED, Ordering::AcqRel);
    }

    pub(crate) fn is_running(&self) -> bool {
        self.0.load(Ordering::Acquire) & !(Self::SEALED | Self::PINNED) > 0
    }

    /// Returns whether the hold must be kept.
    pub(super) fn seal(&self) -> bool {
        self.0.fetch_or(Self::SEALED, Ordering::AcqRel) & !Self::SEALED > 0
    }
}

/// The driver's side of a hold. Reporting a loss consumes it, so each loss is logged once.
pub(crate) struct LossNotifier {
    pub(super) state: Arc<HoldState>,
    pub(super) session: SessionKey,
    pub(super) fence: FencingToken,
}

impl LossNotifier {
    pub(crate) fn keeps_lock_delay(&self) -> bool {
        self.state.keeps_lock_delay.load(Ordering::Acquire)
    }

    pub(crate) fn request_release(&self) {
        log!(INFO, lock = self.state.name.clone(), fence = self.fence.0; "release requested");
        self.state.release_request_flags.raise();
        self.state.is_release_requested.store(true, Ordering::Release);
        self.state.release_requested.notify_waiters();
    }

    /// Tells the application that the client is closed. The listener is told when the hold really ends.
    pub(super) fn stop_work(&self) {
        self.state.end_flags.raise();
        self.state.end.get_or_init(|| Some(LossReason::Ended(EndReason::Closed)));
        self.state.ended.notify_waiters();
    }

    pub(crate) fn notify(self, reason: LossReason) {
        self.state.end_flags.raise();
        if reason != LossReason::Ended(EndReason::Closed) {
            log_loss(&self.state.name, self.fence, &reason.to_string());
            self.state.is_lost_after_close.store(self.state.end.get().is_some(), Ordering::Release);
        }
        self.state.end.get_or_init(|| Some(reason));
    }
}

impl Drop for LossNotifier {
    fn drop(&mut self) {
        self.state.end.get_or_init(|| None);
        self.state.report_end();
        self.state.ended.notify_waiters();
    }
}

pub(crate) fn log_loss(lock: &str, fence: FencingToken, reason: &str) {
    log!(WARN, lock = lock.to_owned(), fence = fence.0, reason = reason.to_owned(); "lock lost");
}

/// Lists the first three distinct lock names, for a log line.
pub(crate) fn first_names<'a>(holds: impl Iterator<Item = &'a Arc<HoldState>>) -> String {
    let names: BTreeSet<_> = holds.map(|hold| hold.name.as_str()).collect();
    Vec::from_iter(names.into_iter().take(3)).join(", ")
}
