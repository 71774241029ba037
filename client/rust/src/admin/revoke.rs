//! Ends the holds of other clients, or asks for their release.

use lockstep_client_core::{Outcome, Query};
use lockstep_wire::{FencingToken, RequestId, SessionName};

use crate::api::client::Client;
use crate::error::{Error, unexpected_outcome};

impl Client {
    /// Forcibly ends every hold that `session` has on the lock with `token`, and returns whether there was
    /// one. The holder may keep working until it is notified, so only resources that check fences are
    /// protected.
    ///
    /// # Errors
    /// Fails if the name is invalid or the cell is unavailable. Retrying is safe.
    pub async fn revoke(&self, name: &str, token: FencingToken, session: SessionName) -> Result<bool, Error> {
        let query = |acquire_id| Query::Revoke { name: name.to_owned(), session: session.id, acquire_id };
        self.revoke_with(name, token, session, query).await
    }

    /// Like [`Client::revoke`], but only [asks the holder](crate::LockHandle::release_requested) to release.
    ///
    /// # Errors
    /// See [`Client::revoke`].
    pub async fn request_release(
        &self,
        name: &str,
        token: FencingToken,
        session: SessionName,
    ) -> Result<bool, Error> {
        let query =
            |acquire_id| Query::RequestRelease { name: name.to_owned(), session: session.id, acquire_id };
        self.revoke_with(name, token, session, query).await
    }

    /// Like [`Client::revoke`], for one hold that [`Client::holders`] reported. It takes a single request.
    ///
    /// # Errors
    /// See [`Client::revoke`].
    #[doc(hidden)]
    pub async fn revoke_hold(
        &self,
        name: &str,
        session: SessionName,
        acquire_id: RequestId,
    ) -> Result<bool, Error> {
        let operation = format!("revoking a hold of {name}");
        let query = Query::Revoke { name: name.to_owned(), session: session.id, acquire_id };
        match self.query_cell(session.cell, query, &operation).await? {
            Outcome::Revoked { was_held } => Ok(was_held),
            other => Err(unexpected_outcome(&operation, &other)),
        }
    }

    async fn revoke_with(
        &self,
        name: &str,
        token: FencingToken,
        session: SessionName,
        query: impl Fn(RequestId) -> Query,
    ) -> Result<bool, Error> {
        let operation = format!("revoking a hold of {name}");
        let mut holders = self.holders(name).await?;
        holders.retain(|holder| (holder.token, holder.session) == (token, session));
        let mut is_revoked = false;
        for holder in holders {
            match self.query_cell(session.cell, query(holder.acquire_id), &operation).await? {
                Outcome::Revoked { was_held } => is_revoked |= was_held,
                other => return Err(unexpected_outcome(&operation, &other)),
            }
        }
        Ok(is_revoked)
    }
}
