//! Which nodes and cells have answered any query of a check.
//!
//! A check opens a connection for each pair of node and cell, and a busy host can miss some of them. Silence
//! therefore shows that a node is down only if the node has answered nothing else.

use std::collections::BTreeSet;

use lockstep_client::Error;
use lockstep_client::admin::{MemberInfo, NodeInfo, StatusInfo};
use lockstep_wire::CellId;

use crate::status::{self, StatusReplies};

/// The nodes and cells that are known to be running.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answers {
    /// Client addresses. Ids would be ambiguous, because two groups can have the same node id.
    addresses: BTreeSet<String>,
    /// The reply to the discovery, whose endpoint may differ from the node's address in the member lists.
    discovered: Option<NodeInfo>,
    /// The cells whose leader has answered a client, but not the status queries.
    serving_cells: BTreeSet<CellId>,
}

impl Answers {
    pub(crate) fn on_discovery(&mut self, endpoint: &str, node: NodeInfo) {
        self.on_answer(endpoint);
        self.discovered = Some(node);
    }

    pub(crate) fn on_answer(&mut self, address: &str) {
        self.addresses.insert(address.to_owned());
    }

    pub(crate) fn on_status(&mut self, address: &str, reply: &Result<StatusInfo, Error>) {
        match reply {
            Ok(status) => {
                self.on_answer(address);
                self.add_members(status, |member| member.node == status.node);
            }
            Err(Error::NotHosted { .. } | Error::NoData { .. } | Error::Undecodable { .. }) => {
                self.on_answer(address);
            }
            Err(error) if status::is_refusal(error) => self.on_answer(address),
            Err(_) => {}
        }
    }

    /// Records the status that a client has read from the `leader` of a cell whose `members` were queried too.
    pub(crate) fn on_client_read(&mut self, cell: CellId, leader: &StatusInfo, members: &StatusReplies) {
        self.add_members(leader, |member| member.node == leader.node);
        if status::leader(members).is_none() {
            self.serving_cells.insert(cell);
            self.add_members(leader, |member| member.is_reachable);
        }
    }

    fn add_members(&mut self, status: &StatusInfo, is_running: impl Fn(&MemberInfo) -> bool) {
        let running = status.members.iter().filter(|member| is_running(member));
        self.addresses.extend(running.map(|member| member.address.clone()));
    }

    /// Returns the addresses that have sent no reply for this cell, although their nodes are running.
    pub(crate) fn timed_out<'a>(&self, members: &'a StatusReplies) -> BTreeSet<&'a str> {
        let is_discovered = |address: &String| {
            let mut listed = members.values().flatten().flat_map(|status| &status.members);
            self.discovered.as_ref().is_some_and(|node| {
                node.members.contains(address)
                    && listed.any(|it| it.node == node.node && it.address == *address)
            })
        };
        let silent = members.iter().filter(|(_, reply)| matches!(reply, Err(Error::Unavailable { .. })));
        let running =
            silent.filter(|(address, _)| self.addresses.contains(*address) || is_discovered(address));
        running.map(|(address, _)| address.as_str()).collect()
    }

    /// Returns whether the replies lack a leader, but one may be among the queries that have timed out.
    pub(crate) fn is_inconclusive(&self, cell: CellId, members: &StatusReplies) -> bool {
        if members.is_empty() {
            return true;
        }
        let timed_out = self.timed_out(members);
        if timed_out.is_empty() || status::leader(members).is_some() {
            return false;
        }
        if self.serving_cells.contains(&cell) {
            return true;
        }
        let statuses = members.values().flatten().filter(|status| status::has_seen_bootstrap(status));
        let Some(newest) = statuses.clone().max_by_key(|status| (status.term, status.committed)) else {
            let empty = members.values().filter(|reply| matches!(reply, Err(Error::NoData { .. })));
            return empty.count() <= members.len() / 2;
        };
        // A leader needs a majority of voters that follow it, or whose view is unknown.
        let may_follow = |voter: &&MemberInfo| match statuses.clone().find(|it| it.node == voter.node) {
            Some(status) => timed_out.contains(status.leader_address.as_str()),
            None => timed_out.contains(voter.address.as_str()),
        };
        let voters = newest.members.iter().filter(|member| member.is_voter);
        voters.clone().filter(may_follow).count() > voters.count() / 2
    }
}
