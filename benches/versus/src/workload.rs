//! System-independent workload definitions.

use std::time::Duration;

use clap::ValueEnum;
use serde::Serialize;

/// Interval used by the keep-alive workload.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Long enough that no lease expires on a busy machine.
pub(crate) const TTL: Duration = Duration::from_secs(30);

/// All locks share one namespace, so that Lockstep serves them from one leader, as etcd does.
pub(crate) const NAMESPACE: &str = "versus";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Workload {
    /// 1 client acquires and releases one lock in a loop
    One,
    /// 64 clients on 10 connections, one lock each
    Shared,
    /// 64 clients on 64 connections, one lock each
    Own,
    /// 1,024 clients on 10 connections, one lock each
    Many,
    /// 100 clients on 10 connections contend for one lock
    Handoffs,
    /// 10,000 idle clients on 10 connections, each sending one keep-alive per second
    KeepAlives,
    /// Go only: `one` with mutual TLS
    OneTls,
    /// Go only: 64 callers share one library client with mutual TLS, one lock each
    SharedTls,
    /// Go only: 1,024 callers share one library client with mutual TLS, one lock each
    ManyTls,
    /// Go only: 100 callers share one library client with mutual TLS, and contend for one lock
    HandoffsTls,
}

/// The operation that each client repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Work {
    /// Acquire and release an uncontended lock.
    Pairs,
    /// Acquire and release a lock that all clients contend for.
    Handoffs,
    /// Send a keep-alive.
    KeepAlives,
}

impl Workload {
    pub(crate) fn work(self) -> Work {
        match self {
            Workload::One | Workload::Shared | Workload::Own | Workload::Many => Work::Pairs,
            Workload::OneTls | Workload::SharedTls | Workload::ManyTls => Work::Pairs,
            Workload::Handoffs | Workload::HandoffsTls => Work::Handoffs,
            Workload::KeepAlives => Work::KeepAlives,
        }
    }

    pub(crate) fn clients(self) -> u32 {
        match self {
            Workload::One | Workload::OneTls => 1,
            Workload::Shared | Workload::Own | Workload::SharedTls => 64,
            Workload::Many | Workload::ManyTls => 1_024,
            Workload::Handoffs | Workload::HandoffsTls => 100,
            Workload::KeepAlives => 10_000,
        }
    }

    pub(crate) fn connections(self) -> u32 {
        match self {
            Workload::One => 1,
            Workload::Own => 64,
            Workload::Shared | Workload::Many | Workload::Handoffs | Workload::KeepAlives => 10,
            Workload::OneTls | Workload::SharedTls | Workload::ManyTls | Workload::HandoffsTls => 1,
        }
    }

    /// Whether all links use mutual TLS, including those between servers. Otherwise none does.
    pub(crate) fn uses_tls(self) -> bool {
        matches!(self, Workload::OneTls | Workload::SharedTls | Workload::ManyTls | Workload::HandoffsTls)
    }

    /// Returns the number of writes, or of keep-alives, in one counted operation.
    pub(crate) fn requests(self) -> u32 {
        match self.work() {
            Work::Pairs | Work::Handoffs => 2,
            Work::KeepAlives => 1,
        }
    }

    /// Returns a client's lock name.
    pub(crate) fn lock(self, client: u32) -> String {
        match self.work() {
            Work::Handoffs => format!("/ls/{NAMESPACE}/job"),
            Work::Pairs | Work::KeepAlives => format!("/ls/{NAMESPACE}/job-{client}"),
        }
    }

    /// Returns the row label for the report.
    pub(crate) fn title(self) -> &'static str {
        match self {
            Workload::One => "1 client",
            Workload::Shared => "64 clients",
            Workload::Own => "64 clients on 64 connections",
            Workload::Many => "1,024 clients",
            Workload::Handoffs => "100 clients on one lock",
            Workload::KeepAlives => "10,000 idle clients",
            Workload::OneTls => "1 caller, mutual TLS",
            Workload::SharedTls => "64 callers on one client, mutual TLS",
            Workload::ManyTls => "1,024 callers on one client, mutual TLS",
            Workload::HandoffsTls => "100 callers on one client and one lock, mutual TLS",
        }
    }

    /// Returns the unit of the workload's score.
    pub(crate) fn unit(self) -> &'static str {
        match self.work() {
            Work::Pairs => "pairs/s",
            Work::Handoffs => "handoffs/s",
            Work::KeepAlives => "keep-alives per added CPU-second",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_handoff_workloads_share_a_lock() {
        for workload in Workload::value_variants() {
            let mut locks: Vec<_> = (0..workload.clients()).map(|client| workload.lock(client)).collect();
            locks.sort();
            locks.dedup();
            let is_contended = matches!(workload, Workload::Handoffs | Workload::HandoffsTls);
            let expected = if is_contended { 1 } else { workload.clients() as usize };
            assert_eq!(locks.len(), expected, "{workload:?}");
        }
    }
}
