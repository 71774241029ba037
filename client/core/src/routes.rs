//! A cache of the newest known route of each moved namespace (see `docs/design/moves.md`).

use std::collections::BTreeMap;

use lockstep_wire::policy::namespace_of;
use lockstep_wire::route::Route;
use lockstep_wire::{CellId, cell_of};

/// Number of routes at which the cache starts over. A forgotten route costs one redirect.
const CACHED_MAX: usize = 65_536;

/// The routes learned from redirects. Other namespaces are assumed to be in their initial cell.
#[derive(Clone, Debug)]
pub struct Routes {
    cells: u16,
    learned: BTreeMap<Box<str>, Route>,
}

impl Routes {
    /// Creates an empty cache for a cluster of `cells` cells, which must not be 0.
    pub fn new(cells: u16) -> Routes {
        Routes { cells, learned: BTreeMap::new() }
    }

    /// Returns the cell to ask about a lock name or path.
    pub fn cell(&self, path: &str) -> CellId {
        self.cell_of_namespace(namespace_of(path))
    }

    /// Returns the cell that serves `namespace`.
    pub fn cell_of_namespace(&self, namespace: &str) -> CellId {
        self.learned.get(namespace).map_or_else(|| cell_of(namespace, self.cells), |route| route.cell)
    }

    /// Records a redirect for a lock name or path, unless a newer route is known.
    ///
    /// A cell that has yet to adopt a namespace redirects with an older route. If [`Routes::cell`] still
    /// names the cell that redirected, ask it again after a short delay.
    pub fn learn(&mut self, path: &str, route: Route) {
        let namespace = namespace_of(path);
        if route.cell.0 < self.cells && self.learned.get(namespace).is_none_or(|known| *known < route) {
            if self.learned.len() >= CACHED_MAX {
                self.learned.clear();
            }
            self.learned.insert(namespace.into(), route);
        }
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::Epoch;
    use lockstep_wire::route::Generation;

    use super::*;

    #[test]
    fn only_newer_routes_to_existing_cells_are_learned() {
        let mut routes = Routes::new(8);
        assert_eq!(routes.cell("/ls/pay/a"), cell_of("pay", 8));
        for (epoch, moves, cell, expected) in [(0, 2, 5, 5), (0, 1, 6, 5), (0, 3, 8, 5), (1, 0, 7, 7)] {
            let generation = Generation::new(Epoch(epoch), moves);
            routes.learn("/ls/pay/a", Route { generation, cell: CellId(cell) });
            assert_eq!(routes.cell("/ls/pay"), CellId(expected));
        }
        assert_eq!(routes.cell("/ls/shop/a"), cell_of("shop", 8));
    }
}
