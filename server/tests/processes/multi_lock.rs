//! Holding locks from different cells together, through the library and the CLI.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lockstep_client::{Client, Error};
use tokio::task::JoinSet;

use crate::cluster::Cluster;
use crate::commands::{run_cli, spawn_cli};
use crate::load::client_config;
use crate::process::layout;
use crate::{WAIT_TIMEOUT, wait_until};

const FIRST: &str = "/ls/a/account";
const SECOND: &str = "/ls/d/account";

fn two_cells() -> Cluster {
    let mut cluster = Cluster::format(1, layout(2, 1), "");
    cluster.start_all();
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_locking_the_same_two_locks_are_serialized() {
    let cluster = two_cells();
    let client = Client::connect(client_config(&cluster.endpoints())).await.expect("a client");
    assert_ne!(client.cell(FIRST).await, client.cell(SECOND).await);
    let (mut tasks, is_taken) = (JoinSet::new(), Arc::new(AtomicBool::new(false)));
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
    let cluster = two_cells();
    let endpoints = cluster.endpoints();
    let is_free = |name| run_cli(&endpoints, &["lock", name, "--wait", "5s", "--", "true"]).0 == Some(0);
    let script = "echo $LOCKSTEP_LOCK $LOCKSTEP_LOCK_2 $LOCKSTEP_TOKEN_1; sleep 600";
    let mut both = spawn_cli(&endpoints, &["lock", SECOND, FIRST, "--ttl", "60s", "--", "sh", "-c", script]);
    let stdout = wait_until("the command runs", WAIT_TIMEOUT, || {
        Some(both.stdout()).filter(|stdout| stdout.contains('\n'))
    });
    let expected: Vec<&str> = stdout.split_whitespace().collect();
    assert_eq!(expected[..2], [SECOND, FIRST]);

    let earlier = "/ls/a/abacus";
    let (code, _, stderr) =
        run_cli(&endpoints, &["lock", SECOND, earlier, "--try", "--ttl", "60s", "--", "true"]);
    assert_eq!(code, Some(75), "{stderr}");
    assert!(is_free(earlier));

    assert_eq!(run_cli(&endpoints, &["revoke", SECOND, expected[2], "--force"]).0, Some(0));
    assert_eq!(both.wait(WAIT_TIMEOUT).expect("the command is stopped").code(), Some(76));
    assert!(is_free(FIRST));
}

#[tokio::test]
async fn semaphore_tokens_need_a_session_of_the_same_cell() {
    let cluster = two_cells();
    let client = Client::connect(client_config(&cluster.endpoints())).await.expect("a client");
    let guard = client.locks([FIRST, SECOND]).permits(2).acquire().await.expect("the locks");
    let token = guard.token_of(FIRST).expect("the lock is held").to_string();
    let [session, foreign] =
        [FIRST, SECOND].map(|name| guard.session_of(name).expect("the lock is held").to_string());
    for (args, expected) in [
        (&["check", FIRST, &token][..], 2),
        (&["revoke", FIRST, &token, "--force"], 2),
        (&["check", FIRST, &token, "--session", &foreign], 1),
        (&["check", FIRST, &token, "--session", &session], 0),
        (&["revoke", FIRST, &token, "--force", "--session", &session], 0),
        (&["check", FIRST, &token, "--session", &session], 1),
    ] {
        let (code, stdout, stderr) = run_cli(&cluster.endpoints(), args);
        assert_eq!(code, Some(expected), "{args:?}: {stdout}{stderr}");
    }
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
