//! The planning rule for direct clients: `2 * connections that can move to one node <= handshake rate * TTL / 2`.

use std::fmt;

use serde::Serialize;

use crate::measure::{grouped, rounded};
use crate::profile::storm::handshake_rate::HandshakeRate;

/// A client may need a redirect to find the leader.
const HANDSHAKES_PER_CONNECTION: f64 = 2.0;
/// A client's deadline is at least two thirds of its TTL away. The rest is for detecting the fault and the election.
const TTL_FRACTION: f64 = 0.5;

/// How many connections can return from a storm without losing a lock.
#[derive(Debug, Default, Serialize)]
pub(super) struct Connections {
    handshake_rate: HandshakeRate,
    is_tls: bool,
    ttl_ms: u32,
    per_node: u32,
    /// After failures, one node can lead all cells of its group, so each group counts as one node.
    pub(super) per_cluster: u32,
}

impl Connections {
    pub(super) fn new(handshake_rate: HandshakeRate, is_tls: bool, ttl_ms: u32, groups: u32) -> Connections {
        let handshakes = handshake_rate.per_second.round() * f64::from(ttl_ms) / 1e3 * TTL_FRACTION;
        let per_node = rounded((handshakes / HANDSHAKES_PER_CONNECTION).floor());
        Connections { handshake_rate, is_tls, ttl_ms, per_node, per_cluster: per_node.saturating_mul(groups) }
    }
}

impl fmt::Display for Connections {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [rate, per_node, per_cluster] =
            [rounded(self.handshake_rate.per_second), self.per_node, self.per_cluster].map(grouped);
        let security = if self.is_tls { "with TLS" } else { "without TLS, which would lower it" };
        let caveat = if self.handshake_rate.is_lower_bound { " (a lower bound; raise --cores)" } else { "" };
        let ttl_s = f64::from(self.ttl_ms) / 1e3;
        writeln!(f, "Handshake rate: {rate}/s on one node, {security}{caveat}")?;
        write!(
            f,
            "Direct clients at a TTL of {ttl_s} s: {rate} x {ttl_s} x {TTL_FRACTION} / {HANDSHAKES_PER_CONNECTION} = \
             {per_node} per group, {per_cluster} in the cluster"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_carries_a_quarter_of_the_handshakes_in_a_ttl() {
        let rate = HandshakeRate { per_second: 1_500.0, ..HandshakeRate::default() };
        let text = Connections::new(rate, true, 12_000, 2).to_string();
        assert!(text.ends_with("1,500 x 12 x 0.5 / 2 = 4,500 per group, 9,000 in the cluster"), "{text}");
    }
}
