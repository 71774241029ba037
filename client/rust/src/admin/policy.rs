//! Reads and replaces the access policy (`docs/ops/security.md`).

use lockstep_client_core::{LockSummary, Outcome, PageInfo, PageRows, PolicyInfo, PolicyQuery, Query};
use lockstep_wire::CellId;
use lockstep_wire::policy::{Policy, PolicyPart};

use crate::api::client::Client;
use crate::error::{Error, unexpected_outcome};

#[doc(hidden)]
impl Client {
    /// Returns an excerpt of a cell's policy whose only principal is this client's.
    ///
    /// # Errors
    /// Fails if the cell is unavailable or rejects the credentials.
    pub async fn who_am_i(&self, cell: CellId) -> Result<PolicyInfo, Error> {
        self.read_policy(cell, PolicyQuery::WhoAmI).await
    }

    /// Returns a cell's policy.
    ///
    /// # Errors
    /// Fails if the cell is unavailable or the caller is not a cluster admin.
    pub async fn policy(&self, cell: CellId) -> Result<PolicyInfo, Error> {
        self.read_policy(cell, PolicyQuery::Get).await
    }

    async fn read_policy(&self, cell: CellId, query: PolicyQuery) -> Result<PolicyInfo, Error> {
        let operation = "reading the policy";
        match self.query_cell(cell, Query::Policy(query), operation).await? {
            Outcome::Policy(info) => Ok(*info),
            other => Err(unexpected_outcome(operation, &other)),
        }
    }

    /// Atomically replaces a cell's policy. Repeating the call is safe.
    ///
    /// # Errors
    /// Fails like [`Client::policy`], or if the cell has a different policy of at least this version.
    pub async fn apply_policy(&self, cell: CellId, version: u64, policy: &Policy) -> Result<(), Error> {
        for PolicyPart { id, offset, is_last, bytes } in PolicyPart::split(version, &policy.encode()) {
            let query = PolicyQuery::Apply { id, offset, is_last, bytes: bytes.to_vec() };
            self.query_cell(cell, Query::Policy(query), "applying the policy").await?;
        }
        Ok(())
    }

    /// Lists a cell's locks that have a holder without the `lock` permission. Each row names one such holder.
    ///
    /// # Errors
    /// Fails like [`Client::policy`].
    pub async fn surviving_holds(&self, cell: CellId) -> Result<Vec<LockSummary>, Error> {
        let mut locks = Vec::new();
        let mut after = String::new();
        let operation = "listing the surviving holds";
        loop {
            match self
                .query_cell(cell, Query::Policy(PolicyQuery::SurvivingHolds { after }), operation)
                .await?
            {
                Outcome::Page(PageInfo { rows: PageRows::Locks(rows), next, .. }) => {
                    locks.extend(rows);
                    after = String::from_utf8(next).unwrap_or_default();
                }
                other => return Err(unexpected_outcome(operation, &other)),
            }
            if after.is_empty() {
                return Ok(locks);
            }
        }
    }
}
