//! `lockstep revoke`: asks a holder to release, or forcibly ends its hold.
//!
//! With a token, only that hold is affected, so the command is idempotent.

use clap::Args;
use lockstep_client::{Error, FencingToken, HolderInfo, SessionName};
use lockstep_inspect::status::diagnose;
use lockstep_inspect::timestamp::ago;
use serde_json::json;

use super::partitions::explain_revoke;
use super::prefix::{self, Kind, PrefixArgs};
use crate::connection::ClusterArgs;
use crate::exit;
use crate::output::{format_claimant, format_label, print, print_stderr};

/// Ask a holder to release its lock, or force it with --force or --prefix.
///
/// By default, the hold lasts until its holder releases it. `lockstep lock`, `lockstep elect` and the
/// client's `lead` stop their work first. A lease holder sees the request when it renews.
///
/// With --force, the next waiter is granted the lock immediately, or after the hold's lock-delay or min-hold.
/// The holder may keep running, so only resources that check fences are protected.
///
/// Only the hold with the given token is affected, so the command is safe to retry.
///
/// --prefix cleans up after a leak: it ends all matching holds, as --force does. It exits with 1 if none
/// match, and with 2 without confirmation. A second run also ends the holds that were granted since the
/// first.
#[derive(Args, Debug)]
pub struct RevokeArgs {
    /// Lock name (/ls/<namespace>/...)
    #[arg(required_unless_present = "prefix")]
    name: Option<String>,
    /// Token of the hold, as shown by `lockstep get`.
    #[arg(required_unless_present = "prefix")]
    token: Option<u64>,
    /// Holder's session or lease id, such as 3:42; required for shared locks and semaphores, whose holders
    /// can have the same token. All holds of this session with the token are revoked.
    #[arg(long, value_name = "SESSION")]
    session: Option<SessionName>,
    #[command(flatten)]
    many: PrefixArgs,
    /// End the hold without waiting for its holder.
    #[arg(long)]
    force: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub(crate) async fn run(args: RevokeArgs) -> Result<u8, Error> {
    let client = args.cluster.connect().await?;
    let (Some(name), Some(token)) = (&args.name, args.token.map(FencingToken)) else {
        return prefix::run(&client, &args.many, Kind::Hold, args.json).await;
    };
    let holders = match client.holders(name).await {
        Ok(holders) => holders,
        Err(error) => return Err(diagnose(&args.cluster, name, error).await),
    };
    let found: Vec<&HolderInfo> = holders.iter().filter(|holder| holder.token == token).collect();
    let is_selected = |holder: &&HolderInfo| args.session.is_none_or(|session| session == holder.session);
    let selected: Vec<_> = found.iter().copied().filter(is_selected).collect();
    let holder = match selected.as_slice() {
        [] => {
            // Either the session or the token did not match. Show the closest holder.
            let others = if found.is_empty() { holders.iter().collect() } else { found };
            let held = others.first().map_or(
                "it has no holder (for a delay, use `lockstep clear-delay`)".to_owned(),
                |other| {
                    format!(
                        "held by {}, {}, token {}",
                        format_label(&other.client_id),
                        format_claimant(other.session, other.acquire_id),
                        other.token
                    )
                },
            );
            let by_session = args.session.map_or(String::new(), |session| format!(" by session {session}"));
            let field = if args.force { "revoked" } else { "release_requested" };
            print(&if args.json {
                json!({ "name": name, "token": token.to_string(), field: false }).to_string()
            } else {
                format!("{name} is not held with token {token}{by_session}: {held}; nothing changed")
            });
            return Ok(exit::STALE);
        }
        [holder, ..] => *holder,
    };
    if args.session.is_none() {
        // Reject an ambiguous token even if only one hold matches: the intended one may have ended.
        client.check(name, token, None).await?;
    }
    let client_id = format_label(&holder.client_id);
    let since = ago(holder.since_ms).map_or(String::new(), |ago| format!(" (held for {ago})"));
    if !args.force {
        let was_held = client.request_release(name, token, holder.session).await?;
        print(&match (args.json, was_held) {
            (true, _) => {
                json!({ "name": name, "token": token.to_string(), "release_requested": was_held }).to_string()
            }
            (false, true) => {
                format!("asked {client_id} to release {name}{since}; if it does not, add --force")
            }
            (false, false) => format!("{name} was already released; nothing changed"),
        });
        return Ok(0);
    }
    print_stderr(&format!(
        "revoking {name} from {client_id}{since}; the client may keep running until notified, so only \
         resources that check fences are protected"
    ));
    let was_held = client.revoke(name, token, holder.session).await?;
    print(&match (args.json, was_held) {
        (true, revoked) => {
            json!({ "name": name, "token": token.to_string(), "revoked": revoked }).to_string()
        }
        (false, true) => format!("revoked {name} from {client_id}"),
        (false, false) => format!("{name} was already released; nothing changed"),
    });
    if was_held && let Some(effect) = explain_revoke(&client, name, &selected, &args.cluster).await {
        effect.lines().for_each(print_stderr);
    }
    Ok(0)
}
