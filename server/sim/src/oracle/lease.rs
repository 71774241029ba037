//! Checks lease keys and release requests (semantics.md, sections 13 and 14).
//!
//! - A lease has one token, and its key is known for as long as it holds or waits.
//! - An ended key takes no lock until the cell may forget it.
//! - Every reply comes from an entry that committed after its request was sent.
//! - A release request ends nothing.
//!
//! It also presents leases as session acquires, so that the other oracles cover both.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_core::table::{Outcome, Response, Table};
use lockstep_wire::entry::{AdminCommand, Command};
use lockstep_wire::lease::{KeyHash, Lease, LeaseAction};
use lockstep_wire::{FencingToken, LogIndex, RequestId, SessionId};

use super::durability::Origin;
use super::once::RequestKey;
use super::{Verdict, Violation, violated};
use crate::reference::lease::as_acquire;

/// A delayed duplicate has no effect.
pub const KEYS: &str = "a key acquires at most one lease (semantics.md, section 13)";
/// A graceful revoke leaves the release to the holder.
pub const RELEASE_REQUESTS: &str = "a release request only notifies its holder (semantics.md, section 5)";
const REPLIES: &str = "a lease reply comes from a new committed entry (semantics.md, section 13)";
const ENDED_MS: u64 = 120_000;

/// An entry in which a lease appears as acquire 0 of the session with the lease's id.
#[derive(Debug)]
pub struct Unified<'a> {
    /// The command, with `Acquire` in place of an `AcquireLease` that holds or waits.
    pub command: Command<'a>,
    /// The outcomes, with a `Reply` for such an acquire and for each queued lease.
    pub outcomes: Vec<Outcome>,
    /// The id and requested TTL of the lease that the command acquired or renewed.
    pub lease: Option<(SessionId, u32)>,
}

/// The lease keys of one cell.
#[derive(Debug, Default)]
pub struct Leases {
    live: BTreeMap<KeyHash, SessionId>,
    /// The cell time and the value of `ended_total` at each key's end.
    ended: BTreeMap<KeyHash, (u64, u32)>,
    ended_total: u32,
    responses: BTreeMap<KeyHash, Vec<(LogIndex, Response)>>,
    /// Every grant, including those before a restore.
    grants: BTreeMap<(KeyHash, FencingToken), SessionId>,
    release_requests: BTreeSet<RequestKey>,
}

impl Leases {
    /// Forgets all keys after a restore from backup.
    pub fn on_restored(&mut self) {
        self.live.clear();
        self.ended.clear();
        self.responses.clear();
    }

    /// The id of the lease that was granted `token` under `key`.
    pub fn id(&self, key: KeyHash, token: FencingToken) -> Option<SessionId> {
        self.grants.get(&(key, token)).copied()
    }

    /// Whether the key's lease holds or waits.
    pub fn is_live(&self, key: KeyHash) -> bool {
        self.live.contains_key(&key)
    }

    /// The key of a lease that holds or waits.
    pub fn key(&self, id: SessionId) -> Option<KeyHash> {
        self.live.iter().find(|(_, live)| **live == id).map(|(key, _)| *key)
    }

    /// Whether a committed entry asked this hold to release.
    pub fn is_release_requested(&self, hold: RequestKey) -> bool {
        self.release_requests.contains(&hold)
    }

    /// Checks a reply or event that reports a release request.
    ///
    /// # Errors
    ///
    /// Fails if no such request has committed.
    pub fn on_release_requested(&self, hold: RequestKey) -> Verdict {
        if self.is_release_requested(hold) {
            Ok(())
        } else {
            violated(RELEASE_REQUESTS, format!("no committed entry asked {hold:?} to release"))
        }
    }

    /// Checks a committed entry. `table` is the state after applying it.
    ///
    /// # Errors
    ///
    /// Fails if the entry violates one of this module's rules.
    pub fn on_entry<'a>(
        &mut self,
        command: &Command<'a>,
        outcomes: &[Outcome],
        table: &Table,
    ) -> Result<Unified<'a>, Violation> {
        let mut unified = Unified { command: *command, outcomes: outcomes.to_vec(), lease: None };
        let reply = |session, response| Outcome::Reply { session, request_id: RequestId::LEASE, response };
        for outcome in &mut unified.outcomes {
            match (&*outcome, command) {
                (&Outcome::LeaseReply { key, response }, Command::Lease(lease)) => {
                    self.on_command(lease, response, table)?;
                    match (self.on_response(key, response, table), lease.action) {
                        (Some(id), LeaseAction::Acquire(acquire)) => {
                            unified.command = Command::Acquire(as_acquire(id, lease.name, &acquire));
                            unified.lease = Some((id, acquire.ttl_ms));
                            *outcome = reply(id, response);
                        }
                        (Some(id), LeaseAction::Renew { ttl_ms }) => unified.lease = Some((id, ttl_ms)),
                        (_, _) => {}
                    }
                }
                (&Outcome::QueuedLeaseReply { key, response }, _) => {
                    let Some(&id) = self.live.get(&key) else {
                        return violated(KEYS, format!("{key:?} gets {response:?} but does not wait"));
                    };
                    match (self.on_response(key, response, table), response) {
                        (Some(_), _) => {}
                        // The caller uses the key again in the new cell, which may hand the namespace back.
                        (None, Response::Moved(_)) => _ = self.live.remove(&key),
                        (None, _) => self.end(key, table),
                    }
                    *outcome = reply(id, response);
                }
                (Outcome::HoldEnded { .. }, Command::Admin(AdminCommand::RequestRelease(_))) => {
                    return violated(RELEASE_REQUESTS, format!("{command:?} caused {outcome:?}"));
                }
                (&Outcome::HoldEnded { session, acquire_id: RequestId::LEASE, .. }, _) => {
                    self.end(self.key(session).expect("the lease was granted"), table);
                }
                (&Outcome::ReleaseRequested { session, acquire_id }, _) => {
                    self.release_requests.insert((session, acquire_id));
                }
                (_, _) => {}
            }
        }
        Ok(unified)
    }

    fn on_command(&mut self, lease: &Lease<'_, KeyHash>, response: Response, table: &Table) -> Verdict {
        let key = lease.key;
        let limits = table.limits();
        let capacity = limits.ended_keys_max.min(limits.ended_keys_per_namespace_max);
        let is_remembered = |(at, number): &(u64, u32)| {
            table.now_ms() < at + ENDED_MS && self.ended_total - number < capacity
        };
        let is_live = self.live.contains_key(&key);
        let is_ended = self.ended.get(&key).is_some_and(is_remembered);
        let is_valid = match response {
            Response::Granted(_) | Response::Queued { .. } => {
                self.live.entry(key).or_insert(SessionId(table.revision().0));
                is_live || (!is_ended && matches!(lease.action, LeaseAction::Acquire(_)))
            }
            Response::TimedOut | Response::StaleToken => {
                if !matches!(lease.action, LeaseAction::Renew { .. }) {
                    self.end(key, table);
                }
                !is_live && !is_ended
            }
            Response::Done | Response::Lost { .. } => !is_live,
            _ => true,
        };
        if is_valid {
            return Ok(());
        }
        violated(KEYS, format!("{lease:?} gets {response:?}; live: {is_live}, ended: {is_ended}"))
    }

    /// Records a response. Returns the lease's id if the response says that it holds or waits.
    fn on_response(&mut self, key: KeyHash, response: Response, table: &Table) -> Option<SessionId> {
        self.responses.entry(key).or_default().push((table.applied(), response));
        let id = *self.live.get(&key)?;
        if let Response::Granted(grant) = response {
            self.grants.insert((key, grant.token), id);
        }
        matches!(response, Response::Granted(_) | Response::Queued { .. }).then_some(id)
    }

    fn end(&mut self, key: KeyHash, table: &Table) {
        self.live.remove(&key);
        self.ended_total += 1;
        self.ended.insert(key, (table.now_ms(), self.ended_total));
    }

    /// Checks a reply and returns the entry that produced it. `committed` is the commit index at send time.
    ///
    /// # Errors
    ///
    /// Fails if there is no such entry.
    pub fn on_reply(&self, key: KeyHash, committed: LogIndex, response: Response) -> Origin {
        let known = self.responses.get(&key).map_or(&[][..], Vec::as_slice);
        match known.iter().find(|(index, known)| *index > committed && *known == response) {
            Some((index, _)) => Ok(*index),
            None => {
                violated(REPLIES, format!("{key:?} got {response:?} after {committed}; committed: {known:?}"))
            }
        }
    }
}
