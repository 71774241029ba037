//! Logged silence: it survives failover, is logged on time, and is cleared before any acknowledgement.

use lockstep_wire::request::Request;
use lockstep_wire::{Rows, SessionId};

use super::harness::Harness;
use super::requests::{acquire, open, token};
use crate::{ConnectionId, Time};

const NAME: &str = "/ls/a/b";

fn silence_ms(harness: &Harness, session: SessionId) -> u32 {
    harness.cell(harness.leader()).table().session(session).expect("the session is live").silence_ms()
}

fn is_live(harness: &Harness, session: SessionId) -> bool {
    harness.cell(harness.leader()).table().session(session).is_ok()
}

fn alive(session: SessionId) -> String {
    format!("alive: {session} OK")
}

/// Forces a failover and lets the old leader rejoin as a follower.
fn change_leader(harness: &mut Harness) -> u16 {
    let (_, new) = harness.fail_over();
    harness.heal();
    new
}

fn hold_followers(harness: &mut Harness) -> Vec<u16> {
    let leader = harness.leader();
    let followers: Vec<u16> = (1..=3).filter(|node| *node != leader).collect();
    followers.iter().for_each(|node| harness.hold_disk(*node));
    followers
}

#[test]
fn ordinary_traffic_leaves_no_silence_in_the_log() {
    let mut harness = Harness::serving(3);
    let mut sessions: Vec<(ConnectionId, SessionId)> = Vec::new();
    let a = harness.connect(harness.leader());
    for client in 0..20 {
        sessions.push((a, harness.open(a, client, 3_000)));
    }
    for _ in 0..3 {
        harness.advance_with_keep_alives(7_000, 1_000, &sessions);
        let new = change_leader(&mut harness);
        let at = harness.connect(new);
        for (client, (connection, session)) in (0..).zip(&mut sessions) {
            *connection = at;
            harness.send_attach(at, *session, client);
        }
        harness.settle();
    }
    harness.advance_with_keep_alives(7_000, 1_000, &sessions);
    let leader = harness.leader();
    assert_eq!(
        (harness.count(leader, "silent"), harness.count(leader, "returned"), harness.count(leader, "end")),
        (0, 0, 0)
    );
}

#[test]
fn silent_session_is_logged_after_half_a_ttl_and_then_every_step() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 4_000);
    harness.advance(1_990);
    assert_eq!(harness.count(harness.leader(), "silent"), 0);
    let mut logged = Vec::new();
    for ms in [60, 1_000, 950] {
        harness.advance(ms);
        logged.push((harness.count(harness.leader(), "silent"), silence_ms(&harness, session) / 100));
    }
    assert_eq!(logged, [(1, 20), (2, 30), (2, 30)]);
    harness.advance(650);
    assert!(!is_live(&harness, session), "logging silence does not extend the lease");
}

#[test]
fn silent_session_is_acknowledged_after_return_commits() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 4_000);
    harness.advance(2_100);
    assert!(silence_ms(&harness, session) > 0);
    let followers = hold_followers(&mut harness);
    harness.take_replies(a);
    for _ in 0..3 {
        harness.keep_alive(a, session);
        harness.advance(100);
        assert_eq!(harness.take_replies(a), ["alive:"], "the reply is immediate and omits the session");
    }
    assert_eq!(harness.count(harness.leader(), "returned 1"), 1, "at most one return entry is in flight");
    followers.iter().for_each(|node| harness.release_disk(*node));
    harness.advance(10);
    assert_eq!(silence_ms(&harness, session), 0);
    harness.keep_alive(a, session);
    harness.advance(10);
    assert_eq!(harness.take_replies(a), [alive(session)]);
    harness.advance(4_300);
    assert!(is_live(&harness, session), "the session has a full TTL again");
    harness.advance(350);
    assert!(!is_live(&harness, session));
}

#[test]
fn uncommitted_silence_blocks_acknowledgement() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 4_000);
    let followers = hold_followers(&mut harness);
    harness.advance(2_100);
    assert_eq!((harness.count(harness.leader(), "silent 1"), silence_ms(&harness, session)), (1, 0));
    harness.take_replies(a);
    harness.keep_alive(a, session);
    harness.advance(100);
    assert_eq!(harness.take_replies(a), ["alive:"]);
    followers.iter().for_each(|node| harness.release_disk(*node));
    harness.advance(10);
    harness.keep_alive(a, session);
    harness.advance(10);
    assert_eq!(harness.take_replies(a), [alive(session)]);
}

#[test]
fn silent_session_does_not_delay_its_batch() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let silent = harness.open(a, 1, 4_000);
    let other = harness.open(a, 2, 4_000);
    harness.advance_with_keep_alives(2_400, 600, &[(a, other)]);
    harness.advance(10);
    let followers = hold_followers(&mut harness);
    harness.take_replies(a);
    harness.submit(a, Request::KeepAlive(Rows::Slice(&[silent, other])));
    harness.advance(10);
    assert_eq!(harness.take_replies(a), [alive(other)], "the silent session's return is not durable yet");
    harness.advance(1_000);
    followers.iter().for_each(|node| harness.release_disk(*node));
    harness.advance(10);
    harness.keep_alive(a, silent);
    harness.advance(10);
    assert_eq!(harness.take_replies(a), [alive(silent)]);
    harness.advance(3_900);
    assert!(is_live(&harness, silent));
}

#[test]
fn late_keep_alive_survives_slow_return_commit() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 4_000);
    harness.advance(3_900);
    let followers = hold_followers(&mut harness);
    harness.take_replies(a);
    harness.keep_alive(a, session);
    harness.advance(450);
    followers.iter().for_each(|node| harness.release_disk(*node));
    harness.advance(10);
    assert_eq!(
        (harness.take_replies(a), harness.count(harness.leader(), "end")),
        (vec!["alive:".to_owned()], 0)
    );
    harness.keep_alive(a, session);
    harness.advance(10);
    assert_eq!(harness.take_replies(a), [alive(session)]);
}

#[test]
fn attach_waits_for_in_flight_return() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 4_000);
    harness.advance(3_900);
    let followers = hold_followers(&mut harness);
    harness.keep_alive(a, session);
    harness.advance(10);
    harness.take_replies(a);
    let b = harness.connect(harness.leader());
    harness.send_attach(b, session, 1);
    harness.settle();
    // Longer than a whole TTL.
    harness.advance(9_000);
    let leader = harness.leader();
    assert_eq!(
        (harness.count(leader, "returned 1"), harness.count(leader, "end"), harness.take_replies(b).len()),
        (1, 0, 0)
    );
    followers.iter().for_each(|node| harness.release_disk(*node));
    harness.advance(10);
    assert_eq!(harness.take_replies(b), [format!("attached: {session} OK ttl 4000 next 1")]);
}

#[test]
fn pending_attach_does_not_cause_a_barrier_loop() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 4_000);
    harness.advance(1_900);
    hold_followers(&mut harness);
    let b = harness.connect(harness.leader());
    harness.send(b, acquire(session, 1, NAME, 0));
    harness.send_attach(b, session, 1);
    harness.settle();
    let before = harness.barriers();
    harness.advance(1_000);
    assert!(harness.barriers() - before <= 12, "{} barriers in a second", harness.barriers() - before);
}

#[test]
fn buffered_keep_alive_prevents_silence_entry() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 4_000);
    harness.take_replies(a);
    harness.are_barriers_held = true;
    harness.advance(2_100);
    assert_eq!((harness.barriers_held(), harness.count(harness.leader(), "silent")), (1, 0));
    harness.send_keep_alive(a, session);
    harness.release_barriers();
    harness.advance(10);
    assert_eq!(
        (harness.take_replies(a), harness.count(harness.leader(), "silent")),
        (vec![alive(session)], 0)
    );
}

#[test]
fn reopen_clears_silence() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 4_000);
    harness.advance(2_100);
    harness.take_replies(a);
    harness.submit(a, open(1, 4_000));
    assert_eq!(harness.take_replies(a), [format!("OK session {session} ttl 4000 next 1")]);
    assert_eq!((silence_ms(&harness, session), harness.count(harness.leader(), "returned")), (0, 0));
}

#[test]
fn attach_after_failover_clears_silence_before_reply() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, 4_000);
    let first = token(&harness.call(a, acquire(session, 1, NAME, 0))[0]);
    harness.advance(3_100);
    let new = change_leader(&mut harness);
    let b = harness.connect(new);
    harness.send_attach(b, session, 1);
    harness.settle();
    harness.advance(10);
    assert_eq!(harness.take_replies(b), [format!("attached: {session} OK ttl 4000 next 2")]);
    assert_eq!((silence_ms(&harness, session), harness.count(new, "returned 1")), (0, 1));
    // The next leader also starts from zero silence.
    harness.advance(100);
    let newest = change_leader(&mut harness);
    harness.advance(3_800);
    assert!(is_live(&harness, session));
    let c = harness.connect(newest);
    harness.send_attach(c, session, 1);
    harness.settle();
    harness.advance(10);
    harness.take_replies(c);
    assert_eq!(harness.call(c, acquire(session, 1, NAME, 0)), [format!("OK token {first} holders 1")]);
}

#[test]
fn attach_clears_silence_applied_after_it_arrived() {
    let mut harness = Harness::serving(3);
    let old = harness.leader();
    let a = harness.connect(old);
    let session = harness.open(a, 1, 4_000);
    harness.advance(1_900);
    // The silence entry is durable everywhere, but only the leader knows that it committed.
    harness.advance_until(200, |harness| harness.count(old, "silent") == 1);
    harness.crash(old);
    harness.is_bulk_cut = true;
    let is_leader = |harness: &Harness, node: u16| node != old && harness.cell(node).raft().is_leader();
    harness.advance_until(5_000, |harness| (1..=3).any(|node| node != old && is_leader(harness, node)));
    let new = (1..=3).find(|node| *node != old && is_leader(&harness, *node)).unwrap();
    assert_eq!(harness.cell(new).table().session(session).unwrap().silence_ms(), 0);
    let b = harness.connect(new);
    harness.send_attach(b, session, 1);
    harness.settle();
    harness.is_bulk_cut = false;
    harness.advance_until(1_000, |harness| harness.pending_calls() == 0);
    assert_eq!(harness.take_replies(b), [format!("attached: {session} OUTCOME_UNKNOWN")]);
    assert_eq!(harness.attach(b, session, 1), [format!("attached: {session} OK ttl 4000 next 1")]);
    assert_eq!(
        (silence_ms(&harness, session), harness.count(new, "silent 1"), harness.count(new, "returned 1")),
        (0, 1, 1)
    );
}

#[test]
fn uncommitted_silence_is_discarded() {
    let mut harness = Harness::serving(3);
    let old = harness.leader();
    let a = harness.connect(old);
    let session = harness.open(a, 1, 1_000);
    harness.isolate(old);
    harness.advance(550);
    assert_eq!(harness.count(old, "silent"), 1);
    harness
        .advance_until(3_000, |harness| (1..=3).any(|at| at != old && harness.cell(at).raft().is_serving()));
    let new = harness.leader();
    assert_eq!(silence_ms(&harness, session), 0);
    let b = harness.connect(new);
    assert_eq!(harness.attach(b, session, 1), [format!("attached: {session} OK ttl 1000 next 1")]);
    harness.heal();
    harness.advance_with_keep_alives(3_000, 300, &[(b, session)]);
    assert_eq!((silence_ms(&harness, session), harness.count(old, "silent")), (0, 0));
}

/// Abandons a session and forces up to 10 failovers, one every `term_ms`. Returns the leaders' total serving
/// time, the number of failovers, and the elapsed time until the session expires.
fn expire_across_failovers(ttl_ms: u32, term_ms: u64) -> (u64, u64, u64) {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let session = harness.open(a, 1, ttl_ms);
    let opened: Time = harness.now;
    let mut served = 0;
    let mut changes = 0;
    while changes < 10 {
        let from = harness.now;
        for _ in 0..term_ms / 10 {
            harness.advance(10);
            if !is_live(&harness, session) {
                return (served + harness.now.since(from).ms(), changes, harness.now.since(opened).ms());
            }
        }
        served += harness.now.since(from).ms();
        change_leader(&mut harness);
        changes += 1;
    }
    let from = harness.now;
    harness.advance_until(u64::from(ttl_ms) + 1_250, |harness| !is_live(harness, session));
    (served + harness.now.since(from).ms(), changes, harness.now.since(opened).ms())
}

#[test]
fn dead_session_expires_within_bounds_across_failovers() {
    for (ttl_ms, term_ms) in [(1_000, 500), (4_000, 2_000), (4_000, 1_100), (10_000, 5_000), (20_000, 2_100)]
    {
        let ttl = u64::from(ttl_ms);
        let step = (ttl / 4).min(2_000);
        let (served, changes, passed) = expire_across_failovers(ttl_ms, term_ms);
        // The first leader may log none of the silence. Each later one loses at most a partial step.
        let lost_later = term_ms - (term_ms - 100) / step * step;
        let lost = if changes == 0 { 0 } else { term_ms + (changes - 1) * lost_later };
        assert!(lost <= changes * (ttl / 2 + step));
        let lifetime = ttl + (ttl / 10).min(1_000);
        assert!(served <= lifetime + 250 + lost, "ttl {ttl}, {term_ms} each: {served} ms, {changes} changes");
        assert!(passed >= lifetime, "ttl {ttl}, {term_ms} each: freed after {passed} ms");
    }
}

#[test]
fn live_session_never_expires_across_failovers() {
    let mut harness = Harness::serving(3);
    let mut at = harness.connect(harness.leader());
    let session = harness.open(at, 1, 4_000);
    for gap_ms in [100, 700, 1_300, 1_900, 2_500, 3_100] {
        // Each leader gets only one attach from the client.
        harness.advance(gap_ms);
        let new = change_leader(&mut harness);
        let acknowledged = harness.now;
        at = harness.connect(new);
        harness.send_attach(at, session, 1);
        harness.settle();
        harness.advance(10);
        assert_eq!(
            harness.take_replies(at),
            [format!("attached: {session} OK ttl 4000 next 1")],
            "after {gap_ms}"
        );
        let newest = change_leader(&mut harness);
        while harness.now.since(acknowledged).ms() < 3_950 {
            harness.advance(10);
            assert!(
                is_live(&harness, session),
                "gap {gap_ms}: the lease must last 4,000 ms from the last attach"
            );
        }
        at = harness.connect(newest);
        harness.send_attach(at, session, 1);
        harness.settle();
        harness.advance(10);
        assert_eq!(harness.take_replies(at).len(), 1);
    }
}

#[test]
fn mass_silence_is_logged_in_batches() {
    let mut harness = Harness::serving(3);
    let a = harness.connect(harness.leader());
    let b = harness.connect(harness.leader());
    let live = harness.open(b, 1, 4_000);
    for client in 0..5_000 {
        harness.send(a, open(1_000 + client, 4_000));
        if client % 1_000 == 999 {
            harness.settle();
        }
    }
    harness.settle();
    harness.take_replies(b);
    harness.advance_with_keep_alives(2_200, 200, &[(b, live)]);
    harness.advance(10);
    assert_eq!(harness.take_replies(b), vec![alive(live); 11]);
    let log = harness.log(harness.leader());
    let batches: Vec<_> = log.iter().filter(|command| command.starts_with("silent")).collect();
    assert!((5..20).contains(&batches.len()), "{batches:?}");
    let new = change_leader(&mut harness);
    harness.advance(2_700);
    assert_eq!(
        harness.cell(new).table().sessions_len(),
        1,
        "only the session with keep-alives outlives its TTL"
    );
}
