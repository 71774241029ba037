//! Checks that expiry is never early (guarantee 2; `docs/design/client.md`).
//!
//! When a session's end commits or is reported, the client's deadline must have passed on its own clock,
//! unless the client closed the session. An expiry must also leave the margin after that deadline, except
//! where a slewed clock may have used it up. `lateness` checks the upper bound.

use lockstep_wire::SessionId;

use super::{Verdict, violated};

/// A client's view of one of its sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The session.
    pub session: SessionId,
    /// The index of the client.
    pub client: usize,
    /// The local deadline on the client's clock, in ns.
    pub safe_until: u64,
    /// The current time on the client's clock, in ns.
    pub now: u64,
}

/// The expiry margin of a session, in ns (`docs/design/sessions.md`).
pub fn margin(ttl_ms: u32) -> u64 {
    u64::from(ttl_ms.min(10_000)) * 100_000
}

/// Checks a session end that the client did not request. `margin` is in ns.
///
/// # Errors
///
/// Fails if the client's deadline had not passed by `margin`, less 0.1% for drift.
pub fn on_ended(lease: Lease, margin: u64, how: &str) -> Verdict {
    let earliest = lease.safe_until + margin - margin / 1_000;
    if lease.now >= earliest {
        return Ok(());
    }
    violated(
        "expiry is never early (guarantee 2)",
        format!(
            "session {} of client {} {how} {} ns too early for its deadline and a margin of {margin} ns",
            lease.session,
            lease.client,
            earliest - lease.now
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_end_before_deadline() {
        let lease = |now| Lease { session: SessionId(1), client: 0, safe_until: 10, now };
        assert!(on_ended(lease(9), 0, "ended").is_err());
        assert!(on_ended(lease(10), 0, "ended").is_ok());
        assert!(on_ended(lease(14), 5, "expired").is_err());
        assert!(on_ended(lease(15), 5, "expired").is_ok());
    }
}
