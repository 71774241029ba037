//! The `[cluster]` table: the initial members, and how a node finds its own addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use clap::Args;
use lockstep_node::format::{DEFAULT_CELLS, FormatOptions, Sizing};
use lockstep_node::{NodeAddress, ShardCount, ShardCpus};
use lockstep_wire::limit::MEMBERS_MAX;
use lockstep_wire::{CellSet, ClusterId, NodeId, Placement};
use serde::{Deserialize, Serialize};

use super::{InvalidKey, NAME, invalid, split_address};

const CLIENT_TEMPLATE: &str = "{name}:7400";
const PEER_TEMPLATE: &str = "{name}:7401";

/// The options that tell one node from the others, which share its configuration.
#[derive(Args, Debug, Default)]
pub(crate) struct NodeArgs {
    /// This node's name (default: `name` in the configuration, or else the host name)
    #[arg(long, env = "LOCKSTEP_NODE_NAME", value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Client address to advertise, instead of the one in `[cluster]`. Pass it at every start
    #[arg(long, env = "LOCKSTEP_NODE_CLIENT", value_name = "HOST:PORT", value_parser = parse_address)]
    pub(crate) client: Option<String>,
    /// Peer address to advertise, instead of the one in `[cluster]`. Pass it at every start
    #[arg(long, env = "LOCKSTEP_NODE_PEER", value_name = "HOST:PORT", value_parser = parse_address)]
    pub(crate) peer: Option<String>,
}

/// What `[cluster]` says about this node.
#[derive(Clone, Debug)]
pub(crate) struct LocalNode {
    pub(crate) name: String,
    /// Its addresses, and its id as an initial member or else 0.
    pub(crate) own: NodeAddress,
    /// The cell count to format with.
    pub(crate) cells: u16,
    /// The shard count and segment size to format with.
    pub(crate) sizing: Sizing,
}

impl LocalNode {
    /// The placement that formatting `data` would choose now.
    pub(crate) fn placement(&self, data: &Path) -> Placement {
        Placement::new(self.cells, ShardCount::choose(data, self.cells, &self.sizing).count)
    }

    /// How to format this initial member for a restore. The backup determines the cell count.
    pub(crate) fn restore_options(&self, cluster: ClusterId, cells: u16) -> FormatOptions {
        let sizing =
            Sizing { shards: self.sizing.shards.map(|shards| shards.min(cells)), ..self.sizing.clone() };
        FormatOptions { cluster, node: self.own.node, cells, hosted: CellSet::all(cells), sizing }
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ClusterTable {
    members: Vec<Member>,
    client: Option<String>,
    peer: Option<String>,
    cells: Option<u16>,
    shards: Option<u16>,
    segment_mib: Option<u16>,
}

#[derive(Debug, Deserialize)]
#[serde(
    untagged,
    deny_unknown_fields,
    expecting = "expected a name, or a table with `name`, `client` and `peer`"
)]
enum Member {
    Name(String),
    Table { name: String, client: Option<String>, peer: Option<String> },
}

/// A node's id and addresses, before validation.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NodeTable {
    pub(crate) id: u16,
    pub(crate) client: String,
    pub(crate) peer: String,
}

impl Member {
    fn name(&self) -> &str {
        let (Member::Name(name) | Member::Table { name, .. }) = self;
        name
    }
}

impl ClusterTable {
    /// Returns the settings of the node `name`, and the initial members.
    pub(super) fn check(
        &self,
        name: &str,
        arguments: &NodeArgs,
        cpus: Option<ShardCpus>,
    ) -> Result<(LocalNode, Vec<NodeAddress>), InvalidKey> {
        self.check_names(name)?;
        let cells = self.check_sizes()?;
        let members = (1..=u16::MAX).zip(&self.members);
        let mut nodes: Vec<NodeTable> = members.map(|(id, member)| self.expand(id, member)).collect();
        let mut unlisted = self.expand(0, &Member::Name(name.to_owned()));
        let position = self.members.iter().position(|member| member.name() == name);
        let own = position.map_or(&mut unlisted, |index| &mut nodes[index]);
        for (address, argument) in [(&mut own.client, &arguments.client), (&mut own.peer, &arguments.peer)] {
            if let Some(argument) = argument {
                address.clone_from(argument);
            }
        }
        let own = NodeAddress { node: NodeId(own.id), client: own.client.clone(), peer: own.peer.clone() };
        let nodes = check_nodes(&nodes).or_else(|reason| invalid("cluster.members", reason))?;
        let sizing = Sizing {
            shards: self.shards,
            segment_bytes: self.segment_mib.map(|mib| u64::from(mib) << 20),
            cpus,
        };
        Ok((LocalNode { name: name.to_owned(), own, cells, sizing }, nodes))
    }

    pub(super) fn has_member(&self, name: &str) -> bool {
        self.members.iter().any(|member| member.name() == name)
    }

    fn expand(&self, id: u16, member: &Member) -> NodeTable {
        let (client, peer) = match member {
            Member::Name(_) => (None, None),
            Member::Table { client, peer, .. } => (client.as_deref(), peer.as_deref()),
        };
        NodeTable {
            id,
            client: client.or(self.client.as_deref()).unwrap_or(CLIENT_TEMPLATE).replace(NAME, member.name()),
            peer: peer.or(self.peer.as_deref()).unwrap_or(PEER_TEMPLATE).replace(NAME, member.name()),
        }
    }

    fn check_names(&self, own: &str) -> Result<(), InvalidKey> {
        check_name("name", own)?;
        let mut names = BTreeSet::new();
        for name in self.members.iter().map(Member::name) {
            check_name("cluster.members", name)?;
            if !names.insert(name) {
                return invalid("cluster.members", format!("{name:?} is listed twice"));
            }
        }
        for (key, template) in [("cluster.client", &self.client), ("cluster.peer", &self.peer)] {
            let Some(template) = template else { continue };
            if !template.contains(NAME) {
                return invalid(key, format!("must contain {NAME}, as in \"{NAME}.example.com:7400\""));
            }
            split_address(key, &template.replace(NAME, own))?;
        }
        Ok(())
    }

    /// Returns the cell count.
    fn check_sizes(&self) -> Result<u16, InvalidKey> {
        let cells = self.cells.unwrap_or(DEFAULT_CELLS);
        for (key, value, max, unit) in [
            ("cluster.cells", self.cells, 64, ""),
            ("cluster.shards", self.shards, cells, ""),
            ("cluster.segment_mib", self.segment_mib, 1024, " MiB"),
        ] {
            if let Some(value) = value.filter(|value| !(1..=max).contains(value)) {
                return invalid(key, format!("must be between 1 and {max}{unit}, got {value}{unit}"));
            }
        }
        Ok(cells)
    }
}

fn check_name(key: &str, name: &str) -> Result<(), InvalidKey> {
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte)) {
        return invalid(key, format!("invalid node name {name:?}: use letters, digits, `.`, `_` and `-`"));
    }
    Ok(())
}

/// Accepts an address that other hosts can dial.
fn parse_address(address: &str) -> Result<String, String> {
    let (host, port) = split_address("", address).map_err(|(_, reason)| reason)?;
    if port == 0 || host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()) {
        return Err(format!(
            "cannot advertise {address}; use a reachable address here and put the bind address in `listen`"
        ));
    }
    Ok(address.to_owned())
}

/// Checks a list of members or contacts, and returns it in id order.
pub(crate) fn check_nodes(tables: &[NodeTable]) -> Result<Vec<NodeAddress>, String> {
    if tables.is_empty() || tables.len() > MEMBERS_MAX {
        return Err(format!("expected 1 to {MEMBERS_MAX} nodes (typically 5), found {}", tables.len()));
    }
    let mut nodes: Vec<NodeAddress> = Vec::new();
    let mut addresses = BTreeSet::new();
    for NodeTable { id, client, peer } in tables {
        if *id == 0 || nodes.iter().any(|node| node.node.0 == *id) {
            return Err(format!("invalid or duplicate node id {id}"));
        }
        for address in [client, peer] {
            parse_address(address)?;
            if !addresses.insert(address) {
                return Err(format!("duplicate address {address}"));
            }
        }
        nodes.push(NodeAddress { node: NodeId(*id), client: client.clone(), peer: peer.clone() });
    }
    nodes.sort_by_key(|node| node.node);
    Ok(nodes)
}
