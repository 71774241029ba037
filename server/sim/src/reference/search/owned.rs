//! Owned copies of commands.

use lockstep_wire::entry::{AdminCommand, Command, SessionCommand, Silence, TimeCommand};
use lockstep_wire::lease::{HoldId, HoldOptions, KeyHash, Lease, LeaseAction};
use lockstep_wire::proxy::{ClaimAction, UpdateClaim};
use lockstep_wire::reply::EndReason;
use lockstep_wire::request::{Acquire, Mode, Mutation};
use lockstep_wire::{FencingToken, Nonce, RequestId, Rows, SessionId};

/// A command that owns its data, so that it can be retried.
#[derive(Clone, Debug)]
pub(super) enum OwnedCommand {
    Noop,
    Open {
        client_id: String,
        ttl_ms: u32,
        nonce: Nonce,
        is_proxied: bool,
    },
    Update(UpdateClaim<'static>),
    ProxiedRelease {
        session: SessionId,
        acquire_id: RequestId,
        name: String,
        token: FencingToken,
    },
    Acquire(OwnedAcquire),
    Cancel {
        session: SessionId,
        request_id: RequestId,
        seen: Vec<RequestId>,
        acquire_id: RequestId,
    },
    Release {
        session: SessionId,
        request_id: RequestId,
        seen: Vec<RequestId>,
        acquire_id: RequestId,
        name: String,
        token: FencingToken,
    },
    SetValue {
        session: SessionId,
        request_id: RequestId,
        seen: Vec<RequestId>,
        acquire_id: RequestId,
        value: Vec<u8>,
    },
    Lease {
        name: String,
        key: KeyHash,
        action: LeaseAction<'static>,
    },
    RequestRelease {
        session: SessionId,
        acquire_id: RequestId,
        name: String,
    },
    ClearDelay {
        session: SessionId,
        acquire_id: RequestId,
        name: String,
    },
    EndSessions {
        reason: EndReason,
        sessions: Vec<SessionId>,
    },
    Reap(u32),
    Revoke {
        session: SessionId,
        acquire_id: RequestId,
        name: String,
    },
    Tick {
        elapsed_ms: u32,
        wall_ms: u64,
    },
    EndGracePeriod {
        namespace: &'static str,
    },
    Silent {
        silences: Vec<Silence>,
    },
    Returned {
        sessions: Vec<SessionId>,
    },
}

#[derive(Clone, Debug)]
pub(super) struct OwnedAcquire {
    pub(super) session: SessionId,
    pub(super) request_id: RequestId,
    pub(super) seen: Vec<RequestId>,
    pub(super) mode: Mode,
    pub(super) wait_ms: u32,
    pub(super) options: HoldOptions,
    pub(super) name: String,
    pub(super) value: Vec<u8>,
}

impl OwnedCommand {
    pub(super) fn with<R>(&self, f: impl FnOnce(&Command<'_>) -> R) -> R {
        fn mutation(session: SessionId, request_id: RequestId, seen: &[RequestId]) -> Mutation<'_> {
            Mutation { session, request_id, seen: Rows::Slice(seen) }
        }
        match self {
            OwnedCommand::Noop => f(&Command::Noop),
            OwnedCommand::Reap(budget) => f(&Command::Time(TimeCommand::Reap { budget: *budget })),
            OwnedCommand::EndGracePeriod { namespace } => {
                f(&Command::Admin(AdminCommand::EndGracePeriod { namespace }))
            }
            OwnedCommand::Revoke { session, acquire_id, name } => f(&Command::Admin(AdminCommand::EndHold {
                session: *session,
                acquire_id: *acquire_id,
                name,
                reason: EndReason::Revoked,
            })),
            OwnedCommand::Tick { elapsed_ms, wall_ms } => {
                f(&Command::Time(TimeCommand::Tick { elapsed_ms: *elapsed_ms, wall_ms: *wall_ms }))
            }
            OwnedCommand::Update(update) => f(&Command::UpdateClaim(*update)),
            &OwnedCommand::ProxiedRelease { session, acquire_id, ref name, token } => {
                f(&Command::UpdateClaim(UpdateClaim {
                    session,
                    acquire_id,
                    action: ClaimAction::Release { name, token },
                }))
            }
            OwnedCommand::Open { client_id, ttl_ms, nonce, is_proxied } => {
                f(&Command::Session(SessionCommand::OpenSession {
                    client_id,
                    ttl_ms: *ttl_ms,
                    nonce: *nonce,
                    principal: ["", "cert:a", "token:b"][usize::from(nonce.0[0] % 3)],
                    is_proxied: *is_proxied,
                }))
            }
            OwnedCommand::Acquire(acquire) => f(&Command::Acquire(Acquire {
                mutation: mutation(acquire.session, acquire.request_id, &acquire.seen),
                mode: acquire.mode,
                wait_ms: acquire.wait_ms,
                options: acquire.options,
                name: &acquire.name,
                value: &acquire.value,
            })),
            OwnedCommand::Cancel { session, request_id, seen, acquire_id } => f(&Command::Cancel {
                mutation: mutation(*session, *request_id, seen),
                acquire_id: *acquire_id,
            }),
            OwnedCommand::Release { session, request_id, seen, acquire_id, name, token } => {
                f(&Command::Release {
                    mutation: mutation(*session, *request_id, seen),
                    acquire_id: *acquire_id,
                    name,
                    token: *token,
                })
            }
            OwnedCommand::SetValue { session, request_id, seen, acquire_id, value } => {
                f(&Command::SetValue {
                    mutation: mutation(*session, *request_id, seen),
                    acquire_id: *acquire_id,
                    value,
                })
            }
            OwnedCommand::Lease { name, key, action } => {
                let principal = if key.0.is_multiple_of(2) { "" } else { "cert:a" };
                f(&Command::Lease(Lease { name, key: *key, action: *action }.with_principal(principal)))
            }
            OwnedCommand::RequestRelease { session, acquire_id, name } => {
                f(&Command::Admin(AdminCommand::RequestRelease(HoldId {
                    name,
                    session: *session,
                    acquire_id: *acquire_id,
                })))
            }
            OwnedCommand::ClearDelay { session, acquire_id, name } => {
                f(&Command::Admin(AdminCommand::ClearDelay(HoldId {
                    name,
                    session: *session,
                    acquire_id: *acquire_id,
                })))
            }
            OwnedCommand::EndSessions { reason, sessions } => {
                f(&Command::Session(SessionCommand::EndSessions {
                    reason: *reason,
                    sessions: Rows::Slice(sessions),
                }))
            }
            OwnedCommand::Silent { silences } => {
                f(&Command::Session(SessionCommand::SessionsSilent { silences: Rows::Slice(silences) }))
            }
            OwnedCommand::Returned { sessions } => {
                f(&Command::Session(SessionCommand::SessionsReturned { sessions: Rows::Slice(sessions) }))
            }
        }
    }
}
