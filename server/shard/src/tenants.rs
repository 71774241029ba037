//! Limits the connections of the policy's principals, and closes those of removed ones (`docs/design/access.md`).

use std::collections::BTreeMap;
use std::fmt::Debug;

use lockstep_core::hello::HelloRejection;
use lockstep_core::{ConnectionId, Credentials, Span, Time};
use lockstep_wire::policy::PrincipalId;
use lockstep_wire::{CellId, Status};

use crate::host::Host;
use crate::shard::{Shard, ShardExit};

/// A principal may have this many connections per free slot, so it leaves a ninth of the capacity that it found.
/// These are the dynamic thresholds of shared switch buffers (Choudhury and Hahne, 1998).
const CONNECTIONS_PER_FREE_SLOT: usize = 8;
/// How long a removed principal can still release its locks.
const LOCK_OUT_DELAY: Span = Span::from_ms(10_000);

/// The connections whose permissions come from the policy.
#[derive(Debug, Default)]
pub(crate) struct Tenants {
    owners: BTreeMap<ConnectionId, (CellId, PrincipalId)>,
    counts: BTreeMap<PrincipalId, usize>,
    /// The sum of the cells' policy versions.
    policy_versions: u64,
    sweep_due: Option<Time>,
}

impl Tenants {
    pub(crate) fn on_closed(&mut self, id: ConnectionId) {
        let Some((_, principal)) = self.owners.remove(&id) else { return };
        let count = self.counts.get_mut(&principal).expect("the connection was counted");
        *count -= 1;
        if *count == 0 {
            self.counts.remove(&principal);
        }
    }
}

impl<S: Copy + Debug> Shard<S> {
    /// Counts an authenticated connection, unless its principal has too many.
    pub(crate) fn admit_tenant(
        &mut self,
        id: ConnectionId,
        cell: CellId,
        caller: &Credentials,
    ) -> Result<(), HelloRejection> {
        let Some(principal) = self.cells[&cell].policy_entry(caller) else { return Ok(()) };
        let (name, key) = (&principal.name, PrincipalId::of(&principal.name));
        let count = self.tenants.counts.get(&key).copied().unwrap_or(0);
        let free = self.config.connections_max.saturating_sub(self.connections.len());
        let reject = |detail| Err(HelloRejection { status: Status::QuotaExceeded, detail });
        if count >= principal.connections_max as usize {
            return reject(format!("{name} has reached max_connections = {}", principal.connections_max));
        }
        if count > CONNECTIONS_PER_FREE_SLOT * free && !principal.is_cluster_admin {
            return reject(format!("{name} has {count} connections, and the rest are reserved for others"));
        }
        self.tenants.counts.insert(key, count + 1);
        self.tenants.owners.insert(id, (cell, key));
        Ok(())
    }

    /// Closes the connections that a new policy has locked out. Call about once a second.
    pub(crate) fn close_locked_out(&mut self, host: &mut impl Host<Socket = S>) -> Result<(), ShardExit> {
        let versions =
            self.cells.values().map(|cell| cell.table().policy_id().version).fold(0, u64::wrapping_add);
        if std::mem::replace(&mut self.tenants.policy_versions, versions) != versions {
            self.tenants.sweep_due = Some(self.now + LOCK_OUT_DELAY);
        }
        if self.tenants.sweep_due.take_if(|due| *due <= self.now).is_none() {
            return Ok(());
        }
        let owners = self.tenants.owners.iter();
        let locked_out = owners.filter(|(id, (cell, _))| self.cells[cell].is_locked_out(**id));
        for id in locked_out.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.close_connection(id, true, host)?;
        }
        Ok(())
    }
}
