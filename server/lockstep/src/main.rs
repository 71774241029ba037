//! The `lockstep` command.

fn main() -> std::process::ExitCode {
    lockstep_server::command::main()
}
