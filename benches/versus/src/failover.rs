//! Measures the failover gap: the slowest acquire and release of one client while the leader fails.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::Context;
use lockstep_local::process::{Process, Signal};
use serde::Serialize;

use crate::load::WARM_UP;

/// Limits a whole round. Shorter than the TTL, so that no lease expires.
const TIMEOUT: Duration = Duration::from_secs(25);
/// Time from finding the leader to the fault, which therefore hits a request in flight.
const FAULT_DELAY: Duration = Duration::from_millis(50);
/// Pairs to complete after the fault. The first may have been answered before it.
const PAIRS_AFTER_FAULT: u32 = 20;

/// What happens to the leader's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Fault {
    /// The kernel closes its connections.
    Crash,
    /// Its connections stay open, as when a machine loses power.
    Silence,
}

impl Fault {
    pub(crate) const ALL: [Fault; 2] = [Fault::Crash, Fault::Silence];

    /// Returns the row label for the report.
    pub(crate) fn title(self) -> &'static str {
        match self {
            Fault::Crash => "Leader crashes (SIGKILL)",
            Fault::Silence => "Leader goes silent (SIGSTOP)",
        }
    }

    fn signal(self) -> Signal {
        match self {
            Fault::Crash => Signal::KILL,
            Fault::Silence => Signal::STOP,
        }
    }
}

/// The running servers of a system that survives the loss of its leader.
pub(crate) trait Replicated {
    /// Returns the process that leads the group with the benchmark's locks.
    async fn leader(&self) -> anyhow::Result<&Process>;

    /// Opens a client that fails over by itself. Each call acquires and releases its lock.
    async fn open_client(&self) -> anyhow::Result<impl AsyncFnMut() -> anyhow::Result<()>>;
}

/// Injects `fault` and returns the gap. The leader stays down.
pub(crate) async fn measure(servers: &impl Replicated, fault: Fault) -> anyhow::Result<Duration> {
    let gap = tokio::time::timeout(TIMEOUT, slowest_pair(servers, fault)).await;
    gap.with_context(|| format!("the client did not recover within {TIMEOUT:?}"))?
}

async fn slowest_pair(servers: &impl Replicated, fault: Fault) -> anyhow::Result<Duration> {
    let mut acquire_and_release = servers.open_client().await.context("opening the client")?;
    let opened = Instant::now();
    while opened.elapsed() < WARM_UP {
        acquire_and_release().await?;
    }

    let leader = servers.leader().await?;
    let has_failed = Cell::new(false);
    let inject = async {
        tokio::time::sleep(FAULT_DELAY).await;
        leader.signal(fault.signal());
        has_failed.set(true);
    };
    let observe = async {
        let mut slowest = Duration::ZERO;
        let mut pairs = 0;
        while pairs < PAIRS_AFTER_FAULT {
            let started = Instant::now();
            acquire_and_release().await?;
            if has_failed.get() {
                slowest = slowest.max(started.elapsed());
                pairs += 1;
            }
        }
        Ok(slowest)
    };
    let ((), slowest) = tokio::join!(inject, observe);
    slowest
}
