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
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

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

/// Starts logging at `level`, which a valid `LOCKSTEP_LOG` overrides. Dropping the guard flushes the queue.
pub(crate) fn init(level: &str, format: LogFormat) -> FlushGuard {
    let level: LevelFilter = level.parse().expect("the default level is valid");
    let parsed = parse_filter(&std::env::var_os("LOCKSTEP_LOG").unwrap_or_default().to_string_lossy(), level);
    let is_invalid = parsed.is_none();
    let filter = parsed.unwrap_or_else(|| Targets::new().with_default(level));
    let writer = LogWriter::spawn(io::stderr(), format);
    let lines = tracing_subscriber::fmt::layer().with_writer(writer.clone()).with_target(false);
    let subscriber = tracing_subscriber::registry().with(filter);
    match format {
        LogFormat::Text => subscriber.with(lines.with_ansi(io::stderr().is_terminal())).init(),
        LogFormat::Json => subscriber.with(lines.json().flatten_event(true)).init(),
    }
    if is_invalid {
        // The value may be a misplaced secret.
        tracing::warn!(
            "ignoring LOCKSTEP_LOG, and logging at level {level}: expected off, error, warn, info, debug or \
             trace, or a list such as `warn,audit=info`"
        );
    }
    FlushGuard(writer)
}

/// Parses directives such as `warn,audit=info`. Unless one is a bare level, the targets that they omit have
/// `level`. Returns `None` if one is invalid.
fn parse_filter(directives: &str, level: LevelFilter) -> Option<Targets> {
    // `Targets` would read an empty directive as the level `error`.
    let directives: Vec<&str> = directives.split(',').map(str::trim).filter(|it| !it.is_empty()).collect();
    if directives.is_empty() {
        return Some(Targets::new().with_default(level));
    }
    // `Targets` would take any other text for the only target to log.
    let is_valid = |directive: &&str| match directive.split_once('=') {
        Some((target, level)) => is_module_path(target) && is_level(level),
        None => is_level(directive),
    };
    if !directives.iter().all(is_valid) {
        return None;
    }
    let targets: Targets = directives.join(",").parse().ok()?;
    let default = targets.default_level().unwrap_or(level);
    Some(targets.with_default(default))
}

fn is_level(text: &str) -> bool {
    !text.is_empty() && text.parse::<LevelFilter>().is_ok()
}

fn is_module_path(text: &str) -> bool {
    text.split("::").all(|name| name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_')))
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
    use std::sync::mpsc::{Sender, channel};

    use tracing::Level;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Reports each write, then blocks until the test supplies its result.
    struct SteppedWriter {
        started: Sender<String>,
        results: Receiver<io::Result<()>>,
    }

    impl Write for SteppedWriter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.started.send(String::from_utf8_lossy(bytes).into_owned()).unwrap();
            self.results.recv_timeout(TIMEOUT).unwrap().map(|()| bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn filter_selects_levels_by_target() {
        let logs_info = |directives, target| {
            parse_filter(directives, LevelFilter::INFO).unwrap().would_enable(target, &Level::INFO)
        };
        assert!(logs_info("warn, audit=info,", "audit") && !logs_info("warn, audit=info,", "lockstep_node"));
        assert!(logs_info("off,lockstep_node::tls=info", "lockstep_node::tls"));
        assert!(logs_info("", "lockstep_node") && logs_info("DEBUG", "audit") && !logs_info("off", "audit"));
    }

    #[test]
    fn every_directive_needs_a_level() {
        for directives in ["warning", "warning,audit=info", "warn,audit", "audit=loud", "audit=", "warn info"]
        {
            assert_eq!(parse_filter(directives, LevelFilter::INFO), None, "{directives}");
        }
    }

    #[test]
    fn logging_never_blocks_and_counts_dropped_lines() {
        let (started, writes) = channel();
        let (finish, results) = channel();
        let writer = LogWriter::spawn(SteppedWriter { started, results }, LogFormat::Text);
        let log = |number| (&writer).write_all(format!("line {number}\n").as_bytes()).unwrap();
        let next_write = || writes.recv_timeout(TIMEOUT).unwrap();
        log(0);
        assert_eq!(next_write(), "line 0\n");
        // The thread is now blocked in its first write, and the queue is empty.
        (1..=LINES_MAX + 500).for_each(log);
        for number in 1..=3 {
            finish.send(Err(io::ErrorKind::StorageFull.into())).unwrap();
            let notice = format!("{} log lines dropped: stderr was blocked or failing", 500 + number);
            assert_eq!(next_write(), format!("{notice}\nline {number}\n"));
        }
        (3..=LINES_MAX).for_each(|_| finish.send(Ok(())).unwrap());
        let start = Instant::now();
        drop(FlushGuard(writer));
        let has_timed_out = start.elapsed() >= FLUSH_TIMEOUT;
        for number in 4..=LINES_MAX {
            let line = if has_timed_out { next_write() } else { writes.try_recv().expect("flushed") };
            assert_eq!(line, format!("line {number}\n"));
        }
    }
}
