//! Initial states agree with the changes that older watchers received.

use std::collections::BTreeMap;

use lockstep_wire::RequestId;
use lockstep_wire::frame::Assembler;
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::reply::Reply;
use lockstep_wire::request::Mode;
use lockstep_wire::watch::Change;
use proptest::collection::vec;
use proptest::prelude::{ProptestConfig, proptest};

use super::super::requests::cancel;
use super::*;

/// The formatted holds by session and acquire id.
type State = BTreeMap<(SessionId, RequestId), String>;

/// A watcher's state after each complete batch.
fn states(harness: &Harness, watcher: ConnectionId) -> BTreeMap<Revision, State> {
    let mut state = State::new();
    let mut states = BTreeMap::new();
    let mut assembler = Assembler::default();
    let mut bytes = &harness.watch_frames[&watcher][..];
    while let Some(frame) = assembler.next(&mut bytes, REPLY_FRAME_BYTES_MAX).unwrap() {
        let Ok(Reply::Changes(changes)) = Reply::decode(&frame) else { panic!("the watch has ended") };
        for row in changes.rows.iter() {
            match row {
                Change::Held { session, acquire_id, .. } => {
                    state.insert((session, acquire_id), format!("{row:?}"));
                }
                Change::Ended { session, acquire_id, .. } => {
                    assert!(state.remove(&(session, acquire_id)).is_some() || changes.is_initial_state);
                }
            }
        }
        if changes.is_complete {
            states.insert(changes.revision, state.clone());
        }
    }
    states
}

fn last_state(harness: &Harness, watcher: ConnectionId) -> State {
    states(harness, watcher).pop_last().expect("the initial state is complete").1
}

fn start(harness: &mut Harness, request: Request<'_>) -> ConnectionId {
    let watcher = harness.connect(1);
    harness.submit(watcher, request);
    watcher
}

fn acquire_as(harness: &mut Harness, client: Client, id: u64, name: &str, permits: u16) {
    let acquire = Acquire::exclusive(mutation(client.session, id), name);
    let mode = Mode::from_permits(permits);
    harness.submit(client.connection, Request::Acquire(Acquire { mode, wait_ms: 60_000, ..acquire }));
}

#[test]
fn state_reports_each_holders_own_permits() {
    let mut harness = Harness::serving(1);
    let old = start(&mut harness, Request::Watch(watch(NAME)));
    for permits in [5, 2] {
        let holder = client(&mut harness, permits.into());
        acquire_as(&mut harness, holder, 1, NAME, permits);
    }
    let new = start(&mut harness, Request::Watch(watch(NAME)));
    assert_eq!(last_state(&harness, new).len(), 2);
    assert_eq!(last_state(&harness, new), last_state(&harness, old));
}

#[test]
fn old_and_new_watchers_agree_during_reaping() {
    let mut harness = Harness::with_limits(1, Limits { transitions_per_entry_max: 4, ..Limits::default() });
    let old = start(&mut harness, watch_prefix("/ls/a"));
    let one = client(&mut harness, 1);
    (1..=10).for_each(|id| acquire_as(&mut harness, one, id, &format!("/ls/a/{id}"), 1));
    // The session's end becomes durable, but the `Reap` after it does not.
    harness.send(one.connection, Request::CloseSession { session: one.session });
    harness.hold_disk(1);
    let new = start(&mut harness, watch_prefix("/ls/a"));
    assert_eq!(last_state(&harness, new).len(), 8);
    assert_eq!(states(&harness, new).pop_last(), states(&harness, old).pop_last());
    harness.release_disk(1);
    harness.advance(100);
    assert_eq!(last_state(&harness, new).len(), 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// The same writes run on a replica with tiny slices and on one that reports each entry at once.
    #[test]
    fn sliced_batches_match_unsliced_ones(
        work_per_iteration in 1..30_usize,
        is_prefix: bool,
        steps in vec((0..8_usize, 0..10_usize, 0..3_u64), 40),
    ) {
        const NAMES: [&str; 5] = ["/ls/a/b", "/ls/a/b-c", "/ls/a/b/1", "/ls/a/b/2", "/ls/a/b/3"];
        let request = Request::Watch(Watch { is_prefix, ..watch(NAMES[0]) });
        let run = |watch_limits| {
            let mut harness = limited(Limits::default(), watch_limits);
            let mut watchers = vec![start(&mut harness, request)];
            let clients: Vec<_> = (1..=8).map(|number| client(&mut harness, number)).collect();
            // One entry grants eight shared holds, which therefore have the same token.
            let blocker = client(&mut harness, 9);
            granted(&mut harness, blocker, 1, NAMES[0]);
            for client in &clients {
                acquire_as(&mut harness, *client, 1, NAMES[0], 0);
            }
            harness.submit(blocker.connection, cancel(blocker.session, 2, 1));
            let mut last_ids = [1; 8];
            for (step, &(index, action, pause_ms)) in steps.iter().enumerate() {
                if step % 16 == 0 {
                    watchers.push(start(&mut harness, request));
                }
                last_ids[index] += 1;
                let client = clients[index];
                let id = last_ids[index];
                match NAMES.get(action) {
                    Some(name) => acquire_as(&mut harness, client, id, name, 0),
                    None => harness.submit(
                        client.connection,
                        cancel(client.session, id, 1 + action as u64 % (id - 1)),
                    ),
                }
                harness.advance(pause_ms);
            }
            harness.advance(500);
            watchers.iter().map(|watcher| states(&harness, *watcher)).collect::<Vec<_>>()
        };
        let expected = run(WatchLimits::default()).remove(0);
        for actual in run(WatchLimits { work_per_iteration, ..Default::default() }) {
            assert_eq!(actual.values().next_back(), expected.values().next_back());
            for (revision, state) in &actual {
                assert_eq!(state, expected.range(..=revision).next_back().unwrap().1, "at {revision}");
            }
        }
    }
}
