//! CPU caps on the local nodes and proxy, which let one generator model a much larger fleet.
//!
//! The engine applies the caps once a run's sessions are open, and lifts them before the sessions close.
//! Until [`Caps::create`] is called, the functions of this module do nothing.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context;
use lockstep_local::cluster::Cluster;
use lockstep_local::process::cpu_time;
use serde::Serialize;

use crate::host::cgroup::{CapSample, CapUsage, CpuCap};

/// The generator was not the limit if it was idle for this fraction of the time.
const GENERATOR_IDLE_MIN: f64 = 0.25;

/// A cgroup, and the server that was last put in it.
struct Slot {
    cap: CpuCap,
    percent: u32,
    server: Option<Server>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Server {
    name: String,
    process: u32,
}

/// One for each node, and then one for the proxy.
fn slots() -> MutexGuard<'static, Vec<Slot>> {
    static SLOTS: Mutex<Vec<Slot>> = Mutex::new(Vec::new());
    SLOTS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Removes the cgroups when dropped, so it must outlive the servers.
#[derive(Debug)]
pub(crate) struct Caps(());

impl Caps {
    /// Creates caps of `percent` of one core for `nodes` nodes and a proxy, in the cgroup `parent`.
    pub(crate) fn create(parent: Option<&Path>, nodes: u16, percent: u32) -> anyhow::Result<Caps> {
        *slots() = (0..=nodes)
            .map(|number| Ok(Slot { cap: CpuCap::create(parent, number, percent)?, percent, server: None }))
            .collect::<anyhow::Result<_>>()
            .context("cannot cap the nodes' CPU (run as root, or pass --cgroup)")?;
        Ok(Caps(()))
    }
}

impl Drop for Caps {
    fn drop(&mut self) {
        slots().clear();
    }
}

impl Slot {
    fn attach(&mut self, name: String, process: u32) -> anyhow::Result<()> {
        self.server = Some(Server { name, process });
        self.cap.attach(process)
    }
}

/// Puts the running nodes in their cgroups. Call this again after restarting one.
pub(crate) fn attach_nodes(cluster: &Cluster) -> anyhow::Result<()> {
    attach_clusters(&[cluster])
}

/// Like [`attach_nodes`], for clusters that run side by side. The nodes are numbered through.
pub(crate) fn attach_clusters(clusters: &[&Cluster]) -> anyhow::Result<()> {
    let processes = clusters.iter().flat_map(|cluster| &cluster.processes);
    for ((slot, number), process) in slots().iter_mut().zip(1..).zip(processes) {
        if let Some(process) = process {
            slot.attach(format!("node {number}"), process.id())?;
        }
    }
    Ok(())
}

/// Returns each server's cap, in percent of a core.
pub(crate) fn percent() -> Option<u32> {
    slots().first().map(|slot| slot.percent)
}

pub(super) fn attach_proxy(process: u32) -> anyhow::Result<()> {
    slots().last_mut().map_or(Ok(()), |slot| slot.attach("the proxy".to_owned(), process))
}

pub(crate) fn apply() -> anyhow::Result<()> {
    slots().iter().try_for_each(|slot| slot.cap.apply())
}

pub(crate) fn lift() -> anyhow::Result<()> {
    slots().iter().try_for_each(|slot| slot.cap.lift())
}

/// The counters of the capped servers and the generator at one time. Reading them costs the servers nothing.
#[derive(Debug)]
pub(crate) struct Sample {
    at: Instant,
    generator: Duration,
    servers: BTreeMap<Server, CapSample>,
}

impl Sample {
    pub(crate) fn take() -> anyhow::Result<Sample> {
        let sample = |slot: &Slot| {
            let server = slot.server.clone()?;
            // A server that was killed has no counters.
            slot.cap.sample(server.process).ok().map(|sample| (server, sample))
        };
        let servers = slots().iter().filter_map(sample).collect();
        Ok(Sample { at: Instant::now(), generator: cpu_time(std::process::id())?, servers })
    }

    /// Returns the fraction of the time since `before` in which the generator's executors were idle.
    fn generator_idle(&self, before: &Sample, executors: u32) -> f64 {
        let busy = (self.generator - before.generator).div_duration_f64((self.at - before.at) * executors);
        (1.0 - busy).max(0.0)
    }

    pub(crate) fn was_generator_busy(&self, before: &Sample, executors: u32) -> bool {
        self.generator_idle(before, executors) < GENERATOR_IDLE_MIN
    }

    /// Returns `None` if no capped server was running at both times.
    pub(crate) fn since(&self, before: &Sample, executors: u32) -> Option<Throttling> {
        let servers =
            BTreeMap::from_iter(self.servers.iter().filter_map(|(server, now)| {
                Some((server.name.clone(), now.since(before.servers.get(server)?)))
            }));
        let (busiest, usage) = servers.iter().max_by(|a, b| a.1.quota_used.total_cmp(&b.1.quota_used))?;
        Some(Throttling {
            were_the_limit: usage.is_exhausted() && !self.was_generator_busy(before, executors),
            seconds: (self.at - before.at).as_secs_f64(),
            generator_idle: self.generator_idle(before, executors),
            busiest: busiest.clone(),
            servers,
        })
    }
}

/// The effect of the caps between two samples.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Throttling {
    /// Whether the busiest server exhausted its quota, while the generator had CPU to spare.
    pub(crate) were_the_limit: bool,
    seconds: f64,
    generator_idle: f64,
    busiest: String,
    pub(crate) servers: BTreeMap<String, CapUsage>,
}

impl fmt::Display for Throttling {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Throttling { seconds, busiest, .. } = self;
        let CapUsage { quota_used, throttled } = self.servers[busiest];
        let [used, throttled, idle] = [quota_used, throttled, self.generator_idle].map(|part| part * 100.0);
        write!(
            f,
            "{} the limit: over {seconds:.1} s, {busiest} used {used:.0}% of its quota and was throttled in \
             {throttled:.0}% of the periods; the generator was {idle:.0}% idle",
            if self.were_the_limit { "were" } else { "were not" }
        )
    }
}
