//! Backups through standard streams and pipes.

use crate::cli::{Cli, expect_exit};
use crate::cluster::Cluster;
use crate::process::Process;
use crate::{PROGRAM, directory};

#[test]
fn backup_is_saved_to_and_restored_from_pipes() {
    let mut cluster = Cluster::start(1);
    let directory = directory();
    let cli = Cli::new(directory.path()).at(&cluster.endpoints());
    let data = cluster.nodes[0].data.clone();
    let check = |script: &str, code, expected: &str| {
        let mut shell = cli.command("sh");
        shell.args(["-c", &script.replace("lockstep", "\"$0\""), PROGRAM]);
        shell.env("TMPDIR", directory.path()).env("DATA", &data);
        expect_exit(Process::spawn(shell), code, expected);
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
    let config =
        "data = 'new'\nname = '127.0.0.254'\ncluster = { members = ['127.0.0.254'], segment_mib = 1 }";
    cli.write("config", config);
    check(
        "cat backup | lockstep restore --config config --epoch 9 --grace 0s \
         --ignore-running-nodes -",
        0,
        "epoch 9",
    );
    cluster.kill(0);
    check("cd \"$DATA\"; lockstep snapshot save --data . - | lockstep snapshot verify -", 0, "ok: 1");
}
