//! `--prefix` of `lockstep revoke` and `lockstep clear-delay`.
//!
//! Invariant: only the holds or delays that the summary counted are ended, never later ones with the same
//! names.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::{Duration, Instant, UNIX_EPOCH};

use clap::Args;
use futures_util::{StreamExt, TryStreamExt, stream};
use lockstep_client::admin::{Listing, LockSummary, PageRows};
use lockstep_client::{Client, DelayInfo, Error, SessionName};
use lockstep_inspect::text::pluralize;
use lockstep_inspect::timestamp::{format_duration, rfc3339};
use lockstep_wire::limit::NAME_BYTES_MAX;
use lockstep_wire::{RequestId, routing_name};
use serde_json::json;

use crate::exit::{self, exit_code};
use crate::output::{escape, format_label, print, print_stderr};

/// Enough to share each commit among many requests, and well within one flow's write backlog.
const REQUESTS_IN_FLIGHT: usize = 128;
/// Per principal and kind of hold.
const PATTERNS_MAX: usize = 10;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// A grant that is younger than this suggests that its application is still running.
const RECENT_GRANT: Duration = Duration::from_secs(600);

#[derive(Args, Debug)]
pub(super) struct PrefixArgs {
    /// Select every lock of one namespace whose name starts with this text, such as /ls/billing/job-. Shows a
    /// summary, and asks for confirmation.
    #[arg(long, value_parser = parse_prefix, conflicts_with_all = ["name", "token", "session"])]
    prefix: Option<String>,
    /// Confirm --prefix without being asked.
    #[arg(long, requires = "prefix", conflicts_with = "name")]
    yes: bool,
}

fn parse_prefix(text: &str) -> Result<String, &'static str> {
    match text.strip_prefix("/ls/").filter(|rest| !rest.is_empty() && !rest.starts_with('/')) {
        Some(rest) if rest.contains('/') => Ok(text.to_owned()),
        Some(_) => Ok(format!("{text}/")),
        None => Err("must start with /ls/ and a namespace"),
    }
}

/// The kind of record to end.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Hold,
    Delay,
}

impl Kind {
    fn count(self, count: usize) -> String {
        pluralize(count as u64, if self == Kind::Hold { "hold" } else { "delay" })
    }

    fn condition(self) -> &'static str {
        match self {
            Kind::Hold => "their holders have stopped, or every resource checks fences",
            Kind::Delay => "their former holders have stopped, and their jobs may run again",
        }
    }
}

struct Target {
    name: String,
    record: Record,
}

enum Record {
    Hold { session: SessionName, acquire_id: RequestId, client_id: String, principal: String, since_ms: u64 },
    Delay(DelayInfo),
}

impl Target {
    /// Returns whether the record still existed.
    async fn end(&self, client: &Client) -> Result<bool, Error> {
        match &self.record {
            Record::Hold { session, acquire_id, .. } => {
                client.revoke_hold(&self.name, *session, *acquire_id).await
            }
            Record::Delay(delay) => client.clear_delay(&self.name, delay).await,
        }
    }
}

pub(super) async fn run(client: &Client, args: &PrefixArgs, kind: Kind, is_json: bool) -> Result<u8, Error> {
    let prefix = args.prefix.as_deref().expect("the command has a name or a prefix");
    let lookups = stream::iter(list(client, prefix).await?).map(|lock| targets_of(client, lock, kind));
    let targets: Vec<Target> = lookups.buffered(REQUESTS_IN_FLIGHT).try_concat().await?;
    let total = kind.count(targets.len());
    print_stderr(&format!("found {total} whose lock name starts with {}", escape(prefix)));
    summarize(&targets, prefix).iter().for_each(|line| print_stderr(line));
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    describe_grant_times(&targets, now).iter().for_each(|line| print_stderr(line));
    let mut ended = 0;
    let code = if targets.is_empty() {
        exit::STALE
    } else if !args.yes && !confirm(kind).await {
        exit::USAGE
    } else if let Err(error) = end_all(client, &targets, &mut ended).await {
        print_stderr(&format!("{error}; requests in flight may have ended more. Rerun to see what remains"));
        exit_code(&error)
    } else {
        0
    };
    print(&if is_json {
        json!({ "prefix": prefix, "found": targets.len(), "ended": ended }).to_string()
    } else {
        format!("ended {ended} of {total}")
    });
    if code == 0 && ended < targets.len() {
        print_stderr("the others had already ended, possibly by an attempt whose reply was lost");
    }
    if matches!(code, 0 | exit::STALE) {
        report_remainder(&list(client, prefix).await?);
    }
    Ok(code)
}

async fn list(client: &Client, prefix: &str) -> Result<Vec<LockSummary>, Error> {
    let (path, _) = prefix.rsplit_once('/').expect("a prefix has a namespace");
    let cell = client.cell(&routing_name(path)).await?;
    let mut pages =
        client.list(cell, Listing::Locks { path: path.to_owned() }).after_name(just_before(prefix));
    let mut locks = Vec::new();
    while let Some(page) = pages.next().await? {
        if let PageRows::Locks(rows) = page.rows {
            let is_past =
                rows.last().is_some_and(|last| *last.name > *prefix && !last.name.starts_with(prefix));
            locks.extend(rows.into_iter().filter(|lock| lock.name.starts_with(prefix)));
            if is_past {
                break;
            }
        }
    }
    Ok(locks)
}

/// Returns a name that sorts before `prefix`, but after nearly all other such names.
fn just_before(prefix: &str) -> String {
    let mut name = prefix.to_owned();
    let previous = name.pop().and_then(|last| ('\0'..last).next_back());
    name.extend(previous.into_iter().flat_map(|previous| [previous, char::MAX]));
    if name.len() > NAME_BYTES_MAX {
        name.pop();
    }
    name
}

async fn targets_of(client: &Client, lock: LockSummary, kind: Kind) -> Result<Vec<Target>, Error> {
    let records = match kind {
        // The row already identifies a single lease.
        Kind::Hold if lock.holders == 1 && lock.is_lease => {
            vec![Record::Hold {
                session: lock.session,
                acquire_id: RequestId::LEASE,
                client_id: lock.client_id,
                principal: lock.principal,
                since_ms: lock.since_ms,
            }]
        }
        Kind::Hold if lock.holders > 0 => {
            let holds = client.holders(&lock.name).await?.into_iter().map(|hold| Record::Hold {
                session: hold.session,
                acquire_id: hold.acquire_id,
                client_id: hold.client_id,
                principal: hold.principal,
                since_ms: hold.since_ms,
            });
            holds.collect()
        }
        Kind::Delay if lock.delays > 0 => {
            client.get(&lock.name).await?.delays.into_iter().map(Record::Delay).collect()
        }
        Kind::Hold | Kind::Delay => Vec::new(),
    };
    Ok(records.into_iter().map(|record| Target { name: lock.name.clone(), record }).collect())
}

/// Groups the targets by principal and by the pattern of their names, so that a leak cannot hide a live
/// service.
fn summarize(targets: &[Target], prefix: &str) -> Vec<String> {
    let mut groups: BTreeMap<String, BTreeMap<&str, Vec<&Target>>> = BTreeMap::new();
    for target in targets {
        let group = match &target.record {
            Record::Hold { acquire_id: RequestId::LEASE, principal, .. } => format!("leased by {principal}"),
            Record::Hold { principal, .. } => format!("held by live sessions of {principal}"),
            Record::Delay(_) => "delayed".to_owned(),
        };
        let pattern = before_first_id(&target.name[prefix.len()..]);
        groups.entry(group).or_default().entry(pattern).or_default().push(target);
    }
    let mut lines = Vec::new();
    for (group, patterns) in groups {
        let mut patterns = Vec::from_iter(patterns.into_values());
        patterns.sort_by_key(|similar| Reverse(similar.len()));
        lines.push(format!("  {} {}", patterns.iter().map(Vec::len).sum::<usize>(), escape(&group)));
        for similar in patterns.iter().take(PATTERNS_MAX) {
            let holder = match &similar[0].record {
                Record::Hold { client_id, .. } => format!(" ({})", format_label(client_id)),
                Record::Delay(_) => String::new(),
            };
            lines.push(format!("    {} like {}{holder}", similar.len(), escape(&similar[0].name)));
        }
        if patterns.len() > PATTERNS_MAX {
            let rest = patterns.len() - PATTERNS_MAX;
            lines.push(format!("    and {rest} other kinds of names; check them with `lockstep list`"));
        }
    }
    lines
}

/// Shows the oldest and the newest grant, and warns of recent ones. `now` is the time since the Unix epoch.
fn describe_grant_times(targets: &[Target], now: Duration) -> Vec<String> {
    let times = targets.iter().filter_map(|target| match target.record {
        Record::Hold { since_ms: 0, .. } | Record::Delay(_) => None,
        Record::Hold { since_ms, .. } => Some(since_ms),
    });
    let Some(oldest) = times.clone().min() else { return Vec::new() };
    let newest = times.clone().fold(oldest, u64::max);
    // A grant seems to be in the future if the leader's clock is ahead.
    let age = |ms| now.saturating_sub(Duration::from_millis(ms));
    let describe = |ms| format!("{} ago ({})", format_duration(age(ms)), rfc3339(ms));
    let mut lines = vec![format!("oldest grant: {}; newest: {}", describe(oldest), describe(newest))];
    let recent = times.filter(|ms| age(*ms) < RECENT_GRANT).count();
    if recent > 0 {
        lines.push(format!(
            "warning: {} began in the last {}, so the application may still be running. Revoking a hold \
             that is in use can give its lock two holders. Stop every instance first, including fixed ones",
            Kind::Hold.count(recent),
            format_duration(RECENT_GRANT)
        ));
    }
    lines
}

/// Returns the text before the first word that has a digit or is hexadecimal.
fn before_first_id(name: &str) -> &str {
    let is_id = |word: &str| {
        word.contains(|it: char| it.is_ascii_digit())
            || (!word.is_empty() && word.chars().all(|it| it.is_ascii_hexdigit()))
    };
    let words = name.split(|it: char| it.is_ascii_punctuation());
    let len: usize = words.take_while(|word| !is_id(word)).map(|word| word.len() + 1).sum();
    &name[..len.min(name.len())]
}

async fn confirm(kind: Kind) -> bool {
    if !std::io::stdin().is_terminal() {
        print_stderr(&format!("nothing changed. If {}, add --yes to end them", kind.condition()));
        return false;
    }
    print_stderr(&format!("if {}, type yes to end them:", kind.condition()));
    let answer = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await;
    matches!(answer, Ok(Some(Ok(line))) if line.trim() == "yes")
}

async fn end_all(client: &Client, targets: &[Target], ended: &mut usize) -> Result<(), Error> {
    let mut replies =
        stream::iter(targets).map(|target| target.end(client)).buffer_unordered(REQUESTS_IN_FLIGHT);
    let mut reported_at = Instant::now();
    while let Some(existed) = replies.try_next().await? {
        *ended += usize::from(existed);
        if reported_at.elapsed() >= PROGRESS_INTERVAL {
            reported_at = Instant::now();
            print_stderr(&format!("ended {ended} of {}", targets.len()));
        }
    }
    Ok(())
}

fn report_remainder(locks: &[LockSummary]) {
    let holds: usize = locks.iter().map(|lock| lock.holders as usize).sum();
    let delays: usize = locks.iter().map(|lock| lock.delays as usize).sum();
    if holds > 0 {
        print_stderr(&format!(
            "the prefix now has {}, so a client may still be running",
            Kind::Hold.count(holds)
        ));
    }
    if delays > 0 {
        print_stderr(&format!(
            "the prefix now has {}. If {}, `lockstep clear-delay --prefix` ends them early",
            Kind::Delay.count(delays),
            Kind::Delay.condition()
        ));
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::{CellId, SessionId};

    use super::*;

    #[test]
    fn listing_starts_between_the_prefix_and_its_neighbors() {
        let longest = format!("/ls/a/{}", "b".repeat(NAME_BYTES_MAX - 6));
        for (neighbor, prefix) in
            [("/ls/a/job,zzz", "/ls/a/job-"), ("/ls/a/\u{d7ff}", "/ls/a/\u{e000}"), ("/ls/a/a", &longest)]
        {
            let start = just_before(prefix);
            assert!(neighbor <= &*start && *start < *prefix && start.len() <= NAME_BYTES_MAX, "{prefix}");
        }
    }

    #[test]
    fn summary_shows_a_bystander_among_many_leaking_clients() {
        let hold = |name: &str, acquire_id, client_id: &str, principal: &str| Target {
            name: format!("/ls/b2b/{name}"),
            record: Record::Hold {
                session: SessionName { cell: CellId(0), id: SessionId(1) },
                acquire_id,
                client_id: client_id.to_owned(),
                principal: principal.to_owned(),
                since_ms: 0,
            },
        };
        let leak = |job| hold(&format!("job-{job:x}"), RequestId::LEASE, &format!("pod-{job}"), "cert:b2b");
        let mut targets: Vec<Target> = (0..200).map(leak).collect();
        targets.push(hold("nightly", RequestId::LEASE, "cron", "cert:b2b"));
        targets.push(hold("job-x1", RequestId(1), "laptop", "cert:ops"));
        let expected = [
            "  1 held by live sessions of cert:ops",
            "    1 like /ls/b2b/job-x1 (laptop)",
            "  201 leased by cert:b2b",
            "    200 like /ls/b2b/job-0 (pod-0)",
            "    1 like /ls/b2b/nightly (cron)",
        ];
        assert_eq!(summarize(&targets, "/ls/b2b/"), expected);
    }

    #[test]
    fn only_recent_or_future_grants_cause_a_warning() {
        let targets = [0, 60_000, 3_600_000].map(|since_ms| Target {
            name: String::new(),
            record: Record::Hold {
                session: SessionName::default(),
                acquire_id: RequestId::LEASE,
                client_id: String::new(),
                principal: String::new(),
                since_ms,
            },
        });
        let describe = |now_s| describe_grant_times(&targets, Duration::from_secs(now_s));
        assert_eq!(
            describe(4_200),
            ["oldest grant: 1h 9m ago (1970-01-01T00:01:00Z); newest: 10m ago (1970-01-01T01:00:00Z)"]
        );
        for now_s in [3_000, 4_199] {
            assert!(describe(now_s)[1].starts_with("warning: 1 hold began in the last 10m"));
        }
    }

    #[test]
    fn prefix_stays_within_one_namespace() {
        assert_eq!(parse_prefix("/ls/a").as_deref(), Ok("/ls/a/"));
        assert_eq!(parse_prefix("/ls/a/job-").as_deref(), Ok("/ls/a/job-"));
        for text in ["", "/", "/ls", "/ls/", "/ls//", "a/b"] {
            assert!(parse_prefix(text).is_err(), "{text:?}");
        }
    }
}
