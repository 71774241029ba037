//! Table invariants, checked by a full scan.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::num::NonZeroU64;

use lockstep_wire::limit::REQUEST_WINDOW_MAX;
use lockstep_wire::request::Mode;

use crate::table::Table;
use crate::table::locks::contention::{Contention, RegistrationKey};
use crate::table::locks::cost::WIDE_HOLDS_MIN;
use crate::table::locks::promotion::Occupancy;
use crate::table::record::{ClaimState, LockSlot, SessionSlot};
use crate::table::usage::{Records, Usage};

pub(super) fn assert_invariants(table: &Table) {
    assert_eq!(table.window_bytes, table.sessions.iter().map(|(_, it)| usize::from(it.window_bytes)).sum());
    let wide = table.locks.iter().filter(|(_, lock)| lock.holds.len() >= WIDE_HOLDS_MIN);
    assert_eq!(table.wide_locks, wide.count());
    assert_eq!(table.digest(), table.recomputed_digest(), "incremental digest is out of date");
    let mut usage = Usage::default();
    table.sessions_by_nonce.values().for_each(|slot| usage.sessions.add(table.sessions[*slot].principal.0));
    table.holds.iter().for_each(|(_, it)| usage.add(&table.locks[it.lock].name, Records::hold(&it.payload)));
    table.waits.iter().for_each(|(_, it)| usage.add(&table.locks[it.lock].name, Records::wait(&it.payload)));
    table.locks.iter().for_each(|(_, it)| usage.add(&it.name, Records::lock(&it.name)));
    assert_eq!(table.usage, usage);
    assert_index_invariants(table);
    assert_eq!(table.contention, recomputed_contention(table));
    let mut claims = table.leases_len() + table.delays_len();
    for (slot, session) in table.sessions.iter() {
        assert_session_invariants(table, slot);
        claims += session.claims.len();
    }
    assert_eq!(claims, table.waits.len() + table.holds.len(), "claims must match holds and waits");
    let mut holds = 0;
    let mut waits = 0;
    for (slot, lock) in table.locks.iter() {
        assert_lock_invariants(table, slot);
        holds += lock.holds.len() as usize;
        waits += lock.waits.len() as usize;
    }
    assert_eq!((holds, waits), (table.holds.len(), table.waits.len()), "every hold and wait is in its lock");
    assert_eq!(table.locks.len(), table.locks_by_name.len());
    assert_eq!(table.sessions.len(), table.sessions_by_id.len());
    let live = table.sessions.iter().filter(|(_, session)| session.is_live()).count();
    assert_eq!(live, table.sessions_by_nonce.len(), "only live sessions are found by nonce");
    assert_eq!(
        table.sessions.len() - live,
        table.reap_queue.len(),
        "every ended session is in the reap queue"
    );
    for (_, lock) in table.locks.iter().filter(|(_, lock)| table.is_lock_in_grace(&lock.name)) {
        assert!(lock.holds.is_empty(), "lock held during the grace period");
        assert!(lock.promotion_seq.is_some(), "every queue has a pending promotion");
    }
    for (seq, lock) in table.pending_promotions.iter() {
        assert_eq!(
            table.locks[*lock].promotion_seq,
            NonZeroU64::new(seq),
            "pending promotion does not match its lock"
        );
    }
}

fn assert_index_invariants(table: &Table) {
    let holds = table
        .holds
        .iter()
        .map(|(slot, hold)| (hold.lock, hold.timer(), &hold.payload, ClaimState::Holding(slot)));
    let waits = table
        .waits
        .iter()
        .map(|(slot, wait)| (wait.lock, Some(wait.timer()), &wait.payload, ClaimState::Waiting(slot)));
    let mut timers = table.timers.clone();
    let mut leases = table.leases.clone();
    for (lock, timer, payload, record) in holds.chain(waits) {
        assert!(timer.is_none_or(|timer| timers.remove(table.namespace_key(lock), timer) == Some(record)));
        if let Some(lease) = payload.lease() {
            assert_eq!(leases.remove(&lease.key), Some(record));
            assert!(table.ended_keys.get(lease.key).is_none(), "an ended key has a lease");
        }
    }
    assert!(timers.is_empty() && leases.is_empty(), "stale index entries");
    assert_eq!(table.delays_by_lock.values().sum::<u32>() as usize, table.delays_len());
    assert!(table.ended_keys_len() <= table.limits.ended_keys_max as usize);
}

fn assert_session_invariants(table: &Table, slot: SessionSlot) {
    let session = &table.sessions[slot];
    let is_waiting = |state| matches!(state, ClaimState::Waiting(_));
    let count = |predicate: &dyn Fn(ClaimState) -> bool| {
        session.claims.iter().filter(|claim| predicate(claim.state)).count()
    };
    assert_eq!(session.waiting, count(&is_waiting));
    assert!(session.waiting + session.unseen <= REQUEST_WINDOW_MAX, "request window overflow");
    assert!(session.gaps.len() <= REQUEST_WINDOW_MAX, "the window is bounded");
    assert!(session.gaps.is_sorted() && session.claims.is_sorted_by_key(|claim| claim.id));
    assert!(session.retained.is_sorted_by_key(|retained| retained.id));
    for id in
        session.claims.iter().map(|claim| claim.id).chain(session.retained.iter().map(|retained| retained.id))
    {
        assert!(id <= session.highest && session.gaps.binary_search(&id).is_err(), "{id} was consumed");
        let both = session.claim(id).is_some() && session.retained(id).is_some();
        assert!(!both, "{id} has both a claim and a retained result");
    }
    let mut unseen = 0;
    for claim in &session.claims {
        let owner = match claim.state {
            ClaimState::Waiting(wait) => {
                let wait = &table.waits[wait];
                assert_eq!(wait.acquire_id, claim.id, "claim does not match its wait");
                (wait.session, wait.session_id)
            }
            ClaimState::Holding(hold) => {
                let hold = &table.holds[hold];
                assert_eq!(hold.acquire_id, claim.id, "claim does not match its hold");
                unseen += usize::from(!hold.is_seen);
                (hold.session, hold.session_id)
            }
        };
        assert_eq!(owner, (Some(slot), session.id), "no hold or wait outlives its session");
    }
    assert_eq!(session.unseen, unseen);
}

fn assert_lock_invariants(table: &Table, slot: LockSlot) {
    let lock = &table.locks[slot];
    assert!(!lock.is_empty(), "empty lock {} was not deleted", lock.name);
    let mut pending = table.pending_promotions.group(table.namespace_key(slot));
    let is_pending = lock.promotion_seq.is_some_and(|seq| pending.any(|it| it == (seq.get(), &slot)));
    assert_eq!(lock.promotion_seq.is_some(), is_pending);
    let occupants = lock
        .holds
        .iter(&table.holds)
        .filter(|(_, hold)| table.is_held(hold) || table.blocks_until(hold).is_some());
    let occupants: Vec<_> = occupants.map(|(_, hold)| hold).collect();
    let is_shared = occupants.iter().any(|hold| hold.mode == Mode::Shared);
    if is_shared {
        assert!(
            occupants.iter().all(|hold| hold.mode == Mode::Shared),
            "{} mixes shared and other holds",
            lock.name
        );
        assert!(
            occupants
                .iter()
                .filter(|hold| table.is_held(hold))
                .is_sorted_by(|one, two| one.fence == two.fence),
            "shared holders have the same fence"
        );
    } else {
        let permits = occupants.iter().map(|hold| usize::from(hold.mode.permits())).min();
        assert!(
            permits.is_none_or(|permits| occupants.len() <= permits),
            "{} has more holders than permits",
            lock.name
        );
        let slots: BTreeSet<u16> = occupants.iter().map(|hold| hold.slot).collect();
        assert_eq!(slots.len(), occupants.len(), "duplicate semaphore slot");
        assert!(occupants.iter().all(|hold| hold.fence == hold.token));
    }
    assert!(occupants.len() <= table.limits.holders_per_lock_max as usize);
    assert!(occupants.iter().all(|hold| hold.fence <= hold.token));
    let waits: Vec<_> = lock.waits.iter(&table.waits).map(|(_, wait)| wait).collect();
    assert!(
        waits.is_sorted_by(|prev, next| prev.enqueue_index < next.enqueue_index),
        "wait queue is not in FIFO order"
    );
    let head = waits.iter().find(|wait| table.is_live(wait.session));
    if let (Some(head), false) = (head, table.needs_reaping() || table.is_lock_in_grace(&lock.name)) {
        let is_grantable = table.admits(table.occupancy(slot), head.mode);
        assert!(!is_grantable, "first waiter of {} was not promoted", lock.name);
    }
    assert_eq!(table.occupancy(slot) == Occupancy::Vacant, occupants.is_empty());
}

fn recomputed_contention(table: &Table) -> Contention {
    let queues = table.locks.iter().filter(|(_, lock)| !lock.waits.is_empty());
    let silent = table.sessions.iter().filter(|(_, session)| session.is_live() && session.silence_ms > 0);
    Contention {
        waits: table.waits.iter().map(|(slot, wait)| (wait.enqueue_index, slot)).collect(),
        queues: queues.map(|(slot, lock)| (Reverse(lock.waits.len()), slot)).collect(),
        silent: silent.map(|(slot, _)| slot).collect(),
        registrations: table
            .holds
            .iter()
            .filter_map(|(slot, hold)| RegistrationKey::of(slot, hold))
            .collect(),
    }
}
