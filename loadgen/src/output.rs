//! Console output that ignores broken pipes.

use std::io::{self, ErrorKind, Write};

/// Writes to stdout.
///
/// # Errors
/// Returns any write error other than a broken pipe.
pub fn print(text: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Writes a line to stderr, ignoring errors.
pub fn progress(line: &str) {
    let _ = writeln!(io::stderr().lock(), "{line}");
}
