//! The checks that load alone causes no election and no reconnect storm, for `overload`, `deploy` and
//! `scale`.

use lockstep_local::cleanup::is_interrupted;

use crate::cluster::query;
use crate::measure::grouped;
use crate::report::Report;

/// Unplanned reconnects are a storm above this fraction of the connections.
const RECONNECTS_RATIO_MAX: f64 = 0.1;
/// Probes are a storm above this rate per connection, averaged over the run.
const PROBES_PER_SECOND_MAX: f64 = 1.0;

/// The state of a cluster before a run.
pub(super) struct Baseline<'e> {
    endpoints: &'e [String],
    /// By cell.
    terms: Vec<Option<u64>>,
}

impl Baseline<'_> {
    pub(super) fn query(endpoints: &[String]) -> Baseline<'_> {
        Baseline { endpoints, terms: query::terms(endpoints) }
    }

    /// Adds the checks to the report of the run.
    pub(super) fn check(&self, report: &mut Report) {
        // Ctrl-C also stops the nodes of a local cluster.
        if !is_interrupted() {
            let terms = query::terms(self.endpoints);
            let stable =
                self.terms.iter().zip(&terms).filter(|(old, new)| old.is_some() && old == new).count();
            let detail = format!("{stable} of {} cells stayed in their term", self.terms.len());
            report.check("no election", stable > 0 && stable == self.terms.len(), detail);
        }
        let connections = report.connections as f64;
        let is_calm = report.reconnects as f64 <= RECONNECTS_RATIO_MAX * connections
            && report.probes as f64 <= PROBES_PER_SECOND_MAX * connections * report.seconds;
        let [reconnects, probes] = [report.reconnects, report.probes].map(grouped);
        let detail =
            format!("{reconnects} unplanned reconnects and {probes} probes on {connections} connections");
        report.check("no reconnect storm", is_calm, detail);
    }
}
