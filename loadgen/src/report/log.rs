//! Reads and writes HdrHistogram interval logs.
//!
//! Logs from concurrent load generators can be merged into one timeline. Errors are stored in a comment line,
//! which other tools ignore. Leader changes are not stored.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hdrhistogram::Histogram;
use hdrhistogram::serialization::interval_log::{
    IntervalLogIterator, IntervalLogWriterBuilder, LogEntry, Tag,
};
use hdrhistogram::serialization::{Deserializer, V2DeflateSerializer};
use serde::{Deserialize, Serialize};

use super::Report;
use crate::measure::{OPERATIONS, Safety, Timeline, histogram};

/// Prefix of the comment line that holds the [`Outcome`].
const OUTCOME: &str = "Lockstep outcome ";
/// Sanity limits for parsing.
const FILE_BYTES_MAX: u64 = 256 << 20;
const INTERVALS_MAX: usize = 100_000;
const INTERVAL_MS_MAX: u64 = 86_400_000;

/// The results that histograms cannot represent.
#[derive(Deserialize, Serialize)]
struct Outcome {
    interval_ms: u64,
    intervals: usize,
    errors: BTreeMap<String, Vec<u64>>,
    flaws: Vec<String>,
    lag_us: Option<u64>,
    sessions_lost: u64,
    has_violation: bool,
}

/// Writes a run's latencies in microseconds, tagged by operation.
pub(crate) fn write(path: &Path, report: &Report) -> anyhow::Result<()> {
    let timeline = &report.timeline;
    let outcome = serde_json::to_string(&Outcome {
        interval_ms: timeline.interval_ms,
        intervals: timeline.intervals,
        errors: timeline.errors.clone(),
        flaws: report.flaws.clone(),
        lag_us: report.generator_lag_p99_us,
        sessions_lost: report.sessions_lost,
        has_violation: report.has_violation(),
    })?;
    let error_context = || format!("failed to write histogram log {}", path.display());
    let mut file = BufWriter::new(fs::File::create(path).with_context(error_context)?);
    let mut serializer = V2DeflateSerializer::new();
    let mut header = IntervalLogWriterBuilder::new();
    header.add_comment("Lockstep latencies in microseconds").with_base_time(timeline.started_at);
    header.add_comment(&format!("{OUTCOME}{outcome}"));
    let mut log = header.begin_log_with(&mut file, &mut serializer).with_context(error_context)?;
    let length = Duration::from_millis(timeline.interval_ms);
    for interval in 0..timeline.intervals {
        let start = length * u32::try_from(interval)?;
        for (operation, intervals) in &timeline.latencies {
            if let Some(latencies) = intervals.get(interval) {
                log.write_histogram(latencies, start, length, Tag::new(operation.name()))
                    .with_context(error_context)?;
            }
        }
    }
    file.flush().with_context(error_context)
}

/// Reads and merges the logs of concurrent load generators.
/// Fails if a file is unreadable, malformed, a duplicate or from a different run.
pub(crate) fn read(paths: &[PathBuf]) -> anyhow::Result<Report> {
    let mut seen = BTreeSet::new();
    let logs = paths.iter().map(|path| {
        let text = read_file(path).with_context(|| format!("failed to read log {}", path.display()))?;
        ensure!(seen.insert(text.clone()), "{} duplicates another log; pass each log once", path.display());
        parse(&text).with_context(|| format!("{} is not a lockstep-loadgen histogram log", path.display()))
    });
    let logs: Vec<Report> = logs.collect::<Result<_, _>>()?;
    let timelines = logs.iter().map(|log| &log.timeline).zip(paths);
    let (first, first_path) = timelines.min_by_key(|(log, _)| log.started_at).context("no logs given")?;
    let mut merged = Report::default();
    let mut sum =
        Timeline { started_at: first.started_at, interval_ms: first.interval_ms, ..Timeline::default() };
    let interval_ms = u128::from(sum.interval_ms);
    for (report, path) in logs.iter().zip(paths) {
        let log = &report.timeline;
        let offset = log.started_at.duration_since(first.started_at)?;
        ensure!(
            offset.as_millis() <= interval_ms * first.intervals as u128 && log.interval_ms == sum.interval_ms,
            "{} and {} are from different runs: the former started {} later and has {} ms intervals; \
             runs must overlap and clocks must be synchronized",
            path.display(),
            first_path.display(),
            humantime::format_duration(Duration::from_secs(offset.as_secs())),
            log.interval_ms
        );
        let shift = usize::try_from((offset.as_millis() + interval_ms / 2) / interval_ms)?;
        sum.add(log, shift);
        sum.intervals = sum.intervals.max(log.intervals + shift);
        merged.generator_lag_p99_us = merged.generator_lag_p99_us.max(report.generator_lag_p99_us);
        merged.flaws.extend(report.flaws.iter().map(|flaw| format!("{}: {flaw}", path.display())));
        merged.sessions_lost = merged.sessions_lost.saturating_add(report.sessions_lost);
        let description = format!("see the summary of the run that wrote {}", path.display());
        merged.safety.add_violations(report.safety.violations_total, description);
    }
    merged.seconds = sum.intervals as f64 * sum.interval_ms as f64 / 1e3;
    merged.set_operations(|operation| sum.total(operation));
    merged.errors = sum.error_totals();
    merged.timeline = sum;
    merged.check("samples", !merged.operations.is_empty(), format!("{} logs", logs.len()));
    Ok(merged)
}

/// Reads a file, which may be a device or a pipe without an end.
fn read_file(path: &Path) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= FILE_BYTES_MAX, "the file is larger than {} MiB", FILE_BYTES_MAX >> 20);
    Ok(bytes)
}

/// Reads the parts of a report that a log stores.
fn parse(text: &[u8]) -> anyhow::Result<Report> {
    let outcome =
        str::from_utf8(text)?.lines().find_map(|line| line.strip_prefix('#')?.strip_prefix(OUTCOME));
    let Outcome { interval_ms, intervals, errors, flaws, lag_us, sessions_lost, has_violation } =
        serde_json::from_str(outcome.context("missing outcome comment")?)?;
    ensure!(
        intervals <= INTERVALS_MAX && (1..=INTERVAL_MS_MAX).contains(&interval_ms),
        "interval count or length out of range"
    );
    let mut timeline = Timeline { interval_ms, intervals, errors, ..Timeline::default() };
    let mut deserializer = Deserializer::new();
    for entry in IntervalLogIterator::new(text) {
        let interval = match entry {
            Ok(LogEntry::BaseTime(since_epoch)) => {
                timeline.started_at = UNIX_EPOCH + since_epoch;
                continue;
            }
            Ok(LogEntry::StartTime(_)) => continue,
            Ok(LogEntry::Interval(interval)) => interval,
            Err(_) => bail!("malformed line"),
        };
        let tag = interval.tag().context("a histogram has no tag")?;
        let operation = OPERATIONS.into_iter().find(|operation| operation.name() == tag.as_str());
        let operation = operation.with_context(|| format!("unknown operation {}", tag.as_str()))?;
        let at = u64::try_from(interval.start_timestamp().as_millis())? + timeline.interval_ms / 2;
        let at = usize::try_from(at / timeline.interval_ms)?;
        ensure!(at < timeline.intervals, "histogram timestamp is outside the run");
        let bytes = STANDARD.decode(interval.encoded_histogram()).context("histogram is not valid base64")?;
        let read: Histogram<u32> = deserializer.deserialize(&mut &bytes[..]).context("corrupt histogram")?;
        let intervals = timeline.latencies.entry(operation).or_default();
        if intervals.len() <= at {
            intervals.resize_with(at + 1, histogram);
        }
        intervals[at].add(&read).context("histogram values out of range")?;
    }
    ensure!(timeline.started_at != SystemTime::UNIX_EPOCH, "missing base time");
    let safety = Safety { violations_total: has_violation.into(), ..Safety::default() };
    Ok(Report { timeline, flaws, generator_lag_p99_us: lag_us, sessions_lost, safety, ..Report::default() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measure::Operation;

    #[test]
    fn two_logs_merge_into_one_timeline() {
        let directory = tempfile::tempdir().expect("a directory");
        let one = directory.path().join("one");
        let two = directory.path().join("two");
        let started_at = UNIX_EPOCH + Duration::from_millis(1_790_000_000_250);
        let mut timeline = Timeline { started_at, intervals: 2, ..Timeline::default() };
        timeline.record(Operation::Acquire, 0, 1_000, 5);
        timeline.record(Operation::Heartbeat, 1, 9_000, 70_000);
        let mut report = Report { timeline, ..Report::default() };
        write(&one, &report).expect("write file");
        report.timeline.started_at += Duration::from_millis(1_900);
        write(&two, &report).expect("write file");
        let sum = read(&[two.clone(), one.clone()]).expect("both are read").timeline;
        assert_eq!((sum.started_at, sum.intervals), (started_at, 4));
        let counts = |operation| sum.latencies[&operation].iter().map(Histogram::len).collect::<Vec<_>>();
        assert_eq!(counts(Operation::Acquire), [5, 0, 5]);
        assert_eq!(counts(Operation::Heartbeat), [0, 70_000, 0, 70_000]);
        assert!(sum.total(Operation::Heartbeat).max().abs_diff(9_000) < 100);
    }

    #[test]
    fn errors_round_trip_and_duplicate_or_disjoint_logs_are_rejected() {
        let directory = tempfile::tempdir().expect("a directory");
        let one = directory.path().join("one");
        let later = directory.path().join("later");
        let flaws = vec!["late".to_owned()];
        let mut timeline = Timeline { started_at: SystemTime::now(), intervals: 8, ..Timeline::default() };
        timeline.record(Operation::Acquire, 0, 1_000, 5);
        timeline.record_error("TIMED_OUT", 1);
        let mut log = Report { timeline, flaws, sessions_lost: 3, ..Report::default() };
        log.safety.add_violations(1, String::new());
        write(&one, &log).expect("write file");
        let merged = read(std::slice::from_ref(&one)).expect("read log");
        assert_eq!((merged.timeline.intervals, merged.flaws.len(), merged.sessions_lost), (8, 1, 3));
        assert!(merged.has_violation() && merged.timeline.errors == log.timeline.errors);
        log.timeline.started_at += Duration::from_secs(60);
        write(&later, &log).expect("write file");
        assert!(read(&[one.clone(), later]).is_err() && read(&[one.clone(), one]).is_err());
    }

    #[test]
    fn endless_file_is_refused() {
        let error = read(&["/dev/zero".into()]).expect_err("it is no log");
        assert_eq!(format!("{error:#}"), "failed to read log /dev/zero: the file is larger than 256 MiB");
    }

    #[test]
    fn invalid_log_error_names_the_file() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("other");
        for text in [
            "",
            "hello",
            "#[BaseTime: 1.0]\n",
            "#[BaseTime: 1.0 (seconds since epoch)]\nTag=x,0.0,1.0,1.0,AAAA\n",
        ] {
            fs::write(&path, text).expect("a file");
            let error = read(std::slice::from_ref(&path)).expect_err(text);
            assert!(error.to_string().contains("other"), "{error:#}");
        }
        assert!(read(&[directory.path().join("none")]).is_err() && read(&[]).is_err());
    }
}
