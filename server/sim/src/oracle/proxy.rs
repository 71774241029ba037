//! Checks that a proxy acknowledges a keep-alive only from a later renewal (guarantee 2;
//! `docs/design/proxy.md`).
//!
//! `expiry` would notice an early acknowledgement only if the session then expired within the difference.

use std::collections::BTreeMap;

use lockstep_wire::SessionId;

use super::{Verdict, violated};

/// When a leader last received and last acknowledged a renewal of each session of one cell, in ns.
#[derive(Debug, Default)]
pub struct Renewals(BTreeMap<SessionId, (u64, u64)>);

impl Renewals {
    /// Records that a leader received a renewal.
    pub fn on_received(&mut self, session: SessionId, now: u64) {
        self.0.entry(session).or_default().0 = now;
    }

    /// Records that a leader acknowledged a renewal.
    pub fn on_acknowledged(&mut self, session: SessionId, now: u64) {
        self.0.entry(session).or_default().1 = now;
    }

    /// Checks a proxy's acknowledgement of a keep-alive that its caller sent at `sent_at`.
    ///
    /// # Errors
    ///
    /// Fails unless a leader has received and acknowledged a renewal since.
    pub fn on_relayed(&self, session: SessionId, sent_at: u64) -> Verdict {
        let (received, acknowledged) = self.0.get(&session).copied().unwrap_or_default();
        if received.min(acknowledged) >= sent_at {
            return Ok(());
        }
        violated(
            "a proxy acknowledges only confirmed keep-alives (guarantee 2)",
            format!(
                "session {session}: sent at {sent_at}, last received at {received} and renewed at \
                 {acknowledged}"
            ),
        )
    }
}
