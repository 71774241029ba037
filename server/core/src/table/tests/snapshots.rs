//! Snapshot tests: isolation from concurrent entries, round trips, and rejection of invalid input.

use std::collections::BTreeSet;

use expect_test::expect;
use lockstep_wire::entry::{Command, SessionCommand};
use lockstep_wire::lease::HoldOptions;
use lockstep_wire::peer::MemberIncarnation;
use lockstep_wire::reply::EndReason;
use lockstep_wire::request::{Acquire, Mode, Mutation};
use lockstep_wire::{
    DecodeError, Epoch, FencingToken, Incarnation, LogIndex, NodeId, Nonce, RequestId, Rows, SessionId,
};
use proptest::prelude::*;

use super::invariants::assert_invariants;
use super::properties::{Harness, Step, limits, step};
use super::script::{Script, commands};
use crate::members::Membership;
use crate::table::digest;
use crate::table::{Durations, Limits, SnapshotError, Table, TableLoader};

/// Writes a complete snapshot in one slice.
pub(super) fn snapshot(table: &mut Table) -> Vec<u8> {
    let mut bytes = Vec::new();
    table.begin_snapshot();
    assert!(table.write_snapshot(&mut bytes, usize::MAX), "the snapshot fits in one slice");
    bytes
}

pub(super) fn load(limits: Limits, bytes: &[u8]) -> Result<Table, SnapshotError> {
    let mut loader = TableLoader::new(limits);
    loader.push(bytes)?;
    loader.finish()
}

/// Builds a table in which each session holds one lock.
fn table_with_holds(sessions: u64) -> Table {
    table_with_limits_and_holds(Limits::default(), sessions)
}

fn table_with_limits_and_holds(limits: Limits, sessions: u64) -> Table {
    let mut table = Table::new(Epoch(0), limits);
    for number in 1..=sessions {
        let nonce = Nonce(u128::from(number).to_le_bytes());
        let open = Command::Session(SessionCommand::OpenSession {
            client_id: "c",
            ttl_ms: 9_000,
            nonce,
            principal: Default::default(),
            is_proxied: false,
        });
        table.apply(LogIndex(2 * number - 1), &open, &mut Vec::new());
        let name = format!("/ls/a/{number:05}");
        let acquire = Command::Acquire(Acquire {
            mutation: Mutation {
                session: SessionId(2 * number - 1),
                request_id: RequestId(1),
                seen: Rows::Slice(&[]),
            },
            mode: Mode::Exclusive,
            wait_ms: 0,
            options: HoldOptions::NONE,
            name: &name,
            value: b"",
        });
        table.apply(LogIndex(2 * number), &acquire, &mut Vec::new());
    }
    assert_eq!(table.locks_len() as u64, sessions);
    table
}

fn release_all(table: &mut Table, sessions: u64) {
    for number in 1..=sessions {
        let release = Command::Release {
            mutation: Mutation {
                session: SessionId(2 * number - 1),
                request_id: RequestId(2),
                seen: Rows::Slice(&[]),
            },
            acquire_id: RequestId(1),
            name: &format!("/ls/a/{number:05}"),
            token: FencingToken(2 * number),
        };
        table.apply(LogIndex(2 * sessions + number), &release, &mut Vec::new());
    }
    assert_eq!(table.locks_len(), 0);
}

/// Calls `free` until it returns `false`, and returns the number of calls.
fn count_slices(mut free: impl FnMut() -> bool) -> usize {
    1 + std::iter::from_fn(|| free().then_some(())).count()
}

#[test]
fn replaced_table_is_freed_incrementally() {
    let mut table = table_with_holds(5_000);
    let slices = count_slices(|| table.free_slice());
    assert!(slices > 5_000 / 1_024, "{slices} slices");
    assert_eq!(table.locks_from("").count(), 0);
}

#[test]
fn partial_load_is_freed_incrementally() {
    // With a small budget, most ended sessions stay unreaped.
    let mut table = table_with_limits_and_holds(small_budget(), 5_000);
    let sessions: Vec<SessionId> = (1..=5_000).map(|number| SessionId(2 * number - 1)).collect();
    for (batch, index) in sessions.chunks(1_000).zip(10_001..) {
        let end = Command::Session(SessionCommand::EndSessions {
            reason: EndReason::Expired,
            sessions: Rows::Slice(batch),
        });
        table.apply(LogIndex(index), &end, &mut Vec::new());
    }
    let bytes = snapshot(&mut table);
    let mut loader = TableLoader::new(small_budget());
    loader.push(&bytes[..bytes.len() / 2]).unwrap();
    let mut ended_len = loader.ended_len();
    assert!(ended_len > 2 * 1_024, "{ended_len} sessions that ended");
    while loader.free_slice() {
        assert!(ended_len - loader.ended_len() <= 1_024);
        ended_len = loader.ended_len();
    }
    assert_eq!(loader.ended_len(), 0);
}

#[test]
fn abandoned_snapshot_is_freed_incrementally() {
    let mut table = table_with_holds(20_000);
    table.begin_snapshot();
    release_all(&mut table, 20_000);
    assert!(!table.has_garbage());
    table.abandon_snapshot();
    assert!(table.has_garbage());
    let slices = count_slices(|| table.free_garbage_slice());
    assert!(slices > 20_000 / 1_024, "{slices} slices");
    assert!(!table.has_garbage());
}

#[test]
fn completed_snapshot_leaves_little_garbage() {
    let mut table = table_with_holds(20_000);
    table.begin_snapshot();
    release_all(&mut table, 20_000);
    let mut bytes = Vec::new();
    while !write_slice(&mut table, &mut bytes, 128 * 1024) {}
    let slices = count_slices(|| table.free_garbage_slice());
    assert!(slices <= 2, "{slices} slices remain");
    let loaded = load(Limits::default(), &bytes).expect("a snapshot loads");
    assert_eq!((loaded.applied(), loaded.locks_len()), (LogIndex(40_000), 20_000));
}

/// Writes one slice and checks its length. Returns whether it was the last.
fn write_slice(table: &mut Table, out: &mut Vec<u8>, bytes: usize) -> bool {
    let before = out.len();
    let is_end = table.write_snapshot(out, bytes);
    let written = out.len() - before;
    assert!(written == bytes || is_end && written < bytes, "{written} bytes of {bytes}");
    assert_eq!(table.is_snapshot_in_progress(), !is_end, "the last slice ends the snapshot");
    is_end
}

/// Limits with a small per-entry budget, so that reaping and promotions stay pending.
fn small_budget() -> Limits {
    Limits { transitions_per_entry_max: 4, ..Limits::default() }
}

fn members(ids: &[u16]) -> Membership {
    let member = |id: &u16| MemberIncarnation { node: NodeId(*id), incarnation: Incarnation([0xaa; 16]) };
    Membership::from_manifest(&ids.iter().map(member).collect::<Vec<_>>())
}

#[test]
fn snapshot_excludes_concurrent_membership_change() {
    let mut script = fixture();
    let mut bytes = Vec::new();
    script.table.begin_snapshot();
    script.table.set_members(members(&[1, 4, 5]));
    assert!(script.table.write_snapshot(&mut bytes, usize::MAX));
    assert_eq!(load(small_budget(), &bytes).unwrap().members(), Some(&members(&[1, 4])));
    assert_eq!(script.table.digest(), script.table.recomputed_digest());
}

/// Builds a table with seen and unseen holds, wait queues, gaps, every kind of result, an ended session and a
/// pending promotion.
fn fixture() -> Script {
    let mut script = Script::new(small_budget());
    script.lines(
        "
        open A ttl=9000
        open B ttl=9000
        open C ttl=9000
        open D ttl=9000
        A acquire 1 job x value=first
        B acquire 1 job s wait=9 value=second
        B acquire 4 job s wait=9
        C acquire 1 job s wait=9
        C acquire 2 job s wait=9
        C acquire 3 job s wait=9
        C acquire 4 job x wait=1
        C acquire 5 job x wait=9
        tick 101
        C cancel 6 of=5
        B acquire 5 lent s
        B acquire 6 lent s seen=5
        B acquire 7 lent x
        B acquire 8 lost x
        B release 9 of=8 lost token=18
        B release 10 of=8 lost token=18
        silent 700 B
        A acquire 2 own x
        D acquire 1 left x
        D acquire 2 left x wait=9
        expire A D
        ",
    );
    script.table.set_members(members(&[1, 4]));
    assert!(script.table.needs_reaping() && !script.table.pending_promotions.is_empty());
    script
}

/// Splits a snapshot into items, including their length prefixes.
fn items(mut bytes: &[u8]) -> Vec<&[u8]> {
    let mut items = Vec::new();
    while let Some(length) = bytes.first_chunk() {
        let (item, rest) = bytes.split_at(4 + u32::from_le_bytes(*length) as usize);
        items.push(item);
        bytes = rest;
    }
    items
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(lockstep_cases::count(400)))]

    #[test]
    fn interleaved_snapshot_captures_initial_state(
        limits in limits(),
        before in prop::collection::vec(step(), 0..100),
        concurrent in prop::collection::vec((step(), 0usize..120), 1..100),
        last_slices in prop::collection::vec(1usize..400, 1..8),
        is_restored in any::<bool>(),
    ) {
        let mut harness = Harness::new(limits);
        if is_restored {
            harness.restore();
        }
        (0..5).for_each(|nonce| harness.step(&Step::Open { nonce }));
        before.iter().for_each(|step| harness.step(step));
        let expected = snapshot(&mut harness.table.clone());
        let at = harness.log.len();

        harness.table.begin_snapshot();
        let mut bytes = Vec::new();
        let mut is_end = false;
        for (step, slice) in &concurrent {
            harness.step(step);
            is_end = is_end || write_slice(&mut harness.table, &mut bytes, *slice);
        }
        let mut slices = last_slices.iter().cycle();
        while !is_end {
            is_end = write_slice(
                &mut harness.table,
                &mut bytes,
                *slices.next().expect("the iterator is infinite"),
            );
        }
        prop_assert!(bytes == expected, "the snapshot must match the initial state");

        let mut loaded = load(limits, &bytes).expect("a snapshot loads");
        assert_invariants(&loaded);
        prop_assert!(snapshot(&mut loaded) == bytes, "the snapshot must round-trip");
        for applied in &harness.log[at..] {
            let command = Command::decode(&applied.payload).expect("the log decodes");
            let mut outcomes = Vec::new();
            loaded.apply(loaded.applied().next(), &command, &mut outcomes);
            prop_assert_eq!(&outcomes, &applied.outcomes, "outcomes depend only on the state");
            prop_assert_eq!(loaded.digest(), applied.digest);
        }
        prop_assert_eq!(loaded.revision(), harness.table.revision());
        prop_assert!(
            snapshot(&mut loaded) == snapshot(&mut harness.table),
            "equal states must encode to equal bytes"
        );
    }

    #[test]
    fn snapshot_loads_with_any_chunking(
        limits in limits(),
        steps in prop::collection::vec(step(), 0..100),
        cuts in prop::collection::vec(0usize..90, 1..20),
    ) {
        let mut harness = Harness::new(limits);
        (0..5).for_each(|nonce| harness.step(&Step::Open { nonce }));
        steps.iter().for_each(|step| harness.step(step));
        let bytes = snapshot(&mut harness.table);
        let mut loader = TableLoader::new(limits);
        let mut rest = &bytes[..];
        let mut cuts = cuts.iter().chain(&[1]).cycle();
        while !rest.is_empty() {
            let cut = *cuts.next().expect("the iterator is infinite");
            let (head, tail) = rest.split_at(cut.min(rest.len()));
            loader.push(head).expect("a snapshot loads");
            rest = tail;
        }
        let loaded = loader.finish().expect("a snapshot loads");
        prop_assert_eq!(loaded.digest(), harness.table.digest());
        prop_assert_eq!(loaded.revision(), harness.table.revision());
    }

    #[test]
    fn random_bytes_are_rejected(
        bytes in prop::collection::vec(any::<u8>(), 0..300),
        at in any::<prop::sample::Index>(),
    ) {
        prop_assert!(load(Limits::default(), &bytes).is_err());
        let mut fixture = fixture();
        let whole = snapshot(&mut fixture.table);
        let at = at.index(whole.len());
        let mut corrupted = whole.clone();
        corrupted.splice(at..whole.len().min(at + bytes.len()), bytes);
        prop_assert!(corrupted == whole || load(small_budget(), &corrupted).is_err());
    }
}

#[test]
fn encoding_is_stable() {
    let mut script = Script::new(Limits::default());
    script.lines(
        "
        open A ttl=9000
        A acquire 2 job x value=me
        A acquire 3 job x wait=30
        A release 4 of=9 job token=1
        ",
    );
    script.table.set_members(members(&[2]));
    let mut hex = String::new();
    for item in items(&snapshot(&mut script.table)) {
        let bytes: Vec<String> = item.iter().map(|byte| format!("{byte:02x}")).collect();
        bytes.chunks(32).for_each(|line| hex += &format!("{}\n", line.join(" ")));
        hex += "\n";
    }
    expect![[r#"
        7c 00 00 00 01 00 00 00 04 00 00 00 00 00 00 00 c0 dc a8 7a ef 47 66 df 00 00 00 00 00 00 00 00
        00 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00 40 42 0f 00 80 84 1e 00
        00 04 00 00 00 40 00 00 00 04 00 00 00 02 00 00 80 00 00 00 00 04 00 00 e8 03 00 00 60 ea 00 00
        00 10 00 00 00 00 02 00 00 80 00 00 00 00 00 00 01 00 00 00 01 00 00 00 cd 9a 4e 1c 23 76 6f 79

        1b 00 00 00 02 00 01 00 02 00 aa aa aa aa aa aa aa aa aa aa aa aa aa aa aa aa 01 00 00 00 00

        00 00 00 00

        00 00 00 00

        00 00 00 00

        4d 00 00 00 01 00 00 00 00 00 00 00 01 00 41 28 23 00 00 41 00 00 00 00 00 00 00 00 00 00 00 00
        00 00 00 00 00 00 00 00 00 04 00 00 00 00 00 00 00 00 01 00 01 00 00 00 00 00 00 00 01 00 00 00
        04 00 00 00 00 00 00 00 5a ec 71 11 5a 54 0d de 05

        1b 00 00 00 09 00 2f 6c 73 2f 74 2f 6a 6f 62 00 00 00 00 00 00 00 00 01 00 00 00 01 00 00 00

        39 00 00 00 01 00 00 00 00 00 00 00 02 00 00 00 00 00 00 00 e5 06 03 51 22 82 71 2a 01 00 02 00
        00 00 00 00 00 00 02 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00 02 00 6d 65 00

        38 00 00 00 01 00 00 00 00 00 00 00 03 00 00 00 00 00 00 00 25 49 0c e5 7d 1e 33 41 01 00 00 00
        82 00 00 00 00 00 00 00 01 00 00 00 03 00 00 00 00 00 00 00 00 00 00 00 00 00 00 00

    "#]]
    .assert_eq(&hex);
}

#[test]
fn snapshot_excludes_changes_at_any_offset() {
    let changes = expect![[r#"
        open E ttl=9000
          opened 26 ttl 9000
          reap needed
        E acquire 1 another x
          E.1 GRANTED token 27 fence 27 holders 1
          reap needed
        E acquire 2 lent x wait=9
          E.2 QUEUED 1
          reap needed
        B release 11 of=5 lent token=15
          ended B.5 lent token 15: released
          B.11 OK
          reap needed
        B release 12 of=6 lent token=15 seen=6,7,8,9,10
          B.12 STALE_TOKEN
          reap needed
        returned B
          reap needed
        reap
          ended A.2 own token 22: expired
          dequeued D.2
          dequeued B.4
          B.4 GRANTED token 32 fence 25 holders 2
          reap needed
        reap
          dequeued C.1
          C.1 GRANTED token 33 fence 25 holders 3
          reap needed
        reap
          dequeued C.2
          C.2 GRANTED token 34 fence 25 holders 4
          dequeued C.3
          C.3 GRANTED token 34 fence 25 holders 5
        reap
        E acquire 3 own x
          E.3 GRANTED token 36 fence 36 holders 1
        E acquire 4 lost x
          E.4 GRANTED token 37 fence 37 holders 1
        E release 5 of=4 lost token=37
          ended E.4 lost token 37: released
          E.5 OK
        close C
          gone C: closed, released 3 ["job", "job", "job"]
          ended C.1 job token 33: closed
          ended C.2 job token 34: closed
          reap needed
        reap
          ended C.3 job token 34: closed
        reap
        reap
    "#]];
    let expected = snapshot(&mut fixture().table);
    for slice in 0..expected.len() {
        let mut script = fixture();
        let unchanged = script.trace.len();
        let mut bytes = Vec::new();
        script.table.begin_snapshot();
        write_slice(&mut script.table, &mut bytes, slice);
        script.lines(&commands(&changes));
        while !write_slice(&mut script.table, &mut bytes, 7) {}
        assert!(bytes == expected, "table modified after {slice} bytes");
        if slice == 0 {
            changes.assert_eq(&script.trace[unchanged..]);
        }
    }
}

#[test]
fn snapshot_excludes_concurrent_acknowledgement() {
    let mut script = Script::new(small_budget());
    script.lines("open A ttl=9000\nA acquire 1 job x");
    let expected = snapshot(&mut script.table);
    script.table.begin_snapshot();
    script.lines("A acquire 2 another x seen=1");
    let mut bytes = Vec::new();
    assert!(write_slice(&mut script.table, &mut bytes, usize::MAX));
    assert!(bytes == expected);
    assert!(snapshot(&mut script.table) != expected);
}

#[test]
fn copies_are_held_only_until_they_are_written() {
    let mut script = fixture();
    let table_copies = |script: &Script| script.table.snapshot_copies_len();
    script.table.begin_snapshot();
    script.lines("B release 11 of=5 lent token=15");
    assert_eq!(table_copies(&script), Some(2), "a session and a lock");
    script.lines("B release 12 of=6 lent token=15");
    assert_eq!(table_copies(&script), Some(2), "each was copied once");
    let mut bytes = Vec::new();
    while script.table.is_snapshot_in_progress() && table_copies(&script) > Some(0) {
        write_slice(&mut script.table, &mut bytes, 1);
    }
    assert!(script.table.is_snapshot_in_progress(), "later locks are not written yet");
    script.lines("B acquire 13 late x");
    assert_eq!(table_copies(&script), Some(0), "written and new records are not copied");
    while !write_slice(&mut script.table, &mut bytes, 100) {}
    assert_eq!(table_copies(&script), None);
}

#[test]
fn abandoned_snapshot_does_not_affect_the_next() {
    let mut script = fixture();
    script.table.begin_snapshot();
    write_slice(&mut script.table, &mut Vec::new(), 300);
    script.lines("B acquire 11 new x\nB release 12 of=5 lent token=15");
    script.table.abandon_snapshot();
    assert!(!script.table.is_snapshot_in_progress());
    let bytes = snapshot(&mut script.table);
    let loaded = load(small_budget(), &bytes).expect("a snapshot loads");
    assert_eq!(loaded.digest(), script.table.digest());
    assert_eq!(loaded.lock("/ls/t/new").holders().count(), 1);
}

#[test]
#[should_panic(expected = "a snapshot is already in progress")]
fn concurrent_snapshots_panic() {
    let mut table = Table::new(Default::default(), Limits::default());
    table.begin_snapshot();
    table.begin_snapshot();
}

#[test]
fn released_locks_leave_no_state() {
    let mut script = Script::new(Limits::default());
    script.lines("open A ttl=9000\nA acquire 1 job x");
    let before = snapshot(&mut script.table);
    script.lines("open B ttl=9000");
    for number in 0..12_345 {
        let acquire = 2 * number + 1;
        let release = 2 * number + 2;
        let seen = 2 * number;
        let token = 4 + 2 * number;
        script.lines(&format!("B acquire {acquire} {number} x seen={seen}"));
        script.lines(&format!("B release {release} of={acquire} {number} token={token} seen={acquire}"));
    }
    script.lines("close B");
    assert_eq!((script.table.locks_len(), script.table.sessions_len()), (1, 1));
    let after = snapshot(&mut script.table);
    let before = items(&before);
    let after = items(&after);
    assert_ne!(before[0], after[0], "the headers differ");
    assert_eq!(before[1..], after[1..]);
}

#[test]
fn truncated_or_extended_snapshot_is_rejected() {
    let bytes = snapshot(&mut fixture().table);
    assert!(load(small_budget(), &bytes).is_ok());
    for len in 0..bytes.len() {
        let mut loader = TableLoader::new(small_budget());
        assert_eq!(loader.push(&bytes[..len]), Ok(()), "the first {len} bytes are valid");
        assert_eq!(loader.finish().err(), Some(SnapshotError::Incomplete), "{len} of {}", bytes.len());
    }
    for more in 1..10 {
        let extended = [&bytes[..], &vec![0; more]].concat();
        assert_eq!(load(small_budget(), &extended).err(), Some(SnapshotError::Trailing));
    }
}

#[test]
fn bit_flips_and_duplicate_or_missing_items_are_rejected() {
    let bytes = snapshot(&mut fixture().table);
    let mut inconsistent_fields = BTreeSet::new();
    let mut assert_rejected = |corrupted: &[u8], case: &str| {
        let error = load(small_budget(), corrupted).err().unwrap_or_else(|| panic!("{case} was accepted"));
        if let SnapshotError::Inconsistent(field) = error {
            inconsistent_fields.insert(field);
        }
    };
    for bit in 0..bytes.len() * 8 {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert_rejected(&flipped, &format!("bit {} of byte {}", bit % 8, bit / 8));
    }
    let items = items(&bytes);
    for at in 0..items.len() {
        let twice = [&items[..=at], &items[at..]].concat();
        assert_rejected(&twice.concat(), &format!("item {at} twice"));
        let mut without = items.clone();
        without.remove(at);
        assert_rejected(&without.concat(), &format!("without item {at}"));
    }
    let inconsistent_fields: Vec<&str> = inconsistent_fields.into_iter().collect();
    expect!["acquire_id enqueue_index fence gaps highest holds name nonce outcomes promotion_seq reap_seq session silence_ms token"].assert_eq(&inconsistent_fields.join(" "));
}

#[test]
fn bit_flips_in_leases_delays_and_ended_keys_are_rejected() {
    let mut script = Script::new(small_budget());
    script.lines("lease a job 2 ttl=9 min_hold=9\nunlease a job\nlease b job 2 ttl=9 max_hold=9");
    script.lines("lease c job x ttl=9 wait=9 delay=9\nunlease d job");
    let bytes = snapshot(&mut script.table);
    assert_invariants(&load(small_budget(), &bytes).unwrap());
    for bit in 0..bytes.len() * 8 {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(load(small_budget(), &flipped).is_err(), "bit {bit}");
    }
}

#[test]
fn duplicate_acquire_id_is_rejected() {
    const ACQUIRE_ID_OFFSET: usize = 4 + 8;
    let mut script = Script::new(small_budget());
    script.lines("open A\nA acquire 1 one x\nA acquire 2 two s");
    let bytes = snapshot(&mut script.table);
    let mut items: Vec<Vec<u8>> = items(&bytes).iter().map(|item| item.to_vec()).collect();
    let is_head = |item: &Vec<u8>| item.windows(4).any(|part| part == b"/two");
    let hold = items.iter().position(is_head).expect("the lock exists") + 1;
    assert_eq!(items[hold][ACQUIRE_ID_OFFSET], 2);
    items[hold][ACQUIRE_ID_OFFSET] = 1;
    assert_eq!(load(small_budget(), &items.concat()).err(), Some(SnapshotError::Inconsistent("acquire_id")));
}

#[test]
fn header_counts_over_limits_are_rejected() {
    let limits = Limits { sessions_max: 4, locks_max: 6, ..small_budget() };
    let mut script = fixture();
    script.table.limits = limits;
    let bytes = snapshot(&mut script.table);
    let header = items(&bytes)[0];
    let counts = header.len() - 16;
    for (at, field) in [(counts, "sessions"), (counts + 4, "locks")] {
        let mut header = header.to_vec();
        header[at] = 7;
        let checksum = digest::bytes(&header[4..counts + 8]);
        header[counts + 8..].copy_from_slice(&checksum.to_le_bytes());
        let mut loader = TableLoader::new(limits);
        assert_eq!(loader.push(&header), Err(SnapshotError::Inconsistent(field)));
    }
}

#[test]
fn restored_table_is_independent_of_old_records() {
    let full = fixture();
    let mut empty = Table::new(Epoch(0), small_budget());
    empty.advance(full.table.applied());
    let bytes = [&full.table, &empty]
        .map(|table| snapshot(&mut table.restored(Epoch(1), &Durations::uniform(1)).unwrap()));
    assert!(bytes[0] == bytes[1], "restored tables must be identical");
    let loaded = load(small_budget(), &bytes[0]).expect("a snapshot loads");
    assert!(loaded.in_grace_period() && loaded.members().is_none());
    assert_eq!((loaded.sessions_len(), loaded.locks_len(), loaded.epoch()), (0, 0, Epoch(1)));
}

#[test]
fn hold_in_grace_period_is_rejected() {
    let mut script = Script::new(Limits::default());
    script.lines("open A\nA acquire 1 job x");
    script.table.update_grace(|grace| grace.periods.set("t", 1));
    let bytes = snapshot(&mut script.table);
    assert_eq!(load(Limits::default(), &bytes).err(), Some(SnapshotError::Inconsistent("grace_period")));
}

#[test]
fn loader_error_is_sticky() {
    let mut bytes = snapshot(&mut fixture().table);
    bytes[4] = 0;
    let mut loader = TableLoader::new(small_budget());
    let error = SnapshotError::Decode(DecodeError::UnknownLevel(0));
    assert_eq!(loader.push(&bytes), Err(error));
    assert_eq!(loader.push(&[]), Err(error));
    assert_eq!(loader.finish().err(), Some(error));
}

#[test]
fn mismatched_limits_are_rejected() {
    let bytes = snapshot(&mut fixture().table);
    assert_eq!(load(Limits::default(), &bytes).err(), Some(SnapshotError::LimitsMismatch));
}

#[test]
fn changing_a_long_queue_copies_only_the_affected_records() {
    let mut script = Script::new(Limits::default());
    let lease = |key| format!("lease k{key} job 20 ttl=9000 wait=9000");
    (0..100).for_each(|key| script.lines(&lease(key)));
    let expected = snapshot(&mut script.table);
    for offset in (0..expected.len()).step_by(997) {
        let mut table = Script::new(Limits::default());
        let mut bytes = Vec::new();
        table.table = script.table.clone();
        table.table.begin_snapshot();
        table.table.write_snapshot(&mut bytes, offset);
        let scanned = table.table.scanned();
        table.table.copy_lock(*script.table.locks_by_name.get("/ls/t/job").unwrap());
        assert_eq!(table.table.scanned(), scanned);
        table.lines(&lease(100));
        // Removes, promotes, updates and reuses slots all over both lists.
        for step in 0..200 {
            let key = if step < 101 { step * 37 % 101 } else { step };
            table.lines(&format!("renew k{} job ttl=8000\nunlease k{key} job", (key + 5) % 101));
            table.lines(&lease(step + 101));
            if step % 10 == 0 && table.table.is_snapshot_in_progress() {
                table.table.write_snapshot(&mut bytes, 150);
            }
        }
        if table.table.is_snapshot_in_progress() {
            table.table.write_snapshot(&mut bytes, usize::MAX);
        }
        assert!(bytes == expected, "offset {offset}");
    }
}
