//! The first loader stage: sessions and their claims.
//!
//! A claim stores the slot that its hold or wait will get in the second stage. Slots are predictable because
//! that stage inserts sequentially into an empty table.

use std::collections::{BTreeMap, VecDeque};
use std::hint::black_box;

use lockstep_wire::cursor::Reader;
use lockstep_wire::limit::REQUEST_ID_LIMIT;
use lockstep_wire::{RequestId, SessionId};

use super::items::{Item, ItemParser};
use super::{LoadResult, check, empty_table, init_from_header};
use crate::table::collections::slab::Slot;
use crate::table::limits::Limits;
use crate::table::locks::terms::Terms;
use crate::table::prefetch::touch_session;
use crate::table::record::{HoldSlot, Session, SessionSlot, WaitSlot};
use crate::table::routes::rows::Routes;
use crate::table::snapshot::SnapshotError;
use crate::table::snapshot::item::{HoldItem, WaitItem, read_session};
use crate::table::state::Table;
use crate::table::teardown::ENTRIES_PER_SLICE;

/// Loads a snapshot's sessions and resolves the owner of each hold and wait.
#[derive(Debug)]
pub struct SessionLoader {
    items: ItemParser,
    sessions: Sessions,
}

#[derive(Debug)]
struct Sessions {
    /// Contains only sessions.
    table: Table,
    /// Session ids indexed by slot. Sorted, and faster to search than `sessions_by_id`.
    ids: Vec<SessionId>,
    /// Ended sessions by reap sequence number.
    ended: BTreeMap<u64, SessionSlot>,
    /// Number of holds read so far.
    holds: u32,
    waits: u32,
    /// Prefetched owners of the upcoming holds and waits.
    prefetched: VecDeque<Option<SessionSlot>>,
}

/// Number of sessions prefetched per batch.
const PREFETCH_SESSIONS: usize = 32;

impl SessionLoader {
    /// Creates the stage for a cell with the given limits.
    ///
    /// # Panics
    /// Panics if the limits are inconsistent.
    pub fn new(limits: Limits) -> SessionLoader {
        let sessions = Sessions {
            table: empty_table(limits),
            ids: Vec::new(),
            ended: BTreeMap::new(),
            holds: 0,
            waits: 0,
            prefetched: VecDeque::new(),
        };
        SessionLoader { items: ItemParser::default(), sessions }
    }

    /// Consumes the next chunk and appends the owner of each hold and wait in it to `owners`.
    ///
    /// # Errors
    /// Fails if the snapshot is invalid. The loader must not be used afterwards.
    pub fn push(&mut self, mut bytes: &[u8], owners: &mut Vec<SessionSlot>) -> Result<(), SnapshotError> {
        let SessionLoader { items, sessions } = self;
        loop {
            if sessions.prefetched.is_empty() {
                sessions.prefetch(items.peek_claims(bytes));
            }
            match items.next(&mut bytes)? {
                None => return Ok(()),
                Some(Item::Header(header)) => init_from_header(&mut sessions.table, &header)?,
                Some(
                    Item::Members(_) | Item::Policy(_) | Item::Grace(_) | Item::EndedKey(_) | Item::Lock(_),
                ) => {}
                // Session ids are checked against the offset. The other stage adds it to the digest.
                Some(Item::Routes(item)) => {
                    sessions.table.routes.offset = Routes::read(item, sessions.table.applied())?.offset
                }
                Some(Item::Session(item)) => sessions.load_session(read_session(item)?)?,
                Some(Item::Hold(item)) => owners.extend(sessions.claim_hold(&HoldItem::read(item)?)?),
                Some(Item::Wait(item)) => owners.extend(sessions.claim_wait(&WaitItem::read(item)?)?),
            }
        }
    }

    /// Returns the table of sessions. Call this after the last chunk.
    pub(super) fn finish(&mut self) -> LoadResult<&mut Table> {
        self.items.finish()?;
        self.sessions.enqueue_ended(usize::MAX);
        Ok(&mut self.sessions.table)
    }

    /// See [`super::TableLoader::free_slice`].
    pub(super) fn free_slice(&mut self) -> bool {
        let mut has_more = self.sessions.table.free_slice();
        for _ in 0..ENTRIES_PER_SLICE {
            has_more |= self.sessions.ended.pop_first().is_some();
        }
        has_more
    }

    #[cfg(test)]
    pub(super) fn ended_len(&self) -> usize {
        self.sessions.ended.len()
    }
}

impl Sessions {
    fn load_session(&mut self, session: Session) -> LoadResult<()> {
        let meta = self.table.meta();
        check(self.ids.last().is_none_or(|last| *last < session.id), "session")?;
        check(session.id.0 <= self.table.token().0, "session")?;
        check(session.silence_ms <= session.ttl_ms, "silence_ms")?;
        check(session.highest.0 < REQUEST_ID_LIMIT, "highest")?;
        check(session.gaps.is_sorted_by(|prev, next| prev < next), "gaps")?;
        check(session.gaps.iter().all(|gap| RequestId(0) < *gap && *gap < session.highest), "gaps")?;
        check(session.retained.is_sorted_by(|prev, next| prev.id < next.id), "outcomes")?;
        check(session.retained.iter().all(|retained| is_consumed(&session, retained.id)), "outcomes")?;
        let id = session.id;
        let seq = session.reap_seq;
        let is_live = session.is_live();
        if is_live {
            check(!self.table.sessions_by_nonce.contains_key(&session.nonce), "nonce")?;
        } else {
            let is_in_range = 0 < seq && seq <= meta.last_reap_seq;
            check(is_in_range && !self.ended.contains_key(&seq), "reap_seq")?;
        }
        let slot = self.table.add_session(session);
        if !is_live {
            self.ended.insert(seq, slot);
        }
        assert!(slot.index() == self.ids.len(), "an empty table assigns slots sequentially");
        self.ids.push(id);
        Ok(())
    }

    fn claim_hold(&mut self, hold: &HoldItem<'_>) -> LoadResult<Option<SessionSlot>> {
        let session = self.next_owner(hold.session, hold.terms.as_ref())?;
        if let Some(session) = session {
            self.check_claim(session, hold.acquire_id)?;
            self.table.claim_hold(session, HoldSlot::new(self.holds), hold.acquire_id, hold.is_seen);
        }
        self.holds += 1;
        Ok(session)
    }

    fn claim_wait(&mut self, wait: &WaitItem<'_>) -> LoadResult<Option<SessionSlot>> {
        let session = self.next_owner(wait.session, wait.terms.as_ref())?;
        if let Some(session) = session {
            self.check_claim(session, wait.acquire_id)?;
            self.table.claim_wait(session, WaitSlot::new(self.waits), wait.acquire_id);
        }
        self.waits += 1;
        Ok(session)
    }

    /// Returns the session that owns the next hold or wait, or `None` for a lease or a delay.
    fn next_owner(&mut self, id: SessionId, terms: Option<&Terms>) -> LoadResult<Option<SessionSlot>> {
        // Build the reap queue incrementally to keep `finish` short. Most unreaped sessions have a claim.
        self.enqueue_ended(1);
        let session = self.prefetched.pop_front().unwrap_or_else(|| self.find(id));
        if terms.is_some_and(Terms::is_sessionless) {
            return Ok(None);
        }
        session.map(Some).ok_or(SnapshotError::Inconsistent("session"))
    }

    fn find(&self, id: SessionId) -> Option<SessionSlot> {
        let number = u32::try_from(interpolation_search(&self.ids, id)?).expect("slot numbers fit in u32");
        Some(SessionSlot::new(number))
    }

    /// Moves up to `count` ended sessions to the reap queue. All sessions must already be loaded.
    fn enqueue_ended(&mut self, count: usize) {
        let ended = std::iter::from_fn(|| self.ended.pop_first()).take(count);
        ended.for_each(|(_, session)| self.table.enqueue_ended(session));
    }

    /// Prefetches the owners of the upcoming holds and waits, which are scattered in memory.
    fn prefetch<'a>(&mut self, claims: impl Iterator<Item = &'a [u8]>) {
        for claim in claims.take(PREFETCH_SESSIONS) {
            // Hold and wait items both start with the session id.
            let session = Reader::new(claim).u64("session").ok().map(SessionId);
            self.prefetched.push_back(session.and_then(|session| self.find(session)));
        }
        let slots = self.prefetched.iter().flatten().copied();
        black_box(slots.clone().fold(0, |sink, slot| sink ^ touch_session(&self.table.sessions[slot])));
        self.table.touch_claims(slots);
    }

    /// Checks that the session can have another claim with this id. Assumes that the limit has not been
    /// lowered since the claims were made.
    fn check_claim(&self, session: SessionSlot, id: RequestId) -> LoadResult<()> {
        let limit = self.table.limits.locks_per_session_max as usize;
        let session = &self.table.sessions[session];
        check(session.claims.len() < limit, "claims")?;
        let is_free = session.claim(id).is_none() && session.retained(id).is_none();
        check(is_free && is_consumed(session, id), "acquire_id")
    }
}

fn is_consumed(session: &Session, id: RequestId) -> bool {
    RequestId(0) < id && !session.is_new(id)
}

/// Finds `id` by interpolating its position and galloping from there. A binary search of a long list would
/// miss the cache at every step.
fn interpolation_search(sessions: &[SessionId], id: SessionId) -> Option<usize> {
    let first = *sessions.first()?;
    let last = *sessions.last()?;
    if id < first || last < id {
        return None;
    }
    let offset = id.0 - first.0;
    let range = last.0 - first.0;
    // Use only the top 32 bits so that the product cannot overflow.
    let shift = u32::BITS.saturating_sub(range.leading_zeros());
    let guess = (offset >> shift) * (sessions.len() as u64 - 1) / (range >> shift).max(1);
    let guess = usize::try_from(guess).expect("the guess is a valid index");
    // Widen the range until `sessions[low] <= id < sessions[high]`.
    let mut low = guess;
    let mut high = guess + 1;
    let mut step = 1;
    while sessions[low] > id {
        high = low;
        low = low.saturating_sub(step);
        step *= 2;
    }
    while sessions.get(high).is_some_and(|other| *other <= id) {
        low = high;
        high = (high + step).min(sessions.len());
        step *= 2;
    }
    sessions[low..high].binary_search(&id).ok().map(|index| low + index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interpolation_search_handles_skewed_ids() {
        let uniform = |number: u64| 7 + number;
        let cubic = |number: u64| number * number * number;
        let two_clusters = |number: u64| if number < 90 { number } else { u64::MAX - 100 + number };
        let one_outlier = |number: u64| if number < 99 { number } else { u64::MAX };
        let distributions: [&dyn Fn(u64) -> u64; 4] = [&uniform, &cubic, &two_clusters, &one_outlier];
        for distribution in distributions {
            for len in [0, 1, 2, 3, 100] {
                let ids: Vec<SessionId> = (0..len).map(|number| SessionId(distribution(number))).collect();
                let around = |id: &SessionId| [id.0.saturating_sub(1), id.0, id.0.saturating_add(1)];
                let queries = ids.iter().flat_map(around).chain([0, 1 << 40, u64::MAX]).map(SessionId);
                for id in queries {
                    assert_eq!(
                        interpolation_search(&ids, id),
                        ids.binary_search(&id).ok(),
                        "{id} of {ids:?}"
                    );
                }
            }
        }
    }
}
