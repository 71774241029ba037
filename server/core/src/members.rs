//! Cell membership and validation of membership changes (`docs/design/membership.md`).
//!
//! Members are sorted by id. Ids are unique and never reused.

use std::fmt;

use lockstep_wire::cursor::Reader;
use lockstep_wire::limit::MEMBERS_MAX;
use lockstep_wire::peer::MemberIncarnation;
use lockstep_wire::{
    DecodeResult, FeatureLevel, Incarnation, LOG_CONFLICT_ADVICE, Levels, LogIndex, MemberChange, MemberRow,
    Members, NodeId, Rows,
};
use lockstep_wire::{Field, mutant};

/// A member of the cell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Node id.
    pub node: NodeId,
    /// Address for clients, as `host:port`.
    pub client_address: String,
    /// Address for peers, as `host:port`.
    pub peer_address: String,
}

/// The members of a cell as of some log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The highest id ever assigned.
    node_max: NodeId,
    members: Vec<MemberInfo>,
}

/// One member of a [`Membership`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberInfo {
    /// The node id.
    pub node: NodeId,
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
    /// Whether it is a voter rather than a learner.
    pub is_voter: bool,
    /// The member that this voter was promoted to replace, or 0.
    pub replaces: NodeId,
    /// The peer address. If empty, each node uses its own configuration.
    pub peer_address: String,
    /// The client address. If empty, each node uses its own configuration.
    pub client_address: String,
}

impl MemberInfo {
    /// Returns the peer and client addresses. The log takes precedence over the configuration.
    fn addresses<'a>(&'a self, configured: &'a [Member]) -> [&'a str; 2] {
        let configured = configured.iter().find(|member| member.node == self.node);
        let [peer, client] =
            configured.map_or(["", ""], |member| [&member.peer_address, &member.client_address]);
        let or = |listed: &'a str, other| if listed.is_empty() { other } else { listed };
        [or(&self.peer_address, peer), or(&self.client_address, client)]
    }

    fn row(&self) -> MemberRow<'_> {
        MemberRow {
            node: self.node,
            incarnation: self.incarnation,
            is_voter: self.is_voter,
            replaces: self.replaces,
            peer_address: &self.peer_address,
            client_address: &self.client_address,
        }
    }
}

/// The reason for rejecting a membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipError {
    /// Node id 0 is reserved.
    ZeroId,
    /// The id was already assigned to another data directory, or was skipped.
    IdTaken {
        /// The requested id.
        node: NodeId,
        /// The next free id.
        next: u32,
    },
    /// An address is missing.
    NoAddress,
    /// Another member uses one of the addresses.
    AddressTaken {
        /// The node being added or updated.
        node: NodeId,
        /// The member that uses the address.
        by: NodeId,
    },
    /// The cell has the maximum number of members.
    Full,
    /// The node is not a member.
    NotMember(NodeId),
    /// Another change is not committed yet.
    ChangeInProgress,
    /// The leader is transferring leadership or shutting down.
    SteppingDown,
    /// The learner is too far behind the leader.
    NotCaughtUp {
        /// The learner.
        node: NodeId,
        /// The last known lag, in entries.
        lag: u64,
    },
    /// The learner has not reported its log position yet.
    ProgressUnknown(NodeId),
    /// The node is unreachable.
    Unreachable(NodeId),
    /// The node responds but stores no entries.
    Stalled(NodeId),
    /// The node has committed entries that the leader lacks.
    LogConflict(NodeId),
    /// The change would remove the last voter.
    LastVoter(NodeId),
    /// The new membership would have no reachable majority.
    NoMajority {
        /// Voters after the change that are reachable and not stalled.
        reachable: usize,
        /// Total voters after the change.
        voters: usize,
    },
    /// The node is the leader.
    IsLeader(NodeId),
    /// The node does not support the cell's feature level.
    UnsupportedLevel {
        /// The node.
        node: NodeId,
        /// The levels that it supports.
        levels: Levels,
        /// The cell's level.
        level: FeatureLevel,
    },
}

impl MembershipError {
    /// Whether the request itself is invalid, so that retrying cannot succeed.
    pub(crate) fn is_invalid_request(self) -> bool {
        match self {
            MembershipError::ZeroId
            | MembershipError::IdTaken { .. }
            | MembershipError::NoAddress
            | MembershipError::AddressTaken { .. }
            | MembershipError::NotMember(_) => true,
            MembershipError::Full
            | MembershipError::ChangeInProgress
            | MembershipError::SteppingDown
            | MembershipError::NotCaughtUp { .. }
            | MembershipError::ProgressUnknown(_)
            | MembershipError::Unreachable(_)
            | MembershipError::Stalled(_)
            | MembershipError::LogConflict(_)
            | MembershipError::LastVoter(_)
            | MembershipError::NoMajority { .. }
            | MembershipError::UnsupportedLevel { .. }
            | MembershipError::IsLeader(_) => false,
        }
    }
}

impl fmt::Display for MembershipError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MembershipError::ZeroId => f.write_str("node id 0 is invalid"),
            MembershipError::IdTaken { node, next } => write!(
                f,
                "node id {node} was already used or skipped, and ids are never reused, even on the \
                 same machine; add an empty node instead, which gets an id of at least {next}"
            ),
            MembershipError::NoAddress => {
                f.write_str("both a peer address and a client address are required")
            }
            MembershipError::AddressTaken { node, by } => write!(
                f,
                "node {by} already uses one of the addresses of node {node}; correct the address or \
                 move node {by} first"
            ),
            MembershipError::Full => write!(f, "a cell has at most {MEMBERS_MAX} members; remove one first"),
            MembershipError::NotMember(node) => write!(f, "node {node} is not a member of this cell"),
            MembershipError::SteppingDown => {
                f.write_str("the leader is stepping down; retry with the next leader")
            }
            MembershipError::ChangeInProgress => {
                f.write_str("the previous membership change is not committed yet; retry later")
            }
            MembershipError::NotCaughtUp { node, lag } => {
                let noun = if *lag == 1 { "entry" } else { "entries" };
                write!(f, "node {node} is {lag} {noun} behind; promote it when it has caught up")
            }
            MembershipError::ProgressUnknown(node) => {
                write!(
                    f,
                    "node {node} has not reported its log position yet; promote it when it has caught up"
                )
            }
            MembershipError::Unreachable(node) => write!(f, "node {node} is unreachable; start it first"),
            MembershipError::Stalled(node) => {
                write!(f, "node {node} is stalled or still catching up; `lockstep members` shows which")
            }
            MembershipError::LogConflict(node) => {
                write!(f, "node {node} reports a log conflict. {LOG_CONFLICT_ADVICE}")
            }
            MembershipError::LastVoter(node) => {
                write!(f, "node {node} is the last voter; promote another node first")
            }
            MembershipError::NoMajority { reachable, voters } => write!(
                f,
                "the cell would lose quorum: only {reachable} of {voters} voters would be reachable \
                 and storing entries; start or repair the others, or add and promote new nodes first"
            ),
            MembershipError::UnsupportedLevel { node, levels, level } => write!(
                f,
                "the cell is at feature level {level}, but node {node} supports only {levels}; \
                 upgrade it first"
            ),
            MembershipError::IsLeader(node) => {
                write!(f, "node {node} is the leader; move leadership with transfer-leader first")
            }
        }
    }
}

impl Membership {
    /// Creates a membership. `members` must be sorted by id; `node_max` is the highest id ever assigned.
    pub fn new(node_max: NodeId, members: Vec<MemberInfo>) -> Membership {
        Membership { node_max, members }
    }

    /// The membership known to a node that has not joined yet.
    pub(crate) fn empty() -> Membership {
        Membership { node_max: NodeId(0), members: Vec::new() }
    }

    /// The initial membership: all nodes are voters and use their configured addresses.
    pub(crate) fn from_manifest(members: &[MemberIncarnation]) -> Membership {
        let to_info = |member: &MemberIncarnation| MemberInfo {
            node: member.node,
            incarnation: member.incarnation,
            is_voter: true,
            replaces: NodeId(0),
            peer_address: String::new(),
            client_address: String::new(),
        };
        Membership {
            node_max: members.last().map_or(NodeId(0), |member| member.node),
            members: members.iter().map(to_info).collect(),
        }
    }

    pub(crate) fn from_wire(members: &Members<'_>) -> Membership {
        let to_info = |row: MemberRow<'_>| MemberInfo {
            node: row.node,
            incarnation: row.incarnation,
            is_voter: row.is_voter,
            replaces: row.replaces,
            peer_address: row.peer_address.to_owned(),
            client_address: row.client_address.to_owned(),
        };
        Membership { node_max: members.node_max, members: members.members.iter().map(to_info).collect() }
    }

    /// Calls `f` with the wire representation.
    pub(crate) fn with_rows<T>(&self, f: impl FnOnce(&Members<'_>) -> T) -> T {
        let rows: Vec<MemberRow<'_>> = self.members.iter().map(MemberInfo::row).collect();
        f(&Members { node_max: self.node_max, members: Rows::Slice(&rows) })
    }

    /// Decodes the wire representation produced by [`Membership::with_rows`].
    pub(crate) fn read(reader: &mut Reader<'_>) -> DecodeResult<Membership> {
        Members::read(reader, "members").map(|members| Membership::from_wire(&members))
    }

    /// The highest id ever assigned.
    pub fn node_max(&self) -> NodeId {
        self.node_max
    }

    /// The members, sorted by id.
    pub fn members(&self) -> &[MemberInfo] {
        &self.members
    }

    /// Looks up a member.
    pub fn get(&self, node: NodeId) -> Option<&MemberInfo> {
        let position = self.members.binary_search_by_key(&node, |member| member.node).ok()?;
        Some(&self.members[position])
    }

    /// Whether `node` is a voter.
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(|member| member.is_voter)
    }

    /// The voters, sorted by id.
    pub fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().filter(|member| member.is_voter).map(|member| member.node)
    }

    /// The quorum size.
    pub fn majority(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// Whether `node` was removed or its id was skipped. Both are permanent.
    pub fn has_removed(&self, node: NodeId) -> bool {
        node <= self.node_max && self.get(node).is_none()
    }

    /// Whether `new` may replace `old`. A voter may replace only the member that it was promoted for, because
    /// the cell would otherwise just lose a member.
    pub fn may_replace(&self, old: NodeId, new: NodeId) -> bool {
        self.get(old).is_none() || self.get(new).is_none_or(|new| !new.is_voter || new.replaces == old)
    }

    /// Returns the membership after `change`. Changes are idempotent, so requests can be retried.
    /// `configured` supplies the addresses of members that have none in the log.
    ///
    /// # Errors
    ///
    /// Fails if the id or an address is invalid or taken, the node is not a member, the cell is full, or no
    /// voter would remain.
    pub fn with_change(
        &self,
        change: &MemberChange<'_>,
        configured: &[Member],
    ) -> Result<Membership, MembershipError> {
        let node = change.node();
        if node == NodeId(0) {
            return Err(MembershipError::ZeroId);
        }
        let mut next = self.clone();
        let position = self.members.binary_search_by_key(&node, |member| member.node);
        match (change, position) {
            (MemberChange::AddLearner { incarnation, peer_address, client_address, .. }, position) => {
                // A retry succeeds even if the node has since moved or been promoted.
                if position.is_ok_and(|position| self.members[position].incarnation == *incarnation) {
                    return Ok(next);
                }
                self.validate_id(node)?;
                self.validate_addresses(node, [peer_address, client_address], configured)?;
                if self.members.len() >= MEMBERS_MAX {
                    return Err(MembershipError::Full);
                }
                let learner = MemberInfo {
                    node,
                    incarnation: *incarnation,
                    is_voter: false,
                    replaces: NodeId(0),
                    peer_address: (*peer_address).to_owned(),
                    client_address: (*client_address).to_owned(),
                };
                let position = self.members.partition_point(|member| member.node < node);
                next.members.insert(position, learner);
                next.node_max = next.node_max.max(node);
            }
            // An existing voter never becomes a replacement.
            (MemberChange::Promote { .. }, Ok(position)) if self.members[position].is_voter => {}
            (MemberChange::Promote { replaces, .. }, Ok(position)) => {
                next.members[position].is_voter = true;
                next.members[position].replaces = *replaces;
            }
            (MemberChange::Remove { .. }, Ok(position)) => {
                next.members.remove(position);
                if next.voters().next().is_none() {
                    return Err(MembershipError::LastVoter(node));
                }
            }
            (MemberChange::SetAddresses { peer_address, client_address, .. }, Ok(position)) => {
                self.validate_addresses(node, [peer_address, client_address], configured)?;
                (*peer_address).clone_into(&mut next.members[position].peer_address);
                (*client_address).clone_into(&mut next.members[position].client_address);
            }
            (MemberChange::Remove { .. }, Err(_)) if self.has_removed(node) => {}
            (
                MemberChange::Promote { .. }
                | MemberChange::Remove { .. }
                | MemberChange::SetAddresses { .. },
                Err(_),
            ) => return Err(MembershipError::NotMember(node)),
        }
        Ok(next)
    }

    /// Checks the id of a new member. Non-members up to `node_max` count as removed, so a skipped id can
    /// never be used.
    fn validate_id(&self, node: NodeId) -> Result<(), MembershipError> {
        let next = u32::from(self.node_max.0) + 1;
        mutant!(NodeIdReused, {
            if node <= self.node_max && self.get(node).is_none() {
                return Ok(());
            }
        });
        if node <= self.node_max { Err(MembershipError::IdTaken { node, next }) } else { Ok(()) }
    }

    fn validate_addresses(
        &self,
        node: NodeId,
        addresses: [&str; 2],
        configured: &[Member],
    ) -> Result<(), MembershipError> {
        if addresses.contains(&"") {
            return Err(MembershipError::NoAddress);
        }
        let conflicts = |member: &&MemberInfo| {
            member.addresses(configured).iter().any(|address| addresses.contains(address))
        };
        let mut others = self.members.iter().filter(|member| member.node != node);
        others
            .find(conflicts)
            .map_or(Ok(()), |member| Err(MembershipError::AddressTaken { node, by: member.node }))
    }

    /// Checks that this membership could make progress.
    ///
    /// # Errors
    ///
    /// Fails unless a majority of voters is reachable.
    pub fn check_quorum(&self, is_reachable: impl Fn(NodeId) -> bool) -> Result<(), MembershipError> {
        let voters = self.voters().count();
        let reachable = self.voters().filter(|node| is_reachable(*node)).count();
        if reachable < self.majority() {
            return Err(MembershipError::NoMajority { reachable, voters });
        }
        Ok(())
    }
}

#[derive(Clone, Debug)]
struct LoggedMembership {
    /// The index of its entry, or 0 for the initial membership.
    index: LogIndex,
    membership: Membership,
}

/// The committed membership and any later, uncommitted memberships in the log.
#[derive(Clone, Debug)]
pub(crate) struct MembershipHistory {
    /// The latest known committed membership.
    committed: LoggedMembership,
    uncommitted: Vec<LoggedMembership>,
}

impl MembershipHistory {
    pub(crate) fn new(committed: Membership) -> MembershipHistory {
        MembershipHistory {
            committed: LoggedMembership { index: LogIndex(0), membership: committed },
            uncommitted: Vec::new(),
        }
    }

    /// The effective membership: the latest in the log, committed or not (Raft dissertation, section 4.1).
    pub(crate) fn current(&self) -> &Membership {
        &self.uncommitted.last().unwrap_or(&self.committed).membership
    }

    pub(crate) fn committed(&self) -> &Membership {
        &self.committed.membership
    }

    /// An index at which the committed membership was in effect.
    pub(crate) fn committed_index(&self) -> LogIndex {
        self.committed.index
    }

    pub(crate) fn is_changing(&self) -> bool {
        !self.uncommitted.is_empty()
    }

    /// Iterates from newest to oldest.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Membership> {
        self.uncommitted.iter().rev().chain(std::iter::once(&self.committed)).map(|logged| &logged.membership)
    }

    pub(crate) fn push(&mut self, index: LogIndex, membership: Membership) {
        self.uncommitted.push(LoggedMembership { index, membership });
    }

    /// Drops memberships at `first` and later. Returns whether the effective one changed.
    pub(crate) fn truncate_from(&mut self, first: LogIndex) -> bool {
        let before = self.uncommitted.len();
        self.uncommitted.retain(|logged| logged.index < first);
        self.uncommitted.len() < before
    }

    /// Advances the commit index. Returns whether a membership became committed.
    pub(crate) fn commit(&mut self, through: LogIndex) -> bool {
        let count = self.uncommitted.partition_point(|logged| logged.index <= through);
        let Some(last) = self.uncommitted.drain(..count).next_back() else { return false };
        self.committed = last;
        true
    }

    /// Applies the membership of a snapshot at `index`. `is_log_kept` is true if later entries are retained.
    pub(crate) fn install(&mut self, index: LogIndex, membership: Option<Membership>, is_log_kept: bool) {
        self.uncommitted.retain(|logged| is_log_kept && logged.index > index);
        // A node that lost its snapshot may receive one that predates its committed membership.
        let is_behind = is_log_kept && self.committed.index > index;
        if let Some(membership) = membership.filter(|_| !is_behind) {
            self.committed = LoggedMembership { index, membership };
        }
    }

    /// Sets the bootstrap membership, unless a later one is committed.
    pub(crate) fn set_initial(&mut self, membership: Membership) {
        if self.committed.index == LogIndex(0) {
            self.committed.membership = membership;
        }
    }
}

#[cfg(test)]
mod tests;
