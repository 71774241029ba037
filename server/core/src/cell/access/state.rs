//! The access state that a replica keeps outside its table, and the view through which decisions read it.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_flow::Flow;
use lockstep_wire::entry::{AdminCommand, Command, kind};
use lockstep_wire::policy::PrincipalId;
use lockstep_wire::transport::KeyPrefix;
use lockstep_wire::{LogIndex, RecordKind};

use super::authentication::{Credentials, NodeAdmin, Via};
use crate::cell::calls::Call;
use crate::effect::{ConnectionId, RecordHead};
use crate::table::Table;

/// Everything that access decisions depend on, except for the policy, which is in the table.
#[derive(Debug, Default)]
pub(crate) struct Access {
    pub(super) admins: Vec<NodeAdmin>,
    /// Omits anonymous connections, because every request searches it.
    pub(super) connections: BTreeMap<ConnectionId, Credentials>,
    flows: BTreeMap<ConnectionId, Flow>,
    /// The host enforces this on the node's own connections, and the cell on relayed callers.
    deny_list: BTreeSet<KeyPrefix>,
    deny_list_checksum: u64,
    /// The indexes of the unapplied entries that complete a policy.
    logged_policies: Vec<LogIndex>,
}

impl Access {
    pub(crate) fn set_admins(&mut self, admins: &[NodeAdmin]) {
        self.admins = admins.to_vec();
    }

    pub(crate) fn set_deny_list(&mut self, keys: &[KeyPrefix]) {
        self.deny_list = keys.iter().copied().collect();
        self.deny_list_checksum = keys.iter().fold(0, |sum, key| sum ^ key.0);
    }

    /// Whether a certificate's key is on the deny-list.
    pub(crate) fn is_denied(&self, key: KeyPrefix) -> bool {
        key != KeyPrefix::NONE && self.deny_list.contains(&key)
    }

    /// Hashes the settings that are configured per node. Their order does not matter.
    pub(crate) fn checksum(&self) -> u64 {
        self.admins.iter().fold(self.deny_list_checksum, |sum, admin| sum.wrapping_add(admin.id().0))
    }

    pub(crate) fn on_connected(&mut self, connection: ConnectionId, credentials: &Credentials) {
        self.flows.insert(connection, credentials.flow());
        if !credentials.is_empty() {
            self.connections.insert(connection, credentials.clone());
        }
    }

    pub(crate) fn on_disconnected(&mut self, connection: ConnectionId) {
        self.connections.remove(&connection);
        self.flows.remove(&connection);
    }

    pub(crate) fn connection_flow(&self, connection: ConnectionId) -> Flow {
        self.flows.get(&connection).copied().unwrap_or_default()
    }

    /// The flow that a call counts against: its principal or, for an anonymous caller, its connection's.
    pub(crate) fn flow(&self, Call { connection, subject, .. }: Call) -> Flow {
        if subject.id == PrincipalId::ANONYMOUS || subject.via == Via::Proxy {
            self.connection_flow(connection)
        } else {
            Flow::Principal(subject.id)
        }
    }

    pub(crate) fn proxy_connections(&self) -> usize {
        self.connections.values().filter(|credentials| credentials.is_proxy()).count()
    }

    /// Must see every record that the replica recovers or appends.
    pub(crate) fn on_record(&mut self, head: RecordHead, payload: &[u8]) {
        if head.kind == RecordKind::Truncate {
            self.logged_policies.retain(|index| *index < head.index);
        } else if head.kind == RecordKind::Entry
            && payload.get(2..4) == Some(&kind::POLICY.to_le_bytes())
            && matches!(
                Command::decode(payload),
                Ok(Command::Admin(AdminCommand::Policy(part))) if part.is_last
            )
        {
            self.logged_policies.push(head.index);
        }
    }

    pub(crate) fn on_policy_applied(&mut self, applied: LogIndex) {
        self.logged_policies.retain(|index| *index > applied);
    }
}

/// Makes access decisions under the applied policy. It changes nothing and sends nothing.
#[derive(Clone, Copy)]
pub(crate) struct Authorizer<'a> {
    pub(super) access: &'a Access,
    pub(super) table: &'a Table,
    /// Whether this replica leads and has applied the entries of earlier terms.
    pub(super) is_serving: bool,
    /// Whether this replica has recently applied everything that the leader committed.
    pub(super) is_fresh: bool,
    pub(super) has_leader: bool,
    pub(super) has_tls: bool,
}

impl Authorizer<'_> {
    /// Whether the log contains a policy that is not applied yet.
    pub(crate) fn is_policy_pending(&self) -> bool {
        self.access.logged_policies.last().is_some_and(|index| *index > self.table.applied())
    }

    /// Whether this replica is sufficiently up to date for a denial to be final.
    pub(crate) fn is_policy_current(&self) -> bool {
        !self.is_policy_pending() && (self.is_serving || self.is_fresh)
    }

    /// Explains why a caller must retry while the policy is not current.
    pub(crate) fn deferral_reason(&self) -> &'static str {
        if self.has_leader {
            "this node is waiting for the latest policy"
        } else {
            "no known leader, so this node cannot check the credentials yet"
        }
    }
}
