//! The limits of a proxy (`docs/design/overload.md`).
//!
//! The only run-time input is the [`Memory`] budget. Sizes of things in memory are estimates, not
//! allocations.

use std::time::Duration;

use lockstep_flow::{Class, Ledger};

// The division of the budget.

/// Names the budget in messages.
pub(crate) const MEMORY_SETTING: &str = "--memory-mib (`proxy.memory_mib` in a node)";
/// Sizes are in this many parts of the budget.
const PARTS: usize = 64;
/// The unread events of all watches.
const WATCH_BUFFER_PARTS: usize = 6;
/// Connections get this much, and borrow whatever else is not in use.
const CONNECTION_PARTS: usize = 24;

/// The memory that a proxy may use, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory(usize);

/// A part of the budget with a ledger of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pool {
    /// Keep-alives, lease renewals and releases, which a flow's own waiting acquires must not starve.
    KeepAlive,
    /// Opens, acquires, reads and watches.
    Request,
    /// The tables that an HTTP/2 connection keeps for its highest number of concurrent requests.
    Concurrency,
    /// All that is reachable without valid credentials: metrics, health checks, reflection and unverified
    /// callers.
    Public,
}

impl Memory {
    /// The default budget.
    pub const DEFAULT_MIB: u32 = 512;
    /// The smallest budget.
    pub const MIB_MIN: u32 = 32;
    /// The most that an idle connection counts against the budget.
    pub const CONNECTION_BYTES: usize = HTTP2_BYTES;

    /// Returns a budget of at least [`Memory::MIB_MIN`].
    pub const fn from_mib(mib: u32) -> Memory {
        let mib = if mib < Memory::MIB_MIN { Memory::MIB_MIN } else { mib };
        Memory((mib as usize) << 20)
    }

    /// The number of HTTP/2 connections that fit while the pools are full.
    pub const fn connections(self) -> usize {
        self.parts(CONNECTION_PARTS) / HTTP2_BYTES
    }

    /// The number of HTTP/1 connections that fit while the pools are empty.
    pub const fn connections_max(self) -> usize {
        self.0 / HTTP1_BYTES
    }

    pub(crate) const fn bytes(self) -> usize {
        self.0
    }

    pub(crate) const fn pool_bytes(self, pool: Pool) -> usize {
        self.parts(pool.parts())
    }

    pub(crate) const fn watch_buffer_bytes(self) -> usize {
        self.parts(WATCH_BUFFER_PARTS)
    }

    const fn parts(self, count: usize) -> usize {
        self.0 / PARTS * count
    }
}

impl Pool {
    pub(crate) const ALL: [Pool; 4] = [Pool::KeepAlive, Pool::Request, Pool::Concurrency, Pool::Public];

    /// The label in metrics and errors.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Pool::KeepAlive => "keep_alive",
            Pool::Request => "request",
            Pool::Concurrency => "concurrency",
            Pool::Public => "public",
        }
    }

    const fn parts(self) -> usize {
        match self {
            Pool::KeepAlive => 9,
            Pool::Request => 13,
            Pool::Concurrency | Pool::Public => 6,
        }
    }
}

// What things cost in memory.

/// A connection, including TLS. It counts as HTTP/2 until it makes an HTTP/1 request.
pub(crate) const HTTP1_BYTES: usize = 32 * 1024;
/// An idle one has about 39 KiB resident after its first request, and 43 KiB after many.
pub(crate) const HTTP2_BYTES: usize = 48 * 1024;
/// A request or one call of a batch, without its headers, its body and a large response.
pub(crate) const REQUEST_BYTES: usize = 5 * 1024;
pub(crate) const STREAM_BYTES: usize = 2 * REQUEST_BYTES;
/// Reflection has a task of its own, and a queue of large replies.
pub(crate) const REFLECTION_BYTES: usize = 32 * REQUEST_BYTES;
/// A stream's buffers are covered by [`STREAM_BYTES`] up to this size.
pub(crate) const STREAM_BUFFER_BYTES: usize = 2 * 1024;
/// A header or a queued chunk of input, without its contents.
pub(crate) const ENTRY_BYTES: usize = 128;
/// One pending keep-alive of a stream, here and in the relay.
pub(crate) const RENEWAL_BYTES: usize = 768;
/// Concurrent requests are charged in groups of this size. The first group is part of the connection's cost.
pub(crate) const GROUP_REQUESTS: usize = 8;
pub(crate) const GROUP_BYTES: usize = GROUP_REQUESTS * 1_536;
/// The buffers of a header block that spans several frames. The HTTP/2 library accepts seven of 16 KiB.
pub(crate) const SPLIT_HEADERS_BYTES: usize = 192 * 1024;
/// What a connection may use beyond its flow's threshold, so that an idle one can always send a small
/// request.
pub(crate) const ALLOWANCE_BYTES: usize = 16 * 1024;

// What things cost in CPU time. A work unit is one byte of input, which takes roughly 0.1 µs.

/// A connection reads this much in one turn, and then lets its requests consume it. The HTTP/2 library closes
/// a connection that has about 170 unconsumed keep-alives, and this is at most 55.
pub(crate) const TURN_BYTES: usize = 4 * 1024;
/// The system calls of a turn.
pub(crate) const TURN_WORK: usize = 256;
/// A request or one call of a batch, apart from its bytes.
pub(crate) const REQUEST_WORK: usize = 256;
/// A read whose response may be large. Its real cost is known only when the cell has replied, and by then a
/// pass could have started hundreds.
pub(crate) const LARGE_READ_WORK: usize = 16 * REQUEST_WORK;
pub(crate) const OUTPUT_BYTES_PER_WORK: usize = 4;
/// The number of turns that one thread starts per pass over its ready tasks.
pub(crate) const PASS_TURNS: usize = 128;
/// The work that fits in one thread's pass: that many turns with one small request each.
pub(crate) const PASS_WORK: usize = PASS_TURNS * (TURN_WORK + REQUEST_WORK);
/// A flow's work per round. The queue caps debt at eight rounds, so a turn that fills a pass is billed in
/// full.
pub(crate) const QUANTUM_WORK: usize = PASS_WORK / 8;

// Callers.

/// How long an accepted call vouches for its caller.
pub(crate) const VERIFIED_FOR: Duration = Duration::from_secs(600);
/// A cluster without a policy accepts any token, so the list of verified callers needs a limit.
pub(crate) const VERIFIED_MAX: usize = 65_536;

// Connections. hyper and h2 enforce the first four.

pub(crate) const STREAMS_MAX: u32 = 1_024;
/// Limits a request's headers, and the buffered output of a stream.
pub(crate) const BUFFER_BYTES_MAX: u32 = 16 * 1024;
/// Limits unread input. Requests are always read at once, so the protocol's initial window is enough.
pub(crate) const WINDOW_BYTES: u32 = 65_535;
/// HTTP/2 pings detect callers that have disappeared.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(30);
/// A connection is closed after a whole interval without requests, or without reading its responses.
pub(crate) const WATCHDOG_INTERVAL: Duration = Duration::from_secs(60);
/// How long an idle connection gets to acknowledge its closing.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(15);
/// The same for a connection that is closed to free memory.
pub(crate) const CROWDED_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a shutdown waits for the requests in progress. Callers can repeat any that remain.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a shutdown waits for the last request of an HTTP/1 connection.
pub(crate) const SHUTDOWN_LINGER: Duration = Duration::from_secs(1);

// Requests.

/// Limits a request body, or one message of a stream. Every valid call fits, even if fully escaped.
pub(crate) const BODY_BYTES_MAX: usize = 16 * 1024;
/// Limits a batch. A cell remembers as many skipped request ids, so one batch can overtake another.
pub(crate) const BATCH_CALLS_MAX: usize = 64;
/// How much of an oversized body to discard. Closing with unread input could hide the response.
pub(crate) const DISCARD_BYTES_MAX: usize = 4 << 20;
/// Also ensures that a delayed request is not executed long after its caller has given up.
pub(crate) const BODY_TIMEOUT: Duration = Duration::from_secs(5);
/// A keep-alive stream ends after a whole interval without a renewal.
pub(crate) const STREAM_IDLE_INTERVAL: Duration = Duration::from_secs(90);
/// The first interval, if the caller is not verified. A session's first keep-alive is due within 20 s.
pub(crate) const UNVERIFIED_STREAM_INTERVAL: Duration = Duration::from_secs(30);

/// What one flow can use of a pool.
const fn share(mib: u32, pool: Pool, class: Class) -> usize {
    Ledger::share(Memory::from_mib(mib).pool_bytes(pool), class)
}

const _: () = {
    let pools =
        Pool::KeepAlive.parts() + Pool::Request.parts() + Pool::Concurrency.parts() + Pool::Public.parts();
    assert!(pools + WATCH_BUFFER_PARTS + CONNECTION_PARTS == PARTS);

    // The allowance fits a keep-alive stream with 4 KiB of headers and one renewal.
    assert!(STREAM_BYTES + 4 * 1024 + RENEWAL_BYTES <= ALLOWANCE_BYTES);

    // With the smallest budget, an unverified caller can still use reflection, or send the largest request.
    let public = share(Memory::MIB_MIN, Pool::Public, Class::Open);
    assert!(REFLECTION_BYTES <= public);
    assert!(SPLIT_HEADERS_BYTES + REQUEST_BYTES + 3 * BODY_BYTES_MAX <= public);

    // By default, one service can keep 200,000 sessions alive on 2,000 streams, with half a second in flight.
    let keep_alives = 2_000 * (STREAM_BYTES + 13 * RENEWAL_BYTES);
    assert!(keep_alives <= share(Memory::DEFAULT_MIB, Pool::KeepAlive, Class::Release));

    // A flow that has too many waiting acquires gets an error before it loses connections.
    let acquires = share(Memory::DEFAULT_MIB, Pool::Request, Class::Acquire) / REQUEST_BYTES;
    assert!(
        acquires / GROUP_REQUESTS * GROUP_BYTES
            <= share(Memory::DEFAULT_MIB, Pool::Concurrency, Class::Acquire)
    );

    // A stream outlasts the silence of any live session.
    assert!(STREAM_IDLE_INTERVAL.as_millis() > lockstep_wire::limit::TTL_MS_MAX as u128);
};
