//! The token floor, and the grace period of each namespace.

use lockstep_wire::entry::{AdminCommand, Command, TimeCommand};
use lockstep_wire::limit::GRACE_EXCEPTIONS_MAX;
use lockstep_wire::route::{Generation, MoveAction, MoveStep, Route, RouteState};
use lockstep_wire::{CellId, Epoch, LogIndex};
use proptest::prelude::*;

use super::invariants::assert_invariants;
use super::script::Script;
use super::snapshots::{load, snapshot};
use crate::table::{Durations, Limits, MoveRefusal, Outcome, Table};

const YEAR_2026_MS: u64 = 1_767_225_600_000;
const LAST_MS: u64 = YEAR_2026_MS + (1 << 40) - 1;
const MINUTE_MS: u32 = 60_000;

fn script(lines: &str) -> Script {
    let mut script = Script::new(Limits::default());
    script.lines(lines);
    script
}

/// Applies a command after a round trip through its encoding.
fn apply(table: &mut Table, command: &Command<'_>) -> Vec<Outcome> {
    let mut bytes = Vec::new();
    command.encode(&mut bytes);
    let mut out = Vec::new();
    table.apply(table.applied().next(), &Command::decode(&bytes).unwrap(), &mut out);
    assert_invariants(table);
    out
}

fn end_grace(table: &mut Table, namespace: &str) -> Outcome {
    apply(table, &Command::Admin(AdminCommand::EndGracePeriod { namespace })).remove(0)
}

fn reload(table: &mut Table) {
    *table = load(Limits::default(), &snapshot(table)).unwrap();
}

fn minutes(default: u32, exceptions: &[(&str, u32)]) -> Durations {
    let mut durations = Durations::uniform(default * MINUTE_MS);
    for (namespace, minutes) in exceptions {
        durations.set(namespace, minutes * MINUTE_MS);
    }
    durations
}

fn restored(grace: &Durations) -> Script {
    let mut script = script("noop");
    script.table = script.table.restored(Epoch(1), grace).unwrap();
    script
}

fn is_held(script: &Script, namespace: &str) -> bool {
    script.table.lock(&format!("/ls/{namespace}/job")).holders_total() > 0
}

fn step(namespace: &str, started: LogIndex, action: MoveAction) -> MoveStep<'_> {
    let to = Route { generation: Generation::new(Epoch(0), 1), cell: CellId(1) };
    MoveStep { namespace, source: CellId(0), to, started, action }
}

#[test]
fn floor_ignores_clocks_outside_its_range() {
    let revision = |wall_ms| script(&format!("clock {wall_ms}")).table.revision().0;
    assert_eq!([0, 60_000, YEAR_2026_MS - 1, YEAR_2026_MS, LAST_MS + 1, u64::MAX].map(revision), [1; 6]);
    assert_eq!(revision(YEAR_2026_MS + 1), 64);
    assert_eq!(revision(LAST_MS), (1 << 46) - 64);
}

#[test]
fn floor_rises_only_on_a_forward_step() {
    let mut script = script("");
    let mut revision = |ms| {
        script.lines(&format!("clock {}", YEAR_2026_MS + ms));
        script.table.revision().0
    };
    assert_eq!(revision(100_000), 64 * 100_000);
    assert_eq!(revision(130_000), 64 * 100_000 + 1);
    assert_eq!(revision(160_001), 64 * 160_001);
    assert_eq!(revision(1), 64 * 160_001 + 1);
}

#[test]
fn grant_of_the_stepping_tick_is_at_the_floor() {
    let mut table = script("lease a job x ttl=1000\nlease b job x ttl=1000 wait=9000").table;
    apply(&mut table, &Command::Time(TimeCommand::Tick { elapsed_ms: 2_000, wall_ms: YEAR_2026_MS + 1_000 }));
    assert_eq!(table.lock("/ls/t/job").holders().next().unwrap().token.0, 64_000);
}

#[test]
fn highest_floor_survives_a_move_and_a_snapshot_and_stays_below_a_restore() {
    let mut source = script(&format!("open A\nclock {LAST_MS}\nopen B\nB acquire 1 job x")).table;
    let started = source.applied().next();
    apply(&mut source, &Command::Move(step("shop", started, MoveAction::Drain { timeout_ms: 1_000 })));
    apply(&mut source, &Command::Move(step("shop", started, MoveAction::HandOff)));
    reload(&mut source);
    let RouteState::HandedOff { floor, .. } = source.route("shop").unwrap().state else {
        panic!("not moved")
    };
    let mut target = script("").table;
    apply(&mut target, &Command::Move(step("shop", started, MoveAction::Adopt { floor })));
    reload(&mut target);
    assert!(target.revision() > source.revision());
    assert!(restored(&Durations::default()).table.revision() > target.revision());
}

#[test]
fn each_namespace_waits_for_its_own_period() {
    let mut script = restored(&minutes(2, &[("short", 1), ("long", 3)]));
    let namespaces = ["short", "other", "long"];
    for ended in 0..namespaces.len() {
        script.lines("tick 59000");
        for namespace in namespaces {
            script.lines(&format!("lease {ended} job x namespace={namespace} ttl=1000 wait=9000"));
        }
        reload(&mut script.table);
        assert!(!script.table.needs_reaping(), "waiters in a grace period cause no entries");
        assert!(!is_held(&script, namespaces[ended]));
        script.lines("tick 1100\nreap");
        assert!(is_held(&script, namespaces[ended]));
        assert!(!namespaces[ended + 1..].iter().any(|namespace| is_held(&script, namespace)));
    }
    assert!(!script.table.in_grace_period());
}

#[test]
fn ending_one_period_frees_only_that_namespace() {
    let mut script = restored(&minutes(2, &[]));
    script
        .lines("lease a job x namespace=a ttl=1000 wait=9000\nlease b job x namespace=b ttl=1000 wait=9000");
    assert_eq!(end_grace(&mut script.table, "b"), Outcome::Done);
    script.lines("reap");
    assert!(!is_held(&script, "a") && is_held(&script, "b"));
    let table = &script.table;
    let prepare = MoveAction::Prepare { level: table.level(), policy: table.policy_id() };
    for action in [MoveAction::Drain { timeout_ms: 1_000 }, prepare] {
        assert_eq!(table.check_move(&step("a", LogIndex(0), action)), Err(MoveRefusal::GracePeriod));
        assert_eq!(table.check_move(&step("b", LogIndex(0), action)), Ok(()));
    }
}

#[test]
fn ending_a_period_fails_when_the_list_is_full() {
    let mut table = restored(&minutes(2, &[("long", 3)])).table;
    for number in 1..GRACE_EXCEPTIONS_MAX {
        assert_eq!(end_grace(&mut table, &format!("n{number}")), Outcome::Done);
    }
    let digest = table.digest();
    assert_eq!(end_grace(&mut table, "other"), Outcome::TooManyGraceExceptions);
    assert_eq!(table.digest(), digest);
    assert_eq!(end_grace(&mut table, "long"), Outcome::Done);
    reload(&mut table);
}

#[test]
fn observed_periods_cover_every_lease_and_min_hold_so_far() {
    let mut script = script(
        "open A
         A acquire 1 job x min_hold=240000
         lease a job x namespace=released ttl=1800000
         unlease a job namespace=released
         lease b job x namespace=renewed ttl=1000
         renew b job namespace=renewed ttl=600000
         lease c job x namespace=queued ttl=1000
         lease d job x namespace=queued ttl=120000 wait=1000
         lease e job x namespace=short ttl=60000
         renew f job namespace=unknown ttl=600000",
    );
    let expected = minutes(2, &[("t", 5), ("released", 31), ("renewed", 11), ("queued", 3)]);
    reload(&mut script.table);
    assert_eq!(script.table.observed_grace(), expected);
    script.lines("restore 1");
    assert_eq!(script.table.observed_grace(), expected);
}

#[test]
fn second_restore_covers_the_unfinished_periods() {
    let mut script = restored(&minutes(6, &[("long", 60)]));
    script.lines("tick 600000");
    assert_eq!(script.table.observed_grace(), minutes(2, &[("long", 50)]));
}

#[test]
fn namespaces_beyond_the_bound_share_the_shortest_leases() {
    let mut script = script("");
    for number in 0..GRACE_EXCEPTIONS_MAX {
        script.lines(&format!(
            "lease a job x namespace=n{number} ttl=120000\nunlease a job namespace=n{number}"
        ));
    }
    assert_eq!(script.table.observed_grace().default_ms(), 2 * MINUTE_MS);
    script.lines("lease a job x namespace=long ttl=3600000");
    reload(&mut script.table);
    assert_eq!(script.table.observed_grace(), minutes(3, &[("long", 61)]));
}

proptest! {
    #[test]
    fn bound_never_shortens_a_duration(
        default_ms in 0..50_u32,
        all in prop::collection::vec(0..50_u32, 200..400)
    ) {
        let mut durations = Durations::uniform(default_ms);
        for (number, ms) in all.iter().enumerate() {
            durations.set(&number.to_string(), *ms);
        }
        durations.truncate();
        prop_assert!(
            durations.exceptions().len() <= GRACE_EXCEPTIONS_MAX && durations.default_ms() >= default_ms,
        );
        prop_assert!(all.iter().enumerate().all(|(number, ms)| durations.get(&number.to_string()) >= *ms));
        prop_assert_eq!(&durations.map(|ms| ms), &durations, "the representation is canonical");
    }
}
