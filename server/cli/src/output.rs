//! Prints results and diagnostics, and makes client-supplied text safe for a terminal.

use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};

pub(crate) use lockstep_client::internal::format_label;
use lockstep_client::internal::{foreign, log};
use lockstep_tls::secrets::redact;
use lockstep_wire::{RequestId, SessionName};

use crate::exit;

static IS_STDERR_DEFERRED: AtomicBool = AtomicBool::new(false);
static ARE_FOREIGN_NODES_PRINTED: AtomicBool = AtomicBool::new(false);

/// Formats a client id with its principal.
pub(crate) fn format_client(client_id: &str, principal: &str) -> String {
    format!("{} as {}", format_label(client_id), escape(principal))
}

/// Formats the id of a holder or waiter: `session 3:42` or `lease 3:42`.
pub(crate) fn format_claimant(id: SessionName, acquire_id: RequestId) -> String {
    format!("{} {id}", if acquire_id == RequestId::LEASE { "lease" } else { "session" })
}

/// Prints a diagnostic, without any token or private key in the input that it quotes. Write errors are
/// ignored so that they cannot interrupt cleanup.
pub fn print_stderr(text: &str) {
    let line = diagnostic(text);
    let write = move || write_stderr(&line);
    if IS_STDERR_DEFERRED.load(Ordering::Relaxed) { log::defer(write) } else { write() }
}

fn diagnostic(text: &str) -> String {
    format!("lockstep: {}\n", redact(text))
}

fn write_stderr(line: &str) {
    _ = std::io::stderr().write_all(line.as_bytes());
}

/// Makes another thread write the diagnostics from now on, so that a full pipe delays no signal or release.
/// The descriptor itself must stay blocking, because a command under a lock shares it.
#[cfg(target_os = "linux")]
pub(crate) fn defer_stderr() {
    IS_STDERR_DEFERRED.store(log::start(), Ordering::Relaxed);
}

/// Prints a deferred diagnostic for each node of another cluster that the client skips from now on.
pub(crate) fn print_foreign_nodes() {
    foreign::set_output(|text| write_stderr(&diagnostic(text)));
    ARE_FOREIGN_NODES_PRINTED.store(true, Ordering::Relaxed);
}

/// Waits briefly for the deferred diagnostics. Call this before the process ends.
pub(crate) fn flush_stderr() {
    if IS_STDERR_DEFERRED.load(Ordering::Relaxed) || ARE_FOREIGN_NODES_PRINTED.load(Ordering::Relaxed) {
        log::flush();
    }
}

/// Escapes control characters in client-supplied text so that it is safe to print to a terminal.
pub(crate) fn escape(text: &str) -> String {
    text.escape_debug().to_string()
}

/// Prints to stdout. Ignores a broken pipe and exits on any other write error.
pub fn print(text: &str) {
    let mut stdout = std::io::stdout().lock();
    let written = writeln!(stdout, "{}", text.trim_end()).and_then(|()| stdout.flush());
    if let Err(error) = written
        && error.kind() != std::io::ErrorKind::BrokenPipe
    {
        print_stderr(&format!("cannot write to standard output: {error}"));
        std::process::exit(i32::from(exit::FAILED));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_cannot_imitate_a_principal() {
        assert_eq!(format_client("db1/77", "cert:ops"), "db1/77 as cert:ops");
        assert_eq!(format_label("db1/77 as cert:ops"), r#""db1/77 as cert:ops""#);
        assert!(format_label("db1\u{a0}as\u{a0}cert:ops").starts_with('"'));
    }
}
