//! Decides whether a node's data may be deleted. Every command that advises a deletion asks here.
//!
//! A node is disposable only if the leader of every cell confirms that it is no member, or if the node itself
//! reports that all its replicas have retired. Followers' lists and the directory can be stale, so they are
//! no evidence.

use std::time::Instant;

use lockstep_client::Error;
use lockstep_client::admin::{MemberDetailInfo, members_of};
use lockstep_inspect::cluster::Cluster;
use lockstep_inspect::status::{RETRY_INTERVAL, SETTLE_TIME};
use lockstep_wire::{CellId, CellSet, Incarnation, NodeId};

use super::describe_cells;
use super::survey::Survey;
use super::view::{Located, contact_time};

/// How to turn a disposable node into an empty one.
pub(super) const WIPE: &str = "stop it, delete its data directory, and start it again";

/// A node that has left some cells, or cannot join them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Subject {
    pub(crate) node: NodeId,
    /// `None` if an earlier run removed the node. Any member with its id then counts as this node.
    pub(crate) incarnation: Option<Incarnation>,
    /// The client address, or empty if it is unknown.
    pub(crate) address: String,
}

/// Whether any cell needs a node's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Usage {
    Disposable,
    /// These cells list the node, or another node at its address.
    Member(CellSet),
    /// These cells have no leader that could confirm their members.
    Unchecked(CellSet),
}

impl From<&MemberDetailInfo> for Subject {
    fn from(member: &MemberDetailInfo) -> Subject {
        Subject {
            node: member.node,
            incarnation: Some(member.incarnation),
            address: member.client_address.clone(),
        }
    }
}

impl Subject {
    /// Returns the leaders' verdict.
    pub(crate) fn usage(&self, survey: &Survey) -> Usage {
        let mut listing = CellSet::default();
        let mut unchecked = CellSet::default();
        for Located { cell, view, .. } in &survey.cells {
            match view.as_ref().ok().filter(|view| view.is_settled()) {
                Some(view) if view.members.members.iter().any(|member| self.may_be(member)) => {
                    listing = listing.union(CellSet::of(*cell));
                }
                Some(_) => {}
                None => unchecked = unchecked.union(CellSet::of(*cell)),
            }
        }
        if !listing.is_empty() {
            Usage::Member(listing)
        } else if !unchecked.is_empty() {
            Usage::Unchecked(unchecked)
        } else {
            Usage::Disposable
        }
    }

    /// An operator finds the machine by its address, so a member at that address counts too.
    fn may_be(&self, member: &MemberDetailInfo) -> bool {
        (member.node == self.node && self.incarnation.is_none_or(|own| own == member.incarnation))
            || (!self.address.is_empty() && self.address == member.client_address)
    }

    async fn has_retired(&self, cluster: &Cluster) -> bool {
        if self.address.is_empty() {
            return false;
        }
        let reply = members_of(&self.address, cluster.id, CellId(0), SETTLE_TIME, &cluster.credentials).await;
        matches!(
            reply,
            Err(Error::NotHosted { node, .. }) if node.node == self.node && node.hosted.is_empty()
        )
    }
}

impl Usage {
    /// Returns the advice for a node whose data must be kept.
    pub(crate) fn reason_to_keep(self) -> Option<String> {
        match self {
            Usage::Disposable => None,
            Usage::Member(cells) => {
                Some(format!("it is in use by {}; keep it running", describe_cells(cells)))
            }
            Usage::Unchecked(cells) => Some(format!(
                "no leader could confirm the members of {}; keep its data until `lockstep cells` succeeds \
                 and does not list it",
                describe_cells(cells)
            )),
        }
    }
}

/// The verdicts on the nodes that a command has removed from some cells.
#[derive(Debug, Default)]
pub(crate) struct Disposal(Vec<(Subject, Usage)>);

impl Disposal {
    /// Surveys the cluster again, because other commands may have changed it meanwhile. Waits briefly for a
    /// cell that cannot confirm its members, as during an election.
    pub(crate) async fn check(cluster: &Cluster, subjects: impl IntoIterator<Item = Subject>) -> Disposal {
        let mut subjects = Vec::from_iter(subjects);
        subjects.sort_by_key(|it| (it.node, it.incarnation.is_none(), it.address.is_empty()));
        subjects.dedup_by_key(|it| it.node);
        if subjects.is_empty() {
            return Disposal::default();
        }
        let deadline = Instant::now() + contact_time(cluster);
        loop {
            let disposal = Disposal::check_once(cluster, &subjects).await;
            let is_unchecked = disposal.0.iter().any(|(_, usage)| matches!(usage, Usage::Unchecked(_)));
            if !is_unchecked || Instant::now() >= deadline {
                return disposal;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn check_once(cluster: &Cluster, subjects: &[Subject]) -> Disposal {
        let survey = Survey::take(cluster).await;
        let mut verdicts = Vec::new();
        for subject in subjects {
            let usage = match subject.usage(&survey) {
                Usage::Unchecked(_) if subject.has_retired(cluster).await => Usage::Disposable,
                usage => usage,
            };
            verdicts.push((subject.clone(), usage));
        }
        Disposal(verdicts)
    }

    pub(crate) fn disposable(&self) -> impl Iterator<Item = &Subject> {
        self.0.iter().filter(|(_, usage)| *usage == Usage::Disposable).map(|(subject, _)| subject)
    }

    /// Returns one line of advice for each node.
    pub(crate) fn describe(&self) -> String {
        let line = |(Subject { node, address, .. }, usage): &(Subject, Usage)| {
            let place = if address.is_empty() { String::new() } else { format!(" at {address}") };
            let advice = usage.reason_to_keep().unwrap_or_else(|| {
                // Leaders that were rolled back do not know what they lack.
                "no cell needs it, unless it has reported a log conflict; if it has not, \
                 and no client lists it or uses its embedded proxy, stop it and delete its data \
                 directory"
                    .to_owned()
            });
            format!("node {node}{place}: {advice}\n")
        };
        self.0.iter().map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::members::tests::{member, survey, view};
    use crate::cluster::members::view::CellView;

    const SECOND: CellSet = CellSet(0b10);

    /// The usage of `node`, which has left cell 0, after `change` to a cell 1 with the nodes 1 to 3.
    fn usage(node: u16, change: impl Fn(&mut CellView)) -> Usage {
        let mut second = view(1, 9, &[1, 2, 3]);
        change(&mut second);
        Subject::from(&member(node, true, true, 0)).usage(&survey([view(0, 9, &[1]), second]))
    }

    #[test]
    fn member_is_recognized_whatever_its_address() {
        for address in ["", "elsewhere:7400"] {
            let found = usage(3, |view| view.members.members[2].client_address = address.to_owned());
            assert_eq!(found, Usage::Member(SECOND));
        }
    }

    #[test]
    fn machine_that_runs_a_new_member_is_in_use() {
        let found = usage(4, |view| view.members.members[2].client_address = "10.0.0.4:7400".to_owned());
        assert_eq!(found, Usage::Member(SECOND));
    }

    #[test]
    fn only_a_leader_with_a_quorum_and_committed_members_is_evidence() {
        assert_eq!(usage(4, |_| {}), Usage::Disposable);
        assert_eq!(usage(4, |view| view.members.leader = NodeId(0)), Usage::Unchecked(SECOND));
        assert_eq!(usage(4, |view| view.members.is_changing = true), Usage::Unchecked(SECOND));
        assert_eq!(usage(4, |view| view.stalled = vec![NodeId(2), NodeId(3)]), Usage::Unchecked(SECOND));
    }
}
