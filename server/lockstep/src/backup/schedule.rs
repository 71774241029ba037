//! Scheduled backups to a bucket or a directory (`docs/design/snapshots.md`).
//!
//! In each group, the leader of the lowest cell runs `lockstep snapshot save` as a child process, so a backup
//! uses none of the node's threads, memory or file descriptors. The store records when the last backup
//! started, so the schedule survives restarts, leader changes and moves. A higher cell waits longer, so it
//! saves only if the lower ones have not.
//!
//! The leader of cell 0 also saves a backup early if the newest one lacks the cell's policy. It learns that
//! from the backup itself, so no restart or leader change can lose a change of policy.

use std::ffi::OsString;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use lockstep_core::Span;
use lockstep_inspect::text::shell_word;
use lockstep_node::status::StatusHandle;
use lockstep_node::{BackupStats, NodeError};
use lockstep_tls::ServerOptions;
use lockstep_tls::secrets::has_secret;
use lockstep_wire::CellId;
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, Command};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::directory::READ_ONLY_ADVICE;
use super::url::ObjectUrl;
use super::{EXIT_ROLLED_BACK, NO_S3};

/// Maximum time between leadership checks.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Time between leadership checks during a backup.
const RUNNING_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a failed backup. It doubles with each further failure, up to the maximum.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(2);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
/// Time for a cancelled backup to abort its upload.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(6);
/// Maximum duration of the listing that precedes a bootstrap.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
const DURATION_MIN: Duration = Duration::from_secs(1);
const DURATION_MAX: Duration = Duration::from_secs(365 * 86_400);

/// The `[backup]` table.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BackupTable {
    url: String,
    interval: Option<String>,
    keep: Option<NonZeroUsize>,
    timeout: Option<String>,
    token_file: Option<PathBuf>,
    tls_server_name: Option<String>,
}

/// A validated backup schedule.
#[derive(Clone, Debug)]
pub(crate) struct BackupConfig {
    prefix: ObjectUrl,
    interval: Duration,
    timeout: Duration,
    /// The arguments of `lockstep`, except for the period.
    arguments: Vec<OsString>,
}

impl BackupConfig {
    /// Parses the `[backup]` table of a node with this client address and TLS settings.
    pub(crate) fn parse(
        table: toml::Table,
        endpoint: &str,
        tls: Option<&ServerOptions>,
    ) -> Result<BackupConfig, String> {
        let table: BackupTable =
            table.try_into().map_err(|error| error.to_string().trim().replace('\n', " "))?;
        // The path becomes an argument of a process, which every user of the host can see.
        if table.token_file.as_ref().is_some_and(|path| has_secret(&path.to_string_lossy())) {
            return Err("`token_file` takes the path of a file, not the token itself".to_owned());
        }
        let url: ObjectUrl = table.url.parse().map_err(|message| format!("`url`: {message}"))?;
        let prefix = url.join("");
        let duration = |key: &str, text: Option<&str>| {
            let expected = format!("`{key}` must be a duration between 1s and 365d, such as \"30m\"");
            match humantime::parse_duration(text.unwrap_or("1h")) {
                Ok(duration) if (DURATION_MIN..=DURATION_MAX).contains(&duration) => Ok(duration),
                Ok(duration) => Err(format!("{expected}, got {}", humantime::format_duration(duration))),
                // The text may be a misplaced secret.
                Err(_) => Err(expected),
            }
        };
        let interval = duration("interval", table.interval.as_deref())?;
        let mut arguments = ["snapshot", "save", &prefix.to_string(), "--json"].map(OsString::from).to_vec();
        let mut flag = |name: &str, value: Option<OsString>| {
            arguments.extend(value.into_iter().flat_map(|value| [format!("--{name}").into(), value]));
        };
        flag("keep", Some(table.keep.map_or(24, NonZeroUsize::get).to_string().into()));
        flag("endpoints", Some(endpoint.into()));
        flag("token-file", table.token_file.map(Into::into));
        // A node's certificate is a cluster admin.
        if let Some(tls) = tls {
            for (name, path) in [("tls-ca", &tls.ca), ("tls-cert", &tls.cert), ("tls-key", &tls.key)] {
                flag(name, Some(path.into()));
            }
            flag("tls-cluster", tls.cluster.as_ref().map(Into::into));
            flag("tls-node-names", (!tls.node_names.is_empty()).then(|| tls.node_names.join(",").into()));
            flag("tls-server-name", table.tls_server_name.map(Into::into));
        }
        let timeout = duration("timeout", table.timeout.as_deref())?;
        // Otherwise the node would run, and every backup would fail.
        if !cfg!(feature = "s3") && !prefix.is_local() {
            return Err(NO_S3.to_owned());
        }
        Ok(BackupConfig { prefix, interval, timeout, arguments })
    }

    /// The age of the newest backup at which the leader of `cell`, one of `cells`, saves another.
    fn period(&self, cell: CellId, cells: u16) -> Duration {
        self.interval + self.timeout * u32::from(cell.0) / u32::from(cells)
    }

    /// The time between backups.
    pub(crate) fn interval(&self) -> Span {
        Span(u64::try_from(self.interval.as_nanos()).expect("the interval is at most a year"))
    }

    /// The prefix that the backups are saved to. It ends with a slash.
    pub(crate) fn prefix(&self) -> &ObjectUrl {
        &self.prefix
    }

    /// Checks that the location can be listed, and that a directory is writable. The process must be
    /// `lockstep`.
    pub(crate) async fn check(&self) -> Result<(), String> {
        self.has_backups().await?;
        if self.prefix.is_local() {
            rustix::fs::access(&self.prefix.key, rustix::fs::Access::WRITE_OK).map_err(|error| {
                let advice = match error {
                    rustix::io::Errno::ROFS => READ_ONLY_ADVICE,
                    _ => "make the directory writable for the server's user",
                };
                format!("{}: {error}; {advice}", self.prefix)
            })?;
        }
        Ok(())
    }

    /// Returns whether any cluster has backups below the prefix. The process must be `lockstep`.
    pub(crate) async fn has_backups(&self) -> Result<bool, String> {
        let arguments = ["snapshot", "list", &self.prefix.to_string(), "--json"].map(OsString::from);
        let output = timeout(LIST_TIMEOUT, lockstep(&arguments).output()).await;
        let output = output.map_err(|_| format!("{}: no reply within {LIST_TIMEOUT:?}", self.prefix))?;
        let report =
            parse_report(&output.map_err(|error| format!("cannot run `lockstep snapshot`: {error}"))?)?;
        Ok(report["backups"][0].is_object())
    }
}

/// Prepares a child process that ignores the node's `LOCKSTEP_*` variables.
fn lockstep(arguments: &[OsString]) -> Command {
    // This is still the running version after the file has been replaced.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("lockstep").args(arguments).kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("LOCKSTEP_")) {
        command.env_remove(name);
    }
    command
}

/// Runs the schedule for a cluster of `cells` cells on a background thread, until the process exits. The
/// process must be `lockstep`.
///
/// Fails if the thread or its runtime cannot be created.
pub(crate) fn start(config: BackupConfig, cells: u16, node: StatusHandle) -> Result<(), NodeError> {
    let kernel = NodeError::kernel("cannot start the backup thread");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(kernel)?;
    let scheduler = Scheduler {
        config,
        cells,
        node,
        stats: BackupStats::default(),
        error: None,
        cancelled: None,
        saved_policy_version: 0,
        deferred_policy_version: 0,
        policy_due: Instant::now(),
        retry_delay: RETRY_DELAY_MIN,
    };
    scheduler.node.ingress.backups.send_replace(Some(scheduler.stats));
    let thread = std::thread::Builder::new().name("backup".to_owned());
    thread.spawn(move || runtime.block_on(scheduler.run())).map(drop).map_err(kernel)
}

/// A node's part in the schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Duty {
    /// The node leads this cell, which is the lowest that it hosts.
    Leader { cell: CellId, policy_version: u64 },
    /// The node follows in its lowest cell, or has retired all cells.
    Idle,
    /// A shard is unresponsive.
    Unknown,
}

/// Why a scheduled backup failed.
#[derive(Clone, Debug, PartialEq, Eq)]
struct BackupError {
    message: String,
    /// Whether the store shows that the cluster was rolled back.
    is_rolled_back: bool,
}

struct Scheduler {
    config: BackupConfig,
    cells: u16,
    node: StatusHandle,
    stats: BackupStats,
    /// The failure that the node reports.
    error: Option<BackupError>,
    /// Ends when the child that was last cancelled has exited.
    cancelled: Option<JoinHandle<()>>,
    /// The highest version of the policy that this node knows to be in a backup.
    saved_policy_version: u64,
    /// The highest version whose deferral this node has logged.
    deferred_policy_version: u64,
    /// The earliest time at which a later version causes an attempt.
    policy_due: Instant,
    /// The delay after the next failure.
    retry_delay: Duration,
}

impl Scheduler {
    async fn run(mut self) {
        let mut due = Instant::now();
        loop {
            match self.duty().await {
                Duty::Leader { cell, policy_version } => {
                    // Every group sees the change, and one backup is enough.
                    let is_unsaved = cell == CellId(0) && policy_version > self.saved_policy_version;
                    let now = Instant::now();
                    if now >= due || (is_unsaved && now >= self.policy_due) {
                        let period = self.config.period(cell, self.cells);
                        let delay = self.attempt(period, is_unsaved.then_some(policy_version)).await;
                        due = Instant::now() + delay;
                    }
                    if is_unsaved {
                        self.log_any_deferral(policy_version, due);
                    }
                }
                // The next leader reports its own failures.
                Duty::Idle => {
                    self.set_error(None);
                    due = Instant::now();
                }
                Duty::Unknown => {}
            }
            let wait = due.checked_duration_since(Instant::now()).unwrap_or(self.config.interval);
            sleep(wait.min(POLL_INTERVAL)).await;
        }
    }

    async fn duty(&self) -> Duty {
        let statuses = self.node.statuses().await;
        let cells = statuses.iter().flatten().flat_map(|status| &status.shard.cells);
        match cells.min_by_key(|status| status.cell) {
            // An unresponsive shard may have a lower cell.
            lowest
                if statuses.iter().any(Option::is_none) && lowest.is_none_or(|it| it.cell != CellId(0)) =>
            {
                Duty::Unknown
            }
            Some(lowest) if lowest.is_leader => {
                Duty::Leader { cell: lowest.cell, policy_version: lowest.policy_version }
            }
            Some(_) | None => Duty::Idle,
        }
    }

    /// Saves a backup unless one started within `period` and has any `policy_version`. Returns the time until
    /// the next regular attempt.
    async fn attempt(&mut self, period: Duration, policy_version: Option<u64>) -> Duration {
        let started = Instant::now();
        // Only a new backup shows that a rollback is over.
        let age_max = if self.stats.is_rolled_back { Duration::ZERO } else { period };
        let output = self.run_child(age_max, policy_version).await;
        let code = output.as_ref().ok().and_then(|output| output.as_ref()?.status.code());
        let is_rolled_back = code == Some(EXIT_ROLLED_BACK.into());
        let outcome = output.and_then(|output| output.as_ref().map(parse_report).transpose());
        let delay = match outcome {
            Ok(None) => Duration::ZERO,
            Ok(Some(report)) => {
                let number = |key: &str| report[key].as_str().and_then(|text| text.parse().ok()).unwrap_or(0);
                self.stats.newest_ms = number("started_ms");
                self.stats.newest_bytes = number("bytes");
                if report["snapshots"][0].is_object() {
                    self.stats.saved += 1;
                    self.stats.duration = started.elapsed();
                    let url = report["file"].as_str();
                    let deleted = report["deleted"].as_array().map(Vec::len);
                    tracing::info!(url, bytes = self.stats.newest_bytes, deleted, "saved a backup");
                }
                let policy_delay = Duration::from_millis(number("policy_delay_ms"));
                self.policy_due = Instant::now() + policy_delay;
                if let Some(version) = policy_version.filter(|_| policy_delay.is_zero()) {
                    self.saved_policy_version = version;
                }
                self.set_error(None);
                self.retry_delay = RETRY_DELAY_MIN;
                let age = (UNIX_EPOCH + Duration::from_millis(self.stats.newest_ms)).elapsed();
                period.saturating_sub(age.unwrap_or_default())
            }
            Err(message) => {
                tracing::warn!(error = message, "scheduled backup failed");
                self.stats.failed += 1;
                // Another failure must not hide a rollback.
                if is_rolled_back || !self.stats.is_rolled_back {
                    self.set_error(Some(BackupError { message, is_rolled_back }));
                }
                let delay = self.config.interval.min(self.retry_delay);
                self.retry_delay = RETRY_DELAY_MAX.min(2 * self.retry_delay);
                self.policy_due = Instant::now() + delay;
                delay
            }
        };
        self.node.ingress.backups.send_replace(Some(self.stats));
        delay.max(DURATION_MIN)
    }

    /// Logs once that a policy must wait for its backup. The regular attempt at `due` would save it too.
    fn log_any_deferral(&mut self, policy_version: u64, due: Instant) {
        let delay = due.min(self.policy_due).saturating_duration_since(Instant::now());
        let is_new = policy_version > self.saved_policy_version.max(self.deferred_policy_version);
        // A failure has its own message.
        if is_new && !delay.is_zero() && self.error.is_none() {
            self.deferred_policy_version = policy_version;
            tracing::warn!(
                policy_version,
                due = %humantime::format_rfc3339_seconds(SystemTime::now() + delay),
                "deferred the backup of a changed policy, so that older backups are not evicted; until it is \
                 due, a restore brings back an earlier policy and its `max_lease`. To save one now, run \
                 `lockstep snapshot save {}`",
                shell_word(&self.config.prefix.to_string())
            );
        }
    }

    /// Returns `None` if the backup was cancelled because this node lost leadership.
    async fn run_child(
        &mut self,
        period: Duration,
        policy_version: Option<u64>,
    ) -> Result<Option<Output>, String> {
        // A process that waits for a hung file system may survive SIGKILL, and each retry would add another.
        if let Some(cancelled) = &mut self.cancelled
            && timeout(2 * CANCEL_TIMEOUT, cancelled).await.is_err()
        {
            let prefix = &self.config.prefix;
            return Err(format!("an earlier backup cannot be stopped; check whether {prefix} hangs"));
        }
        self.cancelled = None;
        let failed = |error| format!("cannot run `lockstep snapshot save`: {error}");
        let scheduled = format!("--scheduled={}ms", period.as_millis());
        let policy = policy_version.map(|version| format!("--policy-version={version}"));
        let mut child =
            lockstep(&self.config.arguments).arg(scheduled).args(policy).spawn().map_err(failed)?;
        let stdout = read_all(child.stdout.take());
        let stderr = read_all(child.stderr.take());
        let deposed = async {
            while self.duty().await != Duty::Idle {
                sleep(RUNNING_POLL_INTERVAL).await;
            }
        };
        let outcome = tokio::select! {
            (status, stdout, stderr) = async { tokio::join!(child.wait(), stdout, stderr) } => {
                return Ok(Some(Output { status: status.map_err(failed)?, stdout, stderr }));
            }
            () = deposed => Ok(None),
            () = sleep(self.config.timeout) => {
                let limit = humantime::format_duration(self.config.timeout);
                Err(format!("not finished within {limit}; check the store, or raise `backup.timeout`"))
            }
        };
        self.cancelled = Some(tokio::spawn(cancel(child)));
        outcome
    }

    fn set_error(&mut self, error: Option<BackupError>) {
        if error != self.error {
            self.stats.is_rolled_back = error.as_ref().is_some_and(|error| error.is_rolled_back);
            self.node.ingress.backups.send_replace(Some(self.stats));
            let message = error.as_ref().map_or("", |error| &error.message);
            self.node.ingress.set_backup_warning(message, self.stats.is_rolled_back);
            self.error = error;
        }
    }
}

/// Stops a child, and waits until it has exited.
async fn cancel(mut child: Child) {
    // A child has no id once it is reaped, so this cannot signal another process.
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
        let _ = kill_process(pid, Signal::TERM);
    }
    if timeout(CANCEL_TIMEOUT, child.wait()).await.is_err() {
        let _ = child.kill().await;
    }
}

async fn read_all(pipe: Option<impl AsyncRead + Unpin>) -> Vec<u8> {
    let mut bytes = Vec::new();
    // The exit status reports any failure.
    let _ = pipe.expect("the stream is piped").read_to_end(&mut bytes).await;
    bytes
}

/// Returns the JSON output of `lockstep snapshot`, or its error message.
fn parse_report(output: &Output) -> Result<Value, String> {
    if output.status.success() {
        return serde_json::from_slice(&output.stdout).map_err(|error| format!("invalid report: {error}"));
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    match stderr.trim().trim_start_matches("lockstep: ") {
        "" => Err(format!("`lockstep snapshot` ended with {}", output.status)),
        message => Err(message.replace('\n', " ")),
    }
}
