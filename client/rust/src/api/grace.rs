//! Limits the warnings with which failed tries report a post-restore grace period.

use std::collections::BTreeSet;

use lockstep_client_core::Time;
use lockstep_wire::policy::namespace_of;

/// How often failed tries report the grace period of a namespace.
const WARNING_INTERVAL_MS: u64 = 60_000;

/// The namespaces whose grace period was reported in the current interval.
#[derive(Debug, Default)]
pub(crate) struct GraceWarnings {
    namespaces: BTreeSet<String>,
    interval_end: Time,
}

impl GraceWarnings {
    /// Returns `true` once per interval for the namespace of the lock `name`.
    pub(crate) fn take_turn(&mut self, name: &str, now: Time) -> bool {
        if now >= self.interval_end {
            self.interval_end = now.plus_ms(WARNING_INTERVAL_MS);
            self.namespaces.clear();
        }
        self.namespaces.insert(namespace_of(name).to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_is_reported_once_per_interval() {
        let mut warnings = GraceWarnings::default();
        let start = Time(1);
        assert!(warnings.take_turn("/ls/shop/a", start));
        assert!(warnings.take_turn("/ls/billing/a", start));
        assert!(!warnings.take_turn("/ls/shop/b", start.plus_ms(WARNING_INTERVAL_MS - 1)));
        assert!(warnings.take_turn("/ls/shop/b", start.plus_ms(WARNING_INTERVAL_MS)));
        assert_eq!(warnings.namespaces.len(), 1);
    }
}
