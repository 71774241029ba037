//! Derives the node groups from the cells' member lists (`docs/design/groups.md`).
//!
//! Nodes are compared by client address, because two groups can have the same node id, and because a redirect
//! names the members of an unreachable cell only by address.

use std::collections::BTreeSet;

use lockstep_client::Error;
use lockstep_wire::CellId;

use crate::status::{StatusReplies, leader};

/// Cells that have the same members. During a move, a node can be in several groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The cells, in the order in which they were passed to [`group_cells`].
    pub cells: Vec<CellId>,
    /// The client addresses of the voters and learners. Empty if no node knows them.
    pub addresses: BTreeSet<String>,
}

/// Returns the client addresses of a cell's members, according to its leader, or else its most up-to-date
/// member, or else the directories of the nodes that do not host it.
pub fn known_members(replies: &StatusReplies) -> BTreeSet<String> {
    let statuses = replies.values().flatten().filter(|status| !status.members.is_empty());
    let newest = leader(replies).or_else(|| statuses.max_by_key(|status| status.applied));
    let mut addresses = BTreeSet::new();
    if let Some(status) = newest {
        addresses.extend(status.members.iter().map(|member| member.address.clone()));
    } else {
        // The replies are those of the nodes that the redirects named.
        let silent =
            replies.iter().filter(|(_, reply)| !matches!(reply, Ok(_) | Err(Error::NotHosted { .. })));
        addresses.extend(silent.map(|(address, _)| address.clone()));
    }
    addresses.remove("");
    addresses
}

/// Groups cells by the client addresses of their members, in the order of each group's first cell.
pub fn group_cells(cells: impl IntoIterator<Item = (CellId, BTreeSet<String>)>) -> Vec<Group> {
    let mut groups: Vec<Group> = Vec::new();
    for (cell, addresses) in cells {
        match groups.iter_mut().find(|group| group.addresses == addresses) {
            Some(group) => group.cells.push(cell),
            None => groups.push(Group { cells: vec![cell], addresses }),
        }
    }
    groups
}
