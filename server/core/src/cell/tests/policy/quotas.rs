//! Quotas. Requests are pipelined, so rejections precede the replies that wait for a commit.

use super::*;

pub(super) fn limited(quotas: Quotas) -> (Harness, ConnectionId, SessionId) {
    let mut policy = tenants();
    policy.namespaces.extend([("shop".to_owned(), quotas), ("pay".to_owned(), quotas)]);
    let shop = policy.declare("token:shop");
    shop.sessions_max = 2;
    shop.watches_max = 1;
    let mut harness = Harness::with_policy(3, &policy);
    let (connection, session) = harness.session_of("token:shop", 1);
    (harness, connection, session)
}

#[test]
fn lagging_replica_starts_watches_under_the_current_quota() {
    for mut harness in [Harness::serving(3), Harness::with_policy(3, &tenants())] {
        harness.advance(500);
        let node = harness.follower();
        let ops = harness.hello(node, "cert:ops").unwrap();
        harness.isolate(node);
        let mut policy = tenants();
        policy.declare("cert:ops").watches_max = 1;
        harness.apply_policy(&policy);
        harness.advance(2_500);
        harness.submit(ops, watch(JOB));
        harness.submit(ops, watch(JOB));
        harness.heal();
        harness.advance(3_000);
        let replies = harness.take_replies(ops).join("; ");
        assert_eq!(
            ["QUOTA_EXCEEDED", "state"].map(|reply| replies.matches(reply).count()),
            [1, 1],
            "{replies}"
        );
    }
}

#[test]
fn sessions_and_watches_count_per_principal() {
    let (mut harness, first, session) = limited(Quotas::NONE);
    let second = harness.login("token:shop");
    harness.send(second, open(2, 10_000));
    assert_eq!(harness.status_of(second, open(3, 10_000)), "QUOTA_EXCEEDED OK");
    assert_eq!(harness.status_of(second, open(2, 10_000)), "OK", "a retry needs no quota");
    harness.call(first, Request::CloseSession { session });
    assert_eq!(harness.status_of(second, open(3, 10_000)), "OK");
    assert_eq!(harness.status_of(first, watch(JOB)), "state");
    assert_eq!(harness.call(second, watch(JOB)), ["QUOTA_EXCEEDED (token:shop has reached max_watches = 1)"]);
    harness.disconnect(first);
    assert_eq!(harness.status_of(second, watch(JOB)), "state");
    assert_eq!(harness.cell(harness.leader()).counts().quota_rejections, [1, 1, 0, 0, 0, 0]);
}

#[test]
fn lock_quota_counts_entries_in_flight_and_survives_failover() {
    let (mut harness, shop, session) = limited(Quotas { locks_max: 2, ..Quotas::NONE });
    (1..=3).for_each(|id| harness.send(shop, acquire(session, id, JOB, 60_000)));
    assert_eq!(harness.statuses(shop), "QUOTA_EXCEEDED OK QUEUED");
    harness.fail_over();
    let shop = harness.login("token:shop");
    harness.attach(shop, session, 1);
    assert_eq!(harness.status_of(shop, acquire(session, 1, JOB, 0)), "OK", "a retry needs no quota");
    assert_eq!(harness.status_of(shop, acquire(session, 3, "/ls/shop/b", 0)), "QUOTA_EXCEEDED");
    harness.call(shop, cancel(session, 4, 2));
    assert_eq!(harness.status_of(shop, acquire(session, 3, "/ls/shop/b", 0)), "OK");
}

#[test]
fn waiter_quota_spares_acquires_that_cannot_queue() {
    let (mut harness, shop, session) = limited(Quotas { waiters_max: 1, ..Quotas::NONE });
    (1..=3).for_each(|id| harness.send(shop, acquire(session, id, JOB, 60_000)));
    assert_eq!(harness.statuses(shop), "QUOTA_EXCEEDED OK QUEUED");
    assert_eq!(harness.status_of(shop, acquire(session, 4, JOB, 0)), "TIMED_OUT");
    assert_eq!(harness.status_of(shop, acquire(session, 5, "/ls/shop/b", 60_000)), "OK");
}

#[test]
fn rate_limit_exempts_only_the_first_release() {
    let (mut harness, shop, session) = limited(Quotas { writes_per_second_max: 2, ..Quotas::NONE });
    harness.advance(1_000);
    (1..=3).for_each(|id| harness.send(shop, acquire(session, id, &format!("{JOB}{id}"), 0)));
    assert_eq!(harness.statuses(shop), "QUOTA_EXCEEDED OK OK");
    (4..304).for_each(|id| harness.send(shop, release(session, id, 1, "/ls/pay/a", 1)));
    assert_eq!(harness.statuses(shop).matches("STALE_TOKEN").count(), 1 + 100);
    assert_eq!(harness.status_of(shop, cancel(session, 304, 2)), "OK");
    assert_eq!(harness.status_of(shop, cancel(session, 305, 2)), "QUOTA_EXCEEDED");
    assert_eq!(harness.status_of(shop, Request::CloseSession { session }), "OK");

    let (pay, session) = harness.session_of("cert:pay", 2);
    (1..=3).for_each(|id| harness.send(pay, acquire(session, id, "/ls/pay/a", 0)));
    assert_eq!(harness.statuses(pay), "QUOTA_EXCEEDED OK TIMED_OUT", "the flood used none of its rate");
    harness.advance(500);
    (3..=4).for_each(|id| harness.send(pay, acquire(session, id, "/ls/pay/a", 0)));
    assert_eq!(harness.statuses(pay), "QUOTA_EXCEEDED TIMED_OUT");
}

/// A waiter that a proxy's batch has queued repeats its acquire to learn of the grant.
#[test]
fn rate_limit_exempts_the_first_retry_of_a_wait_and_of_a_hold() {
    let (mut harness, shop, session) = limited(Quotas { writes_per_second_max: 3, ..Quotas::NONE });
    harness.advance(1_000);
    (1..=3).for_each(|id| harness.send(shop, acquire(session, id, JOB, 60_000)));
    assert_eq!(harness.statuses(shop), "OK QUEUED QUEUED");
    (4..104).for_each(|id| harness.send(shop, release(session, id, 999, JOB, 1)));
    harness.statuses(shop);
    assert_eq!(harness.status_of(shop, cancel(session, 104, 4)), "QUOTA_EXCEEDED", "no rate is left");

    let retry = |id| acquire(session, id, JOB, 60_000);
    assert_eq!(harness.status_of(shop, retry(3)), "OUTCOME_UNKNOWN QUEUED", "supersedes the first call");
    assert_eq!(harness.status_of(shop, retry(3)), "QUOTA_EXCEEDED");
    assert_eq!(harness.status_of(shop, cancel(session, 104, 1)), "OK OK", "grants the second acquire");
    assert_eq!(harness.status_of(shop, retry(2)), "OK");
    assert_eq!(harness.status_of(shop, retry(2)), "QUOTA_EXCEEDED");
    assert_eq!(harness.status_of(shop, cancel(session, 105, 2)), "OK OK", "the release is still free");
}
