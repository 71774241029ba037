//! What must eventually hold for node groups, once faults have stopped (`docs/design/groups.md`).

use lockstep_wire::{CellId, CellSet};

use crate::world::World;
use crate::world::membership::node_index;
use crate::world::plan::Plan;
use crate::world::process::Process;

impl World {
    /// The healthy nodes that are running.
    fn live_nodes(&self) -> impl Iterator<Item = (usize, &Process)> {
        let healthy = self.nodes.iter().filter(|node| self.is_healthy(node.index));
        healthy.filter_map(|node| Some((node.index, node.process.as_ref()?)))
    }

    /// The endpoints of a probe. With groups, any one live node must lead it to its cell.
    pub(in crate::world) fn probe_endpoints(&mut self) -> Vec<String> {
        let live: Vec<usize> = self.live_nodes().map(|(node, _)| node).collect();
        if !self.plan.faults.cell_moves || !self.can_bootstrap_all() {
            return self.plan.endpoints();
        }
        vec![Plan::address(self.groups.rng.one_of(&live))]
    }

    /// Describes the first remnant of an earlier layout or epoch.
    pub(in crate::world) fn stale_layout(&self) -> Option<String> {
        if !self.plan.faults.cell_moves || !self.can_bootstrap_all() {
            return None;
        }
        let of_node = |(node, process)| {
            let remnant = self.stale_location(process).or_else(|| self.stale_link(process));
            let remnant = remnant.or_else(|| self.stale_snapshot(node, process))?;
            Some(format!("node {} {remnant}", Plan::node_id(node)))
        };
        self.live_nodes().find_map(of_node).or_else(|| self.running_survivor())
    }

    fn stale_location(&self, process: &Process) -> Option<String> {
        (0..self.plan.cells).map(CellId).find_map(|cell| {
            let located = process.host_state.directory.members(cell);
            let is_current = located.iter().map(|member| member.node).eq(self.config(cell).members());
            (!is_current).then(|| format!("locates cell {cell} at {located:?}"))
        })
    }

    fn stale_link(&self, process: &Process) -> Option<String> {
        let is_unrelated = |peer: &usize| {
            let other = self.nodes[*peer].process.as_ref().filter(|_| self.is_healthy(*peer));
            other.is_some_and(|other| other.cell_set().intersection(process.cell_set()).is_empty())
        };
        let peer = process.peers().map(node_index).find(is_unrelated)?;
        Some(format!("keeps a link to node {}, with which it shares no cell", Plan::node_id(peer)))
    }

    fn stale_snapshot(&self, node: usize, process: &Process) -> Option<String> {
        let retired = self.nodes[node].machine.cells_with_snapshots().without(process.cell_set());
        (!retired.is_empty()).then(|| format!("keeps snapshots of the retired cells {retired}"))
    }

    /// Finds a node of an earlier epoch that has state and has not halted, although it dials a restored node:
    /// for its remote cells, or as a member of its own.
    fn running_survivor(&self) -> Option<String> {
        let is_restored = |node: usize| node < self.plan.nodes && self.is_healthy(node);
        let mut survivors = self.nodes.iter().filter(|node| node.is_outdated);
        let survivor = survivors.find(|node| {
            let (Some(process), Some(contacts)) = (&node.process, &node.machine.contacts) else {
                return false;
            };
            let dials_contact = process.cell_set() != CellSet::all(self.plan.cells)
                && contacts.nodes.iter().copied().any(is_restored);
            let mut locations = process.cells().filter_map(|(_, cell)| cell.location());
            locations.any(|(_, location)| {
                let mut members = location.members.iter().filter(|member| !member.peer_address.is_empty());
                dials_contact || members.any(|member| is_restored(node_index(member.node)))
            })
        })?;
        Some(format!("node {} has outlived a restore, and has not halted", Plan::node_id(survivor.index)))
    }
}
