//! Checks that a hold carries the value of its acquire or latest `SetValue` (semantics.md, section 4).

use std::collections::{BTreeMap, BTreeSet};

use lockstep_core::table::{Outcome, Response};
use lockstep_wire::entry::Command;
use lockstep_wire::proxy::{ClaimAction, UpdateClaim};

use super::once::RequestKey;
use super::reads::Lock;
use super::{Verdict, violated};

/// The rule that this oracle checks.
pub const RULE: &str = "a hold has the value that was last set (semantics.md, section 4)";

/// The expected value of each acquire of one cell.
#[derive(Debug, Default)]
pub struct Values {
    values: BTreeMap<RequestKey, Vec<u8>>,
    /// Executed requests, whose retries have no effect.
    done: BTreeSet<RequestKey>,
    /// The highest version that a proxied session has set.
    versions: BTreeMap<RequestKey, u64>,
}

impl Values {
    /// Records a committed entry and its outcomes.
    pub fn on_entry(&mut self, command: &Command<'_>, outcomes: &[Outcome]) {
        let (request, acquire, value) = match command {
            Command::Acquire(acquire) => {
                let request = (acquire.mutation.session, acquire.mutation.request_id);
                (request, request, acquire.value)
            }
            Command::SetValue { mutation, acquire_id, value } => {
                ((mutation.session, mutation.request_id), (mutation.session, *acquire_id), *value)
            }
            &Command::UpdateClaim(UpdateClaim {
                session,
                acquire_id,
                action: ClaimAction::SetValue { version, value },
            }) => {
                let latest = self.versions.entry((session, acquire_id)).or_default();
                if version > *latest && outcomes.contains(&Outcome::UpdateReply { response: Response::Done })
                {
                    *latest = version;
                    self.values.insert((session, acquire_id), value.to_vec());
                }
                return;
            }
            _ => return,
        };
        let is_done = outcomes.iter().any(|outcome| match outcome {
            Outcome::Reply { session, request_id, response } => {
                let has_effect =
                    matches!(response, Response::Granted(_) | Response::Queued { .. } | Response::Done);
                has_effect && (*session, *request_id) == request
            }
            _ => false,
        });
        if is_done && self.done.insert(request) {
            self.values.insert(acquire, value.to_vec());
        }
    }

    /// Checks the current state of a lock.
    ///
    /// # Errors
    ///
    /// Fails if a holder has the wrong value.
    pub fn on_lock(&self, lock: &Lock) -> Verdict {
        for holder in &lock.holders {
            let expected = self.values.get(&(holder.session, holder.acquire_id));
            if expected != Some(&holder.value) {
                return violated(RULE, format!("{holder:?} should have value {expected:?}"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::request::{Acquire, Mutation};
    use lockstep_wire::{FencingToken, RequestId, Rows, SessionId};

    use super::super::reads::Holder;
    use super::*;

    #[test]
    fn detects_lost_value_update() {
        let session = SessionId(1);
        let token = FencingToken(3);
        let mutation = |id| Mutation { session, request_id: RequestId(id), seen: Rows::Slice(&[]) };
        let queued = Response::Queued { position: 1 };
        let reply = |id, response| [Outcome::Reply { session, request_id: RequestId(id), response }];
        let holder = |value: &[u8]| Holder {
            session,
            acquire_id: RequestId(1),
            token,
            fence: token,
            slot: 0,
            value: value.to_vec(),
        };
        let lock = |value| Lock { holders: vec![holder(value)], ..Lock::default() };
        let mut values = Values::default();
        let acquire = Acquire { value: b"old", ..Acquire::exclusive(mutation(1), "n") };
        values.on_entry(&Command::Acquire(acquire), &reply(1, queued));
        assert!(values.on_lock(&lock(b"old")).is_ok());
        let set = Command::SetValue { mutation: mutation(2), acquire_id: RequestId(1), value: b"new" };
        values.on_entry(&set, &reply(2, Response::Done));
        assert!(values.on_lock(&lock(b"old")).is_err());
        assert!(values.on_lock(&lock(b"new")).is_ok());
    }
}
