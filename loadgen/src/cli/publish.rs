//! Prints a report with the circumstances of its run, and writes the requested files.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::PathBuf;
use std::time::SystemTime;

use anyhow::{Context, ensure};
use serde::Serialize;

use crate::cluster::metrics::Totals;
use crate::console::{self, progress};
use crate::host::environment::Environment;
use crate::measure::format_us;
use crate::report::slo::Slo;
use crate::report::{Report, Verdict, log, page};

/// Reporting options common to all profiles.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct ReportOptions {
    /// Print the report as JSON.
    #[arg(long, global = true)]
    json: bool,
    /// Write an HTML report with charts to this file.
    #[arg(long, global = true, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Write the chart of `deploy`, `storm`, `capacity`, `partitions` or `scale` to this file.
    #[arg(long, global = true, value_name = "FILE")]
    pub(super) svg: Option<PathBuf>,
    /// Write latencies to this file as an HdrHistogram interval log. Use `merge` to combine logs from several
    /// machines.
    #[arg(long, global = true, value_name = "FILE")]
    pub(super) log: Option<PathBuf>,
    /// Objectives that replace the profile's pass criteria, such as `p99=5ms,lost=0`. `rate` applies
    /// per operation, so it counts pairs, not writes.
    #[arg(long, global = true, value_name = "SLO")]
    pub(super) slo: Option<Slo>,
}

/// The circumstances of a run, which a reader needs to interpret its report.
#[derive(Debug, Default, Serialize)]
pub(super) struct Setting {
    /// The I/O backends of the nodes under test.
    pub(super) io_backends: BTreeSet<String>,
    pub(super) protocol: Protocol,
    /// `None` when merging logs, because another host measured them.
    pub(super) environment: Option<Environment>,
    /// Set for a local cluster.
    pub(super) node_totals: Option<Totals>,
    /// About the open-file limit, uneven load or the policy.
    #[serde(skip)]
    pub(super) warnings: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Protocol {
    #[default]
    Native,
    Grpc,
    Http,
}

impl Setting {
    fn describe(&self) -> Vec<String> {
        let mut lines = Vec::from_iter(self.node_totals.as_ref().map(Totals::to_string));
        if !self.io_backends.is_empty() {
            lines
                .push(format!("server I/O backend: {}", Vec::from_iter(self.io_backends.clone()).join(", ")));
        }
        let api = match self.protocol {
            Protocol::Native => None,
            Protocol::Grpc => Some("gRPC"),
            Protocol::Http => Some("JSON over HTTP/2"),
        };
        lines.extend(api.map(|api| format!("protocol: {api}, through `lockstep proxy`")));
        lines.extend(self.environment.as_ref().map(Environment::to_string));
        lines
    }
}

/// The output of `--json`.
#[derive(Serialize)]
struct Document<'d> {
    verdict: &'static str,
    latencies_are_upper_bounds: bool,
    #[serde(flatten)]
    report: &'d Report,
    #[serde(flatten)]
    setting: &'d Setting,
}

impl ReportOptions {
    /// Checks that the output files are writable before a long run, without modifying existing files.
    pub(super) fn prepare(&self) -> anyhow::Result<()> {
        let mut paths = BTreeSet::new();
        for path in [&self.html, &self.svg, &self.log].into_iter().flatten() {
            ensure!(paths.insert(path), "--html, --svg and --log must be different files");
            // Remove the probe, so that an interrupted run leaves no empty file.
            let probe = match File::create_new(path) {
                Ok(_) => std::fs::remove_file(path),
                Err(_) => File::options().create(true).truncate(false).write(true).open(path).map(drop),
            };
            probe.with_context(|| format!("failed to write {}", path.display()))?;
        }
        Ok(())
    }

    /// Evaluates and prints the report, and writes the requested files.
    pub(super) fn publish(&self, mut report: Report, setting: &Setting) -> anyhow::Result<Verdict> {
        if report.timeline.started_at == SystemTime::UNIX_EPOCH {
            report.timeline.started_at = SystemTime::now();
        }
        let missed = self.slo.as_ref().map(|slo| slo.missed(&report.timeline, report.sessions_lost));
        let verdict = report.verdict(missed.as_ref().map_or_else(|| report.is_success(), Vec::is_empty));

        let mut notes = setting.describe();
        let caveat = if report.has_high_lag() { "; open-loop latencies are upper bounds" } else { "" };
        notes.extend(
            report.generator_lag_p99_us.map(|us| format!("generator lag: p99 {}{caveat}", format_us(us))),
        );
        let mut warnings: Vec<String> = report.flaws.iter().map(|flaw| format!("FAILED: {flaw}")).collect();
        warnings.extend(setting.warnings.iter().chain(missed.iter().flatten()).cloned());
        let lines: String = notes.iter().chain(&warnings).map(|line| format!("{line}\n")).collect();
        let conclusion = report.conclusion.as_ref().map(|text| format!("\n{text}\n\n")).unwrap_or_default();
        let summary = format!("{report}\n{lines}{conclusion}result: {}\n", verdict.name());

        // Attempt every output even if an earlier one fails.
        let printed = if self.json {
            warnings.iter().for_each(|warning| progress(warning));
            let latencies_are_upper_bounds = report.has_high_lag();
            let document =
                Document { verdict: verdict.name(), latencies_are_upper_bounds, report: &report, setting };
            let json = serde_json::to_string_pretty(&document).context("failed to serialize the report")?;
            console::print(&format!("{json}\n"))
        } else {
            console::print(&summary)
        };
        let write = |path: &PathBuf, text: &str| {
            std::fs::write(path, text).with_context(|| format!("failed to write {}", path.display()))
        };
        let written = [
            self.html.as_ref().map(|path| write(path, &page::draw(&report, &summary, verdict))),
            self.svg.as_ref().zip(report.figure.as_ref()).map(|(path, svg)| write(path, svg)),
            self.log.as_ref().map(|path| log::write(path, &report)),
        ];
        written.into_iter().flatten().collect::<anyhow::Result<()>>()?;
        printed.context("failed to write to stdout")?;
        Ok(verdict)
    }
}
