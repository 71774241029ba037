//! Log entry payloads, each holding one command for the lock table (`docs/reference/semantics.md`).
//!
//! A payload is a feature level (`u16`), a kind (`u16`) and the fields of that kind. The level is the one
//! that a cell needs for the entry: that which introduced its layout, or the target of a raise.
//! Unknown levels and kinds fail to decode, so they never reach the table.

use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::lease::{HoldId, KeyHash, Lease, LeaseAction};
use crate::limit::{
    CLIENT_ID_BYTES_MAX, NAME_BYTES_MAX, PRINCIPAL_BYTES_MAX, SESSIONS_PER_BATCH_MAX, VALUE_BYTES_MAX,
};
use crate::membership::Members;
use crate::policy::PolicyPart;
use crate::proxy::UpdateClaim;
use crate::reply::EndReason;
use crate::request::{Acquire, Mutation};
use crate::route::MoveStep;
use crate::rows::{Row, Rows};
use crate::{FeatureLevel, FencingToken, Nonce, RequestId, SessionId};

/// Command kind codes.
pub mod kind {
    /// [`super::Command::Noop`].
    pub const NOOP: u16 = 0x0000;
    /// [`super::Command::OpenSession`].
    pub const OPEN_SESSION: u16 = 0x0001;
    /// [`super::Command::Acquire`].
    pub const ACQUIRE: u16 = 0x0010;
    /// [`super::Command::Cancel`].
    pub const CANCEL: u16 = 0x0011;
    /// [`super::Command::Release`].
    pub const RELEASE: u16 = 0x0012;
    /// [`super::Command::SetValue`].
    pub const SET_VALUE: u16 = 0x0015;
    /// [`super::LeaseAction::Acquire`].
    pub const ACQUIRE_LEASE: u16 = 0x0016;
    /// [`super::LeaseAction::Renew`].
    pub const RENEW_LEASE: u16 = 0x0017;
    /// [`super::LeaseAction::Release`].
    pub const RELEASE_LEASE: u16 = 0x0018;
    /// [`super::Command::RequestRelease`].
    pub const REQUEST_RELEASE: u16 = 0x0019;
    /// [`super::Command::EndSessions`].
    pub const END_SESSIONS: u16 = 0x0021;
    /// [`super::Command::Reap`].
    pub const REAP: u16 = 0x0022;
    /// [`super::Command::ClearDelay`].
    pub const CLEAR_DELAY: u16 = 0x0023;
    /// [`super::Command::EndHold`].
    pub const END_HOLD: u16 = 0x0024;
    /// [`super::Command::SessionsSilent`].
    pub const SESSIONS_SILENT: u16 = 0x0025;
    /// [`super::Command::SessionsReturned`].
    pub const SESSIONS_RETURNED: u16 = 0x0026;
    /// [`super::Command::Tick`].
    pub const TICK: u16 = 0x0027;
    /// [`super::Command::EndGracePeriod`].
    pub const END_GRACE_PERIOD: u16 = 0x0028;
    /// [`super::Command::Members`].
    pub const MEMBERS: u16 = 0x0041;
    /// [`super::Command::RaiseLevel`].
    pub const RAISE_LEVEL: u16 = 0x0042;
    /// [`super::Command::Policy`].
    pub const POLICY: u16 = 0x0050;
    /// [`super::Command::DenyWait`].
    pub const DENY_WAIT: u16 = 0x0051;
    /// [`super::Command::OpenSession`] with `is_proxied`.
    pub const OPEN_PROXIED_SESSION: u16 = 0x0060;
    /// [`super::Command::UpdateClaim`].
    pub const UPDATE_CLAIM: u16 = 0x0061;
    /// [`super::Command::Move`].
    pub const MOVE: u16 = 0x0070;
    /// [`super::Command::TestMarker`].
    pub const TEST_MARKER: u16 = 0x7f00;
}

/// An increment to a session's logged time without keep-alives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Silence {
    /// The session.
    pub session: SessionId,
    /// Milliseconds to add.
    pub ms: u32,
}

impl Row<'_> for Silence {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.session.0);
        out.put_u32(self.ms);
    }
    fn read(reader: &mut Reader<'_>) -> DecodeResult<Silence> {
        Ok(Silence { session: SessionId(reader.u64("session")?), ms: reader.u32("ms")? })
    }
}

/// A replicated command for the lock table.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Command<'a> {
    /// The no-op entry that starts a leader's term.
    Noop,
    /// Opens a session, or returns the one already opened with this nonce.
    OpenSession {
        /// Human-readable client name.
        client_id: &'a str,
        /// The requested TTL.
        ttl_ms: u32,
        /// The client's nonce, [hashed](Nonce::hashed).
        nonce: Nonce,
        /// The name of the session's owner, or empty for `anonymous`.
        principal: &'a str,
        /// Whether the session is used through proxies.
        is_proxied: bool,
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
        /// The token of the hold.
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
    /// Changes a hold or wait of a proxied session.
    UpdateClaim(UpdateClaim<'a>),
    /// Acquires, renews or releases a lease.
    Lease(Lease<'a, KeyHash>),
    /// Asks a holder to release, without ending its hold.
    RequestRelease(HoldId<'a>),
    /// Removes the delay that a hold left.
    ClearDelay(HoldId<'a>),
    /// Ends sessions immediately and irrevocably.
    EndSessions {
        /// Must be `Expired`, `Closed` or `Revoked`.
        reason: EndReason,
        /// The sessions, in reap order.
        sessions: Rows<'a, SessionId>,
    },
    /// Runs the next slice of due timers, reaping and pending promotions.
    Reap {
        /// The number of transitions to make, which the table clamps to its limits.
        budget: u32,
    },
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
    },
    /// Records time during which the leader received no keep-alives from these sessions.
    SessionsSilent {
        /// The increment for each session.
        silences: Rows<'a, Silence>,
    },
    /// Resets the logged silence of sessions whose keep-alives have resumed.
    SessionsReturned {
        /// The sessions.
        sessions: Rows<'a, SessionId>,
    },
    /// Advances cell time, and fires the timers that become due.
    Tick {
        /// Time since the leader's previous tick, or since its election.
        elapsed_ms: u32,
        /// The leader's Unix time in milliseconds, or 0 if unknown. Used only for display.
        wall_ms: u64,
    },
    /// A step of a namespace move.
    Move(MoveStep<'a>),
    /// Ends the post-restore grace period early.
    EndGracePeriod,
    /// Sets the cell's membership. It takes effect for quorums as soon as it is appended.
    Members(Members<'a>),
    /// Raises the cell's feature level, unless it is at least this already.
    RaiseLevel(FeatureLevel),
    /// Increments a counter that exists only at [`FeatureLevel::TEST`].
    TestMarker,
    /// Stages a part of a policy, and installs the policy with its last part.
    Policy(PolicyPart<'a>),
    /// Cancels a wait that the policy no longer permits.
    DenyWait {
        /// The waiting session.
        session: SessionId,
        /// The request id of its acquire.
        acquire_id: RequestId,
    },
}

impl<'a> Command<'a> {
    /// Returns the command's kind code.
    pub fn kind(&self) -> u16 {
        match self {
            Command::Noop => kind::NOOP,
            Command::OpenSession { is_proxied: false, .. } => kind::OPEN_SESSION,
            Command::OpenSession { is_proxied: true, .. } => kind::OPEN_PROXIED_SESSION,
            Command::UpdateClaim(_) => kind::UPDATE_CLAIM,
            Command::Acquire(_) => kind::ACQUIRE,
            Command::Cancel { .. } => kind::CANCEL,
            Command::Release { .. } => kind::RELEASE,
            Command::SetValue { .. } => kind::SET_VALUE,
            Command::Lease(lease) => match lease.action {
                LeaseAction::Acquire(_) => kind::ACQUIRE_LEASE,
                LeaseAction::Renew { .. } => kind::RENEW_LEASE,
                LeaseAction::Release => kind::RELEASE_LEASE,
            },
            Command::RequestRelease(_) => kind::REQUEST_RELEASE,
            Command::ClearDelay(_) => kind::CLEAR_DELAY,
            Command::EndSessions { .. } => kind::END_SESSIONS,
            Command::Reap { .. } => kind::REAP,
            Command::EndHold { .. } => kind::END_HOLD,
            Command::Tick { .. } => kind::TICK,
            Command::SessionsSilent { .. } => kind::SESSIONS_SILENT,
            Command::SessionsReturned { .. } => kind::SESSIONS_RETURNED,
            Command::EndGracePeriod => kind::END_GRACE_PERIOD,
            Command::Move(_) => kind::MOVE,
            Command::Members(_) => kind::MEMBERS,
            Command::RaiseLevel(_) => kind::RAISE_LEVEL,
            Command::TestMarker => kind::TEST_MARKER,
            Command::Policy(_) => kind::POLICY,
            Command::DenyWait { .. } => kind::DENY_WAIT,
        }
    }

    /// Returns the feature level that a node must support to store this command.
    pub fn level(&self) -> FeatureLevel {
        match self {
            Command::RaiseLevel(level) => *level,
            Command::TestMarker => FeatureLevel::TEST,
            _ => FeatureLevel::FIRST,
        }
    }

    /// Appends the encoded payload to `out`.
    ///
    /// # Panics
    /// Panics if a field exceeds its hard limit or a reason is not valid for the command.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u16(self.level().0);
        out.put_u16(self.kind());
        match self {
            Command::Noop | Command::EndGracePeriod | Command::RaiseLevel(_) | Command::TestMarker => {}
            Command::Reap { budget } => out.put_u32(*budget),
            Command::OpenSession { client_id, ttl_ms, nonce, principal, is_proxied: _ } => {
                assert!(client_id.len() <= CLIENT_ID_BYTES_MAX, "client id too long");
                out.put_bytes(client_id.as_bytes());
                out.put_u32(*ttl_ms);
                out.put(&nonce.0);
                out.put_bytes(principal.as_bytes());
            }
            Command::Acquire(acquire) => acquire.put(out),
            Command::Cancel { mutation, acquire_id } => {
                mutation.put(out);
                out.put_u64(acquire_id.0);
            }
            Command::Release { mutation, acquire_id, name, token } => {
                assert!(name.len() <= NAME_BYTES_MAX, "name too long");
                mutation.put(out);
                out.put_u64(acquire_id.0);
                out.put_bytes(name.as_bytes());
                out.put_u64(token.0);
            }
            Command::SetValue { mutation, acquire_id, value } => {
                assert!(value.len() <= VALUE_BYTES_MAX, "value too long");
                mutation.put(out);
                out.put_u64(acquire_id.0);
                out.put_bytes(value);
            }
            Command::UpdateClaim(update) => update.put(out),
            Command::Lease(lease) => {
                lease.put(out);
                if let LeaseAction::Acquire(acquire) = lease.action {
                    out.put_bytes(acquire.principal.as_bytes());
                }
            }
            Command::RequestRelease(hold) | Command::ClearDelay(hold) => hold.put(out),
            Command::EndSessions { reason, sessions } => {
                assert!(ends_sessions(*reason), "{} does not end a session", reason.name());
                assert!(sessions.len() <= SESSIONS_PER_BATCH_MAX, "too many sessions in batch");
                out.put_u8(*reason as u8);
                sessions.put(out);
            }
            Command::EndHold { session, acquire_id, name, reason } => {
                assert!(name.len() <= NAME_BYTES_MAX, "name too long");
                assert!(ends_holds(*reason), "{} is not a valid reason for EndHold", reason.name());
                out.put_u64(session.0);
                out.put_u64(acquire_id.0);
                out.put_bytes(name.as_bytes());
                out.put_u8(*reason as u8);
            }
            Command::Tick { elapsed_ms, wall_ms } => {
                out.put_u32(*elapsed_ms);
                out.put_u64(*wall_ms);
            }
            Command::SessionsSilent { silences } => {
                assert!(silences.len() <= SESSIONS_PER_BATCH_MAX, "too many sessions in batch");
                silences.put(out);
            }
            Command::SessionsReturned { sessions } => {
                assert!(sessions.len() <= SESSIONS_PER_BATCH_MAX, "too many sessions in batch");
                sessions.put(out);
            }
            Command::Move(step) => step.put(out),
            Command::Members(members) => members.put(out),
            Command::Policy(part) => part.put(out),
            Command::DenyWait { session, acquire_id } => {
                out.put_u64(session.0);
                out.put_u64(acquire_id.0);
            }
        }
    }

    /// Decodes a payload.
    ///
    /// # Errors
    /// Fails if the feature level or kind is unknown, or the fields are malformed.
    pub fn decode(payload: &'a [u8]) -> DecodeResult<Command<'a>> {
        let mut reader = Reader::new(payload);
        let level = FeatureLevel::read_known(&mut reader)?;
        let kind = reader.u16("kind")?;
        let command = Command::read(level, kind, &mut reader)?;
        reader.finish()?;
        if command.level() != level {
            return Err(DecodeError::Invalid("feature_level"));
        }
        Ok(command)
    }

    fn read(level: FeatureLevel, kind: u16, reader: &mut Reader<'a>) -> DecodeResult<Command<'a>> {
        Ok(match kind {
            kind::NOOP => Command::Noop,
            kind::OPEN_SESSION | kind::OPEN_PROXIED_SESSION => Command::OpenSession {
                client_id: reader.text(CLIENT_ID_BYTES_MAX, "client_id")?,
                ttl_ms: reader.u32("ttl_ms")?,
                nonce: Nonce(reader.bytes16("nonce")?),
                principal: reader.text(PRINCIPAL_BYTES_MAX, "principal")?,
                is_proxied: kind == kind::OPEN_PROXIED_SESSION,
            },
            kind::UPDATE_CLAIM => Command::UpdateClaim(UpdateClaim::read(reader)?),
            kind::ACQUIRE => Command::Acquire(Acquire::read(reader)?),
            kind::CANCEL => Command::Cancel {
                mutation: Mutation::read(reader)?,
                acquire_id: RequestId(reader.u64("acquire_id")?),
            },
            kind::RELEASE => Command::Release {
                mutation: Mutation::read(reader)?,
                acquire_id: RequestId(reader.u64("acquire_id")?),
                name: reader.text(NAME_BYTES_MAX, "name")?,
                token: FencingToken(reader.u64("token")?),
            },
            kind::SET_VALUE => Command::SetValue {
                mutation: Mutation::read(reader)?,
                acquire_id: RequestId(reader.u64("acquire_id")?),
                value: reader.bytes(VALUE_BYTES_MAX, "value")?,
            },
            kind::ACQUIRE_LEASE => {
                let lease = Lease::read_acquire(reader)?;
                Command::Lease(lease.with_principal(reader.text(PRINCIPAL_BYTES_MAX, "principal")?))
            }
            kind::RENEW_LEASE => Command::Lease(Lease::read_renew(reader)?),
            kind::RELEASE_LEASE => Command::Lease(Lease::read_release(reader)?),
            kind::REQUEST_RELEASE => Command::RequestRelease(HoldId::read(reader)?),
            kind::CLEAR_DELAY => Command::ClearDelay(HoldId::read(reader)?),
            kind::END_SESSIONS => {
                let reason = EndReason::read(reader)?;
                if !ends_sessions(reason) {
                    return Err(DecodeError::Invalid("reason"));
                }
                let sessions = Rows::read(reader, SESSIONS_PER_BATCH_MAX, "sessions")?;
                Command::EndSessions { reason, sessions }
            }
            kind::REAP => Command::Reap { budget: reader.u32("budget")? },
            kind::END_HOLD => {
                let (session, acquire_id) =
                    (SessionId(reader.u64("session")?), RequestId(reader.u64("acquire_id")?));
                let name = reader.text(NAME_BYTES_MAX, "name")?;
                let reason = EndReason::read(reader)?;
                if !ends_holds(reason) {
                    return Err(DecodeError::Invalid("reason"));
                }
                Command::EndHold { session, acquire_id, name, reason }
            }
            kind::TICK => {
                Command::Tick { elapsed_ms: reader.u32("elapsed_ms")?, wall_ms: reader.u64("wall_ms")? }
            }
            kind::SESSIONS_SILENT => {
                Command::SessionsSilent { silences: Rows::read(reader, SESSIONS_PER_BATCH_MAX, "silences")? }
            }
            kind::SESSIONS_RETURNED => Command::SessionsReturned {
                sessions: Rows::read(reader, SESSIONS_PER_BATCH_MAX, "sessions")?,
            },
            kind::END_GRACE_PERIOD => Command::EndGracePeriod,
            kind::MOVE => Command::Move(MoveStep::read(reader)?),
            kind::MEMBERS => Command::Members(Members::read(reader)?),
            kind::RAISE_LEVEL => Command::RaiseLevel(level),
            kind::TEST_MARKER => Command::TestMarker,
            kind::POLICY => Command::Policy(PolicyPart::read(reader)?),
            kind::DENY_WAIT => Command::DenyWait {
                session: SessionId(reader.u64("session")?),
                acquire_id: RequestId(reader.u64("acquire_id")?),
            },
            unknown => return Err(DecodeError::UnknownKind(unknown)),
        })
    }
}

fn ends_sessions(reason: EndReason) -> bool {
    match reason {
        EndReason::Expired | EndReason::Closed | EndReason::Revoked => true,
        EndReason::Released | EndReason::Cancelled | EndReason::MaxHold => false,
    }
}

fn ends_holds(reason: EndReason) -> bool {
    match reason {
        EndReason::Revoked => true,
        EndReason::Released
        | EndReason::Cancelled
        | EndReason::Expired
        | EndReason::Closed
        | EndReason::MaxHold => false,
    }
}

#[cfg(test)]
mod tests;
