//! The limits of a node's traffic control, for its shards and their cells (`docs/design/overload.md`).
//!
//! A replica can change these without coordination. The limits that affect how an entry is applied are part
//! of the format, and are in [`crate::table::Limits`].

use lockstep_flow::{Class, Ledger};
use lockstep_wire::limit::{CLIENT_FRAME_BYTES_MAX, SESSIONS_PER_BATCH_MAX};

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

// The inputs.

/// The small requests that a shard can execute per millisecond on a slow core. One is a *work unit*.
const WORK_PER_MS: usize = 128;
/// The writes that a shard can commit per millisecond, while it also reads input and serves watches.
const WRITES_PER_MS: usize = WORK_PER_MS / 2;
/// How long an iteration may spend on each of its two input budgets. Heartbeats wait for the iteration, and a
/// request takes several.
const INPUT_MS: usize = 8;
/// How long a shard may take to commit and apply the writes that it has admitted.
const BACKLOG_MS: usize = 256;
/// Memory for the buffers of a node's clients.
pub const NODE_BUFFER_BYTES: usize = 256 * MIB;

// Work per iteration.

/// Client input that a shard decodes on arrival, in work units. Deferred input has a budget of the same size.
pub const INPUT_PER_ITERATION: usize = INPUT_MS * WORK_PER_MS;
/// Entries that the cells of a shard apply, counting also the sessions that they list and their outcomes.
/// That is a small part of a request's work, and takes about 10 ms. Views have two budgets of the same size.
pub const APPLY_PER_ITERATION: usize = 16 * INPUT_PER_ITERATION;
/// Confirmed rows that each of a cell's query queues releases. This exceeds what a shard decodes, so a flood
/// cannot build a standing queue.
pub(crate) const QUERY_ROWS_PER_ITERATION: usize = 3 * APPLY_PER_ITERATION;

// Fair queues.

/// A flow's turn at deferred input, in work units. It is also the least that serving a connection costs,
/// because its system calls take longer than a small request.
pub const INPUT_QUANTUM: usize = 16;
/// A flow's turn at deferred views, in the units of [`APPLY_PER_ITERATION`].
pub(crate) const VIEW_QUANTUM: usize = 4 * INPUT_QUANTUM;
/// A flow's turn at watches, in the units of [`crate::WatchLimits::work_per_iteration`].
pub(crate) const WATCH_QUANTUM: usize = 2_048;

// Ledgers.

/// The capacity of each of a shard's two write ledgers, in small writes.
pub(crate) const WRITE_BACKLOG: usize = BACKLOG_MS * WRITES_PER_MS / 2;
/// Bytes of an entry that cost one more work unit.
pub(crate) const WRITE_BYTES_PER_UNIT: usize = 256;
/// The most that an entry costs for the records that it visits.
pub(crate) const WRITE_COST_MAX: usize = WRITE_BACKLOG / 32;
/// The cost of opening a session while expiry is behind. A flow could otherwise open sessions faster than
/// they can expire.
pub(crate) const OPEN_COST_WHILE_BEHIND: usize = 32;
/// The capacity of a cell's two read ledgers, in requests: one before the ReadIndex round, one for deferred
/// views.
pub(crate) const PENDING_READS: usize = 2 * APPLY_PER_ITERATION;
/// The capacity of a cell's ledger for attaches and for keep-alives that renew nothing, in session rows.
pub(crate) const PENDING_SESSION_ROWS: usize = 8 * QUERY_ROWS_PER_ITERATION;
/// The session rows that take as much memory as a pending request.
pub(crate) const ROWS_PER_REQUEST: usize = 8;
/// The retry delay that `OVERLOADED` suggests.
pub(crate) const RETRY_AFTER_MS: u32 = 50;

// Connections.

/// The least buffer memory of a shard, so that one busy connection always fits.
pub const SHARD_BUFFER_BYTES_MIN: usize = NODE_BUFFER_BYTES / 4;
/// Unsent output at which a client is disconnected.
pub const CLIENT_UNSENT_BYTES_MAX: usize = SHARD_BUFFER_BYTES_MIN / 4;
/// Bytes of views after which a connection must flush before it gets more.
pub(crate) const VIEW_WINDOW_BYTES: usize = 256 * KIB;
/// The same for watches. It is small because thousands of watchers may never read.
pub(crate) const WATCH_WINDOW_BYTES: usize = VIEW_WINDOW_BYTES / 16;
/// The most deferred input of a connection that is not throttled. It fits any single lock request.
pub const SPARSE_BYTES_MAX: usize = 2 * KIB;
/// A flow with more backlogged connections than this is *crowded*: a barrier treats them as throttled.
pub const CROWDED_CONNECTIONS: usize = 64;

const _: () = {
    // A flow that has filled a ledger, including its reserve, leaves a ninth. Another flow's request fits in
    // that.
    assert!(WRITE_COST_MAX <= Ledger::share(WRITE_BACKLOG / 9, Class::Open));
    assert!(
        SESSIONS_PER_BATCH_MAX + ROWS_PER_REQUEST <= Ledger::share(PENDING_SESSION_ROWS / 9, Class::Release)
    );
    // One flow's reads from a whole iteration fit while they wait for their round.
    assert!(2 * INPUT_PER_ITERATION <= Ledger::share(PENDING_READS, Class::Read));
    assert!(2 * INPUT_PER_ITERATION < QUERY_ROWS_PER_ITERATION);
    // A client that only reads views is slowed down long before it is disconnected.
    assert!(4 * (VIEW_WINDOW_BYTES + CLIENT_FRAME_BYTES_MAX) <= CLIENT_UNSENT_BYTES_MAX);
};
