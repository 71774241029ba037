//! Checks that timely keep-alives prevent expiry (guarantee 2; `docs/design/sessions.md`).
//!
//! When a leader appends a session's expiry:
//!
//! - No keep-alive that reached its socket within the TTL or the expiry margin is still unread.
//! - It has not acknowledged the session for a full TTL on its own clock.
//!
//! See `expiry` for the client's view and `lateness` for the upper bound.

use std::collections::BTreeMap;

use lockstep_wire::{NodeId, SessionId, Term};

use super::{Verdict, expiry, violated};

const IN_TIME: &str = "a timely keep-alive prevents expiry (guarantee 2)";

/// A node and the incarnation of its process.
pub type ProcessId = (NodeId, u64);

/// A leader process and its term.
///
/// Acknowledgements are tracked per leader. An old leader may reply late, based on a round confirmed before
/// its successor was elected. That is safe: the client counts the TTL from its send time, and the successor
/// from its election.
pub type LeaderId = (ProcessId, Term);

/// Tracks each leader's last acknowledgement of each session.
#[derive(Debug, Default)]
pub struct KeepAliveOracle {
    acknowledged: BTreeMap<(SessionId, LeaderId), Acknowledged>,
}

#[derive(Clone, Copy, Debug)]
struct Acknowledged {
    clock_ns: u64,
    ttl_ms: u32,
    /// The connection that carried the acknowledgement.
    connection: u64,
}

/// Session renewals that have arrived but have not been read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unread {
    /// The connection on which they arrived.
    pub connection: u64,
    /// Arrival time on the server's clock.
    pub clock_ns: u64,
    /// Sessions that are renewed only if attached to this connection.
    pub keep_alives: Vec<SessionId>,
    /// Sessions that are renewed wherever they are attached.
    pub attaches: Vec<SessionId>,
}

impl KeepAliveOracle {
    /// Records a reply that renews `session` for one TTL.
    pub fn on_acknowledged(
        &mut self,
        leader: LeaderId,
        session: SessionId,
        clock_ns: u64,
        ttl_ms: u32,
        connection: u64,
    ) {
        self.acknowledged.insert((session, leader), Acknowledged { clock_ns, ttl_ms, connection });
    }

    /// Checks an expiry entry against all unread input, whether or not the leader requested a barrier.
    ///
    /// # Errors
    ///
    /// Fails if a renewal of an expired session arrived before its deadline.
    pub fn check_unread(&self, leader: LeaderId, ended: &[SessionId], unread: &[Unread]) -> Verdict {
        for session in ended {
            let Some(last) = self.acknowledged.get(&(*session, leader)) else { continue };
            let deadline_ns =
                last.clock_ns + u64::from(last.ttl_ms) * 1_000_000 + expiry::margin(last.ttl_ms);
            let counts = |it: &&Unread| {
                let is_keep_alive = it.connection == last.connection && it.keep_alives.contains(session);
                it.clock_ns < deadline_ns && (is_keep_alive || it.attaches.contains(session))
            };
            if let Some(unread) = unread.iter().find(counts) {
                return violated(
                    IN_TIME,
                    format!(
                        "node {} expired session {session}, but a renewal that arrived on connection \
                         {} {} ns before the deadline is unread",
                        leader.0.0,
                        unread.connection,
                        deadline_ns - unread.clock_ns
                    ),
                );
            }
        }
        Ok(())
    }

    /// Checks an expiry entry. `unread` lists the sessions with an unread keep-alive.
    ///
    /// # Errors
    ///
    /// Fails if an expired session has an unread keep-alive or was acknowledged within its TTL.
    pub fn on_expired(
        &mut self,
        leader: LeaderId,
        clock_ns: u64,
        ended: &[SessionId],
        unread: impl IntoIterator<Item = SessionId>,
    ) -> Verdict {
        if let Some(session) = unread.into_iter().find(|session| ended.contains(session)) {
            return violated(
                IN_TIME,
                format!("node {} expired session {session} with an unread keep-alive", leader.0.0),
            );
        }
        for session in ended {
            let Some(last) = self.acknowledged.remove(&(*session, leader)) else { continue };
            let silence_ns = clock_ns.saturating_sub(last.clock_ns);
            if silence_ns < u64::from(last.ttl_ms) * 1_000_000 {
                return violated(
                    "no expiry within a TTL of an acknowledgement (guarantee 2)",
                    format!(
                        "node {} expired session {session} {silence_ns} ns after renewing it for {} ms",
                        leader.0.0, last.ttl_ms
                    ),
                );
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: LeaderId = ((NodeId(1), 1), Term(1));
    const OTHER: LeaderId = ((NodeId(2), 1), Term(2));
    const SESSION: SessionId = SessionId(7);

    #[test]
    fn detects_expiry_with_unread_keep_alive() {
        let mut keep_alives = KeepAliveOracle::default();
        assert!(keep_alives.on_expired(LEADER, 0, &[SESSION], [SessionId(8)]).is_ok());
        assert!(keep_alives.on_expired(LEADER, 0, &[SESSION], [SESSION]).is_err());
    }

    #[test]
    fn detects_expiry_within_ttl_of_ack() {
        let mut keep_alives = KeepAliveOracle::default();
        keep_alives.on_acknowledged(LEADER, SESSION, 1_000, 1, 5);
        assert!(keep_alives.on_expired(LEADER, 1_000_999, &[SESSION], []).is_err());
        keep_alives.on_acknowledged(LEADER, SESSION, 1_000, 1, 5);
        assert!(keep_alives.on_expired(LEADER, 1_001_000, &[SESSION], []).is_ok());
        keep_alives.on_acknowledged(OTHER, SESSION, 1_000, 1, 5);
        assert!(
            keep_alives.on_expired(LEADER, 1_001, &[SESSION], []).is_ok(),
            "different leader, different clock"
        );
    }

    #[test]
    fn acks_are_tracked_per_leader() {
        let mut keep_alives = KeepAliveOracle::default();
        keep_alives.on_acknowledged(LEADER, SESSION, 1_000, 1, 5);
        keep_alives.on_acknowledged(OTHER, SESSION, 9, 1, 5);
        assert!(keep_alives.on_expired(LEADER, 1_000_999, &[SESSION], []).is_err());
    }

    #[test]
    fn detects_timely_keep_alive_without_barrier() {
        let mut keep_alives = KeepAliveOracle::default();
        keep_alives.on_acknowledged(LEADER, SESSION, 1_000, 1, 5);
        let keep_alive = |connection, clock_ns| Unread {
            connection,
            clock_ns,
            keep_alives: vec![SESSION],
            attaches: Vec::new(),
        };
        let verdict = |unread| keep_alives.check_unread(LEADER, &[SESSION], &[unread]);
        assert!(verdict(keep_alive(5, 1_100_999)).is_err());
        assert!(verdict(keep_alive(5, 1_101_000)).is_ok(), "too late");
        assert!(verdict(keep_alive(6, 1_000_999)).is_ok(), "the session is not attached there");
        let attach = Unread { keep_alives: Vec::new(), attaches: vec![SESSION], ..keep_alive(6, 1_000_999) };
        assert!(verdict(attach).is_err());
    }
}
