//! Detects other programs that compete with a measurement for the host's CPUs.
//!
//! Only user time is compared, because the kernel's threads also work for the generator and its servers.

use procfs::process::all_processes;
use procfs::{CurrentSI, KernelStats};

use super::environment::CpuTimes;

/// The share of the host's CPU time above which other programs distort the results.
const SHARE_MAX: f64 = 0.1;

/// CPU time in clock ticks, at the start of a measurement.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OtherLoad {
    total: u64,
    /// User time of the whole host.
    user: u64,
    /// User time of this process and its children, including those that have ended.
    own_user: u64,
}

impl OtherLoad {
    /// Returns `None` if `/proc` is unavailable.
    pub(crate) fn start() -> Option<OtherLoad> {
        let pid = i32::try_from(std::process::id()).ok()?;
        let stats = all_processes().ok()?.filter_map(|process| process.ok()?.stat().ok());
        let own = stats.filter(|stat| stat.pid == pid || stat.ppid == pid);
        let own_user = own.map(|stat| stat.utime.saturating_add_signed(stat.cutime)).sum();
        let host = KernelStats::current().ok()?.total;
        Some(OtherLoad { total: CpuTimes::now().total, user: host.user + host.nice, own_user })
    }

    /// Describes the other programs' load since the start, if it was high enough to matter.
    pub(crate) fn warning(&self) -> Option<String> {
        self.warning_at(&OtherLoad::start()?)
    }

    fn warning_at(&self, end: &OtherLoad) -> Option<String> {
        let own = end.own_user.saturating_sub(self.own_user);
        let other = end.user.saturating_sub(self.user).saturating_sub(own);
        let share = other as f64 / end.total.saturating_sub(self.total).max(1) as f64;
        (share > SHARE_MAX).then(|| {
            format!(
                "other programs used {:.0}% of this host's CPU time, which can raise the measured costs and \
                 lower the rates; measure on an idle host",
                share * 100.0
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_other_programs_cause_a_warning() {
        let start = OtherLoad { total: 5_000, user: 700, own_user: 100 };
        assert_eq!(start.warning_at(&OtherLoad { total: 6_000, user: 1_600, own_user: 950 }), None);
        let warning = start.warning_at(&OtherLoad { total: 6_000, user: 1_600, own_user: 600 }).unwrap();
        assert!(warning.starts_with("other programs used 40% "), "{warning}");
    }
}
