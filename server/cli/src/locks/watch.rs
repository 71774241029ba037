//! `lockstep watch` and `lockstep observe`: stream lock changes, one per line.
//!
//! Each line is flushed immediately, even to a pipe. The commands exit when stdout is closed.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use clap::Args;
use lockstep_client::{Change, Client, Error, HoldInfo, LastContact, LockInfo, Observer, Watch};
use lockstep_inspect::timestamp::left;
use lockstep_wire::request::Mode;
use lockstep_wire::{RequestId, Revision};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::outage;
use crate::connection::ClusterArgs;
use crate::output::{escape, format_claimant, format_label, print, print_stderr};

/// Interval between checks for a closed stdout.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Watch locks for changes.
///
/// Prints the current holders, then one line per change. Continues across leader elections and restarts until
/// interrupted or its output is closed.
#[derive(Args, Debug)]
pub struct WatchArgs {
    /// Lock name (/ls/<namespace>/...); add a trailing slash to include all locks below it.
    path: String,
    /// Print one JSON object per line (64-bit integers as strings).
    ///
    /// `session` and `acquire_id` identify a hold. Changes that arrive together share a `revision`: the one
    /// reached after applying all of them.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Follow the leader of an election.
///
/// Prints the current leader, then one line per change. The leader is the holder of the lock, and its fence
/// identifies the leadership term.
#[derive(Args, Debug)]
pub struct ObserveArgs {
    /// Election lock name (/ls/<namespace>/...)
    name: String,
    /// Print one JSON object per line (64-bit integers as strings).
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub(crate) async fn watch(args: WatchArgs) -> Result<u8, Error> {
    let client = args.cluster.connect().await?;
    // A namespace cannot be a lock, so its trailing slash is optional.
    let is_namespace = args.path.matches('/').count() == 2;
    let (watch, name) = match args.path.strip_suffix('/').or(is_namespace.then_some(&args.path)) {
        Some(path) => (client.watch_prefix(path), format!("{path}/any")),
        None => (client.watch(&args.path), args.path.clone()),
    };
    let last_contact = watch.last_contact();
    let print = async |seen: &Cell<u64>| print_changes(watch, args.json, seen).await;
    run_until_stdout_closes(&client, &name, &args.path, last_contact, print).await
}

pub(crate) async fn observe(args: ObserveArgs) -> Result<u8, Error> {
    let client = args.cluster.connect().await?;
    let holder = client.observe(&args.name);
    let last_contact = holder.last_contact();
    let print = async |seen: &Cell<u64>| print_leaders(holder, args.json, seen).await;
    run_until_stdout_closes(&client, &args.name, &args.name, last_contact, print).await
}

/// Drives `printing` until stdout is closed, reporting outages on stderr. `printing` records the latest
/// revision or fence that it has seen.
async fn run_until_stdout_closes(
    client: &Client,
    name: &str,
    path: &str,
    last_contact: LastContact,
    printing: impl AsyncFnOnce(&Cell<u64>) -> Result<Infallible, Error>,
) -> Result<u8, Error> {
    let activity = format!("still watching {path}");
    let seen = Cell::new(0);
    let (resets, mut reset) = mpsc::channel(1);
    // A watch on a cell that lost its history stays silent, which causes a probe.
    // The read is compared with what had been seen before it began.
    let seen_at_silence = Cell::new(0);
    let silence = || {
        seen_at_silence.set(seen.get());
        last_contact.elapsed()
    };
    let on_probe = |lock: LockInfo| {
        if lock.revision.0 < seen_at_silence.get() {
            let _ = resets.try_send(lock.revision.0);
        }
    };
    tokio::select! {
        failed = printing(&seen) => match failed? {},
        never = outage::report(client, name, &activity, silence, on_probe) => match never {},
        Some(revision) = reset.recv() => Ok(outage::report_reset(path, seen.get(), revision)),
        () = stdout_closed() => Ok(0),
    }
}

/// Resolves when stdout has no reader. Never resolves for a regular file.
async fn stdout_closed() {
    let output = std::io::stdout();
    let no_wait = Timespec { tv_sec: 0, tv_nsec: 0 };
    loop {
        // macOS reports `ERR` and `HUP` only if some event is requested.
        let mut polled = [PollFd::new(&output, PollFlags::OUT)];
        let result = poll(&mut polled, Some(&no_wait));
        if result.is_ok() && polled[0].revents().intersects(PollFlags::ERR | PollFlags::HUP) {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn print_changes(mut watch: Watch, is_json: bool, seen: &Cell<u64>) -> Result<Infallible, Error> {
    loop {
        let batch = watch.next().await?;
        seen.set(batch.revision.0);
        if batch.is_initial_state {
            let count = batch.changes.len();
            let revision = batch.revision;
            print(&if is_json {
                json!({ "state": { "revision": revision.to_string(), "held": count } }).to_string()
            } else {
                format!("revision {revision}: {count} held\n")
            });
        }
        for change in &batch.changes {
            print(&if is_json { format!("{}\n", as_json(change, batch.revision)) } else { describe(change) });
        }
    }
}

async fn print_leaders(mut holder: Observer, is_json: bool, seen: &Cell<u64>) -> Result<Infallible, Error> {
    loop {
        let leader = holder.next().await?;
        leader.iter().for_each(|leader| seen.set(leader.fence.0));
        if holder.is_after_gap() {
            print_stderr("watch history was compacted; some leader changes may be missing");
        }
        print(&match (&leader, is_json) {
            (Some(leader), false) => {
                format!(
                    "leader: {}{}, fence {}\n",
                    format_label(&leader.client_id),
                    value_suffix(leader),
                    leader.fence
                )
            }
            (None, false) => "no leader\n".to_owned(),
            (Some(leader), true) => format!("{}\n", holding_json(leader)),
            (None, true) => "null\n".to_owned(),
        });
    }
}

fn describe(change: &Change) -> String {
    match change {
        Change::Held(holding) => {
            let HoldInfo { name, mode, token, client_id, session, acquire_id, .. } = holding;
            let id = format_claimant(*session, *acquire_id);
            let client = format_label(client_id);
            let value = value_suffix(holding);
            let mode = match mode {
                Mode::Permits(permits) => format!("semaphore, {permits} permits"),
                Mode::Exclusive | Mode::Shared => mode.name().to_owned(),
            };
            let name = escape(name);
            format!("{name} is held ({mode}) by {client}{value}, token {token}, {id}\n")
        }
        Change::Ended { name, token, reason, session, acquire_id, delay_ms, .. } => {
            let id = format_claimant(*session, *acquire_id);
            let delay = if *delay_ms > 0 { format!("; delayed, {}", left(*delay_ms)) } else { String::new() };
            let name = escape(name);
            format!("{name} hold ended: {}, token {token}, {id}{delay}\n", reason.name())
        }
    }
}

/// Formats the hold's value, if it has one.
fn value_suffix(holding: &HoldInfo) -> String {
    match &*holding.value {
        [] => String::new(),
        value => format!(" ({})", escape(&String::from_utf8_lossy(value))),
    }
}

fn holding_json(holding: &HoldInfo) -> Value {
    json!({
        "name": holding.name,
        "client_id": holding.client_id,
        "session": holding.session.to_string(),
        "acquire_id": holding.acquire_id.to_string(),
        "lease": holding.acquire_id == RequestId::LEASE,
        "mode": holding.mode.name(),
        "permits": holding.mode.permits(),
        "slot": holding.slot,
        "token": holding.token.to_string(),
        "fence": holding.fence.to_string(),
        "value": String::from_utf8_lossy(&holding.value),
    })
}

fn as_json(change: &Change, revision: Revision) -> Value {
    let (kind, mut event) = match change {
        Change::Held(holding) => ("held", holding_json(holding)),
        Change::Ended { name, token, reason, session, acquire_id, delay_ms, .. } => {
            let event = json!({
                "name": name,
                "session": session.to_string(),
                "acquire_id": acquire_id.to_string(),
                "lease": *acquire_id == RequestId::LEASE,
                "token": token.to_string(),
                "reason": reason.name(),
                "delay_ms": delay_ms,
            });
            ("ended", event)
        }
    };
    event["revision"] = revision.to_string().into();
    json!({ kind: event })
}

#[cfg(test)]
mod tests {
    use lockstep_wire::reply::EndReason;
    use lockstep_wire::{CellId, FencingToken, SessionId, SessionName};

    use super::*;

    #[test]
    fn events_show_session_permits_and_revision() {
        let session = SessionName { cell: CellId(1), id: SessionId(2) };
        let name = "/ls/a/b".to_owned();
        let acquire_id = RequestId(1);
        let token = FencingToken(7);
        let mut hold = HoldInfo::default();
        hold.name = name.clone();
        hold.session = session;
        hold.acquire_id = acquire_id;
        hold.mode = Mode::Permits(5);
        hold.token = token;
        hold.fence = token;
        hold.client_id = "a".to_owned();
        let held = Change::Held(hold);
        let ended = Change::ended(name, session, acquire_id, token, EndReason::Expired, 0);
        assert_eq!(describe(&held), "/ls/a/b is held (semaphore, 5 permits) by a, token 7, session 1:2\n");
        assert_eq!(describe(&ended), "/ls/a/b hold ended: expired, token 7, session 1:2\n");
        let held = as_json(&held, Revision(9));
        let ended = as_json(&ended, Revision(9));
        assert_eq!(held["held"]["permits"], 5);
        for event in [&held["held"], &ended["ended"]] {
            assert_eq!(event["session"], "1:2");
            assert_eq!(event["acquire_id"], acquire_id.to_string());
            assert_eq!(event["revision"], "9");
        }
    }
}
