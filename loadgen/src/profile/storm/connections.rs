//! The planning rules for direct clients (`docs/ops/capacity.md`). The lower limit applies to a node group:
//!
//! - Handshakes: `(members - 1) * handshake rate * TTL / 2`.
//! - Keep-alives: `shards * 4,000 * TTL`, with the TTL in seconds.

use std::fmt;

use serde::Serialize;

use super::handshake_rate::HandshakeRate;
use crate::cluster::query::Topology;
use crate::measure::{grouped, rounded};

/// A client's deadline is at least two thirds of its TTL away. The rest is for detecting the fault and the
/// election.
pub(crate) const TTL_FRACTION: f64 = 0.5;
/// Per second of TTL. A connection sends three keep-alives per TTL, which cost about 40 µs each, and may use
/// half of the shard's core.
const CONNECTIONS_PER_SHARD: u32 = 4_000;

/// How many connections can return from a storm without losing a lock.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Connections {
    pub(crate) handshake_rate: HandshakeRate,
    pub(crate) is_tls: bool,
    ttl_ms: u32,
    /// The members of the smallest group that share the clients of a failed one. A lone node readmits its
    /// own.
    admitting_members: u32,
    shards: u16,
    handshake_limit: u32,
    keep_alive_limit: u32,
    /// The lower of the two limits.
    per_group: u32,
    pub(crate) per_cluster: u32,
}

impl Connections {
    pub(crate) fn new(
        handshake_rate: HandshakeRate,
        is_tls: bool,
        ttl_ms: u32,
        topology: &Topology,
    ) -> Connections {
        let admitting_members = topology.group_size_min.saturating_sub(1).max(1);
        let handshake_limit = admitted_in_time(admitting_members, &handshake_rate, ttl_ms);
        let shards = topology.shards_min;
        let keep_alive_limit = kept_alive(shards.into(), ttl_ms);
        let per_group = handshake_limit.min(keep_alive_limit);
        let per_cluster = per_group.saturating_mul(topology.groups);
        Connections {
            handshake_rate,
            is_tls,
            ttl_ms,
            admitting_members,
            shards,
            handshake_limit,
            keep_alive_limit,
            per_group,
            per_cluster,
        }
    }
}

/// The connections whose keep-alives a group can serve if its shards have this many cores.
fn kept_alive(cores: f64, ttl_ms: u32) -> u32 {
    rounded(cores * f64::from(CONNECTIONS_PER_SHARD) * f64::from(ttl_ms) / 1e3)
}

/// The keep-alive limit of a whole cluster. `cpu_percent` is each node's cap, which its shards share.
pub(super) fn keep_alive_limit(topology: &Topology, ttl_ms: u32, cpu_percent: Option<u32>) -> u32 {
    let cores = cpu_percent.map_or(f64::MAX, |percent| f64::from(percent) / 100.0);
    kept_alive(cores.min(topology.shards_min.into()), ttl_ms).saturating_mul(topology.groups)
}

/// The connections that `servers` servers admit before any client's deadline.
pub(super) fn admitted_in_time(servers: u32, rate: &HandshakeRate, ttl_ms: u32) -> u32 {
    rounded((f64::from(servers) * rate.per_second.round() * f64::from(ttl_ms) / 1e3 * TTL_FRACTION).floor())
}

impl fmt::Display for Connections {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [rate, per_group, per_cluster] =
            [rounded(self.handshake_rate.per_second), self.per_group, self.per_cluster].map(grouped);
        let security = if self.is_tls { "with TLS" } else { "without TLS, which would lower it" };
        let caveat = if self.handshake_rate.is_lower_bound { " (a lower bound; raise --cores)" } else { "" };
        let members = self.admitting_members;
        let ttl_s = f64::from(self.ttl_ms) / 1e3;
        writeln!(f, "Handshake rate: {rate}/s on one node, {security}{caveat}")?;
        writeln!(
            f,
            "Handshake limit: {members} x {rate} x {ttl_s} x {TTL_FRACTION} = {} connections per group",
            grouped(self.handshake_limit)
        )?;
        writeln!(
            f,
            "Keep-alive limit: {} x {} x {ttl_s} = {} connections per group, if each shard has a full core and \
             an equal share of them",
            self.shards,
            grouped(CONNECTIONS_PER_SHARD),
            grouped(self.keep_alive_limit)
        )?;
        write!(f, "Direct clients at a TTL of {ttl_s} s: {per_group} per group, {per_cluster} in the cluster")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_members_but_one_admit_clients_for_half_a_ttl() {
        for (group_size_min, expected) in [
            (5, ": 36,000 per group, 72,000 in the cluster"),
            (1, ": 9,000 per group, 18,000 in the cluster"),
        ] {
            let rate = HandshakeRate { per_second: 1_500.0, ..HandshakeRate::default() };
            let topology =
                Topology { cells: 2, groups: 2, group_size_min, shards_min: 1, members: [].into() };
            let text = Connections::new(rate, true, 12_000, &topology).to_string();
            assert!(text.ends_with(expected), "{text}");
        }
    }

    #[test]
    fn keep_alives_limit_a_cluster_with_fast_handshakes() {
        let rate = HandshakeRate { per_second: 20_000.0, ..HandshakeRate::default() };
        let topology = Topology { cells: 8, groups: 2, group_size_min: 3, shards_min: 2, members: [].into() };
        assert_eq!(Connections::new(rate, true, 10_000, &topology).per_cluster, 160_000);
        assert_eq!([None, Some(10)].map(|cap| keep_alive_limit(&topology, 10_000, cap)), [160_000, 8_000]);
    }
}
