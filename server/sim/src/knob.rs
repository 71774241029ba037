//! Named plan parameters, used to shrink a failing run and to reproduce the result.
//!
//! A smaller value always means a smaller run. Parameters without such an order, like latencies, have no
//! knob.

use std::fmt;
use std::str::FromStr;

use crate::world::plan::{FaultPlan, Plan};
use crate::world::schedule::MS;

/// An adjustable plan parameter.
#[derive(Clone, Copy)]
pub struct Knob {
    /// The name used with `--set`.
    pub name: &'static str,
    /// Minimum value. The guarantees do not cover values outside `min..=max`.
    pub min: u64,
    /// Maximum value.
    pub max: u64,
    read: fn(&Plan) -> u64,
    write: fn(&mut Plan, u64),
}

macro_rules! knobs {
    (
        counts { $($count:literal from $min:literal to $max:literal: $($field:ident).+ as $type:ty,)+ }
        faults { $($fault:ident,)+ }
    ) => {
        /// All knobs, ordered by how much they shorten a run.
        #[allow(clippy::cast_possible_truncation, reason = "values are bounded by the knob's maximum")]
        const KNOBS: &[Knob] = &[
            Knob {
                name: "safety_ms",
                min: 1,
                max: 90_000,
                read: |plan| plan.fault_duration / MS,
                write: |plan, value| plan.fault_duration = value * MS,
            },
            $(Knob {
                name: $count,
                min: $min,
                max: $max,
                read: |plan| plan.$($field).+ as u64,
                write: |plan, value| plan.$($field).+ = value as $type,
            },)+
            $(Knob {
                name: stringify!($fault),
                min: 0,
                max: 1,
                read: |plan| u64::from(plan.faults.$fault),
                write: |plan, value| plan.faults.$fault = value > 0,
            },)+
        ];

        /// Fails to compile if a fault has no knob.
        const _: fn(FaultPlan) = |FaultPlan { gap_mean: _, $($fault: _,)+ }| {};
    };
}

knobs! {
    counts {
        "cells" from 1 to 4: cells as u16,
        "shards" from 1 to 4: shards_max as u16,
        "clients" from 1 to 50: workload.clients as usize,
        "callers" from 0 to 16: callers as usize,
        "tasks" from 1 to 8: workload.tasks as usize,
        "sessions" from 1 to 4: workload.sessions as usize,
        "names" from 1 to 8: workload.names as usize,
        "movers" from 0 to 3: movers as usize,
        "partitions" from 0 to 200: partitions as u16,
        "nodes" from 1 to 7: nodes as usize,
        "spares" from 0 to 10: spares as usize,
        "early_spares" from 0 to 4: early_spares as usize,
        "slow_nodes" from 0 to 7: slow_nodes as usize,
        "drift_ppm" from 0 to 500: drift_ppm_max as u64,
        "disk_errors_ppm" from 0 to 10000: disk_error_ppm as u32,
        "late_permille" from 0 to 1000: late_permille as u64,
        "unhealed_nodes" from 0 to 3: unhealed_max as usize,
        "shared_percent" from 0 to 100: workload.shared_percent as u64,
        "permits_percent" from 0 to 100: workload.permits_percent as u64,
        "cancel_percent" from 0 to 100: workload.cancel_percent as u64,
        "close_percent" from 0 to 100: workload.close_percent as u64,
        "read_percent" from 0 to 100: workload.read_percent as u64,
        "drop_percent" from 0 to 100: workload.drop_percent as u64,
        "edge_case_percent" from 0 to 100: workload.edge_case_percent as u64,
        "lease_percent" from 0 to 100: workload.lease_percent as u64,
        "option_percent" from 0 to 100: workload.option_percent as u64,
        "adversaries" from 0 to 4: adversaries as usize,
        "flooders" from 0 to 4: flooders as usize,
    }
    faults {
        kills,
        power_losses,
        pauses,
        cuts,
        resets,
        slow_disks,
        client_crashes,
        client_pauses,
        stops,
        stalls,
        lags,
        full_disks,
        corruption,
        wipes,
        clock_rates,
        slews,
        wall_clocks,
        snapshots,
        bootstrap_faults,
        transfers,
        restores,
        upgrades,
        cell_moves,
    }
}

impl Knob {
    /// All knobs, ordered by how much they shorten a run.
    pub fn all() -> &'static [Knob] {
        KNOBS
    }

    /// Returns the knob's value in `plan`.
    pub fn read(&self, plan: &Plan) -> u64 {
        (self.read)(plan)
    }
}

impl fmt::Debug for Knob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl PartialEq for Knob {
    fn eq(&self, other: &Knob) -> bool {
        self.name == other.name
    }
}

impl Eq for Knob {}

/// A knob and its value, written `clients=2`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Setting {
    /// The knob to set.
    pub knob: &'static Knob,
    /// The new value.
    pub value: u64,
}

impl Setting {
    /// Applies the setting to `plan`.
    pub fn apply(&self, plan: &mut Plan) {
        (self.knob.write)(plan, self.value);
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.knob.name, self.value)
    }
}

impl FromStr for Setting {
    type Err = String;

    fn from_str(text: &str) -> Result<Setting, String> {
        let (name, value) = text.split_once('=').ok_or("expected NAME=NUMBER")?;
        let knob = KNOBS.iter().find(|knob| knob.name == name).ok_or_else(|| {
            let names: Vec<&str> = KNOBS.iter().map(|knob| knob.name).collect();
            format!("unknown knob {name}; available knobs: {}", names.join(", "))
        })?;
        let value: u64 = value.parse().map_err(|_| format!("{value} is not a number"))?;
        if value < knob.min || value > knob.max {
            return Err(format!("{name} must be from {} to {}", knob.min, knob.max));
        }
        Ok(Setting { knob, value })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn knobs_and_settings_round_trip() {
        for knob in Knob::all() {
            let mut plan = Plan::from_seed(1);
            let setting: Setting = format!("{}={}", knob.name, knob.min).parse().expect("a setting");
            setting.apply(&mut plan);
            assert_eq!(knob.read(&plan), knob.min, "{knob:?}");
            assert_eq!(setting.to_string(), format!("{}={}", knob.name, knob.min));
        }
    }

    #[test]
    fn invalid_settings_are_rejected() {
        for (text, expected) in [
            ("clients", "NAME=NUMBER"),
            ("clients=0", "from 1"),
            ("clients=many", "not a number"),
            ("clients=51", "to 50"),
            ("drift_ppm=501", "to 500"),
            ("moons=1", "available knobs: safety_ms, cells"),
        ] {
            let error = text.parse::<Setting>().expect_err(text);
            assert!(error.contains(expected), "{error}");
        }
    }
}
