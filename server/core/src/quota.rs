//! The kinds of quota, which a cell enforces and its statistics count.

/// A quota that can reject a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quota {
    /// Sessions per principal.
    Sessions,
    /// Watches per principal.
    Watches,
    /// Holds, waits and delays per namespace.
    Locks,
    /// Waits per namespace.
    Waiters,
    /// Log entries per second.
    Writes,
    /// A namespace's or flow's share of the cell, which needs no policy.
    Share,
}

impl Quota {
    /// All quotas, in order.
    pub const ALL: [Quota; 6] =
        [Quota::Sessions, Quota::Watches, Quota::Locks, Quota::Waiters, Quota::Writes, Quota::Share];

    /// Returns the metric label, which for a policy's quota is its key.
    pub fn name(self) -> &'static str {
        match self {
            Quota::Sessions => "max_sessions",
            Quota::Watches => "max_watches",
            Quota::Locks => "max_locks",
            Quota::Waiters => "max_waiters",
            Quota::Writes => "max_writes_per_second",
            Quota::Share => "cell_share",
        }
    }
}
