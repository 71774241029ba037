//! Paginated listings (`docs/reference/protocol.md`, section 4.3).
//!
//! The server keeps no state per reader. A cursor identifies the last row returned, not an offset, so a
//! removal between pages never causes a row to be skipped. Each page scans a bounded number of records,
//! including ended ones.

use lockstep_wire::cursor::{Reader, Writer};
use lockstep_wire::limit::VIEW_ROWS_MAX;
use lockstep_wire::list::{List, ListRows, ListTarget, LockRow, Page, SessionRow};
use lockstep_wire::reply::{HolderView, Reply};
use lockstep_wire::request::Mode;
use lockstep_wire::{DecodeResult, FencingToken, Field, LogIndex, RequestId, Rows, SessionId, Status};

use super::view::Views;
use crate::cell::access::authentication::Subject;
use crate::cell::calls::Call;
use crate::effect::Effects;
use crate::table::{LockRef, SessionRef, Table};

/// Maximum number of records scanned per page.
pub(crate) const RECORDS_PER_PAGE: usize = 16_384;
/// Maximum number of a reader's namespaces that a page searches.
const NAMESPACES_PER_PAGE: usize = 256;
/// The cost of searching one, in scanned records.
const SEARCH_COST: usize = 16;
/// Well below [`RECORDS_PER_PAGE`], so that a rounded cursor still advances.
const CURSOR_ROUNDING: u64 = 1_024;

/// The rows of a page and the next cursor, which is empty on the last page.
type PageRows<T> = (Vec<T>, Vec<u8>);

impl Views<'_> {
    /// Replies to an encoded `List` request. Returns the number of records visited outside the table.
    pub(crate) fn reply_list(&self, call: Call, encoded: &[u8], fx: &mut Effects) -> usize {
        let list = decode(encoded);
        if let ListTarget::Diagnosis(topic) = list.target {
            return self.reply_diagnosis(call, topic, list.after, fx);
        }
        let mut searches = 0;
        self.reply_page(call, list, &mut searches, fx);
        searches * SEARCH_COST
    }

    fn reply_page(&self, call: Call, list: List<'_>, searches: &mut usize, fx: &mut Effects) {
        let table = self.table;
        let (next, rows): (Vec<u8>, ListRows<'_>);
        let (locks, holders, waiters, sessions, claims);
        match list.target {
            ListTarget::Locks { path } => {
                let Ok(after) = std::str::from_utf8(list.after) else { return self.reject_cursor(call, fx) };
                (locks, next) = match self.authorizer.restricted_reader(call.subject) {
                    Some(_) if path.is_empty() => {
                        let summary =
                            table.grant_summary(call.subject.id).expect("the reader is in the policy");
                        readable_locks(table, &summary.prefixes, after, searches)
                    }
                    _ => locks_under(table, path, after),
                };
                rows = ListRows::Locks(Rows::Slice(&locks));
            }
            ListTarget::Holders { name } => {
                let Ok(after) = read_cursor(list.after, HoldCursor::read) else {
                    return self.reject_cursor(call, fx);
                };
                (holders, next) = holders_of(table.lock(name), after);
                rows = ListRows::Holders(Rows::Slice(&holders));
            }
            ListTarget::Waiters { name } => {
                let Ok(after) = read_cursor(list.after, |reader| reader.u64("after")) else {
                    return self.reject_cursor(call, fx);
                };
                let after = LogIndex(after.unwrap_or_default());
                let queue = table.lock(name).wait_queue().skip_while(|(since, _)| *since <= after);
                (waiters, next) = page_of(queue, |(since, _)| since.0);
                rows = ListRows::Waiters(Rows::Slice(&waiters));
            }
            ListTarget::Sessions => {
                let Ok(after) = read_cursor(list.after, |reader| reader.u64("after")) else {
                    return self.reject_cursor(call, fx);
                };
                (sessions, next) = self.sessions_after(call.subject, SessionId(after.unwrap_or_default()));
                rows = ListRows::Sessions(Rows::Slice(&sessions));
            }
            ListTarget::Claims { session } => {
                let Ok(after) = read_cursor(list.after, |reader| reader.u64("after")) else {
                    return self.reject_cursor(call, fx);
                };
                let after = RequestId(after.unwrap_or_default());
                let view = match self.authorizer.visible_session(call.subject, session) {
                    Ok(view) => view,
                    Err(response) => return self.reject(call, response.status(), "", fx),
                };
                let later = view.claims().skip_while(|claim| claim.acquire_id <= after);
                (claims, next) = page_of(later.map(|claim| (claim.acquire_id, claim)), |(id, _)| id.0);
                rows = ListRows::Claims(Rows::Slice(&claims));
            }
            ListTarget::Diagnosis(_) => unreachable!("diagnostic lists are answered separately"),
        }
        let page = Page { revision: table.revision(), next: &next, rows };
        self.reply(call, &Reply::Page(page), fx);
    }

    pub(crate) fn reject_cursor(&self, call: Call, fx: &mut Effects) {
        self.reject(call, Status::Invalid, "after: not a cursor returned by this list", fx);
    }

    fn sessions_after(&self, subject: Subject, after: SessionId) -> PageRows<SessionRow<'_>> {
        let reads_all = self.authorizer.restricted_reader(subject).is_none();
        let mut rows = Vec::new();
        let mut last = 0;
        for (scanned, (id, view)) in self.table.sessions_after(after).enumerate() {
            if rows.len() == VIEW_ROWS_MAX || scanned == RECORDS_PER_PAGE {
                // Rounding keeps the cursor from naming another principal's session.
                let rounded = last - last % CURSOR_ROUNDING;
                let cursor = rows.last().map_or(rounded, |row: &SessionRow<'_>| row.session.0.max(rounded));
                return (rows, encode_cursor(cursor));
            }
            last = id.0;
            if let Some(view) = view.filter(|view| reads_all || view.principal() == subject.id) {
                rows.push(self.session_row(view));
            }
        }
        (rows, Vec::new())
    }

    pub(crate) fn session_row<'t>(&self, view: SessionRef<'t>) -> SessionRow<'t> {
        let (holds, waits) = view.holds_and_waits();
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        SessionRow {
            session: view.id(),
            ttl_ms: view.ttl_ms(),
            silence_ms: self.timers.silence_ms(view.slot(), view.silence_ms()),
            holds: count(holds),
            waits: count(waits),
            client_id: view.client_id(),
            principal: view.principal_name(),
        }
    }
}

/// Decodes a cursor. Returns `None` for the first page.
pub(crate) fn read_cursor<T>(
    cursor: &[u8],
    read: impl FnOnce(&mut Reader<'_>) -> DecodeResult<T>,
) -> DecodeResult<Option<T>> {
    if cursor.is_empty() {
        return Ok(None);
    }
    let mut reader = Reader::new(cursor);
    let read = read(&mut reader)?;
    reader.finish()?;
    Ok(Some(read))
}

fn encode_cursor(number: u64) -> Vec<u8> {
    number.to_le_bytes().to_vec()
}

/// Collects one page of rows, with a cursor if more follow.
fn page_of<K, T>(mut rows: impl Iterator<Item = (K, T)>, cursor: impl Fn(&(K, T)) -> u64) -> PageRows<T> {
    let mut page: Vec<(K, T)> = rows.by_ref().take(VIEW_ROWS_MAX).collect();
    let next = match (page.last(), rows.next()) {
        (Some(last), Some(_)) => encode_cursor(cursor(last)),
        _ => Vec::new(),
    };
    (page.drain(..).map(|(_, row)| row).collect(), next)
}

/// Lists the lock at `path` and its descendants, starting after `after`.
fn locks_under<'t>(table: &'t Table, path: &str, after: &str) -> PageRows<LockRow<'t>> {
    // `/ls/a-b` sorts between `/ls/a` and `/ls/a/b` but is not a descendant of either.
    let prefix = if path.is_empty() { String::new() } else { format!("{path}/") };
    let exact = table.lock(path);
    let exact = (after.is_empty() && exact.exists()).then(|| table.locks_from(path).next()).flatten();
    let from = if after > prefix.as_str() { after } else { &prefix };
    let others = table.locks_from(from).skip_while(|(name, _)| *name == after);
    let others = others.take_while(|(name, _)| name.starts_with(&prefix));
    let mut rows = Vec::new();
    let mut last = "";
    let start = table.scanned();
    for (name, lock) in exact.into_iter().chain(others) {
        if rows.len() == VIEW_ROWS_MAX || table.scanned() - start > RECORDS_PER_PAGE {
            return (rows, last.as_bytes().to_vec());
        }
        last = name;
        let row = lock_row(name, lock, lock.holders().next());
        // Hide locks that have only unreaped claims of ended sessions.
        if row.holders + row.waiters + row.delays > 0 {
            rows.push(row);
        }
    }
    (rows, Vec::new())
}

pub(crate) fn lock_row<'t>(name: &'t str, lock: LockRef<'t>, holder: Option<HolderView<'t>>) -> LockRow<'t> {
    LockRow {
        name,
        mode: lock.mode().unwrap_or(Mode::Exclusive),
        holders: lock.holders_total(),
        waiters: lock.waiters_total(),
        delays: lock.delays_total(),
        session: holder.map_or(SessionId(0), |holder| holder.session),
        token: holder.map_or(FencingToken(0), |holder| holder.token),
        since_ms: holder.map_or(0, |holder| holder.since_ms),
        client_id: holder.map_or("", |holder| holder.client_id),
        principal: holder.map_or("", |holder| holder.principal),
        is_lease: holder.is_some_and(|holder| holder.acquire_id == RequestId::LEASE),
    }
}

/// Lists the next namespace of a reader's sorted `prefixes`. Filtering a full scan would leak names in the
/// cursor.
fn readable_locks<'t>(
    table: &'t Table,
    prefixes: &[Box<str>],
    after: &str,
    searches: &mut usize,
) -> PageRows<LockRow<'t>> {
    let first = prefixes.partition_point(|prefix| &**prefix < after && !after.starts_with(&**prefix));
    for prefix in &prefixes[first..] {
        if *searches == NAMESPACES_PER_PAGE {
            return (Vec::new(), prefix.as_bytes().to_vec());
        }
        *searches += 1;
        let (rows, next) = locks_under(table, prefix.trim_end_matches('/'), after);
        if !next.is_empty() {
            return (rows, next);
        }
        if let Some(next) = rows.last().map(|last| last.name.into()) {
            return (rows, next);
        }
    }
    PageRows::default()
}

pub(crate) fn decode(encoded: &[u8]) -> List<'_> {
    List::read(&mut Reader::new(encoded), "list").expect("the request was decoded on arrival")
}

/// Identifies the last hold returned. The token alone is not enough, since one entry can grant several holds.
#[derive(Clone, Copy, PartialEq, Eq)]
struct HoldCursor {
    token: FencingToken,
    session: SessionId,
    acquire_id: RequestId,
}

impl HoldCursor {
    fn of(holder: &HolderView<'_>) -> HoldCursor {
        HoldCursor { token: holder.token, session: holder.session, acquire_id: holder.acquire_id }
    }

    fn read(reader: &mut Reader<'_>) -> DecodeResult<HoldCursor> {
        Ok(HoldCursor {
            token: FencingToken(reader.u64("token")?),
            session: SessionId(reader.u64("session")?),
            acquire_id: RequestId(reader.u64("acquire_id")?),
        })
    }

    fn encode(self) -> Vec<u8> {
        let mut cursor = Vec::new();
        cursor.put_u64(self.token.0);
        cursor.put_u64(self.session.0);
        cursor.put_u64(self.acquire_id.0);
        cursor
    }
}

/// Lists the holders after a cursor. If the cursor's hold has ended, all holds with its token are returned,
/// possibly for a second time.
fn holders_of(lock: LockRef<'_>, after: Option<HoldCursor>) -> PageRows<HolderView<'_>> {
    let token = after.map_or(FencingToken(0), |after| after.token);
    let mut later: Vec<HolderView<'_>> = lock.holders().skip_while(|holder| holder.token < token).collect();
    if let Some(at) = later.iter().position(|holder| Some(HoldCursor::of(holder)) == after) {
        later.drain(..=at);
    }
    let has_more = later.len() > VIEW_ROWS_MAX;
    later.truncate(VIEW_ROWS_MAX);
    let next = later.last().filter(|_| has_more).map(|last| HoldCursor::of(last).encode());
    (later, next.unwrap_or_default())
}
