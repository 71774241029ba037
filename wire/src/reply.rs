//! Replies and unsolicited events sent to clients (`docs/reference/protocol.md`).
//!
//! Every reply starts with a status. Rejections use the layout of [`Rejection`] for all request kinds.

mod view;

pub use self::view::{
    ClaimView, GraceRow, HolderView, LockView, MemberProgress, MemberView, MembersView, SessionView,
    StatusView, WaiterView,
};
use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::field::{self, Field, Max, Variants, arbitrary_text, put_detail};
use crate::frame::{self, Frame, Header};
use crate::hello::Endpoint;
use crate::lease::HoldId;
use crate::limit::{ADDRESS_BYTES_MAX, MEMBERS_MAX, SESSIONS_PER_BATCH_MAX, VIEW_ROWS_MAX};
use crate::list::Page;
use crate::policy::PolicyReply;
use crate::proxy::RenewedRow;
use crate::request::{Kind, kind};
use crate::rng::Rng;
use crate::route::{Generation, NamespaceRows, Route};
use crate::rows::Rows;
use crate::watch::Changes;
use crate::{
    BackupChunk, CellId, Correlation, FencingToken, Lineage, NodeId, RequestId, SessionId, Status, Term,
};

/// Maximum length of a rejection's detail text. Longer text is truncated when encoded.
pub const DETAIL_BYTES_MAX: usize = 512;

byte_enum! {
    /// Why a hold or session ended (`docs/design/lock-table.md`).
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum EndReason as "reason" {
        /// Its client released it.
        Released = 0,
        /// Its acquire was cancelled.
        Cancelled = 1,
        /// Its session or lease expired.
        Expired = 2,
        /// Its session was closed.
        Closed = 3,
        /// An operator revoked it.
        Revoked = 4,
        /// It reached the acquire's `max_hold_ms`.
        MaxHold = 5,
    }
}

impl EndReason {
    /// Returns the name used by tools and documentation.
    pub fn name(self) -> &'static str {
        match self {
            EndReason::Released => "released",
            EndReason::Cancelled => "cancelled",
            EndReason::Expired => "expired",
            EndReason::Closed => "closed",
            EndReason::Revoked => "revoked",
            EndReason::MaxHold => "max-hold",
        }
    }
}

/// The reply to a request that was not executed or whose outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rejection<'a> {
    /// The reason for the rejection.
    pub status: Status,
    /// Minimum delay before a retry. Set for `OVERLOADED`, `NO_SPACE`, `QUOTA_EXCEEDED` and `MOVING`.
    pub retry_after_ms: u32,
    /// Leader hint, or 0 if unknown.
    pub leader: NodeId,
    /// The leader's client address, or empty if unknown.
    pub leader_address: &'a str,
    /// The owning cell for `WRONG_CELL`, otherwise 0.
    pub cell: CellId,
    /// The generation of that cell's route for `WRONG_CELL`, otherwise 0.
    pub generation: Generation,
    /// Human-readable detail, such as the offending field or limit.
    pub detail: &'a str,
}

impl<'a> Rejection<'a> {
    /// Creates a rejection without hints.
    pub fn new(status: Status, detail: &'a str) -> Rejection<'a> {
        Rejection {
            status,
            retry_after_ms: 0,
            leader: NodeId(0),
            leader_address: "",
            cell: CellId(0),
            generation: Generation(0),
            detail,
        }
    }

    /// Creates a `WRONG_CELL` rejection.
    pub fn redirect(route: Route, detail: &'a str) -> Rejection<'a> {
        Rejection {
            cell: route.cell,
            generation: route.generation,
            ..Rejection::new(Status::WrongCell, detail)
        }
    }

    /// Returns the route of a `WRONG_CELL` rejection.
    pub fn route(&self) -> Option<Route> {
        (self.status == Status::WrongCell).then_some(Route { generation: self.generation, cell: self.cell })
    }
}

/// Unlike that of other replies, this encoding includes the status.
impl<'a> Field<'a> for Rejection<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        assert!(self.status.is_rejection(), "{} is not a rejection status", self.status.name());
        self.status.put(out);
        self.retry_after_ms.put(out);
        self.leader.put(out);
        out.put_bytes(self.leader_address.as_bytes());
        self.cell.put(out);
        put_detail(self.detail, out);
        if self.status == Status::WrongCell {
            self.generation.put(out);
        }
    }
    fn read(reader: &mut Reader<'a>, _: &'static str) -> DecodeResult<Self> {
        let status = Status::read(reader, "status")?;
        if !status.is_rejection() {
            return Err(DecodeError::Invalid("status"));
        }
        Ok(Rejection {
            status,
            retry_after_ms: reader.u32("retry_after_ms")?,
            leader: NodeId::read(reader, "leader")?,
            leader_address: reader.text(ADDRESS_BYTES_MAX, "leader_address")?,
            cell: CellId::read(reader, "cell")?,
            detail: reader.text(DETAIL_BYTES_MAX, "detail")?,
            generation: Generation(if status == Status::WrongCell { reader.u64("generation")? } else { 0 }),
        })
    }
    fn arbitrary(rng: &mut Rng) -> Self {
        let status = Status::arbitrary_rejection(rng);
        Rejection {
            status,
            retry_after_ms: u32::arbitrary(rng),
            leader: NodeId::arbitrary(rng),
            leader_address: arbitrary_text(rng, ADDRESS_BYTES_MAX),
            cell: CellId::arbitrary(rng),
            detail: arbitrary_text(rng, DETAIL_BYTES_MAX),
            generation: Generation(if status == Status::WrongCell { rng.next_u64() } else { 0 }),
        }
    }
}

structs! {
    /// The leader at the end of a stream.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct LeaderView<'a> {
        /// The leader.
        pub node: NodeId,
        /// Its term.
        pub term: Term,
        /// The cell's lineage, which the member may not have known at the time of the Hello.
        pub lineage: Lineage,
        /// The leader's client address, or empty if unknown.
        pub address: &'a str as Max<ADDRESS_BYTES_MAX>,
    }

    /// A lock that was granted.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Grant {
        /// The fencing token, which increases monotonically over the lock's grants.
        pub token: FencingToken,
        /// The value to present to the protected resource (`docs/design/lock-table.md`).
        pub fence: FencingToken,
        /// Semaphore slot, or 0 in other modes. The resource tracks one fence per slot.
        pub slot: u16,
        /// Validity of a lease or of a hold with `max_hold_ms`, counted from when this attempt was sent. It
        /// is 0 for other holds, and for a lease granted from the queue until it is renewed.
        pub hold_left_ms: u32,
        /// Current number of holders, including this one.
        pub holders: u32,
        /// Whether an operator has asked the holder to release.
        pub is_release_requested: bool,
    }

    /// The result of attaching one session.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Attached {
        /// The session.
        pub session: SessionId,
        /// `OK`, `DENIED` (wrong nonce), `SESSION_EXPIRED`, `SESSION_UNKNOWN`, or `OUTCOME_UNKNOWN` if the
        /// session's end has been proposed.
        pub status: Status,
        /// Lease duration, measured from when the request was sent. Valid with `OK`.
        pub ttl_ms: u32,
        /// The next unused request id. Valid with `OK`.
        pub next_request_id: RequestId,
    }
}

impl Attached {
    /// Creates the result of a failed attach.
    pub fn rejected(session: SessionId, status: Status) -> Attached {
        Attached { session, status, ttl_ms: 0, next_request_id: RequestId(0) }
    }
}

structs! {
    /// The result of a keep-alive for one session.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct KeptAlive {
        /// The session.
        pub session: SessionId,
        /// `OK`, `SESSION_EXPIRED`, `SESSION_UNKNOWN` or `NOT_ATTACHED`.
        pub status: Status,
        /// Lease duration, measured from when the request was sent. Valid with `OK`.
        pub ttl_ms: u32,
    }
}

/// Declares the variants of [`Reply`] like `variants!`, each with its status instead of a code.
macro_rules! replies {
    ($($(#[$doc:meta])* $variant:ident $({ $($fields:tt)* })? $(( $($items:tt)* ))? = $status:ident,)*) => {
        /// Identifies a variant of [`Reply`]. It is not encoded, but follows from the status and the kind of
        /// the request, whose declaration lists its replies.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Layout {
            /// A rejection, which can answer any request.
            Rejected,
            $(#[doc = concat!("[`Reply::", stringify!($variant), "`].")] $variant,)*
        }

        impl Layout {
            /// Returns `None` for a rejection, which has many statuses.
            fn status(self) -> Option<Status> {
                match self {
                    Layout::Rejected => None,
                    $(Layout::$variant => Some(Status::$status),)*
                }
            }
        }

        variants! {
            /// A reply to a client request.
            #[derive(Clone, Copy, Debug, PartialEq)]
            pub enum Reply<'a>: Layout as "status" {
                /// The request was not executed, or its outcome is unknown.
                Rejected(rejection: Rejection<'a>) = (Layout::Rejected),
                $($(#[$doc])* $variant $({ $($fields)* })? $(( $($items)* ))? = (Layout::$variant),)*
            }
        }
    };
}

replies! {
    /// The stream leads to this leader.
    StreamOpened(leader: LeaderView<'a>) = Ok,
    /// The session is open.
    Opened {
        /// The session id.
        session: SessionId,
        /// Lease duration, measured from when the request was sent.
        ttl_ms: u32,
        /// The next unused request id.
        next_request_id: RequestId,
    } = Ok,
    /// The attach result for each session.
    Attached(sessions: Rows<'a, Attached> as Max<SESSIONS_PER_BATCH_MAX>) = Ok,
    /// The keep-alive result for each session. Omits sessions whose end has been proposed.
    KeptAlive(sessions: Rows<'a, KeptAlive> as Max<SESSIONS_PER_BATCH_MAX>) = Ok,
    /// The results of a proxy's keep-alives. Omits those that the leader cannot confirm yet.
    Renewed(sessions: Rows<'a, RenewedRow> as Max<SESSIONS_PER_BATCH_MAX>) = Ok,
    /// The session has ended.
    Closed {
        /// Number of holds released.
        released_total: u32,
        /// Names of the released locks. May be truncated.
        released: Rows<'a, &'a str> as Max<VIEW_ROWS_MAX>,
    } = Ok,
    /// The lock was granted.
    Granted(grant: Grant) = Ok,
    /// The acquire is queued. The final reply follows with the same correlation id.
    Queued {
        /// 1-based queue position.
        position: u32,
    } = Queued,
    /// The lock was not granted within `wait_ms`.
    TimedOut {
        /// Approximate time until the namespace's post-restore grace period ends, or 0 outside it. It is
        /// computed when the reply is sent, so a repeated request can get another value.
        grace_left_ms: u32,
    } = TimedOut,
    /// The acquire was cancelled.
    Cancelled = Cancelled,
    /// The acquire was granted, but the hold has since ended. For a lease, the key has ended.
    Lost {
        /// Token of the ended hold, or 0 for a lease that was never granted.
        token: FencingToken,
        /// Why it ended.
        reason: EndReason,
    } = Lost,
    /// The request succeeded and has no result.
    Done = Ok,
    /// The token or acquire id does not match a live hold. The request had no effect.
    StaleToken = StaleToken,
    /// Changes to watched locks. Further replies follow with the same correlation id.
    Changes(changes: Changes<'a>) = Ok,
    /// The requested changes are no longer retained. The watch has ended and must restart from the initial
    /// state.
    Compacted = Compacted,
    /// The result of a token check.
    Checked {
        /// Whether the token belongs to a live hold.
        is_current: bool,
        /// Highest token among the live holds, or 0 if there are none.
        latest_token: FencingToken,
        /// See [`LockView::fence_floor`].
        fence_floor: FencingToken,
    } = Ok,
    /// A lock.
    Lock(lock: LockView<'a>) = Ok,
    /// A session.
    Session(session: SessionView<'a>) = Ok,
    /// A page of a list.
    Page(page: Page<'a>) = Ok,
    /// The cell's status.
    Status(status: StatusView<'a>) = Ok,
    /// The members.
    Members(members: MembersView<'a>) = Ok,
    /// The policy, or the caller's excerpt of it.
    Policy(policy: PolicyReply<'a>) = Ok,
    /// A page of namespaces.
    Namespaces(namespaces: NamespaceRows<'a> as Max<VIEW_ROWS_MAX>) = Ok,
    /// Leadership was transferred.
    Transferred {
        /// The new leader. Differs from the target if another member won the election.
        leader: NodeId,
        /// The new leader's term.
        term: Term,
    } = Ok,
    /// A snapshot chunk for a backup.
    BackupChunk(chunk: BackupChunk<'a>) = Ok,
    /// The snapshot is no longer retained, so the backup must restart.
    SnapshotCompacted = Compacted,
}

impl<'a> Reply<'a> {
    /// Returns the reply's status code.
    pub fn status(&self) -> Status {
        match self {
            Reply::Rejected(rejection) => rejection.status,
            reply => reply.code().status().expect("only a rejection has no fixed status"),
        }
    }

    /// Appends the reply to `out` as a frame.
    ///
    /// # Panics
    /// Panics if a rejection has a status whose retry class is [`Retry::Done`](crate::Retry::Done).
    pub fn encode(&self, request_kind: u16, cell: CellId, correlation: Correlation, out: &mut Vec<u8>) {
        frame::encode(out, Header { kind: request_kind | kind::REPLY, cell, correlation }, |out| {
            if let Some(status) = self.code().status() {
                status.put(out);
            }
            self.put_fields(out);
        });
    }

    /// Decodes a reply. For the reply to a Hello, use [`crate::hello::HelloReply`].
    ///
    /// Rejections decode for any request kind, including kinds unknown to this build.
    ///
    /// # Errors
    /// Fails if the frame has a different kind or a malformed body.
    pub fn decode(frame: &Frame<'a>) -> DecodeResult<Reply<'a>> {
        let unknown = DecodeError::UnknownKind(frame.header.kind);
        let request_kind = frame.header.kind & !kind::REPLY;
        if request_kind == frame.header.kind || request_kind == kind::HELLO {
            return Err(unknown);
        }
        let mut reader = Reader::new(frame.body);
        let status = Status::read(&mut reader, "status")?;
        if status.is_rejection() {
            return field::decode(frame.body, "rejection").map(Reply::Rejected);
        }
        let replies = Kind::from_code(request_kind).map_err(|_| unknown)?.replies;
        let layout = replies.iter().find(|layout| layout.status() == Some(status));
        let reply = Reply::read_fields(*layout.ok_or(DecodeError::Invalid("status"))?, &mut reader)?;
        reader.finish()?;
        Ok(reply)
    }
}

variants! {
    /// An unsolicited message to a client.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub enum Event<'a>: u8 as "event" {
        /// A hold ended without a request from its client.
        HoldEnded {
            /// The session.
            session: SessionId,
            /// The request id of the acquire.
            acquire_id: RequestId,
            /// Token of the ended hold.
            token: FencingToken,
            /// Why it ended.
            reason: EndReason,
            /// The lock.
            name: &'a str,
        } = 1,
        /// The session has ended.
        SessionEnded {
            /// The session.
            session: SessionId,
            /// Why the session ended.
            reason: EndReason,
        } = 2,
        /// The connected member is stopping. It keeps forwarding for a while, and the client should move to
        /// another.
        ShuttingDown = 3,
        /// The cell's members or their addresses changed.
        MembersChanged {
            /// The new client addresses.
            members: Rows<'a, Endpoint<'a>> as Max<MEMBERS_MAX>,
        } = 4,
        /// An operator asks the holder to release.
        ReleaseRequested(hold: HoldId<'a>) = 5,
        /// A stream has ended, and its unanswered requests may have executed. The member discards further
        /// ones until the client opens another stream.
        Reset {
            /// The correlation id of the stream's `OpenStream`.
            stream: Correlation,
        } = 6,
    }
}

impl<'a> Event<'a> {
    /// Appends the event to `out` as a frame.
    pub fn encode(&self, cell: CellId, out: &mut Vec<u8>) {
        let header = Header { kind: kind::EVENT, cell, correlation: Correlation(0) };
        frame::encode(out, header, |out| self.put(out));
    }

    /// Decodes an event.
    ///
    /// # Errors
    /// Fails if the frame has a different kind or a malformed body.
    pub fn decode(frame: &Frame<'a>) -> DecodeResult<Event<'a>> {
        if frame.header.kind != kind::EVENT {
            return Err(DecodeError::UnknownKind(frame.header.kind));
        }
        field::decode(frame.body, "event")
    }
}
