//! The workloads that a profile can choose from.

use lockstep_client_core::Time;

use super::connection::Connection;
use super::idle::IdleClients;
use super::leases::LeasePairs;
use super::paced::{Paced, Pacing};
use super::pairs::{Mix, Pairs};
use super::rollout::{RollingClients, Rollout};

use super::{Sessions, Workload};

/// A workload and its parameters.
#[derive(Clone, Debug)]
pub(crate) enum Load {
    /// Closed-loop pairs of acquire and release.
    Pairs(Mix),
    /// Closed-loop pairs that use leases instead of sessions.
    Leases,
    /// Open-loop pairs and reads, at the rate of the current phase.
    Paced(Pacing),
    /// Sessions that share `locks` locks among them, and then only send keep-alives.
    Idle { locks: u32 },
    /// Idle sessions, each of which hands its locks over to a new one.
    Rollout(Rollout),
}

impl Load {
    /// Returns the number of locks that the group's checker must track.
    pub(crate) fn names(&self, clients: u32, cells: u16) -> u32 {
        match self {
            Load::Pairs(Mix { soak: Some(soak), .. }) => clients * soak.names_per_client,
            Load::Pairs(mix) => clients + mix.names * u32::from(cells),
            Load::Leases | Load::Paced(_) => clients,
            Load::Idle { locks } => *locks,
            Load::Rollout(rollout) => rollout.locks,
        }
    }

    /// Creates a connection's workload for the client core.
    pub(crate) fn over_core(&self, connection: Connection, now: Time) -> Box<dyn Workload> {
        match self {
            Load::Leases => Box::new(LeasePairs::new(connection)),
            _ => self.over_sessions(connection, now),
        }
    }

    /// Creates a connection's workload for any protocol.
    ///
    /// # Panics
    /// Panics if the workload needs the client core. The command line rejects `--proxy` for its profiles.
    pub(crate) fn over_sessions<C: Sessions>(
        &self,
        connection: Connection,
        now: Time,
    ) -> Box<dyn Workload<C>> {
        match self {
            Load::Pairs(mix) => Box::new(Pairs::new(connection, mix.clone())),
            Load::Idle { locks } => Box::new(IdleClients::new(connection, *locks, now)),
            Load::Paced(pacing) => Box::new(Paced::new(connection, *pacing)),
            Load::Rollout(rollout) => Box::new(RollingClients::new(connection, *rollout, now)),
            Load::Leases => panic!("leases need the client core"),
        }
    }
}
