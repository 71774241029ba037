//! `lockstep lock`: runs a command while holding a lock.
//!
//! Invariant: the command runs only between the grant and the end of what this process may believe in.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::ffi::OsString;
use std::future::poll_fn;
use std::num::NonZeroU16;
use std::task::Poll;
use std::time::Duration;

use clap::{ArgAction, Args};
use lockstep_client::core::{Loss, Time};
use lockstep_client::session::{Hold, Session};
use lockstep_client::{Client, Error, ErrorKind, clock};
use rustix::process::Signal;

use super::child::{self, Lease, Passed, Task};
use super::family::sees_its_own;
use super::reexec::end_by_int;
use super::{Cluster, QUIET, complain, exit, explained, outage, plain};

/// For how long nobody is told that a lock is being waited for.
const PATIENCE: Duration = Duration::from_millis(700);

/// What a withdrawn acquire has to reach its cell.
const WITHDRAWAL: Duration = Duration::from_millis(200);

/// What the end of a session has to reach its cell, which expires without that; and the last look at a lock that was not
/// granted.
const GOODBYE: Duration = Duration::from_millis(500);

/// Run a command while holding a lock.
///
/// The command's environment has LOCKSTEP_TOKEN, LOCKSTEP_FENCE (to be presented to what the lock protects),
/// LOCKSTEP_LOCK, LOCKSTEP_SESSION and LOCKSTEP_SLOT (which of the places of a semaphore it has, from 0 on: what the lock
/// protects keeps one fence for each). When the lock cannot be kept alive, the command and all that it has started get TERM a while
/// before the lock may go to somebody else, and KILL before that moment; so they do when this process is killed or stopped.
/// The lock is kept until all of them have ended. INT, TERM, HUP, QUIT, USR1, USR2 and ALRM are passed on.
///
/// Several locks are held all or none. They are taken in the order of their names, so that nobody waits in a circle. The
/// variables then tell of the lock that was named first, and LOCKSTEP_FENCE_1, LOCKSTEP_FENCE_2 and so on of each lock.
///
/// Only the fence stops what has begun a session of its own (setsid, daemons), what may not be killed (setuid programs), and
/// everything when this process and its guardian are killed together or the machine stands still.
///
/// Exit code: the command's own, or 128 and the number of the signal that ended it; 75 when the lock was not granted, 76 when
/// it was lost, 74 when the cluster's disks are full, 69 when no member of the cluster could be reached, 70 when the cluster
/// refused, 126 and 127 when the command could not be run or was not found.
#[derive(Args, Debug)]
pub(crate) struct LockArgs {
    /// The lock, /ls/<namespace>/...
    #[arg(required = true, index = 1, value_name = "NAME")]
    names: Vec<String>,
    /// Hold it together with others who hold it shared.
    #[arg(long)]
    shared: bool,
    /// Hold it as one of N at once: a semaphore. Whoever allows fewer than hold it waits.
    #[arg(long, value_name = "N", conflicts_with = "shared")]
    permits: Option<NonZeroU16>,
    /// Do not wait: exit with 75 when it is not free.
    #[arg(long = "try", conflicts_with = "wait")]
    is_try: bool,
    /// Wait for so long at most, then exit with 75; a day when not given.
    #[arg(long, value_parser = humantime::parse_duration, value_name = "DURATION")]
    wait: Option<Duration>,
    /// What others see beside the lock, such as an address; 1 KiB at most.
    #[arg(long, value_name = "TEXT")]
    show: Option<String>,
    /// How long the lock outlives this process when it dies or is cut off; 1s to 60s.
    #[arg(long, default_value = "10s", value_parser = humantime::parse_duration, value_name = "DURATION")]
    ttl: Duration,
    #[command(flatten)]
    cluster: Cluster,
    /// The command and its arguments, behind `--`.
    #[arg(required = true, last = true, index = 2, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Run a command while leading.
///
/// The leader is whoever holds the lock. The command gets what `lockstep lock` gives it; LOCKSTEP_FENCE is the term of office. `lockstep
/// observe` shows everybody who leads, and what `--show` says, such as an address.
#[derive(Args, Debug)]
#[command(
    mut_arg("names", |arg| arg.num_args(1).action(ArgAction::Set)),
    mut_arg("shared", |arg| arg.hide(true)),
    mut_arg("permits", |arg| arg.hide(true)),
)]
pub(crate) struct ElectArgs {
    /// Stand for election again when the office is lost, also through outages, instead of exiting. Not after INT, TERM or QUIT.
    #[arg(long)]
    again: bool,
    #[command(flatten)]
    lock: LockArgs,
}

pub(super) async fn elect(args: ElectArgs) -> Result<u8, Error> {
    let office = args.lock.names.join(", ");
    if args.lock.shared || args.lock.permits.is_some() {
        let what = format!("electing a leader for {office}");
        let detail = "one leads at a time; --shared and --permits are for `lockstep lock`".to_owned();
        return Err(Error::Invalid { what, detail });
    }
    // One listener for all terms, so that no signal falls between two of them.
    let mut passed = listen()?;
    loop {
        let why = match run_once(&args.lock, &mut passed).await {
            Ok(End::Lost) if args.again && !passed.is_told_to_end => "the office was lost".to_owned(),
            Ok(end) => return Ok(end.code()),
            // A cell lets nobody wait for longer than a day.
            Err(Error::TimedOut { .. }) if args.again && args.lock.wait.is_none() => continue,
            Err(error) if !args.again || matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Busy) => {
                return Err(error);
            }
            Err(error) => error.to_string(),
        };
        complain(&format!("{why}; standing for election for {office} again"));
        tokio::time::sleep(PATIENCE).await;
    }
}

/// Locks that are held together last as long as the first of them.
impl Lease for Vec<Hold> {
    fn safe_until(&self) -> Time {
        self.iter().map(Hold::safe_until).min().unwrap_or_default()
    }

    async fn lost(&self) -> Loss {
        let mut all: Vec<_> = self.iter().map(|hold| Box::pin(hold.lost())).collect();
        poll_fn(|cx| {
            all.iter_mut().map(|one| one.as_mut().poll(cx)).find(Poll::is_ready).unwrap_or(Poll::Pending)
        })
        .await
    }
}

/// How a run under the locks has ended. A command may have any exit code, also that of a loss.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Code(u8),
    Lost,
}

impl End {
    fn code(self) -> u8 {
        match self {
            End::Code(code) => code,
            End::Lost => exit::LOST,
        }
    }
}

pub(super) async fn run(args: LockArgs) -> Result<u8, Error> {
    run_once(&args, &mut listen()?).await.map(End::code)
}

fn listen() -> Result<Passed, Error> {
    Passed::new().map_err(|error| Error::Stopped { what: format!("listening to signals ({error})") })
}

async fn run_once(args: &LockArgs, passed: &mut Passed) -> Result<End, Error> {
    if !sees_its_own() {
        complain(
            "the processes that /proc shows are those of another PID namespace, so that nobody could tell when the command, \
             and all that it starts, has ended; nothing was run. Mount the right one: `unshare --mount-proc`",
        );
        return Ok(End::Code(exit::CANNOT_RUN));
    }
    let holds = tokio::select! {
        acquired = acquire_all(args) => match acquired? {
            Ok(holds) => holds,
            Err(quiet) => {
                complain(&quiet);
                return Ok(End::Code(exit::NOT_ACQUIRED));
            }
        },
        signal = passed.next() => {
            // The acquire is dropped and withdrawn; the driver needs a moment for that before the process is gone.
            tokio::time::sleep(WITHDRAWAL).await;
            if signal == Signal::INT {
                end_by_int();
            }
            return Ok(End::Code(u8::try_from(128 + signal.as_raw()).unwrap_or(exit::FAILED)));
        }
    };
    let task = Task {
        command: args.command.clone(),
        environment: environment(&args.names, &holds),
        margin: margin(holds[0].session().ttl()),
    };
    let mut is_interrupted = false;
    let mut end = match child::run(&task, &holds, passed).await {
        Ok(ended) if ended.is_stopped => End::Lost,
        Ok(ended) => {
            is_interrupted = ended.is_interrupted;
            End::Code(ended.code)
        }
        Err(error) => {
            complain(&format!("{} could not be run: {error}", args.command[0].display()));
            End::Code(if error.kind() == std::io::ErrorKind::NotFound {
                exit::NOT_FOUND
            } else {
                exit::CANNOT_RUN
            })
        }
    };
    for hold in holds.into_iter().rev() {
        end = give_back(hold, end).await;
    }
    if is_interrupted {
        end_by_int();
    }
    Ok(end)
}

/// Acquires every lock, each in a session of its own; or says that a cell grants nothing to anybody yet. What is dropped on the
/// way gives itself back.
async fn acquire_all(args: &LockArgs) -> Result<Result<Vec<Hold>, String>, Error> {
    let client = args.cluster.connect().await?;
    let until =
        args.wait.map(|wait| clock::now().plus_ms(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)));
    // A malformed name is refused before another one is waited for.
    for name in &args.names {
        client.cell(name)?;
    }
    loop {
        let mut holds = Vec::new();
        for name in BTreeSet::from_iter(&args.names) {
            match acquire(args, name, &client, until).await {
                Ok(Ok(hold)) => holds.push(hold),
                Ok(Err(quiet)) => return Ok(Err(quiet)),
                Err(error) => return Err(explained(&args.cluster, name, error).await),
            }
        }
        let Some(lost) = holds.iter().find(|hold| !hold.is_held()) else { return Ok(Ok(holds)) };
        complain(&format!("{} was lost before the command could begin; asking again", lost.name()));
    }
}

/// A process that was suspended for longer than the TTL has lost the session and the place in line, and nothing else: it
/// stands in line again.
async fn acquire(
    args: &LockArgs,
    name: &str,
    client: &Client,
    until: Option<Time>,
) -> Result<Result<Hold, String>, Error> {
    loop {
        match acquire_in_session(args, name, client, until.map(clock::until)).await {
            Err(Error::SessionEnded { reason, .. }) => {
                complain(&format!("the session is over ({reason}); waiting for {name} again"));
            }
            Err(Error::TimedOut { name, waited }) => {
                return Err(Error::TimedOut { name, waited: args.wait.unwrap_or(waited) });
            }
            outcome => return outcome,
        }
    }
}

async fn acquire_in_session(
    args: &LockArgs,
    name: &str,
    client: &Client,
    wait: Option<Duration>,
) -> Result<Result<Hold, String>, Error> {
    let session = client.open_session(name, args.ttl).await?;
    let mut acquire = session.acquire(name);
    if args.shared {
        acquire = acquire.shared();
    } else if let Some(permits) = args.permits {
        acquire = acquire.permits(permits);
    }
    if let Some(data) = &args.show {
        acquire = acquire.data(data.as_str());
    }
    if args.is_try {
        acquire = acquire.try_once();
    } else if let Some(wait) = wait {
        acquire = acquire.wait(wait);
    }
    let granted = acquire.into_future();
    let guard = tokio::select! {
        guard = granted => guard,
        never = tell_how_it_stands(client, name, &session) => match never {},
    };
    match guard {
        Ok(guard) => Ok(Ok(guard)),
        Err(error) => {
            let is_in_vain = matches!(error, Error::Held { .. } | Error::TimedOut { .. });
            let seen = async { is_in_vain && client.get(name).await.is_ok_and(|lock| lock.is_quiet) };
            // Neither is waited for when the cell does not answer: what was to be waited for is over, and the session
            // expires by itself and holds nothing.
            let (_, is_quiet) = tokio::join!(
                tokio::time::timeout(GOODBYE, session.close()),
                tokio::time::timeout(GOODBYE, seen)
            );
            if is_quiet.unwrap_or(false) {
                return Ok(Err(format!("{name} was not granted: its cell {QUIET}; nothing is held")));
            }
            Err(error)
        }
    }
}

/// Tells somebody who waits, and may be wondering, what for.
async fn tell_how_it_stands(client: &Client, name: &str, session: &Session) -> Infallible {
    // An acknowledged session is safe for its TTL from then on, less a margin that nobody who waits would miss.
    let ttl_ns = u64::try_from(session.ttl().as_nanos()).unwrap_or(u64::MAX);
    let heard = || Time(session.safe_until().0.saturating_sub(ttl_ns));
    let doing = format!("still waiting for {name}");
    let (never, ()) = tokio::join!(outage::tell(client, name, &doing, heard), tell_who_holds(client, name));
    match never {}
}

/// Says what is being waited for.
async fn tell_who_holds(client: &Client, name: &str) {
    tokio::time::sleep(PATIENCE).await;
    if let Ok(lock) = client.get(name).await {
        if lock.is_quiet {
            return complain(&format!("waiting for {name}; its cell {QUIET}"));
        }
        let ahead = lock.waiters_total.saturating_sub(1);
        let holder =
            lock.holders.first().map_or("nobody any more".to_owned(), |holder| plain(&holder.client_id));
        let line = if ahead == 0 { String::new() } else { format!(", {ahead} more wait") };
        complain(&format!("waiting for {name}; it is held by {holder}{line}"));
    }
}

/// The variables of each lock, numbered as the locks were named; those of the first lock without a number, too.
fn environment(names: &[String], holds: &[Hold]) -> Vec<(String, String)> {
    let mut all = Vec::new();
    for (number, name) in (1..).zip(names) {
        let hold = holds.iter().find(|hold| hold.name() == name).expect("every name is held");
        for (variable, value) in variables(hold) {
            all.extend((number == 1).then(|| (variable.to_owned(), value.clone())));
            all.push((format!("{variable}_{number}"), value));
        }
    }
    all
}

fn variables(guard: &Hold) -> Vec<(&'static str, String)> {
    // A guard that is not safe shows no token; the command is stopped at once then, and must not find one either.
    let number =
        |token: Option<lockstep_wire::FencingToken>| token.map_or(String::new(), |it| it.to_string());
    vec![
        ("LOCKSTEP_TOKEN", number(guard.token())),
        ("LOCKSTEP_FENCE", number(guard.fence())),
        ("LOCKSTEP_LOCK", guard.name().to_owned()),
        ("LOCKSTEP_SESSION", guard.session().id().to_string()),
        ("LOCKSTEP_SLOT", guard.slot().to_string()),
    ]
}

/// How long before the deadline the command is told to stop: a fifth of the TTL, 3 s at most. Beats come every third of the TTL, so
/// that at least one full retry has failed by then.
fn margin(ttl: Duration) -> Duration {
    (ttl / 5).min(Duration::from_secs(3))
}

/// Releases the lock and closes the session; a lock that was lost before the command had ended is worth its own code.
async fn give_back(guard: Hold, mut end: End) -> End {
    let session = guard.session().clone();
    // After the deadline there is nothing left to release.
    let patience = guard.safe_for().max(WITHDRAWAL);
    let name = guard.name().to_owned();
    match tokio::time::timeout(patience, guard.release()).await {
        Ok(Ok(())) => {}
        Ok(Err(_)) | Err(_) if end == End::Lost => {}
        Ok(Err(error)) => {
            complain(&error.to_string());
            if matches!(error, Error::Stale { .. } | Error::SessionEnded { .. }) {
                end = End::Lost;
            }
        }
        Err(_) => {
            complain(&format!("the release of {name} was not confirmed; it is free when its TTL is over"))
        }
    }
    // The cell ends a session that it does not hear of; its lock was released above or goes with it.
    let _ = tokio::time::timeout(GOODBYE, session.close()).await;
    end
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_has_time_to_stop_in_proportion_to_the_ttl() {
        assert_eq!(margin(Duration::from_secs(1)), Duration::from_millis(200));
        assert_eq!(margin(Duration::from_secs(10)), Duration::from_secs(2));
        assert_eq!(margin(Duration::from_secs(60)), Duration::from_secs(3));
    }
}
