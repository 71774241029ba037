//! Backups through standard streams and pipes.

use std::process::Command;

use crate::cluster::Cluster;
use crate::process::Process;
use crate::{PROGRAM, WAIT_TIMEOUT, directory};

#[test]
fn backup_is_saved_to_and_restored_from_pipes() {
    let (mut cluster, directory) = (Cluster::start(1), directory());
    let (endpoint, data) = (cluster.nodes[0].client.to_string(), cluster.nodes[0].data.clone());
    let check = |script: &str, code, expected: &str| {
        let script = format!("export LOCKSTEP_ENDPOINTS={endpoint}; {script}");
        let mut shell = Command::new("sh");
        shell.args(["-c", &script.replace("lockstep", "\"$0\""), PROGRAM]).current_dir(directory.path());
        shell.env("TMPDIR", directory.path()).env("DATA", &data);
        let mut shell = Process::spawn(shell);
        let status = shell.wait(WAIT_TIMEOUT).expect("the script exits");
        let output = shell.stdout() + &shell.stderr();
        assert!(status.code() == Some(code) && output.contains(expected), "{script}: {status}: {output}");
    };
    check("lockstep snapshot save - | cat > backup; lockstep snapshot verify backup", 0, "ok: 1 snapshot");
    assert_eq!(directory.path().read_dir().unwrap().count(), 1, "no other file is left");
    check("lockstep snapshot save --json /dev/fd/1 | lockstep snapshot inspect /dev/stdin", 0, "cell 0");
    check("lockstep snapshot save - > /dev/full", 70, "nothing was saved");
    check("TMPDIR=missing lockstep snapshot save - | lockstep snapshot verify -", 0, "ok: 1 snapshot");
    check("cat backup | TMPDIR=missing lockstep snapshot verify -", 70, "set TMPDIR");
    check("true | lockstep snapshot verify -", 65, "not a backup");
    check("head -c 4100 backup | lockstep snapshot verify -", 65, "backup is incomplete");
    check("cat backup /dev/zero | lockstep snapshot verify -", 65, "after the end of the backup");
    let config = "data = 'new'\nnode = 1\nnodes = [{ id = 1, client = 'a:1', peer = 'a:2' }]";
    std::fs::write(directory.path().join("config"), config).unwrap();
    check(
        "cat backup | lockstep restore --config config --segment-mib 1 --epoch 9 --grace 0s -",
        0,
        "epoch 9",
    );
    check("lockstep format --data x --join a:1 --client a:2 --peer a:3 --config -", 70, "must name a file");
    cluster.kill(0);
    check("cd \"$DATA\"; lockstep snapshot save --data . - | lockstep snapshot verify -", 0, "ok: 1");
}
