//! Tests of the holder and its supervisor, in one process.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

use lockstep_local::latency::{checks_latency, latency_limit};
use lockstep_wire::reply::EndReason;
use tokio::sync::watch;

use super::super::supervisor::{SupervisorOptions, supervise};
use super::*;

struct FakeHolds {
    safe_until: AtomicU64,
    lost: watch::Sender<Option<LossReason>>,
}

impl FakeHolds {
    fn expire_in(&self, ms: u64) {
        self.safe_until.store(clock::now().plus_ms(ms).0, Ordering::Relaxed);
    }

    fn lasting(ms: u64) -> FakeHolds {
        let until = clock::now().plus_ms(ms);
        FakeHolds { safe_until: AtomicU64::new(until.0), lost: watch::Sender::new(None) }
    }
}

/// Checks when the command last ran. The time at which it is reaped also depends on the machine's load.
fn assert_last_write_by(file: &Path, deadline: Time, slack_ms: u64) {
    let modified = file.metadata().unwrap().modified().unwrap();
    let overdue = Duration::from_nanos(clock::now().0.saturating_sub(deadline.0));
    let slack = latency_limit(Duration::from_millis(slack_ms));
    assert!(modified.elapsed().unwrap_or_default() + slack >= overdue, "the command outlived the deadline");
}

/// Waits for the command to create a file.
async fn created(file: &Path) {
    let start = Instant::now();
    while !file.exists() {
        assert!(start.elapsed() < Duration::from_secs(20), "{} was not created", file.display());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Runs a script in `directory`. Calls `on_ready` once the script has created the file `ready`, so that a
/// slow start cannot let a signal arrive before the script's traps are set.
async fn run_script(
    directory: &Path,
    mut task: Task,
    on_ready: impl AsyncFnOnce(&FakeHolds),
) -> (Outcome, FakeHolds) {
    task.command.current_dir(directory);
    let holds = FakeHolds::lasting(60_000);
    let mut forwarded = ForwardedSignals::new().unwrap();
    let (outcome, ()) = tokio::join!(run(task, &holds, &mut forwarded), async {
        created(&directory.join("ready")).await;
        on_ready(&holds).await;
    });
    (outcome.unwrap(), holds)
}

impl Holds for FakeHolds {
    fn is_release_requested(&self) -> bool {
        false
    }
    fn safe_until(&self) -> Time {
        Time(self.safe_until.load(Ordering::Relaxed))
    }
    async fn lost(&self) -> LossReason {
        let mut lost = self.lost.subscribe();
        let lost = lost.wait_for(Option::is_some).await.expect("sender is alive");
        lost.expect("checked by wait_for")
    }
}

/// A command and its SIGTERM margin.
struct Task {
    command: Command,
    margin: Duration,
}

fn shell(script: &str, margin_ms: u64) -> Task {
    let mut command = Command::new("sh");
    command.args(["-c", script]).env("LOCKSTEP_TOKEN", "7");
    Task { command, margin: Duration::from_millis(margin_ms) }
}

fn options(margin: Duration) -> SupervisorOptions {
    SupervisorOptions { margin, ..SupervisorOptions::default() }
}

/// Runs the supervisor in-process.
async fn run(
    Task { command, margin }: Task,
    holds: &FakeHolds,
    forwarded: &mut ForwardedSignals,
) -> Result<Outcome, RunError> {
    let (local, remote) = UnixStream::pair()?;
    let (outcome, supervised) =
        tokio::join!(monitor(local, margin, holds, forwarded), supervise(remote, command, options(margin)));
    supervised?;
    outcome
}

#[tokio::test]
async fn command_sees_token_and_exit_code_is_returned() {
    let outcome = run(
        shell("exit $LOCKSTEP_TOKEN", 100),
        &FakeHolds::lasting(60_000),
        &mut ForwardedSignals::new().unwrap(),
    )
    .await
    .unwrap();
    assert_eq!(
        outcome,
        Outcome { code: 7, is_interrupted: false, is_stopped: false, is_overdue: false, has_yielded: false }
    );
    let outcome =
        run(shell("kill -9 $$", 100), &FakeHolds::lasting(60_000), &mut ForwardedSignals::new().unwrap())
            .await
            .unwrap();
    assert_eq!(
        outcome,
        Outcome {
            code: 137,
            is_interrupted: false,
            is_stopped: false,
            is_overdue: false,
            has_yielded: false
        }
    );
}

#[tokio::test]
async fn sigterm_is_sent_one_margin_before_deadline() {
    let directory = tempfile::tempdir().unwrap();
    let task = shell("trap 'exit 9' TERM; : > ready; while :; do sleep 0.01; done", 30_000);
    let (outcome, holds) = run_script(directory.path(), task, async |holds| holds.expire_in(30_600)).await;
    assert_eq!(
        outcome,
        Outcome { code: 9, is_interrupted: false, is_stopped: true, is_overdue: true, has_yielded: false }
    );
    let left = clock::until(holds.safe_until());
    let delay = Duration::from_secs(30).checked_sub(left).expect("SIGTERM was sent early");
    assert!(delay <= latency_limit(Duration::from_secs(5)), "{delay:?}");
}

#[tokio::test]
async fn group_ignoring_sigterm_is_killed_by_deadline() {
    let directory = tempfile::tempdir().unwrap();
    let activity = directory.path().join("ready");
    let task = shell("trap '' TERM; (while :; do echo x >> ready; sleep 0.01; done) & wait", 200);
    let (outcome, holds) = run_script(directory.path(), task, async |holds| holds.expire_in(700)).await;
    assert_eq!(
        outcome,
        Outcome { code: 137, is_interrupted: false, is_stopped: true, is_overdue: true, has_yielded: false }
    );
    assert_last_write_by(&activity, holds.safe_until(), 100);
    let size = std::fs::metadata(&activity).unwrap().len();
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(std::fs::metadata(&activity).unwrap().len(), size, "grandchild is still running");
}

#[tokio::test]
async fn command_keeps_running_while_hold_is_renewed() {
    // Without renewals, SIGTERM would arrive after 1.8 s.
    let holds = FakeHolds::lasting(2_000);
    let renew = async {
        for _ in 0..400 {
            tokio::time::sleep(Duration::from_millis(50)).await;
            holds.expire_in(latency_limit(Duration::from_secs(2)).as_secs() * 1_000);
        }
    };
    let mut forwarded = ForwardedSignals::new().unwrap();
    let outcome = tokio::select! {
        outcome = run(shell("sleep 2.2; exit 3", 200), &holds, &mut forwarded) => outcome,
        () = renew => panic!("the command did not exit"),
    };
    assert_eq!(
        outcome.unwrap(),
        Outcome { code: 3, is_interrupted: false, is_stopped: false, is_overdue: false, has_yielded: false }
    );
}

#[tokio::test]
async fn lost_lock_kills_command_immediately() {
    let directory = tempfile::tempdir().unwrap();
    let lose = async |holds: &FakeHolds| {
        holds.lost.send_replace(Some(LossReason::Ended(EndReason::Revoked)));
    };
    let script =
        format!("trap '' TERM; : > ready; sleep {}", latency_limit(Duration::from_secs(5)).as_secs());
    let (outcome, _) = run_script(directory.path(), shell(&script, 200), lose).await;
    assert_eq!(
        outcome,
        Outcome { code: 137, is_interrupted: false, is_stopped: true, is_overdue: false, has_yielded: false }
    );
}

/// The shell exits on SIGTERM, while its child shuts down slowly.
#[tokio::test]
async fn whole_group_gets_full_margin_and_is_awaited() {
    let directory = tempfile::tempdir().unwrap();
    let done = directory.path().join("done");
    let slow = "trap 'sleep 0.4; touch done; exit' TERM; : > ready; while :; do sleep 0.01; done";
    let task = shell(&format!("sh -c \"{slow}\"; true"), 10_000);
    let (outcome, _) = run_script(directory.path(), task, async |holds| holds.expire_in(10_000)).await;
    assert!(outcome.is_stopped && done.exists(), "{outcome:?}: killed before it finished shutting down");

    let task = shell(&format!("(sleep 0.5; touch {}2) & exit 3", done.display()), 100);
    let outcome =
        run(task, &FakeHolds::lasting(60_000), &mut ForwardedSignals::new().unwrap()).await.unwrap();
    assert_eq!(
        outcome,
        Outcome { code: 3, is_interrupted: false, is_stopped: false, is_overdue: false, has_yielded: false }
    );
    assert!(directory.path().join("done2").exists(), "the lock would have been released too early");
}

#[tokio::test]
async fn holder_exit_stops_command_by_last_deadline() {
    let directory = tempfile::tempdir().unwrap();
    let activity = directory.path().join("activity");
    let got_term = directory.path().join("got-term");
    let (mut local, remote) = UnixStream::pair().unwrap();
    local.write_all(Request::Deadline(clock::now().plus_ms(60_000)).to_string().as_bytes()).await.unwrap();
    // With no margin, only the holder's exit can cause a SIGTERM.
    let Task { mut command, margin } =
        shell("trap ': > got-term' TERM; while :; do echo x >> activity; sleep 0.01; done", 0);
    command.current_dir(directory.path());
    let leave = async {
        created(&activity).await;
        // The shell must run its trap before this deadline.
        let until = clock::now().plus_ms(if checks_latency() { 1_500 } else { 5_000 });
        local.write_all(Request::Deadline(until).to_string().as_bytes()).await.unwrap();
        drop(local);
        until
    };
    let (supervised, until) = tokio::join!(supervise(remote, command, options(margin)), leave);
    supervised.unwrap();
    assert!(got_term.exists(), "SIGTERM was not delivered");
    assert_last_write_by(&activity, until, 50);
}

#[tokio::test]
async fn missing_command_is_an_error() {
    let task = Task { command: Command::new("/nonexistent/command"), margin: Duration::from_millis(100) };
    let error =
        run(task, &FakeHolds::lasting(60_000), &mut ForwardedSignals::new().unwrap()).await.unwrap_err();
    assert!(matches!(&error, RunError::Start(error) if error.kind() == io::ErrorKind::NotFound), "{error:?}");
}

/// The deadline can pass before a slow supervisor reads it.
#[tokio::test]
async fn supervisor_starts_no_command_that_it_would_have_to_stop() {
    let soon = clock::now().plus_ms(1_000);
    for first in [Request::Deadline(clock::now()), Request::Deadline(soon), Request::Kill] {
        let (mut local, remote) = UnixStream::pair().unwrap();
        local.write_all(first.to_string().as_bytes()).await.unwrap();
        let Task { command, margin } = shell("true", 1_000);
        supervise(remote, command, options(margin)).await.unwrap();
        let line = BufReader::new(local).lines().next_line().await.unwrap();
        assert_eq!(line.as_deref().and_then(Report::parse), Some(Report::TooLate), "{first:?}");
    }
}
