//! The PostgreSQL function and trigger, and the README's statements.

use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;

use rustix::process::getuid;

use crate::{Shell, check_comparison, check_moved_namespace, check_paused_holder, code_block, program};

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
    let overlap = r#"sql -c BEGIN -c "SELECT lockstep_fence('/ls/bank/account', 1)" \
        -c '\! PGOPTIONS=--lock_timeout=50 psql -v fence=2 -f record.sql 2>&1'"#;
    assert!(shell.run(1, overlap).unwrap().contains("lock timeout"));
    // The fence is recorded even if the client rolls back unless the script commits.
    shell.run(3, "sql -v AUTOCOMMIT=off -f record.sql").unwrap();
    shell.assert_fails(2, "balance=99; write", "stale fence");

    check_readme(&shell);
    check_paused_holder(&shell);
    check_moved_namespace(&shell);
    check_comparison(&shell);
}

/// The old holder reads and pauses. The new holder reads. Then both write, the old one first.
fn check_readme(shell: &Shell<'_>) {
    const OLD: u64 = 1;
    const NEW: u64 = 2;
    // The last statement writes. Those before it prepare and read.
    let block = code_block("README.md", "UPDATE account");
    let statements: Vec<&str> = block.split_inclusive(";\n").collect();
    let (write, read) = statements.split_last().unwrap();
    std::fs::write(shell.0.join("readme-read.sql"), read.concat()).unwrap();
    std::fs::write(shell.0.join("readme-write.sql"), write).unwrap();
    shell.run(1, "sql -c 'CREATE DATABASE readme'").unwrap();
    let sql =
        |fence, arguments: &str| shell.run(fence, &format!("sql -d readme -v id=1 {arguments}")).unwrap();
    let rows_written =
        |fence, new: u32| sql(fence, &format!(r"-v new={new} -f readme-write.sql -c '\echo :ROW_COUNT'"));
    sql(1, "-c 'CREATE TABLE account (id int, balance int, fence bigint NOT NULL DEFAULT 0)'");
    sql(1, "-c 'INSERT INTO account VALUES (1, 100)'");

    let reads = [OLD, NEW].map(|fence| sql(fence, "-f readme-read.sql"));
    assert_eq!(rows_written(OLD, 110), "0", "the new holder will overwrite this update");
    assert_eq!(reads, ["100", "100"]);
    assert_eq!(rows_written(NEW, 101), "1");
    assert_eq!(sql(OLD, "-f readme-read.sql"), "");
    assert_eq!(rows_written(OLD, 110), "0");
    assert_eq!(sql(NEW, "-f readme-read.sql"), "101");
}
