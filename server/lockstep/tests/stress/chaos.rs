//! A chaos test: five real nodes under SIGKILL, SIGSTOP, restarts and network partitions. The simulator's
//! checker verifies the client history against the nodes' WALs.
//!
//! Partitions need network namespaces (root, `ip`, `unshare`) and are skipped otherwise.
//! `LOCKSTEP_CHAOS_SEED` fixes the random choices but not the timing, so runs are not exactly reproducible.
//! `LOCKSTEP_CHAOS_SECONDS` sets the duration. The simulator covers disk and clock faults.

mod client;
mod nemesis;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lockstep_client::{Client, Config};
use lockstep_io::storage::DataDirectory;
use lockstep_sim::oracle::history::{ReplicaLog, check};
use lockstep_wal::disk::ShardId;
use lockstep_wal::{RecordKind, inspect, lock_directory};
use lockstep_wire::{CellId, LogIndex, Term};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::cluster::Cluster;
use crate::network::{Network, without_route};
use crate::{WAIT_TIMEOUT, env_number, wait_until};
use client::{Actor, History, KEPT_TTL_MS};
use nemesis::Nemesis;

const CELL: CellId = CellId(0);
const NODES: usize = 5;
/// Number of client groups. A group is partitioned as a unit.
const CLIENT_SITES: usize = 2;
/// Churning clients per group. Each group also has one keeper.
const ACTORS: usize = 10;
const DEFAULT_SECONDS: u64 = 20;
/// Time allowed for clients to finish after all faults are healed.
const WIND_DOWN_MAX: Duration = Duration::from_secs(30);

#[test]
fn guarantees_hold_under_random_faults() {
    without_route(|| {
        let seed = env_number("LOCKSTEP_CHAOS_SEED").unwrap_or_else(|| {
            let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
            u64::from(now.expect("the clock is after the Unix epoch").subsec_nanos()) << 16
                | u64::from(std::process::id() & 0xffff)
        });
        let duration = Duration::from_secs(env_number("LOCKSTEP_CHAOS_SECONDS").unwrap_or(DEFAULT_SECONDS));
        println!("LOCKSTEP_CHAOS_SEED={seed}, {duration:?}");
        let sites = u8::try_from(NODES + CLIENT_SITES).expect("count fits in u8");
        match Network::build(sites) {
            Ok(network) => network.run_at_switch(|| run_chaos(Some(&network), seed, duration)),
            Err(reason) => {
                println!("LOOPBACK: no partitions, because network namespaces are unavailable ({reason})");
                run_chaos(None, seed, duration);
            }
        }
    });
}

/// Injects faults, heals them and checks the history.
fn run_chaos(network: Option<&Network>, seed: u64, duration: Duration) {
    let mut nemesis = Nemesis::new(network, NODES, CLIENT_SITES, seed);
    nemesis.cluster.leader(CELL);
    let endpoints: Vec<String> = nemesis.cluster.endpoints().iter().map(ToString::to_string).collect();
    let history = Arc::new(History::default());
    std::thread::scope(|scope| {
        for site in 0..CLIENT_SITES {
            let history = &history;
            let endpoints = &endpoints;
            let run = move || run_clients(site, history, endpoints, seed);
            scope.spawn(move || match network {
                Some(network) => network.run_at(NODES + site, run),
                None => run(),
            });
        }
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            // Make sure that the first clients to be partitioned have state to lose.
            let clients = 0..CLIENT_SITES * (ACTORS + 1);
            wait_until("every client has had a lock", WAIT_TIMEOUT, || {
                history.all_have_been_granted(clients.clone()).then_some(())
            });
            nemesis.run(duration);
        }));
        if outcome.is_ok() {
            nemesis.cluster.leader(CELL);
        }
        history.stop.store(true, Ordering::Relaxed);
        if let Err(panic) = outcome {
            std::panic::resume_unwind(panic);
        }
    });
    check_liveness(&nemesis.cluster, &history, &endpoints, seed);
    let applied = nemesis.cluster.node_status(0, CELL).expect("a node answers").applied;
    nemesis.stop_all();
    let logs: Vec<ReplicaLog> =
        nemesis.cluster.nodes.iter().map(|node| read_log(&node.data, LogIndex(applied))).collect();
    let events = history.events();
    let tally = check(&events, &logs).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
    println!("{:?}; {} events; {tally:?}", nemesis.counts, events.len());
    assert!(tally.grants > 100 && tally.releases > 50 && tally.reads > 20 && tally.denials > 10, "{tally:?}");
    assert!(network.is_none() || tally.expired > 0, "a group of clients was cut off: {tally:?}");
}

/// Runs the clients of one site until the run ends.
fn run_clients(site: usize, history: &Arc<History>, endpoints: &[String], seed: u64) {
    let runtime = runtime();
    let connect = || wait_until("a client connects", WAIT_TIMEOUT, || try_connect(&runtime, endpoints));
    let clients = [connect(), connect()];
    let actor = |index: usize| {
        let number = site * (ACTORS + 1) + index;
        Actor::new(number, clients[index % clients.len()].clone(), Arc::clone(history), seed)
    };
    runtime.block_on(async {
        let keeper = tokio::spawn(actor(0).keep());
        let mut others: JoinSet<()> = (1..=ACTORS).map(|index| actor(index).churn()).collect();
        while !history.is_over() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let ends = async {
            while let Some(end) = others.join_next().await {
                end.expect("a client does not panic");
            }
        };
        let ended = tokio::time::timeout(WIND_DOWN_MAX, ends).await;
        ended.expect("all calls finish after healing");
        let kept = keeper.await.expect("a keeper does not panic");
        assert!(!kept.is_empty(), "the keeper acquired no locks");
        actor(0).verify_and_release(kept).await;
    });
}

fn runtime() -> Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build().expect("create runtime")
}

fn try_connect(runtime: &Runtime, endpoints: &[String]) -> Option<Client> {
    let mut config = Config::new(endpoints.iter().map(String::as_str));
    config.call_timeout = Duration::from_secs(4);
    config.grace = Duration::from_secs(8);
    runtime.block_on(Client::connect_on_new_thread(config)).ok()
}

/// Checks that every lock is available, no session or lock has leaked, and the nodes converge.
fn check_liveness(cluster: &Cluster, history: &Arc<History>, endpoints: &[String], seed: u64) {
    let runtime = runtime();
    let client = wait_until("a client connects", WAIT_TIMEOUT, || try_connect(&runtime, endpoints));
    runtime.block_on(
        Actor::new(CLIENT_SITES * (ACTORS + 1), client, Arc::clone(history), seed).acquire_each_lock(),
    );
    // An abandoned open may still have created a session, which lasts until its TTL expires.
    wait_until("no session and no lock is left", Duration::from_millis(KEPT_TTL_MS) + WAIT_TIMEOUT, || {
        let node_status = cluster.node_status(cluster.leader(CELL), CELL)?;
        (node_status.sessions == 0 && node_status.locks == 0).then_some(())
    });
    cluster.assert_converged(CELL);
}

/// Reads a stopped node's entries up to `applied`.
fn read_log(data: &Path, applied: LogIndex) -> ReplicaLog {
    let mut directory = DataDirectory::open(data).expect("a data directory can be opened");
    let superblock = lock_directory(&mut directory).expect("the node has stopped");
    let mut entries: BTreeMap<LogIndex, (Term, Vec<u8>)> = BTreeMap::new();
    let inspected = inspect(&mut directory, &superblock, ShardId(0), &mut |_, record| match record.kind {
        RecordKind::Entry => {
            entries.insert(record.index, (record.term, record.payload.to_vec()));
        }
        RecordKind::Truncate => drop(entries.split_off(&record.index)),
        RecordKind::HardState
        | RecordKind::Manifest
        | RecordKind::Bootstrapped
        | RecordKind::Retired
        | RecordKind::Snapshot => {}
    });
    inspected.unwrap_or_else(|error| panic!("{}: {error}", data.display()));
    let log: ReplicaLog = entries.range(..=applied).map(|(_, entry)| entry.clone()).collect();
    assert_eq!(log.len() as u64, applied.0, "{} is missing applied entries", data.display());
    log
}
