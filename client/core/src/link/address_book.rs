//! The addresses that the links of one client or proxy have learned, for all cells (`docs/design/client.md`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lockstep_wire::{CellId, ClusterId};

/// Addresses to remember in addition to the current members of all cells.
const OTHERS_MAX: usize = 32;

/// The last known members of each cell, and other nodes that may know them. Clones share their contents.
///
/// Any node can name any cell's members, so a link finds a cell that moved through the nodes that other links
/// use.
#[derive(Clone, Debug, Default)]
pub struct AddressBook(Arc<Mutex<Book>>);

#[derive(Debug, Default)]
struct Book {
    members: BTreeMap<CellId, Vec<String>>,
    /// The node that answered last comes first, and those that timed out come last.
    addresses: Vec<String>,
    /// Those of `addresses` that a member has ever advertised.
    advertised: BTreeSet<String>,
    /// The nodes of other clusters that the driver has yet to report, by address.
    foreign: BTreeMap<String, ForeignNode>,
}

/// A node that a link has skipped, because it belongs to another cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForeignNode {
    /// The address that was dialed.
    pub address: String,
    /// The node's cluster.
    pub found: ClusterId,
    /// The link's cluster.
    pub expected: ClusterId,
}

impl AddressBook {
    /// Returns a cell's members, or nothing if no node has named them yet.
    pub(super) fn members(&self, cell: CellId) -> Vec<String> {
        self.lock().members.get(&cell).cloned().unwrap_or_default()
    }

    /// Whether a member of any cell has advertised `address`.
    pub(super) fn is_advertised(&self, address: &str) -> bool {
        self.lock().advertised.contains(address)
    }

    /// Returns all addresses, starting with the one that is most likely to answer.
    pub fn addresses(&self) -> Vec<String> {
        self.lock().addresses.clone()
    }

    /// Appends those of `endpoints` that are new.
    pub(super) fn extend(&self, endpoints: &[String]) {
        let addresses = &mut self.lock().addresses;
        for endpoint in endpoints {
            if !addresses.contains(endpoint) {
                addresses.push(endpoint.clone());
            }
        }
    }

    /// Replaces a cell's members, unless the list is empty.
    pub(super) fn set_members(&self, cell: CellId, mut list: Vec<String>) {
        if list.is_empty() {
            return;
        }
        list.sort_unstable();
        list.dedup();
        let Book { members, addresses, advertised, foreign } = &mut *self.lock();
        for member in &list {
            if !addresses.contains(member) {
                // The first address belongs to a node that is known to be up.
                addresses.insert(addresses.len().min(1), member.clone());
            }
        }
        advertised.extend(list.iter().cloned());
        members.insert(cell, list);
        let mut others = 0;
        addresses.retain(|address| {
            let is_member = members.values().any(|list| list.contains(address));
            others += usize::from(!is_member);
            is_member || others <= OTHERS_MAX
        });
        advertised.retain(|address| addresses.contains(address));
        foreign.retain(|address, _| addresses.contains(address));
    }

    pub(super) fn on_foreign_node(&self, node: ForeignNode) {
        self.lock().foreign.insert(node.address.clone(), node);
    }

    /// Returns a node that a link has skipped since the last call. The link also closes that connection, so a
    /// driver only needs to ask after an [`Action::Disconnect`](crate::Action::Disconnect).
    pub fn poll_foreign_node(&self) -> Option<ForeignNode> {
        self.lock().foreign.pop_first().map(|(_, node)| node)
    }

    /// Records that a node of the expected cluster has answered at `address`.
    pub(super) fn on_answer(&self, address: &str) {
        let addresses = &mut self.lock().addresses;
        addresses.retain(|other| other != address);
        addresses.insert(0, address.to_owned());
    }

    /// Records a timeout at `address`. Its whole group moves to the end, because a group tends to fail as
    /// one.
    pub(super) fn on_silence(&self, address: &str) {
        let Book { members, addresses, .. } = &mut *self.lock();
        let group = members.values().find(|list| list.iter().any(|member| member == address));
        addresses.sort_by_key(|other| (other == address, group.is_some_and(|group| group.contains(other))));
    }

    fn lock(&self) -> MutexGuard<'_, Book> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
