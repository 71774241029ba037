//! Console output that ignores broken pipes.

use std::io::{self, ErrorKind, Write};
use std::sync::Mutex;

use indicatif::{ProgressBar, ProgressStyle};

static BAR: Mutex<Option<ProgressBar>> = Mutex::new(None);

/// Writes to stdout.
/// Returns any write error other than a broken pipe.
pub(crate) fn print(text: &str) -> io::Result<()> {
    clear_status();
    let mut stdout = io::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Writes a line to stderr, without any token or private key in the input that it quotes. Ignores errors.
pub(crate) fn progress(line: &str) {
    clear_status();
    let _ = writeln!(io::stderr().lock(), "{}", lockstep_tls::secrets::redact(line));
}

/// Updates the progress bar, or writes a line if stderr is not a terminal.
pub(crate) fn status(done: u64, total: u64, line: &str) {
    let new_bar = || {
        let style = ProgressStyle::with_template("{bar:12.cyan/dim} {wide_msg}").expect("valid template");
        ProgressBar::new(total).with_style(style)
    };
    let bar = BAR.lock().expect("mutex poisoned").get_or_insert_with(new_bar).clone();
    if bar.is_hidden() {
        return progress(line);
    }
    bar.set_length(total);
    bar.set_position(done);
    bar.set_message(line.to_owned());
}

fn clear_status() {
    if let Some(bar) = BAR.lock().expect("mutex poisoned").take() {
        bar.finish_and_clear();
    }
}
