//! The check of a rolling restart (`docs/ops/upgrade.md`), on a partitioned network.

use lockstep_local::skip;
use lockstep_wire::CellId;

use crate::cli::Cli;
use crate::cluster::{Cluster, SEGMENT_MIB};
use crate::directory;
use crate::network::{Network, without_route};
use crate::process::SINGLE_CELL;
use crate::support::tls::SLOW_ELECTIONS;

#[test]
fn rolling_restart_waits_for_followers_that_cannot_reach_each_other() {
    without_route(|| {
        let network = match Network::build(3) {
            Ok(network) => network,
            Err(reason) => return skip(format!("needs network namespaces: {reason}")),
        };
        network.run_at_switch(|| {
            let settings = format!("insecure = true\ntiming.rebalance_delay_ms = 0\n{SLOW_ELECTIONS}");
            let addresses = network.node_addresses(3);
            let mut cluster =
                Cluster::format_at(directory(), &addresses, SINGLE_CELL, SEGMENT_MIB, &settings);
            (0..3).for_each(|node| network.run_at(node, || cluster.start_node(node)));
            let cli = Cli::of(&cluster);
            cli.ok("members wait --timeout 30s");
            let leader = cluster.leader(CellId(0));
            let one = (leader + 1) % 3;
            let other = (leader + 2) % 3;
            network.cut(one, other);
            cli.eventually("members wait --timeout 2s", 70, "cannot reach node");
            network.heal(one, other);
            cli.ok("members wait --timeout 30s");
        });
    });
}
