//! Unit tests for the timer timers.

use super::*;

const TTL: Span = Span::from_ms(1_000);
const CHECKS: usize = CHECKS_PER_ITERATION as usize;

fn slot() -> SessionSlot {
    SessionSlot::from_index(3)
}

fn is_due_at(timers: &mut SessionTimers, ms: u64) -> bool {
    // Step every 50 ms, as a leader's heartbeat timer would.
    while timers.last_step < Time(ms * 1_000_000) {
        let next = (timers.last_step + Span::from_ms(50)).min(Time(ms * 1_000_000));
        timers.on_step(next);
        log_silence(timers);
    }
    log_silence(timers)
}

/// Logs all pending silence and returns whether any session is due.
fn log_silence(timers: &mut SessionTimers) -> bool {
    while timers.collect_candidates() && !timers.silent.is_empty() {
        while let Some((slot, ms)) = timers.poll_silent() {
            timers.on_silence_proposed(slot, ms, TTL, LogIndex(1));
        }
    }
    !timers.due.is_empty()
}

/// Renews the timer as if a later entry had cleared its logged silence.
fn renew(timers: &mut SessionTimers) -> bool {
    timers.renew(slot(), TTL, 0, LogIndex(9)) == Renewal::Renewed
}

/// Advances to `ms` and returns the silence to log, if any.
fn silence_due(timers: &mut SessionTimers, ms: u64) -> Option<u32> {
    while timers.last_step < Time(ms * 1_000_000) {
        let next = (timers.last_step + Span::from_ms(50)).min(Time(ms * 1_000_000));
        timers.on_step(next);
    }
    timers.collect_candidates();
    timers.poll_silent().map(|(_, ms)| ms)
}

fn leading() -> SessionTimers {
    let mut timers = SessionTimers::default();
    timers.on_step(Time(1));
    timers.reset();
    timers.start_serving();
    timers
}

#[test]
fn session_is_due_only_after_its_ttl_and_the_margin() {
    for (ttl_ms, due_ms) in [(1_000, 1_100), (10_000, 11_000), (60_000, 61_000)] {
        let mut timers = leading();
        timers.open(slot(), PrincipalId::ANONYMOUS, Span::from_ms(ttl_ms));
        assert!(!is_due_at(&mut timers, due_ms));
        assert!(is_due_at(&mut timers, due_ms + 2 * BUCKET.ms()));
        assert_eq!(timers.poll_due(), Some(slot()));
        assert_eq!(timers.poll_due(), None);
    }
}

#[test]
fn remaining_time_excludes_the_margin() {
    let mut timers = leading();
    timers.open(slot(), PrincipalId::ANONYMOUS, TTL);
    assert_eq!(timers.remaining(slot(), TTL), Some(TTL));
    assert!(!is_due_at(&mut timers, 1_050));
    assert_eq!(timers.remaining(slot(), TTL), Some(Span(0)));
}

#[test]
fn pending_keep_alive_prevents_expiry() {
    let mut timers = leading();
    timers.open(slot(), PrincipalId::ANONYMOUS, TTL);
    assert!(is_due_at(&mut timers, 1_200));
    timers.on_keep_alive(slot());
    assert_eq!(timers.poll_due(), None);
    assert!(renew(&mut timers));
    assert!(!is_due_at(&mut timers, 2_200));
    assert!(is_due_at(&mut timers, 2_400), "the timer is still scheduled");
}

#[test]
fn expiring_session_is_not_renewed() {
    let mut timers = leading();
    timers.open(slot(), PrincipalId::ANONYMOUS, TTL);
    timers.mark_expiring(slot());
    assert!(!renew(&mut timers));
    timers.reset();
    assert!(renew(&mut timers), "a reset clears the expiring flag");
}

#[test]
fn reused_slot_starts_clean() {
    let mut timers = leading();
    timers.open(slot(), PrincipalId::ANONYMOUS, TTL);
    timers.on_keep_alive(slot());
    timers.mark_expiring(slot());
    timers.open(slot(), PrincipalId::ANONYMOUS, TTL);
    assert!(!timers.is_expiring(slot()));
    assert!(timers.on_keep_alive(slot()));
    renew(&mut timers);
    assert!(is_due_at(&mut timers, 1_200));
    assert_eq!(timers.poll_due(), Some(slot()));
    assert_eq!(timers.poll_due(), None, "the previous session's timer is ignored");
}

#[test]
fn closed_timer_ignores_pending_keep_alive() {
    let mut timers = leading();
    timers.open(slot(), PrincipalId::ANONYMOUS, TTL);
    timers.on_keep_alive(slot());
    timers.mark_expiring(slot());
    timers.close(slot());
    assert!(!is_due_at(&mut timers, 1_200));
    assert_eq!(timers.deadline(), Time::NEVER);
}

#[test]
fn slot_reopened_while_due_is_scheduled_once() {
    let mut timers = leading();
    timers.open(slot(), PrincipalId::ANONYMOUS, TTL);
    assert!(is_due_at(&mut timers, 1_200));
    timers.close(slot());
    timers.open(slot(), PrincipalId::ANONYMOUS, TTL);
    assert_eq!(timers.poll_due(), None);
    assert!(is_due_at(&mut timers, 2_400));
    assert_eq!(timers.poll_due(), Some(slot()));
    assert_eq!(timers.poll_due(), None);
}

#[test]
fn pending_attach_prevents_expiry() {
    let mut timers = leading();
    timers.open(slot(), PrincipalId::ANONYMOUS, TTL);
    assert!(is_due_at(&mut timers, 1_200));
    timers.on_attach(slot());
    assert_eq!(timers.poll_due(), None);
    assert!(renew(&mut timers));
    assert!(!is_due_at(&mut timers, 2_200));
    assert!(is_due_at(&mut timers, 2_400));
    assert_eq!(timers.poll_due(), Some(slot()));
}

#[test]
fn simultaneous_deadlines_are_checked_in_slices() {
    let mut timers = leading();
    for index in 0..3 * CHECKS {
        timers.arm(SessionSlot::from_index(index), PrincipalId::ANONYMOUS, TTL, Span(0));
    }
    let mut expired = 0;
    let mut iterations = 0;
    assert!(is_due_at(&mut timers, 1_200));
    while log_silence(&mut timers) {
        iterations += 1;
        let before = expired;
        while timers.poll_due().is_some() {
            expired += 1;
        }
        assert!(expired - before <= CHECKS);
    }
    assert_eq!((expired, iterations), (3 * CHECKS, 3));
}

#[test]
fn reused_slot_honors_shorter_ttl() {
    let mut timers = leading();
    timers.open(slot(), PrincipalId::ANONYMOUS, Span::from_ms(60_000));
    timers.open(slot(), PrincipalId::ANONYMOUS, TTL);
    assert!(is_due_at(&mut timers, 1_200));
    assert_eq!(timers.poll_due(), Some(slot()));
}

#[test]
fn silence_is_logged_after_half_ttl_then_in_steps() {
    let mut timers = leading();
    timers.open(slot(), PrincipalId::ANONYMOUS, TTL);
    assert_eq!(silence_due(&mut timers, 500), None);
    let first = silence_due(&mut timers, 520).expect("half a TTL has elapsed");
    assert!((500..=520).contains(&first));
    timers.on_silence_proposed(slot(), first, TTL, LogIndex(5));
    assert_eq!(silence_due(&mut timers, 740), None, "the next step is a quarter of a TTL");
    let second = silence_due(&mut timers, 800).expect("one step has elapsed");
    assert!((795..=800).contains(&(first + second)), "{first} + {second}");
    timers.on_silence_proposed(slot(), second, TTL, LogIndex(6));
    assert!(is_due_at(&mut timers, 1_150), "logging silence does not move the deadline");
    assert_eq!(timers.poll_due(), Some(slot()));
}

#[test]
fn inherited_session_keeps_its_logged_silence() {
    let mut timers = leading();
    timers.arm(slot(), PrincipalId::ANONYMOUS, TTL, Span::from_ms(600));
    assert_eq!(silence_due(&mut timers, 250), None);
    let first = silence_due(&mut timers, 270).expect("a quarter of a TTL has elapsed");
    assert!((250..=270).contains(&first), "logged silence is not logged again: {first}");
    timers.on_silence_proposed(slot(), first, TTL, LogIndex(5));
    assert!(!is_due_at(&mut timers, 500));
    assert!(is_due_at(&mut timers, 550));
    assert_eq!(timers.poll_due(), Some(slot()));
}

#[test]
fn fully_silent_session_expires_only_after_barrier() {
    let mut timers = leading();
    timers.arm(slot(), PrincipalId::ANONYMOUS, TTL, Span::from_ms(60_000));
    assert!(!is_due_at(&mut timers, 100), "silence does not shorten the margin");
    assert!(is_due_at(&mut timers, 150));
    timers.on_attach(slot());
    assert_eq!(timers.poll_due(), None, "an attach during the barrier prevents expiry");
}

#[test]
fn stall_does_not_count_as_silence() {
    let mut timers = leading();
    timers.open(slot(), PrincipalId::ANONYMOUS, TTL);
    is_due_at(&mut timers, 400);
    timers.on_step(Time(3_400 * 1_000_000));
    assert!(!timers.collect_candidates(), "only 400 + 100 ms count");
    let silence_ms = silence_due(&mut timers, 3_450).expect("half a TTL has elapsed");
    assert!((500..=550).contains(&silence_ms), "{silence_ms}");
}

#[test]
fn pending_keep_alive_prevents_silence() {
    let mut timers = leading();
    timers.open(slot(), PrincipalId::ANONYMOUS, TTL);
    for ms in (0..=550).step_by(50) {
        timers.on_step(Time(ms * 1_000_000 + 1));
    }
    assert!(timers.collect_candidates());
    timers.on_keep_alive(slot());
    assert_eq!(timers.poll_silent(), None);
    assert!(renew(&mut timers));
    assert_eq!(silence_due(&mut timers, 1_040), None);
    assert!(silence_due(&mut timers, 1_100).is_some(), "the timer is still scheduled");
}

#[test]
fn session_with_logged_silence_is_not_renewed() {
    let mut timers = leading();
    timers.open(slot(), PrincipalId::ANONYMOUS, TTL);
    let silence_ms = silence_due(&mut timers, 600).unwrap();
    timers.on_silence_proposed(slot(), silence_ms, TTL, LogIndex(5));
    let before = LogIndex(4);
    let after = LogIndex(5);
    assert_eq!(timers.renew(slot(), TTL, 0, before), Renewal::Silent, "silence is appended");
    assert_eq!(timers.renew(slot(), TTL, 1, after), Renewal::Silent, "silence is applied");
    assert_eq!(timers.renew(slot(), TTL, 0, after), Renewal::Renewed, "silence is cleared");
    timers.mark_expiring(slot());
    assert_eq!(timers.renew(slot(), TTL, 1, after), Renewal::Expiring);
}

#[test]
fn requeued_silence_is_reported_in_full() {
    let mut timers = leading();
    timers.open(slot(), PrincipalId::ANONYMOUS, TTL);
    let first = silence_due(&mut timers, 550).unwrap();
    timers.enqueue_silent(slot());
    assert!(timers.has_candidates());
    let again = silence_due(&mut timers, 600).unwrap();
    assert!(again >= first + 50);
}

#[test]
fn principals_share_the_checks_equally() {
    let mut timers = leading();
    let mut slots = (0..).map(SessionSlot::from_index);
    slots.by_ref().take(3 * CHECKS).for_each(|slot| timers.open(slot, PrincipalId(1), TTL));
    // These are later, and spread over many buckets.
    for (ms, slot) in (0..CHECKS as u64).zip(slots) {
        timers.open(slot, PrincipalId(2), Span::from_ms(1_100 + ms / 20));
    }
    (1..=45).for_each(|step| timers.on_step(Time(step * 50_000_000)));
    assert!(timers.collect_candidates());
    let due: Vec<_> = std::iter::from_fn(|| timers.poll_due()).collect();
    assert_eq!(
        (due.len(), due.iter().filter(|slot| slot.index() >= 3 * CHECKS).count()),
        (CHECKS, CHECKS / 2)
    );
}
