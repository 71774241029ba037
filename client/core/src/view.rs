//! Owned copies of the wire protocol's lock and session views.

mod cluster;

use lockstep_wire::cursor::Reader;
use lockstep_wire::diagnosis::{Findings, Topic};
use lockstep_wire::lease::DelayView;
use lockstep_wire::list::{self, ListRows};
use lockstep_wire::reply;
use lockstep_wire::request::Mode;
use lockstep_wire::{CellId, FencingToken, Field, RequestId, Revision, SessionId, SessionName};

pub use self::cluster::{
    ChunkInfo, MemberDetailInfo, MemberInfo, MembersInfo, NodeInfo, PolicyInfo, StatusInfo,
};

/// A holder of a lock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HolderInfo {
    /// The session, or the id of a lease.
    pub session: SessionName,
    /// Request id of the acquire, or [`RequestId::LEASE`].
    pub acquire_id: RequestId,
    /// The hold's fencing token.
    pub token: FencingToken,
    /// The hold's fence.
    pub fence: FencingToken,
    /// Semaphore slot, or 0 for other locks.
    pub slot: u16,
    /// Grant time in Unix milliseconds, from the granting leader's clock. Accurate to about 1 s; 0 if
    /// unknown.
    pub since_ms: u64,
    /// Human-readable client name.
    pub client_id: String,
    /// The principal that opened the session or acquired the lease. Unlike `client_id`, it is authenticated.
    pub principal: String,
    /// The hold's value.
    pub value: Vec<u8>,
    /// Time until the lease expires or max-hold is reached, or 0 if neither applies. Accurate to about 1 s.
    pub left_ms: u32,
    /// Whether an operator has asked the holder to release.
    pub is_release_requested: bool,
}

/// An ended hold that still blocks grants, because of its lock-delay or min-hold.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DelayInfo {
    /// The former holder's session, or the id of its lease.
    pub session: SessionName,
    /// Request id of the acquire, or [`RequestId::LEASE`].
    pub acquire_id: RequestId,
    /// The hold's token.
    pub token: FencingToken,
    /// The hold's mode.
    pub mode: Mode,
    /// Semaphore slot, or 0 for other locks.
    pub slot: u16,
    /// Time until the delay ends. Accurate to about 1 s.
    pub left_ms: u32,
}

/// A waiter for a lock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WaiterInfo {
    /// The session, or the id of a lease.
    pub session: SessionName,
    /// The request id of its acquire, or [`RequestId::LEASE`].
    pub acquire_id: RequestId,
    /// The requested mode.
    pub mode: Mode,
    /// Queue position, starting at 1.
    pub position: u32,
    /// Start of the wait, in the format of [`HolderInfo::since_ms`].
    pub since_ms: u64,
    /// Human-readable client name.
    pub client_id: String,
    /// See [`HolderInfo::principal`].
    pub principal: String,
}

/// The state of a lock at one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockInfo {
    /// Revision of the read.
    pub revision: Revision,
    /// Whether the lock has a record: a holder, a waiter or a delay.
    pub exists: bool,
    /// The most restrictive mode among the holders. Meaningless if there are none.
    pub mode: Mode,
    /// All past tokens are at most this value, and all future tokens are greater. 0 while the lock is held.
    pub fence_floor: FencingToken,
    /// After a restore, the approximate milliseconds until locks in this namespace are granted again.
    /// Otherwise 0.
    pub grace_left_ms: u32,
    /// Total number of holders. `holders` may be truncated.
    pub holders_total: u32,
    /// Total number of waiters. `waiters` may be truncated.
    pub waiters_total: u32,
    /// Holders in grant order.
    pub holders: Vec<HolderInfo>,
    /// Waiters in queue order.
    pub waiters: Vec<WaiterInfo>,
    /// Total number of delays. `delays` may be truncated.
    pub delays_total: u32,
    /// Delays in grant order.
    pub delays: Vec<DelayInfo>,
    /// Set only in the error of an acquire, if its client has a guard of this lock.
    #[doc(hidden)]
    pub is_held_by_caller: bool,
}

/// A hold or wait of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClaimInfo {
    /// The request id of the acquire.
    pub acquire_id: RequestId,
    /// The lock mode.
    pub mode: Mode,
    /// The fencing token, or 0 while waiting.
    pub token: FencingToken,
    /// The fence, or 0 while waiting.
    pub fence: FencingToken,
    /// Start of the hold or wait, in the format of [`HolderInfo::since_ms`].
    pub since_ms: u64,
    /// The lock.
    pub name: String,
    /// Whether an operator has asked the holder to release.
    pub is_release_requested: bool,
}

/// The state of a session at one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SessionInfo {
    /// Revision of the read.
    pub revision: Revision,
    /// The session TTL.
    pub ttl_ms: u32,
    /// Human-readable client name.
    pub client_id: String,
    /// Total number of holds and waits. `claims` may be truncated.
    pub claims_total: u32,
    /// Holds and waits, ordered by request id.
    pub claims: Vec<ClaimInfo>,
}

/// Selects a list to read from a cell.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Listing {
    /// Locks at or below a path, ordered by name.
    Locks {
        /// A path such as `/ls/shop`, or empty for all locks in the cell.
        path: String,
    },
    /// A lock's holders, in grant order.
    Holders {
        /// The lock.
        name: String,
    },
    /// A lock's waiters, in queue order.
    Waiters {
        /// The lock.
        name: String,
    },
    /// The cell's sessions, ordered by id.
    Sessions,
    /// A session's holds and waits, ordered by request id.
    Claims {
        /// The session.
        session: SessionId,
    },
    /// A diagnostic list.
    #[doc(hidden)]
    Diagnosis(Topic<String>),
}

/// A lock in a list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockSummary {
    /// The lock.
    pub name: String,
    /// See [`LockInfo::mode`].
    pub mode: Mode,
    /// Number of holders.
    pub holders: u32,
    /// Number of waiters.
    pub waiters: u32,
    /// Number of delays.
    pub delays: u32,
    /// Session of the oldest holder. If the lock is free, its id and the following fields are zero or empty.
    pub session: SessionName,
    /// Token of the oldest holder.
    pub token: FencingToken,
    /// Grant time of the oldest holder. See [`HolderInfo::since_ms`].
    pub since_ms: u64,
    /// Client name of the oldest holder.
    pub client_id: String,
    /// Principal of the oldest holder.
    pub principal: String,
    /// Whether the oldest hold is a lease.
    pub is_lease: bool,
}

/// A session in a list.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SessionSummary {
    /// The session.
    pub session: SessionName,
    /// The session TTL.
    pub ttl_ms: u32,
    /// Time without a keep-alive, as known to the current leader.
    pub silence_ms: u32,
    /// Number of holds.
    pub holds: u32,
    /// Number of waits.
    pub waits: u32,
    /// Human-readable client name.
    pub client_id: String,
    /// The principal that opened the session.
    pub principal: String,
}

/// The rows of a page, by kind of list.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PageRows {
    /// [`Listing::Locks`].
    Locks(Vec<LockSummary>),
    /// [`Listing::Holders`].
    Holders(Vec<HolderInfo>),
    /// [`Listing::Waiters`].
    Waiters(Vec<WaiterInfo>),
    /// [`Listing::Sessions`].
    Sessions(Vec<SessionSummary>),
    /// [`Listing::Claims`].
    Claims(Vec<ClaimInfo>),
    /// [`Listing::Diagnosis`].
    #[doc(hidden)]
    Diagnosis(Diagnosis),
}

/// The rows of a diagnostic page, in their wire encoding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnosis(Vec<u8>);

impl Diagnosis {
    fn new(findings: &Findings<'_>) -> Diagnosis {
        let mut encoded = Vec::new();
        findings.put(&mut encoded);
        Diagnosis(encoded)
    }

    /// Returns the rows.
    pub fn findings(&self) -> Findings<'_> {
        Findings::read(&mut Reader::new(&self.0), "findings").expect("the page was decoded on arrival")
    }
}

/// One page of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PageInfo {
    /// Revision of the read.
    pub revision: Revision,
    /// Cursor for the next page; empty on the last page.
    pub next: Vec<u8>,
    /// The rows.
    pub rows: PageRows,
}

impl LockInfo {
    /// Copies a reply of `cell`.
    #[doc(hidden)]
    pub fn from_wire(cell: CellId, view: reply::LockView<'_>) -> LockInfo {
        LockInfo {
            revision: view.revision,
            exists: view.exists,
            mode: view.mode,
            fence_floor: view.fence_floor,
            grace_left_ms: view.grace_left_ms,
            holders_total: view.holders_total,
            waiters_total: view.waiters_total,
            holders: view.holders.iter().map(|row| HolderInfo::from_wire(cell, row)).collect(),
            waiters: view.waiters.iter().map(|row| WaiterInfo::from_wire(cell, row)).collect(),
            delays_total: view.delays_total,
            delays: view.delays.iter().map(|row| DelayInfo::from_wire(cell, row)).collect(),
            is_held_by_caller: false,
        }
    }
}

impl HolderInfo {
    fn from_wire(cell: CellId, row: reply::HolderView<'_>) -> HolderInfo {
        HolderInfo {
            session: SessionName { cell, id: row.session },
            acquire_id: row.acquire_id,
            token: row.token,
            fence: row.fence,
            slot: row.slot,
            since_ms: row.since_ms,
            client_id: row.client_id.to_owned(),
            principal: row.principal.to_owned(),
            value: row.value.to_owned(),
            left_ms: row.left_ms,
            is_release_requested: row.is_release_requested,
        }
    }
}

impl DelayInfo {
    fn from_wire(cell: CellId, row: DelayView) -> DelayInfo {
        let DelayView { session, acquire_id, token, mode, slot, left_ms } = row;
        DelayInfo { session: SessionName { cell, id: session }, acquire_id, token, mode, slot, left_ms }
    }
}

impl WaiterInfo {
    fn from_wire(cell: CellId, row: reply::WaiterView<'_>) -> WaiterInfo {
        WaiterInfo {
            session: SessionName { cell, id: row.session },
            acquire_id: row.acquire_id,
            mode: row.mode,
            position: row.position,
            since_ms: row.since_ms,
            client_id: row.client_id.to_owned(),
            principal: row.principal.to_owned(),
        }
    }
}

#[doc(hidden)]
impl From<reply::ClaimView<'_>> for ClaimInfo {
    fn from(row: reply::ClaimView<'_>) -> ClaimInfo {
        ClaimInfo {
            acquire_id: row.acquire_id,
            mode: row.mode,
            token: row.token,
            fence: row.fence,
            since_ms: row.since_ms,
            name: row.name.to_owned(),
            is_release_requested: row.is_release_requested,
        }
    }
}

impl PageInfo {
    /// Copies a reply of `cell`.
    #[doc(hidden)]
    pub fn from_wire(cell: CellId, page: list::Page<'_>) -> PageInfo {
        let rows = match page.rows {
            ListRows::Locks(rows) => {
                PageRows::Locks(rows.iter().map(|row| LockSummary::from_wire(cell, row)).collect())
            }
            ListRows::Holders(rows) => {
                PageRows::Holders(rows.iter().map(|row| HolderInfo::from_wire(cell, row)).collect())
            }
            ListRows::Waiters(rows) => {
                PageRows::Waiters(rows.iter().map(|row| WaiterInfo::from_wire(cell, row)).collect())
            }
            ListRows::Sessions(rows) => {
                PageRows::Sessions(rows.iter().map(|row| SessionSummary::from_wire(cell, row)).collect())
            }
            ListRows::Claims(rows) => PageRows::Claims(rows.iter().map(ClaimInfo::from).collect()),
            ListRows::Diagnosis(findings) => PageRows::Diagnosis(Diagnosis::new(&findings)),
        };
        PageInfo { revision: page.revision, next: page.next.to_vec(), rows }
    }
}

impl LockSummary {
    fn from_wire(cell: CellId, row: list::LockRow<'_>) -> LockSummary {
        LockSummary {
            name: row.name.to_owned(),
            mode: row.mode,
            holders: row.holders,
            waiters: row.waiters,
            delays: row.delays,
            is_lease: row.is_lease,
            session: SessionName { cell, id: row.session },
            token: row.token,
            since_ms: row.since_ms,
            client_id: row.client_id.to_owned(),
            principal: row.principal.to_owned(),
        }
    }
}

impl SessionSummary {
    /// Copies a row of a cell's reply.
    #[doc(hidden)]
    pub fn from_wire(cell: CellId, row: list::SessionRow<'_>) -> SessionSummary {
        SessionSummary {
            session: SessionName { cell, id: row.session },
            ttl_ms: row.ttl_ms,
            silence_ms: row.silence_ms,
            holds: row.holds,
            waits: row.waits,
            client_id: row.client_id.to_owned(),
            principal: row.principal.to_owned(),
        }
    }
}

#[doc(hidden)]
impl From<reply::SessionView<'_>> for SessionInfo {
    fn from(view: reply::SessionView<'_>) -> SessionInfo {
        let claims = view.claims.iter().map(ClaimInfo::from);
        SessionInfo {
            revision: view.revision,
            ttl_ms: view.ttl_ms,
            client_id: view.client_id.to_owned(),
            claims_total: view.claims_total,
            claims: claims.collect(),
        }
    }
}
