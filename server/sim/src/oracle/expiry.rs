//! Checks that expiry is never early (guarantee 2; `docs/design/client.md`).
//!
//! When a session's end commits or is reported, the client's deadline must have passed on its own clock,
//! unless the client closed the session. `lateness` checks the upper bound.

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

/// Checks a session end that the client did not request.
///
/// # Errors
///
/// Fails if the client still considered the lease valid.
pub fn on_ended(lease: Lease, how: &str) -> Verdict {
    if lease.now >= lease.safe_until {
        return Ok(());
    }
    violated(
        "expiry is never early (guarantee 2)",
        format!(
            "session {} of client {} {how} {} ns before the client's own deadline",
            lease.session,
            lease.client,
            lease.safe_until - lease.now
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_end_before_deadline() {
        let lease = |now| Lease { session: SessionId(1), client: 0, safe_until: 10, now };
        assert!(on_ended(lease(9), "ended").is_err());
        assert!(on_ended(lease(10), "ended").is_ok());
    }
}
