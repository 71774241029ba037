//! Holding locks from different cells together, through the library and the CLI.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lockstep_client::{Client, Error};
use tokio::task::JoinSet;

use crate::WAIT_TIMEOUT;
use crate::cli::{Cli, await_stdout, expect_exit};
use crate::cluster::Cluster;
use crate::load::client_config;
use crate::nodes::start_cluster;
use crate::process::layout;

const FIRST: &str = "/ls/a/account";
const SECOND: &str = "/ls/d/account";

#[tokio::test(flavor = "multi_thread")]
async fn tasks_locking_the_same_two_locks_are_serialized() {
    let cluster = start_cluster(1, layout(2, 1));
    let client = Client::connect(client_config(&cluster.endpoints())).await.expect("a client");
    assert_ne!(client.cell(FIRST).await, client.cell(SECOND).await);
    let mut tasks = JoinSet::new();
    let is_taken = Arc::new(AtomicBool::new(false));
    for names in [[FIRST, SECOND], [SECOND, FIRST]].repeat(25) {
        let is_taken = Arc::clone(&is_taken);
        tasks.spawn(client.locks(names).wait(WAIT_TIMEOUT).run(async move |held| {
            assert!(!is_taken.swap(true, Ordering::SeqCst));
            tokio::time::sleep(Duration::from_millis(2)).await;
            is_taken.store(false, Ordering::SeqCst);
            Ok::<_, Error>((held.fence_of(FIRST)?, held.fence_of(SECOND)?))
        }));
    }
    let mut fences =
        tasks.join_all().await.into_iter().collect::<Result<Vec<_>, _>>().expect("all acquires succeed");
    fences.sort_unstable();
    assert!(fences.is_sorted_by(|one, next| one.0 < next.0 && one.1 < next.1), "{fences:?}");
}

#[test]
fn command_holds_all_locks_or_none_and_stops_on_loss() {
    let cluster = start_cluster(1, layout(2, 1));
    let cli = Cli::of(&cluster);
    let script = "echo $LOCKSTEP_LOCK $LOCKSTEP_LOCK_2 $LOCKSTEP_TOKEN_1; sleep 600";
    let both = cli.spawn(&format!("lock {SECOND} {FIRST} --ttl 60s -- sh -c {script}"));
    let stdout = await_stdout(&both, "\n");
    let printed: Vec<&str> = stdout.split_whitespace().collect();
    assert_eq!(printed[..2], [SECOND, FIRST]);

    cli.expect(&format!("lock {SECOND} /ls/a/abacus --try --ttl 60s -- true"), 75, "");
    cli.ok("lock /ls/a/abacus --wait 5s -- true");

    cli.ok(&format!("revoke {SECOND} {} --force", printed[2]));
    expect_exit(both, 76, "");
    cli.ok(&format!("lock {FIRST} --wait 5s -- true"));
}

#[tokio::test]
async fn semaphore_tokens_need_a_session_of_the_same_cell() {
    let cluster = start_cluster(1, layout(2, 1));
    let client = Client::connect(client_config(&cluster.endpoints())).await.expect("a client");
    let guard = client.locks([FIRST, SECOND]).permits(2).acquire().await.expect("the locks");
    let token = guard.token_of(FIRST).expect("the lock is held").to_string();
    let [session, foreign] =
        [FIRST, SECOND].map(|name| guard.session_of(name).expect("the lock is held").to_string());
    let cli = Cli::of(&cluster);
    cli.expect(&format!("check {FIRST} {token}"), 2, "");
    cli.expect(&format!("revoke {FIRST} {token} --force"), 2, "");
    cli.expect(&format!("check {FIRST} {token} --session {foreign}"), 1, "");
    cli.ok(&format!("check {FIRST} {token} --session {session}"));
    cli.ok(&format!("revoke {FIRST} {token} --force --session {session}"));
    cli.expect(&format!("check {FIRST} {token} --session {session}"), 1, "");
}

#[tokio::test]
async fn lazy_client_can_start_before_the_cluster() {
    let mut cluster = Cluster::format(1, layout(2, 1), "");
    let client = Client::connect_lazy(client_config(&cluster.endpoints())).expect("a client");
    let mut observer = client.observe(SECOND);
    cluster.start_all();
    let observe = async {
        assert_eq!(observer.next().await?, None);
        let guard = client.locks([FIRST, SECOND]).acquire().await?;
        assert_eq!(observer.next().await?.map(|hold| hold.fence), Some(guard.fence_of(SECOND)?));
        Ok::<_, Error>(())
    };
    assert_eq!(tokio::time::timeout(WAIT_TIMEOUT, observe).await, Ok(Ok(())));
}
