//! Dispatches log entries to the table's state transitions (`docs/reference/semantics.md`).

use lockstep_wire::entry::{AdminCommand, Command, SessionCommand, Silence, TimeCommand};
use lockstep_wire::lease::HoldId;
use lockstep_wire::mutant;
use lockstep_wire::policy::PrincipalId;
use lockstep_wire::{LogIndex, Nonce, RequestId, SessionId};

use super::limits::LimitKind;
use super::locks::release::{Release, validate_acquire_id};
use super::outcome::{Outcome, Outcomes, Response};
use super::record::{self, Session};
use super::sessions::window::{
    acquire_fingerprint, cancel_fingerprint, check_request_id, set_value_fingerprint,
};
use super::state::Table;
use crate::members::Membership;

impl Table {
    /// Applies the entry at `index` and appends its outcomes to `out`.
    ///
    /// # Panics
    /// Panics if `index` is not greater than the applied index.
    pub fn apply(&mut self, index: LogIndex, command: &Command<'_>, out: &mut Outcomes) {
        self.advance(index);
        match command {
            Command::Noop => {
                mutant!(WindowLostAtFailover, { self.forget_windows() });
            }
            Command::Acquire(acquire) => self.apply_acquire(acquire, out),
            Command::Cancel { mutation, acquire_id } => self.apply_cancel(mutation, *acquire_id, out),
            Command::Release { mutation, acquire_id, name, token } => {
                let release = Release { mutation, acquire_id: *acquire_id, name, token: *token };
                self.apply_release(release, out);
            }
            Command::SetValue { mutation, acquire_id, value } => {
                self.apply_set_value(mutation, *acquire_id, value, out);
            }
            Command::UpdateClaim(update) => self.apply_update(update, out),
            Command::Lease(lease) => self.apply_lease(lease, out),
            Command::Move(step) => self.apply_move(step),
            Command::Members(members) => self.set_members(Membership::from_wire(members)),
            Command::Session(command) => self.apply_session_command(command, out),
            Command::Time(TimeCommand::Reap { budget }) => self.reap_slice(*budget, out),
            Command::Time(TimeCommand::Tick { elapsed_ms, wall_ms }) => {
                self.apply_tick(*elapsed_ms, *wall_ms, out);
            }
            Command::Admin(command) => self.apply_admin_command(command, out),
        }
        if self.needs_reaping() {
            out.push(Outcome::ReapNeeded);
        }
    }

    fn apply_session_command(&mut self, command: &SessionCommand<'_>, out: &mut Outcomes) {
        match *command {
            SessionCommand::OpenSession { client_id, ttl_ms, nonce, principal, is_proxied } => {
                out.push(self.open_session(client_id, ttl_ms, nonce, principal, is_proxied));
            }
            SessionCommand::EndSessions { reason, sessions } => {
                self.apply_end_sessions(reason, sessions.iter(), out);
            }
            SessionCommand::SessionsSilent { silences } => {
                for silence in silences.iter() {
                    self.add_silence(silence);
                }
            }
            SessionCommand::SessionsReturned { sessions } => {
                for session in sessions.iter() {
                    if let Ok(slot) = self.live_session(session) {
                        self.set_silence(slot, 0);
                    }
                }
            }
        }
    }

    fn apply_admin_command(&mut self, command: &AdminCommand<'_>, out: &mut Outcomes) {
        match *command {
            AdminCommand::RequestRelease(hold) => self.apply_request_release(hold, out),
            AdminCommand::ClearDelay(hold) => self.apply_clear_delay(hold, out),
            AdminCommand::EndHold { session, acquire_id, name, reason } => {
                self.apply_end_hold(HoldId { name, session, acquire_id }, reason, out);
            }
            AdminCommand::Policy(part) => self.update_policy(|policy| policy.apply(&part)),
            AdminCommand::DenyWait { session, acquire_id } => self.apply_deny_wait(session, acquire_id, out),
            AdminCommand::RaiseLevel(level) => {
                self.raise_level(level);
                out.push(Outcome::Done);
            }
            AdminCommand::TestMarker => self.count_test_marker(),
            AdminCommand::EndGracePeriod { namespace } => out.push(self.apply_end_grace(namespace)),
        }
    }

    /// Advances the applied index without applying a command.
    ///
    /// # Panics
    /// Panics if `index` is not greater than the applied index.
    pub fn advance(&mut self, index: LogIndex) {
        assert!(
            index > self.applied,
            "entry {index} applied out of order (applied index is {})",
            self.applied
        );
        self.applied = index;
    }

    /// Returns the response to a request of a session that adds no state, or `None` for any other command.
    ///
    /// This covers retries with a known result, ids below the request window, and rejections that do not
    /// depend on lock state. The request's `seen` list is ignored. The response must not be sent,
    /// because the state and the cell time may be stale.
    pub fn replay(&self, command: &Command<'_>) -> Option<Response> {
        match command {
            Command::Acquire(acquire) => {
                let validation = self.validate_acquire(acquire);
                self.peek_admit(&acquire.mutation, validation, acquire_fingerprint(acquire))
            }
            Command::Release { mutation, acquire_id, name, token } => {
                let release = Release { mutation, acquire_id: *acquire_id, name, token: *token };
                self.peek_admit(mutation, Ok(()), release.fingerprint())
            }
            Command::Cancel { mutation, acquire_id } => self.peek_admit(
                mutation,
                validate_acquire_id(mutation, *acquire_id),
                cancel_fingerprint(*acquire_id),
            ),
            Command::SetValue { mutation, acquire_id, value } => {
                let validation = self.validate_set_value(mutation, *acquire_id, value);
                self.peek_admit(mutation, validation, set_value_fingerprint(*acquire_id, value))
            }
            Command::Noop
            | Command::UpdateClaim(_)
            | Command::Lease(_)
            | Command::Move(_)
            | Command::Members(_)
            | Command::Session(_)
            | Command::Time(_)
            | Command::Admin(_) => None,
        }
    }

    /// Runs the stateless checks on a command. Returns the rejection, or `None` if it is valid.
    pub fn validate(&self, command: &Command<'_>) -> Option<Response> {
        let validation = match command {
            Command::Session(SessionCommand::OpenSession { client_id, .. }) => {
                self.validate_client_id(client_id)
            }
            Command::UpdateClaim(update) => self.validate_update(update),
            Command::Lease(lease) => self.validate_lease(lease),
            Command::Acquire(acquire) => {
                check_request_id(acquire.mutation.request_id).and_then(|()| self.validate_acquire(acquire))
            }
            Command::Release { mutation, .. } => check_request_id(mutation.request_id),
            Command::Cancel { mutation, acquire_id } => check_request_id(mutation.request_id)
                .and_then(|()| validate_acquire_id(mutation, *acquire_id)),
            Command::SetValue { mutation, acquire_id, value } => check_request_id(mutation.request_id)
                .and_then(|()| self.validate_set_value(mutation, *acquire_id, value)),
            Command::Noop
            | Command::Session(_)
            | Command::Move(_)
            | Command::Members(_)
            | Command::Time(_)
            | Command::Admin(_) => Ok(()),
        };
        validation.err()
    }

    /// Adds to a session's logged silence, capped at its TTL.
    fn add_silence(&mut self, silence: Silence) {
        if let Ok(slot) = self.live_session(silence.session) {
            let session = &self.sessions[slot];
            let silence_ms = session.silence_ms.saturating_add(silence.ms).min(session.ttl_ms);
            self.set_silence(slot, silence_ms);
        }
    }

    fn validate_client_id(&self, client_id: &str) -> Result<(), Response> {
        if client_id.is_empty() {
            Err(Response::Invalid("client_id"))
        } else if client_id.len() > self.limits.client_id_bytes_max as usize {
            Err(Response::Limit(LimitKind::ClientIdBytes))
        } else {
            Ok(())
        }
    }

    fn open_session(
        &mut self,
        client_id: &str,
        ttl_ms: u32,
        nonce: Nonce,
        principal_name: &str,
        is_proxied: bool,
    ) -> Outcome {
        if let Some(slot) = self.sessions_by_nonce.get(&nonce).copied() {
            if *self.sessions[slot].client_id != *client_id {
                return Outcome::OpenRejected { response: Response::Invalid("nonce") };
            }
            self.set_silence(slot, 0);
            let session = &self.sessions[slot];
            return Outcome::Opened { session: session.id, ttl_ms: session.ttl_ms, is_new: false };
        }
        if let Err(response) = self.validate_client_id(client_id) {
            return Outcome::OpenRejected { response };
        }
        if self.sessions.len() >= self.limits.sessions_max as usize {
            return Outcome::OpenRejected { response: Response::Limit(LimitKind::Sessions) };
        }
        let id = SessionId(self.token().0);
        let ttl_ms = ttl_ms.clamp(self.limits.ttl_ms_min, self.limits.ttl_ms_max);
        let principal = PrincipalId::of(principal_name);
        self.add_session(Session {
            id,
            client_id: Box::from(client_id),
            ttl_ms,
            nonce,
            principal,
            principal_name: Box::from(principal_name),
            identity_hash: record::identity_hash(id, client_id, ttl_ms, nonce, principal),
            ended: None,
            reap_seq: 0,
            silence_ms: 0,
            is_proxied,
            changes: 0,
            highest: RequestId(0),
            gaps: Vec::new(),
            claims: Vec::new(),
            retained: Vec::new(),
            waiting: 0,
            unseen: 0,
            window_bytes: 0,
            copied_for: self.snapshot_generation,
        });
        Outcome::Opened { session: id, ttl_ms, is_new: true }
    }
}
