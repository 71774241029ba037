//! The text form of a report.

use std::fmt;

use lockstep_local::summary::table;

use super::{Check, Handshakes, Highlight, Report};
use crate::measure::{Latency, PhaseReport, counted, format_count, format_us, grouped};

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report { name, clients, connections, cores, seconds, .. } = self;
        if *clients > 0 {
            let clients = counted(*clients, "client");
            let connections = counted(*connections as u64, "connection");
            let cores = counted(*cores, "core");
            writeln!(f, "{name}: {clients} on {connections} and {cores}, {seconds:.0} s")?;
        } else {
            writeln!(f, "{name}")?;
        }
        self.highlights.iter().try_for_each(|highlight| writeln!(f, "  {highlight}"))?;
        if !self.operations.is_empty() {
            writeln!(f, "\n{}", self.operation_table())?;
        }
        if self.phases.len() > 1 {
            writeln!(f, "\n{}", phase_table("phase", self.phases.iter().map(|phase| (&*phase.name, phase))))?;
        }
        if !self.runs.is_empty() {
            writeln!(f, "\n{}", self.run_table())?;
        }
        if !self.notes.is_empty() {
            writeln!(f, "\n{}", self.notes.join("\n"))?;
        }
        writeln!(f)?;
        self.fmt_totals(f)?;
        self.fmt_checks(f)
    }
}

impl Report {
    fn operation_table(&self) -> String {
        let mut table = table(["operation", "count", "per second", "p50", "p90", "p99", "p99.9", "max"]);
        for (operation, throughput) in &self.operations {
            let Latency { count, p50_us, p90_us, p99_us, p999_us, max_us } = throughput.latency;
            let mut row =
                vec![operation.name().to_owned(), grouped(count), format_count(throughput.per_second)];
            row.extend([p50_us, p90_us, p99_us, p999_us, max_us].map(format_us));
            table.add_row(row);
        }
        table.trim_fmt()
    }

    /// Formats each run's main result, and the latency of its first operation.
    fn run_table(&self) -> String {
        let mut table = table(["run", "result", "operation", "p50", "p99", "errors"]);
        for run in &self.runs {
            let result = run.highlights.first().map(Highlight::to_string).unwrap_or_default();
            let mut row = vec![run.name.clone(), result];
            if let Some((operation, throughput)) = run.operations.first_key_value() {
                row.push(operation.name().to_owned());
                row.extend([throughput.latency.p50_us, throughput.latency.p99_us].map(format_us));
            }
            row.resize(5, "-".to_owned());
            row.push(run.error_list());
            table.add_row(row);
        }
        table.trim_fmt()
    }

    fn error_list(&self) -> String {
        let errors = Vec::from_iter(self.errors.iter().map(|(kind, count)| format!("{kind} {count}")));
        if errors.is_empty() { "none".to_owned() } else { errors.join(", ") }
    }

    fn fmt_totals(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.cells.len() > 1 {
            let cells = Vec::from_iter(self.cells.iter().map(|rate| format!("{rate:.0}")));
            writeln!(f, "by cell    {}", cells.join("  "))?;
        }
        if self.clients > 0 {
            writeln!(f, "max gap    {} ms", self.gap_ms_max)?;
        }
        if self.pending_ms_max > 0 {
            writeln!(f, "pending    {} ms (oldest request at the end)", self.pending_ms_max)?;
        }
        write!(f, "sessions   {} lost", self.sessions_lost)?;
        if self.opens_failed > 0 {
            write!(f, ", {} failed to open", self.opens_failed)?;
        }
        writeln!(f)?;
        if let Handshakes { dials: dials @ 1.., started, per_connection, completed_by_servers } =
            self.handshakes
        {
            write!(f, "handshakes {started} in {dials} dials, {per_connection:.2} per affected connection")?;
            if let Some(completed) = completed_by_servers {
                write!(f, "; the servers completed {completed}")?;
            }
            writeln!(f)?;
        }
        if let Some(caps) = &self.caps {
            writeln!(f, "CPU caps   {caps}")?;
        }
        if !self.errors.is_empty() {
            writeln!(f, "errors     {}", self.error_list())?;
        }
        if !self.last_error.is_empty() {
            writeln!(f, "last error {}", self.last_error)?;
        }
        Ok(())
    }

    fn fmt_checks(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.safety.grants, self.safety.violations_total) {
            (0, 0) => {}
            (grants, 0) => {
                writeln!(f, "checked    {grants} grants: tokens increased and no holds overlapped")?
            }
            (grants, count) => writeln!(f, "checked    {grants} grants: {count} VIOLATIONS")?,
        }
        self.safety.violations.iter().try_for_each(|violation| writeln!(f, "    {violation}"))?;
        for Check { name, passed, detail } in &self.checks {
            writeln!(f, "{}       {name}: {detail}", if *passed { "pass" } else { "FAIL" })?;
        }
        Ok(())
    }
}

impl fmt::Display for Highlight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.value, self.label)
    }
}

/// Formats one row per phase.
pub(crate) fn phase_table<'p>(title: &str, rows: impl Iterator<Item = (&'p str, &'p PhaseReport)>) -> String {
    let mut table =
        table([title, "time", "target/s", "writes/s", "acquire p50", "p99", "lag p99", "failed", "refused"]);
    for (name, phase) in rows {
        let mut row = vec![name.to_owned(), format!("{} s", (phase.seconds * 10.0).round() / 10.0)];
        row.extend([phase.target_per_second.into(), phase.writes_per_second].map(format_count));
        row.extend([phase.acquire.p50_us, phase.acquire.p99_us, phase.send_lag.p99_us].map(format_us));
        row.extend([phase.failed, phase.refused].map(grouped));
        table.add_row(row);
    }
    table.trim_fmt()
}
