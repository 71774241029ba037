//! Log entry payloads, each holding one command for the lock table (`docs/reference/semantics.md`).
//!
//! A payload is a feature level (`u16`), a kind (`u16`) and the fields of that kind. The level is the one
//! that a cell needs for the entry: that which introduced its layout, or the target of a raise.
//! Unknown levels and kinds fail to decode, so they never reach the table.

use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::field::{self, Max, Omitted, Variants, pick};
use crate::lease::{HoldId, KeyHash, Lease};
use crate::limit::{
    CLIENT_ID_BYTES_MAX, NAME_BYTES_MAX, PRINCIPAL_BYTES_MAX, SESSIONS_PER_BATCH_MAX, VALUE_BYTES_MAX,
};
use crate::membership::Members;
use crate::policy::PolicyPart;
use crate::proxy::UpdateClaim;
use crate::reply::EndReason;
use crate::request::{Acquire, Mutation};
use crate::rng::Rng;
use crate::route::MoveStep;
use crate::rows::Rows;
use crate::{FeatureLevel, FencingToken, Nonce, RequestId, SessionId};

/// Command kind codes.
pub mod kind {
    pub use super::admin_codes::*;
    pub use super::codes::*;
    pub use super::session_codes::*;
    pub use super::time_codes::*;
    pub use crate::lease::entry_codes::*;

    /// [`super::SessionCommand::OpenSession`] with `is_proxied`.
    pub const OPEN_PROXIED_SESSION: u16 = 0x0060;
}

/// The valid reasons of [`SessionCommand::EndSessions`].
const SESSION_END_REASONS: [EndReason; 3] = [EndReason::Expired, EndReason::Closed, EndReason::Revoked];

structs! {
    /// An increment to a session's logged time without keep-alives.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Silence {
        /// The session.
        pub session: SessionId,
        /// Milliseconds to add.
        pub ms: u32,
    }
}

variants! {
    /// A replicated command for the lock table.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub enum Command<'a>: u16 as "kind" in codes {
        /// The no-op entry that starts a leader's term.
        Noop = 0x0000 NOOP,
        /// Acquires a lock.
        Acquire(acquire: Acquire<'a>) = 0x0010 ACQUIRE,
        /// Cancels an acquire, whether it is queued, granted or not yet applied.
        Cancel {
            /// Identifies this request.
            mutation: Mutation<'a>,
            /// The request id of the acquire.
            acquire_id: RequestId,
        } = 0x0011 CANCEL,
        /// Releases a hold.
        Release {
            /// Identifies this request.
            mutation: Mutation<'a>,
            /// The request id of the acquire.
            acquire_id: RequestId,
            /// The lock.
            name: &'a str,
            /// The token of the hold.
            token: FencingToken,
        } = 0x0012 RELEASE,
        /// Replaces the value of a hold or wait.
        SetValue {
            /// Identifies this request.
            mutation: Mutation<'a>,
            /// The request id of the acquire.
            acquire_id: RequestId,
            /// The new value.
            value: &'a [u8] as Max<VALUE_BYTES_MAX>,
        } = 0x0015 SET_VALUE,
        /// Sets the cell's membership. It takes effect for quorums as soon as it is appended.
        Members(members: Members<'a>) = 0x0041 MEMBERS,
        /// Changes a hold or wait of a proxied session.
        UpdateClaim(update: UpdateClaim<'a>) = 0x0061 UPDATE_CLAIM,
        /// A step of a namespace move.
        Move(step: MoveStep<'a>) = 0x0070 MOVE,
    }
    nests {
        /// Acquires, renews or releases a lease.
        Lease(Lease<'a, KeyHash>),
        /// Opens, ends or times sessions.
        Session(SessionCommand<'a>),
        /// Runs timers.
        Time(TimeCommand),
        /// Carries out an operator's request.
        Admin(AdminCommand<'a>),
    }
}

variants! {
    /// A command about the lifetime of sessions.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub enum SessionCommand<'a>: u16 as "kind" in session_codes {
        /// Opens a session, or returns the one already opened with this nonce.
        OpenSession {
            /// Human-readable client name.
            client_id: &'a str as Max<CLIENT_ID_BYTES_MAX>,
            /// The requested TTL.
            ttl_ms: u32,
            /// The client's nonce, [hashed](Nonce::hashed).
            nonce: Nonce,
            /// The name of the session's owner, or empty for `anonymous`.
            principal: &'a str as Max<PRINCIPAL_BYTES_MAX>,
            /// Whether the session is used through proxies. The kind encodes this.
            is_proxied: bool as Omitted,
        } = 0x0001 OPEN_SESSION,
        /// Ends sessions immediately and irrevocably.
        EndSessions {
            /// Must be `Expired`, `Closed` or `Revoked`.
            reason: EndReason,
            /// The sessions, in reap order.
            sessions: Rows<'a, SessionId> as Max<SESSIONS_PER_BATCH_MAX>,
        } = 0x0021 END_SESSIONS,
        /// Records time during which the leader received no keep-alives from these sessions.
        SessionsSilent {
            /// The increment for each session.
            silences: Rows<'a, Silence> as Max<SESSIONS_PER_BATCH_MAX>,
        } = 0x0025 SESSIONS_SILENT,
        /// Resets the logged silence of sessions whose keep-alives have resumed.
        SessionsReturned {
            /// The sessions.
            sessions: Rows<'a, SessionId> as Max<SESSIONS_PER_BATCH_MAX>,
        } = 0x0026 SESSIONS_RETURNED,
    }
}

variants! {
    /// A command with which the leader runs timers and deferred work.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub enum TimeCommand: u16 as "kind" in time_codes {
        /// Runs the next slice of due timers, reaping and pending promotions.
        Reap {
            /// The number of transitions to make, which the table clamps to its limits.
            budget: u32,
        } = 0x0022 REAP,
        /// Advances cell time, and fires the timers that become due.
        Tick {
            /// Time since the leader's previous tick, or since its election.
            elapsed_ms: u32,
            /// The leader's Unix time in milliseconds, or 0 if unknown. It sets the token floor, but no timer.
            wall_ms: u64,
        } = 0x0027 TICK,
    }
}

variants! {
    /// A command that results from an operator's request.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub enum AdminCommand<'a>: u16 as "kind" in admin_codes {
        /// Asks a holder to release, without ending its hold.
        RequestRelease(hold: HoldId<'a>) = 0x0019 REQUEST_RELEASE,
        /// Removes the delay that a hold left.
        ClearDelay(hold: HoldId<'a>) = 0x0023 CLEAR_DELAY,
        /// Ends a hold, even if the holder still considers its lease valid.
        EndHold {
            /// The holder's session.
            session: SessionId,
            /// The request id of the acquire that made the hold.
            acquire_id: RequestId,
            /// The lock.
            name: &'a str,
            /// Must be `Revoked`.
            reason: EndReason,
        } = 0x0024 END_HOLD,
        /// Ends the post-restore grace period early.
        EndGracePeriod {
            /// The namespace, or empty for all.
            namespace: &'a str,
        } = 0x0028 END_GRACE_PERIOD,
        /// Raises the cell's feature level, unless it is at least this already. The entry's level encodes it.
        RaiseLevel(level: FeatureLevel as Omitted) = 0x0042 RAISE_LEVEL,
        /// Stages a part of a policy, and installs the policy with its last part.
        Policy(part: PolicyPart<'a>) = 0x0050 POLICY,
        /// Cancels a wait that the policy no longer permits.
        DenyWait {
            /// The waiting session.
            session: SessionId,
            /// The request id of its acquire.
            acquire_id: RequestId,
        } = 0x0051 DENY_WAIT,
        /// Increments a counter that exists only at [`FeatureLevel::TEST`].
        TestMarker = 0x7f00 TEST_MARKER,
    }
}

impl<'a> Command<'a> {
    /// Returns the command's kind code.
    pub fn kind(&self) -> u16 {
        match self {
            Command::Session(SessionCommand::OpenSession { is_proxied: true, .. }) => {
                kind::OPEN_PROXIED_SESSION
            }
            _ => self.code(),
        }
    }

    /// Returns the name of a kind, such as `open-session`, or `None` if this build does not know it.
    pub fn kind_name(kind: u16) -> Option<String> {
        let constant =
            if kind == kind::OPEN_PROXIED_SESSION { "OPEN_PROXIED_SESSION" } else { Command::name_of(kind)? };
        Some(constant.to_ascii_lowercase().replace('_', "-"))
    }

    /// Returns the feature level that a node must support to store this command.
    pub fn level(&self) -> FeatureLevel {
        match self {
            Command::Admin(AdminCommand::RaiseLevel(level)) => *level,
            Command::Admin(AdminCommand::TestMarker) => FeatureLevel::TEST,
            _ => FeatureLevel::FIRST,
        }
    }

    /// Appends the encoded payload to `out`.
    ///
    /// # Panics
    /// Panics if a field exceeds its hard limit or a reason is not valid for the command.
    pub fn encode(&self, out: &mut Vec<u8>) {
        assert!(self.is_within_limits(), "a field of kind {:#06x} exceeds its limit", self.kind());
        assert!(self.has_valid_reason(), "invalid reason in {self:?}");
        out.put_u16(self.level().0);
        out.put_u16(self.kind());
        self.put_fields(out);
    }

    /// Decodes a payload.
    ///
    /// # Errors
    /// Fails if the feature level or kind is unknown, or the fields are malformed.
    pub fn decode(payload: &'a [u8]) -> DecodeResult<Command<'a>> {
        let mut reader = Reader::new(payload);
        let level = FeatureLevel::read_known(&mut reader)?;
        let kind = reader.u16("kind")?;
        let opens_proxied = kind == kind::OPEN_PROXIED_SESSION;
        let code = if opens_proxied { kind::OPEN_SESSION } else { kind };
        let mut command = field::decode_variant(code, reader.take_rest())?;
        match &mut command {
            Command::Session(SessionCommand::OpenSession { is_proxied, .. }) => *is_proxied = opens_proxied,
            Command::Admin(AdminCommand::RaiseLevel(target)) => *target = level,
            _ => {}
        }
        if !command.has_valid_reason() {
            return Err(DecodeError::Invalid("reason"));
        }
        if command.level() != level {
            return Err(DecodeError::Invalid("feature_level"));
        }
        Ok(command)
    }

    /// Generates a valid command for tests and fuzzers. The data that it borrows is leaked.
    pub fn arbitrary(rng: &mut Rng) -> Command<'a> {
        let mut command = Command::arbitrary_variant(rng);
        match &mut command {
            Command::Session(SessionCommand::OpenSession { is_proxied, .. }) => *is_proxied = rng.percent(50),
            Command::Session(SessionCommand::EndSessions { reason, .. }) => {
                *reason = pick(rng, &SESSION_END_REASONS)
            }
            Command::Admin(AdminCommand::EndHold { reason, .. }) => *reason = EndReason::Revoked,
            Command::Admin(AdminCommand::RaiseLevel(level)) => {
                *level = pick(rng, &[FeatureLevel::FIRST, FeatureLevel::TEST])
            }
            _ => {}
        }
        command
    }

    fn has_valid_reason(&self) -> bool {
        match self {
            Command::Session(SessionCommand::EndSessions { reason, .. }) => {
                SESSION_END_REASONS.contains(reason)
            }
            Command::Admin(AdminCommand::EndHold { reason, .. }) => *reason == EndReason::Revoked,
            _ => true,
        }
    }

    /// An entry that cannot be decoded would halt every replica, so this checks the fields that the leader
    /// assembles.
    fn is_within_limits(&self) -> bool {
        match self {
            Command::Release { name, .. } | Command::Admin(AdminCommand::EndHold { name, .. }) => {
                name.len() <= NAME_BYTES_MAX
            }
            Command::SetValue { value, .. } => value.len() <= VALUE_BYTES_MAX,
            Command::Session(command) => match command {
                SessionCommand::OpenSession { client_id, .. } => client_id.len() <= CLIENT_ID_BYTES_MAX,
                SessionCommand::SessionsSilent { silences } => silences.len() <= SESSIONS_PER_BATCH_MAX,
                SessionCommand::EndSessions { sessions, .. }
                | SessionCommand::SessionsReturned { sessions } => sessions.len() <= SESSIONS_PER_BATCH_MAX,
            },
            _ => true,
        }
    }
}

#[cfg(test)]
mod tests;
