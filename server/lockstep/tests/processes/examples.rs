//! Runs the programs in `client/rust/examples`.

use std::path::Path;

use crate::PROGRAM;
use crate::cli::{Cli, expect_exit};
use crate::cluster::Cluster;
use crate::process::Process;

#[test]
fn client_examples_run() {
    let cluster = Cluster::start(1);
    let examples = Path::new(PROGRAM).with_file_name("examples");
    for (name, expected) in [
        ("worker", "job 3: UPDATE jobs"),
        ("transfer", "10 from /ls/bank/anna to /ls/bank/ben with fences"),
        ("scheduler", "send jobs to 10.0.0.1:80"),
        ("encoders", "on encoder 2 with fence"),
        ("import", "200 lines imported"),
    ] {
        let example = examples.join(name);
        assert!(
            example.exists(),
            "example not built; run `cargo test --workspace` or `cargo build --examples`"
        );
        expect_exit(Process::spawn(Cli::of(&cluster).command(example)), 0, expected);
    }
}
