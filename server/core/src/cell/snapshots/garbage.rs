//! Incrementally frees state that is too large to drop at once: replaced tables, partially loaded tables, and
//! leftovers of finished snapshots.
//!
//! Each tick frees a small part, and the ticks are spaced so that the event loop stays responsive.

use crate::table::{Table, TableLoader};
use crate::time::{Span, Time};

const FREE_INTERVAL: Span = Span::from_ms(2);

/// State waiting to be freed.
#[derive(Debug, Default)]
pub(crate) struct Garbage {
    tables: Vec<Table>,
    loaders: Vec<TableLoader>,
    freed_at: Time,
}

impl Garbage {
    pub(crate) fn add(&mut self, table: Table) {
        self.tables.push(table);
    }

    pub(crate) fn add_loader(&mut self, loader: TableLoader) {
        self.loaders.push(loader);
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.tables.len() + self.loaders.len()
    }

    /// Frees one part, if due. The leftovers of the `live` table come first.
    pub(crate) fn free_slice(&mut self, live: &mut Table, now: Time) {
        if now < self.deadline(live) {
            return;
        }
        self.freed_at = now;
        let Garbage { tables, loaders, .. } = self;
        if live.has_garbage() {
            live.free_garbage_slice();
        } else if let Some(table) = tables.last_mut() {
            if !table.free_slice() {
                tables.pop();
            }
        } else if let Some(loader) = loaders.last_mut()
            && !loader.free_slice()
        {
            loaders.pop();
        }
    }

    /// When the next part is to be freed.
    pub(crate) fn deadline(&self, live: &Table) -> Time {
        let Garbage { tables, loaders, freed_at } = self;
        let has_garbage = live.has_garbage() || !tables.is_empty() || !loaders.is_empty();
        if has_garbage { *freed_at + FREE_INTERVAL } else { Time::NEVER }
    }
}
