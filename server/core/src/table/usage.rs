//! What each namespace and principal stores, for quotas and shares (`docs/design/overload.md`).
//!
//! The counters are derived from the records. Applying an entry never checks them against a limit.

use std::collections::BTreeMap;
use std::ops::{Add, Sub};

use lockstep_wire::entry::{Command, SessionCommand};
use lockstep_wire::lease::{HoldOptions, Lease, LeaseAction};
use lockstep_wire::policy::namespace_of;
use lockstep_wire::proxy::{ClaimAction, UpdateClaim};
use lockstep_wire::{RequestId, SessionId};

use super::locks::terms::{Payload, TERMS_BYTES};
use super::policy::{Tally, key_of};
use super::record::ClaimState;
use super::state::Table;

/// The typical memory of a session and its index entries, excluding its window.
const SESSION_BYTES: usize = 512;
/// The same for a lock, excluding its name.
const LOCK_BYTES: usize = 128;
/// The same for a hold, a wait or an ended key, excluding the payload.
const RECORD_BYTES: usize = 160;
/// Namespaces are ranked in steps of this size, so that most writes leave the ranking alone.
const RANK_BYTES: usize = 64 * 1024;

/// An amount of each resource that has a cell-wide limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Footprint {
    /// Estimated memory.
    pub(crate) bytes: usize,
    pub(crate) locks: usize,
    pub(crate) sessions: usize,
}

impl Add for Footprint {
    type Output = Footprint;

    fn add(self, other: Footprint) -> Footprint {
        Footprint {
            bytes: self.bytes + other.bytes,
            locks: self.locks + other.locks,
            sessions: self.sessions + other.sessions,
        }
    }
}

impl Sub for Footprint {
    type Output = Footprint;

    fn sub(self, other: Footprint) -> Footprint {
        Footprint {
            bytes: self.bytes - other.bytes,
            locks: self.locks - other.locks,
            sessions: self.sessions - other.sessions,
        }
    }
}

/// The most that a command can add to the table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Growth<'a> {
    /// `None` for a session, and for the value of an acquire that is not applied yet.
    pub(crate) namespace: Option<&'a str>,
    pub(crate) footprint: Footprint,
}

/// Locks, holds and waits, including delays and unreaped records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Records {
    locks: u32,
    pub(crate) holds: u32,
    pub(crate) waits: u32,
    bytes: usize,
}

impl Records {
    pub(super) fn lock(name: &str) -> Records {
        // The name index has a second copy.
        Records { locks: 1, bytes: LOCK_BYTES + 2 * name.len(), ..Records::default() }
    }

    pub(super) fn hold(payload: &Payload) -> Records {
        Records { holds: 1, bytes: RECORD_BYTES + payload.bytes(), ..Records::default() }
    }

    pub(super) fn wait(payload: &Payload) -> Records {
        Records { waits: 1, bytes: RECORD_BYTES + payload.bytes(), ..Records::default() }
    }
}

/// The counters. They are kept even without a policy, so a new one needs no scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// Live sessions, by principal.
    pub(crate) sessions: Tally,
    /// By [`key_of`] the namespace. Has no empty entries.
    namespaces: BTreeMap<u64, Records>,
    /// The sum over `namespaces`.
    bytes: usize,
    /// The names of the namespaces with at least [`RANK_BYTES`], by size and key.
    ranking: BTreeMap<(usize, u64), Box<str>>,
}

impl Usage {
    pub(crate) fn of(&self, namespace: &str) -> Records {
        self.namespaces.get(&key_of(namespace)).copied().unwrap_or_default()
    }

    /// Returns the namespace with the most memory, unless all are small.
    pub(crate) fn largest(&self) -> Option<&str> {
        self.ranking.last_key_value().map(|(_, name)| &**name)
    }

    pub(super) fn add(&mut self, lock: &str, records: Records) {
        self.bytes += records.bytes;
        self.update(namespace_of(lock), |total| {
            total.locks += records.locks;
            total.holds += records.holds;
            total.waits += records.waits;
            total.bytes += records.bytes;
        });
    }

    pub(super) fn remove(&mut self, lock: &str, records: Records) {
        self.bytes -= records.bytes;
        self.update(namespace_of(lock), |total| {
            total.locks -= records.locks;
            total.holds -= records.holds;
            total.waits -= records.waits;
            total.bytes -= records.bytes;
        });
    }

    fn update(&mut self, namespace: &str, change: impl FnOnce(&mut Records)) {
        let key = key_of(namespace);
        let records = self.namespaces.entry(key).or_default();
        let old_rank = records.bytes / RANK_BYTES;
        change(records);
        let rank = records.bytes / RANK_BYTES;
        if records.bytes == 0 {
            self.namespaces.remove(&key);
        }
        if rank != old_rank {
            let name = self.ranking.remove(&(old_rank, key));
            if rank > 0 {
                self.ranking.insert((rank, key), name.unwrap_or_else(|| namespace.into()));
            }
        }
    }

    /// Frees one entry of each map. Returns `false` if all were empty.
    pub(super) fn free_one(&mut self) -> bool {
        self.sessions.free_one() | self.namespaces.pop_first().is_some() | self.ranking.pop_first().is_some()
    }
}

impl Table {
    /// Estimates the table's memory from typical record sizes, including indexes, and actual payload sizes.
    pub fn memory_bytes(&self) -> usize {
        self.sessions.len() * SESSION_BYTES
            + self.window_bytes
            + self.usage.bytes
            + self.ended_keys_footprint().bytes
    }

    pub(crate) fn ended_keys_footprint(&self) -> Footprint {
        Footprint { bytes: self.ended_keys_len() * RECORD_BYTES, ..Footprint::default() }
    }

    pub(crate) fn footprint(&self) -> Footprint {
        Footprint { bytes: self.memory_bytes(), locks: self.locks.len(), sessions: self.sessions.len() }
    }

    pub(crate) fn namespace_footprint(&self, namespace: &str) -> Footprint {
        let records = self.usage.of(namespace);
        let bytes = records.bytes + self.ended_keys.len_in(key_of(namespace)) * RECORD_BYTES;
        Footprint { bytes, locks: records.locks as usize, sessions: 0 }
    }

    /// Returns the footprint of that many sessions with an average window.
    pub(crate) fn sessions_footprint(&self, sessions: usize) -> Footprint {
        let window_bytes = self.window_bytes / self.sessions.len().max(1);
        Footprint { bytes: sessions * (SESSION_BYTES + window_bytes), locks: 0, sessions }
    }

    /// Returns what a command adds unless it is a retry, or `None` if it adds no session, claim or value.
    pub(crate) fn growth<'a>(&'a self, command: &Command<'a>) -> Option<Growth<'a>> {
        let claim = |name: &'a str, payload_bytes: usize| {
            let bytes = Records::lock(name).bytes + RECORD_BYTES + payload_bytes;
            Growth {
                namespace: Some(namespace_of(name)),
                footprint: Footprint { bytes, locks: 1, sessions: 0 },
            }
        };
        match *command {
            Command::Session(SessionCommand::OpenSession { .. }) => {
                Some(Growth { namespace: None, footprint: self.sessions_footprint(1) })
            }
            Command::Acquire(acquire) => {
                let terms_bytes = if acquire.options == HoldOptions::NONE { 0 } else { TERMS_BYTES };
                Some(claim(acquire.name, acquire.value.len() + terms_bytes))
            }
            Command::Lease(Lease { name, action: LeaseAction::Acquire(acquire), .. }) => {
                let names_bytes = acquire.owner.len() + acquire.principal.len();
                Some(claim(name, acquire.value.len() + TERMS_BYTES + names_bytes))
            }
            Command::SetValue { mutation, acquire_id, value } => {
                self.value_growth(mutation.session, acquire_id, value)
            }
            Command::UpdateClaim(UpdateClaim {
                session,
                acquire_id,
                action: ClaimAction::SetValue { value, .. },
            }) => self.value_growth(session, acquire_id, value),
            _ => None,
        }
    }

    fn value_growth(&self, session: SessionId, acquire_id: RequestId, value: &[u8]) -> Option<Growth<'_>> {
        let session = &self.sessions[self.live_session(session).ok()?];
        let growth =
            |namespace, bytes| Growth { namespace, footprint: Footprint { bytes, ..Footprint::default() } };
        let (lock, payload) = match session.claim(acquire_id).map(|claim| claim.state) {
            Some(ClaimState::Holding(hold)) => (self.holds[hold].lock, &self.holds[hold].payload),
            Some(ClaimState::Waiting(wait)) => (self.waits[wait].lock, &self.waits[wait].payload),
            None => return Some(growth(None, value.len() + TERMS_BYTES)),
        };
        // The terms store the version of a proxied session's value.
        let terms_bytes = if session.is_proxied && payload.terms().is_none() { TERMS_BYTES } else { 0 };
        let bytes = value.len().checked_sub(payload.value().len())? + terms_bytes;
        (bytes > 0).then(|| growth(Some(namespace_of(&self.locks[lock].name)), bytes))
    }

    /// Whether a command repeats one that is already applied.
    pub(crate) fn is_retry(&self, command: &Command<'_>) -> bool {
        if let Command::Session(SessionCommand::OpenSession { nonce, .. }) = command {
            self.session_by_nonce(nonce).is_some()
        } else if let Command::Lease(lease) = command {
            self.knows_key(lease.key)
        } else {
            self.replay(command).is_some()
        }
    }
}
