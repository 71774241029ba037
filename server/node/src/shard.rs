//! The shard event loop: one thread and one driver per shard. See `docs/design/shard.md`.
//!
//! Each iteration submits queued I/O and waits, then passes the completions to the
//! shard, which queues more I/O. A snapshot slice that is due runs between submitting and waiting. The loop
//! and [`host::SystemHost`] leave all decisions to `lockstep_shard`.

pub(crate) mod handoff;
mod host;
mod recovery;
pub(crate) mod tls_layer;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use host::SystemHost;
use lockstep_core::Time;
use lockstep_core::hello::{Identity, Port};
use lockstep_io::storage::DataDirectory;
use lockstep_io::{Backend, RingConfig};
use lockstep_net::SlowerClock;
use lockstep_shard::{ClientBudget, Shard, ShardConfig, ShardExit};
use lockstep_wal::layout::UNCOVERED_ENTRIES_MAX;

use crate::acceptor::Ingress;
use crate::cpus::{avoiding, pin};
use crate::locations::Locations;
use crate::ports::Listeners;
use crate::resolver::Resolver;

/// Client receive buffers, as `(count, bytes)`. Throttled connections take at most a quarter per iteration.
pub(crate) const CLIENT_BUFFERS: (u16, u32) = (1_024, 4 * 1024);
/// Peer receive buffers, as `(count, bytes)`.
pub(crate) const PEER_BUFFERS: (u16, u32) = (64, 64 * 1024);
/// Queue sizes of a shard's ring.
pub(crate) const RING: RingConfig = RingConfig { submission_entries: 1_024, completion_entries: 8_192 };

/// Maximum time that an iteration waits for completions.
const WAIT_MAX: Duration = Duration::from_millis(50);
const _: () = assert!(WAIT_MAX.as_millis() <= lockstep_net::IDLE_TOUCH_INTERVAL.as_millis());

/// See [`crate::StopHandle`].
#[derive(Debug, Default)]
pub(crate) struct StopRequest {
    pub(crate) is_made: AtomicBool,
    pub(crate) is_hurried: AtomicBool,
}

/// Startup parameters passed to a shard's thread.
pub(crate) struct ShardPlan {
    pub(crate) shard: u16,
    /// The CPU to pin the thread to.
    pub(crate) cpu: Option<u16>,
    /// The CPUs to which the node's shards are pinned.
    pub(crate) pinned_cpus: Vec<u16>,
    pub(crate) backend: Backend,
    pub(crate) identity: Identity,
    /// The locked data directory.
    pub(crate) directory: Arc<DataDirectory>,
    pub(crate) superblock: lockstep_wal::Superblock,
    /// Distinguishes this run's WAL batches from those of earlier runs.
    pub(crate) salt: u64,
    pub(crate) cells: Vec<lockstep_core::CellConfig>,
    /// This node's advertised peer address.
    pub(crate) peer_address: String,
    pub(crate) resolver: Resolver,
    /// Set only for the shard that starts and stops the acceptors.
    pub(crate) listeners: Option<Listeners>,
    pub(crate) ingress: Arc<Ingress>,
    pub(crate) stop: Arc<StopRequest>,
    pub(crate) locations: Locations,
}

/// A fatal shard error.
#[derive(Debug, thiserror::Error)]
pub enum ShardError {
    /// The WAL is corrupt.
    #[error("{0}")]
    Corrupt(String),
    /// A replica halted and must not be restarted.
    #[error("{0}")]
    Halted(String),
    /// A disk failure or an internal error occurred.
    #[error("{0}")]
    Failed(String),
    /// A required system call failed.
    #[error("{what}")]
    Kernel {
        /// The operation that failed.
        what: &'static str,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl ShardError {
    /// Returns whether a restart would fail again, or be unsafe, until an operator intervenes.
    pub fn is_permanent(&self) -> bool {
        match self {
            ShardError::Corrupt(_) | ShardError::Halted(_) => true,
            ShardError::Failed(_) | ShardError::Kernel { .. } => false,
        }
    }
}

impl From<ShardExit> for ShardError {
    fn from(end: ShardExit) -> ShardError {
        match end {
            ShardExit::Halted(reason) => ShardError::Halted(reason),
            ShardExit::Failed(reason) => ShardError::Failed(reason),
        }
    }
}

/// Recovers the shard's WAL, calls `ready`, and runs the event loop until shutdown.
pub(crate) fn run(mut plan: ShardPlan, ready: impl FnOnce()) -> Result<(), ShardError> {
    // The driver's disk workers keep this affinity, so that they do not preempt a shard.
    let driver = avoiding(&plan.pinned_cpus, || plan.backend.open(RING))
        .map_err(kernel("cannot set up the I/O backend"))?;
    let mut clock = SlowerClock::start();
    let started = Time(clock.read_ns());
    let (log, restores) = recovery::recover(&plan)?;
    plan.ingress.mailboxes[usize::from(plan.shard)].segments.publish(&log);
    let mut host = SystemHost::new(&*driver, &mut plan)?;
    // Pin last, so that the recovery, disk space and acceptor threads do not inherit the CPU.
    plan.cpu.map(pin).transpose().map_err(kernel("cannot pin a shard to its CPU; check `shard_cpus`"))?;
    plan.ingress.mailboxes[usize::from(plan.shard)].open(driver.waker());
    let config = ShardConfig {
        shard: plan.shard,
        identity: plan.identity.clone(),
        peer_address: plan.peer_address,
        connections_max: plan.ingress.descriptors.clients,
        budget: ClientBudget::per_shard(plan.identity.placement.shards),
        uncovered_entries_max: UNCOVERED_ENTRIES_MAX,
    };
    let mut shard = Shard::new(config, log, restores, plan.cells, &mut plan.locations.lock(), started);
    let mut is_first_iteration = true;
    ready();
    let mailbox = &plan.ingress.mailboxes[usize::from(plan.shard)];
    let caught_up = plan.ingress.admission(Port::Client).prioritize();
    loop {
        let before = Time(clock.read_ns());
        // Recovery is not an iteration.
        if !is_first_iteration {
            shard.record_iteration(before);
        }
        mailbox.publish_status(|| shard.status());
        mailbox.connections.store(shard.connections_len(), Ordering::Relaxed);
        let mut timeout = wait_timeout(shard.deadline(), before);
        if !timeout.is_zero() {
            caught_up.touch();
        }
        if shard.is_slice_due(before) {
            // Submit the previous iteration's sends and writes first, so that the slice does not delay them.
            driver.submit().map_err(kernel("I/O submission failed"))?;
            shard.run_slice(before, &mut host)?;
            timeout = Duration::ZERO;
        }
        driver.submit_and_wait(Some(timeout)).map_err(kernel("I/O submission failed"))?;
        // Collect events before reading the clock, so that none is newer than its timestamp. Collect wake-up
        // completions before the mailbox, so that no wake-up is consumed without its message.
        let completions = driver.completions();
        let handoffs = mailbox.take_batch();
        let instant = Instant::now();
        let now = Time(clock.read_ns());
        shard.begin_iteration(now);
        host.retry_disk(instant);
        if plan.stop.is_hurried.load(Ordering::Acquire) {
            shard.hurry();
        }
        let end = completions
            .into_iter()
            .try_for_each(|completion| host::deliver(completion, &mut shard, &mut host))
            .and_then(|()| handoffs.into_iter().try_for_each(|handoff| host.on_handoff(handoff, &mut shard)))
            .and_then(|()| host.check_certificates(now, &mut shard))
            .and_then(|()| host.check_connects(instant, &mut shard))
            .and_then(
                |()| if plan.stop.is_made.load(Ordering::Acquire) { shard.stop(&mut host) } else { Ok(()) },
            )
            .and_then(|()| shard.end_iteration(&mut host));
        if end? {
            return Ok(());
        }
        // Dial the configured addresses before a peer can advertise another, so that a wrong one is logged.
        if std::mem::take(&mut is_first_iteration) {
            shard.start_accepting(&mut host);
        }
    }
}

fn kernel(what: &'static str) -> impl FnOnce(io::Error) -> ShardError {
    move |source| ShardError::Kernel { what, source }
}

fn wait_timeout(deadline: Time, now: Time) -> Duration {
    Duration::from_nanos(deadline.since(now).0).min(WAIT_MAX)
}
