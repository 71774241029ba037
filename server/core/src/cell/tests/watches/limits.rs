//! Bounds on the work and memory of watches.

use lockstep_wire::transport::{CertificateIdentity, Transport};

use super::*;

fn rows(replies: &[String]) -> usize {
    replies.iter().map(|reply| reply.matches('+').count()).sum()
}

/// Pipelines `count` watches on a new connection.
fn crowd(harness: &mut Harness, request: Request<'_>, count: usize) -> ConnectionId {
    let connection = harness.connect(1);
    (0..count).for_each(|_| harness.send(connection, request));
    connection
}

#[test]
fn large_state_is_streamed_with_backpressure() {
    let mut harness = Harness::serving(1);
    populate(&mut harness, "/ls/a", 9_000, 1_000);
    let watcher = crowd(&mut harness, watch_prefix("/ls/a"), 1);
    harness.advance(100);
    let mut replies = harness.take_replies(watcher);
    assert!((1..100).contains(&rows(&replies)), "{} unread rows", rows(&replies));
    replies.extend(read(&mut harness, watcher, 300));
    assert_eq!(rows(&replies), 9_000);
    assert_eq!(replies.iter().position(|reply| !reply.ends_with("and more")), Some(replies.len() - 1));
}

#[test]
fn pipelined_states_are_bounded_and_do_not_delay_other_connections() {
    let mut harness = Harness::serving(1);
    populate(&mut harness, "/ls/a", 1_000, 0);
    let greedy: Vec<_> = (0..40).map(|_| crowd(&mut harness, watch_prefix("/ls/a"), 256)).collect();
    let ordinary = crowd(&mut harness, Request::Watch(watch(NAME)), 1);
    for _ in 0..10 {
        greedy.iter().for_each(|&connection| harness.step(1, Input::Writable { connection }));
        harness.now = harness.now + crate::Span::from_ms(1);
        harness.step(1, Input::EndOfIteration);
        let frames: usize = greedy.iter().map(|connection| harness.take_replies(*connection).len()).sum();
        assert!((1..=40).contains(&frames), "{frames} frames in one iteration");
    }
    assert_eq!(harness.take_replies(ordinary).len(), 1);
}

#[test]
fn progress_and_cleanup_are_spread_over_iterations() {
    let mut harness = Harness::serving(1);
    let watcher = crowd(&mut harness, Request::Watch(watch(NAME)), 4_096);
    assert_eq!(
        harness.call(watcher, Request::Watch(watch(NAME)))[0],
        "LIMIT (watches per connection: the limit is 4096)"
    );
    read(&mut harness, watcher, 100);
    harness.advance(4_890);
    let counts: Vec<usize> = (0..100).map(|_| read(&mut harness, watcher, 1).len()).collect();
    assert_eq!(counts.iter().sum::<usize>(), 4_096);
    assert!(counts.iter().all(|count| *count <= 512), "{counts:?}");
    harness.disconnect(watcher);
    assert!(harness.cell(1).has_watch_work(harness.now));
    harness.advance(20);
    assert!(!harness.cell(1).has_watch_work(harness.now + crate::Span::from_ms(60_000)));
}

#[test]
fn busy_cells_share_the_budget() {
    for (busy_cells, frames) in [(1, 256), (8, 32)] {
        let mut harness = Harness::serving(1);
        let watcher = crowd(&mut harness, Request::Watch(watch(NAME)), 1_000);
        harness.cell_mut(1).share_watch_budget(busy_cells);
        harness.settle();
        assert_eq!(harness.take_replies(watcher).len(), frames);
    }
}

#[test]
fn memory_budget_leaves_one_watch_for_each_connection_of_a_flow() {
    let mut harness =
        limited(Limits::default(), WatchLimits { node_bytes_max: 1 << 20, ..Default::default() });
    let register = |harness: &mut Harness, count| {
        let connection = crowd(harness, watch_prefix("/ls/a"), count);
        let rejections = harness.take_replies(connection);
        assert!(rejections.iter().all(|reply| reply.starts_with("OVERLOADED")), "{rejections:?}");
        (connection, count - rejections.len())
    };
    let mut all: Vec<_> = (0..8).map(|_| register(&mut harness, 2_000)).collect();
    all.extend((0..400).map(|_| register(&mut harness, 1)));
    assert!(all[1..100].iter().all(|(_, accepted)| *accepted == 1) && all[407].1 == 0);
    assert!((800_000..1 << 20).contains(&harness.cell(1).watch_memory().bytes));
    all.iter().for_each(|(connection, _)| harness.disconnect(*connection));
    harness.advance(20);
    assert_eq!(register(&mut harness, 2_000).1, all[0].1, "all memory is released");
}

#[test]
fn memory_budget_keeps_a_reserve_for_other_principals() {
    let mut harness =
        limited(Limits::default(), WatchLimits { node_bytes_max: 1 << 20, ..Default::default() });
    let mut is_accepted = |name: &str| {
        let certificate = Some(CertificateIdentity::client(name));
        let connection =
            harness.connect_with(1, &Transport { is_encrypted: true, remote: None, certificate });
        !harness.call(connection, watch_prefix("/ls/a")).iter().any(|reply| reply.starts_with("OVERLOADED"))
    };
    assert!((0..1_500).any(|_| !is_accepted("greedy")));
    assert!((0..80).all(|_| is_accepted("other")));
}

#[test]
fn blocked_state_is_compacted_only_by_matching_changes() {
    for (path, is_compacted) in [("/ls/a/watched", true), ("/ls/a/other", false)] {
        let watch_limits = WatchLimits { history_bytes_max: 1_000, ..Default::default() };
        let mut harness = limited(Limits::default(), watch_limits);
        populate(&mut harness, "/ls/a/watched", 100, 1_000);
        let watcher = crowd(&mut harness, watch_prefix("/ls/a/watched"), 1);
        let one = client(&mut harness, 1);
        for id in 1..=20 {
            granted(&mut harness, one, id, &format!("{path}/0/{id}"));
        }
        let replies = read(&mut harness, watcher, 10);
        assert!(replies[0].ends_with("and more"));
        assert_eq!(replies.last().unwrap() == "COMPACTED", is_compacted);
        assert_eq!(rows(&replies) == 100, !is_compacted);
    }
}
