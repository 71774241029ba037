//! The table's records: sessions, locks, holds and waits.
//!
//! A session's claim and the corresponding hold or wait refer to each other. Holds and waits also store the
//! session id, the request fingerprint and (for holds) the seen flag, so a snapshot can encode a lock without
//! reading any session.

use std::num::{NonZeroU32, NonZeroU64};
use std::sync::Arc;

use lockstep_wire::policy::PrincipalId;
use lockstep_wire::reply::EndReason;
use lockstep_wire::request::Mode;
use lockstep_wire::{FencingToken, LogIndex, Nonce, RequestId, SessionId};

use super::collections::list::{Linked, Links, List};
use super::collections::slab::Slot;
use super::digest::{self, Fact};
use super::locks::terms::Payload;
use super::outcome::FinalResult;

macro_rules! slot {
    ($(#[$doc:meta])* $visible:vis $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        $visible struct $name(NonZeroU32);

        impl Slot for $name {
            fn new(number: u32) -> Self {
                let number = number.checked_add(1).and_then(NonZeroU32::new);
                $name(number.expect("slot numbers fit in u32"))
            }
            fn number(self) -> u32 {
                self.0.get() - 1
            }
        }
    };
}

slot!(
    /// Slab index of a session, usable as a key for side tables. Reused after the record is removed.
    pub SessionSlot
);
slot!(
    pub(crate) LockSlot
);
slot!(
    pub(crate) HoldSlot
);
slot!(
    pub(crate) WaitSlot
);

impl WaitSlot {
    /// Sorts after every slot in use.
    pub(crate) const LAST: WaitSlot = WaitSlot(NonZeroU32::MAX);
}

impl SessionSlot {
    /// Returns the zero-based index.
    pub fn index(self) -> usize {
        self.number() as usize
    }
}

/// A client's session.
#[derive(Clone, Debug)]
pub(crate) struct Session {
    pub(crate) id: SessionId,
    pub(crate) client_id: Box<str>,
    pub(crate) ttl_ms: u32,
    /// See [`Nonce::hashed`].
    pub(crate) nonce: Nonce,
    pub(crate) principal: PrincipalId,
    /// Empty for `anonymous`. It outlives the principal's entry in the policy, if there is one.
    pub(crate) principal_name: Box<str>,
    /// Hash of the immutable fields.
    pub(crate) identity_hash: u64,
    pub(crate) ended: Option<EndReason>,
    /// Sequence number in the reap queue, set when the session ends.
    pub(crate) reap_seq: u64,
    /// Logged time without keep-alives, capped at the TTL.
    pub(crate) silence_ms: u32,
    /// Whether its requests arrive through proxies (`docs/reference/semantics.md`, section 15).
    pub(crate) is_proxied: bool,
    /// If proxied, the wrapping count of its release requests and involuntarily ended holds.
    pub(crate) changes: u32,
    /// The highest request id that was consumed.
    pub(crate) highest: RequestId,
    /// Unconsumed ids below `highest`, in ascending order.
    pub(crate) gaps: Vec<RequestId>,
    /// Holds and waits, sorted by acquire id.
    pub(crate) claims: Vec<Claim>,
    /// Results that the client has not acknowledged, sorted by request id.
    pub(crate) retained: Vec<Retained>,
    /// Number of claims that are waits.
    pub(crate) waiting: usize,
    /// Number of holds whose grant the client has not acknowledged.
    pub(crate) unseen: usize,
    /// The peak memory of `gaps` and `retained`, which never shrink. Not replicated.
    pub(crate) window_bytes: u16,
    /// Generation of the latest snapshot that needs no further copy of this record, because it already has
    /// one or predates the record. Not replicated.
    pub(crate) copied_for: u64,
}

/// A session's reference to one of its holds or waits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    pub(crate) id: RequestId,
    pub(crate) state: ClaimState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClaimState {
    Waiting(WaitSlot),
    Holding(HoldSlot),
}

/// A result retained for retries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retained {
    pub(crate) id: RequestId,
    pub(crate) fingerprint: u64,
    pub(crate) result: FinalResult,
}

/// A lock with at least one hold or wait.
#[derive(Clone, Debug)]
pub(crate) struct Lock {
    pub(crate) name: Arc<str>,
    pub(crate) name_hash: u64,
    /// In grant order.
    pub(crate) holds: List<HoldSlot>,
    /// In FIFO order.
    pub(crate) waits: List<WaitSlot>,
    /// Key in `Table::pending_promotions`, if a promotion is pending.
    pub(crate) promotion_seq: Option<NonZeroU64>,
    /// See [`Session::copied_for`].
    pub(crate) copied_for: u64,
}

/// An acquire that holds a lock, or the delay that it left.
#[derive(Clone, Debug)]
pub(crate) struct Hold {
    /// `None` for a lease or a delay.
    pub(crate) session: Option<SessionSlot>,
    pub(crate) session_id: SessionId,
    pub(crate) lock: LockSlot,
    pub(crate) acquire_id: RequestId,
    /// Fingerprint of the acquire request.
    pub(crate) fingerprint: u64,
    pub(crate) mode: Mode,
    pub(crate) token: FencingToken,
    pub(crate) fence: FencingToken,
    /// Semaphore slot, or 0 in other modes.
    pub(crate) slot: u16,
    /// Grant time, from [`Table::wall_ms`](super::state::Table::wall_ms).
    pub(crate) since_ms: u64,
    pub(crate) payload: Payload,
    /// Whether the client has acknowledged the grant.
    pub(crate) is_seen: bool,
    pub(crate) links: Links<HoldSlot>,
}

/// The fields of a hold that are assigned when it is granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GrantInfo {
    pub(crate) token: FencingToken,
    pub(crate) fence: FencingToken,
    pub(crate) slot: u16,
    /// See [`Hold::since_ms`]. Informational only.
    pub(crate) since_ms: u64,
}

/// An acquire that waits for a lock.
#[derive(Clone, Debug)]
pub(crate) struct Wait {
    /// `None` for a lease.
    pub(crate) session: Option<SessionSlot>,
    pub(crate) session_id: SessionId,
    pub(crate) lock: LockSlot,
    pub(crate) acquire_id: RequestId,
    /// Fingerprint of the acquire request.
    pub(crate) fingerprint: u64,
    pub(crate) mode: Mode,
    pub(crate) payload: Payload,
    /// The cell time at which the wait times out.
    pub(crate) timeout_ms: u64,
    /// 1-based queue position at the time it was enqueued.
    pub(crate) position: u32,
    /// Index of the entry that enqueued it.
    pub(crate) enqueue_index: LogIndex,
    /// Enqueue time, from [`Table::wall_ms`](super::state::Table::wall_ms).
    pub(crate) since_ms: u64,
    pub(crate) links: Links<WaitSlot>,
}

impl Linked<HoldSlot> for Hold {
    fn links(&self) -> &Links<HoldSlot> {
        &self.links
    }
    fn links_mut(&mut self) -> &mut Links<HoldSlot> {
        &mut self.links
    }
}

impl Linked<WaitSlot> for Wait {
    fn links(&self) -> &Links<WaitSlot> {
        &self.links
    }
    fn links_mut(&mut self) -> &mut Links<WaitSlot> {
        &mut self.links
    }
}

impl Session {
    pub(crate) fn is_live(&self) -> bool {
        self.ended.is_none()
    }

    /// Number of requests that occupy the request window (`docs/reference/semantics.md`, section 1).
    pub(crate) fn window_load(&self) -> usize {
        self.retained.len() + self.waiting + self.unseen
    }

    /// Updates `window_bytes`, and returns its increase.
    pub(crate) fn charge_window(&mut self) -> usize {
        let bytes = size_of_val(&self.gaps[..]) + size_of_val(&self.retained[..]);
        let increase = u16::try_from(bytes).unwrap_or(u16::MAX).saturating_sub(self.window_bytes);
        self.window_bytes += increase;
        increase.into()
    }

    pub(crate) fn claim(&self, id: RequestId) -> Option<&Claim> {
        self.claims.binary_search_by_key(&id, |claim| claim.id).ok().map(|index| &self.claims[index])
    }

    pub(crate) fn retained(&self, id: RequestId) -> Option<&Retained> {
        self.retained
            .binary_search_by_key(&id, |retained| retained.id)
            .ok()
            .map(|index| &self.retained[index])
    }

    /// Returns whether `id` is unconsumed and still usable.
    pub(crate) fn is_new(&self, id: RequestId) -> bool {
        id > self.highest || self.gaps.binary_search(&id).is_ok()
    }

    pub(crate) fn fact(&self) -> u64 {
        let ended = self.ended.map_or(0, |reason| reason as u64 + 1);
        let flags = ended | u64::from(self.is_proxied) << 8 | u64::from(self.changes) << 32;
        digest::fact(
            Fact::Session,
            &[self.identity_hash, self.highest.0, flags, self.reap_seq, u64::from(self.silence_ms)],
        )
    }

    pub(crate) fn gap_fact(&self, gap: RequestId) -> u64 {
        digest::fact(Fact::Gap, &[self.id.0, gap.0])
    }

    pub(crate) fn retained_fact(&self, retained: &Retained) -> u64 {
        let [kind, first, second] = retained.result.words();
        digest::fact(Fact::Outcome, &[self.id.0, retained.id.0, retained.fingerprint, kind, first, second])
    }
}

/// Hashes a session's immutable fields.
pub(crate) fn identity_hash(
    id: SessionId,
    client_id: &str,
    ttl_ms: u32,
    nonce: Nonce,
    principal: PrincipalId,
) -> u64 {
    let client = digest::bytes(client_id.as_bytes());
    digest::fact(Fact::Session, &[id.0, client, u64::from(ttl_ms), digest::bytes(&nonce.0), principal.0])
}

impl Lock {
    pub(crate) fn is_empty(&self) -> bool {
        self.holds.is_empty() && self.waits.is_empty()
    }

    pub(crate) fn promotion_fact(&self, seq: u64) -> u64 {
        digest::fact(Fact::PendingPromotion, &[seq, self.name_hash])
    }
}

impl Hold {
    pub(crate) fn grant_info(&self) -> GrantInfo {
        GrantInfo { token: self.token, fence: self.fence, slot: self.slot, since_ms: self.since_ms }
    }

    pub(crate) fn fact(&self, name_hash: u64) -> u64 {
        let words = [
            self.session_id.0,
            name_hash,
            self.acquire_id.0,
            self.fingerprint,
            u64::from(self.mode.permits()),
            self.token.0,
            self.fence.0,
            u64::from(self.slot),
            self.since_ms,
            self.payload.hash(),
            u64::from(self.is_seen),
        ];
        digest::fact(Fact::Hold, &words)
    }
}

impl Wait {
    pub(crate) fn fact(&self, name_hash: u64) -> u64 {
        let words = [
            self.session_id.0,
            name_hash,
            self.acquire_id.0,
            self.fingerprint,
            u64::from(self.mode.permits()),
            self.payload.hash(),
            self.timeout_ms,
            u64::from(self.position),
            self.enqueue_index.0,
            self.since_ms,
        ];
        digest::fact(Fact::Wait, &words)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::collections::slab::Slab;

    #[test]
    fn records_stay_small() {
        // With a million records each byte costs 1 MiB, and touching that memory takes half of the startup
        // time.
        let bytes = [
            Slab::<SessionSlot, Session>::slot_bytes(),
            Slab::<LockSlot, Lock>::slot_bytes(),
            Slab::<HoldSlot, Hold>::slot_bytes(),
            Slab::<WaitSlot, Wait>::slot_bytes(),
        ];
        assert_eq!((bytes, size_of::<Claim>()), ([200, 64, 96, 96], 16));
        let mut locks: Slab<LockSlot, u64> = Slab::new();
        assert_eq!((locks.insert(7).number(), size_of::<Option<LockSlot>>()), (0, 4));
    }
}
