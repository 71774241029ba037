//! The table and the chart of the storms.

use std::fmt;

use lockstep_loadgen::chart::{Chart, FIGURE_WIDTH, Series, document};
use serde::Serialize;

use super::{Options, Outcome};
use crate::report::{grouped, write_table};

const CHART_STEPS: u32 = 120;

#[derive(Debug, Serialize)]
pub(crate) struct Report {
    pub(super) options: Options,
    pub(super) etcd_version: String,
    pub(super) rows: Vec<Row>,
}

#[derive(Debug, Serialize)]
pub(super) struct Row {
    pub(super) clients: u32,
    pub(super) etcd: Outcome,
    pub(super) lockstep: Outcome,
    /// Measured only if the storm cost etcd a lock.
    pub(super) etcd_locks_lost_without_storm: Option<usize>,
}

impl Report {
    fn outcomes<'r>(&self, row: &'r Row) -> [(String, &'r Outcome); 2] {
        [("Lockstep".to_owned(), &row.lockstep), (format!("etcd {}", self.etcd_version), &row.etcd)]
    }

    /// Draws the returned clients over time, as an SVG document.
    pub(crate) fn figure(&self) -> String {
        let x_max = f64::from(self.options.seconds);
        let series = |(name, outcome): (String, &Outcome)| {
            let times = (0..=CHART_STEPS).map(|step| x_max * f64::from(step) / f64::from(CHART_STEPS));
            let returned = |at: f64| outcome.returns_ms.iter().filter(|ms| **ms as f64 <= at * 1e3).count();
            Series { name, points: times.map(|at| (at, Some(returned(at) as f64))).collect() }
        };
        let chart = |row: &Row| Chart {
            title: format!(
                "Clients back with their locks, of {} (model: nodes at {}% of a core)",
                grouped(row.clients.into()),
                self.options.cpu_percent
            ),
            x_max,
            series: self.outcomes(row).map(series).into(),
            ..Chart::default()
        };
        document(FIGURE_WIDTH, &Vec::from_iter(self.rows.iter().map(chart)))
    }
}

impl Outcome {
    fn columns(&self, clients: u32) -> Vec<Option<String>> {
        vec![
            Some(grouped(self.returns_ms.len() as f64)),
            self.returns_ms.iter().max().map(|ms| format!("{:.1} s", *ms as f64 / 1e3)),
            Some(grouped(self.locks_lost as f64)),
            Some(format!("{:.2}", self.dials as f64 / f64::from(clients))),
            Some(format!("{:.0}%", 100.0 * self.quota_used)),
            Some(format!("{:.2}", self.client_cpus)),
        ]
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let header = [
            "Reconnect storm (a model)",
            "Back in time",
            "Last return",
            "Locks lost",
            "Dials per client",
            "Quota used",
            "Client CPUs",
        ];
        let rows = self.rows.iter().flat_map(|row| {
            let clients = grouped(row.clients.into());
            self.outcomes(row)
                .map(|(name, outcome)| (format!("{clients} clients, {name}"), outcome.columns(row.clients)))
        });
        write_table(f, header.map(str::to_owned).into(), rows)?;
        writeln!(
            f,
            "* Each of the five nodes had {}% of a core. `Quota used` is the busiest node's.",
            self.options.cpu_percent
        )?;
        for row in &self.rows {
            if let Some(lost) = row.etcd_locks_lost_without_storm {
                writeln!(f, "* With the same caps and no storm, etcd lost {lost} of {} locks.", row.clients)?;
            }
        }
        Ok(())
    }
}
