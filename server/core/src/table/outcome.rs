//! The output of applying an entry: responses, and events that update the leader's local state.
//!
//! Outcomes are identical on all replicas and ordered as in `docs/reference/semantics.md`, section 7. The
//! caller maps them to connections by session and request id, or by log index.

use std::sync::Arc;

use lockstep_wire::lease::KeyHash;
use lockstep_wire::reply::{EndReason, Grant};
use lockstep_wire::route::Route;
use lockstep_wire::{FencingToken, RequestId, SessionId, Status};

use super::limits::LimitKind;

/// The caller's buffer of outcomes.
pub type Outcomes = Vec<Outcome>;

/// The table's response to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Response {
    /// The lock was granted.
    Granted(Grant),
    /// The acquire is queued. A final response follows.
    Queued {
        /// 1-based queue position at the time it was enqueued.
        position: u32,
    },
    /// The lock was not granted within `wait_ms`.
    TimedOut,
    /// The acquire was cancelled while queued.
    Cancelled,
    /// The acquire was granted, but the hold has since ended.
    Lost {
        /// Token of the ended hold.
        token: FencingToken,
        /// Why the hold ended.
        reason: EndReason,
    },
    /// The release, cancel or value update succeeded.
    Done,
    /// The request does not match a live hold.
    StaleToken,
    /// The request id can no longer be used, and no result is retained for it.
    StaleRequest,
    /// A limit was exceeded. The request had no effect.
    Limit(LimitKind),
    /// The named field is invalid. The request had no effect.
    Invalid(&'static str),
    /// The lease cannot be renewed because it is still queued.
    StillQueued,
    /// The session has ended.
    SessionExpired,
    /// The namespace has left the cell, and the request holds and awaits nothing.
    Moved(Route),
    /// A drain keeps the try-lock from being granted. The request had no effect.
    Moving,
    /// The session never existed.
    SessionUnknown,
}

impl Response {
    /// Returns the corresponding wire status.
    pub fn status(&self) -> Status {
        match self {
            Response::Granted(_) | Response::Done => Status::Ok,
            Response::Queued { .. } => Status::Queued,
            Response::TimedOut => Status::TimedOut,
            Response::Cancelled => Status::Cancelled,
            Response::Lost { .. } => Status::Lost,
            Response::StaleToken => Status::StaleToken,
            Response::StaleRequest => Status::StaleRequest,
            Response::Limit(_) => Status::Limit,
            Response::Invalid(_) => Status::Invalid,
            Response::StillQueued => Status::Conflict,
            Response::Moved(_) => Status::WrongCell,
            Response::Moving => Status::Moving,
            Response::SessionExpired => Status::SessionExpired,
            Response::SessionUnknown => Status::SessionUnknown,
        }
    }
}

/// One effect of applying an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A response to the entry's own request or to a queued acquire.
    Reply {
        /// The requesting session.
        session: SessionId,
        /// The request being responded to.
        request_id: RequestId,
        /// The response.
        response: Response,
    },
    /// `OpenSession` succeeded.
    Opened {
        /// The session.
        session: SessionId,
        /// The granted TTL.
        ttl_ms: u32,
        /// `false` if the nonce matched an existing session.
        is_new: bool,
    },
    /// `OpenSession` was rejected and had no effect.
    OpenRejected {
        /// The exceeded limit or invalid field.
        response: Response,
    },
    /// The response to an `UpdateClaim`.
    UpdateReply {
        /// The response.
        response: Response,
    },
    /// The response to the entry's own lease command.
    LeaseReply {
        /// The lease.
        key: KeyHash,
        /// The response.
        response: Response,
    },
    /// The final response to a queued lease.
    QueuedLeaseReply {
        /// The lease.
        key: KeyHash,
        /// `Granted`, `TimedOut` or `Cancelled`.
        response: Response,
    },
    /// `RequestRelease` matched a live hold, or a drain reached it.
    ReleaseRequested {
        /// The session.
        session: SessionId,
        /// The request id of the acquire.
        acquire_id: RequestId,
    },
    /// `EndGracePeriod` changed nothing, because the list of exceptions is full.
    TooManyGraceExceptions,
    /// `ClearDelay` removed a delay, or `EndGracePeriod` or `RaiseLevel` was applied.
    Done,
    /// An acquire left the queue.
    WaitEnded {
        /// The session.
        session: SessionId,
        /// The request id of the acquire.
        acquire_id: RequestId,
    },
    /// A hold's value was replaced.
    ValueChanged {
        /// The session.
        session: SessionId,
        /// The request id of the acquire.
        acquire_id: RequestId,
    },
    /// A hold has ended.
    HoldEnded {
        /// The session.
        session: SessionId,
        /// The request id of the acquire.
        acquire_id: RequestId,
        /// The lock name.
        name: Arc<str>,
        /// Token of the ended hold.
        token: FencingToken,
        /// Grant time in Unix milliseconds, or 0 if unknown.
        since_ms: u64,
        /// Why the hold ended.
        reason: EndReason,
        /// Length of the delay that the hold left, or 0 if it left none.
        delay_ms: u32,
    },
    /// `EndHold`, `RequestRelease` or `ClearDelay` did not find its target and had no effect.
    HoldNotFound,
    /// A session ended. Its outstanding requests fail with `SESSION_EXPIRED`.
    SessionEnded {
        /// The session.
        session: SessionId,
        /// Why the session ended.
        reason: EndReason,
        /// Number of holds released. Always 0 on expiry.
        released_total: u32,
        /// Names of the first `VIEW_ROWS_MAX` released locks. Empty on expiry.
        released: Vec<Arc<str>>,
    },
    /// Work remains for a `Reap` entry.
    ReapNeeded,
}

/// The result of a completed request, retained until the client acknowledges it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FinalResult {
    TimedOut,
    Cancelled,
    Lost { token: FencingToken, reason: EndReason },
    Done,
    StaleToken,
    Moved(Route),
}

impl FinalResult {
    pub(crate) fn response(self) -> Response {
        match self {
            FinalResult::TimedOut => Response::TimedOut,
            FinalResult::Cancelled => Response::Cancelled,
            FinalResult::Lost { token, reason } => Response::Lost { token, reason },
            FinalResult::Done => Response::Done,
            FinalResult::StaleToken => Response::StaleToken,
            FinalResult::Moved(route) => Response::Moved(route),
        }
    }

    pub(crate) fn words(self) -> [u64; 3] {
        match self {
            FinalResult::TimedOut => [1, 0, 0],
            FinalResult::Cancelled => [2, 0, 0],
            FinalResult::Lost { token, reason } => [3, token.0, reason as u64],
            FinalResult::Done => [4, 0, 0],
            FinalResult::StaleToken => [5, 0, 0],
            FinalResult::Moved(route) => [6, route.generation.0, route.cell.0.into()],
        }
    }
}
