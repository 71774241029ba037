//! Support code for the microbenchmarks, the I/O baseline comparison and the restart benchmark.
//!
//! One client drives both a cell and the baseline with the same frames, so their ratio reflects only the
//! servers. Timings are comparable only within one run.

pub mod baseline;
pub mod client;
mod connections;
pub mod large_state;
pub mod log_writer;
pub mod setup;
pub mod slices;
pub mod table;

use std::path::Path;

use lockstep_io::probe;

/// Describes the CPU count, the kernel, and the file system of `directory`.
pub fn describe_machine(directory: &Path) -> String {
    let cores = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let kernel = rustix::system::uname();
    let filesystem = probe::filesystem(directory).unwrap_or_else(|_| "unknown file system".to_owned());
    format!(
        "{cores} cores, {} {}, {filesystem}",
        kernel.sysname().to_string_lossy(),
        kernel.release().to_string_lossy()
    )
}
