//! A production-sized population: many idle sessions with long-lived locks, plus open-loop writers.
//!
//! The writers have their own connections, so that a write backlog cannot delay the others' keep-alives.

use anyhow::ensure;

use crate::engine::fleet::{Fleet, NAMESPACE};
use crate::engine::options::FleetOptions;
use crate::workload::group::Placement;
use crate::workload::load::Load;
use crate::workload::paced::{Pacing, WRITES_MAX};

/// Stays below the server's limit of 1,024.
const LOCKS_PER_SESSION_MAX: u32 = 1_000;

/// The size of the population.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
#[command(
    mut_arg(
        "clients",
        |arg| arg.default_value("200000").visible_alias("sessions").help("Number of sessions to keep alive")
    ),
    mut_arg("sessions_per_connection", |arg| arg.default_value("3125")),
    mut_arg("ttl_ms", |arg| arg.default_value("12000")),
)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) fleet: FleetOptions,
    /// Number of locks that those sessions hold throughout.
    #[arg(long, value_parser = clap::value_parser!(u32).range(0..=100_000_000))]
    locks: Option<u32>,
    /// Additional sessions per cell that perform the writes, one at a time each.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub(crate) writers: u32,
}

impl Options {
    pub(super) fn locks(&self) -> u32 {
        self.locks.unwrap_or(self.fleet.clients)
    }

    /// Adds the sessions that hold the locks, with the workload `holders`, and the writers to `fleet`.
    pub(super) fn populate(&self, fleet: Fleet, holders: Load, pacing: Pacing) -> anyhow::Result<Fleet> {
        let sessions = self.fleet.clients;
        let locks = self.locks();
        ensure!(
            locks.div_ceil(sessions) <= LOCKS_PER_SESSION_MAX,
            "{locks} locks over {sessions} sessions exceeds {LOCKS_PER_SESSION_MAX} per session; \
             lower --locks"
        );
        // Every executor gets connections to every cell, so that all of them can load a hot cell.
        let per_cell = self.writers.div_ceil(WRITES_MAX).next_multiple_of(self.fleet.cores);
        let per_connection = self.writers.div_ceil(per_cell);
        let cells = (0..fleet.cells).flat_map(|cell| std::iter::repeat_n(cell, per_cell as usize));
        let place = |(cell, at)| Placement { cell, clients: at * per_connection..(at + 1) * per_connection };
        let mut fleet = fleet.with_clients(holders);
        fleet.add(Load::Paced(pacing), NAMESPACE, cells.zip(0..).map(place).collect());
        Ok(fleet)
    }
}
