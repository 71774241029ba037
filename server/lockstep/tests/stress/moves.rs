//! Moves a namespace with the CLI while clients use it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use lockstep_client::{Client, Error};
use lockstep_wire::{CellId, FencingToken, cell_of};
use tokio::runtime::Runtime;

use crate::cli::{Cli, expect_exit};
use crate::load::client_config;
use crate::nodes::start_cluster;
use crate::process::layout;
use crate::{WAIT_TIMEOUT, wait_until};

const CELLS: u16 = 3;

#[test]
fn namespace_moves_ten_times_while_leaders_are_killed() {
    move_under_load(5, 10, true);
}

/// What the holders of all clients have seen.
#[derive(Default)]
struct History {
    stop: AtomicBool,
    grants: AtomicU64,
    /// The last token of each lock, and whether its holder is still working.
    locks: Mutex<BTreeMap<String, (FencingToken, bool)>>,
    /// When each namespace last granted a lock, and its longest time without a grant.
    pauses: Mutex<BTreeMap<&'static str, (Instant, Duration)>>,
}

impl History {
    async fn work(&self, namespace: &'static str, name: &str, token: FencingToken) {
        let previous = self.locks.lock().unwrap().insert(name.to_owned(), (token, true));
        assert!(
            previous.is_none_or(|(last, is_held)| last < token && !is_held),
            "{name}: {token} after {previous:?}"
        );
        let now = Instant::now();
        let update = |(last, longest): &mut (Instant, Duration)| {
            *longest = (now - *last).max(*longest);
            *last = now
        };
        self.pauses.lock().unwrap().entry(namespace).and_modify(update).or_insert((now, Duration::ZERO));
        tokio::time::sleep(Duration::from_millis(1)).await;
        self.locks.lock().unwrap().insert(name.to_owned(), (token, false));
        self.grants.fetch_add(u64::from(namespace == "pay"), Ordering::Relaxed);
    }
}

async fn contend(
    client: Client,
    history: Arc<History>,
    namespace: &'static str,
    task: u32,
) -> Result<(), Error> {
    let name = format!("/ls/{namespace}/{}", task % 2);
    while !history.stop.load(Ordering::Relaxed) {
        let lock = client.lock(&name).wait(2 * WAIT_TIMEOUT);
        if task < 3 {
            let guard = lock.acquire().await?;
            history.work(namespace, &name, guard.fence()?).await;
            guard.release().await?;
        } else {
            let lease = lock.lease(Duration::from_secs(20)).acquire().await?;
            history.work(namespace, &name, lease.fence()?).await;
            lease.release().await?;
        }
    }
    Ok(())
}

/// Moves the namespace `pay` around three cells on two shards, under contention from sessions and leases. No
/// call may fail, holds must not overlap, and tokens must increase.
pub(crate) fn move_under_load(nodes: u16, moves: u16, kills_leaders: bool) {
    let mut cluster = start_cluster(nodes, layout(CELLS, 2));
    let cli = Cli::of(&cluster);
    let history = Arc::new(History::default());
    let runtime = Runtime::new().unwrap();
    let mut tasks = Vec::new();
    for _ in 0..2 {
        let client =
            runtime.block_on(Client::connect(client_config(&cluster.endpoints()))).expect("a client");
        for (namespace, task) in (0..4).map(|task| ("pay", task)).chain([("shop", 0)]) {
            tasks.push(runtime.spawn(contend(client.clone(), Arc::clone(&history), namespace, task)));
        }
    }
    let mut source = cell_of("pay", CELLS);
    for round in 0..=moves {
        let target = history.grants.load(Ordering::Relaxed) + 20;
        let has_progressed = || history.grants.load(Ordering::Relaxed) >= target;
        wait_until("the load progresses", WAIT_TIMEOUT, || {
            (has_progressed() || tasks.iter().any(|it| it.is_finished())).then_some(())
        });
        if round == moves || !has_progressed() {
            break;
        }
        let target = CellId((source.0 + 1 + round / 2 % 2) % CELLS);
        let victim = kills_leaders.then(|| cluster.leader(if round % 2 == 0 { source } else { target }));
        let mut command = cli.spawn(&format!("namespace move pay --to-cell {target}"));
        if let Some(victim) = victim {
            wait_until("the move starts", WAIT_TIMEOUT, || {
                (command.stderr().contains("moving") || !command.is_running()).then_some(())
            });
            cluster.kill(victim);
        }
        expect_exit(command, 0, "");
        victim.into_iter().for_each(|victim| cluster.start_node(victim));
        source = target;
    }
    history.stop.store(true, Ordering::Relaxed);
    for task in tasks {
        runtime.block_on(task).expect("the history is clean").expect("no call fails");
    }
    cli.prints("namespace list --json", &format!(r#""moves":"{moves}""#));
    (0..CELLS).for_each(|cell| cluster.assert_converged(CellId(cell)));
    let pauses = history.pauses.lock().unwrap();
    println!("longest pause: {:?} when moved, {:?} otherwise", pauses["pay"].1, pauses["shop"].1);
}
