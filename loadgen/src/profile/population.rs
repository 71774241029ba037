//! A production-sized population: many idle sessions with long-lived locks, plus open-loop writers.
//!
//! The writers have their own connections, so that a write backlog cannot delay the others' keep-alives.

use std::sync::Arc;

use anyhow::ensure;

use super::Storm;
use crate::engine::fleet::{self, Fleet, Run};
use crate::report::SafetyCheck;
use crate::workload::idle::{self, IdleClients};
use crate::workload::paced::{self, Paced, WRITES_MAX};

/// Stays below the server's limit of 1,024.
const LOCKS_PER_SESSION_MAX: u32 = 1_000;

/// The size of the population.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
#[command(
    mut_arg("clients", |arg| arg.default_value("200000").visible_alias("sessions").help("Number of sessions to keep alive")),
    mut_arg("sessions_per_connection", |arg| arg.default_value("3125")),
    mut_arg("ttl_ms", |arg| arg.default_value("12000")),
)]
pub struct Options {
    /// Target cluster and idle sessions.
    #[command(flatten)]
    pub fleet: fleet::Options,
    /// Number of locks that those sessions hold throughout.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=100_000_000))]
    pub locks: u32,
    /// Additional sessions per cell that perform the writes, one at a time each.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub writers: u32,
}

pub(super) struct Population {
    idle: Arc<idle::Plan>,
    pub(super) writers: Arc<paced::Plan>,
}

impl Population {
    /// Opens the sessions and acquires the long-lived locks.
    pub(super) fn start(
        options: &Options,
        storm: Option<Storm>,
        backlog_timeout_ms: u64,
    ) -> anyhow::Result<(Population, Run)> {
        let (sessions, locks) = (options.fleet.clients, options.locks);
        ensure!(
            locks.div_ceil(sessions) <= LOCKS_PER_SESSION_MAX,
            "{locks} locks over {sessions} sessions exceeds {LOCKS_PER_SESSION_MAX} per session; lower --locks"
        );
        let mut fleet = Fleet::new(&options.fleet)?;
        // Every executor gets connections to every cell, so that all of them can load a hot cell.
        let per_cell = options.writers.div_ceil(WRITES_MAX).next_multiple_of(options.fleet.cores);
        let first_client = |connection| sessions + connection * options.writers.div_ceil(per_cell);
        let connections: Vec<_> = (0..fleet.routes.cells() * per_cell)
            .map(|at| (at / per_cell, first_client(at)..first_client(at + 1)))
            .collect();
        let mut writers = paced::Plan::new(fleet.seed, &fleet.routes, options.fleet.ttl_ms, &connections);
        (writers.storm, writers.backlog_timeout_ms) = (storm, backlog_timeout_ms);
        fleet.connections.extend(connections);

        let (idle, writers) = (idle::Plan::new(&fleet, locks, storm), Arc::new(writers));
        let population = Population { idle: Arc::clone(&idle), writers: Arc::clone(&writers) };
        let run = fleet.start(move |clients, tally, monitor| {
            if clients.start < sessions {
                Box::new(IdleClients::new(&idle, clients, tally, monitor))
            } else {
                Box::new(Paced::new(&writers, clients, tally, monitor))
            }
        })?;
        Ok((population, run))
    }

    pub(super) fn check(&self) -> SafetyCheck {
        let mut check = SafetyCheck::new(&self.idle.ledger);
        check.add(&SafetyCheck::new(&self.writers.ledger));
        check
    }
}
