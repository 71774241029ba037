//! Unit tests for the lease timers.

use super::*;

const TTL: Span = Span::from_ms(1_000);
const CHECKS: usize = CHECKS_PER_ITERATION as usize;

fn slot() -> SessionSlot {
    SessionSlot::from_index(3)
}

fn is_due_at(leases: &mut Leases, ms: u64) -> bool {
    // Step every 50 ms, as a leader's heartbeat timer would.
    while leases.last_step < Time(ms * 1_000_000) {
        let next = (leases.last_step + Span::from_ms(50)).min(Time(ms * 1_000_000));
        leases.on_step(next);
        drain(leases);
    }
    drain(leases)
}

/// Logs all pending silence and returns whether any session is due.
fn drain(leases: &mut Leases) -> bool {
    while leases.collect_candidates() && !leases.silent.is_empty() {
        while let Some((slot, ms)) = leases.poll_silent() {
            leases.on_silence_proposed(slot, ms, TTL, LogIndex(1));
        }
    }
    !leases.due.is_empty()
}

/// Renews the lease as if a later entry had cleared its logged silence.
fn renew(leases: &mut Leases) -> bool {
    leases.renew(slot(), TTL, 0, LogIndex(9)) == Renewal::Renewed
}

/// Advances to `ms` and returns the silence to log, if any.
fn silence_due(leases: &mut Leases, ms: u64) -> Option<u32> {
    while leases.last_step < Time(ms * 1_000_000) {
        let next = (leases.last_step + Span::from_ms(50)).min(Time(ms * 1_000_000));
        leases.on_step(next);
    }
    leases.collect_candidates();
    leases.poll_silent().map(|(_, ms)| ms)
}

fn leading() -> Leases {
    let mut leases = Leases::default();
    leases.on_step(Time(1));
    leases.reset();
    leases.start_serving();
    leases
}

#[test]
fn session_is_due_only_after_its_ttl() {
    let mut leases = leading();
    leases.open(slot(), PrincipalId::ANONYMOUS, TTL);
    assert!(!is_due_at(&mut leases, 1_000));
    assert!(is_due_at(&mut leases, 1_000 + 2 * BUCKET.ms()));
    assert_eq!(leases.poll_due(), Some(slot()));
    assert_eq!(leases.poll_due(), None);
}

#[test]
fn confirmed_keep_alive_extends_deadline() {
    let mut leases = leading();
    leases.open(slot(), PrincipalId::ANONYMOUS, TTL);
    is_due_at(&mut leases, 900);
    assert!(leases.on_keep_alive(slot()));
    assert!(!leases.on_keep_alive(slot()), "at most one keep-alive per session is pending");
    assert!(renew(&mut leases));
    assert!(!is_due_at(&mut leases, 1_900));
    assert!(is_due_at(&mut leases, 1_950));
}

#[test]
fn pending_keep_alive_prevents_expiry() {
    let mut leases = leading();
    leases.open(slot(), PrincipalId::ANONYMOUS, TTL);
    assert!(is_due_at(&mut leases, 1_100));
    leases.on_keep_alive(slot());
    assert_eq!(leases.poll_due(), None);
    assert!(renew(&mut leases));
    assert!(!is_due_at(&mut leases, 2_000));
    assert!(is_due_at(&mut leases, 2_200), "the timer is still scheduled");
}

#[test]
fn expiring_session_is_not_renewed() {
    let mut leases = leading();
    leases.open(slot(), PrincipalId::ANONYMOUS, TTL);
    leases.mark_expiring(slot());
    assert!(!renew(&mut leases));
    leases.reset();
    assert!(renew(&mut leases), "a reset clears the expiring flag");
}

#[test]
fn stall_does_not_expire_sessions_early() {
    let mut leases = leading();
    leases.open(slot(), PrincipalId::ANONYMOUS, TTL);
    is_due_at(&mut leases, 500);
    leases.on_step(Time(5_500 * 1_000_000));
    assert!(!drain(&mut leases), "4,900 ms of the 5,000 do not count");
    assert!(!is_due_at(&mut leases, 5_850));
    assert!(is_due_at(&mut leases, 5_950));
}

#[test]
fn reused_slot_starts_clean() {
    let mut leases = leading();
    leases.open(slot(), PrincipalId::ANONYMOUS, TTL);
    leases.on_keep_alive(slot());
    leases.mark_expiring(slot());
    leases.open(slot(), PrincipalId::ANONYMOUS, TTL);
    assert!(!leases.is_expiring(slot()));
    assert!(leases.on_keep_alive(slot()));
    renew(&mut leases);
    assert!(is_due_at(&mut leases, 1_100));
    assert_eq!(leases.poll_due(), Some(slot()));
    assert_eq!(leases.poll_due(), None, "the previous session's timer is ignored");
}

#[test]
fn closed_lease_ignores_pending_keep_alive() {
    let mut leases = leading();
    leases.open(slot(), PrincipalId::ANONYMOUS, TTL);
    leases.on_keep_alive(slot());
    leases.mark_expiring(slot());
    leases.close(slot());
    assert!(!is_due_at(&mut leases, 1_100));
    assert_eq!(leases.deadline(), Time::NEVER);
}

#[test]
fn slot_reopened_while_due_is_scheduled_once() {
    let mut leases = leading();
    leases.open(slot(), PrincipalId::ANONYMOUS, TTL);
    assert!(is_due_at(&mut leases, 1_100));
    leases.close(slot());
    leases.open(slot(), PrincipalId::ANONYMOUS, TTL);
    assert_eq!(leases.poll_due(), None);
    assert!(is_due_at(&mut leases, 2_200));
    assert_eq!(leases.poll_due(), Some(slot()));
    assert_eq!(leases.poll_due(), None);
}

#[test]
fn pending_attach_prevents_expiry() {
    let mut leases = leading();
    leases.open(slot(), PrincipalId::ANONYMOUS, TTL);
    assert!(is_due_at(&mut leases, 1_100));
    leases.on_attach(slot());
    assert_eq!(leases.poll_due(), None);
    assert!(renew(&mut leases));
    assert!(!is_due_at(&mut leases, 2_000));
    assert!(is_due_at(&mut leases, 2_200));
    assert_eq!(leases.poll_due(), Some(slot()));
}

#[test]
fn simultaneous_deadlines_are_checked_in_slices() {
    let mut leases = leading();
    for index in 0..3 * CHECKS {
        leases.arm(SessionSlot::from_index(index), PrincipalId::ANONYMOUS, TTL, Span(0));
    }
    let mut expired = 0;
    let mut iterations = 0;
    assert!(is_due_at(&mut leases, 1_100));
    while drain(&mut leases) {
        iterations += 1;
        let before = expired;
        while leases.poll_due().is_some() {
            expired += 1;
        }
        assert!(expired - before <= CHECKS);
    }
    assert_eq!((expired, iterations), (3 * CHECKS, 3));
}

#[test]
fn reused_slot_honors_shorter_ttl() {
    let mut leases = leading();
    leases.open(slot(), PrincipalId::ANONYMOUS, Span::from_ms(60_000));
    leases.open(slot(), PrincipalId::ANONYMOUS, TTL);
    assert!(is_due_at(&mut leases, 1_100));
    assert_eq!(leases.poll_due(), Some(slot()));
}

#[test]
fn silence_is_logged_after_half_ttl_then_in_steps() {
    let mut leases = leading();
    leases.open(slot(), PrincipalId::ANONYMOUS, TTL);
    assert_eq!(silence_due(&mut leases, 500), None);
    let first = silence_due(&mut leases, 520).expect("half a TTL has elapsed");
    assert!((500..=520).contains(&first));
    leases.on_silence_proposed(slot(), first, TTL, LogIndex(5));
    assert_eq!(silence_due(&mut leases, 740), None, "the next step is a quarter of a TTL");
    let second = silence_due(&mut leases, 800).expect("one step has elapsed");
    assert!((795..=800).contains(&(first + second)), "{first} + {second}");
    leases.on_silence_proposed(slot(), second, TTL, LogIndex(6));
    assert!(is_due_at(&mut leases, 1_050), "logging silence does not move the deadline");
    assert_eq!(leases.poll_due(), Some(slot()));
}

#[test]
fn inherited_session_keeps_its_logged_silence() {
    let mut leases = leading();
    leases.arm(slot(), PrincipalId::ANONYMOUS, TTL, Span::from_ms(600));
    assert_eq!(silence_due(&mut leases, 250), None);
    let first = silence_due(&mut leases, 270).expect("a quarter of a TTL has elapsed");
    assert!((250..=270).contains(&first), "logged silence is not logged again: {first}");
    leases.on_silence_proposed(slot(), first, TTL, LogIndex(5));
    assert!(!is_due_at(&mut leases, 400));
    assert!(is_due_at(&mut leases, 450));
    assert_eq!(leases.poll_due(), Some(slot()));
}

#[test]
fn fully_silent_session_expires_only_after_drain() {
    let mut leases = leading();
    leases.arm(slot(), PrincipalId::ANONYMOUS, TTL, Span::from_ms(60_000));
    assert!(is_due_at(&mut leases, 50));
    leases.on_attach(slot());
    assert_eq!(leases.poll_due(), None, "an attach during the drain prevents expiry");
}

#[test]
fn stall_does_not_count_as_silence() {
    let mut leases = leading();
    leases.open(slot(), PrincipalId::ANONYMOUS, TTL);
    is_due_at(&mut leases, 400);
    leases.on_step(Time(3_400 * 1_000_000));
    assert!(!leases.collect_candidates(), "only 400 + 100 ms count");
    let silence_ms = silence_due(&mut leases, 3_450).expect("half a TTL has elapsed");
    assert!((500..=550).contains(&silence_ms), "{silence_ms}");
}

#[test]
fn pending_keep_alive_prevents_silence() {
    let mut leases = leading();
    leases.open(slot(), PrincipalId::ANONYMOUS, TTL);
    for ms in (0..=550).step_by(50) {
        leases.on_step(Time(ms * 1_000_000 + 1));
    }
    assert!(leases.collect_candidates());
    leases.on_keep_alive(slot());
    assert_eq!(leases.poll_silent(), None);
    assert!(renew(&mut leases));
    assert_eq!(silence_due(&mut leases, 1_040), None);
    assert!(silence_due(&mut leases, 1_100).is_some(), "the timer is still scheduled");
}

#[test]
fn session_with_logged_silence_is_not_renewed() {
    let mut leases = leading();
    leases.open(slot(), PrincipalId::ANONYMOUS, TTL);
    let silence_ms = silence_due(&mut leases, 600).unwrap();
    leases.on_silence_proposed(slot(), silence_ms, TTL, LogIndex(5));
    let (before, after) = (LogIndex(4), LogIndex(5));
    assert_eq!(leases.renew(slot(), TTL, 0, before), Renewal::Silent, "silence is appended");
    assert_eq!(leases.renew(slot(), TTL, 1, after), Renewal::Silent, "silence is applied");
    assert_eq!(leases.renew(slot(), TTL, 0, after), Renewal::Renewed, "silence is cleared");
    leases.mark_expiring(slot());
    assert_eq!(leases.renew(slot(), TTL, 1, after), Renewal::Expiring);
}

#[test]
fn requeued_silence_is_reported_in_full() {
    let mut leases = leading();
    leases.open(slot(), PrincipalId::ANONYMOUS, TTL);
    let first = silence_due(&mut leases, 550).unwrap();
    leases.enqueue_silent(slot());
    assert!(leases.has_candidates());
    let again = silence_due(&mut leases, 600).unwrap();
    assert!(again >= first + 50);
}

#[test]
fn principals_share_the_checks_equally() {
    let mut leases = leading();
    let mut slots = (0..).map(SessionSlot::from_index);
    slots.by_ref().take(3 * CHECKS).for_each(|slot| leases.open(slot, PrincipalId(1), TTL));
    // These are later, and spread over many buckets.
    for (ms, slot) in (0..CHECKS as u64).zip(slots) {
        leases.open(slot, PrincipalId(2), Span::from_ms(1_100 + ms / 20));
    }
    (1..=40).for_each(|step| leases.on_step(Time(step * 50_000_000)));
    assert!(leases.collect_candidates());
    let due: Vec<_> = std::iter::from_fn(|| leases.poll_due()).collect();
    assert_eq!(
        (due.len(), due.iter().filter(|slot| slot.index() >= 3 * CHECKS).count()),
        (CHECKS, CHECKS / 2)
    );
}
