//! Generates ticks, hold options and lease commands.
//!
//! Durations are round numbers, and ticks are round or off by one, so deadlines often tie or are just missed.

use lockstep_wire::lease::{AcquireLease, HoldOptions, LeaseAction, LeaseKey};
use lockstep_wire::limit::LEASE_MS_MAX;
use lockstep_wire::request::Mode;

use super::{Generator, OwnedCommand};
use crate::reference::{EXTREME_CLOCKS_MS, FLOOR_FROM_MS};

impl Generator {
    pub(super) fn tick(&mut self) -> OwnedCommand {
        let elapsed_ms = if self.rng.percent(90) {
            self.rng.one_of(&[0, 1, 99, 100, 100, 500, 500, 1_000])
        } else {
            self.rng.one_of(&[15_000, 30_000, 120_000, LEASE_MS_MAX])
        };
        let step_ms = self.rng.one_of(&[1, 30_000, 30_001, 3_600_000]);
        self.wall_ms = match self.rng.below(100) {
            0..15 => self.rng.one_of(&EXTREME_CLOCKS_MS),
            15..35 => FLOOR_FROM_MS + self.rng.below(1 << 24),
            35..50 => self.wall_ms.saturating_sub(step_ms),
            _ => self.wall_ms.saturating_add(step_ms),
        };
        OwnedCommand::Tick { elapsed_ms, wall_ms: self.wall_ms }
    }

    pub(super) fn options(&mut self) -> HoldOptions {
        let mut duration = || {
            if self.rng.percent(self.timed_percent) {
                self.rng.one_of(&[1, 500, 1_000, 2_000, 60_000])
            } else {
                0
            }
        };
        let mut options =
            HoldOptions { lock_delay_ms: duration(), max_hold_ms: duration(), min_hold_ms: duration() };
        if options.min_hold_ms == 60_000 {
            // Only longer ones count as a namespace's longest lease.
            options.min_hold_ms += self.rng.one_of(&[0, 1, 90_000]);
        }
        options
    }

    pub(super) fn timed_command(&mut self) -> OwnedCommand {
        let (session, acquire_id, name) = self.some_acquire();
        match self.rng.below(100) {
            0..20 => self.tick(),
            20..25 => OwnedCommand::RequestRelease { session, acquire_id, name },
            25..33 => OwnedCommand::ClearDelay { session, acquire_id, name },
            33..38 => OwnedCommand::Revoke { session, acquire_id, name },
            _ => self.lease(),
        }
    }

    fn lease(&mut self) -> OwnedCommand {
        let ttl_ms = self.rng.one_of(&[1_000, 1_000, 1_000, 2_000, 60_000, 120_000, LEASE_MS_MAX]);
        let wait_ms = self.rng.one_of(&[0, 1_000, 60_000, 60_000]);
        let is_new = self.leases.is_empty() || self.rng.percent(40);
        if is_new {
            let name = if self.rng.percent(20) { "/ls/u/0".to_owned() } else { self.name() };
            let mode = Mode::from_permits(self.rng.one_of(&[0, 1, 2, 3]));
            let acquire = AcquireLease { mode, options: self.options(), ..AcquireLease::exclusive("o", 0) };
            self.leases.push((name, acquire));
        }
        let age = if is_new { 0 } else { self.rng.index(self.leases.len().min(6)) };
        let number = self.leases.len() - 1 - age;
        let (name, acquire) = &self.leases[number];
        let acquire = AcquireLease { ttl_ms, wait_ms, ..*acquire };
        let action = match self.rng.below(if is_new { 100 } else { 20 }) {
            0..5 => LeaseAction::Release,
            5..10 => LeaseAction::Renew { ttl_ms },
            10 => LeaseAction::Renew { ttl_ms: 0 },
            11 => LeaseAction::Acquire(self.rng.one_of(&[
                AcquireLease { owner: "p", ..acquire },
                AcquireLease { value: b"abc", ..acquire },
                AcquireLease { mode: Mode::Shared, ..acquire },
                AcquireLease { options: HoldOptions::NONE, ..acquire },
            ])),
            _ => LeaseAction::Acquire(acquire),
        };
        let key = LeaseKey(&(number as u64).to_le_bytes()).hash(name);
        OwnedCommand::Lease { name: name.clone(), key, action }
    }
}
