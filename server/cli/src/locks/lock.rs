//! `lockstep lock` and `lockstep elect`: run a command while holding a lock.
//!
//! Invariant: the command runs only between the grant and the client's local deadline.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::ffi::OsString;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use clap::{ArgAction, Args};
use lockstep_client::admin::cluster_at;
use lockstep_client::clock::Time;
use lockstep_client::session::{Condition, Hold, Session};
use lockstep_client::{Client, EndReason, Error, ErrorKind, LossReason, clock};
use lockstep_inspect::status::diagnose;
use lockstep_wire::Status;
use rustix::process::Signal;
use tokio::sync::OnceCell;

use super::acquire::{AcquireArgs, NOTICE_DELAY, report_nesting, report_wait};
use super::outage;
use crate::connection::ClusterArgs;
use crate::exit;
use crate::output::{defer_stderr, print_stderr};
use crate::process::child::{self, Holds, RunError, Task};
use crate::process::daemons::reap_daemons;
use crate::process::process_tree::proc_matches_pid_namespace;
use crate::process::reexec::exit_with_sigint;
use crate::process::signals::ForwardedSignals;
use crate::process::supervisor::signal_exit_code;

/// Time allowed for a cancellation to reach the cell.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(200);

/// Timeout for best-effort calls on exit: closing the session and checking why a lock was not granted.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Delay before another attempt at an acquire, after an outage or a refusal by a quota or a full cell.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long a cell has to show that it is healthy after a missed renewal.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Run a command while holding a lock.
///
/// The command's environment contains LOCKSTEP_LOCK, LOCKSTEP_SESSION, LOCKSTEP_TOKEN, LOCKSTEP_FENCE and
/// LOCKSTEP_SLOT. Pass LOCKSTEP_FENCE to the protected resource. LOCKSTEP_SLOT is the 0-based semaphore slot;
/// the resource should track one fence per slot.
///
/// The lock is held until the command and all its descendants exit, except for daemons. If the session cannot be
/// renewed, or this process is killed or stopped, they receive SIGTERM and then SIGKILL before the session
/// expires. Without renewals, SIGTERM comes a fifth of the TTL (at most 3s) before the local deadline, and
/// SIGKILL when a tenth of that time is left.
///
/// The signals TERM, HUP, USR1, USR2 and ALRM are forwarded to the command, and INT and QUIT to its process
/// group. Once it exits after INT, QUIT or TERM, dies of any signal, or exits with a code above 128, its
/// remaining processes receive SIGTERM. Orphans in other sessions receive SIGKILL one TTL later. After any other
/// exit, processes in other sessions are named, and keep running without the lock. However, any failure or stop
/// ends each session whose `su` or `runuser` had run for over 1s, and was alive within the last 5s.
///
/// The command is also stopped before --max-hold. After `lockstep revoke` without --force, it receives
/// SIGTERM, and the lock stays held until it exits.
///
/// If the command has exited, and only processes that cannot be signalled remain (sudo), they keep the lock.
/// After INT, QUIT, TERM or a revoke, this process waits 60s for them, exits with 76, and lets the lock expire.
///
/// With several names, the command runs only once all locks are held. They are acquired in name order to
/// avoid deadlock. LOCKSTEP_FENCE_1, LOCKSTEP_FENCE_2 and so on follow argument order, and the unnumbered
/// variables describe the first lock.
///
/// Work can outlive the lock if it does not descend from the command (ssh, podman run), if it is a daemon (an
/// orphan in its own session), if it cannot be signalled (sudo), if lockstep and its supervisor are both killed
/// or stopped (the kernel's OOM killer can take both), or if the machine pauses. Only fencing protects the
/// resource in those cases.
///
/// Exits with the command's exit code, or 128+N if signal N killed it. Other exit codes: 69 cluster
/// unreachable; 70 request rejected or outcome unknown; 74 cluster out of disk space;
/// 75 lock not acquired; 76 lock lost or revoked, or a signal has stopped the processes that a successful command
/// had left; 77 permission denied; 126 command not executable; 127 command not found.
#[derive(Args, Debug)]
pub struct LockArgs {
    /// One or more lock names (/ls/<namespace>/...)
    #[arg(required = true, index = 1, value_name = "NAME")]
    names: Vec<String>,
    #[command(flatten)]
    options: AcquireArgs,
    /// Session TTL: about how long the lock stays held after a crash or partition (1s to 60s).
    #[arg(long, default_value = "10s", value_parser = humantime::parse_duration, value_name = "DURATION")]
    ttl: Duration,
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Command to run, with its arguments.
    #[arg(required = true, last = true, index = 2, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Campaign in an election and run a command as the leader.
///
/// The leader is the holder of the named lock. The command runs as under `lockstep lock`, and LOCKSTEP_FENCE
/// identifies the leadership term. Use `lockstep observe` to follow the leader and its `--value`.
#[derive(Args, Debug)]
#[command(
    mut_arg("names", |arg| arg.num_args(1).action(ArgAction::Set)),
    mut_arg("names", |arg| arg.help("Election lock name (/ls/<namespace>/...)")),
    mut_arg("shared", |arg| arg.hide(true)),
    mut_arg("permits", |arg| arg.hide(true)),
)]
pub struct ElectArgs {
    /// Campaign again after losing leadership or after an outage, until SIGINT, SIGTERM or SIGQUIT.
    ///
    /// While it waits, it ignores SIGUSR1, SIGUSR2 and SIGALRM, and also SIGHUP unless its terminal has closed.
    ///
    /// Exits with 70 if a different cluster takes over the endpoints, because its fences may be lower, or if
    /// a term's fence is not above the previous one. Exits with 76 if it cannot confirm that the command has
    /// ended.
    #[arg(long)]
    again: bool,
    #[command(flatten)]
    lock: LockArgs,
}

pub(crate) async fn elect(args: ElectArgs) -> Result<u8, Error> {
    defer_stderr();
    let election = args.lock.names.join(", ");
    if args.lock.options.shared || args.lock.options.permits.is_some() {
        let operation = format!("electing a leader for {election}");
        let detail =
            "an election has a single leader; use `lockstep lock` for --shared and --permits".to_owned();
        return Err(Error::Invalid { operation, detail });
    }
    // Reuse the listener across terms so that no signal is missed between them.
    let mut signals = listen()?;
    signals.is_standby = args.again;
    // This process outlives each term's supervisor, and so becomes the parent of the daemons that a stop spares.
    tokio::spawn(reap_daemons());
    // Reuse the client too. It knows the current members, and rejects a different cluster, whose fences would
    // start over.
    let client = OnceCell::new();
    let mut last_fence = 0;
    loop {
        let reason = match run_once(&args.lock, &client, &mut signals, &mut last_fence).await {
            Ok(RunOutcome::Lost) if args.again && !signals.is_terminating => "leadership lost".to_owned(),
            Ok(outcome) => return Ok(outcome.code()),
            // The server limits a wait to 24 hours.
            Err(Error::TimedOut { .. }) if args.again && args.lock.options.wait().is_none() => continue,
            Err(error) if !args.again || matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Busy) => {
                return Err(error);
            }
            Err(error) => error.to_string(),
        };
        print_stderr(&format!("{reason}; campaigning for {election} again"));
        tokio::time::sleep(NOTICE_DELAY).await;
    }
}

/// A set of locks is valid until the earliest deadline.
impl Holds for Vec<Hold> {
    fn is_release_requested(&self) -> bool {
        self.iter().any(Hold::is_release_requested)
    }

    fn safe_until(&self) -> Time {
        self.iter().map(Hold::safe_until).min().unwrap_or_default()
    }

    async fn lost(&self) -> LossReason {
        let mut all: Vec<_> = self.iter().map(|hold| Box::pin(hold.lost())).collect();
        poll_fn(|cx| {
            all.iter_mut().map(|one| one.as_mut().poll(cx)).find(Poll::is_ready).unwrap_or(Poll::Pending)
        })
        .await
    }
}

/// The result of one run. `Lost` is separate because the command itself may exit with `exit::LOST`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RunOutcome {
    Code(u8),
    Lost,
}

impl RunOutcome {
    fn code(self) -> u8 {
        match self {
            RunOutcome::Code(code) => code,
            RunOutcome::Lost => exit::LOST,
        }
    }
}

pub(crate) async fn run(args: LockArgs) -> Result<u8, Error> {
    defer_stderr();
    if args.options.min_hold.is_some() && args.names.len() > 1 {
        let operation = format!("acquiring {}", args.names.join(", "));
        return Err(Error::Invalid { operation, detail: "--min-hold requires a single lock".to_owned() });
    }
    run_once(&args, &OnceCell::new(), &mut listen()?, &mut 0).await.map(RunOutcome::code)
}

fn listen() -> Result<ForwardedSignals, Error> {
    ForwardedSignals::new()
        .map_err(|error| Error::Stopped { operation: format!("installing signal handlers ({error})") })
}

/// `last_fence` is the first lock's fence in the previous run, or 0.
async fn run_once(
    args: &LockArgs,
    client: &OnceCell<Client>,
    signals: &mut ForwardedSignals,
    last_fence: &mut u64,
) -> Result<RunOutcome, Error> {
    if !proc_matches_pid_namespace() {
        print_stderr(
            "cannot run the command: /proc belongs to another PID namespace, so its processes cannot \
             be tracked. Remount /proc, for example with `unshare --mount-proc`",
        );
        return Ok(RunOutcome::Code(exit::CANNOT_RUN));
    }
    let holds = tokio::select! {
        acquired = acquire_all(args, client) => acquired?,
        signal = signals.cancelled() => {
            // Dropping the acquire cancels it. Give the driver time to send the cancellation before exiting.
            tokio::time::sleep(CANCEL_TIMEOUT).await;
            if signal == Signal::INT {
                exit_with_sigint();
            }
            return Ok(RunOutcome::Code(signal_exit_code(signal.as_raw())));
        }
    };
    let fence = holds[0].fence().ok().map(|fence| fence.0);
    if let Some(fence) = fence.filter(|fence| fence <= last_fence) {
        let mut outcome = RunOutcome::Code(outage::report_reset(holds[0].name(), *last_fence, fence));
        for hold in holds {
            outcome = release(hold, outcome).await;
        }
        return Ok(outcome);
    }
    *last_fence = fence.unwrap_or(*last_fence);
    let max_hold = args.options.max_hold.filter(|limit| !limit.is_zero()).unwrap_or(Duration::MAX);
    let task = Task {
        command: args.command.clone(),
        environment: environment(&args.names, &holds),
        margin: margin(holds[0].session().ttl().min(max_hold)),
        ttl: holds[0].session().ttl(),
    };
    let mut is_interrupted = false;
    let mut outcome = match child::run(&task, &holds, signals).await {
        Ok(finished) if finished.is_stopped => {
            // The supervisor acts slightly ahead of the margin.
            let is_max_hold =
                holds.iter().any(|hold| clock::until(hold.max_hold_deadline()) <= 2 * task.margin);
            if is_max_hold {
                print_stderr("the command was stopped because it reached --max-hold");
            } else if let (Some(client), Some(hold)) =
                (client.get(), holds.iter().min_by_key(|it| it.safe_until()))
                && clock::until(hold.session().safe_until()) <= 2 * task.margin
            {
                report_missed_renewal(client, hold).await;
            }
            if finished.is_overdue && !is_max_hold && !finished.has_yielded {
                // The release alone would look like an orderly exit in the history and the metrics.
                holds.iter().for_each(|hold| hold.session().report_loss());
            }
            if args.options.lock_delay.is_some() {
                holds.iter().for_each(Hold::abandon);
            }
            RunOutcome::Lost
        }
        Ok(finished) if finished.has_yielded => RunOutcome::Lost,
        Ok(finished) => {
            is_interrupted = finished.is_interrupted;
            RunOutcome::Code(finished.code)
        }
        Err(RunError::MayBeRunning) => {
            print_stderr(
                "the command may still be running, so no lock is released before its session expires; \
                 after that, only fencing protects the resource",
            );
            // Dropping the holds would release them. Their keep-alives end with this process, so the outcome
            // must not be `Lost`, after which an election campaigns again.
            std::mem::forget(holds);
            return Ok(RunOutcome::Code(exit::LOST));
        }
        Err(RunError::TooLate) => {
            print_stderr("the command was not started, because the lock was lost or about to expire");
            RunOutcome::Lost
        }
        Err(RunError::Cancelled(signal)) => {
            is_interrupted = signal == Signal::INT;
            RunOutcome::Code(signal_exit_code(signal.as_raw()))
        }
        Err(RunError::Start(error)) => {
            print_stderr(&format!("cannot run {}: {error}", args.command[0].display()));
            RunOutcome::Code(if error.kind() == std::io::ErrorKind::NotFound {
                exit::NOT_FOUND
            } else {
                exit::CANNOT_RUN
            })
        }
    };
    for hold in holds.into_iter().rev() {
        outcome = release(hold, outcome).await;
    }
    if is_interrupted {
        exit_with_sigint();
    }
    Ok(outcome)
}

/// Blames the cell only if it fails a probe, because a pause of this process also looks like a missing reply.
async fn report_missed_renewal(client: &Client, hold: &Hold) {
    let name = hold.name();
    let Ok(cause) = client.last_error(name).await else { return };
    // The driver has answered, so it has also published why the session ended.
    if hold.session().condition() == Condition::Ended(LossReason::Ended(EndReason::Revoked)) {
        return;
    }
    if let Ok(Ok(_)) = tokio::time::timeout(PROBE_TIMEOUT, client.get(name)).await {
        print_stderr(
            "the session was not renewed in time, but the cluster responds now; this process was paused, or \
             the outage was brief. A longer --ttl tolerates both",
        );
    } else {
        print_stderr(&format!("the session could not be renewed: {cause}"));
    }
}

/// Acquires each lock in its own session. On failure, dropping the earlier holds releases them.
async fn acquire_all(args: &LockArgs, client: &OnceCell<Client>) -> Result<Vec<Hold>, Error> {
    let client = client.get_or_try_init(|| args.cluster.connect_for(&args.names[0])).await?;
    let deadline = args
        .options
        .wait()
        .map(|wait| clock::now().plus_ms(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)));
    // Validate all names before waiting for any lock.
    for name in &args.names {
        client.cell(name).await?;
    }
    let mut wait = Wait { deadline, has_started: false };
    loop {
        let mut holds = Vec::new();
        for name in BTreeSet::from_iter(&args.names) {
            match acquire(args, name, client, &mut wait).await {
                Ok(hold) => holds.push(hold),
                Err(error) => return Err(diagnose(&args.cluster, name, error).await),
            }
        }
        let Some(lost) = holds.iter().find(|hold| !hold.is_held()) else { return Ok(holds) };
        print_stderr(&format!("{} was lost before the command started; retrying", lost.name()));
    }
}

/// The wait for all locks of one run.
struct Wait {
    /// The end of an explicit `--wait`.
    deadline: Option<Time>,
    /// The cluster has opened a session, and the wait had time left then.
    has_started: bool,
}

/// Acquires one lock, rejoining the wait queue if the session ends, for example after a suspend longer than
/// the TTL. A quota is retried until the deadline. Once an explicit wait has started, so is an outage.
async fn acquire(args: &LockArgs, name: &str, client: &Client, wait: &mut Wait) -> Result<Hold, Error> {
    let deadline = wait.deadline;
    let time_left = || deadline.map_or(Duration::MAX, clock::until);
    let mut is_quota_reported = false;
    loop {
        let result = match client.open_session(name, args.ttl).await {
            Ok(session) => {
                wait.has_started |= !time_left().is_zero();
                acquire_in_session(args, name, client, session, time_left()).await
            }
            Err(error) => Err(error),
        };
        match result {
            Err(Error::Unavailable { last_error, .. } | Error::OutcomeUnknown { last_error, .. })
                if wait.has_started && deadline.is_some() =>
            {
                // No command ran, so an acquire of unknown outcome is only an outage.
                if time_left().is_zero() || are_credentials_refused(&args.cluster).await {
                    return Err(Error::Unavailable { operation: format!("acquiring {name}"), last_error });
                }
                tokio::time::sleep(RETRY_DELAY.min(time_left())).await;
            }
            Err(Error::SessionEnded { reason, .. }) => {
                print_stderr(&format!("session ended ({reason}); waiting for {name} again"));
            }
            Err(Error::Rejected { status: Status::QuotaExceeded, detail, .. }) if !time_left().is_zero() => {
                if !std::mem::replace(&mut is_quota_reported, true) {
                    print_stderr(&format!("waiting for {name}; {detail}"));
                }
                tokio::time::sleep(RETRY_DELAY.min(time_left())).await;
            }
            Err(Error::WrongCell { .. }) => {
                print_stderr(&format!("the namespace of {name} was moved; waiting for it again"))
            }
            Err(Error::TimedOut { name, waited, grace_left_ms, state }) => {
                let waited = args.options.wait().unwrap_or(waited);
                return Err(Error::TimedOut { name, waited, grace_left_ms, state });
            }
            outcome => return outcome,
        }
    }
}

/// A client that has connected before treats refused credentials as an outage, so this asks as a new one.
async fn are_credentials_refused(cluster: &ClusterArgs) -> bool {
    let reply =
        cluster_at(&cluster.endpoints, cluster.expected_id, PROBE_TIMEOUT, &cluster.credentials).await;
    matches!(reply, Err(Error::Rejected { status: Status::Unauthenticated, .. }))
}

async fn acquire_in_session(
    args: &LockArgs,
    name: &str,
    client: &Client,
    session: Session,
    wait: Duration,
) -> Result<Hold, Error> {
    let granted = args.options.lock(client, name).wait(wait).acquire_in(&session);
    let guard = tokio::select! {
        guard = granted => guard,
        never = report_wait_status(client, name, &session) => match never {},
    };
    if wait < NOTICE_DELAY && matches!(guard, Err(Error::Busy { .. } | Error::TimedOut { .. })) {
        report_nesting(name);
    }
    if guard.is_err() {
        // Best effort: the empty session expires on its own.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, session.close()).await;
    }
    guard
}

/// Reports the current holder and any outage while the acquire waits.
async fn report_wait_status(client: &Client, name: &str, session: &Session) -> Infallible {
    // `safe_until - ttl` approximates the last acknowledged keep-alive. The safety margin is negligible here.
    let ttl_ns = u64::try_from(session.ttl().as_nanos()).unwrap_or(u64::MAX);
    let last_contact = || Time(session.safe_until().0.saturating_sub(ttl_ns));
    let silence = || Duration::from_nanos(clock::now().0.saturating_sub(last_contact().0));
    let activity = format!("still waiting for {name}");
    let (never, ()) =
        tokio::join!(outage::report(client, name, &activity, silence, drop), report_wait(client, name));
    match never {}
}

/// Builds each lock's variables, numbered in argument order. The first lock also gets unnumbered ones.
fn environment(names: &[String], holds: &[Hold]) -> Vec<(String, String)> {
    let mut all = Vec::new();
    for (number, name) in (1..).zip(names) {
        let hold = holds.iter().find(|hold| hold.name() == name).expect("every name is held");
        for (variable, value) in variables(hold) {
            if number == 1 {
                all.push((variable.to_owned(), value.clone()));
            }
            all.push((format!("{variable}_{number}"), value));
        }
    }
    all
}

fn variables(guard: &Hold) -> Vec<(&'static str, String)> {
    // A hold past its deadline exposes no token. The command is then not started.
    let number =
        |token: Result<lockstep_wire::FencingToken, Error>| token.map_or(String::new(), |it| it.to_string());
    vec![
        ("LOCKSTEP_TOKEN", number(guard.token())),
        ("LOCKSTEP_FENCE", number(guard.fence())),
        ("LOCKSTEP_LOCK", guard.name().to_owned()),
        ("LOCKSTEP_SESSION", guard.session().id().to_string()),
        ("LOCKSTEP_SLOT", guard.slot().to_string()),
    ]
}

/// Returns how long before the deadline to send SIGTERM. Keep-alives are sent every `ttl / 3`, so at least
/// one full retry has failed by then.
fn margin(ttl: Duration) -> Duration {
    (ttl / 5).min(Duration::from_secs(3))
}

/// Releases the lock and closes its session. Returns `Lost` if the lock turns out to have been lost.
async fn release(guard: Hold, mut outcome: RunOutcome) -> RunOutcome {
    let session = guard.session().clone();
    // After the deadline there is nothing left to release.
    let timeout = clock::until(guard.safe_until()).max(CANCEL_TIMEOUT);
    let name = guard.name().to_owned();
    match tokio::time::timeout(timeout, guard.release()).await {
        Ok(Ok(())) => {}
        Ok(Err(_)) | Err(_) if outcome == RunOutcome::Lost => {}
        Ok(Err(error)) => {
            print_stderr(&error.to_string());
            if matches!(error, Error::Stale { .. } | Error::SessionEnded { .. }) {
                outcome = RunOutcome::Lost;
            }
        }
        Err(_) => print_stderr(&format!(
            "release of {name} was not confirmed; the lock is freed when its TTL expires"
        )),
    }
    // If the close fails, the session expires and releases any remaining hold.
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, session.close()).await;
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn margin_scales_with_ttl() {
        assert_eq!(margin(Duration::from_secs(1)), Duration::from_millis(200));
        assert_eq!(margin(Duration::from_secs(10)), Duration::from_secs(2));
        assert_eq!(margin(Duration::from_secs(60)), Duration::from_secs(3));
    }
}
