//! A command that runs while a lock is held, and not a moment longer: the side of whoever holds the lock.
//!
//! The command is the guardian's (`guardian.rs`), which ends it with the lock whatever becomes of this process. Invariant:
//! the guardian knows until when the lock lasts, and this process does not give the lock back before the guardian has said
//! that nobody of the command's group is left.

use std::ffi::OsString;
use std::fs::File;
use std::future::poll_fn;
use std::io::{self, IsTerminal};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::task::Poll;
use std::time::Duration;

use lockstep_client::core::{Loss, Time};
use rustix::net::sockopt::socket_peercred;
use rustix::process::{Pid, Signal, getpid};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::OwnedWriteHalf;
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{Signal as Signals, SignalKind, signal};

use super::family::{inherit_orphans, kill_all, own_group};
use super::guardian::{Order, Report};
use super::{complain, exit};

/// How often the guardian is told until when the lock lasts, at least.
const LOOK: Duration = Duration::from_millis(250);
/// How long the guardian may take to report for duty.
const START_MAX: Duration = Duration::from_secs(10);
/// The signals that end a wait, and are passed on to a command that runs.
const PASSED: [Signal; 7] =
    [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2, Signal::ALARM];

/// The lock under which a command runs.
pub(super) trait Lease {
    /// Until when it is held if nothing more is heard.
    fn safe_until(&self) -> Time;
    /// Resolves when it is lost for good.
    fn lost(&self) -> impl Future<Output = Loss>;
}

/// What is to be run.
pub(super) struct Task {
    /// The command and its arguments.
    pub(super) command: Vec<OsString>,
    /// What is added to its environment.
    pub(super) environment: Vec<(String, String)>,
    /// How long before the deadline it is asked to stop.
    pub(super) margin: Duration,
}

/// How it went.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Ended {
    /// The command's exit code, 128 and the signal's number when it was killed.
    pub(super) code: u8,
    /// It was killed by INT.
    pub(super) is_interrupted: bool,
    /// It was stopped because the lock was lost or about to be.
    pub(super) is_stopped: bool,
}

/// The signals of [`PASSED`] that are listened to.
pub(super) struct Passed {
    listeners: Vec<(Signal, Signals)>,
    /// INT, TERM or QUIT has come: no further command may be started.
    pub(super) is_told_to_end: bool,
}

impl Passed {
    /// From here on these signals do not end the process by themselves. Those that whoever started it had it
    /// ignore, as nohup does and shells do in the background, stay ignored, here and by the command.
    pub(super) fn new() -> io::Result<Passed> {
        let ignored = ignored_signals();
        let heard = PASSED.iter().filter(|passed| ignored & (1 << (passed.as_raw() - 1)) == 0);
        let heard = heard.map(|passed| Ok((*passed, signal(SignalKind::from_raw(passed.as_raw()))?)));
        Ok(Passed { listeners: heard.collect::<io::Result<_>>()?, is_told_to_end: false })
    }

    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|cx| {
            let heard = self.listeners.iter_mut().find_map(|(signal, signals)| {
                matches!(signals.poll_recv(cx), Poll::Ready(Some(()))).then_some(*signal)
            });
            self.is_told_to_end |= matches!(heard, Some(Signal::INT | Signal::TERM | Signal::QUIT));
            heard.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// The signals that this process was started to ignore, one bit each; none where the kernel does not say.
fn ignored_signals() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0)
}

/// This program, also when its file was replaced since it was started.
pub(super) fn own_program() -> Command {
    Command::new("/proc/self/exe")
}

/// Runs a command under a lease to its end, which is that of all whom it has started and who did not leave its group.
pub(super) async fn run(task: &Task, lease: &impl Lease, passed: &mut Passed) -> io::Result<Ended> {
    let (mut guardian, stream) = start(task).await?;
    let ended = hold(stream, task.margin, lease, passed).await;
    guardian.wait()?;
    ended
}

/// Starts the guardian, which waits for its first word.
async fn start(task: &Task) -> io::Result<(Child, UnixStream)> {
    // Who was started to ignore the end of its children would hear nothing of the guardian's.
    let _heard = signal(SignalKind::child())?;
    let name =
        format!("lockstep-{}-{:016x}", std::process::id(), getrandom::u64().map_err(io::Error::other)?);
    let listener =
        std::os::unix::net::UnixListener::bind_addr(&SocketAddr::from_abstract_name(name.as_bytes())?)?;
    listener.set_nonblocking(true)?;
    let listener = UnixListener::from_std(listener)?;
    // Should the guardian be killed, what the command has started is to be found below this process.
    inherit_orphans();
    let mut command = own_program();
    command.args(["guard", &name, &task.margin.as_millis().to_string()]);
    command.args(Terminal::is_only_ours().then_some("--has-terminal")).arg("--").args(&task.command);
    // An outer `lockstep lock` may have numbered more locks than this one has.
    for (inherited, _) in std::env::vars_os() {
        let numbered = inherited.to_str().and_then(|name| name.rsplit_once('_'));
        if numbered.is_some_and(|(stem, number)| {
            number.parse::<u32>().is_ok() && task.environment.iter().any(|(name, _)| name == stem)
        }) {
            command.env_remove(inherited);
        }
    }
    command.envs(task.environment.iter().map(|(name, value)| (name, value)));
    // A group of its own, so that what is sent to this one from a terminal ends neither it nor the command.
    let mut guardian = command.process_group(0).spawn()?;
    let connected = async {
        loop {
            let (stream, _) = listener.accept().await?;
            let peer = socket_peercred(&stream)?.pid.as_raw_nonzero().get();
            if u32::try_from(peer) == Ok(guardian.id()) {
                return Ok(stream);
            }
        }
    };
    match tokio::time::timeout(START_MAX, connected).await {
        Ok(Ok(stream)) => Ok((guardian, stream)),
        outcome => {
            let _ = guardian.kill();
            guardian.wait()?;
            outcome
                .unwrap_or_else(|_| Err(io::Error::other("the process that guards it did not answer")))
                .map(|stream| (guardian, stream))
        }
    }
}

/// Tells the guardian until when the lock lasts and what is sent to this process, until the command has ended.
async fn hold(
    stream: UnixStream,
    margin: Duration,
    lease: &impl Lease,
    passed: &mut Passed,
) -> io::Result<Ended> {
    let (reports, mut orders) = stream.into_split();
    let mut reports = BufReader::new(reports).lines();
    let lost = lease.lost();
    tokio::pin!(lost);
    let (mut told, mut is_lost, mut group) = (Time(0), false, 0);
    let (mut wants_terminal, mut terminal) = (false, None);
    let mut suspended = signal(SignalKind::from_raw(Signal::TSTP.as_raw()))?;
    loop {
        if wants_terminal && terminal.is_none() {
            terminal = Terminal::give(group);
            if terminal.is_some() {
                order(&mut orders, Order::HasTerminal).await;
            }
        }
        let until = lease.safe_until();
        if until != told {
            told = until;
            order(&mut orders, Order::Until(until)).await;
        }
        tokio::select! {
            report = reports.next_line() => match report.ok().flatten().and_then(|line| Report::parse(&line)) {
                Some(Report::Say(words)) => complain(&words),
                Some(Report::Started(id)) => group = id,
                Some(Report::WantsTerminal) => wants_terminal = true,
                Some(Report::Failed(errno)) => return Err(io::Error::from_raw_os_error(errno)),
                Some(Report::Ended { code, is_interrupted, is_stopped }) => {
                    if let Some(terminal) = &terminal {
                        terminal.take().await;
                    }
                    return Ok(Ended { code, is_interrupted, is_stopped });
                }
                None => {
                    let is_dead = kill_all(group).await;
                    let outcome = if is_dead { "was killed" } else { "could not be killed" };
                    complain(&format!("the process that guards the command is gone; the command {outcome}"));
                    return Ok(Ended { code: exit::LOST, is_interrupted: false, is_stopped: true });
                }
            },
            signal = passed.next() => order(&mut orders, Order::Pass(signal.as_raw())).await,
            _ = suspended.recv() => complain("a command that holds a lock cannot be suspended"),
            reason = &mut lost, if !is_lost => {
                is_lost = true;
                order(&mut orders, Order::Kill).await;
                complain(&format!("the lock is lost ({reason}); the command is killed"));
            }
            () = tokio::time::sleep(LOOK.min(margin / 4)) => {}
        }
    }
}

/// A guardian that is gone is noticed when it says nothing more.
async fn order(orders: &mut OwnedWriteHalf, order: Order) {
    let _ = orders.write_all(order.to_string().as_bytes()).await;
}

/// The terminal, while the command has it. It gets it at once when nobody else uses it, and otherwise when it wants to read from it,
/// or to change it: others in a pipeline or in a script may need it as well.
struct Terminal {
    terminal: File,
    /// The group that had it before.
    ours: Pid,
    /// The command's.
    theirs: Pid,
}

impl Terminal {
    /// Whether this process alone is what a person has started at a shell. A script, which has to hear Ctrl-C itself, would be the
    /// leader of the group.
    fn is_only_ours() -> bool {
        let stdin = std::io::stdin();
        let is_alone =
            own_group() == Some(getpid()) && stdin.is_terminal() && std::io::stdout().is_terminal();
        is_alone && tcgetpgrp(&stdin).is_ok_and(|front| front == getpid())
    }

    fn give(group: i32) -> Option<Terminal> {
        let terminal = File::options().read(true).write(true).open("/dev/tty").ok()?;
        let (ours, theirs) = (own_group()?, Pid::from_raw(group)?);
        let is_ours = tcgetpgrp(&terminal).is_ok_and(|front| front == ours);
        let is_given = is_ours && tcsetpgrp(&terminal, theirs).is_ok();
        is_given.then_some(Terminal { terminal, ours, theirs })
    }

    /// Takes the terminal back, if the command still has it. Only a process of the group that has it may give it away, so that one
    /// joins that group; the group exists until the guardian has reaped the command. The lock does not wait for it.
    async fn take(&self) {
        if tcgetpgrp(&self.terminal).is_ok_and(|front| front != self.theirs) {
            return;
        }
        let Ok(terminal) = self.terminal.try_clone() else { return };
        let mut give = own_program();
        give.arg("give-terminal").arg(self.ours.as_raw_nonzero().to_string());
        give.process_group(self.theirs.as_raw_nonzero().get()).stdin(terminal);
        give.stdout(Stdio::null()).stderr(Stdio::null());
        let Ok(mut giver) = give.spawn() else { return };
        for _ in 0..100 {
            if !matches!(giver.try_wait(), Ok(None)) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let _ = giver.kill();
        let _ = giver.wait();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Instant;

    use lockstep_client::clock;
    use lockstep_wire::reply::EndReason;
    use tokio::sync::watch;

    use super::super::guardian::{Given, guard};
    use super::*;

    struct Fake {
        safe_until: AtomicU64,
        lost: watch::Sender<Option<Loss>>,
    }

    impl Fake {
        fn lasting(ms: u64) -> Fake {
            let until = clock::now().plus_ms(ms);
            Fake { safe_until: AtomicU64::new(until.0), lost: watch::Sender::new(None) }
        }
    }

    impl Lease for Fake {
        fn safe_until(&self) -> Time {
            Time(self.safe_until.load(Ordering::Relaxed))
        }
        async fn lost(&self) -> Loss {
            let mut lost = self.lost.subscribe();
            let lost = lost.wait_for(Option::is_some).await.expect("the sender is there");
            lost.expect("it is some")
        }
    }

    /// A command and its margin.
    fn shell(script: &str, margin_ms: u64) -> (Command, Duration) {
        let mut command = Command::new("sh");
        command.args(["-c", script]).env("LOCKSTEP_TOKEN", "7");
        (command, Duration::from_millis(margin_ms))
    }

    /// The guardian is in this process here.
    async fn run(
        (command, margin): (Command, Duration),
        lease: &Fake,
        passed: &mut Passed,
    ) -> io::Result<Ended> {
        let (ours, theirs) = UnixStream::pair()?;
        let (ended, guarded) =
            tokio::join!(hold(ours, margin, lease, passed), guard(theirs, command, margin, Given::default()));
        guarded?;
        ended
    }

    #[tokio::test]
    async fn the_code_of_the_command_is_passed_on_and_it_sees_its_token() {
        let ended =
            run(shell("exit $LOCKSTEP_TOKEN", 100), &Fake::lasting(60_000), &mut Passed::new().unwrap())
                .await
                .unwrap();
        assert_eq!(ended, Ended { code: 7, is_interrupted: false, is_stopped: false });
        let ended =
            run(shell("kill -9 $$", 100), &Fake::lasting(60_000), &mut Passed::new().unwrap()).await.unwrap();
        assert_eq!(ended, Ended { code: 137, is_interrupted: false, is_stopped: false });
    }

    #[tokio::test]
    async fn a_command_is_told_to_stop_a_margin_before_the_deadline() {
        let lease = Fake::lasting(900);
        let start = Instant::now();
        let ended = run(
            shell("trap 'exit 9' TERM; while :; do sleep 0.01; done", 600),
            &lease,
            &mut Passed::new().unwrap(),
        )
        .await
        .unwrap();
        assert_eq!(ended, Ended { code: 9, is_interrupted: false, is_stopped: true });
        let took = start.elapsed();
        assert!((Duration::from_millis(290)..Duration::from_millis(890)).contains(&took), "{took:?}");
    }

    #[tokio::test]
    async fn a_command_that_ignores_term_is_dead_at_the_deadline_with_its_whole_group() {
        let lease = Fake::lasting(700);
        let directory = tempfile::tempdir().unwrap();
        let beat = directory.path().join("beat");
        let script = format!(
            "trap '' TERM; (trap '' TERM; while :; do echo x >> {}; sleep 0.01; done) & wait",
            beat.display()
        );
        let ended = run(shell(&script, 200), &lease, &mut Passed::new().unwrap()).await.unwrap();
        assert_eq!(ended, Ended { code: 137, is_interrupted: false, is_stopped: true });
        assert!(clock::now() <= lease.safe_until().plus_ms(100));
        tokio::time::sleep(Duration::from_millis(50)).await;
        let size = std::fs::metadata(&beat).unwrap().len();
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_eq!(std::fs::metadata(&beat).unwrap().len(), size, "its own child is dead too");
    }

    #[tokio::test]
    async fn a_command_whose_lease_is_renewed_is_left_alone() {
        let lease = Fake::lasting(400);
        let renew = async {
            for _ in 0..12 {
                tokio::time::sleep(Duration::from_millis(50)).await;
                lease.safe_until.store(clock::now().plus_ms(400).0, Ordering::Relaxed);
            }
        };
        let task = shell("sleep 0.55; exit 3", 200);
        let mut passed = Passed::new().unwrap();
        let (ended, ()) = tokio::join!(run(task, &lease, &mut passed), renew);
        assert_eq!(ended.unwrap(), Ended { code: 3, is_interrupted: false, is_stopped: false });
    }

    #[tokio::test]
    async fn a_command_is_killed_at_once_when_the_lock_is_lost() {
        let lease = Fake::lasting(60_000);
        let lose = async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            lease.lost.send_replace(Some(Loss::Ended(EndReason::Revoked)));
        };
        let task = shell("trap '' TERM; sleep 30", 200);
        let start = Instant::now();
        let mut passed = Passed::new().unwrap();
        let (ended, ()) = tokio::join!(run(task, &lease, &mut passed), lose);
        assert_eq!(ended.unwrap(), Ended { code: 137, is_interrupted: false, is_stopped: true });
        assert!(start.elapsed() < Duration::from_secs(5));
    }

    /// The shell ends at TERM, and what it has started takes its time.
    #[tokio::test]
    async fn everybody_of_the_group_has_the_whole_margin_and_is_waited_for() {
        let directory = tempfile::tempdir().unwrap();
        let done = directory.path().join("done");
        let slow =
            format!("trap 'sleep 0.4; touch {}; exit' TERM; while :; do sleep 0.01; done", done.display());
        let task = shell(&format!("sh -c \"{slow}\"; true"), 1_200);
        let ended = run(task, &Fake::lasting(1_500), &mut Passed::new().unwrap()).await.unwrap();
        assert!(ended.is_stopped && done.exists(), "{ended:?}: it was killed before it had stopped");

        let task = shell(&format!("(sleep 0.5; touch {}2) & exit 3", done.display()), 100);
        let ended = run(task, &Fake::lasting(60_000), &mut Passed::new().unwrap()).await.unwrap();
        assert_eq!(ended, Ended { code: 3, is_interrupted: false, is_stopped: false });
        assert!(directory.path().join("done2").exists(), "the lock would have been given back too early");
    }

    #[tokio::test]
    async fn a_command_whose_holder_is_gone_is_told_at_once_and_dead_by_the_last_deadline() {
        let directory = tempfile::tempdir().unwrap();
        let told = directory.path().join("told");
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        let until = clock::now().plus_ms(900);
        ours.write_all(Order::Until(until).to_string().as_bytes()).await.unwrap();
        let script = format!("trap 'touch {}' TERM; while :; do sleep 0.01; done", told.display());
        let (command, margin) = shell(&script, 100);
        let leave = async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            drop(ours);
            tokio::time::sleep(Duration::from_millis(200)).await;
            assert!(told.exists(), "it is not told");
        };
        let (guarded, ()) = tokio::join!(guard(theirs, command, margin, Given::default()), leave);
        guarded.unwrap();
        assert!(clock::now() <= until.plus_ms(50), "it lives on");
    }

    #[tokio::test]
    async fn a_command_that_is_not_there_is_an_error() {
        let task = (Command::new("/nonexistent/command"), Duration::from_millis(100));
        let error = run(task, &Fake::lasting(1_000), &mut Passed::new().unwrap()).await.unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::NotFound);
    }
}
