//! Each cell's order of voters, which spreads leaders in elections and among equal priorities.
//!
//! Invariant: the order depends only on the cell and its voters, so all members agree on it despite any
//! fault.

use lockstep_wire::{CellId, NodeId};

use super::Raft;

impl Raft {
    /// The place of `node` in this cell's order, from 0. Nodes that do not vote come last.
    pub(super) fn rank(&self, node: NodeId) -> usize {
        let voters = self.membership().voters().count();
        let position = self.membership().voters().position(|voter| voter == node);
        position.map_or(voters, |position| rank(self.config.cell, position, voters))
    }
}

/// The rank of the voter at `position` in id order.
///
/// - The first place goes round-robin, so all voters share the cells evenly.
/// - An odd cell reverses the order of the cell before it, so any two voters share them evenly too.
/// - The inner places rotate with each round, so the cells of one voter have different successors.
fn rank(cell: CellId, position: usize, voters: usize) -> usize {
    let cell = usize::from(cell.0);
    let even_cell = cell - cell % 2;
    let last = voters - 1;
    let mut rank = (even_cell + voters - position) % voters;
    let inner = 1..last;
    if inner.contains(&rank) {
        let round = even_cell / voters;
        rank = inner.start + (rank - inner.start + round) % inner.len();
    }
    if cell == even_cell { rank } else { last - rank }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::limit::MEMBERS_MAX;

    use super::*;

    fn order(cell: usize, voters: usize) -> Vec<usize> {
        let cell = CellId(u16::try_from(cell).unwrap());
        let position_at = |place| (0..voters).find(|position| rank(cell, *position, voters) == place);
        (0..voters).map(|place| position_at(place).expect("every place is taken")).collect()
    }

    #[test]
    fn first_place_goes_round_robin() {
        for voters in 1..=MEMBERS_MAX {
            assert!((0..64).all(|cell| order(cell, voters)[0] == cell % voters));
        }
    }

    #[test]
    fn any_two_voters_share_the_cells_evenly() {
        for voters in 2..=MEMBERS_MAX {
            for (a, b) in (0..voters).flat_map(|a| (0..a).map(move |b| (a, b))) {
                let cells = (0..8).map(CellId).filter(|cell| rank(*cell, a, voters) < rank(*cell, b, voters));
                assert_eq!(cells.count(), 4);
            }
        }
    }

    #[test]
    fn cells_of_one_voter_have_different_successors() {
        for voters in 3..=7 {
            for cell in 0..8 - voters {
                assert_ne!(order(cell, voters)[1], order(cell + voters, voters)[1], "{cell} of {voters}");
            }
        }
    }
}
