//! The placement of leaders by `leader_priority`.

use lockstep_wire::CellId;
use rustix::process::Signal;

use crate::cli::{Cli, await_stderr};
use crate::cluster::Cluster;
use crate::load::Load;
use crate::process::layout;
use crate::support::tls::SLOW_ELECTIONS;
use crate::{WAIT_TIMEOUT, wait_until};

const CELLS: u16 = 4;

/// Waits until each node leads the given number of cells.
fn await_shares(cluster: &Cluster, expected: [usize; 3]) {
    wait_until(&format!("the nodes lead {expected:?} cells"), WAIT_TIMEOUT, || {
        let mut shares = [0; 3];
        (0..CELLS).for_each(|cell| shares[cluster.leader(CellId(cell))] += 1);
        (shares == expected).then_some(())
    });
}

#[test]
fn leaders_follow_priorities_across_transfers_and_restarts() {
    // Each unplanned election would double the delay.
    let settings = format!("timing.rebalance_delay_ms = 2500\n{SLOW_ELECTIONS}");
    let mut cluster = Cluster::format(3, layout(CELLS, 1), &settings);
    let cli = Cli::of(&cluster);
    for file in ["node-2.toml", "node-3.toml"] {
        cli.write(file, &format!("leader_priority = 2\n{}", cli.read(file)));
    }
    cluster.start_all();
    let load = Load::start_light(&cluster.endpoints(), "load");
    await_shares(&cluster, [0, 2, 2]);
    cli.eventually("health", 0, "healthy: all 4 cells");

    cli.eventually("transfer-leader --to 1", 0, "set `leader_priority`");
    await_shares(&cluster, [0, 2, 2]);

    cluster.kill(2);
    await_shares(&cluster, [0, 4, 0]);
    cluster.start_node(2);
    await_shares(&cluster, [0, 2, 2]);

    // Keep leaders off node 2, by restarting only that node.
    cli.write("node-2.toml", &cli.read("node-2.toml").replace("leader_priority = 2", "leader_priority = 0"));
    cluster.process(1).signal(Signal::TERM);
    assert!(cluster.wait(1, WAIT_TIMEOUT).0.success());
    cluster.start_node(1);
    await_stderr(cluster.process(1), "leader_priority=0");
    cli.eventually("status", 0, "leader priority 0");
    await_shares(&cluster, [0, 0, 4]);
    cli.eventually("health", 0, "healthy: all 4 cells");
    cluster.kill(2);
    await_shares(&cluster, [4, 0, 0]);

    load.await_successes(20);
    load.verify_kept();
    load.finish();
}
