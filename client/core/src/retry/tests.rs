//! The retry policy as tables.

use std::fmt::Write;

use expect_test::expect;

use super::*;

const CALLS: [(Sender, Effect); 13] = [
    (Sender::Session, Effect::Read),
    (Sender::Session, Effect::Open),
    (Sender::Session, Effect::Acquire),
    (Sender::Session, Effect::Release),
    (Sender::Session, Effect::Write),
    (Sender::Session, Effect::WriteOnce),
    (Sender::Lease, Effect::Acquire),
    (Sender::Lease, Effect::Write),
    (Sender::Relay, Effect::Read),
    (Sender::Relay, Effect::Acquire),
    (Sender::Relay, Effect::Write),
    (Sender::Batch, Effect::Acquire),
    (Sender::Batch, Effect::Write),
];

/// Rejects every attempt for 10 s. Returns the first decision other than to back off, and its time in
/// seconds.
fn reject(mut attempts: Attempts, status: Status) -> String {
    let mut now = Time(0);
    while now < Time(0).plus_ms(10_000) {
        let decision = match attempts.on_rejected(&Rejection::new(status, ""), now) {
            Decision::BackOff => {
                now = now.plus_ms(attempts.next_delay_ms(0, now));
                continue;
            }
            Decision::Reattach => "attach",
            Decision::TimeOut if attempts.may_have_executed(false) => "MAYBE",
            Decision::TimeOut | Decision::NotExecuted => "no",
            Decision::OutcomeUnknown => "MAYBE",
        };
        return match now.ms_since(Time(0)) {
            0 => decision.to_owned(),
            ms => format!("{decision}@{}", ms / 1_000),
        };
    }
    "retry".to_owned()
}

/// Has a column per call, and a row per rejection. `no` and `MAYBE` answer whether the call executed.
/// `@n` means that it was first retried for at least `n` seconds.
fn table(prepare: fn(&mut Attempts)) -> String {
    let mut text = String::new();
    let mut row = |title: &str, cells: [String; CALLS.len()]| {
        let cells = cells.map(|cell| format!("{cell:10}")).concat();
        writeln!(text, "{title:16}{}", cells.trim_end()).unwrap();
    };
    row("", CALLS.map(|(sender, _)| format!("{sender:?}")));
    row("", CALLS.map(|(_, effect)| format!("{effect:?}")));
    for status in Status::ALL.iter().filter(|status| status.retry() != Retry::Done) {
        let cells = CALLS.map(|(sender, effect)| {
            let mut attempts = Attempts::new(sender, effect);
            prepare(&mut attempts);
            reject(attempts, *status)
        });
        row(status.name(), cells);
    }
    text
}

#[test]
fn rejection_of_a_first_attempt() {
    expect![[r#"
                        Session   Session   Session   Session   Session   Session   Lease     Lease     Relay     Relay     Relay     Batch     Batch
                        Read      Open      Acquire   Release   Write     WriteOnce Acquire   Write     Read      Acquire   Write     Acquire   Write
        CONFLICT        no        no        no        no        no        no        no        no        no        no        no        no        no
        STALE_REQUEST   no        no        no        no        no        no        no        no        no        no        no        no        no
        SESSION_EXPIRED no        no        no        no        no        no        no        no        no        no        no        no        no
        SESSION_UNKNOWN no        no        no        no        no        no        no        no        no        no        no        no        no
        NOT_ATTACHED    attach    attach    attach    attach    attach    no        retry     retry     retry     retry     retry     retry     retry
        NOT_LEADER      retry     retry     retry     retry     retry     no        retry     retry     retry     retry     retry     retry     retry
        WRONG_CELL      no        no        no        no        no        no        no        no        no        no        no        no        no
        NO_QUORUM       retry     retry     retry     retry     retry     no        retry     retry     retry     retry     retry     retry     retry
        OUTCOME_UNKNOWN retry     retry     retry     retry     retry     MAYBE     retry     retry     retry     retry     retry     retry     retry
        OVERLOADED      retry     retry     retry     retry     retry     no        retry     retry     no@0      no@0      no@0      no        no
        LIMIT           no        no        no        no        no        no        no        no        no        no        no        no        no
        INVALID         no        no        no        no        no        no        no        no        no        no        no        no        no
        DENIED          no        no        no        no        no        no        no        no        no        no        no        no        no
        NO_SPACE        no@3      no@3      no@3      MAYBE@3   no@3      no        no@3      no@3      no        no        no        no        no
        SHUTTING_DOWN   retry     retry     retry     retry     retry     no        retry     retry     retry     retry     retry     retry     retry
        UNSUPPORTED     no        no        no        no        no        no        no        no        no        no        no        no        no
        QUOTA_EXCEEDED  no@3      no        no        retry     no@3      no        no        retry     no        no        no        no        no
        UNAUTHENTICATED no        no        no        no        no        no        no        no        no        no        no        no        no
        MOVING          no@1      no@1      no@1      MAYBE@1   no@1      no        no@1      no@1      no@1      no@1      no@1      no        no
        SESSION_MOVED   no        no        no        no        no        no        no        no        no        no        no        no        no
        NOT_HOSTED      no        no        no        no        no        no        no        no        no        no        no        no        no
        NO_DATA         no        no        no        no        no        no        no        no        no        no        no        no        no
    "#]].assert_eq(&table(|_| {}));
}

#[test]
fn rejection_after_a_lost_reply() {
    expect![[r#"
                        Session   Session   Session   Session   Session   Session   Lease     Lease     Relay     Relay     Relay     Batch     Batch
                        Read      Open      Acquire   Release   Write     WriteOnce Acquire   Write     Read      Acquire   Write     Acquire   Write
        CONFLICT        no        no        no        no        no        no        MAYBE     no        no        no        no        no        no
        STALE_REQUEST   no        no        no        no        no        no        MAYBE     no        no        no        no        no        no
        SESSION_EXPIRED no        no        no        no        no        no        MAYBE     no        no        no        no        no        no
        SESSION_UNKNOWN no        no        no        no        no        no        MAYBE     no        no        no        no        no        no
        NOT_ATTACHED    attach    attach    attach    attach    attach    MAYBE     retry     retry     retry     retry     retry     retry     retry
        NOT_LEADER      retry     retry     retry     retry     retry     MAYBE     retry     retry     retry     retry     retry     retry     retry
        WRONG_CELL      no        no        no        no        no        no        no        no        no        no        no        no        no
        NO_QUORUM       retry     retry     retry     retry     retry     MAYBE     retry     retry     retry     retry     retry     retry     retry
        OUTCOME_UNKNOWN retry     retry     retry     retry     retry     MAYBE     retry     retry     retry     retry     retry     retry     retry
        OVERLOADED      retry     retry     retry     retry     retry     MAYBE     retry     retry     no@0      MAYBE@0   MAYBE@0   MAYBE     MAYBE
        LIMIT           no        MAYBE     no        MAYBE     MAYBE     MAYBE     MAYBE     MAYBE     no        no        MAYBE     no        MAYBE
        INVALID         no        no        no        no        no        no        MAYBE     no        no        no        no        no        no
        DENIED          no        MAYBE     no        MAYBE     MAYBE     MAYBE     MAYBE     MAYBE     no        no        MAYBE     no        MAYBE
        NO_SPACE        no@3      MAYBE@3   MAYBE@3   MAYBE@3   MAYBE@3   MAYBE     MAYBE@3   MAYBE@3   no        MAYBE     MAYBE     MAYBE     MAYBE
        SHUTTING_DOWN   retry     retry     retry     retry     retry     MAYBE     retry     retry     retry     retry     retry     retry     retry
        UNSUPPORTED     no        no        no        no        no        no        MAYBE     no        no        no        no        no        no
        QUOTA_EXCEEDED  no@3      retry     retry     retry     retry     MAYBE     retry     retry     no        MAYBE     MAYBE     MAYBE     MAYBE
        UNAUTHENTICATED no        MAYBE     MAYBE     MAYBE     MAYBE     MAYBE     MAYBE     MAYBE     no        MAYBE     MAYBE     MAYBE     MAYBE
        MOVING          no@1      MAYBE@1   MAYBE@1   MAYBE@1   MAYBE@1   MAYBE     MAYBE@1   MAYBE@1   no@1      MAYBE@1   MAYBE@1   MAYBE     MAYBE
        SESSION_MOVED   no        no        no        no        no        no        MAYBE     no        no        no        no        no        no
        NOT_HOSTED      no        MAYBE     MAYBE     MAYBE     MAYBE     MAYBE     MAYBE     MAYBE     no        MAYBE     MAYBE     MAYBE     MAYBE
        NO_DATA         no        MAYBE     MAYBE     MAYBE     MAYBE     MAYBE     MAYBE     MAYBE     no        MAYBE     MAYBE     MAYBE     MAYBE
    "#]].assert_eq(&table(Attempts::mark_in_doubt));
}

#[test]
fn timeout_is_unknown_once_a_write_was_sent() {
    for (effect, unsent, in_flight, after_loss) in [
        (Effect::Read, false, false, false),
        (Effect::Open, false, true, true),
        (Effect::Acquire, false, true, true),
        (Effect::Write, false, true, true),
        (Effect::WriteOnce, false, true, true),
        (Effect::Release, true, true, true),
    ] {
        let mut attempts = Attempts::new(Sender::Session, effect);
        assert_eq!(attempts.may_have_executed(false), unsent, "{effect:?}");
        assert_eq!(attempts.may_have_executed(true), in_flight, "{effect:?}");
        attempts.mark_in_doubt();
        assert_eq!(attempts.may_have_executed(false), after_loss, "{effect:?}");
    }
}
