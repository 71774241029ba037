//! The Redis script.

use crate::support::directory;
use crate::{Shell, check_comparison, check_paused_holder, check_script_stops, program};

const PRELUDE: &str = "
    alias redis-cli='redis-cli -s redis.sock'
    record() { . ./redis-record.sh; }
    write() { . ./redis-write.sh; }
    balance() { redis-cli -e GET '{account}:balance'; }
";

#[test]
fn redis_rejects_a_stale_holder() {
    let directory = directory();
    let shell = Shell::new(directory.path(), PRELUDE);
    let mut server = program("redis-server");
    server.args(["--port", "0", "--unixsocket", "redis.sock"]);
    let _server = shell.start_server(server, "balance");
    for fence in ["", "007", "1e18", "10000000000000000000"] {
        shell.assert_fails(1, &format!("LOCKSTEP_FENCE={fence}; record"), "invalid fence");
    }
    check_paused_holder(&shell);
    check_script_stops(&shell);
    check_comparison(&shell);
}
