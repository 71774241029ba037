//! Log entry payloads, each holding one command for the lock table (`docs/SEMANTICS.md`).
//!
//! A payload is a feature level (`u16`), a kind (`u16`) and the fields of that kind. Its meaning never
//! changes within a feature level. Unknown levels and kinds fail to decode, so they never reach the table.

use crate::cursor::{DecodeError, DecodeResult, Reader, Writer};
use crate::frame::LEVEL;
use crate::limit::{CLIENT_ID_BYTES_MAX, NAME_BYTES_MAX, SESSIONS_PER_BATCH_MAX, VALUE_BYTES_MAX};
use crate::membership::Members;
use crate::policy::{PolicyPart, PrincipalId};
use crate::reply::EndReason;
use crate::request::{Acquire, Mutation};
use crate::rows::{Row, Rows};
use crate::{FencingToken, Nonce, RequestId, SessionId};

/// Command kind codes. Gaps are reserved for future commands.
pub mod kind {
    /// [`super::Command::Noop`].
    pub const NOOP: u16 = 0x0000;
    /// [`super::Command::OpenSession`].
    pub const OPEN_SESSION: u16 = 0x0001;
    // Reserved: 0x0002 SetTtl
    /// [`super::Command::Acquire`].
    pub const ACQUIRE: u16 = 0x0010;
    /// [`super::Command::Cancel`].
    pub const CANCEL: u16 = 0x0011;
    /// [`super::Command::Release`].
    pub const RELEASE: u16 = 0x0012;
    // Reserved: 0x0013 Downgrade, 0x0014 Upgrade
    /// [`super::Command::SetValue`].
    pub const SET_VALUE: u16 = 0x0015;
    // Reserved: 0x0016 request that a holder releases
    /// [`super::Command::CancelWait`].
    pub const CANCEL_WAIT: u16 = 0x0020;
    /// [`super::Command::EndSessions`].
    pub const END_SESSIONS: u16 = 0x0021;
    /// [`super::Command::Reap`].
    pub const REAP: u16 = 0x0022;
    // Reserved: 0x0023 EndLockDelay
    /// [`super::Command::EndHold`].
    pub const END_HOLD: u16 = 0x0024;
    /// [`super::Command::SessionsSilent`].
    pub const SESSIONS_SILENT: u16 = 0x0025;
    /// [`super::Command::SessionsReturned`].
    pub const SESSIONS_RETURNED: u16 = 0x0026;
    /// [`super::Command::Clock`].
    pub const CLOCK: u16 = 0x0027;
    /// [`super::Command::EndGracePeriod`].
    pub const END_GRACE_PERIOD: u16 = 0x0028;
    // Reserved: 0x0040 ChangeConfig
    /// [`super::Command::Members`].
    pub const MEMBERS: u16 = 0x0041;
    // Reserved: 0x0042 routing table
    /// [`super::Command::Policy`].
    pub const POLICY: u16 = 0x0050;
    /// [`super::Command::DenyWait`].
    pub const DENY_WAIT: u16 = 0x0051;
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
        /// The session's owner.
        principal: PrincipalId,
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
    /// Removes a wait that timed out on the leader.
    CancelWait {
        /// The waiting session.
        session: SessionId,
        /// The request id of its acquire.
        acquire_id: RequestId,
    },
    /// Ends sessions immediately and irrevocably.
    EndSessions {
        /// Must be `Expired`, `Closed` or `Revoked`.
        reason: EndReason,
        /// The sessions, in reap order.
        sessions: Rows<'a, SessionId>,
    },
    /// Runs the next slice of reaping and pending promotions.
    Reap,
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
    /// Records the leader's wall clock. Used only for display, never for decisions.
    Clock {
        /// Unix time in milliseconds.
        wall_ms: u64,
    },
    /// Ends the post-restore grace period, once all earlier leases must have expired.
    EndGracePeriod,
    /// Sets the cell's membership. It takes effect for quorums as soon as it is appended.
    Members(Members<'a>),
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
            Command::OpenSession { .. } => kind::OPEN_SESSION,
            Command::Acquire(_) => kind::ACQUIRE,
            Command::Cancel { .. } => kind::CANCEL,
            Command::Release { .. } => kind::RELEASE,
            Command::SetValue { .. } => kind::SET_VALUE,
            Command::CancelWait { .. } => kind::CANCEL_WAIT,
            Command::EndSessions { .. } => kind::END_SESSIONS,
            Command::Reap => kind::REAP,
            Command::EndHold { .. } => kind::END_HOLD,
            Command::Clock { .. } => kind::CLOCK,
            Command::SessionsSilent { .. } => kind::SESSIONS_SILENT,
            Command::SessionsReturned { .. } => kind::SESSIONS_RETURNED,
            Command::EndGracePeriod => kind::END_GRACE_PERIOD,
            Command::Members(_) => kind::MEMBERS,
            Command::Policy(_) => kind::POLICY,
            Command::DenyWait { .. } => kind::DENY_WAIT,
        }
    }

    /// Appends the encoded payload to `out`.
    ///
    /// # Panics
    /// Panics if a field exceeds its hard limit or a reason is not valid for the command.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u16(LEVEL.0);
        out.put_u16(self.kind());
        match self {
            Command::Noop | Command::Reap | Command::EndGracePeriod => {}
            Command::OpenSession { client_id, ttl_ms, nonce, principal } => {
                assert!(client_id.len() <= CLIENT_ID_BYTES_MAX, "client id too long");
                out.put_bytes(client_id.as_bytes());
                out.put_u32(*ttl_ms);
                out.put(&nonce.0);
                out.put_u64(principal.0);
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
            Command::CancelWait { session, acquire_id } => {
                out.put_u64(session.0);
                out.put_u64(acquire_id.0);
            }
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
            Command::Clock { wall_ms } => out.put_u64(*wall_ms),
            Command::SessionsSilent { silences } => {
                assert!(silences.len() <= SESSIONS_PER_BATCH_MAX, "too many sessions in batch");
                silences.put(out);
            }
            Command::SessionsReturned { sessions } => {
                assert!(sessions.len() <= SESSIONS_PER_BATCH_MAX, "too many sessions in batch");
                sessions.put(out);
            }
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
        let level = reader.u16("feature_level")?;
        if level != LEVEL.0 {
            return Err(DecodeError::UnknownLevel(level));
        }
        let kind = reader.u16("kind")?;
        let command = Command::read(kind, &mut reader)?;
        reader.finish()?;
        Ok(command)
    }

    fn read(kind: u16, reader: &mut Reader<'a>) -> DecodeResult<Command<'a>> {
        Ok(match kind {
            kind::NOOP => Command::Noop,
            kind::OPEN_SESSION => Command::OpenSession {
                client_id: reader.text(CLIENT_ID_BYTES_MAX, "client_id")?,
                ttl_ms: reader.u32("ttl_ms")?,
                nonce: Nonce(reader.bytes16("nonce")?),
                principal: PrincipalId(reader.u64("principal")?),
            },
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
            kind::CANCEL_WAIT => Command::CancelWait {
                session: SessionId(reader.u64("session")?),
                acquire_id: RequestId(reader.u64("acquire_id")?),
            },
            kind::END_SESSIONS => {
                let reason = EndReason::read(reader)?;
                if !ends_sessions(reason) {
                    return Err(DecodeError::Invalid("reason"));
                }
                let sessions = Rows::read(reader, SESSIONS_PER_BATCH_MAX, "sessions")?;
                Command::EndSessions { reason, sessions }
            }
            kind::REAP => Command::Reap,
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
            kind::CLOCK => Command::Clock { wall_ms: reader.u64("wall_ms")? },
            kind::SESSIONS_SILENT => {
                Command::SessionsSilent { silences: Rows::read(reader, SESSIONS_PER_BATCH_MAX, "silences")? }
            }
            kind::SESSIONS_RETURNED => Command::SessionsReturned {
                sessions: Rows::read(reader, SESSIONS_PER_BATCH_MAX, "sessions")?,
            },
            kind::END_GRACE_PERIOD => Command::EndGracePeriod,
            kind::MEMBERS => Command::Members(Members::read(reader)?),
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
        EndReason::Released | EndReason::Cancelled | EndReason::MaxHold | EndReason::CellRestored => false,
    }
}

fn ends_holds(reason: EndReason) -> bool {
    match reason {
        EndReason::Revoked => true,
        EndReason::Released
        | EndReason::Cancelled
        | EndReason::Expired
        | EndReason::Closed
        | EndReason::MaxHold
        | EndReason::CellRestored => false,
    }
}

#[cfg(test)]
mod tests;
