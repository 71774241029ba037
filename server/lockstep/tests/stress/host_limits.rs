//! A node on a read-only volume, and one in a cgroup with little memory.

use std::path::Path;

use lockstep_local::skip;

use crate::cli::{Cli, await_stderr};
use crate::cluster::Cluster;
use crate::process::{Process, SINGLE_CELL};
use crate::support::PROGRAM;
use crate::support::http::http_get;
use crate::volume::Undo;

#[test]
fn read_only_volume_is_named() {
    let cluster = Cluster::format(1, SINGLE_CELL, "");
    let cli = Cli::of(&cluster);
    let Some(mount) = Undo::after(r#"mount -o bind,ro "$0" "$0""#, r#"umount "$0""#, &cluster.nodes[0].data)
    else {
        return skip("needs permission to mount");
    };
    for line in ["serve --config node-1.toml", "serve --check --config node-1.toml"] {
        let output = cli.fails(line, 70, "the file system is read-only");
        assert!(!output.contains("damaged") && !output.contains("replace"), "{output:?}");
    }
    cli.ok("wal verify data-1");
    drop(mount);
    cli.ok("serve --check --config node-1.toml");
}

#[test]
fn default_quota_fits_the_limit_of_a_parent_cgroup() {
    let v1 = Path::new("/sys/fs/cgroup/memory");
    let root = if v1.is_dir() { v1 } else { Path::new("/sys/fs/cgroup") };
    let file = if v1.is_dir() { "memory.limit_in_bytes" } else { "memory.max" };
    let parent = root.join(format!("lockstep-test-{}", std::process::id()));
    let create = format!(r#"mkdir "$0" "$0/node" && echo 1G >"$0/{file}""#);
    let Some(_cgroup) = Undo::after(&create, r#"rmdir "$0/node" "$0""#, &parent) else {
        return skip("needs permission to create cgroups");
    };
    let http = crate::cluster::free_port();
    let cluster = Cluster::format(1, SINGLE_CELL, &format!("listen.http = '{http}'"));
    let mut shell = Cli::of(&cluster).command("sh");
    let script = r#"echo $$ >"$1/node/cgroup.procs" && exec "$0" serve --config node-1.toml"#;
    shell.args(["-c", script, PROGRAM]).arg(&parent);
    let node = Process::spawn(shell);
    let log = await_stderr(&node, "serving");
    // (1,024 - 896) / (2 x 2.5)
    assert!(log.contains("from the cgroup's limit of 1024 MiB cell_memory_mib=25"), "{log}");
    assert!(http_get(http, "/metrics").1.contains(&format!(" {}\n", 25 << 20)));
}
