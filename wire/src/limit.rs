//! Hard protocol limits, which no configuration can raise.
//!
//! A request within these limits always fits in a frame and a log record, so it can always be replayed
//! (`docs/design/lock-table.md`). A cell's replicated configuration may set lower limits.

/// Maximum length of a lock name.
pub const NAME_BYTES_MAX: usize = 512;
/// Maximum length of a client id.
pub const CLIENT_ID_BYTES_MAX: usize = 128;
/// Maximum length of a hold's value.
pub const VALUE_BYTES_MAX: usize = 1024;
/// Maximum length of the credentials in a Hello.
pub const CREDENTIALS_BYTES_MAX: usize = 2048;
/// Maximum length of a principal's name, including its prefix.
pub const PRINCIPAL_BYTES_MAX: usize = 512;
/// Maximum size of an encoded policy.
pub const POLICY_BYTES_MAX: usize = 512 * 1024;
/// Maximum size of one part of a policy.
pub const POLICY_PART_BYTES_MAX: usize = 30 * 1024;
/// Maximum length of a `host:port` address.
pub const ADDRESS_BYTES_MAX: usize = 255;
/// Maximum number of unacknowledged results, and of request id gaps, per session.
pub const REQUEST_WINDOW_MAX: usize = 64;
/// Maximum number of sessions in one attach, keep-alive or log entry.
pub const SESSIONS_PER_BATCH_MAX: usize = 1024;
/// Maximum number of rows in a view. Views also report the untruncated total.
pub const VIEW_ROWS_MAX: usize = 128;
/// Maximum number of changes in one watch reply.
pub const WATCH_ROWS_MAX: usize = 1_024;
/// Maximum number of watches per connection.
pub const WATCHES_PER_CONNECTION_MAX: usize = 4_096;
/// Maximum number of members per cell.
pub const MEMBERS_MAX: usize = 15;
/// Maximum number of cells per cluster.
pub const CELLS_MAX: usize = 64;
/// Number of route rows at which a cell starts no move that would add one.
pub const ROUTES_MAX: usize = 1_024;
/// Maximum number of concurrent moves out of one cell.
pub const MOVES_MAX: usize = 16;
/// Maximum number of namespaces that have their own grace period after a restore.
pub const GRACE_EXCEPTIONS_MAX: usize = 256;
/// Maximum drain timeout of a move (1 hour).
pub const DRAIN_MS_MAX: u32 = 3_600_000;

/// Minimum session TTL.
pub const TTL_MS_MIN: u32 = 1_000;
/// Maximum session TTL.
pub const TTL_MS_MAX: u32 = 60_000;
/// Maximum wait timeout of an acquire (24 hours).
pub const WAIT_MS_MAX: u32 = 86_400_000;
/// Exclusive upper bound of request ids, so that the next id never overflows.
pub const REQUEST_ID_LIMIT: u64 = 1 << 63;
/// Maximum lock delay.
pub const LOCK_DELAY_MS_MAX: u32 = 60_000;
/// Minimum TTL of a lease.
pub const LEASE_MS_MIN: u32 = 1_000;
/// Maximum TTL of a lease, and maximum min-hold (24 hours).
pub const LEASE_MS_MAX: u32 = 86_400_000;
/// Minimum length of a lease key.
pub const LEASE_KEY_BYTES_MIN: usize = 16;
/// Maximum length of a lease key.
pub const LEASE_KEY_BYTES_MAX: usize = 128;
/// How long a queued lease lasts unless its acquire is repeated.
pub const QUEUED_LEASE_MS: u32 = 30_000;
/// How long a cell remembers an ended lease key.
pub const ENDED_KEY_MS: u32 = 120_000;
/// Maximum age of the cell time when an entry is appended. Every deadline includes this margin.
pub const TICK_MS: u32 = 100;

/// Maximum frame length before a valid Hello. Frame limits exclude the length and checksum fields.
pub const FIRST_FRAME_BYTES_MAX: usize = 4 * 1024;
/// Maximum length of a frame from a client.
pub const CLIENT_FRAME_BYTES_MAX: usize = 64 * 1024;
/// Maximum length of a frame to a client.
pub const REPLY_FRAME_BYTES_MAX: usize = 1024 * 1024;
/// Maximum length of a frame between peers.
pub const PEER_FRAME_BYTES_MAX: usize = 1024 * 1024;
/// Maximum length of a frame that carries a stream. It fits the largest reply behind several small ones.
pub const STREAM_FRAME_BYTES_MAX: usize = REPLY_FRAME_BYTES_MAX + CLIENT_FRAME_BYTES_MAX;
/// Maximum payload size of a log entry.
pub const ENTRY_BYTES_MAX: usize = 32 * 1024;
/// Maximum total size of the entries in an append, including their headers. One entry always fits.
pub const APPEND_BYTES_MAX: usize = 256 * 1024;
/// Maximum size of a snapshot chunk. With its on-disk header, a chunk takes 128 KiB.
pub const SNAPSHOT_CHUNK_BYTES_MAX: usize = 128 * 1024 - 64;
