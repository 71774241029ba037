//! `lockstep get`: prints a lock's holders and waiters, and the revision at which they were read.

use clap::Args;
use lockstep_client::admin::{Listing, PageRows};
use lockstep_client::{Error, HolderInfo, LockInfo};
use lockstep_inspect::json::lock_json;
use lockstep_inspect::status::diagnose;
use lockstep_inspect::timestamp::{ago, left, rfc3339};
use lockstep_wire::request::Mode;

use crate::connection::ClusterArgs;
use crate::output::{escape, format_claimant, format_client, print};

/// Show the holders, waiters and delays of a lock.
#[derive(Args, Debug)]
pub struct GetArgs {
    /// Lock name (/ls/<namespace>/...)
    name: String,
    /// List all holders and waiters instead of truncating long lists.
    #[arg(long)]
    all: bool,
    /// Print JSON (64-bit integers as strings).
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub(crate) async fn run(args: GetArgs) -> Result<u8, Error> {
    let request = async { args.cluster.connect_for(&args.name).await?.get(&args.name).await };
    let mut lock = match request.await {
        Ok(lock) => lock,
        Err(error) => return Err(diagnose(&args.cluster, &args.name, error).await),
    };
    if args.all {
        fetch_remaining(&args, &mut lock).await?;
    }
    print(&if args.json {
        lock_json(&args.name, &lock).to_string()
    } else {
        describe(&escape(&args.name), &lock)
    });
    Ok(0)
}

/// Pages through the holders and waiters if the first reply was truncated.
async fn fetch_remaining(args: &GetArgs, lock: &mut LockInfo) -> Result<(), Error> {
    let client = args.cluster.connect().await?;
    let cell = client.cell(&args.name).await?;
    if lock.holders.len() < lock.holders_total as usize {
        lock.holders.clear();
        let mut pages = client.list(cell, Listing::Holders { name: args.name.clone() });
        while let Some(page) = pages.next().await? {
            let PageRows::Holders(rows) = page.rows else { continue };
            // A concurrent change can repeat rows across pages.
            let is_new = |row: &HolderInfo, known: &[HolderInfo]| {
                known.iter().all(|other| (other.session, other.acquire_id) != (row.session, row.acquire_id))
            };
            for row in rows {
                if is_new(&row, &lock.holders) {
                    lock.holders.push(row);
                }
            }
        }
        lock.holders_total = u32::try_from(lock.holders.len()).unwrap_or(u32::MAX);
    }
    if lock.waiters.len() < lock.waiters_total as usize {
        lock.waiters.clear();
        let mut pages = client.list(cell, Listing::Waiters { name: args.name.clone() });
        while let Some(page) = pages.next().await? {
            if let PageRows::Waiters(rows) = page.rows {
                lock.waiters.extend(rows);
            }
        }
        lock.waiters_total = u32::try_from(lock.waiters.len()).unwrap_or(u32::MAX);
    }
    Ok(())
}

/// Formats the `since` column, which is empty if the time is unknown.
fn since(ms: u64) -> String {
    ago(ms).map_or(String::new(), |ago| format!("  since {} ({ago})", rfc3339(ms)))
}

/// Formats the `slot` column, which only semaphores have.
fn slot(mode: Mode, slot: u16) -> String {
    match mode {
        Mode::Permits(_) => format!("  slot {slot}"),
        Mode::Exclusive | Mode::Shared => String::new(),
    }
}

fn describe(name: &str, lock: &LockInfo) -> String {
    let mut text = match lock.holders_total {
        0 if lock.delays_total > 0 => format!("{name} has no holder, but a lock-delay or min-hold applies\n"),
        0 => format!("{name} is free; fence floor {}\n", lock.fence_floor),
        count => match lock.mode {
            Mode::Permits(permits) => format!("{name} is held ({count} of {permits} permits)\n"),
            Mode::Exclusive | Mode::Shared if count == 1 => {
                format!("{name} is held ({})\n", lock.mode.name())
            }
            Mode::Exclusive | Mode::Shared => {
                format!("{name} is held ({}, {count} holders)\n", lock.mode.name())
            }
        },
    };
    for holder in &lock.holders {
        let client = format_client(&holder.client_id, &holder.principal);
        let token = holder.token;
        let fence = holder.fence;
        let since = since(holder.since_ms);
        let slot = slot(lock.mode, holder.slot);
        let id = format_claimant(holder.session, holder.acquire_id);
        text += &format!("  holder   {client}  token {token}  fence {fence}{slot}  {id}{since}");
        if holder.left_ms > 0 {
            text += &format!("  {}", left(holder.left_ms));
        }
        text += if holder.is_release_requested { "  release requested\n" } else { "\n" };
        if !holder.value.is_empty() {
            text += &format!("           value {:?}\n", String::from_utf8_lossy(&holder.value));
        }
    }
    text += &omitted_line(lock.holders_total, lock.holders.len());
    for delay in &lock.delays {
        let slot = slot(delay.mode, delay.slot);
        let id = format_claimant(delay.session, delay.acquire_id);
        text += &format!("  delay    token {}{slot}  {id}  {}\n", delay.token, left(delay.left_ms));
    }
    if let more @ 1.. = (lock.delays_total as usize).saturating_sub(lock.delays.len()) {
        text += &format!("           and {more} more\n");
    }
    for waiter in &lock.waiters {
        let position = waiter.position;
        let client = format_client(&waiter.client_id, &waiter.principal);
        let since = since(waiter.since_ms);
        let mode = match waiter.mode {
            Mode::Permits(permits) => format!("semaphore({permits})"),
            Mode::Exclusive | Mode::Shared => waiter.mode.name().to_owned(),
        };
        let id = format_claimant(waiter.session, waiter.acquire_id);
        text += &format!("  waiter   {position}. {client}  {mode}  {id}{since}\n");
    }
    text += &omitted_line(lock.waiters_total, lock.waiters.len());
    if lock.grace_left_ms > 0 {
        text += &format!("  post-restore grace period: {}\n", left(lock.grace_left_ms));
    }
    text + &format!("  revision {}\n", lock.revision)
}

fn omitted_line(total: u32, listed: usize) -> String {
    match u64::from(total).saturating_sub(listed as u64) {
        0 => String::new(),
        more => format!("           and {more} more (use --all to list them)\n"),
    }
}

#[cfg(test)]
mod tests {
    use lockstep_client::WaiterInfo;
    use lockstep_wire::{CellId, FencingToken, RequestId, Revision, SessionId, SessionName};
    use serde_json::Value;

    use super::*;

    fn lock() -> LockInfo {
        let mut holder = HolderInfo::default();
        holder.session = SessionName { cell: CellId(5), id: SessionId(12) };
        holder.acquire_id = RequestId(1);
        holder.token = FencingToken(1 << 60);
        holder.fence = FencingToken(1 << 60);
        holder.client_id = "alpha/77".to_owned();
        holder.principal = "cert:shop".to_owned();
        holder.value = b"here".to_vec();
        let mut waiter = WaiterInfo::default();
        waiter.session = SessionName { cell: CellId(5), id: SessionId(15) };
        waiter.acquire_id = RequestId(2);
        waiter.mode = Mode::Shared;
        waiter.position = 1;
        waiter.client_id = "beta/8".to_owned();
        waiter.principal = "anonymous".to_owned();
        let mut lock = LockInfo::default();
        lock.revision = Revision(40);
        lock.exists = true;
        lock.mode = Mode::Exclusive;
        lock.holders_total = 1;
        lock.waiters_total = 3;
        lock.holders = vec![holder];
        lock.waiters = vec![waiter];
        lock
    }

    #[test]
    fn output_lists_holders_and_waiters() {
        let mut with_escapes = lock();
        with_escapes.holders[0].client_id = "\u{1b}[2J\nx".to_owned();
        assert!(
            describe("/ls/a/b", &with_escapes).contains("  holder   \\u{1b}[2J\\nx as cert:shop  token ")
        );
        let text = describe("/ls/a/b", &lock());
        let expected = "/ls/a/b is held (exclusive)
  holder   alpha/77 as cert:shop  token 1152921504606846976  fence 1152921504606846976  session 5:12
           value \"here\"
  waiter   1. beta/8 as anonymous  shared  session 5:15
           and 2 more (use --all to list them)
  revision 40
";
        assert_eq!(text, expected);
        let mut semaphore = lock();
        semaphore.mode = Mode::Permits(3);
        semaphore.holders[0].slot = 2;
        let text = describe("/ls/a/b", &semaphore);
        assert!(text.starts_with("/ls/a/b is held (1 of 3 permits)\n"), "{text}");
        assert!(text.contains("  slot 2  "), "{text}");
        let mut free = lock();
        free.holders_total = 0;
        free.holders = vec![];
        free.waiters_total = 0;
        free.waiters = vec![];
        assert!(describe("/ls/a/b", &free).starts_with("/ls/a/b is free;"));
        free.grace_left_ms = 5_000;
        let restored = describe("/ls/a/b", &free);
        assert!(restored.contains("  post-restore grace period: 5s left"), "{restored}");
    }

    #[test]
    fn json_encodes_u64_as_string() {
        let json = lock_json("/ls/a/b", &lock());
        assert_eq!(json["holders"][0]["token"], "1152921504606846976");
        assert_eq!(json["waiters"][0]["position"], 1);
        assert_eq!(json["fence_floor"], Value::Null);
    }
}
