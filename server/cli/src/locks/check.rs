//! `lockstep check`: checks whether a fencing token is current.
//!
//! Exit code 0 means that the token identified a live hold when the cell replied.

use clap::Args;
use lockstep_client::Error;
use lockstep_inspect::status::diagnose;
use lockstep_wire::{FencingToken, SessionName};
use serde_json::json;

use crate::connection::ClusterArgs;
use crate::exit;
use crate::output::print;

/// Check whether a fencing token is current.
///
/// Exits with 0 if the token is current and 1 if it is stale. Holders of a shared lock or semaphore can have
/// the same token, so checking one without --session exits with 2.
#[derive(Args, Debug)]
pub struct CheckArgs {
    /// Lock name (/ls/<namespace>/...)
    name: String,
    /// Fencing token, as in LOCKSTEP_TOKEN.
    token: u64,
    /// Holder's session, as in LOCKSTEP_SESSION; required for shared locks and semaphores.
    #[arg(long, value_name = "SESSION")]
    session: Option<SessionName>,
    /// Print JSON (64-bit integers as strings).
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub(crate) async fn run(args: CheckArgs) -> Result<u8, Error> {
    let request = async {
        args.cluster
            .connect_for(&args.name)
            .await?
            .check(&args.name, FencingToken(args.token), args.session)
            .await
    };
    let checked = match request.await {
        Ok(checked) => checked,
        Err(error) => return Err(diagnose(&args.cluster, &args.name, error).await),
    };
    let is_held = checked.latest_token != FencingToken(0);
    if args.json {
        let text = json!({
            "name": args.name,
            "token": args.token.to_string(),
            "current": checked.is_current,
            "latest_token": is_held.then(|| checked.latest_token.to_string()),
            "fence_floor": (!is_held).then(|| checked.fence_floor.to_string()),
        });
        print(&text.to_string());
    } else {
        print(&describe(&args.name, args.token, args.session, &checked));
    }
    Ok(if checked.is_current { 0 } else { exit::STALE })
}

fn describe(
    name: &str,
    token: u64,
    session: Option<SessionName>,
    checked: &lockstep_client::TokenInfo,
) -> String {
    if checked.is_current {
        return format!("current: {name} is held with token {token}");
    }
    if checked.latest_token == FencingToken(0) {
        let floor = checked.fence_floor;
        return format!("stale: {name} is not held; fence floor {floor}");
    }
    if let Some(session) = session {
        return format!("stale: session {session} does not hold {name} with token {token}");
    }
    format!("stale: {name} is held with token {}, not {token}", checked.latest_token)
}

#[cfg(test)]
mod tests {
    use lockstep_client::TokenInfo;

    use super::*;

    #[test]
    fn check_result_is_one_line() {
        let mut checked = TokenInfo::default();
        checked.is_current = true;
        checked.latest_token = FencingToken(7);
        assert_eq!(describe("/ls/a/b", 7, None, &checked), "current: /ls/a/b is held with token 7");
        checked.is_current = false;
        assert_eq!(describe("/ls/a/b", 5, None, &checked), "stale: /ls/a/b is held with token 7, not 5");
        checked.latest_token = FencingToken(0);
        checked.fence_floor = FencingToken(9);
        assert_eq!(describe("/ls/a/b", 5, None, &checked), "stale: /ls/a/b is not held; fence floor 9");
    }
}
