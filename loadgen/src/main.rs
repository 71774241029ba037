//! `lockstep-loadgen`: load-tests a Lockstep cluster with simulated clients.

fn main() -> std::process::ExitCode {
    lockstep_loadgen::cli::main()
}
