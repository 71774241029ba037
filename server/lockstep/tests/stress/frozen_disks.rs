//! Health reporting while real file systems are frozen. Needs root and loop devices, and is skipped
//! otherwise.

use std::time::Duration;

use lockstep_wire::CellId;

use crate::cluster::{Cluster, SEGMENT_MIB, free_port};
use crate::nodes::configure;
use crate::process::{SINGLE_CELL, format, run};
use crate::support::http::http_get;
use crate::volume::{Undo, Volume};
use crate::{directory, wait_until};

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn frozen_disks_of_an_idle_cluster_are_reported() {
    let root = directory();
    let volumes = (0..3).map(|index| Volume::mount(root.path().join(format!("volume-{index}"))));
    let Some(volumes) = volumes.collect::<Option<Vec<_>>>() else {
        return eprintln!("skipped: cannot mount loop devices");
    };
    let mut cluster = Cluster::format(3, SINGLE_CELL, "");
    let http = [free_port(), free_port(), free_port()];
    for (index, volume) in volumes.iter().enumerate() {
        cluster.nodes[index].data = volume.path.join("data");
        let node = &cluster.nodes[index];
        format(&node.data, node.id, Some(&cluster.id), SINGLE_CELL, SEGMENT_MIB);
        let extra = format!("listen.http = \"{}\"\ntiming.rebalance_delay_ms = 0", http[index]);
        configure(&cluster, index, &extra);
    }
    cluster.start_all();
    let endpoint = cluster.nodes[0].client.to_string();
    let await_health = |code, text: &str| {
        let output = wait_until(text, TIMEOUT, || {
            std::thread::sleep(Duration::from_millis(200));
            let (status, stdout, _) = run(["health", "--endpoints", &endpoint]);
            (status.code() == Some(code) && stdout.contains(text)).then_some(stdout)
        });
        eprint!("{output}");
    };
    let await_http = |index: usize, path, code, text: &str| {
        wait_until(path, TIMEOUT, || {
            Some(http_get(http[index], path)).filter(|it| it.0 == code && it.1.contains(text))
        });
    };
    await_health(0, "healthy");
    // Offsets from the leader.
    for (offsets, finding) in
        [(&[1][..], "quorum at risk"), (&[1, 2], "commits stalled"), (&[0, 1], "no leader")]
    {
        let leader = cluster.leader(CellId(0));
        let frozen: Vec<usize> = offsets.iter().map(|offset| (leader + offset) % 3).collect();
        let guards: Vec<Undo> = frozen.iter().map(|index| volumes[*index].freeze()).collect();
        let is_down = frozen.len() > 1;
        for text in [finding, "disk stalled"] {
            await_health(1 + i32::from(is_down), text);
        }
        assert_eq!(run(["status", "--endpoints", &endpoint]).0.success(), !is_down);
        let sample = format!("lockstep_raft_commit_stalled{{cell=\"0\"}} {}", u8::from(is_down));
        for index in 0..3 {
            await_http(index, "/readyz", if is_down || frozen.contains(&index) { 503 } else { 200 }, "");
            await_http(index, "/livez", 200, "");
            await_http(index, "/metrics", 200, &sample);
        }
        drop(guards);
        await_health(0, "healthy");
        (0..3).for_each(|index| await_http(index, "/readyz", 200, ""));
    }
    for index in 0..3 {
        let log = cluster.kill(index);
        assert!(log.contains("commits are stalled") && log.contains("commits resumed"), "{log}");
    }
}
