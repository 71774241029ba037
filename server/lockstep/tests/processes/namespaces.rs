//! Namespace moves, through the CLI and the client. `pay` starts in cell 0 of 2.

use std::time::Duration;

use lockstep_client::admin::{Policy, RouteState};
use lockstep_client::{Client, Error};
use lockstep_proxy::upstream::{Upstream, UpstreamConfig};
use lockstep_relay::{Acquired, Caller, LeaseRelease, LockRequest};
use lockstep_wire::lease::HoldOptions;
use lockstep_wire::request::Mode;
use lockstep_wire::route::AbortReason;
use lockstep_wire::{CellId, RequestId, Status};

use crate::WAIT_TIMEOUT;
use crate::cli::{Cli, await_stderr, expect_exit};
use crate::cluster::Cluster;
use crate::load::client_config;
use crate::nodes::start_cluster;
use crate::process::layout;

const JOB: &str = "/ls/pay/job";
const TTL: Duration = Duration::from_secs(60);

async fn start() -> (Cluster, Client) {
    let cluster = start_cluster(1, layout(2, 2));
    let client = connect(&cluster).await;
    (cluster, client)
}

async fn connect(cluster: &Cluster) -> Client {
    Client::connect(client_config(&cluster.endpoints())).await.expect("a client")
}

async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(WAIT_TIMEOUT, future).await.expect("timed out")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn move_finishes_after_its_command_is_killed() {
    let (cluster, client) = start().await;
    let cli = Cli::of(&cluster);
    let stale = connect(&cluster).await;
    let mut observer = stale.observe(JOB);
    let session = client.open_session(JOB, TTL).await.unwrap();
    let hold = session.acquire(JOB).await.unwrap();
    let before = hold.token().unwrap();
    while within(observer.next()).await.unwrap().is_none() {}
    let waiter = tokio::spawn(async move { client.lock(JOB).acquire().await });

    cli.expect("namespace move pay --to-cell 1 --dry-run", 0, JOB);
    assert!(!hold.is_release_requested());
    let mut command = cli.spawn("namespace move pay --to-cell 1");
    within(hold.release_requested()).await;
    command.kill();
    cli.expect("namespace list", 0, "draining for a move to cell 1");
    let trying = stale.lock("/ls/pay/free");
    let trying = tokio::spawn(async move {
        loop {
            match trying.try_acquire().await {
                // On a busy machine, the move can outlast a try-lock.
                Err(Error::Unavailable { last_error, .. }) if last_error.contains("being moved") => {}
                result => return result,
            }
        }
    });
    hold.release().await.unwrap();

    let guard = within(waiter).await.unwrap().unwrap();
    assert!(guard.token().unwrap() > before);
    assert!(within(trying).await.unwrap().unwrap().is_some(), "a free lock is not reported as busy");
    while within(observer.next()).await.unwrap().is_none_or(|holder| holder.session.cell != CellId(1)) {}
    assert_eq!(session.acquire(JOB).await.unwrap_err(), Error::WrongCell { name: JOB.to_owned() });

    // Each new client starts at the initial cell.
    assert_eq!(connect(&cluster).await.open_session(JOB, TTL).await.unwrap().id().cell, CellId(1));
    assert_eq!(connect(&cluster).await.holders(JOB).await.unwrap().len(), 1);
    let old = connect(&cluster).await.check(JOB, before, Some(session.id())).await.unwrap();
    assert!(!old.is_current);
    let lease = connect(&cluster).await.lock("/ls/pay/lease").lease(TTL).acquire().await.unwrap();
    connect(&cluster).await.release_lease(lease.name(), lease.key()).await.unwrap();
    cli.expect("list /ls/pay", 0, JOB);
    cli.expect("namespace move pay --to-cell 1", 0, "already in cell 1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn move_that_cannot_drain_names_the_cause_and_loses_no_hold() {
    let (cluster, client) = start().await;
    let cli = Cli::of(&cluster);
    let guard = client.lock(JOB).acquire().await.unwrap();
    cli.expect("namespace move pay --to-cell 2", 2, "cell 2 does not exist");
    cli.expect("namespace abort pay", 70, "is not being moved");

    let lease = client.lock("/ls/pay/deploy").lease(TTL).owner("pipeline").acquire().await.unwrap();
    cli.expect("namespace move pay --to-cell 1", 70, r#"the lease of "pipeline" on /ls/pay/deploy"#);
    assert!(!guard.is_release_requested());
    lease.release().await.unwrap();

    let output = cli.expect("namespace move pay --to-cell 1 --drain-timeout 200ms", 70, "still held");
    assert!(output.contains(JOB) && output.contains(client.id()), "{output:?}");

    let command = cli.spawn("namespace move pay --to-cell 1");
    await_stderr(&command, "moving");
    let skipped = client.lock("/ls/pay/free");
    let skipped = tokio::spawn(async move { skipped.acquire().await });
    within(async { while client.namespace(CellId(0), "pay").await.unwrap().waits == 0 {} }).await;
    cli.expect("namespace abort pay", 0, "stays in cell 0");
    expect_exit(command, 70, "");
    assert!(within(skipped).await.unwrap().unwrap().is_held());
    assert!(client.check(JOB, guard.token().unwrap(), None).await.unwrap().is_current);
}

#[test]
fn move_is_refused_for_a_min_hold_but_not_for_a_lock_delay() {
    let cluster = start_cluster(1, layout(2, 2));
    let cli = Cli::of(&cluster);
    let _holder = cli.spawn(&format!("lock {JOB} --lock-delay 60s --min-hold 1s -- sleep 300"));
    cli.await_count(JOB, "holders_total", 1);
    cli.ok("namespace move pay --to-cell 1");

    let mut job = cli.spawn(&format!("lock {JOB} --min-hold 1h -- sleep 300"));
    cli.await_count(JOB, "holders_total", 1);
    cli.fails(
        "namespace move pay --to-cell 0 --drain-timeout 3s",
        70,
        "min-hold on /ls/pay/job lasts another",
    );
    assert!(job.is_running());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn target_refuses_a_move_from_a_cell_with_another_policy() {
    let (_cluster, client) = start().await;
    let mut policy = Policy::default();
    policy.declare("anonymous").is_cluster_admin = true;
    let aborted = RouteState::Aborted(AbortReason::PolicyMismatch);
    for (cell, expected) in [(0, aborted), (1, RouteState::Foreign)] {
        client.apply_policy(CellId(cell), 1, &policy).await.unwrap();
        client.start_move("pay", CellId(0), CellId(1), TTL, false).await.unwrap();
        let state = async || client.namespace(CellId(0), "pay").await.unwrap().state;
        within(async { while state().await.is_moving() {} }).await;
        assert_eq!(state().await, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn waiting_command_follows_a_move() {
    let (cluster, client) = start().await;
    let cli = Cli::of(&cluster);
    let guard = client.lock(JOB).acquire().await.unwrap();
    let command = cli.spawn("lock /ls/pay/job -- true");
    within(async { while client.get(JOB).await.unwrap().waiters.is_empty() {} }).await;
    client.start_move("pay", CellId(0), CellId(1), TTL, false).await.unwrap();
    guard.release().await.unwrap();
    expect_exit(command, 0, "was moved; waiting for it again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn restore_gives_every_cell_the_newest_route() {
    let (mut cluster, client) = start().await;
    let cli = Cli::of(&cluster);
    cli.expect("namespace move pay --to-cell 1", 0, "moved");
    let before = client.lock(JOB).acquire().await.unwrap().token().unwrap();
    // The cell that gave the namespace away has no backup.
    cli.ok("snapshot save backup --cell 1");
    cluster.wipe();
    cli.ok("restore --config node-1.toml --epoch 1 --grace 0s --empty-cells 0 backup");
    cluster.start_all();
    let client = connect(&cluster).await;
    assert!(within(client.lock(JOB).acquire()).await.unwrap().token().unwrap() > before);
    assert_eq!(client.cell(JOB).await, Ok(CellId(1)));
    assert_eq!(client.namespace(CellId(0), "pay").await.unwrap().state, RouteState::Foreign);
}

#[tokio::test]
async fn list_pages_through_namespaces_in_the_order_of_their_locks() {
    let (_cluster, client) = start().await;
    let mut names = Vec::new();
    let mut guards = Vec::new();
    for name in (0..150).flat_map(|number| [format!("n{number}"), format!("n{number}-b")]) {
        guards.push(client.lock(format!("/ls/{name}/x")).acquire().await.unwrap());
        names.push(name);
    }
    let mut rows = client.namespaces(CellId(0)).await.unwrap();
    rows.extend(client.namespaces(CellId(1)).await.unwrap());
    assert!(rows.iter().all(|row| row.holds == 1));
    let mut listed: Vec<String> = rows.into_iter().map(|row| row.namespace).collect();
    [&mut listed, &mut names].into_iter().for_each(|names| names.sort());
    assert_eq!(listed, names);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn proxies_follow_a_move() {
    let (cluster, client) = start().await;
    let new_proxy = || Upstream::start(UpstreamConfig::new([cluster.nodes[0].client.to_string()])).unwrap();
    let proxy = new_proxy();
    let caller = &Caller::UNKNOWN;
    let lock = || LockRequest {
        name: JOB.to_owned(),
        mode: Mode::Exclusive,
        wait_ms: 60_000,
        options: HoldOptions::NONE,
        value: Vec::new(),
    };
    let token = |acquired| match acquired {
        Acquired::Granted { grant, .. } => grant.token,
        other => panic!("{other:?}"),
    };
    let old = proxy.open_session(caller, "pay", "test", 60_000).await.unwrap().session;
    let first = token(proxy.acquire(caller, &old, RequestId(1), lock()).await.unwrap());
    let mut watch = proxy.watch(caller, JOB, false, None);
    let cursor = watch.next().await.unwrap().unwrap().cursor;
    let key = "a".repeat(32).parse().unwrap();
    let waiting = proxy.acquire(caller, &old, RequestId(2), lock());
    let ended = "b".repeat(32).parse().unwrap();
    let other = LockRequest { name: format!("{JOB}2"), ..lock() };
    let reuse = || proxy.acquire_lease(caller, &ended, "test", 60_000, other.clone());
    let before = token(reuse().await.unwrap());
    proxy.release_lease(caller, &other.name, &ended).await.unwrap();
    assert!(matches!(reuse().await, Ok(Acquired::Lost { .. })));
    let leasing = proxy.acquire_lease(caller, &key, "test", 60_000, lock());
    within(async { while client.get(JOB).await.unwrap().waiters.len() < 2 {} }).await;

    client.start_move("pay", CellId(0), CellId(1), TTL, false).await.unwrap();
    within(async { while proxy.keep_alive(caller, &old).await.unwrap().changes == 0 {} }).await;
    assert_eq!(proxy.release(caller, &old, JOB, first, None).await, Ok(true));
    assert_eq!(waiting.await.unwrap_err().status, Status::SessionMoved);
    let second = token(leasing.await.unwrap());
    assert!(second > first);
    assert!(token(reuse().await.unwrap()) > before, "ended keys stay in the old cell");
    while !within(watch.next()).await.unwrap().unwrap().batch.is_initial_state {}
    proxy.close_session(caller, &old).await.unwrap();

    // Proxies that have not seen the move.
    let resumed = new_proxy().watch(caller, JOB, false, Some(cursor)).next().await;
    assert!(resumed.unwrap().unwrap().batch.is_initial_state);
    assert_eq!(new_proxy().release_lease(caller, JOB, &key).await, Ok(LeaseRelease::Released));
    let new = new_proxy().open_session(caller, "pay", "test", 60_000).await.unwrap().session;
    let new = new.expose().parse().unwrap();
    assert!(token(new_proxy().acquire(caller, &new, RequestId(1), lock()).await.unwrap()) > second);
}
