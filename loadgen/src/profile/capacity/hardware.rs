//! The machines that a layout needs, and the cores, memory and disk of each. `docs/ops/capacity.md` has the
//! rules.

use std::fmt;

use lockstep_core::STATE_BYTES_MAX;
use lockstep_core::memory::{PEAK_PERCENT, SYSTEM_MIB, reserve_mib};
use lockstep_wal::RECOMMENDED_SEGMENTS;
use lockstep_wal::layout::SEGMENT_BYTES_DEFAULT;
use serde::Serialize;

use super::HEADROOM;
use super::sizing::{FULLNESS_MAX, Sizing};
use crate::measure::{format_count, grouped, rounded_up};
use crate::profile::usage::{MIB, NodeUsage};

const MIB_PER_GIB: u32 = 1_024;
const SECONDS_PER_DAY: f64 = 86_400.0;
/// The smallest group that survives the loss of a machine.
const GROUP_SIZE_MIN: u32 = 3;
/// The cores that a node leaves to interrupts and its other threads.
const RESERVED_CORES: u32 = 2;
/// The highest value that the server chooses for `cell_memory_mib` by itself.
const DEFAULT_QUOTA_MIB_MAX: f64 = STATE_BYTES_MAX as f64 / MIB;
/// The suggested `cell_memory_mib` is a multiple of this.
const QUOTA_STEP_MIB: u32 = 64;
const SNAPSHOTS_PER_CELL_MAX: u32 = 4;

/// The evidence for a quantity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Basis {
    /// The run confirmed the target on this layout, with a host for each node, and one node down.
    Measured,
    /// Computed from the measurements and the server's limits.
    Extrapolated,
}

impl fmt::Display for Basis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Basis::Measured => "measured",
            Basis::Extrapolated => "extrapolated",
        })
    }
}

/// An amount, in the unit that its field names.
#[derive(Debug, Serialize)]
pub(super) struct Quantity {
    value: u32,
    pub(super) basis: Basis,
    #[serde(skip)]
    derivation: String,
}

/// What the run showed about the measured cluster.
pub(super) struct Evidence<'e> {
    /// During the confirmation that met the objective.
    pub(super) nodes: &'e [NodeUsage],
    /// The members of the smallest group.
    pub(super) group_size: u32,
    /// Whether the target was confirmed, with a host for each node, and one node down.
    pub(super) fits_as_deployed: bool,
    /// Whether the rate is below the target, but the cluster may sustain more.
    pub(super) is_rate_understated: bool,
}

impl Evidence<'_> {
    fn highest(&self, value: impl Fn(&NodeUsage) -> f64) -> f64 {
        self.nodes.iter().map(value).fold(0.0, f64::max)
    }
}

/// The purchase. Cores, memory and disk are per machine.
#[derive(Debug, Serialize)]
pub(super) struct Hardware {
    pub(super) machines: Quantity,
    /// Whether fewer machines may do, because the measured rate is a lower bound.
    is_upper_bound: bool,
    /// Physical cores.
    cores: Quantity,
    memory_gib: Quantity,
    /// For the data directory alone.
    disk_gib: Quantity,
    /// In units of 10^9 bytes, like a drive's endurance rating.
    disk_writes_gb_per_day: Quantity,
    /// The setting that `memory_gib` and `disk_gib` assume.
    cell_memory_mib: u32,
    /// The measured state of the largest cell, multiplied by the measured number of cells.
    state_mib: u32,
}

impl Hardware {
    pub(super) fn new(sizing: &Sizing, evidence: &Evidence<'_>) -> Hardware {
        let group_size = evidence.group_size.max(GROUP_SIZE_MIN);
        let is_measured =
            evidence.fits_as_deployed && sizing.is_measured_layout() && group_size == evidence.group_size;
        let basis = if is_measured { Basis::Measured } else { Basis::Extrapolated };

        // No shard of the layout has a higher write rate than a measured one.
        let shard_ratio = f64::from(sizing.shards) / f64::from(sizing.measured.shards);
        let busy_cores = evidence.highest(|node| node.cpu) * shard_ratio;
        let disk_mib_per_second =
            evidence.highest(|node| node.wal_mib_per_second + node.snapshot_mib_per_second) * shard_ratio;

        let state_mib = evidence.highest(|node| node.cell_state_mib) * f64::from(sizing.measured.cells);
        let node = Node {
            shards: sizing.shards,
            cells: sizing.cells.div_ceil(sizing.groups),
            quota_mib: quota_mib(state_mib, sizing.cells),
            resident_mib: rounded_up(evidence.highest(|node| node.memory_mib)),
        };
        Hardware {
            machines: Quantity {
                value: sizing.groups * group_size,
                basis,
                derivation: format!(
                    "groups {} x members {group_size}, for {} cells",
                    sizing.groups, sizing.cells
                ),
            },
            is_upper_bound: evidence.is_rate_understated,
            cores: Quantity {
                value: (node.shards + RESERVED_CORES).max(rounded_up(busy_cores / HEADROOM)),
                // The measured machines may have had more cores, or fewer.
                basis: Basis::Extrapolated,
                derivation: format!(
                    "max(shards {} + {RESERVED_CORES}, busy cores {busy_cores:.1} / {HEADROOM})",
                    node.shards
                ),
            },
            memory_gib: node.memory_gib(),
            disk_gib: node.disk_gib(),
            disk_writes_gb_per_day: Quantity {
                value: rounded_up(disk_mib_per_second * MIB * SECONDS_PER_DAY / 1e9),
                basis,
                derivation: format!(
                    "{disk_mib_per_second:.1} MiB/s of WAL and snapshots, if it serves its full {} writes/s all day",
                    format_count(sizing.rate())
                ),
            },
            cell_memory_mib: node.quota_mib,
            state_mib: rounded_up(state_mib),
        }
    }

    /// Formats the number of machines, which may be an upper bound.
    pub(super) fn machine_count(&self) -> String {
        format!("{}{}", if self.is_upper_bound { "at most " } else { "" }, self.machines.value)
    }
}

/// Returns the `cell_memory_mib` for `state_mib` in the whole cluster. Real namespaces are uneven, so up to
/// the highest default, any one cell has room for all of it.
fn quota_mib(state_mib: f64, cells: u32) -> u32 {
    let whole_mib = state_mib / FULLNESS_MAX;
    let even_mib = whole_mib / f64::from(cells);
    rounded_up(whole_mib.clamp(1.0, DEFAULT_QUOTA_MIB_MAX).max(even_mib)).next_multiple_of(QUOTA_STEP_MIB)
}

/// A node of the layout. It is sized for full cells, which no run measures.
#[derive(Clone, Copy)]
struct Node {
    shards: u32,
    cells: u32,
    /// Per cell.
    quota_mib: u32,
    /// The highest resident memory of a measured node.
    resident_mib: u32,
}

impl Node {
    fn cell_peak_mib(self) -> u32 {
        (self.quota_mib * PEAK_PERCENT).div_ceil(100)
    }

    fn memory_gib(self) -> Quantity {
        // Verifying a backup or installing a snapshot builds a second copy of a cell's table.
        let tables = self.cells + 1;
        let peak_mib = self.cell_peak_mib();
        let reserve_mib = reserve_mib(self.shards);
        let resident_mib = self.resident_mib;
        let process_mib = (tables * peak_mib + reserve_mib).max(resident_mib);
        Quantity {
            value: (process_mib + SYSTEM_MIB).div_ceil(MIB_PER_GIB),
            basis: Basis::Extrapolated,
            derivation: format!(
                "max(state {tables} x {peak_mib} + reserve {reserve_mib}, \
                 resident {resident_mib}) + OS {SYSTEM_MIB} MiB"
            ),
        }
    }

    fn disk_gib(self) -> Quantity {
        let wal_mib = rounded_up((RECOMMENDED_SEGMENTS * SEGMENT_BYTES_DEFAULT) as f64 / MIB);
        // Compaction needs room for one more. A snapshot is smaller than its table.
        let snapshots = self.cells * SNAPSHOTS_PER_CELL_MAX + 1;
        let peak_mib = self.cell_peak_mib();
        Quantity {
            value: (self.shards * wal_mib + snapshots * peak_mib).div_ceil(MIB_PER_GIB),
            basis: Basis::Extrapolated,
            derivation: format!("WAL {} x {wal_mib} + snapshots {snapshots} x {peak_mib} MiB", self.shards),
        }
    }
}

impl fmt::Display for Hardware {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "Hardware: {} machines, each with {} physical cores, {} GiB of memory and {} GiB of NVMe, \
             if you set `cell_memory_mib = {}`",
            self.machine_count(),
            self.cores.value,
            self.memory_gib.value,
            self.disk_gib.value,
            self.cell_memory_mib
        )?;
        let mut row = |name: &str, Quantity { value, basis, derivation }: &Quantity| {
            writeln!(f, " {name:<21}{:>6}  {basis:<12}  {derivation}", grouped(*value))
        };
        row("machines", &self.machines)?;
        row("cores", &self.cores)?;
        row("memory (GiB)", &self.memory_gib)?;
        row("disk (GiB)", &self.disk_gib)?;
        row("disk writes (GB/day)", &self.disk_writes_gb_per_day)?;
        write!(
            f,
            "Memory and disk assume `cell_memory_mib = {}`, \
             for {} MiB of measured state without values or waiters.",
            self.cell_memory_mib,
            grouped(self.state_mib)
        )
    }
}
