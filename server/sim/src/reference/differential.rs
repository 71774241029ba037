//! Applies one log to both the real table and the model.
//!
//! The returned outcomes are always the table's, so that oracles check the real code. The comparison can be
//! disabled to test what the other oracles detect on their own.

use lockstep_core::table::{Durations, Limits, Outcome, Table};
use lockstep_wire::entry::Command;
use lockstep_wire::{Epoch, LogIndex};

use super::Model;
use super::compare::{Difference, check_eq, compare};

/// A table and a model that have applied the same entries.
#[derive(Debug)]
pub struct Differential {
    table: Table,
    model: Model,
    checks_model: bool,
}

impl Differential {
    /// Creates an empty table and model.
    pub fn new(epoch: Epoch, limits: Limits, checks_model: bool) -> Differential {
        Differential { table: Table::new(epoch, limits), model: Model::new(epoch, limits), checks_model }
    }

    /// Resets both to a table restored from a backup.
    pub fn restore(&mut self, table: Table, grace: &Durations) {
        self.model = Model::restored(table.epoch(), *table.limits(), table.applied(), grace);
        self.model.longest_leases = table.longest_leases().into();
        self.model.routes =
            table.routes().map(|(namespace, row)| (namespace.to_owned(), row.clone())).collect();
        self.table = table;
    }

    /// The table.
    pub fn table(&self) -> &Table {
        &self.table
    }

    /// The model.
    pub fn model(&self) -> &Model {
        &self.model
    }

    /// Applies an entry to both and returns the table's outcomes.
    ///
    /// # Errors
    /// Fails if the model's outcomes differ.
    pub fn apply(&mut self, index: LogIndex, command: &Command<'_>) -> Result<Vec<Outcome>, Difference> {
        let mut outcomes = Vec::new();
        self.table.apply(index, command, &mut outcomes);
        let expected = self.model.apply(index, command);
        if self.checks_model {
            check_eq(&format!("outcomes of entry {index}, {command:?}"), &outcomes, &expected)?;
        }
        Ok(outcomes)
    }

    /// Compares the model with another table at the same applied index.
    ///
    /// # Errors
    /// Returns the first mismatch.
    pub fn compare(&self, table: &Table) -> Result<(), Difference> {
        if self.checks_model { compare(table, &self.model) } else { Ok(()) }
    }
}
