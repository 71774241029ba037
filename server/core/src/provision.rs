//! The rules for formatting empty nodes over the network (`docs/design/membership.md`).
//!
//! An empty node has no cluster id and no node id, so it takes no part in Raft. Invariants:
//!
//! - Only an administrator's request gives it those ids.
//! - It gets an initial member's id only if no initial member has bootstrapped or been restored, and, unless
//!   the administrator overrides this, only if its backup prefix is known to be empty and no other cluster
//!   has dialed it.
//! - A new cluster id goes to the first member alone, and the others copy it from a running node. Concurrent
//!   runs of `lockstep init` therefore agree.

pub mod delivery;
pub mod restore;

use std::collections::BTreeSet;

use lockstep_wire::policy::Delegation;
use lockstep_wire::provision::{Assignment, EmptyNode};
use lockstep_wire::transport::{CertificateRole, Transport};
use lockstep_wire::{CellSet, ClusterId, NodeId, Status};

use crate::NodeAdmin;

/// The status and detail with which to reject a request.
pub type Rejection<'a> = (Status, &'a str);

const RESTARTED: Rejection<'static> = (Status::Conflict, "the node has restarted since it was queried");

/// Checks that a caller may provision an empty node.
///
/// The node cannot know whether its cluster has a policy. It is therefore open only if it has neither TLS nor
/// `admins`. A node that delegates has only the permissions of the caller that it names.
///
/// # Errors
///
/// Fails unless the caller is a node or one of `admins`, or the node is open.
pub fn authorize(
    admins: &[NodeAdmin],
    transport: &Transport,
    token: &[u8],
) -> Result<(), Rejection<'static>> {
    let is_open = admins.is_empty() && !transport.is_encrypted;
    let is_node = transport.certificate.as_ref().is_some_and(|it| it.role == CertificateRole::Node);
    if is_node && let Some(delegation) = Delegation::decode(token) {
        return authorize(admins, &delegation.transport(transport), delegation.token.as_bytes());
    }
    if is_open || is_node || admins.iter().any(|admin| admin.is_caller(transport, token)) {
        return Ok(());
    }
    Err((
        Status::Denied,
        "an empty node accepts only the `admins` in its configuration, or a node certificate",
    ))
}

/// What an empty node knows about the backups of earlier clusters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Backups {
    /// The listing of the backup prefix has not finished.
    Unchecked,
    /// The node has no backup prefix, or it is empty.
    Absent,
    /// The prefix has backups or cannot be listed, as the text explains.
    Possible(String),
}

/// How long an empty node listens for the peers of an earlier cluster, each of which dials one node per
/// second.
pub const LISTEN_MS: u64 = 5_000;

/// The clusters whose nodes have dialed an empty node. One of them may have lost this node's group, and still
/// grant locks.
#[derive(Clone, Debug, Default)]
pub struct Peers {
    /// Each cluster with its explanation. Two are enough, because one of them differs from any assigned id.
    clusters: Vec<(ClusterId, String)>,
}

impl Peers {
    /// Records a peer's Hello.
    pub fn on_hello(&mut self, cluster: ClusterId, peer_address: &str) {
        if self.clusters.len() < 2 && self.clusters.iter().all(|(known, _)| *known != cluster) {
            let text = format!(
                "the peer {peer_address:?} of cluster {cluster} has dialed this node, and may still grant \
                 locks. Run `lockstep health` against that cluster, and follow its advice. \
                 Only to create an unrelated cluster here, run `lockstep init --ignore-peers`"
            );
            self.clusters.push((cluster, text));
        }
    }

    /// Describes a peer of another cluster than `own`.
    pub fn describe_stranger(&self, own: ClusterId) -> Option<&str> {
        self.clusters.iter().find(|(cluster, _)| *cluster != own).map(|(_, text)| text.as_str())
    }

    /// Checks that an assignment starts no second history, after the node has listened for `listened_ms`.
    ///
    /// # Errors
    ///
    /// Fails for an initial member that another cluster has dialed, or that has listened for less than
    /// [`LISTEN_MS`].
    pub fn validate(&self, assignment: &Assignment<'_>, listened_ms: u64) -> Result<(), Rejection<'_>> {
        if assignment.contacts.iter().next().is_some() || assignment.ignores_peers {
            return Ok(());
        }
        match self.describe_stranger(assignment.cluster) {
            Some(text) => Err((Status::Invalid, text)),
            None if listened_ms < LISTEN_MS => {
                Err((Status::Overloaded, "the node has just started, and can be initialized after 5 s"))
            }
            None => Ok(()),
        }
    }
}

/// Checks an assignment against the node that received it.
///
/// # Errors
///
/// Fails if the assignment was meant for an earlier process, its ids are invalid, or it would create a
/// cluster where one may have to be restored.
pub fn validate<'a>(
    node: &EmptyNode<'_>,
    backups: &'a Backups,
    assignment: &Assignment<'_>,
) -> Result<(), Rejection<'a>> {
    if assignment.nonce != node.nonce {
        return Err(RESTARTED);
    }
    let is_id_valid = match assignment.contacts.iter().map(|contact| contact.node).max() {
        Some(highest) => assignment.node > highest,
        None => assignment.node == node.own.node && assignment.node != NodeId(0),
    };
    if !is_id_valid || assignment.cluster == ClusterId::default() {
        return Err((Status::Invalid, "the node id or the cluster id is invalid for this node"));
    }
    let is_joining = assignment.contacts.iter().next().is_some();
    let all = CellSet::all(node.cells);
    let is_subset = !assignment.hosted.is_empty() && assignment.hosted.without(all).is_empty();
    if !is_subset || (!is_joining && assignment.hosted != all) {
        return Err((
            Status::Invalid,
            "a node needs some of its cluster's cells, and an initial member needs all",
        ));
    }
    if is_joining || assignment.ignores_backups {
        return Ok(());
    }
    match backups {
        Backups::Unchecked => Err((
            Status::Overloaded,
            "the node is still listing its backup prefix; its log reports any error",
        )),
        Backups::Possible(reason) => Err((Status::Invalid, reason)),
        Backups::Absent => Ok(()),
    }
}

/// What `lockstep init` has observed of an initial member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// It did not respond.
    Unknown,
    /// Its data directory is empty.
    Empty,
    /// It is formatted and waits for the other initial members.
    Formatted(ClusterId),
    /// It was restored from a backup, and waits for the other initial members to be restored.
    Restored,
    /// It belongs to a cluster that may have granted locks.
    Bootstrapped(ClusterId),
}

/// The next action of `lockstep init`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InitStep {
    /// Observe the members again.
    Wait,
    /// Format the first member with a new cluster id.
    Create,
    /// Format the empty members with this cluster id.
    Extend(ClusterId),
    /// The cluster is initialized. An empty member has lost its data, and needs a new node id.
    Done(ClusterId),
    /// The members belong to different clusters.
    Conflict,
    /// A restore is unfinished. Formatting a member would give it the old cluster id without the old tokens.
    Restoring,
}

/// Decides the next action from the states of all initial members. The empty ones must have been observed
/// first, so that a bootstrap cannot hide between two observations.
pub fn init_step(members: &[MemberState]) -> InitStep {
    let mut clusters = BTreeSet::new();
    let mut is_bootstrapped = false;
    for member in members {
        if let MemberState::Formatted(cluster) | MemberState::Bootstrapped(cluster) = member {
            clusters.insert(cluster.0);
            is_bootstrapped |= matches!(member, MemberState::Bootstrapped(_));
        }
    }
    match clusters.first().copied().map(ClusterId) {
        _ if clusters.len() > 1 => InitStep::Conflict,
        Some(cluster) if is_bootstrapped => InitStep::Done(cluster),
        _ if members.contains(&MemberState::Restored) => InitStep::Restoring,
        // The silent member may be the only one that remembers the cluster.
        _ if members.contains(&MemberState::Unknown) => InitStep::Wait,
        Some(cluster) => InitStep::Extend(cluster),
        None => InitStep::Create,
    }
}

#[cfg(test)]
mod tests {
    use lockstep_wire::Rows;
    use lockstep_wire::policy::TokenHash;
    use lockstep_wire::provision::Contact;
    use lockstep_wire::transport::CertificateIdentity;

    use super::MemberState::{Bootstrapped, Empty, Formatted, Restored, Unknown};
    use super::*;

    const A: ClusterId = ClusterId([1; 16]);
    const B: ClusterId = ClusterId([2; 16]);

    #[test]
    fn init_formats_only_if_every_member_is_known_to_be_new() {
        for (members, step) in [
            ([Empty, Empty, Empty], InitStep::Create),
            ([Empty, Empty, Unknown], InitStep::Wait),
            ([Formatted(A), Empty, Unknown], InitStep::Wait),
            ([Formatted(A), Empty, Empty], InitStep::Extend(A)),
            ([Empty, Formatted(A), Empty], InitStep::Extend(A)),
            ([Empty, Empty, Bootstrapped(A)], InitStep::Done(A)),
            ([Formatted(A), Unknown, Bootstrapped(A)], InitStep::Done(A)),
            ([Restored, Empty, Empty], InitStep::Restoring),
            ([Formatted(A), Unknown, Restored], InitStep::Restoring),
            ([Formatted(A), Formatted(B), Empty], InitStep::Conflict),
            ([Formatted(A), Bootstrapped(B), Empty], InitStep::Conflict),
        ] {
            assert_eq!(init_step(&members), step, "{members:?}");
        }
    }

    #[test]
    fn assignment_needs_the_nonce_and_a_valid_id() {
        let contact = |node| Contact { node: NodeId(node), peer_address: "p", client_address: "c" };
        let check = |own, nonce, cluster, node, contacts: &[Contact<'_>]| {
            let empty = EmptyNode { nonce: 9, own: contact(own), cells: 1, members: Rows::Slice(&[]) };
            let assignment = Assignment {
                nonce,
                cluster,
                node: NodeId(node),
                hosted: CellSet::all(1),
                contacts: Rows::Slice(contacts),
                ignores_backups: false,
                ignores_peers: false,
            };
            validate(&empty, &Backups::Absent, &assignment).map_err(|(status, _)| status)
        };
        assert_eq!(check(2, 9, A, 2, &[]), Ok(()));
        assert_eq!(check(2, 9, A, 4, &[contact(1), contact(3)]), Ok(()));
        assert_eq!(check(2, 8, A, 2, &[]), Err(Status::Conflict));
        assert_eq!(check(2, 9, A, 2, &[contact(1), contact(3)]), Err(Status::Invalid));
        assert_eq!(check(2, 9, A, 1, &[]), Err(Status::Invalid));
        assert_eq!(check(0, 9, A, 0, &[]), Err(Status::Invalid));
        assert_eq!(check(2, 9, ClusterId::default(), 2, &[]), Err(Status::Invalid));
    }

    #[test]
    fn possible_backups_prevent_only_a_new_cluster() {
        let own = Contact { node: NodeId(1), peer_address: "p", client_address: "c" };
        let empty = EmptyNode { nonce: 9, own, cells: 1, members: Rows::Slice(&[]) };
        let create = Assignment {
            nonce: 9,
            cluster: A,
            node: own.node,
            hosted: CellSet::all(1),
            contacts: Rows::Slice(&[]),
            ignores_backups: false,
            ignores_peers: false,
        };
        let contacts = [own];
        let join = Assignment { node: NodeId(2), contacts: Rows::Slice(&contacts), ..create };
        let two_cells = EmptyNode { cells: 2, ..empty };
        assert_eq!(validate(&two_cells, &Backups::Absent, &join), Ok(()));
        for invalid in
            [create, Assignment { hosted: CellSet(0), ..join }, Assignment { hosted: CellSet(4), ..join }]
        {
            assert!(validate(&two_cells, &Backups::Absent, &invalid).is_err(), "{invalid:?}");
        }
        for backups in [Backups::Unchecked, Backups::Possible("found".to_owned())] {
            assert!(validate(&empty, &backups, &create).is_err());
            assert_eq!(validate(&empty, &backups, &Assignment { ignores_backups: true, ..create }), Ok(()));
            assert_eq!(validate(&empty, &backups, &join), Ok(()));
        }
    }

    #[test]
    fn secured_node_requires_an_administrator() {
        let tls = |role, name: &str| Transport {
            is_encrypted: true,
            remote: None,
            certificate: Some(CertificateIdentity { role, ..CertificateIdentity::client(name) }),
        };
        let admins = ["cert:ops", &TokenHash::of(b"secret").to_string()].map(|it| it.parse().unwrap());
        let local = Transport::default();
        let remote = "10.0.0.1:1".parse().ok();
        for (admins, transport, token, is_allowed) in [
            (&[][..], local.clone(), "", true),
            (&[], tls(CertificateRole::Client, "ops"), "", false),
            (&[], tls(CertificateRole::Node, "db1"), "", true),
            (&admins, tls(CertificateRole::Node, "db1"), "for shop ", false),
            (&admins, tls(CertificateRole::Node, "db1"), "for  ", false),
            (&admins, tls(CertificateRole::Node, "db1"), "for ops ", true),
            (&admins, tls(CertificateRole::Client, "shop"), "for ops ", false),
            (&admins, tls(CertificateRole::Client, "ops"), "", true),
            (&admins, tls(CertificateRole::Client, "shop"), "", false),
            (&admins, tls(CertificateRole::Client, "shop"), "secret", true),
            (&admins, tls(CertificateRole::Proxy, "ops"), "", false),
            (&admins, local.clone(), "secret", true),
            (&admins, local.clone(), "wrong", false),
            (&admins, local.clone(), "", false),
            (&admins, Transport { remote, ..local }, "secret", false),
        ] {
            let result = authorize(admins, &transport, token.as_bytes());
            assert_eq!(result.is_ok(), is_allowed, "{transport:?} with {token:?}");
        }
    }
}
