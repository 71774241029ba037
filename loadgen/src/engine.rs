//! The engine takes a [`Fleet`] of clients through a list of phases, and produces a [`Report`].
//!
//! Every run terminates. Opening sessions times out when it stalls, the phases have fixed durations, and the
//! drivers bound the time for closing. A failed executor ends the run.

mod executor;
pub(crate) mod fleet;
pub(crate) mod options;
pub(crate) mod progress;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, SystemTime};

use anyhow::{anyhow, bail};
use glommio::PoolThreadHandles;
use lockstep_client_core::Time;
use lockstep_local::cleanup::{defer_interrupt, is_interrupted};

use self::fleet::Fleet;
use self::progress::Progress;
use crate::clock;
use crate::cluster::{caps, handshakes};
use crate::console::status;
use crate::driver::SLEEP_MS_MAX;
use crate::measure::{
    Monitor, Operation, Phase, PhaseReport, ScheduledPhase, Tally, grouped, interval_ms, rate,
};
use crate::report::Report;

/// A run fails if no new session opens for this long. This exceeds the timeout of a single open, so the cause
/// is known by then.
const STALL_MS_MAX: u64 = 12_000;
/// A phase is announced this far ahead, so that no driver sleeps through its start and sends late.
const START_DELAY_MS: u64 = 2 * SLEEP_MS_MAX;
/// How long a phase waits for its last replies.
const REPLY_MS_MAX: u64 = 10_000;
const POLL_INTERVAL_MS: u64 = 5;

/// Runs the phases to completion, showing progress. Fails if not all sessions open.
pub(crate) fn run(fleet: Fleet, phases: &[Phase]) -> anyhow::Result<Report> {
    let run = Run::start(fleet, phases)?;
    run.watch();
    run.finish()
}

/// A run in progress, for profiles that act while it lasts. The load continues until [`Run::finish`].
pub(crate) struct Run {
    pub(crate) monitor: Arc<Monitor>,
    fleet: Arc<Fleet>,
    executors: PoolThreadHandles<Tally>,
    /// The paced phases among those given to [`Run::start`].
    pub(crate) phases: Vec<Arc<ScheduledPhase>>,
    /// Taken when the sessions were open.
    caps_before: caps::Sample,
    handshakes_before: handshakes::Sample,
}

impl Run {
    /// Opens all sessions, then starts the measurement. The phases follow each other without a pause.
    pub(crate) fn start(fleet: Fleet, phases: &[Phase]) -> anyhow::Result<Run> {
        let mut run = Run::spawn(Arc::new(fleet))?;
        let clients = u64::from(run.fleet.clients());
        let sessions = run.open_sessions(clients);
        if sessions < clients {
            let last_error = run.join()?.last_error;
            let cause = if last_error.is_empty() { last_error } else { format!(" ({last_error})") };
            bail!(
                "nothing was measured: only {sessions} of {clients} sessions opened, \
                 with no progress for {} s{cause}",
                STALL_MS_MAX / 1_000
            );
        }
        run.handshakes_before = handshakes::Sample::take();
        caps::apply()?;
        run.caps_before = caps::Sample::take()?;
        defer_interrupt();
        let begin = clock::now().plus_ms(START_DELAY_MS);
        run.monitor.begin(begin, begin.plus_ms(phases.iter().map(|phase| phase.duration_ms).sum()));
        let mut from = begin;
        for phase in phases {
            if phase.rate > 0 {
                run.phases.push(run.schedule(phase.clone(), from));
            }
            from = from.plus_ms(phase.duration_ms);
        }
        Ok(run)
    }

    fn spawn(fleet: Arc<Fleet>) -> anyhow::Result<Run> {
        let cores = fleet.options.cores;
        fleet.prepare_host()?;
        let is_idle = fleet.idle_clients() == fleet.clients();
        let counted = if is_idle { Operation::Heartbeat } else { Operation::Release };
        let monitor = Arc::new(Monitor::new(counted, fleet.cells));
        let drive = {
            let fleet = Arc::clone(&fleet);
            let monitor = Arc::clone(&monitor);
            let numbers = Arc::new(AtomicUsize::new(0));
            move || async move { fleet.drive(numbers.fetch_add(1, Ordering::Relaxed), monitor).await }
        };
        let executors = executor::spawn(cores as usize, drive)?;
        Ok(Run {
            monitor,
            fleet,
            executors,
            phases: Vec::new(),
            caps_before: caps::Sample::take()?,
            handshakes_before: handshakes::Sample::default(),
        })
    }

    pub(crate) fn executors(&self) -> u32 {
        self.fleet.options.cores
    }

    /// Waits until all sessions are open or progress stalls. Returns the number of open sessions.
    fn open_sessions(&self, clients: u64) -> u64 {
        let start = clock::now();
        let mut deadline = start.plus_ms(STALL_MS_MAX);
        let mut progress_max = 0;
        let mut second = 1;
        loop {
            let now = clock::now();
            let opened = self.monitor.sessions.load(Ordering::Relaxed);
            let progress = opened + self.monitor.locks.load(Ordering::Relaxed);
            if progress > progress_max {
                deadline = now.plus_ms(STALL_MS_MAX);
                progress_max = progress;
            }
            if opened >= clients || now >= deadline || !self.sleep_until(now.plus_ms(POLL_INTERVAL_MS)) {
                return opened;
            }
            if now >= start.plus_ms(second * 1_000) {
                status(opened, clients, &format!("{second:>4} s: {opened} of {clients} sessions are open"));
                second += 1;
            }
        }
    }

    /// Returns `false` early on Ctrl-C or if an executor has failed.
    pub(crate) fn sleep_until(&self, at: Time) -> bool {
        while !is_interrupted() && !self.executors.handles().iter().any(thread::JoinHandle::is_finished) {
            if clock::now() >= at {
                return true;
            }
            thread::sleep(Duration::from_millis(POLL_INTERVAL_MS));
        }
        false
    }

    fn schedule(&self, phase: Phase, from: Time) -> Arc<ScheduledPhase> {
        self.fleet.writers().expect("a write rate needs paced clients").schedule(phase, from)
    }

    /// Starts a paced phase within an unpaced one. This lets a search choose each phase from the earlier
    /// results. The caller must [`Run::complete`] it before starting another, and report its results.
    pub(crate) fn start_phase(&self, phase: Phase) -> Arc<ScheduledPhase> {
        self.schedule(phase, clock::now().plus_ms(START_DELAY_MS))
    }

    /// Waits for a phase's last replies, and returns its results.
    pub(crate) fn complete(&self, phase: &ScheduledPhase) -> PhaseReport {
        let deadline = phase.until().plus_ms(REPLY_MS_MAX);
        while phase.is_pending() && clock::now() < deadline && self.sleep_until(clock::now().plus_ms(1)) {}
        phase.end_at(clock::now());
        phase.summarize()
    }

    /// Shows progress until the last phase ends.
    pub(crate) fn watch(&self) {
        let mut progress = Progress::default();
        self.watch_with(|second| {
            progress.print(&self.monitor, second, self.duration_s(), "s");
            ControlFlow::Continue(())
        });
    }

    /// Calls `on_second` after each measured second, until the last phase ends or the callback breaks.
    pub(crate) fn watch_with(&self, mut on_second: impl FnMut(u64) -> ControlFlow<()>) {
        for second in 1..=self.duration_s() {
            if !self.sleep_until(self.monitor.started_at().plus_ms(second * 1_000))
                || on_second(second).is_break()
            {
                return;
            }
        }
    }

    fn duration_s(&self) -> u64 {
        self.monitor.end().ms_since(self.monitor.started_at()) / 1_000
    }

    /// Stops the load, closes the sessions and collects the results.
    pub(crate) fn finish(self) -> anyhow::Result<Report> {
        let mut report = self.complete_phases();
        let fleet = Arc::clone(&self.fleet);
        let monitor = Arc::clone(&self.monitor);
        let begin = monitor.started_at();
        let end = monitor.end().min(clock::now());
        let started_at = SystemTime::now() - Duration::from_millis(clock::now().ms_since(begin));
        report.gap_ms_max = monitor.gap.ms_max(end);
        report.seconds = end.ms_since(begin) as f64 / 1e3;

        report.caps = caps::Sample::take()?.since(&self.caps_before, self.executors());
        report.handshakes.dials = monitor.dials.load(Ordering::Relaxed);
        report.handshakes.started = monitor.handshakes();
        report.handshakes.divide_among(fleet.connections());
        monitor.stop();
        // Otherwise closing the sessions could time out.
        caps::lift()?;
        report.handshakes.completed_by_servers = handshakes::Sample::take().since(&self.handshakes_before);

        let mut tally = self.join()?;
        tally.timeline.started_at = started_at;
        tally.timeline.interval_ms = interval_ms(monitor.end().ms_since(begin));
        tally.timeline.intervals = usize::try_from(end.ms_since(begin) / tally.timeline.interval_ms)?;
        tally.timeline.leader_changes = monitor.leader_changes();
        add_totals(&mut report, &fleet, &monitor, tally);
        add_flaws(&mut report, &fleet, &monitor);
        Ok(report)
    }

    /// Starts the report with the paced phases. After Ctrl-C, they end with the interrupted one.
    fn complete_phases(&self) -> Report {
        let mut report = Report::default();
        for scheduled in &self.phases {
            let phase = self.complete(scheduled);
            if phase.seconds == 0.0 && !report.phases.is_empty() {
                break;
            }
            if phase.is_backlog_growing && !scheduled.spec.may_overload {
                report.flaws.push(format!(
                    "the backlog grew in the {} phase, at {} writes/s",
                    scheduled.spec.name,
                    grouped(phase.target_per_second)
                ));
            }
            report.generator_lag_p99_us = report.generator_lag_p99_us.max(Some(phase.send_lag.p99_us));
            report.phases.push(phase);
        }
        report
    }

    fn join(self) -> anyhow::Result<Tally> {
        self.monitor.stop();
        let mut tally = Tally::new();
        for part in self.executors.join_all() {
            tally.add(&part.map_err(|error| anyhow!("executor failed: {error}"))?);
        }
        Ok(tally)
    }
}

fn add_totals(report: &mut Report, fleet: &Fleet, monitor: &Monitor, tally: Tally) {
    report.clients = fleet.clients();
    report.connections = fleet.connections();
    report.cores = fleet.options.cores;
    report.set_operations(|operation| tally.histogram(operation).clone());
    let done = |cell| tally.done_by_cell.get(&cell).copied().unwrap_or(0);
    report.cells = (0..fleet.cells).map(|cell| rate(done(cell), report.seconds)).collect();
    report.keep_alive_frames_per_second = rate(tally.keep_alive_frames, report.seconds);
    report.pending_ms_max = tally.pending_ms_max;
    report.opens_failed = monitor.opens_failed.load(Ordering::Relaxed);
    report.reconnects = monitor.reconnects.load(Ordering::Relaxed);
    report.probes = monitor.probes.load(Ordering::Relaxed);
    report.sessions_lost = tally.sessions_lost;
    report.errors = tally.timeline.error_totals();
    report.last_error = tally.last_error;
    report.timeline = tally.timeline;
    fleet.groups.iter().for_each(|(_, group)| report.safety.add(&group.checker.safety()));
}

fn add_flaws(report: &mut Report, fleet: &Fleet, monitor: &Monitor) {
    // Ctrl-C also stops the nodes of a local cluster.
    if let silent @ 1.. = monitor.unresponsive_cells()
        && !is_interrupted()
    {
        let cells = fleet.cells;
        report
            .flaws
            .push(format!("{silent} of {cells} cells were unresponsive at the end; see `lockstep status`"));
    }
    // In an open loop, no `--slo` excuses a lost session.
    if report.sessions_lost > 0 && fleet.writers().is_some() {
        report.flaws.push(format!("{} sessions were lost", report.sessions_lost));
    }
}
