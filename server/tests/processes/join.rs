//! Joins a node to a running cluster with the commands that `lockstep format --join` prints.

use std::path::Path;

use lockstep_wire::CellId;

use crate::cluster::{Cluster, free_port};
use crate::process::{Process, layout, run};
use crate::{WAIT_TIMEOUT, directory, wait_until};

/// Runs `lockstep format --join` and returns its exit code, stdout and stderr.
#[track_caller]
fn join(data: &Path, config: &Path, endpoint: &str, extra_args: &[&str]) -> (Option<i32>, String, String) {
    let (client, peer) = (free_port().to_string(), free_port().to_string());
    let (data, config) = (data.display().to_string(), config.display().to_string());
    let arguments =
        ["format", "--data", &data, "--join", endpoint, "--config", &config, "--segment-mib", "1"];
    let addresses = ["--client", &client, "--peer", &peer];
    let (status, stdout, stderr) = run([&arguments[..], &addresses, extra_args].concat());
    (status.code(), stdout, stderr)
}

#[test]
fn printed_join_commands_replace_a_node() {
    let mut cluster = Cluster::format(3, layout(3, 2), "");
    cluster.start_all();
    let endpoint = cluster.nodes[0].client.to_string();
    let (data, config) = (cluster.directory.path().join("new"), cluster.directory.path().join("new.toml"));
    // The cells may have no leaders yet. The command waits for them.
    let (code, _, stderr) = join(&data, &config, &endpoint, &["--cells", "8"]);
    assert_eq!(code, Some(70), "{stderr}");
    assert!(stderr.contains("--cells 8: the cluster has 3"), "{stderr}");
    assert!(!data.exists() && !config.exists(), "nothing is changed");

    let (code, stdout, stderr) = join(&data, &config, &endpoint, &[]);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(stdout.contains(&format!("for node 4 of cluster {}", cluster.id)), "{stdout}");
    let printed = |expected: &str| -> Vec<String> {
        let line = stdout
            .lines()
            .find(|line| line.contains(expected))
            .unwrap_or_else(|| panic!("{expected}: {stdout}"));
        let line = line.trim().strip_prefix("lockstep ").expect("a command of the program");
        line.replace("OLD_ID", "3").split(' ').map(str::to_owned).collect()
    };
    let mut node = Process::start(printed("serve --config"));
    let replace = printed("replace OLD_ID");
    wait_until("node 3 is replaced", WAIT_TIMEOUT, || {
        assert!(node.is_running(), "{}", node.stderr());
        run(&replace).0.success().then_some(())
    });
    let (_, removed) = cluster.wait(2, WAIT_TIMEOUT);
    assert!(removed.contains("was permanently removed from the cluster"), "{removed}");

    let (code, _, stderr) = join(&cluster.directory.path().join("more"), &config, &endpoint, &[]);
    assert!(code == Some(70) && stderr.contains("already exists"), "{stderr}");
    cluster.leader(CellId(0));
}

#[test]
fn format_rejects_unreachable_cluster_and_non_empty_directory() {
    let directory = directory();
    let (data, config) = (directory.path().join("new"), directory.path().join("new.toml"));
    let (code, _, stderr) = join(&data, &config, &free_port().to_string(), &[]);
    assert_eq!(code, Some(69), "{stderr}");
    assert!(!data.exists() && !config.exists());

    std::fs::create_dir(&data).expect("create directory");
    std::fs::write(data.join("photo.jpeg"), "").expect("write file");
    let (status, _, stderr) = run(["format", "--node", "1", "--data", &data.display().to_string()]);
    assert!(!status.success(), "{stderr}");
    assert!(stderr.contains("contains unrelated files, such as photo.jpeg"), "{stderr}");
    assert_eq!(std::fs::read_dir(&data).expect("a directory").count(), 1, "nothing was added");

    let text = data.display().to_string();
    let (status, _, stderr) = run(["format", "--data", &text]);
    assert!(status.code() == Some(2) && stderr.contains("--node"), "{stderr}");
    let (status, _, stderr) = run(["format", "--data", &text, "--join", "127.0.0.1:7400"]);
    assert!(status.code() == Some(2) && stderr.contains("--config"), "{stderr}");
}
