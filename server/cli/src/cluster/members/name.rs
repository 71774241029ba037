//! Node names. A member's name is the first label of its client address, as `db-2` in
//! `db-2.example.com:7400`.

use std::net::SocketAddr;
use std::str::FromStr;

use lockstep_client::Error;
use lockstep_client::admin::MemberDetailInfo;
use lockstep_inspect::cluster::Cluster;
use lockstep_inspect::status::SETTLE_TIME;
use lockstep_wire::{CellSet, NodeId};

use super::survey::Survey;
use super::view::CellView;
use crate::output::print_stderr;

/// Returns `None` for a member that advertises an IP address.
pub(crate) fn name_of(member: &MemberDetailInfo) -> Option<&str> {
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

/// A node and the cells that list it. There are none if it was removed or has not been added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Listed {
    pub(crate) node: NodeId,
    pub(crate) cells: CellSet,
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
    /// Returns the node's id. Any member of its cells can resolve a name, so this needs no route to a leader.
    pub(crate) async fn query_any_member(&self, cluster: &Cluster) -> Result<NodeId, Error> {
        if let NodeArg::Id(node) = self {
            return Ok(*node);
        }
        let survey = Survey::take(&cluster.with_timeout(cluster.timeout.min(SETTLE_TIME))).await;
        Ok(self.find(&survey, CellSet::ALL)?.node)
    }

    /// Looks up the node. If several match, one in the `preferred` cells wins.
    /// Prints the id of a name: a rerun may find the name gone or reused.
    pub(crate) fn find(&self, survey: &Survey, preferred: CellSet) -> Result<Listed, Error> {
        let candidates = survey.views().flat_map(|view| {
            // A name can pass to a new node, and only a leader's list is current.
            let rank =
                (preferred.contains(view.cell), view.is_from_leader() || matches!(self, NodeArg::Id(_)));
            view.members
                .members
                .iter()
                .filter(|member| self.matches(member))
                .map(move |member| (rank, member))
        });
        let best = candidates.clone().map(|(rank, _)| rank).max();
        let mut members = candidates.filter(|(rank, _)| Some(*rank) == best).map(|(_, member)| member);
        let Some(member) = members.next() else {
            return match self {
                NodeArg::Id(node) => Ok(Listed { node: *node, cells: CellSet::default() }),
                NodeArg::Name(_) => {
                    Err(self.error("no member has that name; pass an id from `lockstep members`"))
                }
            };
        };
        let node = member.node;
        // A node that has not bootstrapped knows no incarnations.
        let is_same = |other: &MemberDetailInfo| {
            other.node == node
                && (other.incarnation == member.incarnation || other.client_address == member.client_address)
        };
        if let Some(other) = members.find(|other| !is_same(other)) {
            return Err(self.error(&if other.node == node {
                let first = &member.client_address;
                let second = &other.client_address;
                format!("{first} and {second} both have the id {node}; pass one of these addresses")
            } else {
                format!("nodes {node} and {} both have that name; pass an id", other.node)
            }));
        }
        if let NodeArg::Name(name) = self {
            print_stderr(&format!("{name} is node {node}"));
        }
        let cells_where = |predicate: &dyn Fn(&CellView) -> bool| -> CellSet {
            survey.views().filter(|view| predicate(view)).map(|view| view.cell).collect()
        };
        let listing = cells_where(&|view| view.members.members.iter().any(is_same));
        let leaderless =
            survey.cells_at(&member.client_address).without(cells_where(&CellView::is_from_leader));
        Ok(Listed { node, cells: listing.union(leaderless) })
    }

    fn matches(&self, member: &MemberDetailInfo) -> bool {
        let address = &*member.client_address;
        let host = address.rsplit_once(':').map(|(host, _)| host);
        match self {
            NodeArg::Id(node) => member.node == *node,
            NodeArg::Name(name) => [name_of(member), host, Some(address)].contains(&Some(name)),
        }
    }

    fn error(&self, detail: &str) -> Error {
        let operation = match self {
            NodeArg::Id(node) => format!("looking up node {node}"),
            NodeArg::Name(name) => format!("looking up node {name:?}"),
        };
        Error::Invalid { operation, detail: detail.to_owned() }
    }
}
