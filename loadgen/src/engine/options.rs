//! The options that every profile shares: the target cluster and the number of clients.

use anyhow::ensure;
use lockstep_client_core::SESSIONS_MAX;
use lockstep_proxy::Memory;
use lockstep_wire::limit::{TTL_MS_MAX, TTL_MS_MIN};
use rustix::process::{Resource, getrlimit};

use crate::cluster::query::{self, endpoint};
use crate::host::limits;
use crate::workload::group::Placement;

const SESSIONS_PER_CONNECTION_MAX: u16 = 4_096;
const _: () = assert!((u16::MAX as usize) < SESSIONS_MAX, "must fit in one client core");

/// The target cluster and the client population.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct FleetOptions {
    /// Nodes of any group as host:port. If omitted, a temporary cluster is started on this machine.
    #[arg(long, env = "LOCKSTEP_ENDPOINTS", value_delimiter = ',', value_parser = endpoint)]
    pub(crate) endpoints: Vec<String>,
    /// Number of simulated clients, each with its own session.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) clients: u32,
    /// Number of clients that share a connection.
    #[arg(
        long,
        default_value_t = 16,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(SESSIONS_PER_CONNECTION_MAX))
    )]
    pub(crate) sessions_per_connection: u32,
    /// Measurement duration in seconds.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=86_400))]
    pub(crate) seconds: u32,
    /// Number of executor threads.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub(crate) cores: u32,
    /// Session TTL in milliseconds.
    #[arg(
        long,
        default_value_t = 10_000,
        value_parser = clap::value_parser!(u32).range(i64::from(TTL_MS_MIN)..=i64::from(TTL_MS_MAX))
    )]
    pub(crate) ttl_ms: u32,
    /// Move each connection to its cell's leader, as proxies do. By default, it stays with a random member.
    #[arg(long)]
    pub(crate) prefer_leader: bool,
}

impl FleetOptions {
    /// Returns the number of connections that the clients need.
    pub(crate) fn connections(&self) -> u32 {
        self.clients.div_ceil(self.sessions_per_connection)
    }

    /// Checks that every executor gets a connection.
    pub(super) fn validate(&self) -> anyhow::Result<()> {
        let FleetOptions { clients, sessions_per_connection, cores, .. } = *self;
        let connections = self.connections();
        ensure!(
            cores <= connections,
            "{clients} clients at {sessions_per_connection} per connection use {connections} connections, \
             too few for {cores} cores; lower --cores or --sessions-per-connection"
        );
        Ok(())
    }

    /// Raises `sessions_per_connection` if the open-file limit requires it, and returns a warning if so.
    pub(crate) fn fit_to_open_files(&mut self) -> Option<String> {
        self.fit_to(getrlimit(Resource::Nofile).maximum?)
    }

    /// Raises `sessions_per_connection` if the connections would fill most of a default proxy's limit, and
    /// returns a warning if so.
    pub(crate) fn fit_to_local_proxy(&mut self) -> Option<String> {
        let limit = Memory::from_mib(Memory::DEFAULT_MIB).connections();
        let requested = self.connections();
        let capacity = u32::try_from(limit * 7 / 8).ok()?;
        (requested > capacity).then(|| {
            self.sessions_per_connection =
                self.clients.div_ceil(capacity).min(SESSIONS_PER_CONNECTION_MAX.into());
            format!(
                "the proxy allows {limit} connections: using {} instead of {requested}",
                self.connections()
            )
        })
    }

    fn fit_to(&mut self, files: u64) -> Option<String> {
        let requested = self.connections();
        let capacity = u32::try_from(limits::connections_max(u64::from(self.cores), files)).ok();
        let capacity = capacity.filter(|capacity| (1..requested).contains(capacity))?;
        self.sessions_per_connection =
            self.clients.div_ceil(capacity).min(SESSIONS_PER_CONNECTION_MAX.into());
        let connections = self.connections();
        Some(format!(
            "open-file limit is {files}: using {connections} connections instead of {requested}; raise \
             `ulimit -Hn`"
        ))
    }

    /// Lowers `sessions_per_connection` if a cell would get no connection. Returns a warning if the load is
    /// still uneven.
    pub(crate) fn spread_over_cells(&mut self) -> anyhow::Result<Option<String>> {
        Ok(self.spread_over(self.cells()?))
    }

    fn spread_over(&mut self, cells: u16) -> Option<String> {
        self.sessions_per_connection = self.sessions_per_connection.min(self.clients.div_ceil(cells.into()));
        let placements = self.placements(cells);
        let share = |cell| placements.iter().filter(|it| it.cell == cell).map(|it| it.clients.len()).sum();
        let max: usize = share(0);
        let min: usize = share(cells - 1);
        (max > 1 && 4 * max > 5 * min).then(|| {
            format!(
                "the cells have {min} to {max} clients each; for an even load make --clients a \
                 multiple of {}",
                u32::from(cells) * self.sessions_per_connection
            )
        })
    }

    /// Prepares the host and queries the cluster's cell count.
    pub(super) fn cells(&self) -> anyhow::Result<u16> {
        // The fleet reserves its own sockets, once their number is known.
        limits::prepare(u64::from(self.cores), 0)?;
        query::cells(&self.endpoints)
    }

    /// Divides the clients among connections, and assigns those to the cells round-robin.
    pub(crate) fn placements(&self, cells: u16) -> Vec<Placement> {
        let place = |(connection, cell)| {
            let start = connection * self.sessions_per_connection;
            Placement { cell, clients: start..self.clients.min(start + self.sessions_per_connection) }
        };
        (0..self.connections()).zip((0..cells).cycle()).map(place).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(clients: u32, sessions_per_connection: u32) -> FleetOptions {
        FleetOptions {
            prefer_leader: false,
            endpoints: vec!["127.0.0.1:1".to_owned()],
            clients,
            sessions_per_connection,
            seconds: 1,
            cores: 1,
            ttl_ms: 10_000,
        }
    }

    #[test]
    fn every_client_is_on_exactly_one_connection() {
        for (clients, sessions_per_connection) in [(1, 1), (1, 16), (64, 16), (65, 16), (1_000_000, 4_096)] {
            let mut next = 0;
            for Placement { clients: range, .. } in options(clients, sessions_per_connection).placements(1) {
                assert_eq!(range.start, next);
                assert!(!range.is_empty() && range.len() <= sessions_per_connection as usize);
                next = range.end;
            }
            assert_eq!(next, clients);
        }
    }

    #[test]
    fn connections_are_assigned_to_cells_round_robin() {
        let cells = Vec::from_iter(options(64, 16).placements(3).iter().map(|it| it.cell));
        assert_eq!(cells, [0, 1, 2, 0]);
    }

    #[test]
    fn connections_fit_open_file_limit() {
        let mut options = options(10_000, 1);
        assert_eq!((options.fit_to(20_000), options.connections()), (None, 10_000));
        let warning = options.fit_to(1_024).expect("the limit is too low");
        assert_eq!((options.clients, options.connections()), (10_000, 667));
        assert!(warning.contains("667 connections instead of 10000"), "{warning}");
        assert!(options.fit_to(300).is_some() && options.connections() < 300);
    }

    #[test]
    fn clients_cover_all_cells_and_uneven_load_warns() {
        let mut few = options(2_000, 3_125);
        assert_eq!((few.spread_over(8), few.connections()), (None, 8));
        assert_eq!(options(1, 8).spread_over(8), None);
        let warning = options(72, 8).spread_over(8).expect("one cell has two connections");
        assert!(warning.contains("8 to 16 clients") && warning.contains("multiple of 64"), "{warning}");
    }

    #[test]
    fn more_cores_than_connections_is_rejected() {
        let mut options = options(16, 16);
        options.cores = 2;
        let error = options.validate().expect_err("one connection cannot be on two cores").to_string();
        assert!(error.contains("too few for 2 cores"), "{error}");
    }
}
