//! Tests of quotas, and of a balancer's steps.

use lockstep_wire::request::Mode;
use lockstep_wire::{CellId, FencingToken, RequestId, Revision, SessionId, SessionName};

use super::Step::{Acquire, Cancel, Close, MarkLeaving, Release, Stop};
use super::*;
use crate::{Batch, Change, HoldInfo, Time};

const TTL_MS: u64 = 10_000;
const START: Time = Time(0);

fn session(id: u64) -> SessionName {
    SessionName { cell: CellId(0), id: SessionId(id) }
}

fn held(lock: &str, id: u64, slot: u16, value: &str) -> Change {
    Change::Held(HoldInfo {
        name: format!("/ls/a/b/{lock}"),
        session: session(id),
        acquire_id: RequestId(slot.into()),
        mode: Mode::Shared,
        slot,
        token: FencingToken(1),
        fence: FencingToken(1),
        since_ms: 0,
        client_id: String::new(),
        value: value.into(),
    })
}

/// The members' sessions are numbered from 1.
fn pool(values: &[&str]) -> Pool {
    let changes = (1..).zip(values).map(|(id, value)| held("members", id, 0, value)).collect();
    let mut pool = Pool::new("/ls/a/b");
    pool.apply(Batch { revision: Revision(1), is_initial_state: true, changes });
    pool
}

fn quotas(values: &[&str]) -> Vec<u32> {
    pool(values).workers().iter().map(|worker| worker.quota).collect()
}

fn steps(balancer: &mut Balancer, now: Time) -> Vec<Step> {
    std::iter::from_fn(|| balancer.poll_step(now)).take(100).collect()
}

/// The only worker of its pool, whose first `granted` acquires have succeeded.
fn sole_worker(value: &str, granted: u64) -> Balancer {
    let mut balancer = Balancer::new(session(1), TTL_MS, START);
    balancer.on_view(&pool(&[value]).workers());
    steps(&mut balancer, START);
    assert!((1..=granted).all(|claim| balancer.on_granted(ClaimId(claim))));
    balancer
}

#[test]
fn oldest_active_workers_get_the_remainder() {
    assert_eq!(quotas(&["count=8"; 3]), [3, 3, 2]);
    assert_eq!(quotas(&["count=2"; 3]), [1, 1, 0]);
    assert_eq!(quotas(&["count=7 zone=b leaving", "count=7 zone=a", "count=7"]), [0, 4, 3]);
}

#[test]
fn workers_wait_behind_any_other_count() {
    assert_eq!(quotas(&["count=4", "count=8", "count=4"]), [4, 0, 0]);
    assert_eq!(quotas(&["count=4 leaving", "count=8"]), [0, 0]);
}

#[test]
fn workers_with_one_id_take_one_share() {
    assert_eq!(quotas(&["count=7 id=a", "count=7 id=a", "count=7"]), [4, 0, 3]);
    assert_eq!(quotas(&["count=7 id=a leaving", "count=7 id=a", "count=7 id=", "count=7 id="]), [0, 0, 4, 3]);
    assert_eq!(quotas(&["count=4 id=leaving id=b", "count=4 id=b"]), [2, 2]);
}

#[test]
fn longest_member_value_fits() {
    let id = Some("i".repeat(ID_BYTES_MAX));
    let value = MemberValue { count: 1_000, id, is_leaving: true, stuck: (100..1_000).collect() };
    assert!(value.encode().len() <= lockstep_wire::limit::VALUE_BYTES_MAX);
    assert_eq!(
        MemberValue::parse(&value.encode()),
        Some(MemberValue { stuck: (100..200).collect(), ..value })
    );
}

#[test]
fn other_holders_are_not_workers() {
    for value in ["", "count=", "count=0", "count=04", "count=+4", "count=1001", " count=4", "count=4\n"] {
        assert_eq!(quotas(&[value, "count=4"]), [4], "{value:?}");
    }
}

#[test]
fn only_workers_with_the_current_count_are_owners() {
    let mut pool = pool(&["count=4", "count=8"]);
    let slots = [(1, 0), (2, 1), (3, 2), (1, 9)].map(|(id, slot)| held("partitions", id, slot, ""));
    let changes = slots.into_iter().chain([held("other", 1, 3, "")]).collect();
    pool.apply(Batch { revision: Revision(2), is_initial_state: false, changes });
    let assignment = pool.assignment();
    assert_eq!(Vec::from_iter((0..10).filter(|index| assignment.owner(*index).is_some())), [0]);
}

#[test]
fn worker_waits_for_a_view_with_itself_and_bounds_its_waits() {
    let mut balancer = Balancer::new(session(2), TTL_MS, START);
    balancer.on_view(&pool(&["count=1000"]).workers());
    assert_eq!(steps(&mut balancer, START), []);
    balancer.on_view(&pool(&["count=1000"; 2]).workers());
    assert_eq!(steps(&mut balancer, START).len(), 32);
    balancer.on_granted(ClaimId(1));
    assert_eq!(steps(&mut balancer, START), [Acquire(ClaimId(33))]);
}

#[test]
fn surplus_cancels_waits_first_and_releases_after_the_work() {
    let mut balancer = sole_worker("count=4", 3);
    balancer.on_view(&pool(&["count=4"; 2]).workers());
    assert_eq!(steps(&mut balancer, START), [Cancel(ClaimId(4)), Stop(ClaimId(3))]);
    assert!(!balancer.on_granted(ClaimId(4)));
    balancer.on_view(&pool(&["count=4"]).workers());
    assert_eq!(steps(&mut balancer, START), [Acquire(ClaimId(5))]);
    balancer.on_ended(ClaimId(3));
    assert_eq!(steps(&mut balancer, START), [Release(ClaimId(3)), Acquire(ClaimId(6))]);
}

#[test]
fn leaving_closes_the_session_last() {
    let mut balancer = sole_worker("count=1", 1);
    balancer.leave(Departure::Requested);
    assert_eq!(steps(&mut balancer, START), [MarkLeaving, Stop(ClaimId(1))]);
    balancer.on_ended(ClaimId(1));
    assert_eq!(steps(&mut balancer, START), [Release(ClaimId(1)), Close]);
    assert!(balancer.has_left());
}

#[test]
fn loss_closes_the_session_without_waiting_for_the_work() {
    let mut balancer = sole_worker("count=1", 1);
    balancer.on_view(&[]);
    assert_eq!(steps(&mut balancer, START), [Stop(ClaimId(1)), Close]);
    assert!(balancer.has_left());
}

#[test]
fn refused_worker_backs_off_and_leaves_after_one_ttl() {
    let mut balancer = sole_worker("count=1", 0);
    let mut now = START;
    for claim in 1..=8 {
        balancer.on_failed(ClaimId(claim), now);
        assert_eq!(steps(&mut balancer, now), []);
        now = balancer.deadline().unwrap();
        assert_eq!(steps(&mut balancer, now), [Acquire(ClaimId(claim + 1))]);
    }
    assert_eq!(now, START.plus_ms(TTL_MS));
    balancer.on_failed(ClaimId(9), now);
    assert_eq!(steps(&mut balancer, now), [MarkLeaving, Close]);
    assert_eq!(balancer.rejoin_delay_ms(), TTL_MS);
}

#[test]
fn waiting_in_the_queue_is_not_a_failure() {
    let mut balancer = sole_worker("count=2", 0);
    let later = START.plus_ms(TTL_MS);
    balancer.on_failed(ClaimId(1), START);
    balancer.on_timed_out(ClaimId(2));
    assert_eq!(steps(&mut balancer, later).len(), 2);
    balancer.on_failed(ClaimId(3), later);
    assert_eq!(balancer.departure(), None);
}

#[test]
fn refused_worker_awaits_the_outcome_of_an_older_acquire() {
    let mut balancer = sole_worker("count=2", 0);
    let later = START.plus_ms(TTL_MS);
    balancer.on_failed(ClaimId(2), START);
    assert_eq!(steps(&mut balancer, later), [Acquire(ClaimId(3))]);
    balancer.on_failed(ClaimId(3), later);
    assert_eq!(steps(&mut balancer, later), []);
    balancer.on_failed(ClaimId(1), later);
    assert_eq!(balancer.departure(), Some(Departure::CannotAcquire));
}

#[test]
fn worker_leaves_one_ttl_after_its_watch_times_out() {
    let mut balancer = sole_worker("count=1", 1);
    balancer.on_contact(START.plus_ms(5_000));
    let deadline = START.plus_ms(17_000 + TTL_MS);
    assert_eq!(balancer.deadline(), Some(deadline));
    assert_eq!(steps(&mut balancer, Time(deadline.0 - 1)), []);
    assert_eq!(steps(&mut balancer, deadline), [MarkLeaving, Stop(ClaimId(1))]);
}
