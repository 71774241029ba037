//! Sessionless requests (reads and admin operations), and their mapping to wire requests and outcomes.

mod policy;

use lockstep_wire::lease::HoldId;
use lockstep_wire::list::{List, ListTarget};
use lockstep_wire::reply::Reply;
use lockstep_wire::request::{AdminRequest, Request};
use lockstep_wire::route::{NamespaceRequest, NamespaceRow};
use lockstep_wire::{
    CellId, CellSet, ClusterId, FencingToken, Incarnation, MemberChange, Name, NodeId, RequestId, SessionId,
    SnapshotId, routing_name, validate_namespace,
};

pub use self::policy::PolicyQuery;
use crate::outcome::Outcome;
use crate::retry::Effect;
use crate::view::{Listing, LockInfo, MembersInfo, PageInfo};

/// A request that needs no session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// Reads a lock's holders and waiters. Yields [`Outcome::Lock`].
    Lock {
        /// The lock name.
        name: String,
    },
    /// Checks whether a token is current. Yields [`Outcome::Checked`].
    Token {
        /// The lock.
        name: String,
        /// The token.
        token: FencingToken,
        /// The expected holder, or 0 for any.
        session: SessionId,
    },
    /// Reads a session's holds and waits. Yields [`Outcome::Session`].
    Session {
        /// The session to read.
        session: SessionId,
    },
    /// Reads one page of a list. Yields [`Outcome::Page`].
    List {
        /// The list to read.
        listing: Listing,
        /// The previous page's [`PageInfo::next`], or empty for the first page.
        after: Vec<u8>,
    },
    /// Forcibly ends a hold. Yields [`Outcome::Revoked`].
    Revoke {
        /// The lock.
        name: String,
        /// The holder's session.
        session: SessionId,
        /// Request id of the acquire.
        acquire_id: RequestId,
    },
    /// Asks a holder to release. Yields [`Outcome::Revoked`].
    RequestRelease {
        /// The lock.
        name: String,
        /// The holder's session.
        session: SessionId,
        /// Request id of the acquire.
        acquire_id: RequestId,
    },
    /// Removes the delay that a hold left. Yields [`Outcome::Revoked`].
    ClearDelay {
        /// The lock.
        name: String,
        /// The holder's session.
        session: SessionId,
        /// Request id of the acquire.
        acquire_id: RequestId,
    },
    /// An administrative request that has no result, and is safe to repeat. Yields [`Outcome::Done`].
    Admin(AdminRequest<'static>),
    /// Ends a post-restore grace period. Yields [`Outcome::Done`].
    EndGracePeriod {
        /// The namespace, or `None` for all.
        namespace: Option<String>,
    },
    /// Forcibly ends a session. Yields [`Outcome::Closed`].
    EndSession {
        /// The session to end.
        session: SessionId,
    },
    /// Reads the connected member's view of the cell. Yields [`Outcome::Status`].
    Status,
    /// Reads the connected member's view of the membership. Yields [`Outcome::Members`].
    Members,
    /// Reads a snapshot chunk for a backup. Yields [`Outcome::Chunk`] or [`Outcome::SnapshotGone`].
    Chunk {
        /// The snapshot. Index 0 requests one that covers everything applied so far.
        snapshot: SnapshotId,
        /// The chunk index.
        chunk: u32,
    },
    /// Changes the membership. Yields [`Outcome::MembersChanged`].
    ChangeMembers(MembershipChange),
    /// Lists or moves namespaces. Yields [`Outcome::Namespaces`] or [`Outcome::Done`].
    Namespace(NamespaceRequest<String>),
    /// Reads or replaces the policy.
    Policy(PolicyQuery),
    /// Transfers leadership. Yields [`Outcome::Transferred`].
    TransferLeader {
        /// The target, or 0 to let the leader choose.
        to: NodeId,
    },
}

impl Query {
    pub(super) fn validation_error(&self) -> Option<String> {
        match self {
            Query::Lock { name }
            | Query::Token { name, .. }
            | Query::Revoke { name, .. }
            | Query::RequestRelease { name, .. }
            | Query::ClearDelay { name, .. }
            | Query::List { listing: Listing::Holders { name } | Listing::Waiters { name }, .. } => {
                name_error(name)
            }
            Query::List { listing: Listing::Locks { path }, .. } if !path.is_empty() => {
                name_error(&routing_name(path))
            }
            Query::List { listing: Listing::Diagnosis(topic), .. } if !topic.path().is_empty() => {
                name_error(&routing_name(topic.path()))
            }
            Query::EndGracePeriod { namespace: Some(namespace) } => {
                validate_namespace(namespace).err().map(str::to_owned)
            }
            _ => None,
        }
    }

    pub(super) fn effect(&self) -> Effect {
        match self {
            // A repeated transfer could move leadership twice, and a repeated address change could undo a
            // later one.
            Query::ChangeMembers(_) | Query::TransferLeader { .. } => Effect::WriteOnce,
            Query::Revoke { .. }
            | Query::RequestRelease { .. }
            | Query::ClearDelay { .. }
            | Query::Admin(_)
            | Query::EndGracePeriod { .. }
            | Query::EndSession { .. }
            | Query::Namespace(
                NamespaceRequest::Move { is_dry_run: false, .. } | NamespaceRequest::Abort { .. },
            )
            | Query::Policy(PolicyQuery::Apply { .. }) => Effect::Write,
            Query::Lock { .. }
            | Query::Token { .. }
            | Query::Session { .. }
            | Query::List { .. }
            | Query::Status
            | Query::Members
            | Query::Chunk { .. }
            | Query::Namespace(_)
            | Query::Policy(_) => Effect::Read,
        }
    }

    pub(super) fn request(&self) -> Request<'_> {
        match self {
            Query::EndGracePeriod { namespace } => Request::Admin(AdminRequest::EndGracePeriod {
                namespace: namespace.as_deref().unwrap_or_default(),
            }),
            Query::Lock { name } => Request::GetLock { name },
            Query::Token { name, token, session } => {
                Request::CheckToken { name, token: *token, session: *session }
            }
            Query::Session { session } => Request::GetSession { session: *session },
            Query::List { listing, after } => {
                let target = match listing {
                    Listing::Locks { path } => ListTarget::Locks { path },
                    Listing::Holders { name } => ListTarget::Holders { name },
                    Listing::Waiters { name } => ListTarget::Waiters { name },
                    Listing::Diagnosis(topic) => ListTarget::Diagnosis(topic.borrowed()),
                    Listing::Sessions => ListTarget::Sessions,
                    Listing::Claims { session } => ListTarget::Claims { session: *session },
                };
                Request::List(List { target, after })
            }
            Query::Revoke { name, session, acquire_id } => {
                Request::Revoke { name, session: *session, acquire_id: *acquire_id }
            }
            Query::RequestRelease { name, session, acquire_id } => {
                Request::RequestRelease(HoldId { name, session: *session, acquire_id: *acquire_id })
            }
            Query::ClearDelay { name, session, acquire_id } => {
                Request::ClearDelay(HoldId { name, session: *session, acquire_id: *acquire_id })
            }
            Query::Admin(request) => Request::Admin(*request),
            Query::EndSession { session } => Request::EndSession { session: *session },
            Query::Status => Request::Status,
            Query::Members => Request::Members,
            Query::Namespace(request) => Request::Namespace(request.borrowed()),
            Query::Policy(query) => Request::Policy(query.request()),
            Query::Chunk { snapshot, chunk } => {
                Request::Admin(AdminRequest::SaveSnapshot { snapshot: *snapshot, chunk: *chunk })
            }
            Query::ChangeMembers(change) => Request::ChangeMembers(change.as_change()),
            Query::TransferLeader { to } => Request::Admin(AdminRequest::TransferLeader { to: *to }),
        }
    }

    /// Converts a reply to an outcome. Returns `None` if the reply does not match the query.
    pub(super) fn outcome(
        &self,
        cluster: ClusterId,
        hosted: CellSet,
        cell: CellId,
        reply: &Reply<'_>,
    ) -> Option<Outcome> {
        Some(match (self, reply) {
            (Query::Lock { .. }, Reply::Lock(view)) => Outcome::Lock(LockInfo::from_wire(cell, *view)),
            (Query::Token { .. }, Reply::Checked { is_current, latest_token, fence_floor }) => {
                Outcome::Checked {
                    is_current: *is_current,
                    latest_token: *latest_token,
                    fence_floor: *fence_floor,
                }
            }
            (Query::Session { .. }, Reply::Session(view)) => Outcome::Session((*view).into()),
            (Query::List { .. }, Reply::Page(page)) => Outcome::Page(PageInfo::from_wire(cell, *page)),
            (Query::Revoke { .. } | Query::RequestRelease { .. } | Query::ClearDelay { .. }, Reply::Done) => {
                Outcome::Revoked { was_held: true }
            }
            (
                Query::Revoke { .. } | Query::RequestRelease { .. } | Query::ClearDelay { .. },
                Reply::StaleToken,
            ) => Outcome::Revoked { was_held: false },
            (Query::EndSession { .. }, Reply::Closed { released_total, released }) => Outcome::Closed {
                released_total: *released_total,
                released: released.iter().map(str::to_owned).collect(),
            },
            (Query::Admin(_) | Query::EndGracePeriod { .. } | Query::Namespace(_), Reply::Done) => {
                Outcome::Done
            }
            (Query::Namespace(_), Reply::Namespaces(rows)) => {
                Outcome::Namespaces(rows.iter().map(NamespaceRow::into_owned).collect())
            }
            (Query::Status, Reply::Status(view)) => Outcome::Status(Box::new((*view).into())),
            (Query::Members, Reply::Members(view)) => {
                Outcome::Members(MembersInfo::from_wire(cluster, hosted, *view))
            }
            (Query::Chunk { .. }, Reply::BackupChunk(chunk)) => Outcome::Chunk((*chunk).into()),
            (Query::Chunk { .. }, Reply::SnapshotCompacted) => Outcome::SnapshotGone,
            (Query::ChangeMembers(_), Reply::Done) => Outcome::MembersChanged,
            (Query::Policy(_), reply) => policy::outcome(cell, reply)?,
            (Query::TransferLeader { .. }, Reply::Transferred { leader, term }) => {
                Outcome::Transferred { leader: *leader, term: *term }
            }
            (_, _) => return None,
        })
    }
}

fn name_error(name: &str) -> Option<String> {
    Name::parse(name).err().map(|error| error.to_string())
}

/// An owned version of [`MemberChange`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds a non-voting member.
    AddLearner {
        /// The node to add.
        node: NodeId,
        /// Incarnation of its data directory.
        incarnation: Incarnation,
        /// Its address for peer connections.
        peer_address: String,
        /// Its address for client connections.
        client_address: String,
    },
    /// Promotes a caught-up learner to voter.
    Promote {
        /// The learner.
        node: NodeId,
        /// The member that it replaces, or 0. This only records the intent to remove that member.
        replaces: NodeId,
    },
    /// Removes a member permanently.
    Remove {
        /// The member.
        node: NodeId,
    },
    /// Changes a member's addresses.
    SetAddresses {
        /// The member.
        node: NodeId,
        /// New address for peer connections.
        peer_address: String,
        /// New address for client connections.
        client_address: String,
    },
}

impl MembershipChange {
    /// Returns the borrowed wire representation.
    pub fn as_change(&self) -> MemberChange<'_> {
        match self {
            MembershipChange::AddLearner { node, incarnation, peer_address, client_address } => {
                MemberChange::AddLearner {
                    node: *node,
                    incarnation: *incarnation,
                    peer_address,
                    client_address,
                }
            }
            MembershipChange::Promote { node, replaces } => {
                MemberChange::Promote { node: *node, replaces: *replaces }
            }
            MembershipChange::Remove { node } => MemberChange::Remove { node: *node },
            MembershipChange::SetAddresses { node, peer_address, client_address } => {
                MemberChange::SetAddresses { node: *node, peer_address, client_address }
            }
        }
    }
}
