//! The choices for `restore --grace`, and the facts that an operator needs to pick one
//! (`docs/ops/restore.md`).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use lockstep_cli::print_stderr;
use lockstep_client::internal::{format_label, format_left};
use lockstep_core::table::{Durations, Table};
use lockstep_inspect::text::pluralize;
use lockstep_inspect::timestamp::{format_duration, rfc3339};
use lockstep_wire::limit::GRACE_EXCEPTIONS_MAX;
use lockstep_wire::policy::namespace_of;
use lockstep_wire::{RequestId, SessionId};
use serde_json::{Value, json};

use crate::backup::contents::EpochRank;

/// Text output lists this many namespaces, leases or delays. JSON has all.
const ROWS_MAX: usize = 20;
/// Keeps one namespace's leases or delays from hiding the others.
const ROWS_PER_NAMESPACE_MAX: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Grace {
    Safe,
    Observed,
    Millis(u32),
}

pub(super) fn parse_grace(text: &str) -> Result<Grace, String> {
    match text {
        "safe" => Ok(Grace::Safe),
        "observed" => Ok(Grace::Observed),
        _ => {
            let duration = humantime::parse_duration(text)
                .map_err(|_| "expected `safe`, `observed` or a duration such as 2m")?;
            u32::try_from(duration.as_millis()).map(Grace::Millis).map_err(|_| "at most 49 days".to_owned())
        }
    }
}

impl fmt::Display for Grace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Grace::Safe => f.write_str("safe"),
            Grace::Observed => f.write_str("observed"),
            Grace::Millis(ms) => f.write_str(&format_ms(*ms).replace(' ', "")),
        }
    }
}

/// Formats an exact duration, such as `24h 1m`.
fn format_ms(ms: u32) -> String {
    const HOUR_MS: u32 = 3_600_000;
    let rest = humantime::format_duration(Duration::from_millis((ms % HOUR_MS).into()));
    match ms / HOUR_MS {
        0 => rest.to_string(),
        hours if ms.is_multiple_of(HOUR_MS) => format!("{hours}h"),
        hours => format!("{hours}h {rest}"),
    }
}

/// The grace periods that cover a set of snapshots.
#[derive(Clone, Default)]
pub(super) struct Choices {
    safe: Durations,
    observed: Durations,
    /// Whether a cell had more namespaces with long leases than it could record.
    has_overflowed: bool,
}

impl Choices {
    pub(super) fn add(&mut self, table: &Table) {
        self.safe = self.safe.max(&table.safe_grace());
        self.observed = self.observed.max(&table.observed_grace());
        self.has_overflowed |= table.longest_leases().default_ms() > 0;
    }

    /// Returns the periods that the restored cells get.
    pub(super) fn get(&self, grace: Grace) -> Durations {
        let mut periods = match grace {
            Grace::Safe => self.safe.clone(),
            Grace::Observed => self.observed.clone(),
            Grace::Millis(ms) => Durations::uniform(ms),
        };
        periods.truncate();
        periods
    }

    /// Describes the choices. `observed` needs a backup of every cell.
    pub(super) fn describe(&self, has_all_cells: bool) -> String {
        let observed = if has_all_cells {
            format!(
                "no lock is granted for {}.\n  It is enough if no namespace has begun to use a longer lease \
                 or min-hold since the backup, or in writes that the backup lacks, as after \
                 --drop-damaged-last-batch",
                describe_periods(&self.get(Grace::Observed))
            )
        } else {
            "every cell needs a backup, so it is not available".to_owned()
        };
        let exceptions = self.safe.exceptions().len().max(self.observed.exceptions().len());
        let mut text = String::new();
        if self.has_overflowed || exceptions > GRACE_EXCEPTIONS_MAX {
            text += &format!(
                "Only {GRACE_EXCEPTIONS_MAX} namespaces can have their own grace period, \
                 so others may wait longer than they need; see docs/ops/restore.md.\n"
            );
        }
        format!(
            "{text}With --grace safe, no lock is granted for {}.\n  It is enough if no `max_lease` was \
             raised after the backup.\n\
             With --grace observed, {observed}.\n\
             With a duration, such as 10m, every namespace waits that long.\n\
             If a wait is not enough, a lock can have two holders, and a scheduled job can run twice.\n",
            describe_periods(&self.get(Grace::Safe))
        )
    }
}

/// The safe grace periods of each backup, by the epoch and version of the policy that they derive from.
#[derive(Default)]
pub(super) struct PolicyVersions(BTreeMap<(EpochRank, u64), BTreeMap<PathBuf, Durations>>);

impl PolicyVersions {
    pub(super) fn add(&mut self, backup: &Path, rank: EpochRank, table: &Table) {
        let backups = self.0.entry((rank, table.policy_id().version)).or_default();
        let periods = backups.entry(backup.to_owned()).or_default();
        *periods = periods.max(&table.safe_grace());
    }

    /// The safe periods of the state that has the latest policy.
    fn latest(&self) -> Durations {
        let backups = self.0.values().next_back().into_iter().flat_map(BTreeMap::values);
        backups.fold(Durations::default(), |longest, periods| longest.max(periods))
    }

    /// The backups whose older policy makes a namespace wait longer.
    pub(super) fn lengthening_backups(&self) -> BTreeSet<&Path> {
        let latest = self.latest();
        let longer = self.0.values().flatten().filter(|(_, periods)| latest.max(periods) != latest);
        longer.map(|(backup, _)| backup.as_path()).collect()
    }

    pub(super) fn describe(&self) -> String {
        let backups: Vec<String> =
            self.lengthening_backups().iter().map(|it| it.display().to_string()).collect();
        if backups.is_empty() {
            return String::new();
        }
        format!(
            "The wait of --grace safe is lengthened by an older policy, or the lack of one, in {}.\n  \
             The latest policy alone would need {}. After a rollback or an earlier restore, though, the older \
             state can have holders of its own.\n  \
             See \"An older backup lengthens the wait\" in docs/ops/restore.md.\n",
            backups.join(" and "),
            describe_periods(&self.latest())
        )
    }
}

/// Returns a phrase such as `31m in billing, and 2m elsewhere`.
pub(super) fn describe_periods(periods: &Durations) -> String {
    let mut exceptions = Vec::from_iter(periods.exceptions());
    if exceptions.is_empty() {
        return format_ms(periods.default_ms());
    }
    exceptions.sort_by_key(|(_, ms)| Reverse(*ms));
    let mut text = String::new();
    for (namespace, ms) in exceptions.iter().take(ROWS_MAX) {
        text += &format!("{} in {}, ", format_ms(*ms), format_label(namespace));
    }
    if let Some((_, ms)) = exceptions.get(ROWS_MAX) {
        text += &format!("up to {} in {} more, ", format_ms(*ms), exceptions.len() - ROWS_MAX);
    }
    text + &format!("and {} elsewhere", format_ms(periods.default_ms()))
}

pub(super) fn periods_json(periods: &Durations) -> Value {
    json!({ "default_ms": periods.default_ms(), "namespaces_ms": BTreeMap::from_iter(periods.exceptions()) })
}

/// Returns the time since `unix_ms` by this machine's clock, unless it is unknown (0) or in the future.
fn age(unix_ms: u64) -> Option<Duration> {
    UNIX_EPOCH.elapsed().ok()?.checked_sub(Duration::from_millis(unix_ms)).filter(|_| unix_ms > 0)
}

fn age_ms(table: &Table) -> u32 {
    u32::try_from(age(table.wall_ms()).unwrap_or_default().as_millis()).unwrap_or(u32::MAX)
}

pub(super) fn describe_age(saved_ms: u64) -> String {
    let Some(age) = age(saved_ms) else { return "age unknown".to_owned() };
    format!("{} old ({})", format_duration(age), rfc3339(saved_ms))
}

struct SavedLease {
    owner: String,
    /// The time left now, by the wall clock, unless the lease was renewed or released after the backup.
    left_ms: u32,
}

/// The leases in the backups, by name and id.
#[derive(Default)]
pub(super) struct SavedLeases(BTreeMap<(String, SessionId), SavedLease>);

impl SavedLeases {
    pub(super) fn add(&mut self, table: &Table) {
        let age_ms = age_ms(table);
        for (name, lock) in table.locks_from("") {
            for holder in lock.holders().filter(|holder| holder.acquire_id == RequestId::LEASE) {
                let new = SavedLease { owner: holder.client_id.to_owned(), left_ms: 0 };
                let lease = self.0.entry((name.to_owned(), holder.session)).or_insert(new);
                lease.left_ms = lease.left_ms.max(holder.left_ms.saturating_sub(age_ms));
            }
        }
    }

    /// Counts the leases with more than `ms` left.
    fn count_longer_than(&self, ms: u32) -> u64 {
        self.0.values().filter(|lease| lease.left_ms > ms).count() as u64
    }

    /// Lists the longest leases.
    pub(super) fn describe(&self) -> String {
        if self.0.is_empty() {
            return "The backup has no leases. Later ones are unknown.\n".to_owned();
        }
        let rows =
            self.0.iter().map(|((name, _), it)| Row { name, owner: Some(&it.owner), left_ms: it.left_ms });
        format!(
            "The backup has {} that may still be valid. Later leases and renewals are unknown.\n{}",
            pluralize(self.0.len() as u64, "lease"),
            list_longest(rows.collect(), "expired unless renewed")
        )
    }

    pub(super) fn json(&self) -> Value {
        let leases = self.0.iter();
        leases
            .map(|((name, _), it)| json!({ "name": name, "owner": it.owner, "left_ms": it.left_ms }))
            .collect()
    }
}

/// The min-holds and lock-delays in the backups: for each lock, the time left now by the wall clock.
#[derive(Default)]
pub(super) struct SavedDelays(BTreeMap<String, u32>);

impl SavedDelays {
    pub(super) fn add(&mut self, table: &Table) {
        let age_ms = age_ms(table);
        for (name, lock) in table.locks_from("") {
            let saved_ms = lock.delay_after_release_ms();
            if saved_ms > 0 {
                let left_ms = self.0.entry(name.to_owned()).or_default();
                *left_ms = saved_ms.saturating_sub(age_ms).max(*left_ms);
            }
        }
    }

    /// Counts the delays with more than `ms` left.
    fn count_longer_than(&self, ms: u32) -> u64 {
        self.0.values().filter(|left_ms| **left_ms > ms).count() as u64
    }

    /// Lists the longest delays.
    pub(super) fn describe(&self) -> String {
        if self.0.is_empty() {
            return String::new();
        }
        let rows = self.0.iter().map(|(name, left_ms)| Row { name, owner: None, left_ms: *left_ms });
        format!(
            "The backup has {} with a min-hold or lock-delay. If the grace period ends sooner, a job can run \
             twice. Later runs are unknown.\n{}",
            pluralize(self.0.len() as u64, "lock"),
            list_longest(rows.collect(), "ended unless its job ran again")
        )
    }

    pub(super) fn json(&self) -> Value {
        self.0.iter().map(|(name, left_ms)| json!({ "name": name, "left_ms": left_ms })).collect()
    }
}

/// Warns if a grace period of `ms` ends before a lease or a delay of the backup.
pub(super) fn warn_if_too_short(ms: u32, leases: &SavedLeases, delays: &SavedDelays) {
    let grace = Grace::Millis(ms);
    if let count @ 1.. = leases.count_longer_than(ms) {
        print_stderr(&format!(
            "warning: --grace {grace} is shorter than {} in the backup, so a lock can have two holders. \
             It is safe only if those holders have stopped, or their resources check fences",
            pluralize(count, "lease")
        ));
    }
    if let count @ 1.. = delays.count_longer_than(ms) {
        print_stderr(&format!(
            "warning: --grace {grace} is shorter than {} in the backup, so a job can run twice, even if it \
             checks fences. It is safe only if those jobs have stopped and may run again",
            pluralize(count, "delay")
        ));
    }
}

struct Row<'a> {
    name: &'a str,
    owner: Option<&'a str>,
    left_ms: u32,
}

/// Lists the rows with the most time left. `ended` describes a row without any.
fn list_longest(mut rows: Vec<Row<'_>>, ended: &str) -> String {
    let total = rows.len();
    rows.sort_by_key(|row| Reverse(row.left_ms));
    let mut counts = BTreeMap::new();
    rows.retain(|row| {
        let count = counts.entry(namespace_of(row.name)).or_insert(0);
        *count += 1;
        *count <= ROWS_PER_NAMESPACE_MAX
    });
    rows.truncate(ROWS_MAX);
    let mut text = String::new();
    for row in &rows {
        let owner = row.owner.map_or(String::new(), |owner| format!("  held by {}", format_label(owner)));
        let left = if row.left_ms > 0 { &format_left(row.left_ms) } else { ended };
        text += &format!("  {}{owner}  {left}\n", format_label(row.name));
    }
    if rows.len() < total {
        text += &format!("  and {} more; --json lists all\n", total - rows.len());
    }
    text
}
