//! Primitive mutators for the route rows and the token offset.

use super::Table;
use crate::table::routes::rows::{RouteRow, Routes};

impl Table {
    pub(crate) fn set_route(&mut self, namespace: &str, row: RouteRow) {
        self.digest.add(row.fact(namespace));
        if let Some(old) = self.routes.insert(namespace, row) {
            self.digest.remove(old.fact(namespace));
        }
    }

    pub(crate) fn set_offset(&mut self, offset: u64) {
        self.digest.remove(self.routes.offset_fact());
        self.routes.offset = offset;
        self.digest.add(self.routes.offset_fact());
    }

    /// Replaces all rows and the offset.
    pub(crate) fn set_routes(&mut self, routes: Routes) {
        self.digest.remove(self.routes.facts());
        self.digest.add(routes.facts());
        self.routes = routes;
    }
}
