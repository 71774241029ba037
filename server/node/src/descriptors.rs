//! Divides the open file limit, so that no kind of connection can starve the WAL, snapshots or peer links.

use lockstep_shard::peer_connections_max;
use lockstep_wire::Placement;

/// Standard streams, listeners, async runtimes and TLS files.
const PER_NODE: usize = 40;
/// The driver and WAL segments.
const PER_SHARD: usize = 32;
/// Snapshot files.
const PER_CELL: usize = 4;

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
    pub(crate) fn divide(open_files: usize, placement: Placement) -> Descriptors {
        let shards = usize::from(placement.shards);
        let cells = usize::from(placement.cells.count());
        let peer_handshakes = (open_files / 16).clamp(1, 1_024);
        let http = (open_files / 32).clamp(1, 256);
        let internal =
            PER_NODE + PER_SHARD * shards + PER_CELL * cells + peer_connections_max(placement.cells);
        // Half is for its users, and half for its health check.
        let dashboard = (open_files / 16).min(256);
        let left = open_files.saturating_sub(internal + peer_handshakes + http + dashboard);
        let clients_min = open_files / 4;
        if left < clients_min {
            tracing::warn!(
                "the open file limit ({open_files}) is too low to reserve descriptors for {cells} cells and \
                 their links; raise it to at least {}",
                2 * internal
            );
        }
        Descriptors {
            clients: left.max(clients_min),
            peer_handshakes,
            http,
            dashboard_connections: dashboard / 2,
        }
    }
}
