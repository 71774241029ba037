//! The findings about one cell and its members.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_client::Error;
use lockstep_client::admin::{MemberInfo, StatusInfo};
use lockstep_client::internal::format_left;
use lockstep_wire::diagnosis::Fullness;
use lockstep_wire::policy::PolicyId;
use lockstep_wire::stream::describe_lost_probe;
use lockstep_wire::{CellId, NodeId, Quarantine, ReplicaRole};

use super::kind::Kind;
use super::{
    Finding, HealthState, LOST_GROUP_ADVICE, advise_empty_member, describe_timeout, explain_unreadable,
    is_empty_node, partitioned_followers, quarantined, reply_from,
};
use crate::answers::Answers;
use crate::status::election::Voters;
use crate::status::nodes::Node;
use crate::status::restore::{MixedRestore, describe_initial_states};
use crate::status::{self, StatusReplies};

const START_ADVICE: &str = "start it, or repair its network";

/// What a cell's findings take from all cells.
pub(super) struct Context<'a> {
    cells: &'a [(CellId, StatusReplies)],
    nodes: &'a [Node],
    answers: &'a Answers,
    newest_policy: PolicyId,
    grace_left_ms: u32,
    has_all_leaders: bool,
    /// The client addresses of the nodes that are learners in any cell.
    learners: BTreeSet<String>,
}

impl<'a> Context<'a> {
    pub(super) fn new(
        cells: &'a [(CellId, StatusReplies)],
        nodes: &'a [Node],
        answers: &'a Answers,
    ) -> Context<'a> {
        let leaders = cells.iter().filter_map(|(_, members)| status::leader(members));
        let newest_policy = leaders.clone().map(|leader| leader.policy).max().unwrap_or_default();
        // Use the same value for all cells so that their findings merge.
        let grace_left_ms = leaders.clone().map(|leader| leader.grace_left_ms).max().unwrap_or(0);
        let listed = leaders.flat_map(|leader| &leader.members);
        let learners: BTreeSet<String> =
            listed.filter(|it| !it.is_voter).map(|it| it.address.clone()).collect();
        let has_all_leaders = cells.iter().all(|(_, members)| status::leader(members).is_some());
        Context { cells, nodes, answers, newest_policy, grace_left_ms, has_all_leaders, learners }
    }
}

/// Returns the findings about the cell whose members sent these replies. They name no cell yet.
pub(super) fn check(id: CellId, members: &StatusReplies, context: &Context<'_>) -> Vec<Finding> {
    let Context { cells, nodes, answers, newest_policy, grace_left_ms, has_all_leaders, ref learners } =
        *context;
    let mut cell = CellFindings { findings: Vec::new(), learners, timed_out: answers.timed_out(members) };
    match status::leader(members) {
        Some(leader) => cell.check_with_leader(leader, members, grace_left_ms),
        None if answers.is_inconclusive(id, members) => cell.check_inconclusive(members),
        None if may_hide_leader(members) => cell.check_silent_addresses(members),
        None => cell.check_leaderless(members),
    }
    cell.check_lost_entries(members, has_all_leaders);
    cell.check_certificates(members);
    cell.check_backups(members);
    cell.check_disks(members, nodes);
    cell.check_duplicates(members);
    cell.check_links(members);
    cell.check_access_settings(cells);
    cell.check_node_ids(members, cells);
    if let Some(own) = status::leader(members).map(|it| it.policy).filter(|own| *own != newest_policy) {
        let text = format!("{own}, but other cells have {newest_policy}; rerun `lockstep policy apply`");
        cell.degraded(Kind::PolicyDiffers, None, text);
    }
    cell.check_unreadable(members);
    cell.findings
}

struct CellFindings<'a> {
    findings: Vec<Finding>,
    learners: &'a BTreeSet<String>,
    /// The running nodes that have sent no reply for this cell.
    timed_out: BTreeSet<&'a str>,
}

impl CellFindings<'_> {
    fn unavailable(&mut self, kind: Kind, text: impl Into<String>) {
        self.findings.push(Finding::severe(kind, text.into()));
    }

    fn degraded(&mut self, kind: Kind, node: Option<NodeId>, text: String) {
        self.findings.push(Finding { state: HealthState::Degraded, kind, node, cells: Vec::new(), text });
    }

    /// Reports the running nodes whose status this caller cannot read.
    fn check_unreadable(&mut self, members: &StatusReplies) {
        for (address, reply) in members {
            let Some((kind, text)) = reply.as_ref().err().and_then(|it| explain_unreadable(address, it))
            else {
                continue;
            };
            self.findings.push(Finding::severe(kind, text));
        }
    }

    /// Reports a member that has sent no reply for this cell, if it is running. Returns whether it is.
    fn check_timeout(&mut self, address: &str, node: Option<NodeId>) -> bool {
        let is_running = self.timed_out.contains(address);
        let text = describe_timeout(address);
        if is_running && !self.findings.iter().any(|finding| finding.text == text) {
            self.degraded(Kind::TimedOut, node, text);
        }
        is_running
    }

    /// Reports the timeouts that leave it unknown whether the cell has a leader.
    fn check_inconclusive(&mut self, members: &StatusReplies) {
        if members.is_empty() {
            self.findings.push(Finding::severe(Kind::TimedOut, describe_timeout("the cluster")));
        }
        let timeouts = self.timed_out.iter().map(|it| Finding::severe(Kind::TimedOut, describe_timeout(it)));
        self.findings.extend(timeouts);
        if members.values().flatten().any(|status| status.role != ReplicaRole::Joining) {
            self.check_listed_members(members);
        } else {
            self.check_silent_addresses(members);
        }
    }

    /// Reports the nodes that sent no reply, if the leader's view of them cannot be read.
    fn check_silent_addresses(&mut self, members: &StatusReplies) {
        for (address, _) in
            members.iter().filter(|(_, reply)| matches!(reply, Err(Error::Unavailable { .. })))
        {
            if !self.check_timeout(address, None) {
                let text = format!("{address} is not responding; {START_ADVICE}");
                self.degraded(Kind::MemberUnreachable, None, text);
            }
        }
    }

    /// Reports why the cell has no leader and which members are unreachable.
    fn check_leaderless(&mut self, members: &StatusReplies) {
        if members
            .values()
            .all(|reply| matches!(reply, Err(Error::Unavailable { .. } | Error::NoData { .. })))
        {
            let empty = members.iter().filter(|(_, reply)| is_empty_node(reply));
            let empty: Vec<&str> = empty.map(|(address, _)| address.as_str()).collect();
            if empty.len() > members.len() / 2 {
                let text = format!(
                    "the data directory is empty at {}; check the mounts. {LOST_GROUP_ADVICE}",
                    empty.join(", ")
                );
                return self.unavailable(Kind::GroupStateLost, text);
            }
            let silent = members.keys().map(String::as_str).filter(|address| !empty.contains(address));
            let addresses = Vec::from_iter(silent).join(", ");
            return self.unavailable(
                Kind::GroupDown,
                format!("no member responded at {addresses}; start or reconnect these nodes"),
            );
        }
        if !members.values().any(Result::is_ok) {
            if members.values().any(is_unreadable) {
                self.unavailable(
                    Kind::NoQuorum,
                    "at most half of the nodes that were queried have responded",
                );
                return self.check_silent_addresses(members);
            }
            return self.unavailable(Kind::NoResponse, "no member responded in time");
        }
        if status::is_joining(members) {
            return self.unavailable(
                Kind::WaitingToJoin,
                "only nodes waiting to join responded; include a member in --endpoints, or add the \
                 node with `lockstep members add HOST:PORT`",
            );
        }
        if let Some(mixed) = MixedRestore::find(members) {
            return self.unavailable(Kind::PartlyRestored, mixed.describe());
        }
        if let Some(text) = describe_initial_states(members) {
            return self.unavailable(Kind::InitialStatesDiffer, text);
        }
        if status::is_none_bootstrapped(members) && members.values().any(is_empty_node) {
            if members.values().flatten().any(|status| status.lineage.epoch.0 > 0) {
                let advice = "some nodes have no data; if `lockstep restore` is no longer running, \
                    run it again on the same host";
                return self.unavailable(Kind::WaitingForRestore, advice);
            }
            return self.unavailable(Kind::WaitingForInit, "some nodes have no data; rerun `lockstep init`");
        }
        let kind = if status::is_none_bootstrapped(members) {
            Kind::NotBootstrapped
        } else if status::unreachable_leader(members).is_some() {
            Kind::LeaderUnreachable
        } else {
            Kind::NoLeader
        };
        let mut reason = status::leaderless_reason(members);
        if members.values().any(is_empty_node) {
            reason += &format!(". {LOST_GROUP_ADVICE}");
        }
        self.unavailable(kind, reason);
        let slow =
            members.values().flatten().filter(|it| status::election::is_disk_slow(it) && !it.is_disk_slow);
        for (node, ms) in slow.map(|it| (it.node, it.wal_write_ms)).collect::<BTreeMap<_, _>>() {
            let text = format!("node {node} took {:.1} s for its last WAL write", f64::from(ms) / 1e3);
            self.degraded(Kind::DiskSlow, Some(node), text);
        }
        self.check_listed_members(members);
        self.check_joining(members);
    }

    /// Reports the members that sent no status, from the list of the most up-to-date node.
    fn check_listed_members(&mut self, members: &StatusReplies) {
        let replies = members.values().flatten().filter(|status| status.role != ReplicaRole::Joining);
        let newest =
            replies.max_by_key(|status| (status::has_seen_bootstrap(status), status.term, status.committed));
        for member in newest.iter().flat_map(|status| &status.members) {
            if members.get(&member.address).is_some_and(is_empty_node) {
                let text = format!("node {} has an empty data directory", member.node);
                self.degraded(Kind::MemberStateLost, Some(member.node), text);
            } else if !member.address.is_empty()
                && reply_from(members, member.node).is_none()
                && !members.get(&member.address).is_some_and(is_unreadable)
                && !self.check_timeout(&member.address, Some(member.node))
            {
                let text =
                    format!("node {} is not responding at {}; {START_ADVICE}", member.node, member.address);
                self.degraded(Kind::MemberUnreachable, Some(member.node), text);
            }
        }
    }

    /// Checks the quorum, the grace period and each member.
    fn check_with_leader(&mut self, leader: &StatusInfo, members: &StatusReplies, grace_left_ms: u32) {
        let voters = leader.members.iter().filter(|member| member.is_voter);
        let reachable: Vec<&MemberInfo> = voters.clone().filter(|member| member.is_reachable).collect();
        let has_space = |node| reply_from(members, node).is_none_or(|status| !status.is_low_on_space);
        let is_running = |member: &&MemberInfo| {
            member.is_reachable
                || reply_from(members, member.node).is_some()
                || members.get(&member.address).is_some_and(is_unreadable)
                || self.timed_out.contains(member.address.as_str())
        };
        let running = voters.clone().filter(is_running).count();
        let voters = voters.count();
        let usable = reachable.iter().filter(|member| has_space(member.node)).count();
        let is_healthy = |member: &MemberInfo| {
            let is_disk_stalled =
                reply_from(members, member.node).is_some_and(|status| status.is_disk_stalled);
            has_space(member.node) && !member.is_stalled && !member.is_catching_up && !is_disk_stalled
        };
        let healthy = reachable.iter().filter(|member| is_healthy(member)).count();
        let reachable = reachable.len();
        let majority = voters / 2 + 1;
        if reachable < majority {
            let advice = if running < majority {
                "start the other members to restore quorum"
            } else {
                "a majority is running, so check its load and peer connectivity"
            };
            let text = format!(
                "the leader (node {}) reaches only {reachable} of {voters} voters, including itself; {advice}",
                leader.node
            );
            self.unavailable(Kind::NoQuorum, text);
        } else if usable < majority {
            let text = format!(
                "only {usable} of {voters} voters are reachable and can extend their WAL; new sessions \
                 and acquires are rejected until the others can"
            );
            self.unavailable(Kind::NoQuorumWithDiskSpace, text);
        } else if leader.is_commit_stalled {
            self.unavailable(Kind::CommitsStalled, status::COMMITS_STALLED);
        } else if healthy <= majority && healthy < voters {
            let text = format!(
                "{healthy} of {voters} voters are healthy; one more failure loses quorum, so stop no other node"
            );
            self.degraded(Kind::QuorumAtRisk, None, text);
        }
        // The dashboard's viewers share these findings, so they must not name a namespace.
        let grace =
            |state| format!("post-restore grace period: {state}; `lockstep status` shows each namespace");
        if leader.grace_left_ms > 0 {
            self.unavailable(Kind::GracePeriod, grace(format!("{} by default", format_left(grace_left_ms))));
        } else if leader.in_grace_period {
            self.degraded(Kind::GracePeriod, None, grace("some namespaces get no locks yet".to_owned()));
        }
        if leader.fullness >= Fullness::HIGH {
            let text = format!("{} is in use. From 80%, the largest user can be refused", leader.fullness);
            self.degraded(Kind::CellNearlyFull, None, text);
        }
        for member in &leader.members {
            self.check_entry(member, members);
            self.check_member(leader, member, members);
        }
        self.check_joining(members);
    }

    /// Checks a member's entry in the leader's list.
    fn check_entry(&mut self, member: &MemberInfo, members: &StatusReplies) {
        let node = member.node;
        // An empty learner cannot be promoted, and gets its advice from `check_silent_member`.
        if !member.is_voter && !members.get(&member.address).is_some_and(is_empty_node) {
            let text = format!(
                "node {node} is a learner, so it adds no fault tolerance. If a `cells move` or `members \
                 replace` has stopped, rerun it. After `members add`, run `lockstep members promote {node}`"
            );
            self.degraded(Kind::ChangeUnfinished, Some(node), text);
        }
        if member.address.is_empty() {
            let text = format!(
                "the leader does not know the address of node {node}; record its current addresses with \
                 `lockstep members move {node} --client HOST:PORT --peer HOST:PORT`"
            );
            self.degraded(Kind::AddressUnknown, Some(node), text);
        }
    }

    /// Checks one member against the leader's view and its own reply.
    fn check_member(&mut self, leader: &StatusInfo, member: &MemberInfo, members: &StatusReplies) {
        let MemberInfo { node, is_reachable, is_stalled, .. } = member;
        let subject = Some(*node);
        let reply = reply_from(members, *node);
        if reply.is_some_and(|reply| reply.role == ReplicaRole::Quarantined(Quarantine::LostEntries)) {
            // Reported by `check_lost_entries`.
            return;
        }
        if *is_reachable && *is_stalled && !reply.is_some_and(|reply| reply.is_disk_stalled) {
            let text = format!(
                "node {node} responds to heartbeats but acknowledges no entries; check its disk and the \
                 peer network"
            );
            self.degraded(Kind::MemberStalled, subject, text);
        }
        if let Some(mixed) = MixedRestore::find(members)
            && (mixed.restored.contains(node) || mixed.restored_addresses.contains(&member.address))
        {
            return self.degraded(Kind::PartlyRestored, subject, mixed.describe());
        }
        let Some(reply) = reply else { return self.check_silent_member(member, members) };
        if reply.role == ReplicaRole::Bootstrapping {
            let text = format!(
                "node {node} has no state for this cell; its data directory may have been reformatted, \
                 check its logs"
            );
            return self.degraded(Kind::MemberStateLost, subject, text);
        }
        if !is_reachable {
            let text = format!(
                "node {node} is responding, but the leader (node {}) cannot reach it; \
                 check peer connectivity and its logs",
                leader.node
            );
            self.degraded(Kind::MemberPartitioned, subject, text);
        }
        if member.is_catching_up {
            let text =
                format!("node {node} is still receiving a snapshot or a backlog; see `lockstep members`");
            self.degraded(Kind::MemberLagging, subject, text);
        } else if reply.applied.0 + status::LAG_MAX < leader.committed.0 {
            let text = format!(
                "node {node} is more than {} entries behind; see `lockstep members`",
                status::LAG_MAX
            );
            self.degraded(Kind::MemberLagging, subject, text);
        }
    }

    /// Explains why a member sent no status.
    fn check_silent_member(&mut self, member: &MemberInfo, members: &StatusReplies) {
        let MemberInfo { node, address, is_reachable, .. } = member;
        let is_running =
            self.check_timeout(address, Some(*node)) || members.get(address).is_some_and(is_unreadable);
        let text = match members.get(address) {
            Some(reply) if is_empty_node(reply) => {
                // The commands affect all cells of the node, so each cell must give the same advice.
                let member = MemberInfo { is_voter: !self.learners.contains(address), ..member.clone() };
                let text =
                    format!("node {node} has an empty data directory; {}", advise_empty_member(&member, ""));
                return self.degraded(Kind::MemberStateLost, Some(*node), text);
            }
            // Reported by `check_timeout` or `check_unreadable`.
            _ if is_running && *is_reachable => return,
            _ if is_running => {
                let text = format!(
                    "node {node} is running, but the leader cannot reach it; check peer connectivity and its logs"
                );
                return self.degraded(Kind::MemberPartitioned, Some(*node), text);
            }
            _ if !is_reachable => {
                format!(
                    "node {node} is not responding at {address} and is unreachable from the leader; {START_ADVICE}"
                )
            }
            // There is no known address to query.
            _ if address.is_empty() => return,
            Some(Err(Error::Rejected { detail, .. })) => {
                format!("node {node} is running, but connecting to {address} fails: {detail}")
            }
            _ => format!(
                "node {node} is not responding at {address}, but the leader can reach it; check client \
                 connectivity to that address"
            ),
        };
        self.degraded(Kind::MemberUnreachable, Some(*node), text);
    }

    /// Reports the members that lost acknowledged entries. A replacement affects all cells of a node, so it
    /// is advised only if each has a leader.
    fn check_lost_entries(&mut self, members: &StatusReplies, has_all_leaders: bool) {
        for node in quarantined(members, Quarantine::LostEntries) {
            let advice = if has_all_leaders {
                format!("Start a new, empty node, and run `lockstep members replace {node} HOST:PORT`")
            } else {
                "Keep every data directory, and start any stopped members, which may have the only copy. If \
                 a majority has lost entries or is gone for good, \
                 follow \"Recover from quorum loss\" in docs/ops/restore.md"
                    .to_owned()
            };
            let text =
                format!("node {node} lost entries that it had acknowledged, and no longer votes. {advice}");
            self.degraded(Kind::MemberLostEntries, Some(node), text);
        }
    }

    /// Reports expiring certificates and TLS files that cannot be reloaded.
    fn check_certificates(&mut self, members: &StatusReplies) {
        let affected = members.values().flatten().filter(|status| !status.tls_warning.is_empty());
        for (node, warning) in affected.map(|it| (it.node, &it.tls_warning)).collect::<BTreeSet<_>>() {
            self.degraded(Kind::Certificate, Some(node), format!("node {node}: {warning}"));
        }
    }

    /// Reports a scheduled backup that failed.
    fn check_backups(&mut self, members: &StatusReplies) {
        let affected = members.values().flatten().filter(|status| !status.backup_warning.is_empty());
        for (node, status) in affected.map(|it| (it.node, it)).collect::<BTreeMap<_, _>>() {
            let kind = if status.is_rolled_back { Kind::RolledBack } else { Kind::BackupFailed };
            let text = format!("node {node} cannot save a backup: {}", status.backup_warning);
            self.degraded(kind, Some(node), text);
        }
    }

    /// Reports nodes whose WAL writes are slow, do not complete, or go to deleted files.
    fn check_disks(&mut self, members: &StatusReplies, nodes: &[Node]) {
        let emptied = members.values().flatten().filter(|status| status.is_directory_lost);
        for node in emptied.map(|status| status.node).collect::<BTreeSet<_>>() {
            let text = format!(
                "the data directory of node {node} was emptied or moved, or has lost a file, so the node \
                 loses its state when it stops. Restart no node"
            );
            self.degraded(Kind::DataDirectoryLost, Some(node), text);
        }
        let intact = members.values().flatten().filter(|status| !status.is_directory_lost);
        let full = intact.filter(|status| status.is_low_on_space || status.is_disk_full);
        for node in full.map(|status| status.node).collect::<BTreeSet<_>>() {
            self.degraded(
                Kind::DiskFull,
                Some(node),
                format!("node {node} is out of disk space; free up space"),
            );
        }
        // A WAL that waits for space is no sign of a failing disk.
        let waits_for_space = |status: &StatusInfo| status.is_low_on_space && !status.is_directory_lost;
        let stalled = members.values().flatten().filter(|it| it.is_disk_stalled && !waits_for_space(it));
        for node in stalled.map(|status| status.node).collect::<BTreeSet<_>>() {
            let text = format!("node {node} is not completing WAL writes; check its disk");
            self.degraded(Kind::DiskStalled, Some(node), text);
        }
        for node in nodes.iter().filter(|node| node.is_disk_slow && reply_from(members, node.id).is_some()) {
            let text = format!("node {} takes {} per WAL write; check its disk", node.id, node.latency());
            self.degraded(Kind::DiskSlow, Some(node.id), text);
        }
    }

    /// Reports nodes of any group that disagree about `admins` or the deny-list.
    fn check_access_settings(&mut self, cells: &[(CellId, StatusReplies)]) {
        let mut groups: BTreeMap<u64, BTreeSet<u16>> = BTreeMap::new();
        for status in cells.iter().flat_map(|(_, members)| members.values().flatten()) {
            groups.entry(status.access_checksum).or_default().insert(status.node.0);
        }
        if groups.len() > 1 {
            let groups: Vec<_> = groups.values().map(|nodes| format!("{nodes:?}")).collect();
            let text = format!(
                "`admins` or the deny-list differs between nodes {}; make them the same everywhere",
                groups.join(" and ")
            );
            self.degraded(Kind::AccessSettingsDiffer, None, text);
        }
    }

    /// Reports the pairs of nodes between which only small frames pass, and the followers that have no link.
    fn check_links(&mut self, members: &StatusReplies) {
        let mut pairs = BTreeSet::new();
        for status in members.values().flatten() {
            let others = status.members.iter().filter(|member| member.is_probe_lost);
            pairs.extend(others.map(|other| [status.node.min(other.node), status.node.max(other.node)]));
        }
        for [one, other] in partitioned_followers(members).difference(&pairs) {
            let text = format!(
                "nodes {one} and {other} follow the leader but cannot reach each other, so they may be \
                 unable to elect another; check peer connectivity between them before you stop any node"
            );
            self.degraded(Kind::FollowersPartitioned, None, text);
        }
        for [one, other] in pairs {
            self.degraded(Kind::LargeFramesLost, None, describe_lost_probe(one, other));
        }
    }

    /// Reports duplicate nodes detected by any member.
    fn check_duplicates(&mut self, members: &StatusReplies) {
        let duplicates: BTreeSet<NodeId> =
            members.values().flatten().map(|status| status.duplicate_node).collect();
        for node in duplicates.into_iter().filter(|node| *node != NodeId(0)) {
            let text = format!(
                "two processes are running as node {node}, one from a copied data directory, so locks \
                 may be granted twice; stop the copy immediately (the other members log both addresses)"
            );
            self.degraded(Kind::DuplicateNode, Some(node), text);
        }
    }

    /// Reports the members whose id belongs to another node in another cell.
    fn check_node_ids(&mut self, members: &StatusReplies, cells: &[(CellId, StatusReplies)]) {
        for MemberInfo { node, .. } in status::leader(members).iter().flat_map(|leader| &leader.members) {
            let own = addresses_of(members, *node);
            let mut all = cells.iter().map(|(_, members)| addresses_of(members, *node));
            if let Some(other) = all.find(|other| !other.is_empty() && other.is_disjoint(&own))
                && let (Some(own), Some(other)) = (own.first(), other.first())
            {
                let text = format!(
                    "the nodes at {} and {} both have the id {node}, so their groups cannot merge; \
                     replace one of them",
                    own.min(other),
                    own.max(other)
                );
                self.degraded(Kind::NodeIdReused, Some(*node), text);
            }
        }
    }

    /// Reports running nodes that have not been added yet.
    fn check_joining(&mut self, members: &StatusReplies) {
        let joining = members.iter().filter_map(|(address, reply)| Some((address, reply.as_ref().ok()?)));
        // A learner that was just added has yet to hear of it.
        let is_listed = |address: &String, node| {
            let mut listed = status::leader(members).into_iter().flat_map(|leader| &leader.members);
            listed.any(|member| member.node == node && member.address == *address)
        };
        for (address, status) in
            joining.filter(|(address, it)| it.role == ReplicaRole::Joining && !is_listed(address, it.node))
        {
            let text = format!(
                "node {} is waiting to join; run `lockstep members add {address}` or stop it",
                status.node
            );
            self.degraded(Kind::WaitingToJoin, Some(status.node), text);
        }
    }
}

/// Returns a member's addresses. The other members' configurations may spell it differently.
fn addresses_of(members: &StatusReplies, node: NodeId) -> BTreeSet<&str> {
    let listed = members.values().flatten().flat_map(|status| &status.members);
    listed.filter(|it| it.node == node && !it.address.is_empty()).map(|it| &*it.address).collect()
}

fn is_unreadable(reply: &Result<StatusInfo, Error>) -> bool {
    reply.as_ref().is_err_and(|error| explain_unreadable("", error).is_some())
}

/// Returns whether a majority may be running, with a leader whose status this caller cannot read.
fn may_hide_leader(members: &StatusReplies) -> bool {
    let unreadable = members.values().filter(|reply| is_unreadable(reply)).count();
    // If no reply lists the voters, the endpoints stand for them.
    let (replies, total) = Voters::of(members).map_or((0, members.len()), |it| (it.replies.len(), it.total));
    unreadable > 0 && replies + unreadable > total / 2
}
