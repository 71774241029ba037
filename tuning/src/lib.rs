//! Host checks and measurements for `lockstep check-host`.
//!
//! [`check_host`] returns a [`Check`] per requirement or setting, and [`Measurements`] of the disk.
//! Only requirements that stop the server from starting are reported as missing. There are no performance
//! thresholds, and no settings are changed.

mod disk;
mod host;
mod measurements;

pub use measurements::{DurableWrites, Measurements};

use std::fmt;

use lockstep_io::probe::{self, CheckResult, Requirements};
use lockstep_io::{Backend, IoMode};
use serde::Serialize;

/// The outcome of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckStatus {
    /// As recommended, or informational.
    Ok,
    /// Works, but may need tuning.
    Warning,
    /// The server will not start.
    Missing,
    /// Could not be determined on this host.
    Unknown,
}

/// The result of one host check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Check {
    /// The setting or feature that was checked.
    pub subject: String,
    /// The outcome.
    pub status: CheckStatus,
    /// The observed value.
    pub observed: String,
    /// Why it matters.
    pub rationale: String,
    /// The recommended action, if any.
    pub advice: Option<String>,
}

impl Check {
    /// Creates a result from its fields.
    pub fn new(
        subject: &str,
        status: CheckStatus,
        observed: impl Into<String>,
        rationale: &str,
        advice: Option<&str>,
    ) -> Self {
        Self {
            subject: subject.to_owned(),
            status,
            observed: observed.into(),
            rationale: rationale.to_owned(),
            advice: advice.map(str::to_owned),
        }
    }
}

/// Checks the host against `needs`, and measures it if the directory is writable. Creates and removes
/// small temporary files there.
pub fn check_host(needs: &Requirements) -> (Vec<Check>, Option<Measurements>) {
    let findings = probe::run_checks(needs);
    let is_writable =
        findings.iter().all(|finding| finding.check != probe::HostCheck::DirectIo || !finding.is_fatal);
    let mut checks: Vec<Check> = findings.iter().map(requirement_check).collect();
    checks.extend(disk::observe(&needs.directory));
    let measurements = is_writable.then(|| Measurements::measure(&needs.directory));
    checks.extend(measurements.iter().map(disk::latency));
    checks.extend(host::observe());
    if needs.io != IoMode::Only(Backend::Epoll) {
        checks.extend(probe::can_avoid_iowait().map(host::iowait));
    }
    (checks, measurements.and_then(Result::ok))
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let status = match self.status {
            CheckStatus::Ok => "ok",
            CheckStatus::Warning => "warning",
            CheckStatus::Missing => "MISSING",
            CheckStatus::Unknown => "unknown",
        };
        writeln!(f, "{} [{status}]", self.subject)?;
        writeln!(f, "  found:  {}", self.observed)?;
        writeln!(f, "  why:    {}", self.rationale)?;
        self.advice.iter().try_for_each(|advice| writeln!(f, "  advice: {advice}"))
    }
}

/// Whether the host meets every requirement.
pub fn is_sufficient(checks: &[Check]) -> bool {
    checks.iter().all(|check| check.status != CheckStatus::Missing)
}

fn requirement_check(finding: &CheckResult) -> Check {
    let (status, observed, advice) = match &finding.outcome {
        Ok(observed) => (CheckStatus::Ok, observed.clone(), None),
        Err(error @ probe::ProbeError::MountUnknown) => {
            (CheckStatus::Unknown, error.to_string(), Some(error.remedy()))
        }
        Err(error) if finding.is_fatal => (CheckStatus::Missing, error.to_string(), Some(error.remedy())),
        Err(error) => (CheckStatus::Warning, error.to_string(), Some(error.remedy())),
    };
    let subject = finding.check.to_string();
    Check { subject, status, observed, rationale: finding.check.rationale().to_owned(), advice }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unchecked_syncs_are_unknown() {
        let outcome = Err(probe::ProbeError::MountUnknown);
        let result = CheckResult { check: probe::HostCheck::Syncs, outcome, is_fatal: false };
        assert_eq!(requirement_check(&result).status, CheckStatus::Unknown);
    }
}
