//! `lockstep watch` and `lockstep observe`: what becomes of locks, a line for each change, until somebody stops it.
//!
//! Invariant: a line is written as soon as the change is known, also into a pipe; nothing goes on for a reader that is gone. Deliberately
//! absent: any change.

use std::convert::Infallible;
use std::time::Duration;

use clap::Args;
use lockstep_client::core::Time;
use lockstep_client::{Change, Client, Error, Holder, Holding, Watch};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde_json::{Value, json};
use tokio::sync::watch::Receiver;

use super::{Cluster, complain, outage, plain, print};

/// How often it is looked whether somebody still reads.
const LOOK: Duration = Duration::from_millis(500);

/// Show who takes locks and gives them back, a line for each change.
///
/// First comes who holds them now. It goes on through elections and restarts, until it is stopped or nobody reads its output.
#[derive(Args, Debug)]
pub(crate) struct WatchArgs {
    /// The lock, /ls/<namespace>/...; with a slash at its end all locks below it.
    path: String,
    /// Print JSON, an object on each line; 64-bit numbers as strings.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Show who leads, a line for each leader.
///
/// Whoever holds the lock is the leader; its fence is its term of office. First comes who leads now.
#[derive(Args, Debug)]
pub(crate) struct ObserveArgs {
    /// The lock that stands for the office, /ls/<namespace>/...
    name: String,
    /// Print JSON, an object on each line; 64-bit numbers as strings.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

pub(super) async fn watch(args: WatchArgs) -> Result<u8, Error> {
    let client = args.cluster.connect().await?;
    // A namespace is no lock, so it needs no slash.
    let is_namespace = args.path.matches('/').count() == 2;
    let (watch, name) = match args.path.strip_suffix('/').or(is_namespace.then_some(&args.path)) {
        Some(path) => (client.watch_below(path), format!("{path}/any")),
        None => (client.watch(&args.path), args.path.clone()),
    };
    let heard = watch.heard();
    until_nobody_reads(&client, (&name, &args.path), heard, print_changes(watch, args.json)).await
}

pub(super) async fn observe(args: ObserveArgs) -> Result<u8, Error> {
    let client = args.cluster.connect().await?;
    let holder = client.holder(&args.name);
    let heard = holder.heard();
    until_nobody_reads(&client, (&args.name, &args.name), heard, print_leaders(holder, args.json)).await
}

/// Prints for as long as somebody reads that; says on standard error when there is nothing to print because the cluster is gone.
async fn until_nobody_reads(
    client: &Client,
    (name, path): (&str, &str),
    heard: Receiver<Time>,
    printing: impl Future<Output = Result<Infallible, Error>>,
) -> Result<u8, Error> {
    let doing = format!("still watching {path}");
    tokio::select! {
        failed = printing => match failed? {},
        never = outage::tell(client, name, &doing, || *heard.borrow()) => match never {},
        () = reader_is_gone() => Ok(0),
    }
}

/// Comes back when nobody can read standard output any more. There is always somebody who can read a file.
async fn reader_is_gone() {
    let output = std::io::stdout();
    let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
    loop {
        // These two are told without being asked for.
        let mut polled = [PollFd::new(&output, PollFlags::empty())];
        let told = poll(&mut polled, Some(&at_once));
        if told.is_ok() && polled[0].revents().intersects(PollFlags::ERR | PollFlags::HUP) {
            return;
        }
        tokio::time::sleep(LOOK).await;
    }
}

async fn print_changes(mut watch: Watch, is_json: bool) -> Result<Infallible, Error> {
    loop {
        let batch = watch.next().await?;
        if batch.is_state {
            let (count, revision) = (batch.changes.len(), batch.revision);
            print(&match is_json {
                true => json!({ "state": { "revision": revision.to_string(), "held": count } }).to_string(),
                false => format!("revision {revision}: {count} held\n"),
            });
        }
        for change in &batch.changes {
            print(&match is_json {
                true => format!("{}\n", as_json(change)),
                false => describe(change),
            });
        }
    }
}

async fn print_leaders(mut holder: Holder, is_json: bool) -> Result<Infallible, Error> {
    loop {
        let leader = holder.next().await?;
        if holder.is_after_gap() {
            complain(
                "the cluster does not remember all that has happened since; leaders may be missing here",
            );
        }
        print(&match (&leader, is_json) {
            (Some(leader), false) => {
                format!("{} leads{}, fence {}\n", plain(&leader.client_id), shown(leader), leader.fence)
            }
            (None, false) => "nobody leads\n".to_owned(),
            (Some(leader), true) => format!("{}\n", held(leader)),
            (None, true) => "null\n".to_owned(),
        });
    }
}

fn describe(change: &Change) -> String {
    match change {
        Change::Held(holding) => {
            let Holding { name, mode, token, client_id, .. } = holding;
            let client = plain(client_id);
            format!("{name} is held {} by {client}{}, token {token}\n", mode.name(), shown(holding))
        }
        Change::Ended { name, token, reason } => {
            format!("{name} was given up: {}, token {token}\n", reason.name())
        }
    }
}

/// What a holder shows, if anything.
fn shown(holding: &Holding) -> String {
    match &*holding.data {
        [] => String::new(),
        data => format!(" ({})", plain(&String::from_utf8_lossy(data))),
    }
}

fn held(holding: &Holding) -> Value {
    json!({
        "name": holding.name,
        "client_id": holding.client_id,
        "session": holding.session.to_string(),
        "mode": holding.mode.name(),
        "slot": holding.slot,
        "token": holding.token.to_string(),
        "fence": holding.fence.to_string(),
        "data": String::from_utf8_lossy(&holding.data),
    })
}

fn as_json(change: &Change) -> Value {
    match change {
        Change::Held(holding) => json!({ "held": held(holding) }),
        Change::Ended { name, token, reason } => {
            json!({ "ended": { "name": name, "token": token.to_string(), "reason": reason.name() } })
        }
    }
}
