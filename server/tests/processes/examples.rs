//! Runs the programs in `client/examples` against `lockstep dev`.

use std::path::Path;
use std::process::Command;

use lockstep_wire::CellId;

use crate::connection::leader;
use crate::dev::start_dev;
use crate::{PROGRAM, WAIT_TIMEOUT, directory};

#[test]
fn client_examples_run() {
    let directory = directory();
    let (_cluster, endpoints) = start_dev(&directory.path().join("cluster"), &["--replicas", "1"]);
    drop(leader(&endpoints, CellId(0), WAIT_TIMEOUT));
    let examples = Path::new(PROGRAM).with_file_name("examples");
    for (name, expected) in [
        ("worker", "job 3: UPDATE jobs"),
        ("transfer", "10 from /ls/bank/anna to /ls/bank/ben with fences"),
        ("scheduler", "send jobs to 10.0.0.1:80"),
        ("encoders", "on encoder 2 with fence"),
        ("import", "200 lines imported"),
    ] {
        let mut command = Command::new(examples.join(name));
        let output = command.env("LOCKSTEP_ENDPOINTS", endpoints[0].to_string()).output();
        let output =
            output.expect("example not built; run `cargo test --workspace` or `cargo build --examples`");
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
        assert!(output.status.success() && stdout.contains(expected), "{name}: {stdout}{stderr}");
    }
}
