//! Whether predictions hold: they are written down first, then three cases are measured that were not fitted.
//!
//! Invariant: no prediction changes once it is in the file. Deliberately absent: what one machine cannot show.

use std::fmt;
use std::fs::File;
use std::path::Path;

use anyhow::Context;
use lockstep_local::cleanup;
use lockstep_tuning::Measurements;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use super::bench::Bench;
use super::costs::{Costs, FITTED_NODES};
use super::draw::Disk;
use super::measure::{self, Fitted};
use super::plan::{knee, one_way};
use super::simulation::{Outcome, Scene, Sharing, simulate};
use super::slow_disk::SlowDisk;
use crate::local_cluster::directory;
use crate::output::{self, progress};

/// Parts of the knee at which is measured: where only the size of the cluster or its disk is new, and where the load is.
const CALM: f64 = 0.25;
const BUSY: f64 = 0.7;
const RUNS: usize = 3;
/// How long each run is measured, in seconds.
const SECONDS: u32 = 4;
const ACQUIRES: usize = 40_000;
const SEED: u64 = 2;
/// A prediction may be wrong by this part of what was measured.
const ERROR_MAX: f64 = 0.25;
/// With a greater part of the processors used by others a run says little.
pub(super) const BUSY_MAX: f64 = 0.1;

/// All that a verification has found; what it had fitted is what plans are made with.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Verification {
    /// What writes cost here.
    pub(super) fitted: Fitted,
    /// The cases.
    pub(super) cases: Vec<Case>,
}

impl Verification {
    /// How many predictions have held, and how many there were. What was not measured has not held.
    pub(super) fn score(&self) -> (usize, usize) {
        let figures = || self.cases.iter().flat_map(|case| &case.figures);
        (figures().filter(|figure| figure.is_good() == Some(true)).count(), figures().count())
    }
}

/// A case that was not fitted.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Case {
    /// What is new about it.
    pub(super) what: String,
    /// Writes a second.
    pub(super) writes_per_second: u32,
    /// What is predicted, and what was measured.
    pub(super) figures: Vec<Figure>,
    /// Why it could not be measured.
    pub(super) trouble: Option<String>,
    /// The greatest part of the processors that others used during a run, from 0 to 1.
    pub(super) busy_elsewhere: Option<f64>,
    /// Runs in which the load generator was late itself.
    pub(super) late_runs: usize,
}

/// A figure that is predicted and measured.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Figure {
    /// Its name, with the unit.
    pub(super) name: String,
    /// What is predicted.
    pub(super) predicted: f64,
    /// What each run has measured; empty until then.
    pub(super) measured: Vec<f64>,
}

impl Figure {
    /// The least, the middle and the greatest of what was measured.
    fn spread(&self) -> Option<[f64; 3]> {
        let mut sorted = self.measured.clone();
        sorted.sort_by(f64::total_cmp);
        Some([*sorted.first()?, sorted[sorted.len() / 2], *sorted.last()?])
    }

    /// By what part of the median the prediction is wrong.
    pub(super) fn error(&self) -> Option<f64> {
        self.spread().map(|[_, median, _]| self.predicted / median - 1.0)
    }

    /// Whether the prediction is good; nothing before it was measured.
    pub(super) fn is_good(&self) -> Option<bool> {
        let ([least, _, most], error) = (self.spread()?, self.error()?);
        Some((least..=most).contains(&self.predicted) || error.abs() <= ERROR_MAX)
    }
}

/// Where a case is measured.
enum Place {
    /// As many nodes, on the disk that there is.
    Plain(u16),
    /// On a disk whose durable writes take longer.
    Slow(u16, SlowDisk),
    /// Nowhere.
    None(String),
}

/// Fits, predicts, measures, and leaves all of it in a file.
///
/// # Errors
/// When the cluster could not be measured, or the file not be written.
pub(super) fn run(file: &Path, disk: Option<&Path>) -> anyhow::Result<bool> {
    // Before anything is started: where it cannot be written, nothing is worth measuring. What is there stays until then.
    let is_new = !file.exists();
    let opened = File::options().create(true).append(true).open(file);
    opened.with_context(|| format!("{} cannot be written", file.display()))?;
    if is_new {
        std::fs::remove_file(file).with_context(|| format!("{} cannot be written", file.display()))?;
    }
    let place = directory(disk)?;
    cleanup::register_directory(place.path().to_owned());
    progress("Measuring this host: three seconds.");
    let host = Measurements::measure(place.path()).context("this host could not be measured")?;
    if let Some(part) = host.busy_elsewhere.filter(|part| *part > BUSY_MAX) {
        progress(&format!(
            "Others use {:.0} % of the processors of this machine: what follows will say little. Better begin again when it is quiet.",
            part * 100.0
        ));
    }
    let mut fitted = measure::costs(&Bench::start(FITTED_NODES, directory(disk)?)?, &host)?;
    let plain = Disk::new(&host.durable_writes);
    let ideal = Scene {
        nodes: FITTED_NODES.into(),
        writes_per_second: 0.0,
        beats_per_second: 0.0,
        costs: fitted.costs,
        disk: plain.clone(),
        sharing: Sharing::Machine { cores: host.cores as usize, pauses: fitted.pauses },
        hop: one_way(&host, 0.0),
    };
    // The model must not bear more than the fitted runs did.
    fitted.costs.friction = (knee(&ideal) / fitted.writes_per_second_max.max(1.0) - 1.0).max(0.0);
    let scene = |nodes, rate: u32, disk| Scene {
        nodes,
        writes_per_second: rate.into(),
        costs: fitted.costs,
        disk,
        ..ideal.clone()
    };
    let knee = knee(&scene(5, 0, plain.clone()));
    let [calm, busy] = [CALM, BUSY].map(|part| whole(knee * part));
    progress(&format!("Five nodes and their clients on this machine should bear {knee:.0} writes/s."));
    let (slow, slow_scene) = match SlowDisk::mount(directory(disk)?) {
        Ok(slow) => {
            let writes =
                lockstep_tuning::durable_writes(slow.path(), &[1, 2, 4, 8]).context("the slow disk")?;
            let costs = Costs { disk_us: slow.write_us().context("the slow disk")?, ..fitted.costs };
            (Place::Slow(5, slow), Scene { costs, ..scene(5, calm, Disk::new(&writes)) })
        }
        Err(error) => (Place::None(format!("{error:#}")), scene(5, calm, plain.clone())),
    };
    let planned = [
        ("three nodes instead of five", scene(3, calm, plain.clone()), Place::Plain(3)),
        ("every durable write 1 ms slower", slow_scene, slow),
        ("at 70 % of the predicted knee", scene(5, busy, plain), Place::Plain(5)),
    ];
    let (mut cases, places): (Vec<Case>, Vec<Place>) =
        planned.into_iter().map(|(what, scene, place)| (predict(what, &scene), place)).unzip();
    let save = |cases: &[Case]| {
        let all = Verification { fitted: fitted.clone(), cases: cases.to_vec() };
        let text = serde_json::to_string_pretty(&all).context("JSON")?;
        std::fs::write(file, text + "\n").with_context(|| format!("{} cannot be written", file.display()))
    };
    save(&cases)?;
    output::print(&format!(
        "Predictions, written to {} before anything of it was measured:\n",
        file.display()
    ))?;
    cases.iter().try_for_each(|case| output::print(&case.to_string()))?;
    for (case, place) in cases.iter_mut().zip(places) {
        measure_case(case, place, disk)?;
    }
    save(&cases)?;
    output::print(&format!("\nMeasured, {RUNS} runs each:\n"))?;
    cases.iter().try_for_each(|case| output::print(&case.to_string()))?;
    output::print(VERDICT)?;
    let (good, all) = Verification { fitted, cases }.score();
    Ok(good == all)
}

const VERDICT: &str = "\nGood is a prediction within the spread of the runs or within 25 % of their median. One machine cannot show real networks \
                       and nodes with\ncores of their own: what a plan says of those is extrapolated.\n";

#[allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a rate is positive and far below 2^32"
)]
fn whole(rate: f64) -> u32 {
    rate.max(2.0) as u32
}

fn predict(what: &str, scene: &Scene) -> Case {
    let Outcome { p50_us, p99_us, leader_us, .. } = simulate(scene, ACQUIRES, SEED);
    let figure = |name: &str, predicted| Figure { name: name.to_owned(), predicted, measured: Vec::new() };
    Case {
        what: what.to_owned(),
        writes_per_second: whole(scene.writes_per_second),
        figures: vec![
            figure("p50 of an acquire, us", p50_us),
            figure("p99 of an acquire, us", p99_us),
            figure("leader's processor time for a write, us", leader_us),
        ],
        trouble: None,
        busy_elsewhere: None,
        late_runs: 0,
    }
}

fn measure_case(case: &mut Case, place: Place, disk: Option<&Path>) -> anyhow::Result<()> {
    let (nodes, data): (u16, TempDir) = match &place {
        Place::Plain(nodes) => (*nodes, directory(disk)?),
        Place::Slow(nodes, disk) => (*nodes, disk.directory()?),
        Place::None(trouble) => {
            case.trouble = Some(trouble.clone());
            return Ok(());
        }
    };
    let bench = Bench::start(nodes, data)?;
    for run in 1..=RUNS {
        progress(&format!("{}, run {run} of {RUNS}: {} writes/s.", case.what, case.writes_per_second));
        let (report, toll) = measure::run_peak(&bench, case.writes_per_second, SECONDS)?;
        let leader = toll.leader();
        #[allow(clippy::cast_precision_loss, reason = "a latency is short")]
        let measured = [
            report.acquire.p50_us as f64,
            report.acquire.p99_us as f64,
            leader.thread_us / leader.records.max(1.0),
        ];
        case.figures.iter_mut().zip(measured).for_each(|(figure, measured)| figure.measured.push(measured));
        case.late_runs += usize::from(report.is_invalid());
        case.busy_elsewhere =
            [case.busy_elsewhere, toll.busy_elsewhere].into_iter().flatten().max_by(f64::total_cmp);
    }
    Ok(())
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}, {} writes/s", self.what, self.writes_per_second)?;
        if let Some(trouble) = &self.trouble {
            return writeln!(f, "  NOT MEASURED: {trouble}");
        }
        for figure in &self.figures {
            let Figure { name, predicted, .. } = figure;
            write!(f, "  {name:<41} predicted {predicted:>9.1}")?;
            if let (Some([least, median, most]), Some(error)) = (figure.spread(), figure.error()) {
                let word = if figure.is_good() == Some(true) { "good" } else { "OFF" };
                let error = error * 100.0;
                write!(
                    f,
                    "  median {median:>9.1}  from {least:.1} to {most:.1}  error {error:+.0} %  {word}"
                )?;
            }
            writeln!(f)?;
        }
        if let Some(part) = self.busy_elsewhere.filter(|part| *part > BUSY_MAX) {
            let part = part * 100.0;
            writeln!(
                f,
                "  SAYS LITTLE: others used up to {part:.0} % of the processors meanwhile; repeat it when the machine is quiet"
            )?;
        }
        if self.late_runs > 0 {
            writeln!(
                f,
                "  SAYS LITTLE: the load generator was late itself in {} of the runs",
                self.late_runs
            )?;
        }
        Ok(())
    }
}
