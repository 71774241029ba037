//! A plan, or why there is none, for people.
//!
//! Invariant: pure, and each figure says what it rests on. Deliberately absent: figures of its own.

use std::fmt;

use lockstep_tuning::Measurements;

use super::measure::Fitted;
use super::plan::{Limit, Plan, Refusal, Wish};
use super::verify::{BUSY_MAX, Verification};

/// A tenth of the default time after which members elect another leader.
const ROUND_TRIP_US_MAX: f64 = 50_000.0;

/// A plan and what it rests on.
pub(super) struct Grounds<'p> {
    pub(super) plan: &'p Plan,
    pub(super) host: &'p Measurements,
    pub(super) verification: &'p Verification,
    /// How many times as long the host's processors need as those on which the costs were measured.
    pub(super) slower: f64,
}

/// Why there is no plan for a wish, and what would help.
pub(super) struct Explained<'p>(pub(super) &'p Wish, pub(super) &'p Refusal);

/// Microseconds, in the unit that people would use.
struct Time(f64);

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            us if us < 1_000.0 => write!(f, "{us:.0} us"),
            us if us < 100_000.0 => write!(f, "{:.1} ms", us / 1e3),
            us => write!(f, "{:.0} ms", us / 1e3),
        }
    }
}

/// A number with its thousands apart.
struct Count(f64);

impl fmt::Display for Count {
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "rates are positive and far below 2^64"
    )]
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = (self.0.round() as u64).to_string();
        let apart: Vec<&str> = digits
            .as_bytes()
            .rchunks(3)
            .rev()
            .map(|three| std::str::from_utf8(three).expect("digits are text"))
            .collect();
        write!(f, "{}", apart.join(","))
    }
}

/// A rate that is a bound: two digits of it are known.
fn roughly(rate: f64) -> Count {
    let step = 10_f64.powf(rate.max(10.0).log10().floor() - 1.0);
    Count((rate / step).floor() * step)
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Limit::Processor => "the processor",
            Limit::Disk => "the disk",
            Limit::Network => "the network",
        })
    }
}

impl fmt::Display for Grounds<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Plan { wish, cells, shards, cores, p50_us, p99_us, knee_per_second, slowest, .. } = self.plan;
        let (writes, beats) = (Count(wish.writes_per_second), Count(wish.beats_per_second));
        let nodes = if wish.nodes == 1 { "1 node".to_owned() } else { format!("{} nodes", wish.nodes) };
        writeln!(f, "{nodes} for {writes} writes/s and {beats} heartbeats/s")?;
        writeln!(
            f,
            "  format    lockstep format --cells {cells} --shards {shards} ...   (the same on every node, for ever)"
        )?;
        writeln!(
            f,
            "  cores     {cores} of the {} of each node: one a shard, and one for all else",
            self.host.cores
        )?;
        writeln!(
            f,
            "  log       {:.1} MB/s to the disk of each node, in {} durable writes/s",
            self.plan.disk_bytes_per_second / 1e6,
            Count(self.plan.disk_writes_per_second)
        )?;
        writeln!(
            f,
            "  a write   p50 {}, p99 {}; wanted: at most {}",
            Time(*p50_us),
            Time(*p99_us),
            Time(wish.p99_us)
        )?;
        let times = knee_per_second / wish.writes_per_second;
        let digits = usize::from(times < 100.0);
        writeln!(
            f,
            "  headroom  {times:.digits$} times as many writes: at {}/s the thread of the busiest shard is full",
            roughly(*knee_per_second)
        )?;
        writeln!(
            f,
            "  bounds    their number: the processor, a thread for each shard; their latency: most of all {slowest}"
        )?;
        self.write_grounds(f)
    }
}

impl Grounds<'_> {
    fn write_grounds(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Plan { wish, shards, .. } = self.plan;
        let fitted = &self.verification.fitted;
        let Fitted { version, cores, costs, .. } = fitted;
        writeln!(
            f,
            "These figures are for the worst case, in which one node leads every cell. They rest on"
        )?;
        let writers = self.host.durable_writes.iter().map(|it| it.writers).max().unwrap_or(1);
        match *shards > writers {
            false => writeln!(
                f,
                "  measured      the disk of that host, with as many writers as there are shards"
            )?,
            true => writeln!(
                f,
                "  EXTRAPOLATED  the disk: {shards} shards will share it, and {writers} writers at most were measured"
            )?,
        }
        writeln!(
            f,
            "  extrapolated  the processor: {:.1} us for a write of the leader, measured with version {version} on a machine with {cores} \
             cores,\n                and {:.2} times that on this host, by what a message costs it",
            costs.leader.write_us, self.slower
        )?;
        writeln!(
            f,
            "  extrapolated  the network: a round trip of {}, as you say, and never a packet lost",
            Time(wish.round_trip_us)
        )?;
        writeln!(
            f,
            "  assumed       namespaces that spread the load over all cells: one namespace is in one cell, on one shard"
        )?;
        cautions(wish, self.host, self.verification).iter().try_for_each(|caution| writeln!(f, "{caution}"))
    }
}

/// Why an answer, be it a plan or a refusal, may be wrong.
pub(super) fn cautions(wish: &Wish, host: &Measurements, verification: &Verification) -> Vec<String> {
    let mut all = Vec::new();
    for (what, part, again) in [
        ("the host", host.busy_elsewhere, "lockstep check-host"),
        ("what writes cost", verification.fitted.busy_elsewhere, "--verify"),
    ] {
        if let Some(part) = part.filter(|part| *part > BUSY_MAX) {
            let part = part * 100.0;
            all.push(format!(
                "CAUTION: others used {part:.0} % of the processors while {what} was measured; repeat {again} on a quiet machine"
            ));
        }
    }
    let (good, checked) = verification.score();
    if good < checked {
        all.push(format!(
            "CAUTION: of {checked} predictions that were made with these costs only {good} have held; see docs/CAPACITY.md"
        ));
    }
    if wish.beats_per_second > wish.writes_per_second {
        all.push("CAUTION: each heartbeat is priced as a message of its own; sessions that share connections cost far less".to_owned());
    }
    if wish.round_trip_us > ROUND_TRIP_US_MAX {
        all.push("CAUTION: the model and the default timing are for shorter round trips; make election_ms_min ten of them at least".to_owned());
    }
    all
}

impl fmt::Display for Explained<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Explained(wish, refusal) = self;
        match refusal {
            Refusal::Cores { needed, present, possible_per_second } => {
                let writes = Count(wish.writes_per_second);
                write!(
                    f,
                    "the processor binds: {writes} writes/s are too many for nodes with {present} cores, "
                )?;
                match *possible_per_second < 1.0 {
                    true => write!(
                        f,
                        "which {} heartbeats/s and their headroom fill already; ",
                        Count(wish.beats_per_second)
                    )?,
                    false => write!(f, "which can plan with {}/s; ", roughly(*possible_per_second))?,
                }
                match needed {
                    Some(cores) => write!(
                        f,
                        "take hosts with {cores} cores or more, or a second cluster for a part of the namespaces"
                    ),
                    None => write!(f, "no host is large enough: spread the namespaces over several clusters"),
                }
            }
            Refusal::Latency { p99_us, slowest, without_us } => {
                let wanted = Time(wish.p99_us);
                write!(f, "{slowest} binds: 99 of 100 writes take up to {}, not {wanted}; ", Time(*p99_us))?;
                let help = match slowest {
                    Limit::Disk => {
                        "a disk with faster durable writes (with power-loss protection) would help"
                    }
                    Limit::Network => {
                        "machines that are nearer to each other would help: a write takes two round trips"
                    }
                    Limit::Processor => "faster processors would help",
                };
                match *without_us <= wish.p99_us {
                    true => write!(f, "{help}, or a --p99 of {} or more", Time(p99_us * 1.1)),
                    false => write!(
                        f,
                        "{help}, but the rest alone takes {}, so that only a greater --p99 is possible",
                        Time(*without_us)
                    ),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WISH: Wish = Wish {
        writes_per_second: 1_234_567.0,
        beats_per_second: 0.0,
        p99_us: 2_000.0,
        round_trip_us: 200.0,
        nodes: 5,
    };

    #[test]
    fn a_refusal_names_the_limit_and_what_would_help() {
        let explain = |refusal| Explained(&WISH, &refusal).to_string();
        let cores = explain(Refusal::Cores { needed: Some(17), present: 8, possible_per_second: 345_678.0 });
        for part in ["1,234,567 writes/s", "8 cores", "340,000/s", "17 cores"] {
            assert!(cores.contains(part), "{part} in {cores}");
        }
        let full = explain(Refusal::Cores { needed: Some(5), present: 2, possible_per_second: 0.0 });
        assert!(full.contains("heartbeats/s and their headroom fill already"), "{full}");
        let disk = Refusal::Latency { p99_us: 9_000.0, slowest: Limit::Disk, without_us: 900.0 };
        let disk = explain(disk);
        assert!(
            disk.contains("the disk binds") && disk.contains("9.0 ms, not 2.0 ms") && disk.contains("9.9 ms"),
            "{disk}"
        );
        let both =
            explain(Refusal::Latency { p99_us: 9_000.0, slowest: Limit::Network, without_us: 4_000.0 });
        assert!(both.contains("the rest alone takes 4.0 ms"), "{both}");
    }

    #[test]
    fn bounds_are_rounded_down_to_two_digits() {
        let rounded = [99.0, 123.0, 77_777.0, 1_999_999.0].map(|rate| roughly(rate).to_string());
        assert_eq!(rounded, ["99", "120", "77,000", "1,900,000"]);
    }
}
