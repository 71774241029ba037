//! Proxied sessions (`docs/reference/semantics.md`, section 15).

use lockstep_core::table::{LimitKind, Outcome, Response};
use lockstep_wire::SessionId;
use lockstep_wire::proxy::{ClaimAction, UpdateClaim};
use lockstep_wire::reply::EndReason;

use super::Model;

impl Model {
    pub(super) fn is_proxied(&self, id: SessionId) -> bool {
        self.session_record(id).is_some_and(|session| session.is_proxied)
    }

    pub(super) fn count_change(&mut self, id: SessionId) {
        if self.is_proxied(id) && self.is_live(id) {
            self.session_mut(id).changes += 1;
        }
    }

    pub(super) fn update_claim(&mut self, update: &UpdateClaim<'_>, out: &mut Vec<Outcome>) {
        let (response, vacated) =
            match self.session_rejection(update.session).or(self.validate_update(update)) {
                Some(rejection) => (rejection, None),
                None => self.execute_update(update, out),
            };
        out.push(Outcome::UpdateReply { response });
        if let Some(name) = vacated {
            self.promote(&name, self.inline_budget(0), out);
        }
    }

    fn validate_update(&self, update: &UpdateClaim<'_>) -> Option<Response> {
        match update.action {
            ClaimAction::Release { .. } => None,
            ClaimAction::SetValue { version: 0, .. } => Some(Response::Invalid("version")),
            _ if !(1..1 << 63).contains(&update.acquire_id.0) => Some(Response::Invalid("acquire_id")),
            ClaimAction::SetValue { value, .. } if value.len() > self.limits.value_bytes_max as usize => {
                Some(Response::Limit(LimitKind::ValueBytes))
            }
            ClaimAction::SetValue { .. } | ClaimAction::Cancel => None,
        }
    }

    fn execute_update(
        &mut self,
        update: &UpdateClaim<'_>,
        out: &mut Vec<Outcome>,
    ) -> (Response, Option<String>) {
        let UpdateClaim { session, acquire_id, action } = *update;
        let target = (session, acquire_id);
        match action {
            ClaimAction::Release { name, token } => {
                let holds = self.lock_record(name).into_iter().flat_map(|lock| &lock.holds);
                let ids =
                    holds.filter(|hold| (hold.session, hold.token) == (session, token)).map(|hold| hold.id);
                match ids.filter(|id| acquire_id.0 == 0 || *id == acquire_id).collect::<Vec<_>>()[..] {
                    [] => (Response::StaleToken, None),
                    [id] => {
                        self.end_hold(session, id, name, EndReason::Released, out);
                        (Response::Done, Some(name.to_owned()))
                    }
                    _ => (Response::Invalid("acquire_id"), None),
                }
            }
            ClaimAction::Cancel => {
                for lock in self.locks.clone() {
                    if lock.waits.iter().any(|wait| (wait.session, wait.id) == target) {
                        self.end_wait(session, acquire_id, &lock.name, Response::Cancelled, out);
                        return (Response::Done, Some(lock.name));
                    }
                    if lock.holds.iter().any(|hold| (hold.session, hold.id) == target) {
                        self.end_hold(session, acquire_id, &lock.name, EndReason::Cancelled, out);
                        return (Response::Done, Some(lock.name));
                    }
                }
                let record = self.session_mut(session);
                if acquire_id.0 > record.highest || record.gaps.contains(&acquire_id.0) {
                    self.consume(session, acquire_id);
                }
                (Response::Done, None)
            }
            ClaimAction::SetValue { version, value } => {
                for lock in &mut self.locks {
                    if let Some(hold) = lock.holds.iter_mut().find(|hold| (hold.session, hold.id) == target) {
                        if version > hold.value_version {
                            hold.value = value.to_vec();
                            hold.value_version = version;
                            out.push(Outcome::ValueChanged { session, acquire_id });
                        }
                        return (Response::Done, None);
                    }
                    if let Some(wait) = lock.waits.iter_mut().find(|wait| (wait.session, wait.id) == target) {
                        if version > wait.value_version {
                            wait.value = value.to_vec();
                            wait.value_version = version;
                        }
                        return (Response::Done, None);
                    }
                }
                (Response::StaleToken, None)
            }
        }
    }
}
