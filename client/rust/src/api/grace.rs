//! Limits the reads with which failed tries detect a post-restore grace period.

use std::collections::BTreeSet;

use lockstep_client_core::Time;
use lockstep_wire::policy::namespace_of;

/// How often failed tries check a namespace for a post-restore grace period.
const GRACE_CHECK_INTERVAL_MS: u64 = 60_000;

/// The namespaces that were checked for a grace period in the current interval.
#[derive(Debug, Default)]
pub(crate) struct GraceChecks {
    namespaces: BTreeSet<String>,
    interval_end: Time,
}

impl GraceChecks {
    /// Returns `true` once per interval for the namespace of the lock `name`.
    pub(crate) fn take_turn(&mut self, name: &str, now: Time) -> bool {
        if now >= self.interval_end {
            self.interval_end = now.plus_ms(GRACE_CHECK_INTERVAL_MS);
            self.namespaces.clear();
        }
        self.namespaces.insert(namespace_of(name).to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_is_checked_once_per_interval() {
        let mut checks = GraceChecks::default();
        let start = Time(1);
        assert!(checks.take_turn("/ls/shop/a", start));
        assert!(checks.take_turn("/ls/billing/a", start));
        assert!(!checks.take_turn("/ls/shop/b", start.plus_ms(GRACE_CHECK_INTERVAL_MS - 1)));
        assert!(checks.take_turn("/ls/shop/b", start.plus_ms(GRACE_CHECK_INTERVAL_MS)));
        assert_eq!(checks.namespaces.len(), 1);
    }
}
