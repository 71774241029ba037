//! Which connection each session is attached to.

use std::collections::BTreeSet;

use lockstep_wire::SessionId;

use crate::cell::calls::Call;
use crate::effect::ConnectionId;
use crate::table::SessionSlot;

#[derive(Clone, Copy, Debug)]
struct Attachment {
    session: SessionId,
    connection: ConnectionId,
    /// Arrival sequence number of the attaching call.
    arrival: u64,
}

/// Maps sessions to connections, on the leader only. Stale entries for closed connections and ended sessions
/// are detected lazily, on lookup.
#[derive(Debug, Default)]
pub(crate) struct Attachments {
    slots: Vec<Option<Attachment>>,
    connections: BTreeSet<ConnectionId>,
    /// The connections on which proxies send keep-alives.
    proxies: BTreeSet<ConnectionId>,
}

impl Attachments {
    /// Registers a client connection, which can then attach sessions and receives broadcast events.
    pub(crate) fn on_connected(&mut self, connection: ConnectionId) {
        self.connections.insert(connection);
    }

    pub(crate) fn on_proxied_keep_alive(&mut self, connection: ConnectionId) {
        self.on_connected(connection);
        self.proxies.insert(connection);
    }

    pub(crate) fn proxies(&self) -> impl Iterator<Item = ConnectionId> {
        self.proxies.iter().copied()
    }

    pub(crate) fn is_connected(&self, connection: ConnectionId) -> bool {
        self.connections.contains(&connection)
    }

    /// Attaches a session to the call's connection, unless that is closed. The call that arrived last wins,
    /// regardless of reply order. Returns whether the session moved from another connection.
    pub(crate) fn attach(&mut self, session: SessionId, slot: SessionSlot, call: Call) -> bool {
        if !self.connections.contains(&call.connection) {
            return false;
        }
        let at = slot.index();
        if at >= self.slots.len() {
            self.slots.resize(at + 1, None);
        }
        let previous = self.slots[at].filter(|previous| previous.session == session);
        if previous.is_some_and(|previous| previous.arrival > call.arrival) {
            return false;
        }
        let Call { connection, arrival, .. } = call;
        self.slots[at] = Some(Attachment { session, connection, arrival });
        previous.is_some_and(|previous| previous.connection != connection)
    }

    /// Whether the session is attached to `connection`, which must be open.
    pub(crate) fn is_attached(
        &self,
        session: SessionId,
        slot: SessionSlot,
        connection: ConnectionId,
    ) -> bool {
        let attachment = self.slots.get(slot.index()).copied().flatten();
        attachment.is_some_and(|found| found.session == session && found.connection == connection)
    }

    /// The open connection that the session is attached to.
    pub(crate) fn connection(&self, session: SessionId, slot: SessionSlot) -> Option<ConnectionId> {
        let attachment = self.slots.get(slot.index()).copied().flatten()?;
        let is_connected = attachment.session == session && self.connections.contains(&attachment.connection);
        is_connected.then_some(attachment.connection)
    }

    /// Detaches an ended session.
    pub(crate) fn detach(&mut self, session: SessionId, slot: SessionSlot) {
        if let Some(found) = self.slots.get_mut(slot.index())
            && found.is_some_and(|found| found.session == session)
        {
            *found = None;
        }
    }

    /// Unregisters a connection, which invalidates its attachments.
    pub(crate) fn on_disconnected(&mut self, connection: ConnectionId) {
        self.connections.remove(&connection);
        self.proxies.remove(&connection);
    }

    pub(crate) fn connections(&self) -> impl Iterator<Item = ConnectionId> {
        self.connections.iter().copied()
    }

    pub(crate) fn clear(&mut self) {
        *self = Attachments::default();
    }
}
