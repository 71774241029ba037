//! The PostgreSQL function and trigger.

use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;

use rustix::process::getuid;

use crate::{Shell, check_comparison, check_moved_namespace, check_paused_holder, program};

const NOBODY: u32 = 65_534;
const PRELUDE: &str = r#"
    export PGHOST="$PWD" PGUSER=postgres
    sql() { psql -XqtA -v ON_ERROR_STOP=1 -v fence="$LOCKSTEP_FENCE" -v balance="$balance" "$@"; }
    record() { sql -f record.sql; }
    write() { sql -f write.sql; }
    balance() { sql -c 'SELECT balance FROM account'; }
"#;

#[test]
fn postgres_rejects_a_stale_holder() {
    // PostgreSQL refuses to run as root, and another user may have no access to the target directory.
    let directory = tempfile::tempdir().unwrap();
    let command = |name: &str| {
        let mut command = program(name);
        if getuid().is_root() {
            chown(directory.path(), Some(NOBODY), Some(NOBODY)).unwrap();
            command.uid(NOBODY).gid(NOBODY);
        }
        command.current_dir(directory.path()).args(["-D", "data"]);
        command
    };
    let output = command("initdb").args(["-A", "trust", "-U", "postgres", "-N"]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let mut server = command("postgres");
    server.args(["-c", "listen_addresses=", "-c", "fsync=off", "-k"]).arg(directory.path());
    let shell = Shell::new(directory.path(), PRELUDE);
    let _server = shell.start_server(server, "sql -c 'SELECT 1'");
    shell
        .run(1, "sql -c 'CREATE TABLE account AS SELECT 1 id, 0 balance' -f fence.sql -f trigger.sql")
        .unwrap();

    // Neither an earlier transaction nor another lock's fence satisfies the trigger.
    for script in [
        "sql -c 'TRUNCATE account'",
        "sql -f record.sql -c 'DELETE FROM account'",
        r#"sql -c "SELECT lockstep_fence('/ls/other', 1); UPDATE account SET balance = 99""#,
    ] {
        shell.assert_fails(1, script, "call lockstep_fence");
    }
    // A new holder waits for a transaction that has passed the check.
    let overlap =
        r"sql -c BEGIN -f record.sql -c '\! PGOPTIONS=--lock_timeout=50 psql -v fence=2 -f record.sql 2>&1'";
    assert!(shell.run(1, overlap).unwrap().contains("lock timeout"));

    check_paused_holder(&shell);
    check_moved_namespace(&shell);
    check_comparison(&shell);
}
