//! Listing and revoking locks and sessions. Requires the `admin` feature.
//!
//! To manage the cluster itself, use the `lockstep` command. The hidden items behind it are not a stable API.

mod diagnosis;
mod namespaces;
mod policy;
mod probe;
mod provision;
mod revoke;

use std::collections::BTreeSet;

#[doc(hidden)]
pub use lockstep_client_core::{
    ChunkInfo, Diagnosis, MemberDetailInfo, MemberInfo, MembersInfo, MembershipChange, NodeInfo, PolicyInfo,
    StatusInfo,
};
use lockstep_client_core::{DelayInfo, HolderInfo, LossReason, Outcome, Query};
pub use lockstep_client_core::{Listing, LockSummary, PageInfo, PageRows, SessionSummary};
use lockstep_wire::diagnosis::Topic;
#[doc(hidden)]
pub use lockstep_wire::policy::{Permission, Policy, PolicyId, Principal, PrincipalId, Quotas, TokenHash};
use lockstep_wire::request::AdminRequest;
#[doc(hidden)]
pub use lockstep_wire::route::{AbortReason, NamespaceRow, Route, RouteState};
use lockstep_wire::{CellId, SessionName, routing_name};
#[doc(hidden)]
pub use lockstep_wire::{FeatureLevel, Levels, NodeId, ReplicaRole, SnapshotId, Term};

pub use self::diagnosis::{LockHistory, PastHold};
#[doc(hidden)]
pub use self::probe::*;
#[doc(hidden)]
pub use self::provision::{EmptyNodeInfo, deliver, provision};
use crate::api::backoff::Redirects;
use crate::api::client::Client;
use crate::api::session::ClosedSessionInfo;
use crate::error::{Error, unexpected_outcome};

/// A paginated list from one cell. Pages are fetched on demand.
#[derive(Debug)]
pub struct Pages {
    client: Client,
    cell: CellId,
    listing: Listing,
    /// Cursor for the next page; `None` after the last.
    after: Option<Vec<u8>>,
}

impl Pages {
    /// Makes a list of locks skip those whose names sort at or before `name`.
    #[doc(hidden)]
    #[must_use]
    pub fn after_name(self, name: String) -> Pages {
        Pages { after: Some(name.into_bytes()), ..self }
    }

    /// Fetches the next page, or returns `None` after the last. Items that exist throughout the listing are
    /// always included; items added or removed during it may be.
    ///
    /// # Errors
    /// Fails if the cell is unavailable or the list does not exist. Calling again retries the same page.
    pub async fn next(&mut self) -> Result<Option<PageInfo>, Error> {
        let mut redirects = Redirects::default();
        loop {
            let result = self.next_in_cell().await;
            let path = match &self.listing {
                Listing::Locks { path }
                | Listing::Holders { name: path }
                | Listing::Waiters { name: path }
                | Listing::Diagnosis(Topic::History { name: path }) => path,
                _ => return result,
            };
            let Err(error) = result else { return result };
            self.client.follow(path, error, &mut redirects).await?;
            // Nothing that the old cell listed has survived the move.
            self.cell = self.client.cell(&routing_name(path)).await?;
            self.after = Some(Vec::new());
        }
    }

    async fn next_in_cell(&mut self) -> Result<Option<PageInfo>, Error> {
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
    /// Returns a cell's status, as reported by its leader.
    ///
    /// # Errors
    ///
    /// Fails if the cell does not exist or is unavailable.
    #[doc(hidden)]
    pub async fn status(&self, cell: CellId) -> Result<StatusInfo, Error> {
        let operation = format!("querying the status of cell {cell}");
        match self.query_cell(cell, Query::Status, &operation).await? {
            Outcome::Status(status) => Ok(*status),
            other => Err(unexpected_outcome(&operation, &other)),
        }
    }

    /// Starts a paginated list. Use [`Client::cell`] to find the cell that owns a lock. A list of one
    /// namespace starts over in its new cell if it was moved.
    pub fn list(&self, cell: CellId, listing: Listing) -> Pages {
        Pages { client: self.clone(), cell, listing, after: Some(Vec::new()) }
    }

    /// Lists all holders of a lock, whereas [`Client::get`] may truncate them.
    ///
    /// # Errors
    /// Fails if the name is invalid or the cell is unavailable.
    pub async fn holders(&self, name: &str) -> Result<Vec<HolderInfo>, Error> {
        let mut pages = self.list(self.cell(name).await?, Listing::Holders { name: name.to_owned() });
        let mut holders = Vec::new();
        let mut seen = BTreeSet::new();
        while let Some(page) = pages.next().await? {
            let PageRows::Holders(rows) = page.rows else { continue };
            // Changes between pages can repeat a row.
            holders.extend(rows.into_iter().filter(|row| seen.insert((row.session.id, row.acquire_id))));
        }
        Ok(holders)
    }

    /// Removes a delay that [`Client::get`] reported, and returns whether it still existed. This gives up the
    /// protection of its lock-delay or min-hold.
    ///
    /// # Errors
    /// Fails if the name is invalid or the cell is unavailable. Retrying is safe.
    pub async fn clear_delay(&self, name: &str, delay: &DelayInfo) -> Result<bool, Error> {
        let operation = format!("clearing a delay of {name}");
        let query = Query::ClearDelay {
            name: name.to_owned(),
            session: delay.session.id,
            acquire_id: delay.acquire_id,
        };
        match self.query_cell(delay.session.cell, query, &operation).await? {
            Outcome::Revoked { was_held } => Ok(was_held),
            other => Err(unexpected_outcome(&operation, &other)),
        }
    }

    /// Ends the post-restore grace period of one namespace in a cell, or of all. Holders from before the
    /// restore may still be running, so only resources that check fences are protected.
    ///
    /// # Errors
    /// Fails if the cell does not exist or is unavailable. Retrying is safe.
    #[doc(hidden)]
    pub async fn end_grace_period(&self, cell: CellId, namespace: Option<&str>) -> Result<(), Error> {
        let operation = format!("ending the grace period of cell {cell}");
        let query = Query::EndGracePeriod { namespace: namespace.map(str::to_owned) };
        self.query_cell(cell, query, &operation).await.map(drop)
    }

    /// Raises a cell's feature level to at least `level`. Versions that lack it can never run the cell again.
    ///
    /// # Errors
    /// Fails if the cell is unavailable, or a member is unreachable or does not support the level. Retrying
    /// is safe.
    #[doc(hidden)]
    pub async fn raise_level(&self, cell: CellId, level: FeatureLevel) -> Result<(), Error> {
        let operation = format!("raising cell {cell} to feature level {level}");
        self.query_cell(cell, Query::Admin(AdminRequest::RaiseLevel(level)), &operation).await.map(drop)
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
