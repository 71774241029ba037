//! Client requests (`docs/reference/protocol.md`).
//!
//! Decoding enforces the hard size limits. The cell validates names, durations and its own limits, so that it
//! can reply with a descriptive error. Kind codes are never reused.

use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::frame::{self, Frame, Header};
use crate::lease::{HoldId, HoldOptions, Lease, LeaseAction, LeaseKey};
use crate::limit::{
    CLIENT_ID_BYTES_MAX, NAME_BYTES_MAX, REQUEST_WINDOW_MAX, SESSIONS_PER_BATCH_MAX, VALUE_BYTES_MAX,
};
use crate::list::List;
use crate::membership::MemberChange;
use crate::policy::{PolicyPart, PolicyRequest};
use crate::proxy::{KeepAliveRow, Proxied, UpdateClaim};
use crate::route::NamespaceRequest;
use crate::rows::{Row, Rows};
use crate::watch::Watch;
use crate::{
    CellId, Correlation, FeatureLevel, FencingToken, NodeId, Nonce, RequestId, SessionId, SnapshotId,
};

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident $constant:ident = $code:literal,)+) => {
        /// The kind of a request. The request and reply decoders match on it exhaustively, so neither can
        /// miss a new kind.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[repr(u16)]
        #[allow(rustdoc::redundant_explicit_links, reason = "`kind` shares the comments, and needs the paths")]
        pub enum Kind {
            $($(#[$doc])* $kind = $code,)+
        }

        impl Kind {
            /// All request kinds.
            pub const ALL: &'static [Kind] = &[$(Kind::$kind,)+];

            /// Returns the metrics label, such as `open_session`.
            pub fn name(self) -> String {
                match self {
                    $(Kind::$kind => stringify!($constant).to_ascii_lowercase(),)+
                }
            }

            /// Returns the kind with this code.
            ///
            /// # Errors
            /// Fails if this build does not know the code.
            pub fn from_code(code: u16) -> DecodeResult<Kind> {
                match code {
                    $($code => Ok(Kind::$kind),)+
                    unknown => Err(DecodeError::UnknownKind(unknown)),
                }
            }
        }

        /// Frame kinds of client messages. A reply has the request's kind with [`kind::REPLY`] set.
        pub mod kind {
            /// The first frame of a connection.
            pub const HELLO: u16 = 0x0001;
            $($(#[$doc])* pub const $constant: u16 = $code;)+
            /// An unsolicited [`crate::reply::Event`].
            pub const EVENT: u16 = 0x0180;
            /// Set in the kind of a reply.
            pub const REPLY: u16 = 0x8000;
        }
    };
}

kinds! {
    /// [`Request::OpenSession`](crate::request::Request::OpenSession).
    OpenSession OPEN_SESSION = 0x0101,
    /// [`Request::AttachSessions`](crate::request::Request::AttachSessions).
    AttachSessions ATTACH_SESSIONS = 0x0102,
    /// [`Request::KeepAlive`](crate::request::Request::KeepAlive).
    KeepAlive KEEP_ALIVE = 0x0103,
    /// [`Request::CloseSession`](crate::request::Request::CloseSession).
    CloseSession CLOSE_SESSION = 0x0104,
    /// [`Request::EndSession`](crate::request::Request::EndSession).
    EndSession END_SESSION = 0x0106,
    /// [`Request::Acquire`](crate::request::Request::Acquire).
    Acquire ACQUIRE = 0x0110,
    /// [`Request::Cancel`](crate::request::Request::Cancel).
    Cancel CANCEL = 0x0111,
    /// [`Request::Release`](crate::request::Request::Release).
    Release RELEASE = 0x0112,
    /// [`Request::SetValue`](crate::request::Request::SetValue).
    SetValue SET_VALUE = 0x0115,
    /// [`LeaseAction::Acquire`](crate::lease::LeaseAction::Acquire).
    AcquireLease ACQUIRE_LEASE = 0x0116,
    /// [`LeaseAction::Renew`](crate::lease::LeaseAction::Renew).
    RenewLease RENEW_LEASE = 0x0117,
    /// [`LeaseAction::Release`](crate::lease::LeaseAction::Release).
    ReleaseLease RELEASE_LEASE = 0x0118,
    /// [`Request::CheckToken`](crate::request::Request::CheckToken).
    CheckToken CHECK_TOKEN = 0x0120,
    /// [`Request::GetLock`](crate::request::Request::GetLock).
    GetLock GET_LOCK = 0x0121,
    /// [`Request::List`](crate::request::Request::List).
    List LIST = 0x0122,
    /// [`Request::GetSession`](crate::request::Request::GetSession).
    GetSession GET_SESSION = 0x0123,
    /// [`Request::Watch`](crate::request::Request::Watch).
    Watch WATCH = 0x0130,
    /// [`Request::Unwatch`](crate::request::Request::Unwatch).
    Unwatch UNWATCH = 0x0131,
    /// [`Request::Revoke`](crate::request::Request::Revoke).
    Revoke REVOKE = 0x0140,
    /// [`Request::RequestRelease`](crate::request::Request::RequestRelease).
    RequestRelease REQUEST_RELEASE = 0x0141,
    /// [`Request::ClearDelay`](crate::request::Request::ClearDelay).
    ClearDelay CLEAR_DELAY = 0x0142,
    /// [`Request::EndGracePeriod`](crate::request::Request::EndGracePeriod).
    EndGracePeriod END_GRACE_PERIOD = 0x0143,
    /// [`Request::Status`](crate::request::Request::Status).
    Status STATUS = 0x0150,
    /// [`Request::Members`](crate::request::Request::Members).
    Members MEMBERS = 0x0151,
    /// [`MemberChange::AddLearner`](crate::MemberChange::AddLearner).
    AddLearner ADD_LEARNER = 0x0152,
    /// [`MemberChange::Promote`](crate::MemberChange::Promote).
    Promote PROMOTE = 0x0153,
    /// [`MemberChange::Remove`](crate::MemberChange::Remove).
    Remove REMOVE = 0x0154,
    /// [`Request::TransferLeader`](crate::request::Request::TransferLeader).
    TransferLeader TRANSFER_LEADER = 0x0155,
    /// [`Request::SaveSnapshot`](crate::request::Request::SaveSnapshot).
    SaveSnapshot SAVE_SNAPSHOT = 0x0157,
    /// [`MemberChange::SetAddresses`](crate::MemberChange::SetAddresses).
    SetAddresses SET_ADDRESSES = 0x0158,
    /// [`Request::RaiseLevel`](crate::request::Request::RaiseLevel).
    RaiseLevel RAISE_LEVEL = 0x015a,
    /// [`PolicyRequest::Apply`](crate::policy::PolicyRequest::Apply).
    ApplyPolicy APPLY_POLICY = 0x0160,
    /// [`PolicyRequest::Get`](crate::policy::PolicyRequest::Get).
    GetPolicy GET_POLICY = 0x0161,
    /// [`PolicyRequest::WhoAmI`](crate::policy::PolicyRequest::WhoAmI).
    WhoAmI WHO_AM_I = 0x0162,
    /// [`PolicyRequest::SurvivingHolds`](crate::policy::PolicyRequest::SurvivingHolds).
    SurvivingHolds SURVIVING_HOLDS = 0x0163,
    /// [`Request::Proxied`](crate::request::Request::Proxied).
    Proxied PROXIED = 0x0170,
    /// [`Request::ProxiedKeepAlive`](crate::request::Request::ProxiedKeepAlive).
    ProxiedKeepAlive PROXIED_KEEP_ALIVE = 0x0171,
    /// [`Request::UpdateClaim`](crate::request::Request::UpdateClaim).
    UpdateClaim UPDATE_CLAIM = 0x0172,
    /// [`NamespaceRequest::Move`](crate::route::NamespaceRequest::Move).
    MoveNamespace MOVE_NAMESPACE = 0x0190,
    /// [`NamespaceRequest::Abort`](crate::route::NamespaceRequest::Abort).
    AbortMove ABORT_MOVE = 0x0191,
    /// [`NamespaceRequest::Get`](crate::route::NamespaceRequest::Get).
    GetNamespace GET_NAMESPACE = 0x0192,
    /// [`NamespaceRequest::List`](crate::route::NamespaceRequest::List).
    ListNamespaces LIST_NAMESPACES = 0x0193,
}

/// The lock mode, which limits the number of concurrent holders.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Mode {
    /// A single holder.
    Exclusive,
    /// Any number of holders, all with the same fence.
    Shared,
    /// A semaphore with at least two permits. Each holder has its own fence. See [`Mode::from_permits`].
    Permits(u16),
}

impl Mode {
    /// Converts a permit count: 0 is shared, 1 is exclusive, and more is a semaphore.
    pub fn from_permits(permits: u16) -> Mode {
        match permits {
            0 => Mode::Shared,
            1 => Mode::Exclusive,
            permits => Mode::Permits(permits),
        }
    }

    /// Returns the maximum number of holders, or 0 for shared mode.
    pub fn permits(self) -> u16 {
        match self {
            Mode::Shared => 0,
            Mode::Exclusive => 1,
            Mode::Permits(permits) => permits,
        }
    }

    /// Appends the encoding to `out`.
    pub fn put(self, out: &mut Vec<u8>) {
        out.put_u16(self.permits());
    }

    /// Decodes a mode.
    ///
    /// # Errors
    /// Fails if the input is too short.
    pub fn read(reader: &mut Reader<'_>) -> DecodeResult<Mode> {
        reader.u16("permits").map(Mode::from_permits)
    }

    /// Returns the name used by tools and documentation.
    pub fn name(self) -> &'static str {
        match self {
            Mode::Exclusive => "exclusive",
            Mode::Shared => "shared",
            Mode::Permits(_) => "semaphore",
        }
    }
}

/// A session id and the secret that proves ownership of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionProof {
    /// The session.
    pub session: SessionId,
    /// The nonce that it was opened with.
    pub nonce: Nonce,
}

impl Row<'_> for SessionProof {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.session.0);
        out.put(&self.nonce.0);
    }
    fn read(reader: &mut Reader<'_>) -> DecodeResult<SessionProof> {
        Ok(SessionProof {
            session: SessionId(reader.u64("session")?),
            nonce: Nonce(reader.bytes16("nonce")?),
        })
    }
}

impl Row<'_> for SessionId {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.0);
    }
    fn read(reader: &mut Reader<'_>) -> DecodeResult<SessionId> {
        reader.u64("session").map(SessionId)
    }
}

impl Row<'_> for RequestId {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.0);
    }
    fn read(reader: &mut Reader<'_>) -> DecodeResult<RequestId> {
        reader.u64("request_id").map(RequestId)
    }
}

/// A lock name in a list. Use [`crate::Name`] to validate it.
impl<'a> Row<'a> for &'a str {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_bytes(self.as_bytes());
    }
    fn read(reader: &mut Reader<'a>) -> DecodeResult<&'a str> {
        reader.text(NAME_BYTES_MAX, "name")
    }
}

/// The deduplication fields common to all mutating requests.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Mutation<'a> {
    /// The requesting session.
    pub session: SessionId,
    /// The session's sequence number for this request.
    pub request_id: RequestId,
    /// Requests whose final replies the client has received. The cell may discard their results.
    pub seen: Rows<'a, RequestId>,
}

impl<'a> Mutation<'a> {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.session.0);
        out.put_u64(self.request_id.0);
        self.seen.put(out);
    }

    pub(crate) fn read(reader: &mut Reader<'a>) -> DecodeResult<Mutation<'a>> {
        Ok(Mutation {
            session: SessionId(reader.u64("session")?),
            request_id: RequestId(reader.u64("request_id")?),
            seen: Rows::read(reader, REQUEST_WINDOW_MAX, "seen")?,
        })
    }
}

/// A request to acquire a lock.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Acquire<'a> {
    /// Identifies the request. Its request id also identifies the resulting hold or wait.
    pub mutation: Mutation<'a>,
    /// The requested mode.
    pub mode: Mode,
    /// Wait timeout, or 0 for a try-lock. A retry carries the remaining time.
    pub wait_ms: u32,
    /// Time limits on the hold.
    pub options: HoldOptions,
    /// The lock.
    pub name: &'a str,
    /// Opaque bytes visible to readers and watchers of the lock.
    pub value: &'a [u8],
}

impl<'a> Acquire<'a> {
    /// Creates an exclusive try-lock with no value and no options.
    pub fn exclusive(mutation: Mutation<'a>, name: &'a str) -> Acquire<'a> {
        Acquire { mutation, mode: Mode::Exclusive, wait_ms: 0, options: HoldOptions::NONE, name, value: b"" }
    }
}

/// A client request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Request<'a> {
    /// Opens a session, or returns the one already opened with this nonce.
    OpenSession {
        /// Human-readable client name, such as host and PID.
        client_id: &'a str,
        /// The requested TTL. The reply contains the granted one.
        ttl_ms: u32,
        /// Makes the request idempotent, and later proves ownership.
        nonce: Nonce,
    },
    /// Attaches sessions to this connection, replacing earlier attachments.
    AttachSessions(Rows<'a, SessionProof>),
    /// Renews the leases of these sessions.
    KeepAlive(Rows<'a, SessionId>),
    /// Ends the caller's session and releases its locks.
    CloseSession {
        /// The session.
        session: SessionId,
    },
    /// Ends any session and releases its locks. Intended for operators.
    EndSession {
        /// The session.
        session: SessionId,
    },
    /// Acquires a lock.
    Acquire(Acquire<'a>),
    /// Cancels an acquire, whether it is queued, granted or not yet applied.
    Cancel {
        /// Identifies this request.
        mutation: Mutation<'a>,
        /// The request id of the acquire.
        acquire_id: RequestId,
    },
    /// Releases a hold.
    Release {
        /// Identifies this request.
        mutation: Mutation<'a>,
        /// The request id of the acquire.
        acquire_id: RequestId,
        /// The lock.
        name: &'a str,
        /// The hold's token. If it does not match, the release has no effect.
        token: FencingToken,
    },
    /// Replaces the value of a hold or wait.
    SetValue {
        /// Identifies this request.
        mutation: Mutation<'a>,
        /// The request id of the acquire.
        acquire_id: RequestId,
        /// The new value.
        value: &'a [u8],
    },
    /// A request that a proxy relays.
    Proxied(Proxied<'a>),
    /// A proxy's batch of keep-alives.
    ProxiedKeepAlive(Rows<'a, KeepAliveRow<'a>>),
    /// Changes a hold or wait of a proxied session. Valid only inside [`Request::Proxied`].
    UpdateClaim(UpdateClaim<'a>),
    /// Acquires, renews or releases a lease. Needs no session.
    Lease(Lease<'a, LeaseKey<'a>>),
    /// Checks whether a token belongs to a live hold.
    CheckToken {
        /// The lock.
        name: &'a str,
        /// The token.
        token: FencingToken,
        /// The expected holder, or 0 for any session.
        session: SessionId,
    },
    /// Reads a lock's holders and waiters.
    GetLock {
        /// The lock.
        name: &'a str,
    },
    /// Reads one page of a listing.
    List(List<'a>),
    /// Reads a session's holds and waits.
    GetSession {
        /// The session.
        session: SessionId,
    },
    /// Subscribes to changes. Replies stream with the same correlation id.
    Watch(Watch<'a>),
    /// Ends a watch of this connection.
    Unwatch {
        /// The correlation id of the `Watch` request.
        watch: Correlation,
    },
    /// Ends any hold, even if the holder still considers its lease valid. Intended for operators.
    Revoke {
        /// The lock.
        name: &'a str,
        /// The holder's session.
        session: SessionId,
        /// The request id of the acquire that made the hold.
        acquire_id: RequestId,
    },
    /// Asks a holder to release, without ending its hold.
    RequestRelease(HoldId<'a>),
    /// Removes the delay that a hold left.
    ClearDelay(HoldId<'a>),
    /// Ends the post-restore grace period early.
    EndGracePeriod,
    /// Reads the receiving node's view of the cell's status.
    Status,
    /// Reads the receiving node's view of the membership.
    Members,
    /// Lists or moves namespaces.
    Namespace(NamespaceRequest<&'a str>),
    /// Changes the membership. Must be sent to the leader.
    ChangeMembers(MemberChange<'a>),
    /// Raises the cell's feature level. Must be sent to the leader.
    RaiseLevel(FeatureLevel),
    /// Reads or replaces the policy.
    Policy(PolicyRequest<'a>),
    /// Transfers leadership. Must be sent to the leader.
    TransferLeader {
        /// The target, or 0 for the most up-to-date member.
        to: NodeId,
    },
    /// Fetches a snapshot chunk from the leader for a backup.
    SaveSnapshot {
        /// The snapshot to read. Index 0 selects one that covers all entries applied so far.
        snapshot: SnapshotId,
        /// Zero-based chunk number. Chunks must be requested in order.
        chunk: u32,
    },
}

impl<'a> Request<'a> {
    /// Returns the frame kind.
    pub fn kind(&self) -> u16 {
        let kind = match self {
            Request::OpenSession { .. } => Kind::OpenSession,
            Request::AttachSessions(_) => Kind::AttachSessions,
            Request::KeepAlive(_) => Kind::KeepAlive,
            Request::CloseSession { .. } => Kind::CloseSession,
            Request::EndSession { .. } => Kind::EndSession,
            Request::Acquire(_) => Kind::Acquire,
            Request::Cancel { .. } => Kind::Cancel,
            Request::Release { .. } => Kind::Release,
            Request::SetValue { .. } => Kind::SetValue,
            Request::Proxied(_) => Kind::Proxied,
            Request::ProxiedKeepAlive(_) => Kind::ProxiedKeepAlive,
            Request::UpdateClaim(_) => Kind::UpdateClaim,
            Request::CheckToken { .. } => Kind::CheckToken,
            Request::GetLock { .. } => Kind::GetLock,
            Request::List(_) => Kind::List,
            Request::GetSession { .. } => Kind::GetSession,
            Request::Watch(_) => Kind::Watch,
            Request::Unwatch { .. } => Kind::Unwatch,
            Request::Revoke { .. } => Kind::Revoke,
            Request::Lease(lease) => match lease.action {
                LeaseAction::Acquire(_) => Kind::AcquireLease,
                LeaseAction::Renew { .. } => Kind::RenewLease,
                LeaseAction::Release => Kind::ReleaseLease,
            },
            Request::RequestRelease(_) => Kind::RequestRelease,
            Request::ClearDelay(_) => Kind::ClearDelay,
            Request::EndGracePeriod => Kind::EndGracePeriod,
            Request::RaiseLevel(_) => Kind::RaiseLevel,
            Request::Status => Kind::Status,
            Request::Members => Kind::Members,
            Request::Namespace(request) => request.kind(),
            Request::Policy(request) => request.kind(),
            Request::ChangeMembers(MemberChange::AddLearner { .. }) => Kind::AddLearner,
            Request::ChangeMembers(MemberChange::Promote { .. }) => Kind::Promote,
            Request::ChangeMembers(MemberChange::Remove { .. }) => Kind::Remove,
            Request::ChangeMembers(MemberChange::SetAddresses { .. }) => Kind::SetAddresses,
            Request::TransferLeader { .. } => Kind::TransferLeader,
            Request::SaveSnapshot { .. } => Kind::SaveSnapshot,
        };
        kind as u16
    }

    /// Appends the request to `out` as a frame.
    pub fn encode(&self, cell: CellId, correlation: Correlation, out: &mut Vec<u8>) {
        frame::encode(out, Header { kind: self.kind(), cell, correlation }, |out| self.put(out));
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        match self {
            Request::OpenSession { client_id, ttl_ms, nonce } => {
                out.put_bytes(client_id.as_bytes());
                out.put_u32(*ttl_ms);
                out.put(&nonce.0);
            }
            Request::AttachSessions(proofs) => proofs.put(out),
            Request::KeepAlive(sessions) => sessions.put(out),
            Request::CloseSession { session }
            | Request::EndSession { session }
            | Request::GetSession { session } => out.put_u64(session.0),
            Request::Acquire(acquire) => acquire.put(out),
            Request::Cancel { mutation, acquire_id } => {
                mutation.put(out);
                out.put_u64(acquire_id.0);
            }
            Request::Release { mutation, acquire_id, name, token } => {
                mutation.put(out);
                out.put_u64(acquire_id.0);
                out.put_bytes(name.as_bytes());
                out.put_u64(token.0);
            }
            Request::SetValue { mutation, acquire_id, value } => {
                mutation.put(out);
                out.put_u64(acquire_id.0);
                out.put_bytes(value);
            }
            Request::CheckToken { name, token, session } => {
                out.put_bytes(name.as_bytes());
                out.put_u64(token.0);
                out.put_u64(session.0);
            }
            Request::GetLock { name } => out.put_bytes(name.as_bytes()),
            Request::List(list) => list.put(out),
            Request::Proxied(proxied) => proxied.put(out),
            Request::ProxiedKeepAlive(rows) => rows.put(out),
            Request::UpdateClaim(update) => update.put(out),
            Request::Lease(lease) => lease.put(out),
            Request::RequestRelease(hold) | Request::ClearDelay(hold) => hold.put(out),
            Request::Revoke { name, session, acquire_id } => {
                out.put_bytes(name.as_bytes());
                out.put_u64(session.0);
                out.put_u64(acquire_id.0);
            }
            Request::TransferLeader { to } => out.put_u16(to.0),
            Request::Namespace(request) => request.put(out),
            Request::ChangeMembers(change) => change.put(out),
            Request::Policy(request) => request.put(out),
            Request::SaveSnapshot { snapshot, chunk } => {
                snapshot.put(out);
                out.put_u32(*chunk);
            }
            Request::RaiseLevel(level) => out.put_u16(level.0),
            Request::Watch(watch) => watch.put(out),
            Request::Unwatch { watch } => out.put_u64(watch.0),
            Request::Status | Request::Members | Request::EndGracePeriod => {}
        }
    }

    /// Decodes a request.
    ///
    /// # Errors
    /// Fails if the frame has a different kind or a malformed body.
    pub fn decode(frame: &Frame<'a>) -> DecodeResult<Request<'a>> {
        let mut reader = Reader::new(frame.body);
        let request = Request::read(Kind::from_code(frame.header.kind)?, &mut reader)?;
        reader.finish()?;
        Ok(request)
    }

    pub(crate) fn read(kind: Kind, reader: &mut Reader<'a>) -> DecodeResult<Request<'a>> {
        Ok(match kind {
            Kind::OpenSession => Request::OpenSession {
                client_id: reader.text(CLIENT_ID_BYTES_MAX, "client_id")?,
                ttl_ms: reader.u32("ttl_ms")?,
                nonce: Nonce(reader.bytes16("nonce")?),
            },
            Kind::AttachSessions => {
                Request::AttachSessions(Rows::read(reader, SESSIONS_PER_BATCH_MAX, "sessions")?)
            }
            Kind::KeepAlive => Request::KeepAlive(Rows::read(reader, SESSIONS_PER_BATCH_MAX, "sessions")?),
            Kind::CloseSession => Request::CloseSession { session: SessionId(reader.u64("session")?) },
            Kind::EndSession => Request::EndSession { session: SessionId(reader.u64("session")?) },
            Kind::Acquire => Request::Acquire(Acquire::read(reader)?),
            Kind::Cancel => Request::Cancel {
                mutation: Mutation::read(reader)?,
                acquire_id: RequestId(reader.u64("acquire_id")?),
            },
            Kind::Release => Request::Release {
                mutation: Mutation::read(reader)?,
                acquire_id: RequestId(reader.u64("acquire_id")?),
                name: reader.text(NAME_BYTES_MAX, "name")?,
                token: FencingToken(reader.u64("token")?),
            },
            Kind::SetValue => Request::SetValue {
                mutation: Mutation::read(reader)?,
                acquire_id: RequestId(reader.u64("acquire_id")?),
                value: reader.bytes(VALUE_BYTES_MAX, "value")?,
            },
            Kind::CheckToken => Request::CheckToken {
                name: reader.text(NAME_BYTES_MAX, "name")?,
                token: FencingToken(reader.u64("token")?),
                session: SessionId(reader.u64("session")?),
            },
            Kind::GetLock => Request::GetLock { name: reader.text(NAME_BYTES_MAX, "name")? },
            Kind::List => Request::List(List::read(reader)?),
            Kind::GetSession => Request::GetSession { session: SessionId(reader.u64("session")?) },
            Kind::Watch => Request::Watch(Watch::read(reader)?),
            Kind::Unwatch => Request::Unwatch { watch: Correlation(reader.u64("watch")?) },
            Kind::Revoke => Request::Revoke {
                name: reader.text(NAME_BYTES_MAX, "name")?,
                session: SessionId(reader.u64("session")?),
                acquire_id: RequestId(reader.u64("acquire_id")?),
            },
            Kind::AcquireLease => Request::Lease(Lease::read_acquire(reader)?),
            Kind::RenewLease => Request::Lease(Lease::read_renew(reader)?),
            Kind::ReleaseLease => Request::Lease(Lease::read_release(reader)?),
            Kind::RequestRelease => Request::RequestRelease(HoldId::read(reader)?),
            Kind::ClearDelay => Request::ClearDelay(HoldId::read(reader)?),
            Kind::EndGracePeriod => Request::EndGracePeriod,
            Kind::RaiseLevel => Request::RaiseLevel(FeatureLevel(reader.u16("level")?)),
            Kind::Proxied => Request::Proxied(Proxied::read(reader)?),
            Kind::ProxiedKeepAlive => {
                Request::ProxiedKeepAlive(Rows::read(reader, SESSIONS_PER_BATCH_MAX, "sessions")?)
            }
            Kind::UpdateClaim => Request::UpdateClaim(UpdateClaim::read(reader)?),
            Kind::Status => Request::Status,
            Kind::Members => Request::Members,
            Kind::ApplyPolicy => Request::Policy(PolicyRequest::Apply(PolicyPart::read(reader)?)),
            kind @ (Kind::MoveNamespace | Kind::AbortMove | Kind::GetNamespace | Kind::ListNamespaces) => {
                Request::Namespace(NamespaceRequest::read(kind, reader)?)
            }
            Kind::GetPolicy => Request::Policy(PolicyRequest::Get),
            Kind::WhoAmI => Request::Policy(PolicyRequest::WhoAmI),
            Kind::SurvivingHolds => Request::Policy(PolicyRequest::SurvivingHolds {
                after: reader.text(NAME_BYTES_MAX, "after")?,
            }),
            Kind::AddLearner => Request::ChangeMembers(MemberChange::read_add_learner(reader)?),
            Kind::Promote => Request::ChangeMembers(MemberChange::Promote {
                node: NodeId(reader.u16("node")?),
                replaces: NodeId(reader.u16("replaces")?),
            }),
            Kind::Remove => {
                Request::ChangeMembers(MemberChange::Remove { node: NodeId(reader.u16("node")?) })
            }
            Kind::SetAddresses => Request::ChangeMembers(MemberChange::read_set_addresses(reader)?),
            Kind::TransferLeader => Request::TransferLeader { to: NodeId(reader.u16("to")?) },
            Kind::SaveSnapshot => {
                Request::SaveSnapshot { snapshot: SnapshotId::read(reader)?, chunk: reader.u32("chunk")? }
            }
        })
    }
}

impl<'a> Acquire<'a> {
    /// Appends the encoding to `out`. Log entries use the same layout.
    pub fn put(&self, out: &mut Vec<u8>) {
        self.mutation.put(out);
        self.mode.put(out);
        out.put_u32(self.wait_ms);
        self.options.put(out);
        out.put_bytes(self.name.as_bytes());
        out.put_bytes(self.value);
    }

    /// Decodes the message body.
    ///
    /// # Errors
    /// Fails if the input is malformed.
    pub fn read(reader: &mut Reader<'a>) -> DecodeResult<Acquire<'a>> {
        Ok(Acquire {
            mutation: Mutation::read(reader)?,
            mode: Mode::read(reader)?,
            wait_ms: reader.u32("wait_ms")?,
            options: HoldOptions::read(reader)?,
            name: reader.text(NAME_BYTES_MAX, "name")?,
            value: reader.bytes(VALUE_BYTES_MAX, "value")?,
        })
    }
}
