//! Text and JSON reports. Each result is the median of its rounds; failed and skipped measurements are
//! listed.

use std::fmt;

use lockstep_local::summary::{median, table};
use serde::Serialize;

use crate::load::Measurement;
use crate::system::System;
use crate::workload::{Work, Workload};

const NO_WAIT_QUEUE: &str =
    "Redis has no wait queue: clients must poll, so handoffs/s would only measure the polling rate.";
/// The ratios to report, with their column headings.
const RATIOS: [(System, System, &str); 3] = [
    (System::Lockstep, System::Etcd, "vs etcd"),
    (System::Lockstep, System::Redis, "vs Redis"),
    (System::Grpc, System::Etcd, "gRPC vs etcd"),
];
const LINE_WIDTH: usize = 118;
/// Fraction of CPUs that other processes may use before the report warns of noise.
const OTHERS_MAX: f64 = 0.1;

#[derive(Debug, Serialize)]
pub(crate) struct Report {
    pub(crate) machine: Machine,
    pub(crate) systems: Vec<SystemInfo>,
    /// Duration of each measurement.
    pub(crate) seconds: u32,
    pub(crate) workloads: Vec<Row>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Machine {
    pub(crate) kernel: String,
    pub(crate) cpus: usize,
    /// Whether the scheduler groups processes by session. `None` if the kernel lacks the feature.
    pub(crate) sched_autogroup_enabled: Option<bool>,
    /// The data directory used by all systems.
    pub(crate) data: String,
}

#[derive(Debug, Serialize)]
pub(crate) struct SystemInfo {
    pub(crate) system: System,
    pub(crate) version: String,
    pub(crate) usage: &'static str,
}

/// Results of one workload.
#[derive(Debug, Serialize)]
pub(crate) struct Row {
    pub(crate) workload: Workload,
    title: &'static str,
    clients: u32,
    connections: u32,
    /// One per system, in order.
    pub(crate) cells: Vec<Cell>,
    /// Lockstep's median divided by another system's.
    ratios: Vec<Ratio>,
}

/// Results of one system on one workload.
#[derive(Debug, Serialize)]
pub(crate) struct Cell {
    pub(crate) system: System,
    /// In the workload's unit. `None` if skipped or if every round failed.
    median: Option<f64>,
    /// Average number of CPUs used by the clients (median of the rounds).
    client_cpus: Option<f64>,
    /// The same for the servers.
    server_cpus: Option<f64>,
    pub(crate) rounds: Vec<Measurement>,
    /// Errors of failed rounds.
    pub(crate) failures: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Ratio {
    of: System,
    to: System,
    ratio: f64,
}

impl Row {
    pub(crate) fn new(workload: Workload, systems: impl Iterator<Item = System>) -> Row {
        let cell = |system| Cell {
            system,
            median: None,
            client_cpus: None,
            server_cpus: None,
            rounds: Vec::new(),
            failures: Vec::new(),
        };
        Row {
            workload,
            title: workload.title(),
            clients: workload.clients(),
            connections: workload.connections(),
            cells: systems.map(cell).collect(),
            ratios: Vec::new(),
        }
    }

    /// Records one round and updates the medians and ratios.
    pub(crate) fn add(&mut self, system: System, outcome: anyhow::Result<Measurement>) {
        let cell = self.cells.iter_mut().find(|cell| cell.system == system).expect("system is included");
        match outcome {
            Ok(measurement) => cell.rounds.push(measurement),
            Err(error) => cell.failures.push(format!("{error:#}")),
        }
        let median = |metric: &dyn Fn(&Measurement) -> f64| median(cell.rounds.iter().map(metric));
        cell.median = median(&|measurement| score(self.workload, measurement));
        cell.client_cpus = median(&|measurement| measurement.clients_cpu_seconds / measurement.seconds);
        cell.server_cpus = median(&|measurement| measurement.servers_cpu_seconds / measurement.seconds);
        let median_of =
            |system| self.cells.iter().find(|cell| cell.system == system).and_then(|cell| cell.median);
        let ratio = |(of, to, _)| Some(Ratio { of, to, ratio: median_of(of)? / median_of(to)? });
        self.ratios = RATIOS.into_iter().filter_map(ratio).collect();
    }
}

/// Returns a round's result in the workload's unit.
#[allow(clippy::cast_precision_loss, reason = "rates are approximate")]
pub(crate) fn score(workload: Workload, measurement: &Measurement) -> f64 {
    let count = measurement.count as f64;
    match workload.work() {
        Work::Pairs | Work::Handoffs => count / measurement.seconds,
        // A difference below 1 ms is noise.
        Work::KeepAlives => {
            count / (measurement.servers_cpu_seconds - measurement.idle_cpu_seconds.unwrap_or(0.0)).max(0.001)
        }
    }
}

pub(crate) fn is_supported(workload: Workload, system: System) -> bool {
    !(workload.work() == Work::Handoffs && system == System::Redis)
}

/// Returns the largest deviation of a round from the median, in percent.
fn spread(workload: Workload, cell: &Cell) -> Option<f64> {
    let median = cell.median?;
    let all = cell.rounds.iter().map(|measurement| (score(workload, measurement) - median).abs() / median);
    all.reduce(f64::max).map(|most| 100.0 * most)
}

/// Formats a number with thousands separators.
fn grouped(value: f64) -> String {
    let digits = format!("{value:.0}");
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

impl Report {
    pub(crate) fn has_failures(&self) -> bool {
        self.workloads.iter().flat_map(|row| &row.cells).any(|cell| !cell.failures.is_empty())
    }

    /// Writes one row per workload and one column per system, followed by the columns in `more`.
    fn table(
        &self,
        f: &mut fmt::Formatter<'_>,
        (title, more): (&str, &[String]),
        cell: impl Fn(&Row, &Cell) -> Option<String>,
        rest: impl Fn(&Row) -> Vec<String>,
    ) -> fmt::Result {
        let systems = self.systems.iter().map(|info| format!("{} {}", info.system.title(), info.version));
        let mut table = table([title.to_owned()].into_iter().chain(systems).chain(more.iter().cloned()));
        for row in &self.workloads {
            let cells = row.cells.iter().map(|each| cell(row, each).unwrap_or("-".to_owned()));
            table.add_row([row.title.to_owned()].into_iter().chain(cells).chain(rest(row)));
        }
        writeln!(f, "{table}")
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rounds = self.workloads.iter().flat_map(|row| &row.cells).map(|cell| cell.rounds.len()).max();
        let heading = format!("median of {} x {} s, ± max deviation", rounds.unwrap_or(0), self.seconds);
        let has = |system| self.systems.iter().any(|info| info.system == system);
        let columns: Vec<_> = RATIOS.into_iter().filter(|(of, to, _)| has(*of) && has(*to)).collect();
        let ratios: Vec<String> = columns.iter().map(|(.., heading)| (*heading).to_owned()).collect();
        self.table(
            f,
            (&heading, &ratios),
            |row, cell| {
                let spread = spread(row.workload, cell)?;
                Some(format!("{} ±{spread:.0}%", grouped(cell.median?)))
            },
            |row| {
                let found = columns.iter().map(|(of, to, _)| row.ratios.iter().find(|it| (it.of, it.to) == (*of, *to)));
                found.map(|ratio| ratio.map_or("-".to_owned(), |it| format!("{:.2}", it.ratio))).collect()
            },
        )?;
        writeln!(f)?;
        self.table(
            f,
            ("CPUs used (clients + servers)", &[]),
            |_, cell| Some(format!("{:.2} + {:.2}", cell.client_cpus?, cell.server_cpus?)),
            |_| Vec::new(),
        )?;
        writeln!(f)?;
        self.write_notes(f)
    }
}

impl Report {
    /// Writes notes on failures, skipped measurements and methodology.
    fn write_notes(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for row in &self.workloads {
            for cell in &row.cells {
                let about = format!("{}, {}", cell.system.title(), row.title);
                let errors: u64 = cell.rounds.iter().map(|measurement| measurement.errors).sum();
                let last = cell.rounds.iter().rev().find_map(|measurement| measurement.last_error.as_deref());
                if errors > 0 {
                    let last = last.unwrap_or_default();
                    note(f, &format!("{about}: {errors} calls failed; last error: {last}"))?;
                }
                for failure in &cell.failures {
                    note(f, &format!("{about}: round FAILED: {failure}"))?;
                }
                if !is_supported(row.workload, cell.system) {
                    note(f, NO_WAIT_QUEUE)?;
                }
            }
        }
        for info in &self.systems {
            note(f, &format!("{}: {}.", info.system.title(), info.usage))?;
        }
        let Machine { kernel, cpus, sched_autogroup_enabled, data } = &self.machine;
        note(f, &format!("Linux {kernel}, {cpus} CPUs shared by clients and servers; data in {data}."))?;
        note(f, "Each measurement starts one system with empty directories and stops it afterwards.")?;
        note(
            f,
            match sched_autogroup_enabled {
                Some(true) => {
                    "sched_autogroup_enabled is 1: all processes ran in one session, and thus in one \
                     scheduler group."
                }
                Some(false) => {
                    "sched_autogroup_enabled is 0: the scheduler does not group processes by session."
                }
                None => "This kernel does not support scheduler autogroups.",
            },
        )?;
        let others = self.others();
        #[allow(clippy::cast_precision_loss, reason = "CPU counts are small")]
        if others > OTHERS_MAX * *cpus as f64 {
            note(
                f,
                &format!(
                    "WARNING: other processes used {others:.1} CPUs, so these results are unreliable. \
                     Rerun on an idle machine."
                ),
            )?;
        }
        Ok(())
    }

    /// Returns the average number of CPUs used by other processes.
    fn others(&self) -> f64 {
        let measurements = || self.workloads.iter().flat_map(|row| &row.cells).flat_map(|cell| &cell.rounds);
        let seconds: f64 = measurements().map(|measurement| measurement.seconds).sum();
        let others: f64 = measurements().map(|measurement| measurement.others_cpu_seconds).sum();
        if seconds > 0.0 { others / seconds } else { 0.0 }
    }
}

/// Writes a wrapped paragraph with a hanging indent.
fn note(f: &mut fmt::Formatter<'_>, text: &str) -> fmt::Result {
    let mut column = 0;
    for word in text.split_whitespace() {
        let length = word.chars().count();
        if column > 0 && column + 1 + length > LINE_WIDTH {
            write!(f, "\n  ")?;
            column = 2;
        } else if column > 0 {
            write!(f, " ")?;
            column += 1;
        }
        write!(f, "{word}")?;
        column += length;
    }
    writeln!(f)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measurement(count: u64, servers_cpu_seconds: f64) -> Measurement {
        let (seconds, clients_cpu_seconds) = (2.0, 0.5);
        Measurement {
            count,
            seconds,
            clients_cpu_seconds,
            servers_cpu_seconds,
            idle_cpu_seconds: Some(0.25),
            others_cpu_seconds: 0.0,
            errors: 0,
            last_error: None,
        }
    }

    fn report(workload: Workload, rounds: [(u64, u64); 3]) -> Report {
        let systems = [System::Etcd, System::Lockstep];
        let mut row = Row::new(workload, systems.into_iter());
        for (etcd, lockstep) in rounds {
            row.add(System::Etcd, Ok(measurement(etcd, 1.0)));
            row.add(System::Lockstep, Ok(measurement(lockstep, 0.5)));
        }
        let info = |system| SystemInfo { system, version: "1.2.3".to_owned(), usage: "used" };
        let machine = Machine {
            kernel: "6".to_owned(),
            cpus: 2,
            sched_autogroup_enabled: Some(true),
            data: "/data".to_owned(),
        };
        Report { machine, systems: systems.map(info).into(), seconds: 2, workloads: vec![row] }
    }

    #[test]
    fn reports_medians_and_their_ratios() {
        let text = report(Workload::One, [(2_000, 9_000), (9_000, 5_000), (2_200, 4_400)]).to_string();
        let line = text.lines().nth(1).expect("a workload");
        let words: Vec<&str> = line.split_whitespace().skip(4).collect();
        assert_eq!(words, ["1,100", "±309%", "2,500", "±80%", "2.27"], "{text}");
        assert!(text.contains("0.25 + 0.50") && text.contains("one scheduler group"), "{text}");
    }

    #[test]
    fn keep_alives_are_scored_by_added_cpu_time() {
        let report = report(Workload::KeepAlives, [(1_000, 1_000); 3]);
        let medians: Vec<_> = report.workloads[0].cells.iter().map(|cell| cell.median).collect();
        assert_eq!(medians, [Some(1_000.0 / 0.75), Some(4_000.0)], "idle CPU time is subtracted");
    }

    #[test]
    fn failed_round_is_reported() {
        let mut report = report(Workload::One, [(1, 1); 3]);
        assert!(!report.has_failures());
        let systems = [System::Etcd, System::Lockstep];
        report.workloads = vec![Row::new(Workload::One, systems.into_iter())];
        report.workloads[0].add(System::Etcd, Err(anyhow::anyhow!("no leader")));
        assert!(report.has_failures());
        let text = report.to_string();
        assert!(text.contains("round FAILED: no leader"), "{text}");
    }

    #[test]
    fn thousands_are_separated() {
        assert_eq!((grouped(999.6), grouped(1_234_567.0)), ("1,000".to_owned(), "1,234,567".to_owned()));
    }
}
