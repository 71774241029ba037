//! Markdown and JSON reports. Each result is the median of its rounds; failed and skipped measurements are
//! listed.

use std::fmt;
use std::time::Duration;

use comfy_table::presets::ASCII_MARKDOWN;
use lockstep_local::summary::{median, table};
use serde::Serialize;

use crate::failover::Fault;
use crate::library::Language;
use crate::load::Measurement;
use crate::system::System;
use crate::workload::{Work, Workload};

const TRANSPORTS: &str = "Columns marked \"mutual TLS\" use it on every link, also between the servers, with \
    the same kind of certificates for both systems and X25519 for their clients. All other columns use \
    plaintext on every link.";
/// The ratios to report, with their labels.
const RATIOS: [(System, System, &str); 8] = [
    (System::Lockstep, System::Etcd, "Default vs. etcd"),
    (System::Lockstep, System::Redis, "Default vs. Redis"),
    (System::Grpc, System::Etcd, "gRPC vs. etcd"),
    (System::Go, System::EtcdGo, "Go vs. etcd's Go"),
    (System::Python, System::EtcdPython, "Python vs. aetcd"),
    (System::Node, System::EtcdNode, "Node.js vs. etcd3's lock"),
    (System::Node, System::EtcdNodeLease, "Node.js vs. etcd3 with a shared lease"),
    (System::Java, System::EtcdJava, "Java vs. jetcd"),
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
    pub(crate) etcd_election_ms: u64,
    /// Of Lockstep, and of etcd.
    pub(crate) nodes: u8,
    pub(crate) workloads: Vec<Row>,
    pub(crate) failovers: Vec<FailoverRow>,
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
    pub(crate) warm_up_seconds: u64,
}

impl SystemInfo {
    fn heading(&self) -> String {
        match self.system {
            System::Etcd => format!("etcd {}, 5 nodes", self.version),
            System::Redis => format!("Redis {}, 1 node", self.version),
            System::Lockstep => "Lockstep, 5 nodes, default".to_owned(),
            System::Direct => "With `prefer_leader`".to_owned(),
            System::Grpc => "Over gRPC".to_owned(),
            System::EtcdGo => "etcd, Go library".to_owned(),
            System::Go => "Lockstep, Go library".to_owned(),
            System::EtcdPython => "etcd, aetcd for Python".to_owned(),
            System::Python => "Lockstep, Python library".to_owned(),
            System::EtcdNode => "etcd, etcd3 for Node.js".to_owned(),
            System::EtcdNodeLease => "etcd, etcd3 with a shared lease".to_owned(),
            System::Node => "Lockstep, Node.js library".to_owned(),
            System::EtcdJava => "etcd, jetcd for Java".to_owned(),
            System::Java => "Lockstep, Java library".to_owned(),
        }
    }
}

/// Results of one workload.
#[derive(Debug, Serialize)]
pub(crate) struct Row {
    pub(crate) workload: Workload,
    title: &'static str,
    clients: u32,
    connections: u32,
    mutual_tls: bool,
    /// One per system, in order.
    pub(crate) cells: Vec<Cell>,
    /// Lockstep's median divided by another system's.
    ratios: Vec<Ratio>,
}

/// Results of one system on one workload.
#[derive(Debug, Serialize)]
pub(crate) struct Cell {
    pub(crate) system: System,
    /// Why the system cannot run the workload.
    skipped: Option<&'static str>,
    /// In the workload's unit. `None` if skipped or if every round failed.
    median: Option<f64>,
    /// Average number of CPUs used by the clients (median of the rounds).
    client_cpus: Option<f64>,
    /// The same for the servers.
    server_cpus: Option<f64>,
    /// CPU time of the busiest server process per write, or per keep-alive (median of the rounds).
    busiest_cpu_us: Option<f64>,
    /// CPU time of the clients and all servers per pair (median of the rounds). `None` for keep-alives.
    pair_cpu_us: Option<f64>,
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
            skipped: skip_reason(workload, system),
            median: None,
            client_cpus: None,
            server_cpus: None,
            busiest_cpu_us: None,
            pair_cpu_us: None,
            rounds: Vec::new(),
            failures: Vec::new(),
        };
        Row {
            workload,
            title: workload.title(),
            clients: workload.clients(),
            connections: workload.connections(),
            mutual_tls: workload.uses_tls(),
            cells: systems.map(cell).collect(),
            ratios: Vec::new(),
        }
    }

    /// Returns `None` if the system was not measured.
    pub(crate) fn median(&self, system: System) -> Option<f64> {
        self.cells.iter().find(|cell| cell.system == system)?.median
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
        cell.busiest_cpu_us = median(&|measurement| busiest_cpu_us(self.workload, measurement));
        cell.pair_cpu_us = median(&pair_cpu_us).filter(|_| self.workload.work() != Work::KeepAlives);
        let ratio = |(of, to, _)| Some(Ratio { of, to, ratio: self.median(of)? / self.median(to)? });
        self.ratios = RATIOS.into_iter().filter_map(ratio).collect();
    }
}

/// Results of one fault.
#[derive(Debug, Serialize)]
pub(crate) struct FailoverRow {
    fault: Fault,
    /// One per replicated system, in order.
    cells: Vec<FailoverCell>,
}

/// Results of one system under one fault.
#[derive(Debug, Serialize)]
struct FailoverCell {
    system: System,
    /// The gap of each successful round.
    gaps_ms: Vec<f64>,
    /// Errors of failed rounds.
    failures: Vec<String>,
}

impl FailoverRow {
    pub(crate) fn new(fault: Fault, systems: &[System]) -> FailoverRow {
        let cell = |&system| FailoverCell { system, gaps_ms: Vec::new(), failures: Vec::new() };
        FailoverRow { fault, cells: systems.iter().map(cell).collect() }
    }

    /// Records one round.
    pub(crate) fn add(&mut self, system: System, outcome: anyhow::Result<Duration>) {
        let cell = self.cells.iter_mut().find(|cell| cell.system == system).expect("system is included");
        match outcome {
            Ok(gap) => cell.gaps_ms.push(gap.as_secs_f64() * 1e3),
            Err(error) => cell.failures.push(format!("{error:#}")),
        }
    }
}

impl FailoverCell {
    fn summary(&self) -> Option<String> {
        let gaps = || self.gaps_ms.iter().copied();
        Some(format!("{} ms (max {})", grouped(median(gaps())?), grouped(gaps().reduce(f64::max)?)))
    }
}

#[allow(clippy::cast_precision_loss, reason = "rates are approximate")]
fn busiest_cpu_us(workload: Workload, measurement: &Measurement) -> f64 {
    1e6 * measurement.busiest_cpu_seconds / (measurement.count as f64 * f64::from(workload.requests()))
}

#[allow(clippy::cast_precision_loss, reason = "rates are approximate")]
fn pair_cpu_us(measurement: &Measurement) -> f64 {
    1e6 * (measurement.clients_cpu_seconds + measurement.servers_cpu_seconds) / measurement.count as f64
}

/// Returns a round's result in the workload's unit.
#[allow(clippy::cast_precision_loss, reason = "rates are approximate")]
fn score(workload: Workload, measurement: &Measurement) -> f64 {
    let count = measurement.count as f64;
    match workload.work() {
        Work::Pairs | Work::Handoffs => count / measurement.seconds,
        // A difference below 1 ms is noise.
        Work::KeepAlives => {
            count / (measurement.servers_cpu_seconds - measurement.idle_cpu_seconds.unwrap_or(0.0)).max(0.001)
        }
    }
}

/// Returns why a system cannot run a workload, or `None` if it can.
pub(crate) fn skip_reason(workload: Workload, system: System) -> Option<&'static str> {
    if workload.uses_tls() && system.language() != Some(Language::Go) {
        return Some("only the Go program uses TLS");
    }
    match (workload.work(), system) {
        (Work::Handoffs, System::Redis | System::EtcdNode | System::EtcdNodeLease) => {
            Some("its lock cannot wait, so handoffs/s would only measure the polling rate")
        }
        (Work::KeepAlives, _) if system.library().is_some() => {
            Some("the library schedules its own keep-alives")
        }
        _ => None,
    }
}

/// Returns the largest deviation of a round from the median, in percent.
fn spread(workload: Workload, cell: &Cell) -> Option<f64> {
    let median = cell.median?;
    let all = cell.rounds.iter().map(|measurement| (score(workload, measurement) - median).abs() / median);
    all.reduce(f64::max).map(|most| 100.0 * most)
}

/// Formats a number with thousands separators.
pub(crate) fn grouped(value: f64) -> String {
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

/// Formats a number with one decimal place if it is below 10.
fn rounded(value: f64) -> String {
    if value < 10.0 { format!("{value:.1}") } else { grouped(value) }
}

/// Writes a Markdown table and an empty line. A missing value becomes a dash.
pub(crate) fn write_table(
    f: &mut fmt::Formatter<'_>,
    header: Vec<String>,
    rows: impl Iterator<Item = (String, Vec<Option<String>>)>,
) -> fmt::Result {
    let mut table = table(header);
    table.load_style(ASCII_MARKDOWN);
    for (label, values) in rows {
        let values = values.into_iter().map(|value| value.unwrap_or("-".to_owned()));
        table.add_row([label].into_iter().chain(values));
    }
    writeln!(f, "{table}\n")
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.workloads.is_empty() {
            self.write_throughput(f)?;
            self.write_costs(f, "Busiest process, CPU per write", |cell| {
                Some(format!("{} µs", rounded(cell.busiest_cpu_us?)))
            })?;
            self.write_costs(f, "Clients and servers, CPU per pair", |cell| {
                Some(format!("{} µs", rounded(cell.pair_cpu_us?)))
            })?;
        }
        if !self.failovers.is_empty() {
            self.write_failovers(f)?;
        }
        if !self.workloads.is_empty() {
            self.write_costs(f, "CPUs used, clients + servers", |cell| {
                Some(format!("{:.2} + {:.2}", cell.client_cpus?, cell.server_cpus?))
            })?;
        }
        self.write_problems(f)?;
        self.write_method(f)
    }
}

impl Report {
    pub(crate) fn has_failures(&self) -> bool {
        self.workloads.iter().flat_map(|row| &row.cells).any(|cell| !cell.failures.is_empty())
            || self.failovers.iter().flat_map(|row| &row.cells).any(|cell| !cell.failures.is_empty())
    }

    /// Returns a table row for each system, with a value for each workload.
    fn system_rows(
        &self,
        value: impl Fn(Workload, &Cell) -> Option<String>,
    ) -> impl Iterator<Item = (String, Vec<Option<String>>)> {
        self.systems.iter().enumerate().map(move |(index, info)| {
            (
                info.heading(),
                self.workloads.iter().map(|row| value(row.workload, &row.cells[index])).collect(),
            )
        })
    }

    fn write_throughput(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut header = vec!["Throughput".to_owned()];
        header.extend(self.workloads.iter().map(|row| format!("{}, {}", row.title, row.workload.unit())));
        let scores = self.system_rows(|workload, cell| {
            Some(format!("{} ±{:.0}%", grouped(cell.median?), spread(workload, cell)?))
        });
        let has = |system| self.systems.iter().any(|info| info.system == system);
        let ratios = RATIOS.into_iter().filter(|(of, to, _)| has(*of) && has(*to)).map(|(of, to, label)| {
            let ratio = |row: &Row| {
                let found = row.ratios.iter().find(|ratio| (ratio.of, ratio.to) == (of, to))?;
                Some(format!("{}x", rounded(found.ratio)))
            };
            (label.to_owned(), self.workloads.iter().map(ratio).collect())
        });
        write_table(f, header, scores.chain(ratios))
    }

    /// Writes one row per system and one column per workload.
    fn write_costs(
        &self,
        f: &mut fmt::Formatter<'_>,
        title: &str,
        cost: fn(&Cell) -> Option<String>,
    ) -> fmt::Result {
        let mut header = vec![title.to_owned()];
        header.extend(self.workloads.iter().map(|row| row.title.to_owned()));
        write_table(f, header, self.system_rows(|_, cell| cost(cell)))
    }

    fn write_failovers(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rounds = self.failovers.iter().flat_map(|row| &row.cells).map(|cell| cell.gaps_ms.len()).max();
        let mut header = vec![format!("Failover gap, median of {}", rounds.unwrap_or(0))];
        header.extend(
            self.systems.iter().filter(|info| info.system.measures_failover()).map(SystemInfo::heading),
        );
        let rows = self
            .failovers
            .iter()
            .map(|row| (row.fault.title().to_owned(), row.cells.iter().map(FailoverCell::summary).collect()));
        write_table(f, header, rows)
    }

    /// Lists failed calls, and failed and skipped measurements.
    fn write_problems(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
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
                if let Some(reason) = cell.skipped {
                    note(f, &format!("{about}: skipped, because {reason}."))?;
                }
            }
        }
        for row in &self.failovers {
            for cell in &row.cells {
                for failure in &cell.failures {
                    note(
                        f,
                        &format!("{}, {}: round FAILED: {failure}", cell.system.title(), row.fault.title()),
                    )?;
                }
            }
        }
        Ok(())
    }

    /// Lists how and where the systems ran.
    fn write_method(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rounds = self.workloads.iter().flat_map(|row| &row.cells).map(|cell| cell.rounds.len()).max();
        if let Some(rounds) = rounds {
            let seconds = self.seconds;
            note(
                f,
                &format!(
                    "Rates and CPU times are medians of {rounds} x {seconds} s; ± is the largest deviation."
                ),
            )?;
            note(f, TRANSPORTS)?;
        }
        for info in &self.systems {
            let SystemInfo { system, version, usage, warm_up_seconds } = info;
            note(
                f,
                &format!("{} (server {version}, warm-up {warm_up_seconds} s): {usage}.", system.title()),
            )?;
        }
        note(f, &format!("Lockstep and etcd have {} nodes each.", self.nodes))?;
        note(f, &format!("etcd's election timeout: {} ms.", self.etcd_election_ms))?;
        let Machine { kernel, cpus, sched_autogroup_enabled, .. } = &self.machine;
        note(f, &format!("Linux {kernel}, with {cpus} CPUs and one disk shared by clients and servers."))?;
        note(
            f,
            match sched_autogroup_enabled {
                Some(true) => {
                    "`sched_autogroup_enabled` is 1: all processes ran in one session, and thus in one \
                     scheduler group."
                }
                Some(false) => {
                    "`sched_autogroup_enabled` is 0: the scheduler does not group processes by session."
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

/// Writes a wrapped list item.
fn note(f: &mut fmt::Formatter<'_>, text: &str) -> fmt::Result {
    write!(f, "*")?;
    let mut column = 1;
    for word in text.split_whitespace() {
        let length = word.chars().count();
        if column + 1 + length > LINE_WIDTH {
            write!(f, "\n  ")?;
            column = 2;
        } else {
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
        let seconds = 2.0;
        let clients_cpu_seconds = 0.5;
        Measurement {
            count,
            seconds,
            clients_cpu_seconds,
            servers_cpu_seconds,
            busiest_cpu_seconds: servers_cpu_seconds / 2.0,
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
        let info =
            |system| SystemInfo { system, version: "1.2.3".to_owned(), usage: "used", warm_up_seconds: 1 };
        let machine = Machine {
            kernel: "6".to_owned(),
            cpus: 2,
            sched_autogroup_enabled: Some(true),
            data: "/data".to_owned(),
        };
        Report {
            machine,
            systems: systems.map(info).into(),
            seconds: 2,
            etcd_election_ms: 1_000,
            nodes: 5,
            workloads: vec![row],
            failovers: Vec::new(),
        }
    }

    /// Returns the values of the table row with this label.
    fn values<'a>(text: &'a str, label: &str) -> Vec<&'a str> {
        let mut rows = text.lines().map(|line| line.split_terminator('|').skip(1).map(str::trim));
        rows.find_map(|mut row| (row.next() == Some(label)).then(|| row.collect())).expect(text)
    }

    #[test]
    fn reports_medians_their_ratios_and_cpu_per_write() {
        let text = report(Workload::One, [(2_000, 9_000), (9_000, 5_000), (2_200, 4_400)]).to_string();
        let column = |title: &str| {
            let (_, table) = text.split_once(title).expect(&text);
            ["etcd 1.2.3, 5 nodes", "Lockstep, 5 nodes, default"].map(|label| values(table, label)[0])
        };
        assert_eq!(values(&text, "Throughput"), ["1 client, pairs/s"]);
        assert_eq!(column("Throughput"), ["1,100 ±309%", "2,500 ±80%"]);
        assert_eq!(values(&text, "Default vs. etcd"), ["2.3x"]);
        assert_eq!(column("CPU per write"), ["114 µs", "25 µs"], "a pair is two writes");
        assert_eq!(column("CPU per pair"), ["682 µs", "200 µs"]);
        assert!(text.contains("0.25 + 0.50") && text.contains("one scheduler group"), "{text}");
    }

    #[test]
    fn bars_are_proportional_and_omit_missing_systems() {
        let svg = crate::chart::figure(&report(Workload::One, [(2_000, 8_000); 3]).workloads);
        assert_eq!(svg.matches("<path").count(), 2, "{svg}");
        assert!(svg.contains("h560.0v") && svg.contains("h140.0v") && svg.contains(">4,000<"), "{svg}");
    }

    #[test]
    fn reports_median_maximum_and_failed_failovers() {
        let mut row = FailoverRow::new(Fault::Crash, &[System::Etcd, System::Lockstep]);
        for gap_ms in [1_900, 1_100, 1_200] {
            row.add(System::Etcd, Ok(Duration::from_millis(gap_ms)));
        }
        row.add(System::Lockstep, Err(anyhow::anyhow!("no leader")));
        let report = Report { failovers: vec![row], ..report(Workload::One, [(1, 1); 3]) };
        let text = report.to_string();
        assert_eq!(values(&text, Fault::Crash.title()), ["1,200 ms (max 1,900)", "-"]);
        assert!(report.has_failures() && text.contains("round FAILED: no leader"), "{text}");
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
