//! Links whose member half works, or whose cell is slow.

use super::*;

const TTL_MS: u32 = 9_000;

impl Script {
    /// A link to node 1 that has used up its budget, and has just sent a keep-alive.
    fn renewing() -> Script {
        let mut script = Script::ready(&KnownCell::default(), Target::Leader);
        (0..3).for_each(|_| script.link.dialer.budget.spend(script.now));
        script.renew();
        script
    }

    /// Sends a keep-alive, with two thirds of the TTL left.
    fn renew(&mut self) {
        self.link.on_ttl(TTL_MS);
        self.link.set_local_deadline(Some(self.now.plus_ms(6_000)), self.now);
        self.send();
    }

    fn refuse_at_quota(&mut self, attempt: ConnectionId) {
        self.answer_hello(attempt, &reply(2, 1, 5));
        self.answer_stream(attempt, &Reply::Rejected(Rejection::new(Status::QuotaExceeded, "")));
    }

    /// A link with sessions, whose member has answered its pings, and its request after `latency_ms`.
    fn after_slow_reply(latency_ms: u64) -> Script {
        let mut script = Script::ready(&KnownCell::default(), Target::Leader);
        script.link.set_local_deadline(Some(Time::NEVER), script.now);
        let correlation = script.send();
        let replied_at = script.now.plus_ms(latency_ms);
        let (member, _) = script.next_question(latency_ms).expect("the first slow reply causes a ping");
        script.answer(member, &reply(1, 1, 5));
        script.run(replied_at.ms_since(script.now), |_, _| true);
        script.reply_to(correlation);
        script
    }
}

#[test]
fn deaf_member_is_left_after_the_silence_timeout() {
    let mut script = Script::ready(&KnownCell::default(), Target::Leader);
    script.reset();
    script.run(2_500, |_, address| address != "1:1");
    assert!(script.link.is_ready());
}

#[test]
fn reserve_tries_every_member_without_a_budget() {
    for reachable in ["2:1", "3:1"] {
        for is_reset in [false, true] {
            let mut script = Script::renewing();
            script.run(2_900, |_, _| false);
            assert_eq!(script.dials, 1);
            if is_reset {
                script.reset();
            }
            script.run(1_500, |_, address| address == reachable);
            assert_eq!(script.link.endpoint(), Some(reachable));
        }
    }
}

#[test]
fn only_a_renewal_ends_the_reserve() {
    let mut script = Script::renewing();
    let slow = script.current();
    script.run(4_500, |connection, _| connection == slow);
    assert_eq!(script.open.len(), MEMBERS.len());
    script.link.set_local_deadline(Some(script.now.plus_ms(TTL_MS.into())), script.now);
    script.flush();
    assert_eq!((script.current(), script.open.len()), (slow, 1));
}

#[test]
fn full_quota_costs_no_working_connection() {
    for is_stopping in [false, true] {
        let mut script = Script::awaiting_reply();
        let connection = script.current();
        if is_stopping {
            script.notify(&ServerEvent::ShuttingDown);
        }
        let (other, _) = script.next_attempt(200).unwrap();
        script.refuse_at_quota(other);
        assert_eq!(script.current(), connection);
    }
}

#[test]
fn hung_attempt_and_a_refusing_member_do_not_hide_a_healthy_one() {
    for hung_address in ["1:1", "2:1"] {
        let mut script = Script::ready(&KnownCell::default(), Target::Leader);
        script.lose_connection();
        let mut has_hung = false;
        while !script.link.is_ready() {
            let (connection, address) = script.next_question(10_000).unwrap();
            assert!(script.now < Time(0).plus_ms(12_000), "{hung_address}: {}", script.link.last_error());
            if address == hung_address && !has_hung {
                has_hung = true;
            } else if address == "2:1" && script.now > Time(0).plus_ms(5_000) {
                script.answer(connection, &reply(2, 2, 6));
            } else {
                script.link.on_disconnected(connection, "refused", script.now);
            }
        }
    }
}

#[test]
fn cell_that_is_always_slow_is_pinged_only_at_first() {
    for latency_ms in [150, 1_500, 4_500] {
        let mut script = Script::after_slow_reply(latency_ms);
        for _ in 0..5 {
            let correlation = script.send();
            assert_eq!(script.next_question(latency_ms), None, "with a latency of {latency_ms} ms");
            script.reply_to(correlation);
        }
    }
}

#[test]
fn prompt_reply_restores_the_ping_delay() {
    let mut script = Script::after_slow_reply(4_500);
    let correlation = script.send();
    script.flush();
    script.reply_to(correlation);
    script.send();
    assert!(script.next_attempt(ELECTION_MS.into()).is_some());
}

#[test]
fn slow_reply_delays_a_search_only_until_the_reserve() {
    let mut script = Script::after_slow_reply(4_000);
    script.renew();
    let (first_asked, _) = script.next_question(3_600).unwrap();
    assert_ne!(first_asked, script.current());
}

#[test]
fn slow_reply_delays_no_search_without_other_members() {
    let mut script = Script::after_slow_reply(4_000);
    script.link.dialer.has_other_members = false;
    script.renew();
    assert!(script.next_attempt((TTL_MS / 4).into()).is_some());
}

#[test]
fn slow_admission_during_the_reserve_delays_no_search() {
    let mut script = Script::ready(&KnownCell::default(), Target::Leader);
    script.link.on_ttl(30_000);
    script.link.set_local_deadline(Some(script.now.plus_ms(8_000)), script.now);
    let (attempt, address) = script.next_attempt(1_000).unwrap();
    script.run(3_000, |_, _| false);
    script.answer(attempt, &reply(address[..1].parse().unwrap(), 1, 5));
    assert_eq!(script.current(), attempt);
    script.send();
    assert!(script.next_attempt(2_500).is_some());
}

#[test]
fn slow_connection_that_falls_silent_makes_room_in_a_full_quota() {
    let mut script = Script::after_slow_reply(4_000);
    let member = script.current();
    script.renew();
    let until = script.now.plus_ms(5_800);
    while script.open.contains_key(&member) {
        let (attempt, _) = script.next_attempt(until.ms_since(script.now)).unwrap();
        script.refuse_at_quota(attempt);
    }
    assert!(script.next_question(0).is_some(), "the link must take the free place at once");
}

#[test]
fn full_quota_costs_no_connection_whose_member_answers_for_a_slow_leader() {
    let mut script = Script::after_slow_reply(4_000);
    let member = script.current();
    script.renew();
    let until = script.now.plus_ms(5_800);
    while let Some((attempt, _)) = script.next_attempt(until.ms_since(script.now)) {
        script.answer_hello(member, &reply(1, 1, 5));
        // The refusal overtakes the reply to this ping.
        script.link.ping(script.now);
        script.refuse_at_quota(attempt);
        assert!(script.open.contains_key(&member));
    }
}
