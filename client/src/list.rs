//! Admin operations: paginated lists, revoking holds and ending sessions.
//!
//! Pages are fetched on demand, so a list of any length needs the memory of one page.

use lockstep_wire::{CellId, RequestId, SessionName};

use crate::client::Client;
use crate::core::{Listing, LossReason, Outcome, PageInfo, Query};
use crate::error::Error;
use crate::session::{ClosedSessionInfo, unexpected_outcome};

/// A paginated list from one cell.
#[derive(Debug)]
pub struct Pages {
    client: Client,
    cell: CellId,
    listing: Listing,
    /// Cursor for the next page; `None` after the last.
    after: Option<Vec<u8>>,
}

impl Pages {
    /// Fetches the next page, or returns `None` after the last. Items that exist throughout the listing are
    /// always included; items added or removed during it may be.
    ///
    /// # Errors
    /// Fails if the cell is unavailable or the list does not exist. Calling again retries the same page.
    pub async fn next(&mut self) -> Result<Option<PageInfo>, Error> {
        let Some(after) = self.after.clone() else { return Ok(None) };
        let operation = format!("listing cell {}", self.cell);
        let query = Query::List { listing: self.listing.clone(), after };
        match self.client.query_cell(self.cell, query, &operation).await? {
            Outcome::Page(page) => {
                self.after = (!page.next.is_empty()).then(|| page.next.clone());
                Ok(Some(page))
            }
            other => Err(unexpected_outcome(&operation, &other)),
        }
    }
}

impl Client {
    /// Starts a paginated list. Use [`Client::cell`] to find the cell that owns a lock.
    pub fn list(&self, cell: CellId, listing: Listing) -> Pages {
        Pages { client: self.clone(), cell, listing, after: Some(Vec::new()) }
    }

    /// Forcibly ends a hold and returns whether it still existed. The holder may keep working until it is
    /// notified, so only resources that check fences are protected.
    ///
    /// # Errors
    /// Fails if the name is invalid or the cell is unavailable. Retrying is safe.
    pub async fn revoke(
        &self,
        name: &str,
        session: SessionName,
        acquire_id: RequestId,
    ) -> Result<bool, Error> {
        let operation = format!("revoking a hold of {name}");
        let query = Query::Revoke { name: name.to_owned(), session: session.id, acquire_id };
        match self.query_cell(self.cell(name)?, query, &operation).await? {
            Outcome::Revoked { was_held } => Ok(was_held),
            other => Err(unexpected_outcome(&operation, &other)),
        }
    }

    /// Forcibly ends a session and its holds. Returns `None` if it had already ended. The caveat of
    /// [`Client::revoke`] applies.
    ///
    /// # Errors
    /// Fails if the session never existed or the cell is unavailable. Retrying is safe.
    pub async fn end_session(&self, session: SessionName) -> Result<Option<ClosedSessionInfo>, Error> {
        let operation = format!("ending session {session}");
        match self.query_cell(session.cell, Query::EndSession { session: session.id }, &operation).await {
            Ok(Outcome::Closed { released_total, released }) => {
                Ok(Some(ClosedSessionInfo { released_total, released }))
            }
            Ok(other) => Err(unexpected_outcome(&operation, &other)),
            Err(Error::SessionEnded { reason: LossReason::Ended(_), .. }) => Ok(None),
            Err(Error::SessionEnded { operation, .. }) => {
                Err(Error::Invalid { operation, detail: "no such session".to_owned() })
            }
            Err(error) => Err(error),
        }
    }
}
