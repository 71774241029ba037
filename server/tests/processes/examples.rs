//! The programs in `client/examples`, as their readers run them, against a cluster that `lockstep dev` has started.

use std::path::Path;
use std::process::Command;

use lockstep_wire::CellId;

use crate::connection::leader;
use crate::dev::start_dev;
use crate::{PATIENCE, PROGRAM, directory};

#[test]
fn the_examples_of_the_client_do_what_they_show() {
    let directory = directory();
    let (_cluster, endpoints) = start_dev(&directory.path().join("cluster"), &["--replicas", "1"]);
    drop(leader(&endpoints, CellId(0), PATIENCE));
    let examples = Path::new(PROGRAM).with_file_name("examples");
    for (name, shown) in [
        ("worker", "job 3: UPDATE jobs"),
        ("transfer", "10 from /ls/bank/anna to /ls/bank/ben, under the fences"),
        ("scheduler", "send jobs to 10.0.0.1:80"),
        ("encoders", "on encoder 2, under the fence"),
        ("import", "200 lines imported"),
    ] {
        let mut command = Command::new(examples.join(name));
        let output = command.env("LOCKSTEP_ENDPOINTS", endpoints[0].to_string()).output();
        let output = output.expect("`cargo test --workspace`, or `cargo build --examples`, has built it");
        let [said, complained] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
        assert!(output.status.success() && said.contains(shown), "{name}: {said}{complained}");
    }
}
