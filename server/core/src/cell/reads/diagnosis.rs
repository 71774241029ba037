//! Answers the diagnostic lists (`docs/reference/protocol.md`, section 4.3).
//!
//! Invariants:
//! - The work of a page does not grow with the number of locks or sessions.
//! - Rows name only the locks and sessions that the caller may read.

use std::collections::BTreeSet;

use lockstep_wire::cursor::Writer;
use lockstep_wire::diagnosis::{
    BlockedRow, BucketRow, Findings, LargestUser, Overview, RANKING_ROWS_MAX, RegistrationRow, Topic,
    UsageRow,
};
use lockstep_wire::limit::VIEW_ROWS_MAX;
use lockstep_wire::list::{ListRows, Page, SessionRow};
use lockstep_wire::policy::{Principal, namespace_of};
use lockstep_wire::reply::{Reply, WaiterView};
use lockstep_wire::{LogIndex, Revision, Rows};

use super::list::{lock_row, read_cursor};
use super::view::Views;
use crate::cell::access::authentication::Subject;
use crate::cell::calls::Call;
use crate::effect::Effects;
use crate::table::{RegistrationKey, Table};
use crate::time::Span;

/// Number of scanned records after which a ranking or a page of waits ends.
pub(crate) const SCANS_MAX: usize = 2_048;
/// Number of changes that a page of history examines.
const CHANGES_MAX: usize = 8_192;

/// Selects the locks that match a path and that the caller may read.
#[derive(Clone, Copy)]
struct Filter<'a> {
    path: &'a str,
    /// `None` if the caller may read everything.
    reader: Option<&'a Principal>,
}

impl Filter<'_> {
    fn matches(&self, name: &str) -> bool {
        name.strip_prefix(self.path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            && self.reader.is_none_or(|reader| reader.grants.contains_key(namespace_of(name)))
    }
}

impl Views<'_> {
    /// Replies to an authorized request. Returns the number of records visited outside the table.
    pub(crate) fn reply_diagnosis(
        &self,
        call: Call,
        topic: Topic<&str>,
        after: &[u8],
        fx: &mut Effects,
    ) -> usize {
        let filter = Filter { path: topic.path(), reader: self.authorizer.restricted_reader(call.subject) };
        let Ok(cursor) = read_cursor(after, |reader| Ok((reader.u64("after")?, reader.u64("after")?))) else {
            self.reject_cursor(call, fx);
            return 0;
        };
        match topic {
            Topic::Blocked { .. } => {
                let after = LogIndex(cursor.map_or(0, |(index, _)| index));
                let (rows, last) =
                    oldest_waits(self.table, |name| filter.matches(name), after, VIEW_ROWS_MAX);
                self.reply_findings(
                    call,
                    Findings::Blocked(Rows::Slice(&rows)),
                    last.map(|it| (it.0, 0)),
                    fx,
                );
                0
            }
            Topic::History { name } => {
                let before = cursor.map(|(revision, offset)| (Revision(revision), offset));
                let mut page = self.history.page_of(name, before, CHANGES_MAX);
                for row in page.rows.iter_mut().filter(|row| row.end.is_some()) {
                    row.client_id = self.table.session(row.session).map_or("", |session| session.client_id());
                }
                let start_ms = self.history.start_ms().unwrap_or(self.table.wall_ms());
                let next = page.next.map(|(revision, offset)| (revision.0, offset));
                self.reply_findings(
                    call,
                    Findings::History { start_ms, rows: Rows::Slice(&page.rows) },
                    next,
                    fx,
                );
                page.scanned
            }
            Topic::Registrations { .. } => {
                let after = cursor.map(|(token, slot)| RegistrationKey {
                    token,
                    slot: u32::try_from(slot).unwrap_or(u32::MAX),
                });
                self.reply_registrations(call, filter, after, fx);
                0
            }
            Topic::Overview { .. } => {
                self.reply_overview(call, filter, fx);
                0
            }
        }
    }

    fn reply_findings(
        &self,
        call: Call,
        findings: Findings<'_>,
        cursor: Option<(u64, u64)>,
        fx: &mut Effects,
    ) {
        let mut next = Vec::new();
        if let Some((first, second)) = cursor {
            next.put_u64(first);
            next.put_u64(second);
        }
        let page = Page { revision: self.table.revision(), next: &next, rows: ListRows::Diagnosis(findings) };
        self.reply(call, &Reply::Page(page), fx);
    }

    fn reply_overview(&self, call: Call, filter: Filter<'_>, fx: &mut Effects) {
        // One row per lock, so that a long queue cannot hide the others.
        let mut seen = BTreeSet::new();
        let is_first = |name| filter.matches(name) && seen.insert(name);
        let (blocked, more) = oldest_waits(self.table, is_first, LogIndex(0), RANKING_ROWS_MAX);
        let (contended, has_unseen_queues) = longest_queues(self.table, filter);
        let (late, has_unseen_sessions) = self.late_sessions(call.subject);
        let bucket = |(bound, count): (Option<Span>, u64)| BucketRow {
            bound_us: bound.and_then(|bound| u32::try_from(bound.0 / 1_000).ok()).unwrap_or(u32::MAX),
            count,
        };
        let commits: Vec<BucketRow> = self.counts.commits.buckets().map(bucket).collect();
        let namespaces = self.namespaces(filter);
        // Unless `contended` is full, it has every lock that `blocked` missed.
        let has_unseen_waits =
            more.is_some() && blocked.len() < RANKING_ROWS_MAX && contended.len() == RANKING_ROWS_MAX;
        let largest_user = self.largest_user();
        let is_readable =
            filter.reader.is_none_or(|reader| reader.grants.contains_key(largest_user.namespace));
        let overview = Overview {
            term: self.term.0,
            requests: self.requests,
            commits: Rows::Slice(&commits),
            is_partial: has_unseen_waits || has_unseen_queues || has_unseen_sessions,
            contended: Rows::Slice(&contended),
            blocked: Rows::Slice(&blocked),
            late: Rows::Slice(&late),
            window_ms: u32::try_from(self.activity.window(self.timers.last_step()).ms()).unwrap_or(u32::MAX),
            namespaces: Rows::Slice(&namespaces),
            fullness: self.capacity.fullness_of(self.table.footprint()),
            largest_user: if is_readable { largest_user } else { LargestUser::default() },
        };
        self.reply_findings(call, Findings::Overview(overview), None, fx);
    }

    fn reply_registrations(
        &self,
        call: Call,
        filter: Filter<'_>,
        after: Option<RegistrationKey>,
        fx: &mut Effects,
    ) {
        let mut rows = Vec::new();
        let mut next = None;
        for (scanned, (key, row)) in (1..).zip(self.registrations(after)) {
            rows.extend(row.filter(|row| filter.matches(row.lock)));
            if rows.len() == VIEW_ROWS_MAX || scanned == SCANS_MAX {
                next = Some((key.token, key.slot.into()));
                break;
            }
        }
        self.reply_findings(call, Findings::Registrations(Rows::Slice(&rows)), next, fx);
    }

    /// Iterates over the registrations after a cursor. The row is `None` if its session has ended.
    pub(crate) fn registrations(
        &self,
        after: Option<RegistrationKey>,
    ) -> impl Iterator<Item = (RegistrationKey, Option<RegistrationRow<'_>>)> {
        self.table.registrations_after(after).map(|(key, hold)| {
            let row = self.table.session(hold.session).ok().map(|session| RegistrationRow {
                lock: hold.name,
                session: hold.session,
                client_id: session.client_id(),
                value: hold.value,
                ttl_ms: session.ttl_ms(),
                silence_ms: self.timers.silence_ms(session.slot(), session.silence_ms()),
            });
            (key, row)
        })
    }

    /// Returns the namespace or flow that uses the most of the cell, whoever may read it.
    pub(crate) fn largest_user(&self) -> LargestUser<'_> {
        let names = self.activity.tracked().map(|it| &*it.name).chain(self.table.usage.largest());
        let namespaces = names.map(|namespace| LargestUser {
            namespace,
            caller: "",
            fullness: self.capacity.namespace_fullness(namespace),
        });
        let flow = self.capacity.largest_flow().map(|(caller, fullness)| LargestUser {
            namespace: "",
            caller,
            fullness,
        });
        let users = namespaces.chain(flow).filter(|user| user.fullness.permille > 0);
        users.max_by_key(|user| user.fullness).unwrap_or_default()
    }

    /// Lists the tracked namespaces first, so that idle ones cannot crowd them out.
    fn namespaces<'a>(&'a self, filter: Filter<'a>) -> Vec<UsageRow<'a>> {
        let mut tracked: Vec<&str> = self.activity.tracked().map(|it| &*it.name).collect();
        tracked.sort_unstable();
        let names: Vec<&str> = match filter.reader {
            _ if !filter.path.is_empty() => vec![namespace_of(filter.path)],
            Some(reader) => {
                let readable = tracked.into_iter().filter(|name| reader.grants.contains_key(*name));
                readable.chain(reader.grants.keys().take(SCANS_MAX).map(String::as_str)).collect()
            }
            None => tracked.into_iter().chain(self.table.namespaces_in_use().take(VIEW_ROWS_MAX)).collect(),
        };
        let mut seen = BTreeSet::new();
        let rows = names.into_iter().filter(|name| seen.insert(*name)).map(|name| {
            let usage =
                UsageRow { fullness: self.capacity.namespace_fullness(name), ..self.table.usage_of(name) };
            self.activity.get(name).map_or(usage, |activity| activity.fill(usage, self.timers.last_step()))
        });
        let is_used = |row: &UsageRow<'_>| {
            row.holds + row.waits + row.expired_holders > 0 || row.recent != Default::default()
        };
        let mut rows: Vec<_> = rows.filter(is_used).take(VIEW_ROWS_MAX).collect();
        if filter.path.is_empty() && filter.reader.is_none() {
            let rest = self.usage_outside(rows.iter().map(|row| row.namespace));
            rows.extend(Some(self.activity.untracked().fill(rest, self.timers.last_step())).filter(is_used));
        }
        rows
    }

    /// Returns the holds and waits of all namespaces except `names`.
    pub(crate) fn usage_outside<'n>(&self, names: impl Iterator<Item = &'n str>) -> UsageRow<'static> {
        let mut rest = self.table.total_usage();
        for usage in names.map(|name| self.table.usage_of(name)) {
            rest.holds = rest.holds.saturating_sub(usage.holds);
            rest.waits = rest.waits.saturating_sub(usage.waits);
        }
        rest
    }

    /// Returns the late sessions that are closest to expiry, and whether the budget ran out.
    fn late_sessions(&self, subject: Subject) -> (Vec<SessionRow<'_>>, bool) {
        let reads_all = self.authorizer.restricted_reader(subject).is_none();
        let mut silent = self.table.silent_sessions();
        let visible = silent.by_ref().take(SCANS_MAX).filter(|it| reads_all || it.principal() == subject.id);
        let mut rows: Vec<SessionRow<'_>> = visible.map(|session| self.session_row(session)).collect();
        // A new leader logs silence sooner.
        rows.retain(|row| row.silence_ms >= row.ttl_ms / 2);
        rows.sort_unstable_by_key(|row| (row.ttl_ms.saturating_sub(row.silence_ms), row.session));
        rows.truncate(RANKING_ROWS_MAX);
        (rows, silent.next().is_some())
    }
}

fn blocked_row<'t>(table: &'t Table, name: &'t str, waiter: WaiterView<'t>) -> BlockedRow<'t> {
    let WaiterView { session, acquire_id, mode, since_ms, client_id, principal, .. } = waiter;
    let lock = table.lock(name);
    BlockedRow {
        session,
        acquire_id,
        mode,
        since_ms,
        client_id,
        principal,
        lock: lock_row(name, lock, lock.holders().next()),
    }
}

/// Returns the oldest waits after `after` whose lock name `select` accepts, and the last one scanned if more
/// follow.
fn oldest_waits<'t>(
    table: &'t Table,
    mut select: impl FnMut(&'t str) -> bool,
    after: LogIndex,
    rows_max: usize,
) -> (Vec<BlockedRow<'t>>, Option<LogIndex>) {
    let mut rows = Vec::new();
    let mut last = after;
    let start = table.scanned();
    for (index, name, waiter) in table.waits_after(after) {
        if rows.len() == rows_max || table.scanned() - start > SCANS_MAX {
            return (rows, Some(last));
        }
        last = index;
        rows.extend(waiter.filter(|_| select(name)).map(|waiter| blocked_row(table, name, waiter)));
    }
    (rows, None)
}

/// Returns the first waiter of each of the longest queues, and whether the budget ran out.
fn longest_queues<'t>(table: &'t Table, filter: Filter<'_>) -> (Vec<BlockedRow<'t>>, bool) {
    let mut rows = Vec::new();
    let start = table.scanned();
    for name in table.contended_locks() {
        if rows.len() == RANKING_ROWS_MAX {
            break;
        }
        if table.scanned() - start > SCANS_MAX {
            return (rows, true);
        }
        if filter.matches(name) {
            rows.extend(table.lock(name).waiters().next().map(|waiter| blocked_row(table, name, waiter)));
        }
    }
    (rows, false)
}
