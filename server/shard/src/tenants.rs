//! Limits the connections of each flow and principal, and closes those that a policy locks out
//! (`docs/design/access.md`).
//!
//! Invariant: every client connection is tracked, because a later policy may apply to it.

use std::collections::BTreeMap;

use lockstep_core::hello::HelloRejection;
use lockstep_core::{Cell, ConnectionId, Credentials, Span, Time};
use lockstep_flow::{Charge, Class, Ledger};
use lockstep_wire::policy::PrincipalId;
use lockstep_wire::{CellId, Status};

use crate::connections::FORWARDED_MAX;

/// How long a removed principal can still release its locks.
const LOCK_OUT_DELAY: Span = Span::from_ms(10_000);

/// What a new client occupies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Slot {
    /// One of the node's `free` descriptors.
    Socket { free: usize },
    /// Only memory, because another member has the socket.
    Stream,
}

#[derive(Debug)]
struct Client {
    cell: CellId,
    slot: Slot,
    charge: Charge,
    /// The principal whose `max_connections` applies, if any.
    principal: Option<PrincipalId>,
}

/// The client connections of a shard.
#[derive(Debug)]
pub(crate) struct Tenants {
    clients: BTreeMap<ConnectionId, Client>,
    sockets: Ledger,
    sockets_len: usize,
    streams: Ledger,
    /// The number of clients by principal. There are no more keys than the policy has principals.
    counts: BTreeMap<PrincipalId, usize>,
    /// The sum of the versions and checksums of the cells' policies.
    policies_sum: u64,
    sweep_due: Option<Time>,
}

impl Tenants {
    pub(crate) fn new() -> Tenants {
        Tenants {
            clients: BTreeMap::new(),
            sockets: Ledger::new(0),
            sockets_len: 0,
            streams: Ledger::new(FORWARDED_MAX),
            counts: BTreeMap::new(),
            policies_sum: 0,
            sweep_due: None,
        }
    }

    /// Counts an authenticated connection, unless its principal or flow has too many.
    pub(crate) fn admit(
        &mut self,
        id: ConnectionId,
        cell: CellId,
        replica: &Cell,
        credentials: &Credentials,
        slot: Slot,
    ) -> Result<(), HelloRejection> {
        let reject = |detail| HelloRejection { status: Status::QuotaExceeded, detail };
        let entry = replica.policy_entry(credentials);
        let principal = entry.map(|entry| PrincipalId::of(&entry.name));
        let count = principal.and_then(|principal| self.counts.get(&principal)).copied().unwrap_or(0);
        if let Some(entry) = entry.filter(|entry| count >= entry.connections_max as usize) {
            return Err(reject(format!(
                "{} has reached max_connections = {}",
                entry.name, entry.connections_max
            )));
        }
        let ledger = match slot {
            Slot::Socket { free } => {
                // Peers and handshakes take descriptors too, so what is left for clients varies.
                self.sockets.set_capacity(self.sockets_len + free);
                &mut self.sockets
            }
            Slot::Stream => &mut self.streams,
        };
        let flow = credentials.flow();
        let charge = ledger.admit(flow, id, Class::Open, 1).ok_or_else(|| {
            let count = ledger.used(flow);
            reject(format!(
                "this principal or host has {count} connections, and the rest are reserved for others"
            ))
        })?;
        self.counts.extend(principal.map(|principal| (principal, count + 1)));
        self.sockets_len += usize::from(slot != Slot::Stream);
        self.clients.insert(id, Client { cell, slot, charge, principal });
        Ok(())
    }

    pub(crate) fn on_closed(&mut self, id: ConnectionId) {
        let Some(client) = self.clients.remove(&id) else { return };
        if client.slot == Slot::Stream {
            self.streams.refund(client.charge);
        } else {
            self.sockets.refund(client.charge);
            self.sockets_len -= 1;
        }
        if let Some(principal) = client.principal {
            *self.counts.get_mut(&principal).expect("the connection was counted") -= 1;
        }
    }

    /// Applies new policies to the open connections. Returns those to close. Call about once a second.
    pub(crate) fn poll_locked_out(&mut self, cells: &BTreeMap<CellId, Cell>, now: Time) -> Vec<ConnectionId> {
        let ids = cells.values().map(|cell| cell.table().policy_id());
        let sum = ids.flat_map(|id| [id.version, id.checksum]).fold(0, u64::wrapping_add);
        if std::mem::replace(&mut self.policies_sum, sum) != sum {
            self.recount(cells);
            self.sweep_due = Some(now + LOCK_OUT_DELAY);
        }
        if self.sweep_due.take_if(|due| *due <= now).is_none() {
            return Vec::new();
        }
        let locked_out = self.clients.iter().filter(|(id, client)| cells[&client.cell].is_locked_out(**id));
        locked_out.map(|(id, _)| *id).collect()
    }

    fn recount(&mut self, cells: &BTreeMap<CellId, Cell>) {
        self.counts.clear();
        for (id, client) in &mut self.clients {
            client.principal = cells[&client.cell].policy_principal(*id);
            if let Some(principal) = client.principal {
                *self.counts.entry(principal).or_default() += 1;
            }
        }
    }
}
