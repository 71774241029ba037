//! Helpers to start `lockstep dev` and to kill it repeatedly under load.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use lockstep_wire::{CellId, namespace_in_cell};

use super::connection::leader;
use super::process::Process;
use super::worker::Worker;
use super::{WAIT_TIMEOUT, directory, wait_until};

/// Starts a development cluster, with one cell by default. Returns the process and its endpoints.
#[track_caller]
pub(crate) fn start_dev(data: &Path, options: &[&str]) -> (Process, Vec<SocketAddr>) {
    let data = data.display().to_string();
    let mut arguments = vec!["dev", "--data", &data, "--listen", "127.0.0.1:0"];
    if !options.contains(&"--cells") {
        arguments.extend(["--cells", "1"]);
    }
    arguments.extend(options);
    let mut process = Process::start(arguments);
    let endpoints = wait_until("the cluster prints its endpoints", WAIT_TIMEOUT, || {
        assert!(process.is_running(), "dev has ended: {}", process.stderr());
        endpoints_of(&process.stdout())
    });
    (process, endpoints)
}

fn endpoints_of(stdout: &str) -> Option<Vec<SocketAddr>> {
    // The line is complete only once its newline has arrived.
    let (_, rest) = stdout.split_once("endpoints: ")?;
    let (line, _) = rest.split_once('\n')?;
    Some(line.split(',').map(|endpoint| endpoint.parse().expect("an endpoint is an address")).collect())
}

/// Runs all workers concurrently and kills the process mid-traffic.
fn traffic_until_killed(
    workers: &mut [Worker],
    endpoints: &[SocketAddr],
    process: &mut Process,
    duration: Duration,
) {
    let counters: Vec<_> = workers.iter().map(|worker| Arc::clone(&worker.ack_count)).collect();
    let acknowledged = || counters.iter().map(|counter| counter.load(Ordering::Relaxed)).sum::<u64>();
    let before = acknowledged();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for worker in workers.iter_mut() {
            let connection = leader(endpoints, worker.cell, WAIT_TIMEOUT);
            scope.spawn(|| worker.run(connection, &stop));
        }
        let start = Instant::now();
        while start.elapsed() < duration || acknowledged() == before && start.elapsed() < WAIT_TIMEOUT {
            std::thread::sleep(Duration::from_millis(1));
        }
        process.kill();
        stop.store(true, Ordering::Relaxed);
    });
    assert!(acknowledged() > before, "nothing was acknowledged");
}

/// Checks every worker's records against the recovered state, and that new tokens exceed all earlier ones.
fn verify_all(workers: &mut [Worker], endpoints: &[SocketAddr], cells: u16) {
    for cell in (0..cells).map(CellId) {
        let mut connection = leader(endpoints, cell, WAIT_TIMEOUT);
        let mut workers: Vec<&mut Worker> = workers.iter_mut().filter(|worker| worker.cell == cell).collect();
        let token_max = workers.iter().map(|worker| worker.token_max).max();
        for worker in &mut workers {
            worker.verify(&mut connection);
        }
        workers[0].work(&mut connection, 1);
        assert!(workers[0].token_max > token_max.unwrap_or_default());
    }
}

/// Kills, restarts and verifies a development cluster `rounds` times, with `workers` workers per cell.
pub(crate) fn kill_and_verify(rounds: u64, options: &[&str], cells: u16, workers: u16) {
    let directory = directory();
    let data = directory.path().join("cluster");
    let mut workers: Vec<Worker> = (0..cells)
        .flat_map(|cell| (0..workers).map(move |number| (cell, number)))
        .map(|(cell, number)| {
            let namespace = namespace_in_cell("cell", CellId(cell), cells);
            Worker::new(CellId(cell), &format!("/ls/{namespace}/worker-{number}"))
        })
        .collect();
    let mut restart_max = Duration::ZERO;
    let start = Instant::now();
    let (mut process, mut endpoints) = start_dev(&data, options);
    for round in 0..rounds {
        for cell in (0..cells).map(CellId) {
            drop(leader(&endpoints, cell, WAIT_TIMEOUT));
        }
        let duration = Duration::from_millis(60 + round * 37 % 140);
        traffic_until_killed(&mut workers, &endpoints, &mut process, duration);
        let killed = Instant::now();
        (process, endpoints) = start_dev(&data, options);
        drop(leader(&endpoints, CellId(0), WAIT_TIMEOUT));
        restart_max = restart_max.max(killed.elapsed());
        verify_all(&mut workers, &endpoints, cells);
    }
    let acknowledged: u64 = workers.iter().map(|worker| worker.acknowledged()).sum();
    println!(
        "{rounds} kills in {:.1?}: {acknowledged} acknowledged, served again after at most {restart_max:.0?}",
        start.elapsed()
    );
}
