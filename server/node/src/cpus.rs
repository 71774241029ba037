//! The CPUs that a node's shards may use, and pinning them.

use std::collections::BTreeSet;
use std::io;
use std::str::FromStr;

use lockstep_wire::{Placement, ShardView};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// The value of `shard_cpus`, such as `4-7` or `2,4,8-9`. Shard `n` runs on the CPU at position `n`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardCpus(Vec<u16>);

/// Why shards cannot be pinned.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum CpuError {
    /// An item of the list is not a CPU number or an ascending range.
    #[error(
        "{0:?} is not a CPU number from 0 to {max} or an ascending range; \
         use a list such as \"4-7\" or \"2,4,6\"",
        max = CpuSet::MAX_CPU - 1
    )]
    Malformed(String),
    /// The list repeats a CPU.
    #[error("CPU {0} is listed twice; each shard needs its own")]
    Repeated(u16),
    /// The list is shorter than the shard count.
    #[error("the node has {shards} shards, but the list has a CPU for only {cpus}; list one CPU per shard")]
    TooFew {
        /// Length of the list.
        cpus: u16,
        /// Number of shards.
        shards: u16,
    },
    /// The kernel refused to run a thread on a CPU.
    #[error(
        "cannot run on CPU {cpu}: {reason}; check that it is online (`lscpu -e`), and in the cpuset of the \
         service or container"
    )]
    Unavailable {
        /// The CPU.
        cpu: u16,
        /// The system's error message.
        reason: String,
    },
}

impl FromStr for ShardCpus {
    type Err = CpuError;

    fn from_str(text: &str) -> Result<ShardCpus, CpuError> {
        let number = |text: &str| text.trim().parse().ok().filter(|cpu| usize::from(*cpu) < CpuSet::MAX_CPU);
        let mut cpus: Vec<u16> = Vec::new();
        for item in text.split(',') {
            let (first, last) = item.split_once('-').unwrap_or((item, item));
            let range = number(first).zip(number(last)).filter(|(first, last)| first <= last);
            let (first, last) = range.ok_or_else(|| CpuError::Malformed(item.to_owned()))?;
            if let Some(cpu) = (first..=last).find(|cpu| cpus.contains(cpu)) {
                return Err(CpuError::Repeated(cpu));
            }
            cpus.extend(first..=last);
        }
        Ok(ShardCpus(cpus))
    }
}

impl ShardCpus {
    /// Number of CPUs. At least 1.
    pub fn count(&self) -> u16 {
        u16::try_from(self.0.len()).expect("the CPUs are distinct and below `MAX_CPU`")
    }

    /// Whether two of the CPUs are hardware threads of one core.
    pub fn has_siblings(&self) -> bool {
        count_cores(self.0.iter().copied().map(usize::from)) < self.0.len()
    }
}

/// Describes a node's shards, each with its CPU if `cpus` is given. Surplus CPUs stay unused.
///
/// # Errors
///
/// Fails if there are fewer CPUs than shards, or this process cannot run on one of them.
pub fn assign_cpus(placement: Placement, cpus: Option<&ShardCpus>) -> Result<Vec<ShardView>, CpuError> {
    let mut shards: Vec<ShardView> = (0..placement.shards).map(|number| placement.shard(number)).collect();
    let Some(cpus) = cpus else { return Ok(shards) };
    if cpus.count() < placement.shards {
        return Err(CpuError::TooFew { cpus: cpus.count(), shards: placement.shards });
    }
    for &cpu in &cpus.0 {
        // Only an attempt tells: an isolated CPU is usable although it is outside the inherited affinity.
        let attempt = std::thread::Builder::new().spawn(move || pin(cpu));
        let result = attempt.and_then(|thread| thread.join().expect("pinning does not panic"));
        result.map_err(|error| CpuError::Unavailable { cpu, reason: error.to_string() })?;
    }
    shards.iter_mut().zip(&cpus.0).for_each(|(shard, cpu)| shard.cpu = Some(*cpu));
    Ok(shards)
}

/// Pins the calling thread. Threads that it spawns afterwards inherit that.
pub(crate) fn pin(cpu: u16) -> io::Result<()> {
    let mut set = CpuSet::new();
    set.set(cpu.into());
    Ok(sched_setaffinity(None, &set)?)
}

/// Runs `action` with the calling thread kept off the CPUs in `avoided`, unless it has no others.
pub(crate) fn avoiding<T>(avoided: &[u16], action: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    if avoided.is_empty() {
        return action();
    }
    let inherited = sched_getaffinity(None)?;
    let mut others = inherited;
    avoided.iter().for_each(|cpu| others.unset(usize::from(*cpu)));
    if others.count() > 0 {
        sched_setaffinity(None, &others)?;
    }
    let result = action();
    sched_setaffinity(None, &inherited)?;
    result
}

/// The physical cores that this process may run on.
pub(crate) fn physical_cores() -> usize {
    let Ok(allowed) = sched_getaffinity(None) else { return usable_cpus() };
    count_cores((0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)))
}

/// The CPUs that this process may run on, limited by its cgroup's quota.
pub(crate) fn usable_cpus() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// A CPU whose topology is not visible counts as a core.
fn count_cores(cpus: impl Iterator<Item = usize>) -> usize {
    let siblings = |cpu| {
        let path = format!("/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list");
        std::fs::read_to_string(path).map_err(|_| cpu)
    };
    cpus.map(siblings).collect::<BTreeSet<_>>().len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_keep_their_order_and_mistakes_are_named() {
        assert_eq!("9, 4-6,0".parse(), Ok(ShardCpus(vec![9, 4, 5, 6, 0])));
        assert_eq!("4-7,6".parse::<ShardCpus>(), Err(CpuError::Repeated(6)));
        for item in ["", "x", "7-4", "4-", "-4", "1-2-3", "0-1024"] {
            assert_eq!(format!("8,{item}").parse::<ShardCpus>(), Err(CpuError::Malformed(item.to_owned())));
        }
    }
}
