//! The settings that all layers of the core share.

use lockstep_wire::{CellId, ClusterId, NamespaceHash};

use crate::link::AddressBook;
use crate::shared_token::SharedToken;

/// Configuration of a [`ClientCore`](super::ClientCore).
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// The cell to connect to.
    pub cell: CellId,
    /// Connect to this namespace's initial cell instead. Used for discovery, before the cell count is known.
    pub namespace: Option<NamespaceHash>,
    /// Expected cluster id. If zero, the client adopts the id of the first member that responds.
    pub cluster: ClusterId,
    /// At least one member address as `host:port`. The rest are discovered.
    pub endpoints: Vec<String>,
    /// The discovered addresses. The cores of one client should share it, so that an idle one can find a cell
    /// that has moved.
    pub book: AddressBook,
    /// Human-readable client name.
    pub client_id: String,
    /// Sent in every Hello. The driver must not use it on a plaintext connection, except over loopback.
    pub token: Option<SharedToken>,
    /// Seed for jitter. Should differ between clients.
    pub seed: u64,
    /// How long a connection may go without a reply from the leader before the client opens another. Capped
    /// at a quarter of the shortest TTL. After a slow reply, a connection with sessions waits up to 2.5 times
    /// as long.
    pub silence_timeout_ms: u64,
    /// Timeout for a call, excluding the time an acquire may wait in the queue.
    pub call_timeout_ms: u64,
    /// How long a session may stay in jeopardy before the client abandons it.
    pub grace_ms: u64,
    /// Send requests to the endpoint itself instead of its leader, and treat a rejected Hello as final. Used
    /// for `status` and `members`, which any member serves.
    pub is_pinned: bool,
    /// Move to the leader in the background, which saves a hop but costs a handshake after each election.
    pub prefer_leader: bool,
    /// Index of the endpoint to try first, until another has answered. Random if `None`.
    pub first_endpoint: Option<usize>,
    /// Size of a watch's unconsumed batches above which the watch is paused.
    pub watch_buffer_bytes: usize,
    /// Memory of all watches above which the largest ones fail with [`Backlog`](super::Failure::Backlog).
    pub watches_bytes_max: usize,
    /// Connect with the proxy role. Only a proxy's relay can use such connections.
    pub is_proxy: bool,
}

impl ClientConfig {
    /// Creates a configuration with default timeouts.
    pub fn new(cell: CellId, endpoints: Vec<String>, client_id: &str, seed: u64) -> ClientConfig {
        ClientConfig {
            cell,
            namespace: None,
            prefer_leader: false,
            cluster: ClusterId::default(),
            endpoints,
            book: AddressBook::default(),
            client_id: client_id.to_owned(),
            token: None,
            seed,
            silence_timeout_ms: 2_500,
            call_timeout_ms: 10_000,
            grace_ms: 45_000,
            is_pinned: false,
            first_endpoint: None,
            watch_buffer_bytes: 1024 * 1024,
            watches_bytes_max: usize::MAX,
            is_proxy: false,
        }
    }
}
