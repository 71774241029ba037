//! Turns generated commands into those of proxied sessions.

use lockstep_wire::RequestId;
use lockstep_wire::proxy::{ClaimAction, UpdateClaim};

use super::{Generator, OwnedAcquire, OwnedCommand};

/// The kind of sessions in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sessions {
    Attached,
    Proxied,
    /// One proxied session makes so many failed tries that their outcomes are evicted.
    Evicting,
}

impl Generator {
    pub(super) fn adapt(&mut self, command: OwnedCommand) -> OwnedCommand {
        let is_evicting = self.kind == Sessions::Evicting;
        match command {
            _ if self.kind == Sessions::Attached => command,
            OwnedCommand::Open { .. } | OwnedCommand::EndSessions { .. }
                if is_evicting && !self.live.is_empty() =>
            {
                self.history[self.rng.index(self.history.len())].clone()
            }
            OwnedCommand::Open { client_id, ttl_ms, nonce, .. } => {
                OwnedCommand::Open { client_id, ttl_ms, nonce, is_proxied: true }
            }
            OwnedCommand::Acquire(acquire) => {
                let wait_ms = if is_evicting { 0 } else { acquire.wait_ms };
                OwnedCommand::Acquire(OwnedAcquire { seen: Vec::new(), wait_ms, ..acquire })
            }
            OwnedCommand::Cancel { session, request_id, acquire_id, .. } => {
                let acquire_id = if self.rng.percent(30) { request_id } else { acquire_id };
                OwnedCommand::Update(UpdateClaim { session, acquire_id, action: ClaimAction::Cancel })
            }
            OwnedCommand::SetValue { session, acquire_id, .. } => {
                let version = self.rng.below(4);
                let value = &b"value"[..self.rng.index(6)];
                OwnedCommand::Update(UpdateClaim {
                    session,
                    acquire_id,
                    action: ClaimAction::SetValue { version, value },
                })
            }
            OwnedCommand::Release { session, acquire_id, name, token, .. } => {
                let acquire_id = if self.rng.percent(50) { RequestId(0) } else { acquire_id };
                OwnedCommand::ProxiedRelease { session, acquire_id, name, token }
            }
            other => other,
        }
    }
}
