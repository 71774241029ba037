//! `lockstep sessions`: lists, inspects and ends sessions.

use std::time::Duration;

use clap::{Args, Subcommand};
use lockstep_client::admin::{Listing, PageRows, SessionSummary};
use lockstep_client::session::ClaimInfo;
use lockstep_client::{CellId, Client, Error, SessionName};
use lockstep_inspect::json::session_json;
use lockstep_inspect::status::diagnose_cell;
use lockstep_inspect::text::pluralize;
use lockstep_inspect::timestamp::{ago, format_duration, rfc3339};
use serde_json::{Value, json};

use crate::connection::ClusterArgs;
use crate::exit;
use crate::output::{escape, format_client, print, print_stderr};

/// List, inspect or end client sessions.
#[derive(Args, Debug)]
pub struct SessionsArgs {
    /// Print one JSON object per line (64-bit integers as strings).
    #[arg(long, global = true)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show a session's holds and waits.
    Show {
        /// Session id, such as 3:42 (see `lockstep sessions`).
        #[arg(value_name = "SESSION")]
        session: SessionName,
    },
    /// Forcibly end a session and release its locks.
    ///
    /// The client is notified but may keep running briefly, so only resources that check fences are
    /// protected.
    End {
        /// Session id, such as 3:42 (see `lockstep sessions`).
        #[arg(value_name = "SESSION")]
        session: SessionName,
    },
}

pub(crate) async fn run(args: SessionsArgs) -> Result<u8, Error> {
    let client = args.cluster.connect().await?;
    let (result, cell) = match args.action {
        None => (list(&client, args.json).await, None),
        Some(Action::Show { session }) => (show(&client, session, args.json).await, Some(session.cell)),
        Some(Action::End { session }) => (end(&client, session, args.json).await, Some(session.cell)),
    };
    match (result, cell) {
        (Err(error), Some(cell)) => Err(diagnose_cell(&args.cluster, cell, error).await),
        (result, _) => result,
    }
}

fn report_not_found(session: SessionName) -> u8 {
    print(&format!("session {session} not found; it may have already ended"));
    exit::STALE
}

async fn list(client: &Client, is_json: bool) -> Result<u8, Error> {
    let mut total = 0_u64;
    for cell in (0..client.cells().await?).map(CellId) {
        let mut pages = client.list(cell, Listing::Sessions);
        while let Some(page) = pages.next().await? {
            let PageRows::Sessions(rows) = page.rows else { continue };
            total += rows.len() as u64;
            for row in &rows {
                print(&if is_json { session_json(row).to_string() } else { describe(row) });
            }
        }
    }
    if !is_json {
        print(&pluralize(total, "session"));
    }
    Ok(0)
}

fn describe(row: &SessionSummary) -> String {
    let SessionSummary { session, ttl_ms, silence_ms, holds, waits, client_id, principal, .. } = row;
    let ttl = Duration::from_millis(u64::from(*ttl_ms));
    let last_seen = match silence_ms {
        0..1_000 => "last seen just now".to_owned(),
        ms => format!("last seen {} ago", format_duration(Duration::from_millis(u64::from(*ms)))),
    };
    let waits = if *waits > 0 { format!(", waits {waits}") } else { String::new() };
    format!(
        "{session}  {}  TTL {}, {last_seen}, holds {holds}{waits}",
        format_client(client_id, principal),
        format_duration(ttl)
    )
}

async fn show(client: &Client, session: SessionName, is_json: bool) -> Result<u8, Error> {
    let mut pages = client.list(session.cell, Listing::Claims { session: session.id });
    let mut total = 0_u64;
    loop {
        let page = match pages.next().await {
            Ok(Some(page)) => page,
            Ok(None) => break,
            Err(Error::SessionEnded { .. }) if !is_json => return Ok(report_not_found(session)),
            Err(error) => return Err(error),
        };
        let PageRows::Claims(claims) = page.rows else { continue };
        total += claims.len() as u64;
        for claim in &claims {
            print(&if is_json { claim_as_json(claim).to_string() } else { describe_claim(claim) });
        }
    }
    if total == 0 && !is_json {
        print(&format!("session {session} has no holds or waits"));
    }
    Ok(0)
}

fn describe_claim(claim: &ClaimInfo) -> String {
    let ClaimInfo { mode, token, since_ms, name, .. } = claim;
    let name = escape(name);
    let since = match ago(*since_ms) {
        Some(ago) => format!(" since {} ({ago})", rfc3339(*since_ms)),
        None => String::new(),
    };
    match token.0 {
        0 => format!("waiting for {name}, {}{since}", mode.name()),
        _ => format!("holds {name}, {}, token {token}{since}", mode.name()),
    }
}

fn claim_as_json(claim: &ClaimInfo) -> Value {
    let is_held = claim.token.0 != 0;
    json!({
        "name": claim.name,
        "held": is_held,
        "acquire_id": claim.acquire_id.to_string(),
        "mode": claim.mode.name(),
        "permits": claim.mode.permits(),
        "token": is_held.then(|| claim.token.to_string()),
        "fence": is_held.then(|| claim.fence.to_string()),
        "since": (claim.since_ms != 0).then(|| rfc3339(claim.since_ms)),
    })
}

async fn end(client: &Client, session: SessionName, is_json: bool) -> Result<u8, Error> {
    // Warn only if the session exists.
    let is_live = client.list(session.cell, Listing::Claims { session: session.id }).next().await.is_ok();
    if is_live {
        print_stderr(&format!(
            "ending session {session}; the client may keep running until notified, so only resources \
             that check fences are protected"
        ));
    }
    let ended = client.end_session(session).await?;
    if ended.is_none() {
        print_stderr(&format!("if {session} is a lease, it is not affected; see `lockstep revoke --help`"));
    }
    if is_json {
        let (released, total) = ended.map_or((Vec::new(), None), |it| (it.released, Some(it.released_total)));
        print(
            &json!({ "session": session.to_string(), "released_total": total, "released": released })
                .to_string(),
        );
        return Ok(if total.is_some() { 0 } else { exit::STALE });
    }
    let Some(ended) = ended else { return Ok(report_not_found(session)) };
    print(&match ended {
        it if it.released_total == 0 => format!("session {session} ended; it held no locks"),
        it => {
            let more = u64::from(it.released_total).saturating_sub(it.released.len() as u64);
            let more = if more > 0 { format!(" and {more} more") } else { String::new() };
            format!("session {session} ended; released: {}{more}", it.released.join(", "))
        }
    });
    Ok(0)
}
