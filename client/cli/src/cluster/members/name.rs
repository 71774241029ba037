//! Node names. A member's name is the first label of its client address, as `db-2` in `db-2.example.com:7400`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::str::FromStr;

use lockstep_client::Error;
use lockstep_client::admin::members_of;
use lockstep_client::core::MemberDetailInfo;
use lockstep_inspect::cluster::Cluster;
use lockstep_wire::{CellId, NodeId};

use super::view::{CellView, query_leader};
use crate::output::print_stderr;

/// Returns `None` for a member that advertises an IP address.
pub(super) fn name_of(member: &MemberDetailInfo) -> Option<&str> {
    let address = &member.client_address;
    address.split(['.', ':']).next().filter(|name| !name.is_empty() && address.parse::<SocketAddr>().is_err())
}

/// A node on the command line.
#[derive(Clone, Debug)]
pub(crate) enum NodeArg {
    Id(NodeId),
    /// A name, a host or a client address.
    Name(String),
}

impl FromStr for NodeArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<NodeArg, &'static str> {
        if !text.bytes().all(|byte| byte.is_ascii_digit()) {
            return Ok(NodeArg::Name(text.to_owned()));
        }
        let id = text.parse().ok().filter(|id| *id != 0);
        id.map(|id| NodeArg::Id(NodeId(id))).ok_or("expected a node name, or an id from 1 to 65535")
    }
}

impl NodeArg {
    /// Returns the node's id. A name is looked up in `cells`.
    pub(crate) async fn query(&self, cluster: &Cluster, cells: &[CellId]) -> Result<NodeId, Error> {
        let mut views = Vec::new();
        if let NodeArg::Name(_) = self {
            for cell in cells {
                views.push(query_leader(cluster, *cell, true).await?);
            }
        }
        self.resolve(&views)
    }

    /// Like [`NodeArg::query`], but asks the first endpoint that responds, so that it needs no route to a leader.
    pub(crate) async fn query_any_member(&self, cluster: &Cluster) -> Result<NodeId, Error> {
        let info = members_of(
            &cluster.endpoints[0],
            (cluster.id, lockstep_wire::CellId(0)),
            cluster.timeout,
            &cluster.credentials,
        )
        .await?;
        self.find(info.members.iter())
    }

    /// Returns the node's id in `cells`.
    pub(super) fn resolve(&self, cells: &[CellView]) -> Result<NodeId, Error> {
        self.find(cells.iter().flat_map(|view| &view.members.members))
    }

    /// Returns the node's id, and prints it for a name: a rerun may find the name gone or reused.
    fn find<'a>(&self, members: impl Iterator<Item = &'a MemberDetailInfo>) -> Result<NodeId, Error> {
        let name = match self {
            NodeArg::Id(node) => return Ok(*node),
            NodeArg::Name(name) => name,
        };
        let has_name = |member: &&MemberDetailInfo| {
            let address = &*member.client_address;
            let host = address.rsplit_once(':').map(|(host, _)| host);
            [name_of(member), host, Some(address)].contains(&Some(name))
        };
        let nodes: BTreeSet<NodeId> = members.filter(has_name).map(|member| member.node).collect();
        let problem = match Vec::from_iter(nodes)[..] {
            [node] => {
                print_stderr(&format!("{name} is node {node}"));
                return Ok(node);
            }
            [] => "no member has that name".to_owned(),
            [first, second, ..] => format!("nodes {first} and {second} both have that name"),
        };
        Err(Error::Invalid {
            operation: format!("looking up node {name:?}"),
            detail: format!("{problem}; pass an id from `lockstep members`"),
        })
    }
}
