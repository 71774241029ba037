//! The simulated clients of a run: groups of connections, each group with one workload.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::Context;
use lockstep_wire::{CellId, namespace_in_cell};

use super::options::FleetOptions;
use crate::cluster::proxy::{self, Protocol, Proxies};
use crate::driver;
use crate::host::limits;
use crate::measure::{GrantChecker, Monitor, Recorder, Tally};
use crate::workload::Storm;
use crate::workload::connection::Connection;
use crate::workload::group::{Group, Placement};
use crate::workload::load::Load;

/// The generator's namespaces start with this.
pub(crate) const NAMESPACE: &str = "load";
/// Each has one connection, but old and new ones overlap in a rollout or a storm.
const SOCKETS_PER_HTTP_CLIENT: u64 = 2;

/// The clients of a run that has yet to start.
#[derive(Debug)]
pub(crate) struct Fleet {
    pub(crate) options: FleetOptions,
    /// The number of cells to load, starting with the first.
    pub(crate) cells: u16,
    storm: Option<Storm>,
    proxies: Option<&'static Proxies>,
    pub(super) groups: Vec<(Load, Arc<Group>)>,
    cluster_cells: u16,
    run_id: u64,
}

impl Fleet {
    /// Validates the options, prepares the host and queries the cluster's cell count. Adds no clients.
    pub(crate) fn new(options: &FleetOptions) -> anyhow::Result<Fleet> {
        options.validate()?;
        let run_id = getrandom::u64().context("failed to generate a seed")?;
        let cells = options.cells()?;
        Ok(Fleet {
            options: options.clone(),
            cells,
            storm: None,
            proxies: proxy::selected(),
            groups: Vec::new(),
            cluster_cells: cells,
            run_id,
        })
    }

    /// Puts the clients that are added later in the first cell.
    pub(crate) fn in_one_cell(self) -> Fleet {
        Fleet { cells: 1, ..self }
    }

    /// Connects all clients through `proxies`.
    pub(crate) fn through(self, proxies: &'static Proxies) -> Fleet {
        Fleet { proxies: Some(proxies), ..self }
    }

    /// Subjects the clients that are added later to a storm.
    pub(crate) fn with_storm(self, storm: Storm) -> Fleet {
        Fleet { storm: Some(storm), ..self }
    }

    /// Adds the clients that the options describe.
    pub(crate) fn with_clients(mut self, load: Load) -> Fleet {
        self.add(load, NAMESPACE, self.options.placements(self.cells));
        self
    }

    /// Adds a group of clients, in namespaces that start with `prefix`.
    pub(crate) fn add(&mut self, load: Load, prefix: &str, placements: Vec<Placement>) -> Arc<Group> {
        let clients = placements.last().map_or(0, |last| last.clients.end);
        let namespace = |cell| namespace_in_cell(prefix, CellId(cell), self.cluster_cells);
        let group = Arc::new(Group {
            run_id: self.run_id,
            namespaces: (0..self.cells).map(namespace).collect(),
            placements,
            clients,
            ttl_ms: self.options.ttl_ms,
            storm: self.storm,
            checker: GrantChecker::new(load.names(clients, self.cells)),
            connecting: Default::default(),
            phases: Default::default(),
        });
        self.groups.push((load, Arc::clone(&group)));
        group
    }

    pub(super) fn clients(&self) -> u32 {
        self.groups.iter().map(|(_, group)| group.clients).sum()
    }

    pub(super) fn connections(&self) -> usize {
        self.groups.iter().map(|(_, group)| group.placements.len()).sum()
    }

    /// Raises the open file limit as far as the clients need, and checks that the executors can start.
    pub(super) fn prepare_host(&self) -> anyhow::Result<()> {
        let sockets = match self.proxies {
            Some(Proxies { protocol: Protocol::Http, .. }) => {
                u64::from(self.clients()) * SOCKETS_PER_HTTP_CLIENT
            }
            _ => self.connections() as u64,
        };
        limits::prepare(self.options.cores.into(), sockets)
    }

    /// Returns the number of clients that only keep their sessions alive.
    pub(super) fn idle_clients(&self) -> u32 {
        let idle = self.groups.iter().filter(|(load, _)| matches!(load, Load::Idle { .. }));
        idle.map(|(_, group)| group.clients).sum()
    }

    /// Returns the group that offers the write rates of the run's phases: the first paced one.
    pub(super) fn writers(&self) -> Option<&Group> {
        self.groups.iter().find(|(load, _)| matches!(load, Load::Paced(_))).map(|(_, group)| &**group)
    }

    /// Drives one executor's share of the connections until the run ends.
    pub(super) async fn drive(&self, executor: usize, monitor: Arc<Monitor>) -> Tally {
        let tally = Rc::new(RefCell::new(Tally::new()));
        let all =
            self.groups.iter().flat_map(|member| member.1.placements.iter().map(move |it| (member, it)));
        let own = all.enumerate().skip(executor).step_by(self.options.cores as usize);
        let connections = own.map(|(number, ((load, group), Placement { cell, clients }))| {
            let recorder = Recorder { cell: *cell, tally: Rc::clone(&tally), monitor: Arc::clone(&monitor) };
            (load, Connection::new(number, Arc::clone(group), clients.clone(), recorder))
        });
        match self.proxies {
            Some(proxies) => driver::proxy::run(proxies, connections.collect()),
            None => {
                driver::native::run(
                    &self.options.endpoints,
                    self.options.prefer_leader,
                    connections.collect(),
                )
                .await
            }
        }
        tally.replace(Tally::new())
    }
}
