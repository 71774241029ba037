//! The `leases` profile: closed-loop lease pairs, compared with session pairs on the same cluster.
//!
//! The two alternate, so that drift in the host's speed affects both.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lockstep_client::core::{
    CallId, ClientCore, Event, LeaseCall, LeaseOperation, LeaseOptions, Outcome, Time,
};
use lockstep_local::cleanup::is_interrupted;
use lockstep_local::summary::median;
use lockstep_wire::lease::HoldOptions;
use lockstep_wire::request::Mode;
use lockstep_wire::rng::Rng;
use serde::Serialize;

use super::{Workload, pairs};
use crate::console::progress;
use crate::engine::fleet::{self, Fleet};
use crate::measure::ledger::{ClientIndex, Lease, Ledger, NameIndex};
use crate::measure::tally::{Monitor, Tally};
use crate::measure::timeline::{Operation, Timeline};
use crate::report::page::format_count;
use crate::report::{ProfileReport, Report as PairsReport, SafetyCheck};
use crate::workload::failure;

const RATIO_MIN: f64 = 0.8;
const BACKOFF_MS: u64 = 10;

/// Options of the `leases` profile.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Target cluster and clients. `--seconds` is the duration of each half of a round.
    #[command(flatten)]
    pub fleet: fleet::Options,
    /// Number of rounds. The result is their median.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=50))]
    pub rounds: u32,
}

/// Results of a `leases` run.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// Lease pairs per session pair.
    ratio: Option<f64>,
    /// Alternately session pairs and lease pairs.
    runs: Vec<PairsReport>,
    check: SafetyCheck,
    /// All runs, one after the other.
    #[serde(skip)]
    timeline: Timeline,
}

/// Runs the profile to completion.
///
/// # Errors
/// Fails if a run cannot start.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let sessions = pairs::Options { fleet: options.fleet.clone(), names: 1, contended: 0.0, hold_ms: None };
    let mut report = Report::default();
    for is_lease in (0..options.rounds).flat_map(|_| [false, true]).take_while(|_| !is_interrupted()) {
        progress(if is_lease { "Measuring lease pairs." } else { "Measuring session pairs." });
        let run = match if is_lease { run_leases(&options.fleet) } else { pairs::run(&sessions) } {
            Err(_) if is_interrupted() => break,
            result => result?,
        };
        if report.runs.is_empty() {
            report.timeline.clone_from(&run.timeline);
        } else {
            report.timeline.add(&run.timeline, report.timeline.intervals);
            report.timeline.intervals += run.timeline.intervals;
            report.timeline.flaws.extend_from_slice(&run.timeline.flaws);
        }
        report.check.add(&run.check);
        report.runs.push(run);
    }
    let ratio = |round: &[PairsReport]| Some(round.get(1)?.pairs_per_second / round[0].pairs_per_second);
    report.ratio = median(report.runs.chunks(2).filter_map(ratio));
    Ok(report)
}

fn run_leases(options: &fleet::Options) -> anyhow::Result<PairsReport> {
    let (fleet, ledger) = (Fleet::new(options)?, Arc::new(Ledger::new(options.clients)));
    let (routes, seed, ttl_ms) = (fleet.routes.clone(), fleet.seed, options.ttl_ms);
    let (cells, shared) = (routes.cells(), Arc::clone(&ledger));
    let result = fleet.run(move |clients, tally, monitor| {
        let cell = routes.cell_of(clients.start);
        let new_client = |index| Client { index, key: [0; 16], since: Time(0), is_ready: false };
        Box::new(LeasePairs {
            name_prefix: format!("/ls/{}/{seed:016x}", routes.namespace(cell)),
            cell,
            ttl_ms,
            rng: Rng::new(seed ^ (u64::from(clients.start) << 32)),
            waiting: clients.map(|index| (Time(0), new_client(index))).collect(),
            calls: HashMap::new(),
            is_closing: false,
            ledger: Arc::clone(&shared),
            tally,
            monitor,
        })
    })?;
    Ok(PairsReport::new("leases", options, result, cells, &ledger))
}

struct Client {
    index: u32,
    key: [u8; 16],
    /// Start time of the pending call.
    since: Time,
    /// Set by the first grant, which takes the place of opening a session.
    is_ready: bool,
}

/// The clients of one connection.
struct LeasePairs {
    name_prefix: String,
    cell: u32,
    ttl_ms: u32,
    rng: Rng,
    /// Clients without a pending call, by the time of their next acquire.
    waiting: VecDeque<(Time, Client)>,
    calls: HashMap<CallId, Client>,
    is_closing: bool,
    ledger: Arc<Ledger>,
    tally: Rc<RefCell<Tally>>,
    monitor: Arc<Monitor>,
}

impl LeasePairs {
    fn acquire(&mut self, client: Client, core: &mut ClientCore, now: Time) {
        let options = LeaseOptions {
            owner: "loadgen".to_owned(),
            mode: Mode::Exclusive,
            ttl_ms: self.ttl_ms,
            wait_ms: 0,
            value: Vec::new(),
            timing: HoldOptions::default(),
        };
        let client = Client { key: self.rng.bytes_16(), ..client };
        self.send(client, LeaseOperation::Acquire(options), core, now);
    }

    fn send(&mut self, client: Client, operation: LeaseOperation, core: &mut ClientCore, now: Time) {
        let name = format!("{}/own-{}", self.name_prefix, client.index);
        let call = core.lease(LeaseCall { name, key: client.key.to_vec(), operation }, now);
        self.calls.insert(call, Client { since: now, ..client });
    }
}

impl Workload for LeasePairs {
    fn on_moved(&mut self, _: &mut ClientCore, now: Time) {
        self.waiting.extend(self.calls.drain().map(|(_, client)| (now.plus_ms(BACKOFF_MS), client)));
    }

    fn on_event(&mut self, event: Event, core: &mut ClientCore, now: Time) {
        let Event::Finished { call, outcome } = event else { return };
        let Some(mut client) = self.calls.remove(&call) else { return };
        match outcome {
            Outcome::Leased(grant) => {
                if !std::mem::replace(&mut client.is_ready, true) {
                    self.monitor.sessions.fetch_add(1, Ordering::Relaxed);
                }
                let lease = Lease { client: ClientIndex(client.index), token: grant.token, until: now };
                self.ledger.on_granted(NameIndex(client.index), lease, now);
                self.tally.borrow_mut().on_success(Operation::Acquire, client.since, now, &self.monitor);
                self.send(client, LeaseOperation::Release, core, now);
            }
            _ if self.is_closing => {}
            Outcome::Released => {
                self.tally.borrow_mut().on_success(Operation::Release, client.since, now, &self.monitor);
                self.tally.borrow_mut().on_done(self.cell, 1, now, &self.monitor);
                self.acquire(client, core, now);
            }
            outcome => {
                let (status, detail) = failure::describe(&outcome);
                self.tally.borrow_mut().on_error(status, &detail, now, &self.monitor);
                self.waiting.push_back((now.plus_ms(BACKOFF_MS), client));
            }
        }
    }

    fn on_tick(&mut self, core: &mut ClientCore, now: Time) {
        while self.deadline().is_some_and(|due| due <= now)
            && let Some((_, client)) = self.waiting.pop_front()
        {
            self.acquire(client, core, now);
        }
    }

    fn deadline(&self) -> Option<Time> {
        self.waiting.front().map(|(due, _)| *due)
    }

    fn close(&mut self, _: &mut ClientCore, now: Time) {
        self.is_closing = true;
        self.waiting.clear();
        let (mut tally, ages) =
            (self.tally.borrow_mut(), self.calls.values().map(|it| now.ms_since(it.since)));
        tally.pending_ms_max = ages.fold(tally.pending_ms_max, u64::max);
    }
}

impl ProfileReport for Report {
    fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    fn sessions_lost(&self) -> u64 {
        self.runs.iter().map(PairsReport::sessions_lost).sum()
    }

    fn is_success(&self) -> bool {
        self.ratio >= Some(RATIO_MIN) && self.runs.iter().all(|run| run.is_success() && run.errors.is_empty())
    }

    fn has_violation(&self) -> bool {
        self.check.violations_total > 0
    }

    fn highlights(&self) -> Vec<(String, &'static str)> {
        Vec::from_iter(
            self.ratio.map(|ratio| (format!("{:.0}%", ratio * 100.0), "of the rate of session pairs")),
        )
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (value, label) in self.highlights() {
            writeln!(f, "lease pairs reach {value} {label} (target {:.0}%)", RATIO_MIN * 100.0)?;
        }
        for (run, kind) in self.runs.iter().zip(["sessions", "leases"].iter().cycle()) {
            writeln!(
                f,
                "{kind:<9} {:>7} pairs/s  acquire {}",
                format_count(run.pairs_per_second),
                run.acquire
            )?;
            run.errors.iter().try_for_each(|(status, count)| writeln!(f, "  {status} {count}"))?;
        }
        write!(f, "{}", self.check)
    }
}
