//! The second loader stage: locks, holds and waits.
//!
//! Holds and waits must be inserted in snapshot order, because the first stage derived their slots from that
//! order.

use lockstep_wire::{FencingToken, LogIndex, RequestId};

use super::items::{Item, ItemParser};
use super::{LoadResult, check, empty_table, init_from_header};
use crate::table::digest;
use crate::table::limits::Limits;
use crate::table::locks::terms::{Payload, Terms};
use crate::table::policy::PolicyState;
use crate::table::record::{LockSlot, SessionSlot};
use crate::table::routes::rows::Routes;
use crate::table::snapshot::SnapshotError;
use crate::table::snapshot::item::{Header, HoldItem, LockHead, WaitItem, read_members};
use crate::table::snapshot::keys::read_ended_key;
use crate::table::state::{Candidate, EndedKey, Table};
use crate::table::time::grace::Grace;

/// Loads everything in a snapshot except the sessions.
#[derive(Debug)]
pub struct LockLoader {
    items: ItemParser,
    locks: Locks,
}

#[derive(Debug)]
struct Locks {
    /// Has no sessions.
    table: Table,
    header: Option<Header>,
    /// The most recently loaded lock.
    last: Option<OpenLock>,
}

/// The lock whose holds and waits are being loaded.
#[derive(Clone, Copy, Debug)]
struct OpenLock {
    lock: LockSlot,
    /// Token of the previous hold.
    last_token: FencingToken,
    /// Enqueue index of the previous wait.
    last_enqueue_index: LogIndex,
}

impl LockLoader {
    /// Creates the stage for a cell with the given limits.
    ///
    /// # Panics
    /// Panics if the limits are inconsistent.
    pub fn new(limits: Limits) -> LockLoader {
        let locks = Locks { table: empty_table(limits), header: None, last: None };
        LockLoader { items: ItemParser::default(), locks }
    }

    /// Consumes the next chunk. `owners` must be the output of
    /// [`SessionLoader::push`](super::SessionLoader::push) for the same chunk.
    ///
    /// # Errors
    /// Fails if the snapshot is invalid. The loader must not be used afterwards.
    pub fn push(&mut self, mut bytes: &[u8], owners: &[SessionSlot]) -> Result<(), SnapshotError> {
        let LockLoader { items, locks } = self;
        let mut owners = owners.iter().copied();
        let mut next_owner = |terms: Option<&Terms>| {
            if terms.is_some_and(Terms::is_sessionless) {
                return Ok(None);
            }
            owners.next().map(Some).ok_or(SnapshotError::Inconsistent("session"))
        };
        while let Some(item) = items.next(&mut bytes)? {
            match item {
                Item::Header(header) => {
                    init_from_header(&mut locks.table, &header)?;
                    locks.header = Some(header);
                }
                Item::Members(item) => {
                    read_members(item)?.into_iter().for_each(|members| locks.table.set_members(members));
                }
                Item::Policy(item) => {
                    let loaded = PolicyState::read(item)?;
                    locks.table.update_policy(|policy| *policy = loaded);
                }
                Item::Routes(item) => locks.table.set_routes(Routes::read(item, locks.table.applied())?),
                Item::Grace(item) => {
                    let loaded = Grace::read(item)?;
                    locks.table.update_grace(|grace| *grace = loaded);
                }
                Item::EndedKey(item) => locks.load_ended_key(read_ended_key(item)?)?,
                Item::Session(_) => {}
                Item::Lock(item) => locks.load_lock(&LockHead::read(item)?)?,
                Item::Hold(item) => {
                    let hold = HoldItem::read(item)?;
                    locks.load_hold(next_owner(hold.terms.as_ref())?, hold)?;
                }
                Item::Wait(item) => {
                    let wait = WaitItem::read(item)?;
                    locks.load_wait(next_owner(wait.terms.as_ref())?, wait)?;
                }
            }
        }
        assert!(owners.next().is_none(), "both stages must consume the same chunks");
        Ok(())
    }

    pub(super) fn header(&self) -> Option<&Header> {
        self.locks.header.as_ref()
    }

    /// Returns the table without its sessions, and the expected digest of the complete table.
    pub(super) fn finish(&mut self) -> LoadResult<(&mut Table, u64)> {
        self.items.finish()?;
        let Locks { table, header, .. } = &mut self.locks;
        let header = header.expect("a complete snapshot has a header");
        Ok((table, header.digest))
    }

    /// See [`super::TableLoader::free_slice`].
    pub(super) fn free_slice(&mut self) -> bool {
        self.locks.table.free_slice()
    }
}

impl Locks {
    fn load_ended_key(&mut self, ended: EndedKey) -> LoadResult<()> {
        check(
            self.table.ended_keys.last_seq() < ended.seq && ended.seq >> 16 <= self.table.applied().0,
            "key_seq",
        )?;
        check(!self.table.knows_key(ended.key), "key")?;
        self.table.append_ended_key(ended);
        Ok(())
    }

    fn check_lease(&self, acquire_id: RequestId, terms: Option<&Terms>) -> LoadResult<()> {
        let Some(Terms { lease: Some(lease), delay_ends_ms, .. }) = terms else { return Ok(()) };
        check(acquire_id == RequestId::LEASE && delay_ends_ms.is_none(), "is_lease")?;
        check(!self.table.knows_key(lease.key), "key")
    }

    fn load_lock(&mut self, head: &LockHead<'_>) -> LoadResult<()> {
        let last = self.last.map(|last| &self.table.locks[last.lock].name);
        check(last.is_none_or(|last| **last < *head.name), "name")?;
        check(
            !self.table.is_lock_in_grace(head.name) || (head.holds == 0 && head.promotion_seq.is_some()),
            "grace_period",
        )?;
        let lock = self.table.append_lock(head.name, digest::bytes(head.name.as_bytes()));
        if let Some(seq) = head.promotion_seq {
            let is_in_range = seq.get() <= self.table.meta().last_promotion_seq;
            let promotions = self.table.pending_promotions.len();
            self.table.insert_promotion(lock, seq);
            check(is_in_range && self.table.pending_promotions.len() > promotions, "promotion_seq")?;
        }
        self.last = Some(OpenLock { lock, last_token: FencingToken(0), last_enqueue_index: LogIndex(0) });
        Ok(())
    }

    fn load_hold(&mut self, session: Option<SessionSlot>, hold: HoldItem<'_>) -> LoadResult<()> {
        self.check_lease(hold.acquire_id, hold.terms.as_ref())?;
        let open = self.last.as_mut().expect("a hold follows its lock");
        let token = hold.grant_info.token;
        check(hold.grant_info.fence <= token, "fence")?;
        check(open.last_token <= token && token <= self.table.token(), "token")?;
        open.last_token = token;
        let candidate = Candidate {
            session,
            session_id: hold.session,
            lock: open.lock,
            acquire_id: hold.acquire_id,
            fingerprint: hold.fingerprint,
            mode: hold.mode,
            payload: Payload::new(hold.value, hold.terms),
        };
        let timers = self.table.timers.len();
        let slot = self.table.insert_hold(candidate, hold.grant_info, hold.is_seen);
        check(self.table.holds[slot].timer().is_none() || self.table.timers.len() > timers, "timer")
    }

    fn load_wait(&mut self, session: Option<SessionSlot>, wait: WaitItem<'_>) -> LoadResult<()> {
        self.check_lease(wait.acquire_id, wait.terms.as_ref())?;
        let open = self.last.as_mut().expect("a wait follows its lock");
        check(
            open.last_enqueue_index < wait.enqueue_index && wait.enqueue_index <= self.table.applied(),
            "enqueue_index",
        )?;
        check(wait.terms.as_ref().is_none_or(|terms| terms.delay_ends_ms.is_none()), "delay_ends_ms")?;
        open.last_enqueue_index = wait.enqueue_index;
        let candidate = Candidate {
            session,
            session_id: wait.session,
            lock: open.lock,
            acquire_id: wait.acquire_id,
            fingerprint: wait.fingerprint,
            mode: wait.mode,
            payload: Payload::new(wait.value, wait.terms),
        };
        let timers = self.table.timers.len();
        self.table.insert_wait(candidate, wait.timeout_ms, wait.position, wait.enqueue_index, wait.since_ms);
        check(self.table.timers.len() > timers, "timer")
    }
}
