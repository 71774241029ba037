//! The `lockstep` command.

// `println!` and `eprintln!` panic on write errors. Use `print` and `print_stderr` instead.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod command;

use std::ffi::OsString;
use std::process::ExitCode;

use self::command::arguments;

fn main() -> ExitCode {
    let words: Vec<OsString> = std::env::args_os().collect();
    match arguments::parse(&words) {
        Ok(command) => command.run(),
        Err(error) => {
            // Ignore a closed output stream.
            let _ = error.print();
            ExitCode::from(arguments::exit_code(&words, &error))
        }
    }
}
