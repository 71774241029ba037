//! Client requests (`docs/reference/protocol.md`).
//!
//! Decoding enforces the hard size limits. The cell validates names, durations and its own limits, so that it
//! can reply with a descriptive error. Kind codes are in `0x0100..0x0200`, and are never reused.

mod rules;

pub use self::rules::{Kind, Need};
pub(crate) use self::rules::{Relay, Rules};
use crate::cursor::{DecodeResult, Reader};
use crate::field::{self, Field, Max, Variants};
use crate::frame::{self, Frame, Header};
use crate::lease::{HoldId, HoldOptions, Lease, LeaseKey};
use crate::limit::{CLIENT_ID_BYTES_MAX, REQUEST_WINDOW_MAX, SESSIONS_PER_BATCH_MAX, VALUE_BYTES_MAX};
use crate::list::List;
use crate::membership::MemberChange;
use crate::policy::{Permission, PolicyRequest};
use crate::proxy::{KeepAliveRow, Proxied, UpdateClaim};
use crate::rng::Rng;
use crate::route::NamespaceRequest;
use crate::rows::Rows;
use crate::watch::Watch;
use crate::{
    CellId, Class, Correlation, FeatureLevel, FencingToken, NodeId, Nonce, RequestId, SessionId, SnapshotId,
};

/// Frame kinds of client messages. A reply has the request's kind with [`kind::REPLY`] set.
pub mod kind {
    pub use super::admin_codes::*;
    pub use super::codes::*;
    pub use crate::lease::codes::*;
    pub use crate::membership::codes::*;
    pub use crate::policy::codes::*;
    pub use crate::route::codes::*;

    /// The first frame of a connection.
    pub const HELLO: u16 = 0x0001;
    /// An unsolicited [`crate::reply::Event`].
    pub const EVENT: u16 = 0x0180;
    /// Set in the kind of a reply.
    pub const REPLY: u16 = 0x8000;
}

/// The lock mode, which limits the number of concurrent holders.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Mode {
    /// A single holder.
    #[default]
    Exclusive,
    /// Several holders, all with the same fence.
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

    /// Returns the name used by tools and documentation.
    pub fn name(self) -> &'static str {
        match self {
            Mode::Exclusive => "exclusive",
            Mode::Shared => "shared",
            Mode::Permits(_) => "semaphore",
        }
    }
}

impl<'a> Field<'a> for Mode {
    fn put(&self, out: &mut Vec<u8>) {
        self.permits().put(out);
    }
    fn read(reader: &mut Reader<'a>, _: &'static str) -> DecodeResult<Self> {
        reader.u16("permits").map(Mode::from_permits)
    }
    fn arbitrary(rng: &mut Rng) -> Self {
        Mode::from_permits(u16::arbitrary(rng))
    }
}

structs! {
    /// A session id and the secret that proves ownership of it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct SessionProof {
        /// The session.
        pub session: SessionId,
        /// The nonce that it was opened with.
        pub nonce: Nonce,
    }

    /// The deduplication fields common to all mutating requests.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub struct Mutation<'a> {
        /// The requesting session.
        pub session: SessionId,
        /// The session's sequence number for this request.
        pub request_id: RequestId,
        /// Requests whose final replies the client has received. The cell may discard their results.
        pub seen: Rows<'a, RequestId> as Max<REQUEST_WINDOW_MAX>,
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
        pub value: &'a [u8] as Max<VALUE_BYTES_MAX>,
    }
}

impl<'a> Acquire<'a> {
    /// Creates an exclusive try-lock with no value and no options.
    pub fn exclusive(mutation: Mutation<'a>, name: &'a str) -> Acquire<'a> {
        Acquire { mutation, mode: Mode::Exclusive, wait_ms: 0, options: HoldOptions::NONE, name, value: b"" }
    }
}

requests! {
    /// A client request.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub enum Request<'a> in codes {
        /// Starts a stream to the leader, which answers it. The correlation id is the stream's number.
        /// Repeated with the same number, it tests the stream.
        OpenStream
            = 0x0100 OPEN_STREAM, Class::Release, Need::Nothing, Relay::Never, [StreamOpened];

        /// Opens a session, or returns the one already opened with this nonce.
        OpenSession {
            /// Human-readable client name, such as host and PID.
            client_id: &'a str as Max<CLIENT_ID_BYTES_MAX>,
            /// The requested TTL. The reply contains the granted one.
            ttl_ms: u32,
            /// Makes the request idempotent, and later proves ownership.
            nonce: Nonce,
        } = 0x0101 OPEN_SESSION, Class::Open, Need::LockAnywhere, Relay::Allowed, [Opened];

        /// Attaches sessions to this connection, replacing earlier attachments.
        AttachSessions(sessions: Rows<'a, SessionProof> as Max<SESSIONS_PER_BATCH_MAX>)
            = 0x0102 ATTACH_SESSIONS, Class::Release, Need::ValidCredentials, Relay::Never, [Attached];

        /// Renews the leases of these sessions.
        KeepAlive(sessions: Rows<'a, SessionId> as Max<SESSIONS_PER_BATCH_MAX>)
            = 0x0103 KEEP_ALIVE, Class::Release, Need::ValidCredentials, Relay::Never, [KeptAlive];

        /// Ends the caller's session and releases its locks.
        CloseSession {
            /// The session.
            session: SessionId,
        } = 0x0104 CLOSE_SESSION, Class::Release, Need::Nothing, Relay::Allowed, [Closed];

        /// Ends any session and releases its locks. Intended for operators.
        EndSession {
            /// The session.
            session: SessionId,
        } = 0x0106 END_SESSION, Class::Release, Need::EndSession(session), Relay::Never, [Closed];

        /// Ends the caller's session as expired, because its client has passed the local deadline.
        ExpireSession {
            /// The session.
            session: SessionId,
        } = 0x0107 EXPIRE_SESSION, Class::Release, Need::Nothing, Relay::Allowed, [Done];

        /// Acquires a lock.
        Acquire(acquire: Acquire<'a>)
            = 0x0110 ACQUIRE, Class::Acquire, Need::On(Permission::Lock, acquire.name), Relay::Allowed,
                [Granted, Queued, TimedOut, Cancelled, Lost];

        /// Cancels an acquire, whether it is queued, granted or not yet applied.
        Cancel {
            /// Identifies this request.
            mutation: Mutation<'a>,
            /// The request id of the acquire.
            acquire_id: RequestId,
        } = 0x0111 CANCEL, Class::Release, Need::Nothing, Relay::Never, [Done];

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
        } = 0x0112 RELEASE, Class::Release, Need::Nothing, Relay::Never, [Done, StaleToken];

        /// Replaces the value of a hold or wait.
        SetValue {
            /// Identifies this request.
            mutation: Mutation<'a>,
            /// The request id of the acquire.
            acquire_id: RequestId,
            /// The new value.
            value: &'a [u8] as Max<VALUE_BYTES_MAX>,
        } = 0x0115 SET_VALUE, Class::Acquire, Need::LockAnywhere, Relay::Never, [Done, StaleToken];

        /// Checks whether a token belongs to a live hold.
        CheckToken {
            /// The lock.
            name: &'a str,
            /// The token.
            token: FencingToken,
            /// The expected holder, or 0 for any session.
            session: SessionId,
        } = 0x0120 CHECK_TOKEN, Class::Read, Need::On(Permission::Read, name), Relay::Allowed, [Checked];

        /// Reads a lock's holders and waiters.
        GetLock {
            /// The lock.
            name: &'a str,
        } = 0x0121 GET_LOCK, Class::Read, Need::On(Permission::Read, name), Relay::Allowed, [Lock];

        /// Reads one page of a listing.
        List(list: List<'a>)
            = 0x0122 LIST, Class::Read, Need::for_list(list.target), Relay::Allowed, [Page];

        /// Reads a session's holds and waits.
        GetSession {
            /// The session.
            session: SessionId,
        } = 0x0123 GET_SESSION, Class::Read, Need::ValidCredentials, Relay::Allowed, [Session];

        /// Subscribes to changes. Replies stream with the same correlation id.
        Watch(watch: Watch<'a>)
            = 0x0130 WATCH, Class::Read, Need::On(Permission::Read, watch.path), Relay::Allowed,
                [Changes, Compacted];

        /// Ends a watch of this connection.
        Unwatch {
            /// The correlation id of the `Watch` request.
            watch: Correlation,
        } = 0x0131 UNWATCH, Class::Release, Need::Nothing, Relay::Never, [Done];

        /// Ends any hold, even if the holder still considers its lease valid. Intended for operators.
        Revoke {
            /// The lock.
            name: &'a str,
            /// The holder's session.
            session: SessionId,
            /// The request id of the acquire that made the hold.
            acquire_id: RequestId,
        } = 0x0140 REVOKE, Class::Release, Need::On(Permission::Admin, name), Relay::Never,
            [Done, StaleToken];

        /// Asks a holder to release, without ending its hold.
        RequestRelease(hold: HoldId<'a>)
            = 0x0141 REQUEST_RELEASE, Class::Release, Need::On(Permission::Admin, hold.name), Relay::Never,
                [Done, StaleToken];

        /// Removes the delay that a hold left.
        ClearDelay(hold: HoldId<'a>)
            = 0x0142 CLEAR_DELAY, Class::Release, Need::On(Permission::Admin, hold.name), Relay::Never,
                [Done, StaleToken];

        /// Reads the receiving node's view of the cell's status.
        Status
            = 0x0150 STATUS, Class::Release, Need::ValidCredentials, Relay::Never, [Status];

        /// Reads the receiving node's view of the membership.
        Members
            = 0x0151 MEMBERS, Class::Release, Need::ValidCredentials, Relay::Never, [Members];

        /// A request that a proxy relays. Its caller is authorized separately, and its reply has the inner
        /// kind.
        Proxied(proxied: Proxied<'a>)
            = 0x0170 PROXIED, proxied.request().class(), Need::Nothing, Relay::Never, [];

        /// A proxy's batch of keep-alives. Each caller is authorized separately.
        ProxiedKeepAlive(sessions: Rows<'a, KeepAliveRow<'a>> as Max<SESSIONS_PER_BATCH_MAX>)
            = 0x0171 PROXIED_KEEP_ALIVE, Class::Release, Need::Nothing, Relay::Never, [Renewed];

        /// Changes a hold or wait of a proxied session. Valid only inside [`Request::Proxied`].
        UpdateClaim(update: UpdateClaim<'a>)
            = 0x0172 UPDATE_CLAIM, update.class(), update.need(), Relay::Allowed, [Done, StaleToken];
    }
    nests {
        /// Acquires, renews or releases a lease. Needs no session.
        Lease(Lease<'a, LeaseKey<'a>>),
        /// Administers the cell.
        Admin(AdminRequest<'a>),
        /// Changes the membership. Must be sent to the leader.
        ChangeMembers(MemberChange<'a>),
        /// Reads or replaces the policy.
        Policy(PolicyRequest<'a>),
        /// Lists or moves namespaces.
        Namespace(NamespaceRequest<&'a str>),
    }
}

requests! {
    /// A request that administers a whole cell.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum AdminRequest<'a> in admin_codes {
        /// Ends the post-restore grace period early.
        EndGracePeriod {
            /// The namespace, or empty for all.
            namespace: &'a str,
        } = 0x0143 END_GRACE_PERIOD, Class::Release, Need::ClusterAdmin, Relay::Never, [Done];

        /// Transfers leadership. Must be sent to the leader.
        TransferLeader {
            /// The target, or 0 for the most up-to-date member.
            to: NodeId,
        } = 0x0155 TRANSFER_LEADER, Class::Release, Need::ClusterAdmin, Relay::Never, [Transferred];

        /// Fetches a snapshot chunk from the leader for a backup.
        SaveSnapshot {
            /// The snapshot to read. Index 0 selects one that covers all entries applied so far.
            snapshot: SnapshotId,
            /// Zero-based chunk number. Chunks must be requested in order.
            chunk: u32,
        } = 0x0157 SAVE_SNAPSHOT, Class::Release, Need::ClusterAdmin, Relay::Never,
            [BackupChunk, SnapshotCompacted];

        /// Raises the cell's feature level. Must be sent to the leader.
        RaiseLevel(level: FeatureLevel)
            = 0x015a RAISE_LEVEL, Class::Release, Need::ClusterAdmin, Relay::Never, [Done];
    }
}

impl<'a> Request<'a> {
    /// Returns the frame kind.
    #[inline]
    pub fn kind(&self) -> u16 {
        self.code()
    }

    /// Returns the priority under overload. A relayed request keeps its own.
    #[inline]
    pub fn class(&self) -> Class {
        Rules::class(self)
    }

    /// Returns the condition for executing the request. The cell refines it where it depends on the lock
    /// table.
    #[inline]
    pub fn need(&self) -> Need<'a> {
        Rules::need(self)
    }

    /// Appends the request to `out` as a frame.
    pub fn encode(&self, cell: CellId, correlation: Correlation, out: &mut Vec<u8>) {
        frame::encode(out, Header { kind: self.kind(), cell, correlation }, |out| self.put_fields(out));
    }

    /// Decodes a request.
    ///
    /// # Errors
    /// Fails if the frame has a different kind or a malformed body.
    pub fn decode(frame: &Frame<'a>) -> DecodeResult<Request<'a>> {
        field::decode_variant(frame.header.kind, frame.body)
    }
}
