//! The results of a storm: its checks, and its chart of returned clients over time.

use lockstep_client_core::Time;
use serde::Serialize;

use super::handshake_rate::HandshakeRate;
use super::{Affected, Fault, Observed, Options, highlight_recovery};
use crate::measure::{Recovery, format_count, grouped};
use crate::report::Report;
use crate::report::chart::{Chart, FIGURE_WIDTH, Series, document};

/// Handshakes per dropped connection.
const HANDSHAKES_MAX: f64 = 1.5;
/// The same, for a new process, which may also have to find the group.
const RESTARTED_HANDSHAKES_MAX: f64 = 3.0;
/// The fraction of the available handshake rate that an overloaded server must sustain.
const RATE_RATIO_MIN: f64 = 0.8;
const STEP_MS_MIN: u64 = 100;
const STEPS_MAX: u64 = 300;

#[derive(Debug, Serialize)]
pub(super) struct Results<'r> {
    #[serde(skip)]
    observed: &'r Observed,
    is_restart: bool,
    is_overload: bool,
    fault: Option<Fault>,
    affected: Affected,
    #[serde(flatten)]
    totals: Point,
    locks_lost_while_connected: usize,
    locks_lost_on_kept_connections: usize,
    /// In connections. Set if there is a fault.
    keep_alive_limit: Option<u32>,
    clients_past_deadline: usize,
    /// Per connection.
    handshakes_max: f64,
    admissions_per_second: f64,
    established_share: Option<f64>,
    /// Set with `--overload`, unless there is a fault.
    handshake_rate: Option<HandshakeRate>,
    timeline: Vec<Point>,
}

/// The totals at some time after the start of the storm.
#[derive(Clone, Copy, Debug, Serialize)]
struct Point {
    at_ms: u64,
    /// Connections.
    admitted: usize,
    /// Clients.
    returned: usize,
    locks_lost: usize,
}

impl Point {
    fn new(observed: &Observed, at_ms: u64) -> Point {
        let Recovery { admissions, returns, losses, .. } = &observed.recovery;
        let is_past = |at: &&Time| at.ms_since(observed.from) <= at_ms;
        Point {
            at_ms,
            admitted: admissions.iter().map(|admission| &admission.at).filter(is_past).count(),
            returned: returns.iter().filter(is_past).count(),
            locks_lost: losses.iter().filter(is_past).count(),
        }
    }
}

impl<'r> Results<'r> {
    pub(super) fn new(
        options: &Options,
        observed: &'r Observed,
        handshake_rate: Option<HandshakeRate>,
        keep_alive_limit: Option<u32>,
    ) -> Results<'r> {
        let duration_ms = observed.until.ms_since(observed.from);
        let step_ms = duration_ms.div_ceil(STEPS_MAX).max(1).next_multiple_of(STEP_MS_MIN);
        let times = (0..=duration_ms.div_ceil(step_ms)).map(|step| duration_ms.min(step * step_ms));
        Results {
            observed,
            is_restart: options.restart,
            is_overload: options.overload,
            fault: options.fault,
            affected: observed.affected,
            totals: Point::new(observed, duration_ms),
            locks_lost_while_connected: observed.recovery.losses_while_connected,
            locks_lost_on_kept_connections: observed.recovery.losses_on_kept_connections,
            keep_alive_limit,
            clients_past_deadline: observed.recovery.clients_past_deadline,
            handshakes_max: match options.fault {
                // The endpoints of a local cluster are its nodes.
                Some(fault) => fault.handshakes_max(options.fleet.endpoints.len()),
                None if options.restart => RESTARTED_HANDSHAKES_MAX,
                None => HANDSHAKES_MAX,
            },
            admissions_per_second: observed.admission_rate(),
            established_share: observed.established_share,
            handshake_rate,
            timeline: times.map(|at_ms| Point::new(observed, at_ms)).collect(),
        }
    }

    /// Adds the conclusions to the engine's report.
    pub(super) fn add_to(&self, report: &mut Report) {
        let Observed { from, recovery, caps, .. } = self.observed;
        let Point { admitted, returned, locks_lost, .. } = self.totals;
        let Affected { clients, connections } = self.affected;
        let last_return = recovery.returns.iter().max().filter(|_| returned >= clients);
        report.all_recovered_ms = last_return.map(|at| at.ms_since(*from));
        report.caps.clone_from(caps);
        report.handshakes.divide_among(connections);
        report.results = serde_json::json!(self);
        if let changes @ 1.. = report.timeline.leader_changes.len() {
            report.notes.push(format!("The clients saw {changes} leader changes."));
        }
        report.figure = Some(self.figure());

        let handshakes = report.handshakes.per_connection;
        highlight_recovery(report);
        report.highlight(locks_lost.to_string(), "locks lost");
        report.highlight(format!("{handshakes:.2}"), "handshakes per connection");
        // After a fault, most clients need no handshake, and are only seen at their next keep-alive.
        if self.fault.is_none() {
            report.highlight(format_count(self.admissions_per_second), "admissions/s on the busiest server");
        }
        let detail = format!(
            "{admitted} of {connections} connections were admitted, \
             and {returned} of {clients} clients have their locks"
        );
        report.check("recovery", returned >= clients, detail);
        if let Some(share) = self.established_share {
            report.notes.push(format!(
                "With all clients back, the busiest server used {:.0}% of its CPU quota.",
                share * 100.0
            ));
        }
        if self.is_overload {
            return self.check_overload(report);
        }
        let detail = format!(
            "{locks_lost} lost; {} clients passed their local deadline, and {} sessions ended",
            self.clients_past_deadline, report.sessions_lost
        );
        report.check("locks", locks_lost == 0, detail);
        let max = self.handshakes_max;
        let detail = format!(
            "{}, or {handshakes:.2} per connection; the limit is {max:.2}",
            report.handshakes.started
        );
        report.check("handshakes", handshakes <= max, detail);
    }

    fn check_overload(&self, report: &mut Report) {
        report.may_lose_sessions = true;
        let lost = self.locks_lost_while_connected;
        let in_time = (self.totals.returned + lost).saturating_sub(self.totals.locks_lost);
        let detail = format!("{lost} lost by clients that had returned in time; at least {in_time} had");
        report.check("locks", lost == 0, detail);
        if let Some(limit) = self.keep_alive_limit {
            let lost = self.locks_lost_on_kept_connections;
            let is_within = self.affected.connections <= limit as usize;
            let detail = format!(
                "{lost} locks lost by clients that kept their connection; the fleet is {} the keep-alive limit of {}",
                if is_within { "within" } else { "beyond" },
                grouped(limit)
            );
            report.check("kept connections", lost == 0 || !is_within, detail);
        }
        let handshakes = self.observed.settled_handshakes;
        let handshakes_max = self.affected.connections as u64 / 100;
        let detail = format!("{handshakes} handshakes in the last half TTL; the limit is {handshakes_max}");
        report.check("settled", handshakes <= handshakes_max, detail);
        let Some(rate) = &self.handshake_rate else { return };
        // On average, half of the connections are established while the backlog drains.
        let available = rate.per_second * (1.0 - self.established_share.unwrap_or(0.0).min(1.0) / 2.0);
        let ratio = self.admissions_per_second / available;
        let detail = format!(
            "{:.0}% of the {}/s that established connections leave of the handshake rate of {}/s; \
             the goal is {:.0}%",
            ratio * 100.0,
            format_count(available),
            format_count(rate.per_second),
            RATE_RATIO_MIN * 100.0
        );
        report.check("admission rate", ratio >= RATE_RATIO_MIN, detail);
    }

    fn figure(&self) -> String {
        let series = |name: &str, count: fn(&Point) -> usize| Series {
            name: name.to_owned(),
            points: self.timeline.iter().map(|it| (it.at_ms as f64 / 1e3, Some(count(it) as f64))).collect(),
        };
        let chart = Chart {
            title: format!("Recovery of {} clients", format_count(self.affected.clients as f64)),
            x_max: self.totals.at_ms as f64 / 1e3,
            series: vec![series("clients back", |it| it.returned), series("locks lost", |it| it.locks_lost)],
            ..Chart::default()
        };
        document(FIGURE_WIDTH, &[chart])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::options::FleetOptions;
    use crate::measure::Admission;

    /// One node admits 100 clients in 10 s, of which the last 20 are late. Another admits 10 in 1 s.
    fn observed() -> Observed {
        let admit = |node: &'static str, count| {
            (1..=count).map(move |n| Admission { at: Time(0).plus_ms(n * 100), node: Some(node.to_owned()) })
        };
        let admissions = Vec::from_iter(admit("a", 100).chain(admit("b", 10)));
        let returns = admissions.iter().map(|admission| admission.at).collect();
        Observed {
            from: Time(0),
            until: Time(0).plus_ms(20_000),
            affected: Affected { clients: 110, connections: 110 },
            recovery: Recovery {
                admissions,
                returns,
                losses: vec![Time(0).plus_ms(8_000); 20],
                ..Recovery::default()
            },
            caps: None,
            was_generator_busy: false,
            established_share: None,
            settled_handshakes: 0,
        }
    }

    fn failed_checks(observed: &Observed, handshakes: u64, handshake_rate: Option<f64>) -> Vec<String> {
        let fleet = FleetOptions {
            prefer_leader: false,
            endpoints: Vec::new(),
            clients: 110,
            sessions_per_connection: 1,
            seconds: 30,
            cores: 1,
            ttl_ms: 12_000,
        };
        let options =
            Options { fleet, window_ms: 1, restart: false, fault: None, overload: handshake_rate.is_some() };
        let rate = handshake_rate.map(|per_second| HandshakeRate { per_second, ..HandshakeRate::default() });
        let mut report = Report::default();
        report.handshakes.started = handshakes;
        Results::new(&options, observed, rate, Some(110)).add_to(&mut report);
        report.checks.into_iter().filter(|check| !check.passed).map(|check| check.name).collect()
    }

    #[test]
    fn lost_locks_and_repeated_handshakes_fail_a_storm() {
        assert_eq!(failed_checks(&observed(), 165, None), ["locks"]);
        assert_eq!(failed_checks(&observed(), 166, None), ["locks", "handshakes"]);
    }

    #[test]
    fn overload_excuses_only_the_losses_of_late_clients() {
        let mut observed = observed();
        assert!(failed_checks(&observed, 110, Some(12.0)).is_empty());
        assert_eq!(failed_checks(&observed, 110, Some(13.0)), ["admission rate"]);
        observed.recovery.losses_while_connected = 1;
        observed.recovery.returns.pop();
        assert_eq!(failed_checks(&observed, 110, Some(12.0)), ["recovery", "locks"]);
    }

    #[test]
    fn kept_connections_must_keep_their_locks_within_the_keep_alive_limit() {
        let mut observed = observed();
        observed.recovery.losses_on_kept_connections = 1;
        assert_eq!(failed_checks(&observed, 110, Some(12.0)), ["kept connections"]);
        observed.affected.connections += 1;
        assert!(!failed_checks(&observed, 110, Some(12.0)).contains(&"kept connections".to_owned()));
    }

    #[test]
    fn established_connections_excuse_only_their_own_cpu_time() {
        let observed = Observed { established_share: Some(0.7), ..observed() };
        assert!(failed_checks(&observed, 110, Some(19.0)).is_empty());
        assert_eq!(failed_checks(&observed, 110, Some(20.0)), ["admission rate"]);
    }

    #[test]
    fn overload_must_end_by_itself() {
        assert_eq!(
            failed_checks(&Observed { settled_handshakes: 2, ..observed() }, 110, Some(12.0)),
            ["settled"]
        );
    }

    #[test]
    fn fault_allows_handshakes_only_for_the_clients_of_lost_nodes() {
        let faults = [Fault::Transfer, Fault::Kill, Fault::RollingRestart];
        assert_eq!(faults.map(|fault| fault.handshakes_max(5)), [0.0, 0.5, 2.5]);
    }
}
