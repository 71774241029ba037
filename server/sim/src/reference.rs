//! Reference model of the lock table, a second implementation of `docs/reference/semantics.md`.
//!
//! It follows the specification step by step with plain lists and linear scans, so that the two can be
//! read side by side. It is not optimized and computes no digest.

mod command;
pub mod compare;
pub mod differential;
mod grace;
pub(crate) mod lease;
mod moves;
mod promotion;
mod proxied;
pub mod search;
mod session;
mod timer;
mod view;

use std::collections::BTreeMap;

use lockstep_core::table::{Durations, Limits, Outcome, Response, RouteRow};
use lockstep_wire::entry::{AdminCommand, Command, SessionCommand, TimeCommand};
use lockstep_wire::lease::HoldOptions;
use lockstep_wire::reply::EndReason;
use lockstep_wire::request::{Acquire, Mode};
use lockstep_wire::{Epoch, FencingToken, LogIndex, Nonce, RequestId, SessionId};

use grace::ByNamespace;
use lease::{EndedKey, LeaseFields};

/// Maximum number of unseen outcomes, and of request id gaps, per session (`docs/reference/semantics.md`,
/// sections 2 and 3).
pub(crate) const WINDOW_MAX: usize = 64;

/// The first Unix time that sets a token floor: 2026-01-01, which is 56 years and 14 leap days after 1970.
pub(crate) const FLOOR_FROM_MS: u64 = (56 * 365 + 14) * 86_400_000;
/// The first Unix time that is too late to set one.
const FLOOR_UNTIL_MS: u64 = FLOOR_FROM_MS + (1 << 40);
/// The lowest and highest wall clocks, and those on both sides of each bound.
pub(crate) const EXTREME_CLOCKS_MS: [u64; 6] =
    [0, FLOOR_FROM_MS - 1, FLOOR_FROM_MS, FLOOR_UNTIL_MS - 1, FLOOR_UNTIL_MS, u64::MAX];

/// The state of one cell (`docs/reference/semantics.md`, section 1).
#[derive(Clone, Debug)]
pub struct Model {
    pub(crate) epoch: Epoch,
    pub(crate) limits: Limits,
    pub(crate) applied: LogIndex,
    pub(crate) sessions: Vec<Session>,
    pub(crate) locks: Vec<Lock>,
    /// Ended sessions, oldest first.
    pub(crate) reap_queue: Vec<SessionId>,
    /// Locks with an unfinished promotion, oldest first.
    pub(crate) pending_promotions: Vec<String>,
    /// The post-restore grace periods, in which nothing is granted. 0 if there is none or it has ended.
    pub(crate) grace: ByNamespace,
    pub(crate) longest_leases: ByNamespace,
    /// Oldest first.
    pub(crate) ended_keys: Vec<EndedKey>,
    /// Number of grants so far.
    pub(crate) grants: u64,
    pub(crate) cell_ms: u64,
    pub(crate) clock_ms: u64,
    pub(crate) offset: u64,
    pub(crate) routes: BTreeMap<String, RouteRow>,
}

#[derive(Clone, Debug)]
pub(crate) struct Session {
    pub(crate) id: SessionId,
    pub(crate) client_id: String,
    pub(crate) ttl_ms: u32,
    pub(crate) nonce: Option<Nonce>,
    pub(crate) principal: String,
    pub(crate) ended: Option<EndReason>,
    pub(crate) silence_ms: u64,
    pub(crate) is_proxied: bool,
    pub(crate) changes: u32,
    pub(crate) highest: u64,
    pub(crate) gaps: Vec<u64>,
    pub(crate) outcomes: Vec<StoredOutcome>,
}

/// A final response, retained until the client reports it as seen.
#[derive(Clone, Debug)]
pub(crate) struct StoredOutcome {
    pub(crate) id: RequestId,
    pub(crate) content: Content,
    pub(crate) response: Response,
}

/// The part of a request that must match on a retry: everything except its id, remaining wait and seen list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    Acquire { name: String, mode: Mode, value: Vec<u8>, options: HoldOptions },
    Cancel { acquire_id: RequestId },
    Release { acquire_id: RequestId, name: String, token: FencingToken },
    SetValue { acquire_id: RequestId, value: Vec<u8> },
}

impl Content {
    pub(crate) fn from_acquire(acquire: &Acquire<'_>) -> Content {
        Content::Acquire {
            name: acquire.name.to_owned(),
            mode: acquire.mode,
            value: acquire.value.to_vec(),
            options: acquire.options,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Lock {
    pub(crate) name: String,
    /// In grant order.
    pub(crate) holds: Vec<Hold>,
    /// In arrival order.
    pub(crate) waits: Vec<Wait>,
    pub(crate) delays: Vec<Delay>,
}

#[derive(Clone, Debug)]
pub(crate) struct Hold {
    pub(crate) session: SessionId,
    pub(crate) id: RequestId,
    pub(crate) content: Content,
    pub(crate) mode: Mode,
    pub(crate) token: FencingToken,
    pub(crate) fence: FencingToken,
    pub(crate) slot: u16,
    pub(crate) since_ms: u64,
    pub(crate) value: Vec<u8>,
    pub(crate) value_version: u64,
    pub(crate) is_seen: bool,
    /// Position in the cell's grant order.
    pub(crate) sequence: u64,
    pub(crate) lock_delay_ms: u32,
    /// A deadline in cell time, like `min_hold`.
    pub(crate) max_hold: Option<u64>,
    pub(crate) min_hold: Option<u64>,
    pub(crate) is_release_requested: bool,
    pub(crate) lease: Option<LeaseFields>,
}

#[derive(Clone, Debug)]
pub(crate) struct Delay {
    pub(crate) hold: Hold,
    pub(crate) end: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Wait {
    pub(crate) session: SessionId,
    pub(crate) id: RequestId,
    pub(crate) content: Content,
    pub(crate) mode: Mode,
    pub(crate) since_ms: u64,
    pub(crate) value: Vec<u8>,
    pub(crate) value_version: u64,
    pub(crate) position: u32,
    pub(crate) timeout: u64,
    pub(crate) options: HoldOptions,
    pub(crate) lease: Option<LeaseFields>,
}

impl Model {
    /// The state before the first entry.
    pub fn new(epoch: Epoch, limits: Limits) -> Model {
        Model {
            epoch,
            limits,
            applied: LogIndex(0),
            sessions: Vec::new(),
            locks: Vec::new(),
            reap_queue: Vec::new(),
            pending_promotions: Vec::new(),
            grace: ByNamespace::default(),
            longest_leases: ByNamespace::default(),
            ended_keys: Vec::new(),
            grants: 0,
            cell_ms: 0,
            clock_ms: 0,
            offset: 0,
            routes: BTreeMap::new(),
        }
    }

    /// The initial state of a cell restored under `epoch` from a backup taken at `applied`.
    pub fn restored(epoch: Epoch, limits: Limits, applied: LogIndex, grace: &Durations) -> Model {
        Model { applied, grace: ByNamespace::from(grace).bounded(), ..Model::new(epoch, limits) }
    }

    /// Index of the last applied entry.
    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Applies one entry and returns its outcomes.
    pub fn apply(&mut self, index: LogIndex, command: &Command<'_>) -> Vec<Outcome> {
        self.applied = index;
        let mut out = Vec::new();
        match command {
            // Membership does not affect locks and has its own oracle.
            Command::Noop | Command::Members(_) => {}
            // The feature level has its own oracle too.
            Command::Admin(AdminCommand::RaiseLevel(_)) => out.push(Outcome::Done),
            Command::Admin(AdminCommand::TestMarker) => {}
            Command::Session(SessionCommand::OpenSession {
                client_id,
                ttl_ms,
                nonce,
                principal,
                is_proxied,
            }) => {
                self.open_session(client_id, *ttl_ms, *nonce, principal, *is_proxied, &mut out);
            }
            Command::Acquire(acquire) => self.acquire(acquire, &mut out),
            Command::Cancel { mutation, acquire_id } => self.cancel(mutation, *acquire_id, &mut out),
            Command::Release { mutation, acquire_id, name, token } => {
                self.release(mutation, *acquire_id, name, *token, &mut out);
            }
            Command::SetValue { mutation, acquire_id, value } => {
                self.set_value(mutation, *acquire_id, value, &mut out);
            }
            Command::UpdateClaim(update) => self.update_claim(update, &mut out),
            Command::Admin(AdminCommand::Policy(_)) => {}
            Command::Move(step) => self.move_step(step),
            Command::Admin(AdminCommand::DenyWait { session, acquire_id }) => {
                self.deny_wait(*session, *acquire_id, &mut out)
            }
            Command::Lease(lease) => self.lease(lease, &mut out),
            Command::Admin(AdminCommand::RequestRelease(hold)) => self.request_release(hold, &mut out),
            Command::Admin(AdminCommand::ClearDelay(hold)) => self.clear_delay(hold, &mut out),
            Command::Session(SessionCommand::EndSessions { reason, sessions }) => {
                let ids: Vec<SessionId> = sessions.iter().collect();
                self.end_sessions(*reason, &ids, &mut out);
            }
            Command::Time(TimeCommand::Reap { budget }) => self.reap_slice(*budget, &mut out),
            Command::Session(SessionCommand::SessionsSilent { silences }) => {
                for silence in
                    silences.iter().filter(|silence| self.is_live(silence.session)).collect::<Vec<_>>()
                {
                    let session = self.session_mut(silence.session);
                    let silence_ms = session.silence_ms + u64::from(silence.ms);
                    session.silence_ms = silence_ms.min(u64::from(session.ttl_ms));
                }
            }
            Command::Session(SessionCommand::SessionsReturned { sessions }) => {
                for id in sessions.iter().filter(|id| self.is_live(*id)).collect::<Vec<_>>() {
                    self.session_mut(id).silence_ms = 0;
                }
            }
            Command::Admin(AdminCommand::EndGracePeriod { namespace }) => {
                out.push(self.end_grace_period(namespace))
            }
            Command::Admin(AdminCommand::EndHold { session, acquire_id, name, reason }) => {
                self.revoke(*session, *acquire_id, name, *reason, &mut out);
            }
            Command::Time(TimeCommand::Tick { elapsed_ms, wall_ms }) => {
                self.tick(*elapsed_ms, *wall_ms, &mut out)
            }
        }
        if self.needs_reaping() {
            out.push(Outcome::ReapNeeded);
        }
        out
    }

    /// The epoch combined with the current index: `at(index)` in section 1.
    pub(crate) fn now(&self) -> u64 {
        self.epoch.with_index(self.applied) + self.offset
    }

    pub(crate) fn session_record(&self, id: SessionId) -> Option<&Session> {
        self.sessions.iter().find(|session| session.id == id)
    }

    pub(crate) fn session_mut(&mut self, id: SessionId) -> &mut Session {
        self.sessions.iter_mut().find(|session| session.id == id).expect("the session exists")
    }

    pub(crate) fn is_live(&self, id: SessionId) -> bool {
        self.session_record(id).is_some_and(|session| session.ended.is_none())
    }

    pub(crate) fn end_reason(&self, id: SessionId) -> Option<EndReason> {
        self.session_record(id)?.ended
    }

    /// Whether a hold or wait with this session id is live. A lease has no session, so it always is.
    pub(crate) fn is_claim_live(&self, id: SessionId) -> bool {
        self.end_reason(id).is_none()
    }

    pub(crate) fn lock_record(&self, name: &str) -> Option<&Lock> {
        self.locks.iter().find(|lock| lock.name == name)
    }

    /// Returns a lock's record, creating it if necessary.
    pub(crate) fn lock_mut(&mut self, name: &str) -> &mut Lock {
        let at = match self.locks.iter().position(|lock| lock.name == name) {
            Some(at) => at,
            None => {
                self.locks.push(Lock { name: name.to_owned(), ..Lock::default() });
                self.locks.len() - 1
            }
        };
        &mut self.locks[at]
    }

    /// Deletes a lock without holds, delays or waits, along with its pending promotion.
    pub(crate) fn delete_if_empty(&mut self, name: &str) {
        let is_empty = self
            .lock_record(name)
            .is_some_and(|lock| lock.holds.is_empty() && lock.delays.is_empty() && lock.waits.is_empty());
        if is_empty {
            self.locks.retain(|lock| lock.name != name);
            self.pending_promotions.retain(|pending| pending != name);
        }
    }
}
