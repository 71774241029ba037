//! Divides the open file limit, so that no kind of connection can starve the WAL, snapshots or peer links.

use lockstep_shard::peer_connections_max;
use lockstep_wire::Placement;

/// Standard streams, listeners, async runtimes and TLS files.
const PER_NODE: usize = 40;
/// The driver and WAL segments.
const PER_SHARD: usize = 32;
/// Snapshot files.
const PER_CELL: usize = 4;
/// The shares of a multiple of this need no rounding, so no higher limit leaves less for clients.
const LIMIT_STEP: usize = 32;

/// The number of descriptors that each kind of inbound connection may use.
#[derive(Clone, Copy, Debug)]
pub struct Descriptors {
    /// Connections to the client port, before and after Hello. The shards share them.
    pub(crate) clients: usize,
    /// Connections to the peer port before Hello.
    pub(crate) peer_handshakes: usize,
    /// Connections to the HTTP port.
    pub http: usize,
    /// Connections to the cluster for the dashboard's users. Each needs one for every cell of every group.
    pub dashboard_connections: usize,
}

impl Descriptors {
    /// If the limit is too low, the clients get a part of the reserve, which small clusters do not use up.
    pub(crate) fn divide(open_files: usize, placement: Placement) -> Descriptors {
        let division = Descriptors::with_full_reserve(open_files, placement);
        Descriptors { clients: division.clients.max(clients_min(open_files)), ..division }
    }

    /// The open file limit from which `connections` clients fit beside the full reserve.
    pub(crate) fn limit_for(connections: usize, placement: Placement) -> usize {
        let is_enough = |limit: &usize| {
            Descriptors::with_full_reserve(*limit, placement).clients >= connections.max(clients_min(*limit))
        };
        let mut limits = (connections.next_multiple_of(LIMIT_STEP)..).step_by(LIMIT_STEP);
        limits.find(is_enough).expect("the reserve is bounded")
    }

    fn with_full_reserve(open_files: usize, placement: Placement) -> Descriptors {
        let shards = usize::from(placement.shards);
        let cells = usize::from(placement.cells.count());
        let peer_handshakes = (open_files / 16).clamp(1, 1_024);
        let http = (open_files / 32).clamp(1, 256);
        let internal =
            PER_NODE + PER_SHARD * shards + PER_CELL * cells + peer_connections_max(placement.cells);
        // Half is for its users, and half for its health check.
        let dashboard = (open_files / 16).min(256);
        Descriptors {
            clients: open_files.saturating_sub(internal + peer_handshakes + http + dashboard),
            peer_handshakes,
            http,
            dashboard_connections: dashboard / 2,
        }
    }
}

fn clients_min(open_files: usize) -> usize {
    open_files / 4
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn required_limit_and_any_higher_one_admit_the_connections() {
        assert_eq!(Descriptors::limit_for(512, Placement::new(8, 1)), 1_600);
        for placement in [Placement::new(1, 1), Placement::new(8, 4), Placement::new(64, 64)] {
            for connections in [1, 512, 3_333, 100_000] {
                let required = Descriptors::limit_for(connections, placement);
                for limit in required..required + 100 {
                    assert!(Descriptors::divide(limit, placement).clients >= connections);
                }
            }
        }
    }
}
