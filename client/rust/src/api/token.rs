//! Checking holds by token.
//!
//! Shared and semaphore holds that one log entry grants have the same token, so a hold is identified by its
//! token and session.

use lockstep_client_core::{Outcome, Query};
use lockstep_wire::request::Mode;
use lockstep_wire::{FencingToken, SessionId, SessionName};

use crate::api::client::Client;
use crate::error::{Error, unexpected_outcome};

/// The result of [`Client::check`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TokenInfo {
    /// Whether the token belongs to a current hold.
    pub is_current: bool,
    /// The lock's latest token, or 0 if it is free.
    pub latest_token: FencingToken,
    /// All past tokens are at most this value, and all future tokens are greater. 0 while the lock is held.
    pub fence_floor: FencingToken,
}

impl Client {
    /// Checks whether `session` holds the lock with `token`. The holder gets both from its
    /// [`LockHandle`](crate::LockHandle). The session is optional for exclusive locks.
    ///
    /// If one session has several holds with the token, it is current until the last of them ends.
    ///
    /// # Errors
    /// Returns [`Error::AmbiguousToken`] if `session` is `None` and a shared or semaphore hold has the token.
    /// Also fails if the name is invalid or the cell is unavailable.
    pub async fn check(
        &self,
        name: &str,
        token: FencingToken,
        session: Option<SessionName>,
    ) -> Result<TokenInfo, Error> {
        let operation = format!("checking a token of {name}");
        let session_cell = session.map(|session| session.cell);
        // On the wire, session 0 matches any session.
        let session = session.map_or(SessionId(0), |session| session.id);
        let read = || async {
            let query = Query::Token { name: name.to_owned(), token, session };
            let (cell, outcome) = self.query(name, query, &operation).await?;
            match outcome {
                Outcome::Checked { is_current, latest_token, fence_floor } => {
                    // A session of another cell can only have held the lock before a move.
                    let is_current = is_current && session_cell.is_none_or(|other| other == cell);
                    Ok(TokenInfo { is_current, latest_token, fence_floor })
                }
                other => Err(unexpected_outcome(&operation, &other)),
            }
        };
        let checked = read().await?;
        if !checked.is_current || session != SessionId(0) {
            return Ok(checked);
        }
        // Only an exclusive hold's token is unique. The holder may have changed, so answer from this read.
        let lock = self.get(name).await?;
        let latest_token = match lock.holders.first() {
            Some(holder) if lock.mode == Mode::Exclusive => holder.token,
            // These holders may have replaced an exclusive one since the first read.
            Some(_) => match read().await? {
                checked if !checked.is_current => return Ok(checked),
                _ => return Err(Error::AmbiguousToken { name: name.to_owned(), token }),
            },
            None => FencingToken(0),
        };
        Ok(TokenInfo { is_current: latest_token == token, latest_token, fence_floor: lock.fence_floor })
    }
}
