//! The last known members of every cell, from which a command selects the cells to change.
//!
//! A command needs the leaders of only those cells, so it works while another group is down.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_client::Error;
use lockstep_client::admin::{MemberDetailInfo, MembersInfo};
use lockstep_inspect::cluster::{Cluster, query_cells};
use lockstep_wire::limit::MEMBERS_MAX;
use lockstep_wire::{CellId, CellSet};

use super::view::{CellView, Located, locate, query_leader, query_settled};

/// The last known members of every cell.
#[derive(Debug)]
pub(crate) struct Survey {
    /// Indexed by cell id.
    pub(crate) cells: Vec<Located>,
}

impl Survey {
    /// Queries all cells of a discovered cluster, without waiting for elections in those whose members are
    /// known.
    pub(crate) async fn take(cluster: &Cluster) -> Survey {
        let all: Vec<CellId> = CellSet::all(cluster.cells).iter().collect();
        Survey { cells: query_cells(&all, |cell| locate(cluster.clone(), cell)).await }
    }

    /// Returns the committed members of `cells` from their leaders. Waits for elections and for changes in
    /// progress.
    pub(crate) async fn committed(
        &mut self,
        cluster: &Cluster,
        cells: CellSet,
    ) -> Result<Vec<CellView>, Error> {
        let mut views = Vec::new();
        for located in self.cells.iter_mut().filter(|located| cells.contains(located.cell)) {
            if !located.view.as_ref().is_ok_and(CellView::is_from_leader) {
                *located = query_leader(cluster, located.cell, true).await?.into();
            }
            if located.view.as_ref().is_ok_and(|view| view.members.is_changing) {
                *located = query_settled(cluster, located.cell).await?.into();
            }
            views.push(located.view.clone()?);
        }
        Ok(views)
    }

    /// The cells of which a member has responded.
    pub(crate) fn views(&self) -> impl Iterator<Item = &CellView> + Clone {
        self.cells.iter().flat_map(|located| &located.view)
    }

    pub(crate) fn cell_count(&self) -> u16 {
        self.cells.last().map_or(0, |located| located.cell.0 + 1)
    }

    /// Returns the cells that have, or may have, a member with this client address.
    pub(crate) fn cells_at(&self, address: &str) -> CellSet {
        let may_list =
            |located: &&Located| located.addresses.is_empty() || located.addresses.contains(address);
        self.cells.iter().filter(may_list).map(|located| located.cell).collect()
    }

    /// Returns the group of the first cell in `hint`, or else all cells.
    /// Fails if there is no hint and the cluster has several groups.
    pub(crate) fn default_group(&self, hint: Option<CellSet>) -> Result<CellSet, String> {
        match hint.and_then(|cells| cells.iter().next()) {
            Some(cell) => Ok(self.group_of(CellSet::of(cell))),
            None => self.only_group().ok_or_else(|| {
                "the cluster has several groups; run `lockstep members add` with --group and a node of the \
                 group to join"
                    .to_owned()
            }),
        }
    }

    /// Returns all cells, unless the cluster is known to have several groups.
    pub(super) fn only_group(&self) -> Option<CellSet> {
        let all: CellSet = self.cells.iter().map(|located| located.cell).collect();
        let known = self.cells.iter().find(|located| !located.addresses.is_empty());
        known.is_none_or(|located| self.group_of(CellSet::of(located.cell)) == all).then_some(all)
    }

    /// Returns `cells` and the cells that share a member with one of them.
    pub(crate) fn group_of(&self, cells: CellSet) -> CellSet {
        let selected = self.cells.iter().filter(|located| cells.contains(located.cell));
        let addresses: BTreeSet<&String> = selected.flat_map(|located| &located.addresses).collect();
        addresses.into_iter().fold(cells, |group, address| group.union(self.cells_at(address)))
    }
}

/// Chooses the members that a node contacts in order to join `cells`, and returns them in id order.
///
/// An assignment has room for 14. Each cell gets a reachable one. The lowest ids come next, because the
/// addresses of initial members are not in the log. A member whose address `is_taken` by a new node is dead.
pub(super) fn contacts<'a>(
    cells: impl Iterator<Item = &'a MembersInfo>,
    is_taken: impl Fn(&str) -> bool,
) -> Vec<&'a MemberDetailInfo> {
    let is_usable = |member: &&MemberDetailInfo| {
        [&member.peer_address, &member.client_address].iter().all(|it| !it.is_empty() && !is_taken(it))
    };
    let mut first = BTreeSet::new();
    let mut all = BTreeMap::new();
    for cell in cells {
        let usable = cell.members.iter().filter(is_usable);
        first.extend(usable.clone().find(|member| member.is_reachable).map(|member| member.node));
        all.extend(usable.map(|member| (member.node, member)));
    }
    let mut chosen: Vec<&MemberDetailInfo> = all.into_values().collect();
    chosen.sort_by_key(|member| !first.contains(&member.node));
    chosen.truncate(MEMBERS_MAX - 1);
    chosen.sort_by_key(|member| member.node);
    chosen
}
