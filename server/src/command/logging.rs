//! Non-blocking logging to stderr.
//!
//! Logging never blocks or fails, so shards keep serving if stderr is a full disk or an unread pipe. A
//! dedicated thread writes the lines. Lines that cannot be queued or written are dropped, and their count is
//! logged later.

use std::io::{self, IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use clap::ValueEnum;
use serde_json::json;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;

/// Queue capacity.
const LINES_MAX: usize = 4_096;
/// Time allowed to flush the queue on exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Log output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line, with `timestamp`, `level`, `message` and event fields.
    Json,
}

/// Starts logging at `level`, which `LOCKSTEP_LOG` overrides. Dropping the guard flushes the queue.
pub(crate) fn init(level: &str, format: LogFormat) -> FlushGuard {
    let filter = EnvFilter::try_from_env("LOCKSTEP_LOG").unwrap_or_else(|_| EnvFilter::new(level));
    let writer = LogWriter::spawn(io::stderr(), format);
    let subscriber =
        tracing_subscriber::fmt().with_env_filter(filter).with_writer(writer.clone()).with_target(false);
    match format {
        LogFormat::Text => subscriber.with_ansi(io::stderr().is_terminal()).init(),
        LogFormat::Json => subscriber.json().flatten_event(true).init(),
    }
    FlushGuard(writer)
}

enum Item {
    Line(Vec<u8>),
    /// Acknowledged once all earlier lines have been processed.
    Flush(SyncSender<()>),
}

/// A handle to the writer thread.
#[derive(Clone)]
struct LogWriter {
    items: SyncSender<Item>,
    /// Lines dropped since the last notice.
    dropped: Arc<AtomicU64>,
}

impl LogWriter {
    fn spawn(out: impl Write + Send + 'static, format: LogFormat) -> LogWriter {
        let (items, received) = sync_channel(LINES_MAX);
        let dropped = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&dropped);
        let thread = std::thread::Builder::new().name("log-writer".to_owned());
        // If the thread cannot start, run without logs.
        let _ = thread.spawn(move || write(out, format, &received, &counter));
        LogWriter { items, dropped }
    }
}

fn write(mut out: impl Write, format: LogFormat, items: &Receiver<Item>, dropped: &AtomicU64) {
    for item in items {
        match item {
            Item::Line(line) => {
                let count = dropped.swap(0, Ordering::Relaxed);
                let note = format!("{count} log lines dropped: stderr was blocked or failing");
                let note = match (count, format) {
                    (0, _) => String::new(),
                    (_, LogFormat::Text) => note + "\n",
                    (_, LogFormat::Json) => format!("{}\n", json!({ "level": "WARN", "message": note })),
                };
                if out.write_all(&[note.as_bytes(), &line].concat()).is_err() {
                    dropped.fetch_add(count + 1, Ordering::Relaxed);
                }
            }
            Item::Flush(done) => {
                let _ = done.try_send(());
            }
        }
    }
}

impl<'a> MakeWriter<'a> for LogWriter {
    type Writer = &'a LogWriter;

    fn make_writer(&'a self) -> &'a LogWriter {
        self
    }
}

impl Write for &LogWriter {
    /// The subscriber passes one complete line per call.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.items.try_send(Item::Line(line.to_vec())).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Flushes queued lines on drop, waiting at most [`FLUSH_TIMEOUT`].
pub(crate) struct FlushGuard(LogWriter);

impl Drop for FlushGuard {
    fn drop(&mut self) {
        let (done, written) = sync_channel(1);
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        while self.0.items.try_send(Item::Flush(done.clone())).is_err() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(10));
        }
        let _ = written.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Condvar, Mutex};

    use super::*;

    /// Blocks until its gate opens, then fails a set number of writes.
    #[derive(Clone, Default)]
    struct BlockedWriter(Arc<Gate>);

    #[derive(Default)]
    struct Gate {
        /// `(is_open, failures_left, output)`.
        state: Mutex<(bool, usize, Vec<u8>)>,
        changed: Condvar,
    }

    impl Write for BlockedWriter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let Gate { state, changed } = &*self.0;
            let mut state = changed.wait_while(state.lock().unwrap(), |state| !state.0).unwrap();
            if state.1 > 0 {
                state.1 -= 1;
                return Err(io::ErrorKind::StorageFull.into());
            }
            state.2.extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn logging_never_blocks_and_counts_dropped_lines() {
        let blocked = BlockedWriter::default();
        let writer = LogWriter::spawn(blocked.clone(), LogFormat::Text);
        let start = Instant::now();
        for number in 0..LINES_MAX + 500 {
            (&writer).write_all(format!("line {number}\n").as_bytes()).unwrap();
        }
        assert!(start.elapsed() < Duration::from_secs(2), "{:?}", start.elapsed());
        let lost = writer.dropped.load(Ordering::Relaxed);
        assert!((499..=500).contains(&lost), "{lost} dropped");
        {
            let Gate { state, changed } = &*blocked.0;
            let mut state = state.lock().unwrap();
            (state.0, state.1) = (true, 3);
            changed.notify_all();
        }
        drop(FlushGuard(writer));
        let written = String::from_utf8(blocked.0.state.lock().unwrap().2.clone()).unwrap();
        let noted =
            written.lines().find(|line| line.contains("log lines dropped")).expect("drop notice was written");
        let noted: u64 = noted.split(' ').next().unwrap().parse().unwrap();
        assert_eq!(
            written.lines().count() as u64 - 1 + noted,
            LINES_MAX as u64 + 500,
            "every line is written or counted"
        );
    }
}
