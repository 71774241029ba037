//! Per-cell limits, identical on all replicas (`docs/reference/semantics.md`, section 9).
//!
//! A request that exceeds a limit gets a typed rejection and has no effect. The decoder enforces the
//! protocol's hard limits separately.

use lockstep_wire::limit;

/// Capacity limits of a cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of sessions, including ended ones that are not yet reaped.
    pub sessions_max: u32,
    /// Maximum number of locks.
    pub locks_max: u32,
    /// Maximum number of holds per lock.
    pub holders_per_lock_max: u32,
    /// Maximum number of waits per lock.
    pub waiters_per_lock_max: u32,
    /// Maximum number of holds and waits per session.
    pub locks_per_session_max: u32,
    /// Maximum length of a lock name.
    pub name_bytes_max: u32,
    /// Maximum length of a client id.
    pub client_id_bytes_max: u32,
    /// Maximum length of a value.
    pub value_bytes_max: u32,
    /// Minimum TTL. Shorter requested TTLs are clamped.
    pub ttl_ms_min: u32,
    /// Maximum TTL. Longer requested TTLs are clamped.
    pub ttl_ms_max: u32,
    /// Maximum number of removals and promotions per entry. Must be at least 4.
    pub transitions_per_entry_max: u32,
    /// Maximum number of ended lease keys that are remembered.
    pub ended_keys_max: u32,
    /// Maximum number of ended lease keys that are remembered for one namespace.
    pub ended_keys_per_namespace_max: u32,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            sessions_max: 1_000_000,
            locks_max: 2_000_000,
            holders_per_lock_max: 1_024,
            waiters_per_lock_max: 16_384,
            locks_per_session_max: 1_024,
            name_bytes_max: to_u32(limit::NAME_BYTES_MAX),
            client_id_bytes_max: to_u32(limit::CLIENT_ID_BYTES_MAX),
            value_bytes_max: to_u32(limit::VALUE_BYTES_MAX),
            ttl_ms_min: limit::TTL_MS_MIN,
            ttl_ms_max: limit::TTL_MS_MAX,
            transitions_per_entry_max: 4_096,
            ended_keys_max: 131_072,
            ended_keys_per_namespace_max: 32_768,
        }
    }
}

fn to_u32(limit: usize) -> u32 {
    u32::try_from(limit).expect("protocol limits fit in u32")
}

impl Limits {
    /// Panics if the limits are inconsistent. Configuration must be validated before this point.
    pub(crate) fn assert_valid(&self) {
        assert!(self.transitions_per_entry_max >= 4, "transitions_per_entry_max must be at least 4");
        assert!(self.ttl_ms_min <= self.ttl_ms_max, "ttl_ms_min must not exceed ttl_ms_max");
    }

    pub(crate) const FIELDS: usize = 13;

    /// Returns the fields in the order used by digests and snapshots.
    pub(crate) fn fields(&self) -> [u32; Limits::FIELDS] {
        [
            self.sessions_max,
            self.locks_max,
            self.holders_per_lock_max,
            self.waiters_per_lock_max,
            self.locks_per_session_max,
            self.name_bytes_max,
            self.client_id_bytes_max,
            self.value_bytes_max,
            self.ttl_ms_min,
            self.ttl_ms_max,
            self.transitions_per_entry_max,
            self.ended_keys_max,
            self.ended_keys_per_namespace_max,
        ]
    }
}

/// The limit that a request exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LimitKind {
    /// [`Limits::sessions_max`].
    Sessions,
    /// [`Limits::locks_max`].
    Locks,
    /// [`Limits::waiters_per_lock_max`].
    WaitersPerLock,
    /// [`Limits::locks_per_session_max`].
    LocksPerSession,
    /// The session has 64 unacknowledged results, waits and grants.
    UnseenOutcomes,
    /// [`Limits::name_bytes_max`].
    NameBytes,
    /// [`Limits::client_id_bytes_max`].
    ClientIdBytes,
    /// [`Limits::value_bytes_max`].
    ValueBytes,
}

impl LimitKind {
    /// Returns the limit's value.
    pub fn value(self, limits: &Limits) -> usize {
        let max = match self {
            LimitKind::Sessions => limits.sessions_max,
            LimitKind::Locks => limits.locks_max,
            LimitKind::WaitersPerLock => limits.waiters_per_lock_max,
            LimitKind::LocksPerSession => limits.locks_per_session_max,
            LimitKind::UnseenOutcomes => return limit::REQUEST_WINDOW_MAX,
            LimitKind::NameBytes => limits.name_bytes_max,
            LimitKind::ClientIdBytes => limits.client_id_bytes_max,
            LimitKind::ValueBytes => limits.value_bytes_max,
        };
        max as usize
    }

    /// Returns the name used in replies and documentation.
    pub fn name(self) -> &'static str {
        match self {
            LimitKind::Sessions => "sessions",
            LimitKind::Locks => "locks",
            LimitKind::WaitersPerLock => "waiters_per_lock",
            LimitKind::LocksPerSession => "locks_per_session",
            LimitKind::UnseenOutcomes => "unseen_outcomes",
            LimitKind::NameBytes => "name_bytes",
            LimitKind::ClientIdBytes => "client_id_bytes",
            LimitKind::ValueBytes => "value_bytes",
        }
    }
}
