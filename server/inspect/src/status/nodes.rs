//! The version, priority and disk latency of each node, from the replies of all its cells.

use std::collections::BTreeMap;

use lockstep_client::Error;
use lockstep_wire::{CellId, NodeId};
use serde_json::{Value, json};

use super::{StatusReplies, leader};
use crate::answers::Answers;
use crate::table;

/// A node that responded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Node {
    pub(crate) id: NodeId,
    version: String,
    leader_priority: u8,
    /// The latency of its slowest shard.
    wal_latency_us: u32,
    pub(crate) is_disk_slow: bool,
}

impl Node {
    pub(crate) fn all(cells: &[(CellId, StatusReplies)]) -> Vec<Node> {
        let mut nodes = BTreeMap::new();
        for status in cells.iter().flat_map(|(_, members)| members.values().flatten()) {
            let node = nodes.entry(status.node).or_insert_with(|| Node {
                id: status.node,
                version: status.version.clone(),
                leader_priority: status.leader_priority,
                wal_latency_us: 0,
                is_disk_slow: false,
            });
            node.wal_latency_us = node.wal_latency_us.max(status.wal_latency_us);
            node.is_disk_slow |= status.is_disk_slow;
        }
        nodes.into_values().collect()
    }

    pub(crate) fn latency(&self) -> String {
        let ms = f64::from(self.wal_latency_us) / 1e3;
        if ms < 10.0 { format!("{ms:.2} ms") } else { format!("{ms:.0} ms") }
    }

    pub(crate) fn as_json(&self) -> Value {
        json!({
            "node": self.id.0,
            "version": self.version,
            "leader_priority": self.leader_priority,
            "wal_latency_us": self.wal_latency_us,
            "disk_slow": self.is_disk_slow,
        })
    }
}

/// A member that has sent no status for any cell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SilentNode {
    id: NodeId,
    address: String,
    /// Whether neither the caller nor another member has heard from it.
    is_down: bool,
}

impl SilentNode {
    pub(crate) fn all(cells: &[(CellId, StatusReplies)], answers: &Answers) -> Vec<SilentNode> {
        let mut nodes = BTreeMap::new();
        for (_, members) in cells {
            let timed_out = answers.timed_out(members);
            // Only without a leader may a follower's outdated list count.
            let statuses: Vec<_> =
                leader(members).map_or_else(|| members.values().flatten().collect(), |it| vec![it]);
            for status in statuses {
                // Except on a leader, "reachable" means only connected, and a frozen node stays connected.
                // That is a sign of life only while a leader's heartbeats show that the cell works.
                let has_leader = status.leader != NodeId(0);
                for member in &status.members {
                    let address = member.address.clone();
                    let is_silent =
                        matches!(members.get(&address), None | Some(Err(Error::Unavailable { .. })))
                            && !timed_out.contains(address.as_str());
                    let node = nodes.entry(member.node).or_insert(SilentNode {
                        id: member.node,
                        address,
                        is_down: true,
                    });
                    node.is_down &= is_silent && !(has_leader && member.is_reachable);
                }
            }
        }
        for status in cells.iter().flat_map(|(_, members)| members.values().flatten()) {
            nodes.remove(&status.node);
        }
        nodes.into_values().collect()
    }

    pub(crate) fn as_json(&self) -> Value {
        json!({ "node": self.id.0, "address": self.address, "down": self.is_down })
    }
}

/// Lists the nodes that responded.
pub fn describe(cells: &[(CellId, StatusReplies)]) -> String {
    let rows = table::indented(Node::all(cells).iter().map(|node| {
        let warning = if node.is_disk_slow { " (slow)" } else { "" };
        [
            format!("node {}", node.id),
            format!("version {}", node.version),
            format!("leader priority {}", node.leader_priority),
            format!("disk latency {}{warning}", node.latency()),
        ]
    }));
    if rows.is_empty() { rows } else { format!("Nodes:\n{rows}") }
}
