//! One tenant's backlog does not delay another's handover (`docs/reference/semantics.md`, section 6).

use super::*;

fn small_slices() -> Limits {
    Limits { transitions_per_entry_max: 4, ..Limits::default() }
}

/// Runs `setup`, and returns only the transcript of `last`.
fn outcomes_of(setup: &str, last: &str) -> String {
    let transcript = run(small_slices(), &format!("{setup}\n{last}"));
    transcript[run(small_slices(), setup).len()..].to_owned()
}

fn repeat(line: impl Fn(u32) -> String) -> String {
    (1..=20).map(|number| line(number) + "\n").collect()
}

#[test]
fn ended_session_overtakes_those_of_another_owner() {
    let holds = repeat(|number| format!("A acquire {number} a{number} x"));
    for (first, second, is_granted) in [(1, 2, true), (0, 0, true), (1, 1, false)] {
        let setup = format!(
            "open A principal={first}\nopen B principal={second}\nopen C\n{holds}\
             B acquire 1 job x\nC acquire 1 job x wait=9000\nexpire A"
        );
        assert_eq!(outcomes_of(&setup, "expire B").contains("C.1 GRANTED"), is_granted);
    }
}

#[test]
fn due_timers_delay_neither_another_namespace_nor_an_ended_session() {
    let leases = repeat(|number| format!("lease k{number} a{number} x ttl=1000 namespace=u"));
    let waiter = "open C\nC acquire 1 job x wait=9000\ntick 1100";
    for (holder, last) in [("lease b job x ttl=1500", "tick 500"), ("open B\nB acquire 1 job x", "expire B")]
    {
        let outcomes = outcomes_of(&format!("{leases}{holder}\n{waiter}"), last);
        assert!(outcomes.contains("C.1 GRANTED") && outcomes.contains("reap needed"), "{outcomes}");
    }
}

#[test]
fn promotion_overtakes_those_of_another_namespace() {
    let readers = repeat(|number| format!("lease k{number} a s ttl=9000 wait=9000 namespace=u"));
    let setup = format!(
        "lease a a x ttl=1000 namespace=u\n{readers}lease b job x ttl=1500\n\
         open C\nC acquire 1 job x wait=9000\ntick 1100"
    );
    let outcomes = outcomes_of(&setup, "tick 500\nreap");
    assert!(outcomes.contains("C.1 GRANTED") && outcomes.ends_with("reap needed\n"), "{outcomes}");
}
