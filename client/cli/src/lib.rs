//! The subcommands of `lockstep` that need only the client, and the conventions shared by all subcommands.
//!
//! Results go to stdout and diagnostics to stderr. Each kind of failure has its own exit code, so scripts do
//! not need to parse messages.

// `println!` and `eprintln!` panic on write errors. Use `print` and `print_stderr` instead.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod backup;
mod cluster;
mod credentials;
#[cfg(test)]
#[allow(unreachable_pub, reason = "shared with lockstep-local")]
#[path = "../../../loadgen/local/src/latency.rs"]
mod latency;
mod locks;
#[cfg(target_os = "linux")]
mod process;
mod security;
mod table;
mod timestamp;

use std::time::Duration;

use clap::{Args, Subcommand};
use lockstep_client::admin::{cluster_at, members_of};
use lockstep_client::core::LossReason;
use lockstep_client::{Client, Config, Error, is_endpoint};
use lockstep_wire::{CellId, ClusterId, Name, RequestId, SessionName, Status};
use tokio::task::JoinSet;

pub use self::cluster::health::health_json;
pub use self::cluster::members::{all_memberships, parse_address};
pub use self::cluster::status::{find_leader, wait_for_leader};
use self::cluster::{health, init, members, namespace, status, transfer_leader, upgrade};
pub use self::credentials::CredentialArgs;
pub use self::locks::blocked::blocked_json;
pub use self::locks::history::history_json;
pub use self::locks::list::as_json as lock_json;
#[cfg(target_os = "linux")]
use self::locks::lock;
pub use self::locks::sessions::as_json as session_json;
use self::locks::{blocked, check, get, history, lease, list, revoke, sessions, unblock, watch};
#[cfg(target_os = "linux")]
use self::process::{reexec, supervisor};
use self::security::{cert, policy, token};
pub use self::table::align;
pub use self::timestamp::rfc3339;

/// Exit codes.
///
/// As in a shell, 2 is a usage error and `128 + N` means that signal N killed the command.
pub mod exit {
    /// `health`: all cells grant locks, but a problem needs attention.
    pub const DEGRADED: u8 = 1;
    /// `health`: a cell cannot grant locks, or no member responded ("critical" in monitoring systems).
    pub const UNAVAILABLE: u8 = 2;
    /// `health`: usage error, since 2 is taken.
    pub const HEALTH_UNKNOWN: u8 = 3;
    /// `check-host`: a requirement is missing.
    pub const HOST_UNSUITABLE: u8 = 1;
    /// The token is not current.
    pub const STALE: u8 = 1;
    /// A WAL or snapshot is corrupt.
    pub const CORRUPT: u8 = 65;
    /// No member was reachable, or no leader was found in time.
    pub const NO_CLUSTER: u8 = 69;
    /// A request was rejected or its outcome is unknown, or the server failed and may be restarted.
    pub const FAILED: u8 = 70;
    /// The cluster is out of disk space.
    pub const NO_SPACE: u8 = 74;
    /// The lock was not acquired within the allowed wait.
    pub const NOT_ACQUIRED: u8 = 75;
    /// The lock was lost or revoked and the command was terminated, or a lease has ended.
    pub const LOST: u8 = 76;
    /// The credentials are invalid, or a permission is missing.
    pub const DENIED: u8 = 77;
    /// The server failed, and restarting will not help until an operator fixes the cause.
    pub const PERMANENT: u8 = 78;
    /// The command could not be run.
    pub const CANNOT_RUN: u8 = 126;
    /// The command was not found.
    pub const NOT_FOUND: u8 = 127;
}

#[expect(missing_docs, reason = "a doc comment would override the help text on the arguments struct")]
#[derive(Debug, Subcommand)]
pub enum Command {
    #[cfg(target_os = "linux")]
    Lock(lock::LockArgs),
    #[cfg(target_os = "linux")]
    Elect(lock::ElectArgs),
    Lease(lease::LeaseArgs),
    Get(get::GetArgs),
    History(history::HistoryArgs),
    Blocked(blocked::BlockedArgs),
    List(list::ListArgs),
    Sessions(sessions::SessionsArgs),
    Revoke(revoke::RevokeArgs),
    ClearDelay(unblock::ClearDelayArgs),
    EndGrace(unblock::EndGraceArgs),
    Check(check::CheckArgs),
    Cert(cert::CertArgs),
    Init(init::InitArgs),
    Status(status::StatusArgs),
    Health(health::HealthArgs),
    Members(members::MembersArgs),
    Namespace(namespace::NamespaceArgs),
    Upgrade(upgrade::UpgradeArgs),
    Policy(policy::PolicyArgs),
    Token(token::TokenArgs),
    Whoami(policy::WhoamiArgs),
    TransferLeader(transfer_leader::TransferLeaderArgs),
    Watch(watch::WatchArgs),
    Observe(watch::ObserveArgs),
    #[command(hide = true)]
    #[cfg(target_os = "linux")]
    Supervise(supervisor::SuperviseArgs),
    #[command(hide = true)]
    #[cfg(target_os = "linux")]
    ExecUnder(reexec::ExecUnderArgs),
    #[command(hide = true)]
    #[cfg(target_os = "linux")]
    GiveTerminal(reexec::GiveTerminalArgs),
    #[command(hide = true)]
    #[cfg(target_os = "linux")]
    Raise(reexec::RaiseArgs),
}

impl Command {
    /// Runs the subcommand and returns its exit code.
    pub fn run(self) -> u8 {
        match self {
            Command::Cert(args) => cert::run(args),
            Command::Init(args) => block_on(init::run(args)),
            Command::Members(args) => block_on(members::run(args)),
            Command::Namespace(args) => block_on(namespace::run(args)),
            Command::Upgrade(args) => block_on(upgrade::run(args)),
            Command::Policy(args) => block_on(policy::run(args)),
            Command::Token(args) => token::run(&args),
            Command::Whoami(args) => block_on(policy::whoami(args)),
            Command::TransferLeader(args) => block_on(transfer_leader::run(args)),
            Command::Watch(args) => block_on(watch::watch(args)),
            Command::Observe(args) => block_on(watch::observe(args)),
            #[cfg(target_os = "linux")]
            Command::Lock(args) => block_on(lock::run(args)),
            #[cfg(target_os = "linux")]
            Command::Elect(args) => block_on(lock::elect(args)),
            Command::Lease(args) => block_on(lease::run(args)),
            Command::ClearDelay(args) => block_on(unblock::clear_delay(args)),
            Command::EndGrace(args) => block_on(unblock::end_grace(args)),
            Command::Get(args) => block_on(get::run(args)),
            Command::History(args) => block_on(history::run(args)),
            Command::Blocked(args) => block_on(blocked::run(args)),
            Command::List(args) => block_on(list::run(args)),
            Command::Sessions(args) => block_on(sessions::run(args)),
            Command::Revoke(args) => block_on(revoke::run(args)),
            Command::Check(args) => block_on(check::run(args)),
            Command::Status(args) => block_on(status::run(args)),
            Command::Health(args) => block_on(health::run(args)),
            #[cfg(target_os = "linux")]
            Command::Supervise(args) => block_on(async { Ok(supervisor::run(args).await) }),
            #[cfg(target_os = "linux")]
            Command::ExecUnder(args) => reexec::exec_under(&args),
            #[cfg(target_os = "linux")]
            Command::GiveTerminal(args) => reexec::give_terminal(&args),
            #[cfg(target_os = "linux")]
            Command::Raise(args) => reexec::raise(&args),
        }
    }
}

/// Cluster connection options.
#[derive(Args, Clone, Debug)]
pub struct Cluster {
    /// Comma-separated cluster endpoints; one reachable member is enough.
    #[arg(
        long,
        global = true,
        help_heading = "Connection options",
        env = "LOCKSTEP_ENDPOINTS",
        value_delimiter = ',',
        default_value = "127.0.0.1:7400",
        value_parser = parse_endpoint,
        value_name = "HOST:PORT,..."
    )]
    pub endpoints: Vec<String>,
    /// Timeout for reaching the cluster.
    #[arg(
        long,
        global = true,
        help_heading = "Connection options",
        default_value = "10s",
        value_parser = parse_timeout,
        value_name = "DURATION"
    )]
    pub timeout: Duration,
    /// Encryption and authentication.
    #[command(flatten)]
    pub credentials: CredentialArgs,
    /// Cluster id, set by discovery. Later queries are restricted to this cluster.
    #[arg(skip)]
    pub id: ClusterId,
    /// Number of cells, set by discovery.
    #[arg(skip)]
    pub cells: u16,
    /// Number of shards, set by discovery.
    #[arg(skip)]
    pub shards: u16,
}

/// Parses a `HOST:PORT` argument.
///
/// # Errors
///
/// Returns a usage message if the address is malformed.
pub fn parse_endpoint(text: &str) -> Result<String, String> {
    let text = text.trim();
    match is_endpoint(text) {
        true => Ok(text.to_owned()),
        false => Err("expected host:port without a scheme, such as 127.0.0.1:7400".to_owned()),
    }
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(timeout) if timeout >= TIMEOUT_MIN => Ok(timeout),
        Ok(_) => Err("must be at least 100ms".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

const TIMEOUT_MIN: Duration = Duration::from_millis(100);

impl Cluster {
    /// Discovers the cluster id and cell count, and returns the selected cells.
    async fn discover(&mut self, only: Option<u16>) -> Result<Vec<CellId>, Error> {
        let info = cluster_at(&self.endpoints, self.timeout, &self.credentials).await?;
        self.id = info.cluster;
        self.cells = info.cells;
        self.shards = info.shards;
        select_cells(self.cells, only)
    }

    /// Discovers the cluster and returns the selected cells. Queries every endpoint, because a stale one may
    /// now belong to another cluster. Used before changes and backups.
    ///
    /// # Errors
    ///
    /// Fails if no endpoint responds, the endpoints span several clusters, or cell `only` does not exist.
    pub async fn discover_unique(&mut self, only: Option<u16>) -> Result<Vec<CellId>, Error> {
        let cells = self.discover(only).await?;
        let mut queries = JoinSet::new();
        for endpoint in self.endpoints.clone() {
            let credentials = self.credentials.clone();
            queries.spawn(async move {
                let any = (ClusterId::default(), CellId(0));
                (members_of(&endpoint, any, status::SHORT_TIMEOUT, &credentials).await, endpoint)
            });
        }
        while let Some(reply) = queries.join_next().await {
            if let Ok((Ok(other), endpoint)) = reply
                && other.cluster != self.id
            {
                let operation = "the endpoints belong to more than one cluster".to_owned();
                let detail = format!(
                    "{endpoint} is in cluster {}, others are in {}; pass endpoints of a single cluster",
                    other.cluster, self.id
                );
                return Err(Error::Invalid { operation, detail });
            }
        }
        Ok(cells)
    }

    /// Connects a client.
    ///
    /// # Errors
    ///
    /// Fails if no endpoint responds.
    pub async fn connect(&self) -> Result<Client, Error> {
        let mut config = Config::new(self.endpoints.iter());
        config.call_timeout = self.timeout;
        config.credentials.clone_from(&self.credentials);
        Client::connect(config).await
    }
}

/// Maximum number of cells queried at once. Each member query uses a thread and a few file descriptors.
const CONCURRENT_CELLS_MAX: usize = 8;

/// Queries cells concurrently, so that a leaderless cell does not delay the others. Returns the replies in
/// cell order.
async fn query_cells<T, F>(cells: &[CellId], query: impl Fn(CellId) -> F) -> Vec<T>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let (mut replies, mut in_flight) = (Vec::new(), JoinSet::new());
    for cell in cells.iter().copied() {
        if in_flight.len() == CONCURRENT_CELLS_MAX {
            replies.extend(in_flight.join_next().await);
        }
        let future = query(cell);
        in_flight.spawn(async move { (cell, future.await) });
    }
    while let Some(reply) = in_flight.join_next().await {
        replies.push(reply);
    }
    let replies = replies.into_iter().map(|it| it.expect("query task panicked or was cancelled"));
    let mut replies: Vec<(CellId, T)> = replies.collect();
    replies.sort_unstable_by_key(|(cell, _)| *cell);
    replies.into_iter().map(|(_, reply)| reply).collect()
}

/// Returns the cell `only` if set, or else all cells.
fn select_cells(cells: u16, only: Option<u16>) -> Result<Vec<CellId>, Error> {
    match only {
        Some(only) if only >= cells => Err(Error::Invalid {
            operation: format!("cell {only} does not exist"),
            detail: format!("the cluster has {}, numbered from 0", pluralize(cells, "cell")),
        }),
        Some(only) => Ok(vec![CellId(only)]),
        None => Ok((0..cells).map(CellId).collect()),
    }
}

/// Runs a subcommand on the main thread. This matters for `PR_SET_PDEATHSIG`, which fires when the spawning
/// thread exits.
pub fn block_on(command: impl Future<Output = Result<u8, Error>>) -> u8 {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            print_stderr(&format!("cannot start the async runtime ({error}); check the open file limit"));
            return exit::FAILED;
        }
    };
    match runtime.block_on(command) {
        Ok(code) => code,
        Err(error) => {
            print_stderr(&error.to_string());
            exit_code(&error)
        }
    }
}

/// Adds the likely cause to a `Unavailable` error by querying the members of the cell that owns `name`.
async fn diagnose(cluster: &Cluster, name: &str, error: Error) -> Error {
    let Error::Unavailable { operation, last_error } = error else { return error };
    let info = cluster_at(&cluster.endpoints, status::SHORT_TIMEOUT, &cluster.credentials).await;
    let owning_cell = info.ok().and_then(|info| Some(Name::parse(name).ok()?.cell(info.cells)));
    let error = Error::Unavailable { operation, last_error };
    match owning_cell {
        Some(cell) => diagnose_cell(cluster, cell, error).await,
        None => error,
    }
}

/// Like [`diagnose`], for a known cell.
async fn diagnose_cell(cluster: &Cluster, cell: CellId, error: Error) -> Error {
    let Error::Unavailable { operation, last_error } = error else { return error };
    let reason = status::diagnose_outage(cluster, cell).await.map(|reason| format!("cell {cell}: {reason}"));
    Error::Unavailable { operation, last_error: reason.unwrap_or(last_error) }
}

/// Returns the exit code for a client error.
pub fn exit_code(error: &Error) -> u8 {
    match error {
        Error::Invalid { .. } | Error::AmbiguousToken { .. } | Error::WrongCell { .. } => 2,
        Error::Busy { .. } | Error::TimedOut { .. } => exit::NOT_ACQUIRED,
        Error::NoSpace { .. } => exit::NO_SPACE,
        Error::Rejected { status: Status::Denied | Status::Unauthenticated, .. } => exit::DENIED,
        Error::Unavailable { .. } | Error::SessionEnded { reason: LossReason::Unconfirmed, .. } => {
            exit::NO_CLUSTER
        }
        // Never `LOST`: a waiter holds no lock, and no command ran.
        _ => exit::FAILED,
    }
}

/// Formats a count with its noun: `1 cell`, `2 cells`.
pub fn pluralize(count: impl Into<u64>, noun: &str) -> String {
    let count = count.into();
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats ascending cell ids: `cell 3`, `cells 0 to 7`, `cells 0, 2 and 5 to 7`.
fn format_cells(cells: &[CellId]) -> String {
    let mut runs: Vec<(u16, u16)> = Vec::new();
    for CellId(cell) in cells {
        match runs.last_mut() {
            Some((_, last)) if *last + 1 == *cell => *last = *cell,
            Some(_) | None => runs.push((*cell, *cell)),
        }
    }
    let parts = runs.iter().flat_map(|(first, last)| match last - first {
        0 => vec![first.to_string()],
        1 => vec![first.to_string(), last.to_string()],
        _ => vec![format!("{first} to {last}")],
    });
    let mut parts: Vec<String> = parts.collect();
    let last = parts.pop().unwrap_or_default();
    let noun = if cells.len() == 1 { "cell" } else { "cells" };
    if parts.is_empty() {
        format!("{noun} {last}")
    } else {
        format!("{noun} {} and {last}", parts.join(", "))
    }
}

/// Returns one line per distinct message, prefixed with the cells it applies to.
fn group_by_message(messages: impl IntoIterator<Item = (CellId, String)>) -> Vec<String> {
    let mut lines: Vec<(Vec<CellId>, String)> = Vec::new();
    for (cell, text) in messages {
        match lines.iter_mut().find(|(_, other)| *other == text) {
            Some((cells, _)) => cells.push(cell),
            None => lines.push((vec![cell], text)),
        }
    }
    lines.iter().map(|(cells, text)| format!("{}: {text}", format_cells(cells))).collect()
}

/// Completes a sentence that starts with "cell".
const GRACE_PERIOD_NOTICE: &str =
    "is in its post-restore grace period (`lockstep status` shows the time left)";

/// Formats a label that a client chose. One of several words is quoted, so that it cannot imitate a principal.
fn format_label(client_id: &str) -> String {
    let is_plain = client_id.bytes().all(|byte| byte.is_ascii() && byte != b' ');
    if is_plain { escape(client_id) } else { format!("{client_id:?}") }
}

/// Formats a client id with its principal.
fn format_client(client_id: &str, principal: &str) -> String {
    format!("{} as {}", format_label(client_id), escape(principal))
}

/// Formats the id of a holder or waiter: `session 3:42` or `lease 3:42`.
fn format_claimant(id: SessionName, acquire_id: RequestId) -> String {
    format!("{} {id}", if acquire_id == RequestId::LEASE { "lease" } else { "session" })
}

/// Prints a diagnostic. Write errors are ignored so that they cannot interrupt cleanup.
pub fn print_stderr(text: &str) {
    use std::io::Write;
    let _ = writeln!(std::io::stderr(), "lockstep: {text}");
}

/// Escapes control characters in client-supplied text so that it is safe to print to a terminal.
fn escape(text: &str) -> String {
    text.escape_debug().to_string()
}

/// Prints to stdout. Ignores a broken pipe and exits on any other write error.
pub fn print(text: &str) {
    use std::io::Write;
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
    use lockstep_wire::reply::EndReason;

    use super::*;

    #[test]
    fn pluralize_handles_singular() {
        let all = [0_u32, 1, 2].map(|count| pluralize(count, "shard"));
        assert_eq!(all, ["0 shards", "1 shard", "2 shards"]);
    }

    #[test]
    fn identical_messages_are_grouped() {
        let all = |cells: &[u16]| format_cells(&cells.iter().copied().map(CellId).collect::<Vec<_>>());
        assert_eq!(all(&[3]), "cell 3");
        assert_eq!(all(&[0, 1]), "cells 0 and 1");
        assert_eq!(all(&[0, 1, 2, 3]), "cells 0 to 3");
        assert_eq!(all(&[0, 2, 5, 6, 7]), "cells 0, 2 and 5 to 7");
        let messages = [(0, "a"), (1, "b"), (2, "a")].map(|(cell, text)| (CellId(cell), text.to_owned()));
        assert_eq!(group_by_message(messages), ["cells 0 and 2: a", "cell 1: b"]);
    }

    #[test]
    fn failed_wait_does_not_exit_as_lost() {
        let ended = |reason| Error::SessionEnded { operation: "acquiring a".to_owned(), reason };
        assert_eq!(
            exit_code(&ended(LossReason::Unconfirmed)),
            exit::NO_CLUSTER,
            "the cluster was unreachable"
        );
        assert_eq!(exit_code(&ended(LossReason::Ended(EndReason::Expired))), exit::FAILED);
        let unreachable =
            Error::Unavailable { operation: "acquiring a".to_owned(), last_error: "refused".to_owned() };
        assert_eq!(exit_code(&unreachable), exit::NO_CLUSTER);
        assert_eq!(exit_code(&Error::NoSpace { operation: "acquiring a".to_owned() }), exit::NO_SPACE);
    }

    #[test]
    fn label_cannot_imitate_a_principal() {
        assert_eq!(format_client("db1/77", "cert:ops"), "db1/77 as cert:ops");
        assert_eq!(format_label("db1/77 as cert:ops"), r#""db1/77 as cert:ops""#);
        assert!(format_label("db1\u{a0}as\u{a0}cert:ops").starts_with('"'));
    }
}
