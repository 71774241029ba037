//! Without a policy, one user's leak leaves room for the others.

use lockstep_wire::lease::{AcquireLease, HoldOptions, LeaseAction, LeaseKey};
use lockstep_wire::request::{Acquire, Request};
use lockstep_wire::{RequestId, Rows, SessionId};

use super::harness::Harness;
use super::leases::{ONE, lease, take, take_with};
use super::requests::{acquire, cancel, mutation, nonce, open};
use crate::table::Limits;
use crate::{CACHE_BYTES_MAX, ConnectionId};

const BYTES_MAX: usize = 200_000;
const DAY_MS: u32 = 86_400_000;
const HOST: &str = "10.0.0.1:1";

/// A cell, and the client in `billing` that fills it.
struct Leak {
    harness: Harness,
    connection: ConnectionId,
    session: SessionId,
}

impl Leak {
    fn new(limits: Limits) -> Leak {
        let mut harness = Harness::unstarted(3, limits, CACHE_BYTES_MAX);
        harness.state_bytes_max = BYTES_MAX;
        (1..=3).for_each(|node| harness.start(node));
        harness.advance_until(5_000, Harness::has_leader);
        let connection = harness.connect_from(harness.leader(), HOST);
        let session = harness.open(connection, 0, 60_000);
        Leak { harness, connection, session }
    }

    fn call(&mut self, request: Request<'_>) -> String {
        self.harness.call(self.connection, request).remove(0)
    }

    fn lease(&mut self, id: u64, action: LeaseAction<'_>) -> String {
        self.call(lease(&name(id), LeaseKey(&nonce(id).0), action))
    }

    /// Takes a lock, and acknowledges the previous request.
    fn lock(&mut self, id: u64) -> String {
        let seen = [RequestId(id - 1)];
        let mut mutation = mutation(self.session, id);
        mutation.seen = Rows::Slice(&seen);
        self.call(Request::Acquire(Acquire::exclusive(mutation, &name(id))))
    }

    fn set_value(&mut self, id: u64, acquire_id: u64, value: &[u8]) -> String {
        let seen = [RequestId(id - 1)];
        let mut mutation = mutation(self.session, id);
        mutation.seen = Rows::Slice(&seen);
        self.call(Request::SetValue { mutation, acquire_id: RequestId(acquire_id), value })
    }

    /// Repeats `step` until it is refused, and returns the refusal.
    fn fill(&mut self, step: impl Fn(&mut Leak, u64) -> String) -> String {
        let mut replies = (1..2_000).map(|id| step(self, id));
        replies.find(|reply| !reply.starts_with("OK") && !reply.starts_with("QUEUED")).expect("a refusal")
    }

    fn fail_over(&mut self) {
        self.harness.fail_over();
        self.connection = self.harness.connect_from(self.harness.leader(), HOST);
        self.harness.attach(self.connection, self.session, 0);
    }

    #[track_caller]
    fn assert_neighbour_locks(&mut self) {
        let neighbour = self.harness.connect_from(self.harness.leader(), "10.0.0.2:1");
        let session = self.harness.open(neighbour, u64::MAX, 60_000);
        for request in [acquire(session, 1, "/ls/shop/a", 0), lease("/ls/shop/b", ONE, take(1_000, 0))] {
            assert_status(&self.harness.call(neighbour, request)[0], "OK");
        }
    }

    #[track_caller]
    fn assert_four_fifths_used_by(&self, user: &str) {
        let cell = self.harness.cell(self.harness.leader());
        assert!((790..=810).contains(&cell.fullness().permille), "{}", cell.fullness());
        let views = cell.views();
        let largest = views.largest_user();
        assert_eq!([largest.namespace, largest.caller].concat(), user);
    }
}

fn name(id: u64) -> String {
    format!("/ls/billing/{id:04}")
}

#[track_caller]
fn assert_status(reply: &str, status: &str) {
    assert!(reply.starts_with(status), "{reply}, expected {status}");
}

#[test]
fn every_kind_of_leak_stops_at_four_fifths() {
    let steps: [fn(&mut Leak, u64) -> String; 4] = [
        |leak, id| leak.lease(id, take(DAY_MS, 0)),
        |leak, id| leak.lock(id),
        |leak, id| leak.call(lease("/ls/billing/queue", LeaseKey(&nonce(id).0), take(DAY_MS, 9_000))),
        |leak, id| {
            let acquire = AcquireLease { value: &[7; 1_024], ..AcquireLease::exclusive("ci", DAY_MS) };
            leak.lease(id, LeaseAction::Acquire(acquire))
        },
    ];
    for step in steps {
        let mut leak = Leak::new(Limits::default());
        assert_status(
            &leak.fill(step),
            "QUOTA_EXCEEDED (cell 0 is full for namespace \"billing\", which uses 80%",
        );
        leak.assert_four_fifths_used_by("billing");
        leak.assert_neighbour_locks();
    }
}

#[test]
fn delays_count_against_their_namespace() {
    let mut leak = Leak::new(Limits::default());
    let refusal = leak.fill(|leak, id| {
        let reply = leak.lease(id, take_with(HoldOptions { min_hold_ms: DAY_MS, ..HoldOptions::NONE }));
        leak.lease(id, LeaseAction::Release);
        reply
    });
    assert_status(&refusal, "QUOTA_EXCEEDED");
    leak.assert_neighbour_locks();
}

#[test]
fn releasing_refused_leases_takes_no_room_from_others() {
    let mut leak = Leak::new(Limits::default());
    leak.fill(|leak, id| leak.lease(id, take(DAY_MS, 0)));
    (5_000..6_000).for_each(|id| assert_status(&leak.lease(id, LeaseAction::Release), "STALE_TOKEN"));
    leak.assert_neighbour_locks();
}

#[test]
fn only_larger_values_are_refused() {
    let mut leak = Leak::new(Limits::default());
    (1..=200).for_each(|id| assert_status(&leak.lock(id), "OK"));
    assert_status(&leak.fill(|leak, id| leak.set_value(200 + id, id, &[7; 1_000])), "QUOTA_EXCEEDED");
    leak.assert_neighbour_locks();
    assert_status(&leak.set_value(401, 1, &[8; 1_001]), "QUOTA_EXCEEDED");
    assert_status(&leak.set_value(401, 1, &[8; 1_000]), "OK");
    assert_status(&leak.set_value(402, 1, &[8; 999]), "OK");
}

#[test]
fn lock_count_is_shared_like_memory() {
    let mut leak = Leak::new(Limits { locks_max: 100, ..Limits::default() });
    let refusal = leak.fill(Leak::lock);
    assert!(refusal.contains("uses 80% of its 100 locks"), "{refusal}");
    leak.assert_four_fifths_used_by("billing");
    leak.assert_neighbour_locks();
}

#[test]
fn sessions_count_against_their_flow_under_any_leader() {
    let mut leak = Leak::new(Limits { sessions_max: 100, ..Limits::default() });
    let sessions: Vec<_> = (1..80).map(|id| leak.harness.open(leak.connection, id, 60_000)).collect();
    let refusal =
        "QUOTA_EXCEEDED (cell 0 is full for this caller, whose sessions use 80% of its 100 sessions";
    assert_status(&leak.call(open(80, 60_000)), refusal);
    leak.fail_over();
    for (id, session) in (1..).zip(&sessions) {
        leak.harness.attach(leak.connection, *session, id);
    }
    assert_status(&leak.call(open(80, 60_000)), refusal);
    assert_status(&leak.call(open(79, 60_000)), "OK");
    leak.call(Request::CloseSession { session: sessions[0] });
    assert_status(&leak.call(open(80, 60_000)), "OK");
    leak.assert_four_fifths_used_by("host 10.0.0.1");
    leak.assert_neighbour_locks();
}

#[test]
fn session_memory_is_shared() {
    let mut leak = Leak::new(Limits::default());
    assert_status(&leak.fill(|leak, id| leak.call(open(id, 60_000))), "QUOTA_EXCEEDED");
    leak.assert_four_fifths_used_by("host 10.0.0.1");
    leak.assert_neighbour_locks();
}

#[test]
fn pipelining_cannot_exceed_the_share() {
    let mut leak = Leak::new(Limits::default());
    // The last request retries one that is still in flight.
    for id in (1..=500).chain([1]) {
        leak.harness.send(leak.connection, lease(&name(id), LeaseKey(&nonce(id).0), take(DAY_MS, 0)));
    }
    let refusals = leak.harness.take_replies(leak.connection);
    assert!(refusals.len() > 200);
    refusals.iter().for_each(|reply| assert_status(reply, "OVERLOADED (cell 0 is nearly full"));
    leak.harness.settle();
    leak.assert_four_fifths_used_by("billing");
}

#[test]
fn full_namespace_keeps_what_it_has_under_any_leader() {
    let mut leak = Leak::new(Limits::default());
    leak.call(acquire(leak.session, 1, "/ls/billing/leader", 0));
    leak.fill(|leak, id| leak.lease(id, take(DAY_MS, 0)));
    leak.fail_over();
    assert_status(&leak.lease(5_000, take(DAY_MS, 0)), "QUOTA_EXCEEDED");
    assert_status(&leak.call(acquire(leak.session, 1, "/ls/billing/leader", 0)), "OK");
    assert_status(&leak.lease(1, take(DAY_MS, 0)), "OK");
    assert_status(&leak.lease(1, LeaseAction::Renew { ttl_ms: DAY_MS }), "OK");
    assert_status(&leak.call(cancel(leak.session, 2, 1)), "OK");
    assert_status(&leak.lease(1, LeaseAction::Release), "OK");
    assert_status(&leak.lease(5_000, take(DAY_MS, 0)), "OK");
}

#[test]
fn idle_largest_namespace_is_tracked_among_many() {
    let mut leak = Leak::new(Limits::default());
    for id in 0..150 {
        leak.call(lease(&format!("/ls/a{id}/x"), LeaseKey(&nonce(5_000 + id).0), take(DAY_MS, 0)));
    }
    leak.fill(|leak, id| leak.lease(id, take(DAY_MS, 0)));
    leak.fail_over();
    leak.harness.advance(6_000);
    assert!(leak.harness.cell(leak.harness.leader()).activity.borrow().get("billing").is_some());
}
