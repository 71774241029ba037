//! `lockstep-loadgen`: loads a Lockstep cluster with simulated clients and says what came of it.

use std::fs::File;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, ensure};
use clap::{Args, Parser, Subcommand};
use lockstep_loadgen::aims::Aims;
use lockstep_loadgen::log::Log;
use lockstep_loadgen::output::{self, progress};
use lockstep_loadgen::page::Page;
use lockstep_loadgen::profile::{
    contend, failover, heartbeats, overload, pairs, peak, scorecard, soak, storm,
};
use lockstep_loadgen::report::{Findings, Merged};
use lockstep_loadgen::{capacity, fleet, log, own};
use lockstep_local::cluster::Cluster;
use lockstep_local::process::Process;

/// The exit code when something was seen that must never be.
const VIOLATION: u8 = 3;

#[derive(Debug, Parser)]
#[command(version, about = "Loads a Lockstep cluster with simulated clients and says what came of it")]
#[command(
    after_help = "Exits with 0 when all went well, or when all aims of --slo were reached; 1 when not, or when the run was not \
                        possible; 2 for bad arguments; 3 when a promise was broken, such as two holders of one lock."
)]
struct Arguments {
    #[command(subcommand)]
    profile: Profile,
    #[command(flatten)]
    wishes: Wishes,
    #[command(flatten)]
    own: own::Options,
}

/// What becomes of the findings, whichever profile ran.
#[derive(Clone, Debug, Args)]
struct Wishes {
    /// Print the findings as JSON.
    #[arg(long, global = true)]
    json: bool,
    /// Write a page with charts of the whole run to this file.
    #[arg(long, global = true, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Write the latencies to this file as an HdrHistogram interval log; `merge` puts those of several machines together.
    #[arg(long, global = true, value_name = "FILE")]
    log: Option<PathBuf>,
    /// What has to be reached, such as `p99=5ms,lost=0`, in place of the aims of the profile. A run that does not count fails
    /// all the same. `rate` counts each operation by itself: pairs, not writes.
    #[arg(long, global = true, value_name = "AIMS")]
    slo: Option<Aims>,
    /// What the summary says about the connections: a limit that binds, or an uneven load.
    #[arg(skip)]
    remarks: Vec<String>,
}

#[derive(Debug, Subcommand)]
enum Profile {
    /// Plan a cluster: how many nodes, cores and cells so many writes need, and how long a write takes there.
    Capacity(capacity::Options),
    /// Closed loop: each client acquires a lock, releases it, and begins again.
    #[command(mut_arg("sessions_per_connection", |arg| arg.default_value("8")))]
    Pairs(pairs::Options),
    /// So many writes a second, whatever the cluster makes of it: 33,000 unless told otherwise.
    #[command(
        mut_arg("clients", |arg| arg.default_value("1024")),
        mut_arg("seconds", |arg| arg.default_value("60")),
    )]
    Peak(peak::Options),
    /// An ordinary day: 200,000 sessions that live, 6,700 writes and 2,000 reads a second.
    #[command(
        mut_arg("clients", |arg| arg.default_value("200000")),
        mut_arg("sessions_per_connection", |arg| arg.default_value("3125")),
        mut_arg("ttl_ms", |arg| arg.default_value("12000")),
        mut_arg("seconds", |arg| arg.default_value("60")),
        mut_arg("rate", |arg| arg.default_value("6700")),
        mut_arg("reads", |arg| arg.default_value("2000")),
        mut_arg("knee", |arg| arg.default_value("0")),
    )]
    Day(peak::Options),
    /// More than the cluster bears, up to three times as much, and then less again.
    #[command(
        mut_arg("clients", |arg| arg.default_value("10000")),
        mut_arg("sessions_per_connection", |arg| arg.default_value("125")),
        mut_arg("seconds", |arg| arg.default_value("100")),
    )]
    Overload(overload::Options),
    /// One lock that 100 clients want, for ever.
    #[command(mut_arg("clients", |arg| arg.default_value("100")))]
    Contend(contend::Options),
    /// Sessions that only live: 200,000 of them on 64 connections, 50,000 heartbeats a second.
    #[command(
        mut_arg("clients", |arg| arg.default_value("200000")),
        mut_arg("sessions_per_connection", |arg| arg.default_value("3125")),
        mut_arg("ttl_ms", |arg| arg.default_value("12000")),
        mut_arg("seconds", |arg| arg.default_value("20")),
    )]
    Heartbeats(heartbeats::Options),
    /// A reconnect storm: every connection breaks at once, and every client is back within a window.
    #[command(
        mut_arg("clients", |arg| arg.default_value("20000")),
        mut_arg("sessions_per_connection", |arg| arg.default_value("100")),
        mut_arg("ttl_ms", |arg| arg.default_value("12000")),
        mut_arg("seconds", |arg| arg.default_value("30")),
    )]
    Storm(storm::Options),
    /// Leaders are killed, frozen, stopped and handed over under load. Only in a cluster that is started here.
    Failover(failover::Options),
    /// A soak: locks that are held for the whole run, and millions of acquires and releases of others.
    #[command(
        mut_arg("clients", |arg| arg.default_value("200")),
        mut_arg("sessions_per_connection", |arg| arg.default_value("25")),
        mut_arg("seconds", |arg| arg.default_value("3600")),
    )]
    Soak(soak::Options),
    /// The figures that people compare, one short run after the other, as a table.
    #[command(
        mut_arg("clients", |arg| arg.default_value("200000").help("Sessions that are kept alive; the storm has a tenth")),
        mut_arg("sessions_per_connection", |arg| arg.default_value("3125")),
        mut_arg("ttl_ms", |arg| arg.default_value("12000")),
    )]
    Scorecard(scorecard::Options),
    /// Puts the logs together that load generators on several machines wrote at the same time.
    Merge {
        /// What `--log` has written.
        #[arg(required = true, value_name = "LOG")]
        logs: Vec<PathBuf>,
    },
}

impl Profile {
    fn name(&self) -> &'static str {
        match self {
            Profile::Capacity(_) => "capacity",
            Profile::Pairs(_) => "pairs",
            Profile::Peak(_) => "peak",
            Profile::Day(_) => "day",
            Profile::Overload(_) => "overload",
            Profile::Contend(_) => "contend",
            Profile::Heartbeats(_) => "heartbeats",
            Profile::Storm(_) => "storm",
            Profile::Failover(_) => "failover",
            Profile::Soak(_) => "soak",
            Profile::Scorecard(_) => "scorecard",
            Profile::Merge { .. } => "merge",
        }
    }

    /// Whom it loads; nothing when that can only be a cluster of its own, or nobody.
    fn fleet(&mut self) -> Option<&mut fleet::Options> {
        Some(match self {
            Profile::Capacity(_) | Profile::Failover(_) | Profile::Merge { .. } => return None,
            Profile::Pairs(options) => &mut options.fleet,
            Profile::Peak(options) | Profile::Day(options) => &mut options.fleet,
            Profile::Overload(options) => &mut options.fleet,
            Profile::Contend(options) => &mut options.fleet,
            Profile::Heartbeats(options) => &mut options.fleet,
            Profile::Storm(options) => &mut options.fleet,
            Profile::Soak(options) => &mut options.fleet,
            Profile::Scorecard(options) => &mut options.fleet,
        })
    }
}

fn main() -> ExitCode {
    let Arguments { profile, wishes, own } = Arguments::parse();
    match run(profile, wishes, &own) {
        Ok(code) => code,
        Err(error) => {
            progress(&format!("lockstep-loadgen: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Runs a profile, against a cluster of its own when none was named.
fn run(mut profile: Profile, mut wishes: Wishes, own: &own::Options) -> anyhow::Result<ExitCode> {
    if let Profile::Capacity(options) = &profile {
        return wishes.plan(options, own);
    }
    wishes.prepare()?;
    wishes.remarks.extend(profile.fleet().and_then(fleet::Options::fit_to_open_files));
    // Kept to the end of the run, with which it ends.
    let mut cluster = None;
    match profile.fleet() {
        Some(fleet) if fleet.endpoints.is_empty() => {
            fleet.endpoints = own::endpoints(cluster.insert(own::start(own)?));
        }
        Some(_) => ensure!(
            *own == own::Options::default(),
            "--cells, --shards and --disk describe a cluster that is started here: leave them out, or leave out --endpoints"
        ),
        None => {}
    }
    if let (Profile::Soak(options), Some(cluster)) = (&mut profile, &cluster) {
        options.pids.extend(cluster.processes.iter().flatten().map(Process::id));
        options.data.extend(cluster.places.iter().map(|place| place.data.clone()));
    }
    // One lock has one cell, and the scorecard lays out its runs itself.
    if !matches!(profile, Profile::Contend(_) | Profile::Scorecard(_))
        && let Some(fleet) = profile.fleet()
    {
        wishes.remarks.extend(fleet.spread_over_cells()?);
    }
    // A node that has ended explains a run that was not possible.
    load(profile, &wishes, own, cluster.as_mut())
        .or_else(|error| cluster.as_mut().map_or(Ok(()), own::ensure_running).and(Err(error)))
}

fn load(
    profile: Profile,
    wishes: &Wishes,
    own: &own::Options,
    cluster: Option<&mut Cluster>,
) -> anyhow::Result<ExitCode> {
    let name = profile.name();
    match profile {
        Profile::Capacity(_) => unreachable!("a plan loads nobody"),
        Profile::Pairs(options) => wishes.fulfil(name, cluster, &pairs::run(&options)?),
        Profile::Peak(options) | Profile::Day(options) => wishes.fulfil(name, cluster, &peak::run(&options)?),
        Profile::Overload(options) => wishes.fulfil(name, cluster, &overload::run(&options)?),
        Profile::Contend(options) => wishes.fulfil(name, cluster, &contend::run(&options)?),
        Profile::Heartbeats(options) => wishes.fulfil(name, cluster, &heartbeats::run(&options)?),
        Profile::Storm(options) => wishes.fulfil(name, cluster, &storm::run(&options)?),
        Profile::Failover(options) => {
            wishes.fulfil(name, cluster, &failover::run(&options, &mut own::start(own)?)?)
        }
        Profile::Soak(options) => wishes.fulfil(name, cluster, &soak::run(&options)?),
        Profile::Scorecard(options) => wishes.fulfil(name, cluster, &scorecard::run(&options)?),
        Profile::Merge { logs } => wishes.fulfil(name, cluster, &Merged::new(log::read(&logs)?)),
    }
}

impl Wishes {
    /// Plans a cluster. Only `--json` has a meaning there.
    fn plan(&self, options: &capacity::Options, own: &own::Options) -> anyhow::Result<ExitCode> {
        ensure!(
            own.cells.or(own.shards).is_none(),
            "a plan chooses cells and shards: leave out --cells and --shards"
        );
        let is_load = self.html.is_some() || self.log.is_some() || self.slo.is_some();
        ensure!(
            !is_load,
            "a plan has no latencies over time: leave out --html, --log and --slo (for a latency see --p99)"
        );
        Ok(if capacity::run(options, own.disk.as_deref(), self.json)? {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        })
    }

    /// Makes sure, before an hour of load, that its findings can be written. What is there already stays until then.
    fn prepare(&self) -> anyhow::Result<()> {
        ensure!(
            self.html.is_none() || self.html != self.log,
            "--html and --log name the same file: give each its own"
        );
        for path in self.html.iter().chain(&self.log) {
            // A run that is interrupted leaves no empty file.
            let tried = match File::create_new(path) {
                Ok(_) => std::fs::remove_file(path),
                Err(_) => File::options().create(true).truncate(false).write(true).open(path).map(drop),
            };
            tried.with_context(|| format!("{} cannot be written", path.display()))?;
        }
        Ok(())
    }

    /// Prints the findings, writes what else is wished, and says by the exit code whether all was well.
    fn fulfil(
        &self,
        profile: &str,
        cluster: Option<&mut Cluster>,
        findings: &impl Findings,
    ) -> anyhow::Result<ExitCode> {
        let mut timeline = findings.timeline().clone();
        let ended = cluster.and_then(|cluster| own::ensure_running(cluster).err());
        timeline.flaws.extend(ended.map(|ended| format!("{ended:#}")));
        let (sessions_lost, has_violation) = (findings.sessions_lost(), findings.has_violation());
        let missed = self.slo.as_ref().map(|slo| slo.missed(&timeline, sessions_lost));
        let is_success = missed.as_ref().map_or_else(|| findings.is_success(), Vec::is_empty);
        let is_success = is_success && !has_violation && timeline.flaws.is_empty();
        let mut summary = findings.to_string();
        let untold = timeline.flaws.iter().filter(|flaw| !summary.contains(*flaw));
        let mut remarks: Vec<String> =
            untold.map(|flaw| format!("THIS RUN DOES NOT COUNT: {flaw}")).collect();
        remarks.extend(self.remarks.iter().chain(missed.iter().flatten()).cloned());
        remarks.iter().for_each(|remark| summary += &format!("{remark}\n"));
        // The summary and the files do not depend on each other's success.
        let printed = if self.json {
            remarks.iter().for_each(|remark| progress(remark));
            let mut json = serde_json::to_value(findings).context("JSON")?;
            json["flaws"] = timeline.flaws.clone().into();
            output::print(&format!("{json:#}\n"))
        } else {
            output::print(&summary)
        };
        let drawn = self.html.as_ref().map_or(Ok(()), |path| {
            let page = Page { profile, summary: &summary, is_success, timeline: &timeline }.draw();
            std::fs::write(path, page).with_context(|| format!("{} cannot be written", path.display()))
        });
        if let Some(path) = &self.log {
            log::write(path, &Log { timeline, sessions_lost, has_violation })?;
        }
        drawn?;
        printed.context("standard output cannot be written")?;
        Ok(match (has_violation, is_success) {
            (true, _) => ExitCode::from(VIOLATION),
            (false, true) => ExitCode::SUCCESS,
            (false, false) => ExitCode::FAILURE,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<pairs::Options, String> {
        let words = ["lockstep-loadgen", "pairs"].into_iter().chain(line.split_whitespace());
        match Arguments::try_parse_from(words) {
            Ok(Arguments { profile: Profile::Pairs(options), .. }) => Ok(options),
            Ok(other) => panic!("{other:?} from {line:?}"),
            Err(error) => Err(error.to_string()),
        }
    }

    #[test]
    fn endpoints_are_separated_by_commas() {
        let options = parse("--endpoints a:1,b:2,c:3").expect("good arguments");
        assert_eq!(options.fleet.endpoints, ["a:1", "b:2", "c:3"]);
        assert_eq!((options.fleet.clients, options.fleet.connections(), options.fleet.cores), (64, 8, 1));
    }

    #[test]
    fn values_out_of_their_bounds_are_refused_by_the_name_of_their_option() {
        for (option, value) in [
            ("--clients", "0"),
            ("--clients", "1000001"),
            ("--sessions-per-connection", "0"),
            ("--sessions-per-connection", "4097"),
            ("--seconds", "0"),
            ("--seconds", "86401"),
            ("--names", "0"),
            ("--cores", "0"),
            ("--ttl-ms", "999"),
            ("--ttl-ms", "60001"),
            ("--hold-ms", "10001"),
            ("--contended", "1.01"),
            ("--contended=-0.1", ""),
            ("--contended", "NaN"),
            ("--contended", "half"),
            ("--endpoints", "a:1,,b:2"),
        ] {
            let endpoints = if option == "--endpoints" { "" } else { "--endpoints a:1" };
            let refusal = parse(&format!("{endpoints} {option} {value}")).expect_err(option);
            let name = option.split('=').next().unwrap_or(option);
            assert!(refusal.contains(name), "{option} {value}: {refusal}");
        }
    }

    #[test]
    fn a_soak_is_longer_and_has_more_clients_unless_it_is_told_otherwise() {
        let soak = |line: &str| {
            let words = ["lockstep-loadgen", "soak", "--endpoints", "a:1"].into_iter();
            match Arguments::try_parse_from(words.chain(line.split_whitespace())).map(|all| all.profile) {
                Ok(Profile::Soak(options)) => options,
                other => panic!("{other:?}"),
            }
        };
        let options = soak("");
        assert_eq!((options.live, options.writes), (100_000, 20_000_000));
        assert_eq!((options.fleet.clients, options.fleet.seconds), (200, 3_600));
        let options = soak("--clients 7 --seconds 8 --live 0 --writes 9 --pids 1,2 --data /a,/b");
        assert_eq!((options.fleet.clients, options.fleet.seconds, options.writes), (7, 8, 9));
        assert_eq!((options.pids.len(), options.data.len()), (2, 2));
    }

    #[test]
    fn values_at_their_bounds_are_taken() {
        let line = "--endpoints a:1 --clients 1000000 --sessions-per-connection 4096 --seconds 86400 --names 1000000 \
                    --cores 256 --ttl-ms 60000 --hold-ms 10000 --contended 1";
        let options = parse(line).expect("good arguments");
        assert_eq!(options.fleet.connections(), 245);
    }
}
