//! Read-only queries on the table (`docs/reference/semantics.md`, section 8).
//!
//! Queries hide the holds and waits of ended sessions, even before they are reaped. For linearizable reads,
//! the caller must first complete a ReadIndex round.

use std::ops::Bound;
use std::sync::Arc;

use lockstep_wire::lease::{DelayView, KeyHash};
use lockstep_wire::policy::{ANONYMOUS, PrincipalId};
use lockstep_wire::reply::{ClaimView, EndReason, HolderView, WaiterView};
use lockstep_wire::request::Mode;
use lockstep_wire::{FencingToken, LogIndex, Nonce, RequestId, Revision, SessionId};

use super::collections::slab::Slot;
use super::locks::terms::Payload;
use super::outcome::Response;
use super::record::{ClaimState, Hold, HoldSlot, LockSlot, SessionSlot};
use super::state::Table;

/// A read-only view of a lock.
#[derive(Clone, Copy, Debug)]
pub struct LockRef<'a> {
    table: &'a Table,
    lock: Option<LockSlot>,
}

/// A read-only view of a live session.
#[derive(Clone, Copy, Debug)]
pub struct SessionRef<'a> {
    table: &'a Table,
    slot: SessionSlot,
}

/// The result of [`Table::check`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenCheck {
    /// Whether the token belongs to a live hold (of the given session, if any).
    pub is_current: bool,
    /// Highest token among the live holds, or 0 if there are none.
    pub latest_token: FencingToken,
    /// See [`LockRef::fence_floor`].
    pub fence_floor: FencingToken,
}

/// A read-only view of a hold.
#[derive(Clone, Copy, Debug)]
pub struct HoldRef<'a> {
    /// The lock name.
    pub name: &'a Arc<str>,
    /// The holder's session.
    pub session: SessionId,
    /// The request id of the acquire.
    pub acquire_id: RequestId,
    /// The lock mode.
    pub mode: Mode,
    /// Semaphore slot, or 0 in other modes.
    pub slot: u16,
    /// The hold's token.
    pub token: FencingToken,
    /// The hold's fence.
    pub fence: FencingToken,
    /// Grant time in Unix milliseconds, or 0 if unknown.
    pub since_ms: u64,
    /// Human-readable client name.
    pub client_id: &'a str,
    /// The holder's value.
    pub value: &'a [u8],
}

impl Table {
    /// Returns the revision of the current state.
    pub fn revision(&self) -> Revision {
        Revision(self.token().0)
    }

    /// Looks up a lock. A lock without a record appears vacant.
    pub fn lock(&self, name: &str) -> LockRef<'_> {
        LockRef { table: self, lock: self.locks_by_name.get(name).copied() }
    }

    /// Checks a token against the lock's live holds, optionally restricted to one session.
    pub fn check(&self, name: &str, token: FencingToken, session: Option<SessionId>) -> TokenCheck {
        let lock = self.lock(name);
        let mut checked =
            TokenCheck { is_current: false, latest_token: FencingToken(0), fence_floor: lock.fence_floor() };
        for holder in lock.holders() {
            checked.latest_token = checked.latest_token.max(holder.token);
            checked.is_current |= holder.token == token && session.is_none_or(|id| id == holder.session);
        }
        checked
    }

    /// Returns the hold created by `acquire_id`, if it exists and its session is live.
    pub fn held(&self, session: SessionId, acquire_id: RequestId) -> Option<HoldRef<'_>> {
        let slot = self.live_session(session).ok()?;
        let ClaimState::Holding(hold) = self.sessions[slot].claim(acquire_id)?.state else { return None };
        Some(self.hold_at(hold))
    }

    /// Returns the hold of a granted lease.
    pub fn leased(&self, key: KeyHash) -> Option<HoldRef<'_>> {
        let ClaimState::Holding(hold) = self.leases.get(&key)? else { return None };
        Some(self.hold_at(*hold))
    }

    /// The session's client id, or the lease's owner.
    pub(super) fn client_id<'a>(&'a self, session: Option<SessionSlot>, payload: &'a Payload) -> &'a str {
        match session {
            Some(session) => &self.sessions[session].client_id,
            None => payload.lease().map_or("", |lease| &lease.owner),
        }
    }

    /// The name of the principal that opened the session or created the lease.
    pub(super) fn principal_name<'a>(
        &'a self,
        session: Option<SessionSlot>,
        payload: &'a Payload,
    ) -> &'a str {
        match session {
            Some(slot) => SessionRef { table: self, slot }.principal_name(),
            None => or_anonymous(payload.lease().map_or("", |lease| &lease.principal)),
        }
    }

    pub(super) fn hold_at(&self, slot: HoldSlot) -> HoldRef<'_> {
        let hold = &self.holds[slot];
        HoldRef {
            session: hold.session_id,
            acquire_id: hold.acquire_id,
            name: &self.locks[hold.lock].name,
            mode: hold.mode,
            slot: hold.slot,
            token: hold.token,
            fence: hold.fence,
            since_ms: hold.since_ms,
            client_id: self.client_id(hold.session, &hold.payload),
            value: hold.payload.value(),
        }
    }

    /// Looks up a live session.
    ///
    /// # Errors
    /// Returns [`Response::SessionExpired`] or [`Response::SessionUnknown`] if it is not live.
    pub fn session(&self, id: SessionId) -> Result<SessionRef<'_>, Response> {
        self.live_session(id).map(|slot| SessionRef { table: self, slot })
    }

    /// Returns the slot of a live or unreaped session.
    pub fn slot_of(&self, id: SessionId) -> Option<SessionSlot> {
        let has_id = |slot: &SessionSlot| self.sessions.get(*slot).is_some_and(|session| session.id == id);
        self.session_hints.get(id.0).filter(has_id).or_else(|| self.sessions_by_id.get(&id).copied())
    }

    /// Returns the session in `slot`, if it is live.
    pub fn session_at(&self, slot: SessionSlot) -> Option<SessionRef<'_>> {
        let session = self.sessions.get(slot)?;
        session.is_live().then_some(SessionRef { table: self, slot })
    }

    /// Returns the live session opened with this [hashed](Nonce::hashed) nonce.
    pub fn session_by_nonce(&self, nonce: &Nonce) -> Option<SessionRef<'_>> {
        self.sessions_by_nonce.get(nonce).map(|slot| SessionRef { table: self, slot: *slot })
    }

    /// Iterates in order over the sessions with an id above `after`. Ended sessions yield `None`.
    pub fn sessions_after(
        &self,
        after: SessionId,
    ) -> impl Iterator<Item = (SessionId, Option<SessionRef<'_>>)> {
        let sessions = self.sessions_by_id.range((Bound::Excluded(after), Bound::Unbounded));
        sessions.inspect(|_| self.sessions.count_scan()).map(|(id, slot)| (*id, self.session_at(*slot)))
    }

    /// Iterates in order over the locks with a name `>= from`.
    pub fn locks_from<'a>(&'a self, from: &str) -> impl Iterator<Item = (&'a str, LockRef<'a>)> + use<'a> {
        let locks = self.locks_by_name.iter_from(from).inspect(|_| self.locks.count_scan());
        locks.map(|(name, slot)| (name, LockRef { table: self, lock: Some(*slot) }))
    }
}

impl<'a> LockRef<'a> {
    /// Returns whether the lock has any holds, delays or waits, including unreaped ones.
    pub fn exists(&self) -> bool {
        self.lock.is_some()
    }

    /// Returns the most restrictive mode among the live holders, or `None` if the lock is vacant.
    pub fn mode(&self) -> Option<Mode> {
        let mut modes =
            self.records().filter(|(_, hold)| self.table.is_held(hold)).map(|(_, hold)| hold.mode);
        match modes.next()? {
            Mode::Permits(first) => Some(Mode::from_permits(modes.map(Mode::permits).fold(first, u16::min))),
            mode @ (Mode::Exclusive | Mode::Shared) => Some(mode),
        }
    }

    /// If the lock is vacant, returns a value that is at least every past token and below every future token
    /// and fence. Otherwise returns 0.
    pub fn fence_floor(&self) -> FencingToken {
        if self.mode().is_none() { self.table.token() } else { FencingToken(0) }
    }

    /// Iterates over the holders in grant order.
    pub fn holders(&self) -> impl Iterator<Item = HolderView<'a>> + use<'a> {
        let table = self.table;
        self.records().filter(|(_, hold)| table.is_held(hold)).map(|(_, hold)| HolderView {
            session: hold.session_id,
            acquire_id: hold.acquire_id,
            token: hold.token,
            fence: hold.fence,
            slot: hold.slot,
            since_ms: hold.since_ms,
            client_id: table.client_id(hold.session, &hold.payload),
            principal: table.principal_name(hold.session, &hold.payload),
            value: hold.payload.value(),
            left_ms: table.displayed_left_ms(hold.timer().map(|timer| timer.deadline_ms)),
            is_release_requested: table.is_release_requested(hold),
        })
    }

    /// Iterates in grant order over the holds that watchers see, which include those of ended sessions.
    pub fn unreaped_holds(&self) -> impl Iterator<Item = HoldRef<'a>> + use<'a> {
        let table = self.table;
        self.records().filter(|(_, hold)| !hold.is_delay()).map(|(slot, _)| table.hold_at(slot))
    }

    /// Iterates in grant order over the delays, including dead holds that will leave one.
    pub fn delays(&self) -> impl Iterator<Item = DelayView> + use<'a> {
        let table = self.table;
        let lock =
            self.lock.filter(|lock| !table.reap_queue.is_empty() || table.delays_by_lock.contains_key(lock));
        LockRef { table, lock }.records().filter_map(|(_, hold)| {
            let Hold { session_id: session, acquire_id, token, mode, slot, .. } = *hold;
            let left_ms = table.displayed_left_ms(table.blocks_until(hold));
            (left_ms != 0).then_some(DelayView { session, acquire_id, token, mode, slot, left_ms })
        })
    }

    /// Returns the longest time for which a delay would remain if every holder released now, or 0. This
    /// includes the min-holds of the current holders.
    pub fn delay_after_release_ms(&self) -> u32 {
        let table = self.table;
        let ends = self.records().filter_map(|(_, hold)| {
            table.blocks_until(hold).or_else(|| table.delay_after(hold, EndReason::Released))
        });
        table.displayed_left_ms(ends.max())
    }

    /// Returns the number of [`Self::delays`].
    pub fn delays_total(&self) -> u32 {
        self.delays().fold(0, |count, _| count + 1)
    }

    fn records(&self) -> impl Iterator<Item = (HoldSlot, &'a Hold)> + use<'a> {
        let table = self.table;
        self.lock.into_iter().flat_map(|lock| table.locks[lock].holds.iter(&table.holds))
    }

    /// Iterates over the waiters in queue order, with their current positions.
    pub fn waiters(&self) -> impl Iterator<Item = WaiterView<'a>> + use<'a> {
        self.wait_queue().map(|(_, waiter)| waiter)
    }

    /// Like [`Self::waiters`], with each waiter's enqueue index. The indexes are strictly increasing.
    pub fn wait_queue(&self) -> impl Iterator<Item = (LogIndex, WaiterView<'a>)> + use<'a> {
        let table = self.table;
        let waits = self.lock.into_iter().flat_map(|lock| table.locks[lock].waits.iter(&table.waits));
        waits.filter(|(_, wait)| table.is_live(wait.session)).zip(1..).map(|((_, wait), position)| {
            let waiter = WaiterView {
                session: wait.session_id,
                acquire_id: wait.acquire_id,
                mode: wait.mode,
                position,
                since_ms: wait.since_ms,
                client_id: table.client_id(wait.session, &wait.payload),
                principal: table.principal_name(wait.session, &wait.payload),
            };
            (wait.enqueue_index, waiter)
        })
    }

    /// Returns the number of live holders.
    pub fn holders_total(&self) -> u32 {
        self.lock.map_or(0, |lock| self.table.live_holds_len(lock))
    }

    /// Returns the number of live waiters.
    pub fn waiters_total(&self) -> u32 {
        self.lock.map_or(0, |lock| self.table.live_waits_len(lock))
    }
}

impl<'a> SessionRef<'a> {
    /// Returns the session id.
    pub fn id(&self) -> SessionId {
        self.table.sessions[self.slot].id
    }

    /// Returns the session's slot.
    pub fn slot(&self) -> SessionSlot {
        self.slot
    }

    /// Returns the session's owner.
    pub fn principal(&self) -> PrincipalId {
        self.table.sessions[self.slot].principal
    }

    /// Returns the name of the session's owner.
    pub fn principal_name(&self) -> &'a str {
        or_anonymous(&self.table.sessions[self.slot].principal_name)
    }

    /// Returns the TTL.
    pub fn ttl_ms(&self) -> u32 {
        self.table.sessions[self.slot].ttl_ms
    }

    /// Returns the logged time without keep-alives, capped at the TTL.
    pub fn silence_ms(&self) -> u32 {
        self.table.sessions[self.slot].silence_ms
    }

    /// Returns whether the session is used through proxies.
    pub fn is_proxied(&self) -> bool {
        self.table.sessions[self.slot].is_proxied
    }

    /// Returns the change counter of a proxied session.
    pub fn changes(&self) -> u32 {
        self.table.sessions[self.slot].changes
    }

    /// Returns the human-readable client name.
    pub fn client_id(&self) -> &'a str {
        &self.table.sessions[self.slot].client_id
    }

    /// Returns whether the session was opened with this [hashed](Nonce::hashed) nonce.
    pub fn is_opened_by(&self, nonce: &Nonce) -> bool {
        self.table.sessions[self.slot].nonce == *nonce
    }

    /// Returns the highest consumed request id plus one.
    pub fn next_request_id(&self) -> RequestId {
        RequestId(self.table.sessions[self.slot].highest.0 + 1)
    }

    /// Returns the number of holds and the number of waits.
    pub fn holds_and_waits(&self) -> (usize, usize) {
        let session = &self.table.sessions[self.slot];
        (session.claims.len() - session.waiting, session.waiting)
    }

    /// Returns the combined number of holds and waits.
    pub fn claims_total(&self) -> usize {
        self.table.sessions[self.slot].claims.len()
    }

    /// Iterates over the holds and waits in acquire id order.
    pub fn claims(&self) -> impl Iterator<Item = ClaimView<'a>> + use<'a> {
        let table = self.table;
        let claims = table.sessions[self.slot].claims.iter().inspect(|_| table.sessions.count_scan());
        claims.map(move |claim| match claim.state {
            ClaimState::Holding(hold) => {
                let hold = &table.holds[hold];
                ClaimView {
                    acquire_id: claim.id,
                    mode: hold.mode,
                    token: hold.token,
                    fence: hold.fence,
                    since_ms: hold.since_ms,
                    name: &table.locks[hold.lock].name,
                    is_release_requested: table.is_release_requested(hold),
                }
            }
            ClaimState::Waiting(wait) => {
                let wait = &table.waits[wait];
                ClaimView {
                    acquire_id: claim.id,
                    mode: wait.mode,
                    token: FencingToken(0),
                    fence: FencingToken(0),
                    since_ms: wait.since_ms,
                    name: &table.locks[wait.lock].name,
                    is_release_requested: false,
                }
            }
        })
    }
}

fn or_anonymous(principal: &str) -> &str {
    if principal.is_empty() { ANONYMOUS } else { principal }
}

impl SessionSlot {
    /// The inverse of [`SessionSlot::index`].
    pub fn from_index(index: usize) -> SessionSlot {
        SessionSlot::new(u32::try_from(index).expect("slot numbers fit in u32"))
    }
}
