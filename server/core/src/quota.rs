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
}

impl Quota {
    /// All quotas, in order.
    pub const ALL: [Quota; 5] =
        [Quota::Sessions, Quota::Watches, Quota::Locks, Quota::Waiters, Quota::Writes];

    /// Returns the key in a policy file.
    pub fn name(self) -> &'static str {
        match self {
            Quota::Sessions => "max_sessions",
            Quota::Watches => "max_watches",
            Quota::Locks => "max_locks",
            Quota::Waiters => "max_waiters",
            Quota::Writes => "max_writes_per_second",
        }
    }
}
