//! Grace periods and longest leases by namespace (`docs/reference/semantics.md`, section 5).

use std::collections::BTreeMap;

use lockstep_core::table::{Durations, Outcome};
use lockstep_wire::policy::namespace_of;

use super::Model;
use super::timer::MARGIN_MS;

const ROWS_MAX: usize = 256;
/// Leases and min-holds up to this length are not recorded.
const SHORT_LEASE_MS: u32 = 60_000;

/// Milliseconds for some namespaces, and one value for the rest. No row equals that value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ByNamespace {
    rest: u32,
    rows: BTreeMap<String, u32>,
}

impl From<&Durations> for ByNamespace {
    fn from(durations: &Durations) -> ByNamespace {
        let rows = durations.exceptions().map(|(namespace, ms)| (namespace.to_owned(), ms));
        ByNamespace { rest: durations.default_ms(), rows: rows.collect() }
    }
}

impl ByNamespace {
    fn get(&self, namespace: &str) -> u32 {
        *self.rows.get(namespace).unwrap_or(&self.rest)
    }

    fn map(&self, change: impl Fn(u32) -> u32) -> ByNamespace {
        let rows = self.rows.iter().map(|(namespace, ms)| (namespace.clone(), change(*ms)));
        ByNamespace { rest: change(self.rest), rows: rows.collect() }.without_redundant_rows()
    }

    fn with_row(&self, namespace: &str, ms: u32) -> ByNamespace {
        let mut changed = self.clone();
        changed.rows.insert(namespace.to_owned(), ms);
        changed.without_redundant_rows()
    }

    fn without_redundant_rows(mut self) -> ByNamespace {
        self.rows.retain(|_, ms| *ms != self.rest);
        self
    }

    /// Merges the shortest rows into the rest until the others fit.
    pub(super) fn bounded(mut self) -> ByNamespace {
        while self.rows.len() > ROWS_MAX {
            let (namespace, ms) = self.rows.iter().min_by_key(|(_, ms)| **ms).expect("there are rows");
            let namespace = namespace.clone();
            self.rest = self.rest.max(*ms);
            self.rows.remove(&namespace);
        }
        self.without_redundant_rows()
    }
}

/// A period starts at cell time 0.
fn deadline(period_ms: u32) -> u64 {
    u64::from(period_ms) + MARGIN_MS
}

impl Model {
    pub(super) fn in_grace_period(&self, namespace: &str) -> bool {
        self.grace.get(namespace) > 0
    }

    /// The pending promotions that reaping may run, oldest first.
    pub(super) fn runnable_promotions(&self) -> impl Iterator<Item = &String> {
        self.pending_promotions.iter().filter(|name| !self.in_grace_period(namespace_of(name)))
    }

    pub(super) fn grace_left(&self) -> ByNamespace {
        self.grace.map(|ms| if ms == 0 { 0 } else { self.left(deadline(ms)).max(1) })
    }

    pub(super) fn end_due_grace_periods(&mut self) {
        self.grace = self.grace.map(|ms| if deadline(ms) > self.cell_ms { ms } else { 0 });
    }

    pub(super) fn end_grace_period(&mut self, namespace: &str) -> Outcome {
        let grace =
            if namespace.is_empty() { ByNamespace::default() } else { self.grace.with_row(namespace, 0) };
        if grace.rows.len() > ROWS_MAX {
            return Outcome::TooManyGraceExceptions;
        }
        self.grace = grace;
        Outcome::Done
    }

    /// Records the TTL or min-hold of a request that was granted, queued or renewed.
    pub(super) fn record_lease(&mut self, name: &str, ms: u32) {
        let namespace = namespace_of(name);
        if ms > self.longest_leases.get(namespace).max(SHORT_LEASE_MS) {
            self.longest_leases = self.longest_leases.with_row(namespace, ms).bounded();
        }
    }
}
