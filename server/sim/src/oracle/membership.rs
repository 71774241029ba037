//! Checks membership changes (guarantee 8; `docs/design/membership.md`).
//!
//! - Consecutive configurations differ by at most one voter, so their majorities overlap.
//! - A configuration is appended only after the previous one has committed.
//! - A node id is used once, with one incarnation.
//! - An acknowledged change is in the log of every later leader.
//! - A leader uses the configuration in its log, has votes from a majority of it, and was not removed
//!   earlier.
//! - A replica retires only after its removal has committed.
//!
//! The oracle decodes configurations from the log itself. `majority` uses them to count durable copies.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_core::{MemberInfo, Membership};
use lockstep_wire::peer::Manifest;
use lockstep_wire::{Incarnation, LogIndex, MemberChange, Members, NodeId, Term};

use super::{Verdict, violated};
use crate::mark::{Mark, Marks};

/// Changes are serialized and affect at most one voter.
pub const ONE_AT_A_TIME: &str = "members change one at a time (guarantee 8)";
/// A node id is never reused.
pub const ONE_INCARNATION: &str = "a node id is used once, with one incarnation (guarantee 8)";
/// A leader was elected by a majority.
pub const ELECTED: &str = "a leader has the votes of a majority of its voters (guarantee 8)";
const KNOWN: &str = "a leader uses the membership in its log (guarantee 8)";
const KEPT: &str = "an acknowledged membership change is not lost (guarantee 8)";
const REMOVED_NEVER_LEADS: &str = "a removed node never leads again (guarantee 8)";
/// A replica retires only after its removal has committed.
pub const REMOVED: &str = "only a removed replica retires (guarantee 8)";

/// One member of a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberState {
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
    /// False for a learner.
    pub is_voter: bool,
    replaces: NodeId,
    addresses: (String, String),
}

/// A membership configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Config {
    /// Its log index, or 0 for the initial configuration.
    pub index: LogIndex,
    members: BTreeMap<NodeId, MemberState>,
    voters: BTreeSet<NodeId>,
}

impl Config {
    fn new(index: LogIndex, members: BTreeMap<NodeId, MemberState>) -> Config {
        let voters = members.iter().filter(|(_, member)| member.is_voter).map(|(node, _)| *node).collect();
        Config { index, members, voters }
    }

    fn initial(initial: impl Iterator<Item = (NodeId, Incarnation)>) -> Config {
        let member = |incarnation| MemberState {
            incarnation,
            is_voter: true,
            replaces: NodeId(0),
            addresses: Default::default(),
        };
        Config::new(LogIndex(0), initial.map(|(node, incarnation)| (node, member(incarnation))).collect())
    }

    fn from_members(index: LogIndex, members: &Members<'_>) -> Config {
        let states = members.members.iter().map(|row| {
            let addresses = (row.peer_address.to_owned(), row.client_address.to_owned());
            (
                row.node,
                MemberState {
                    incarnation: row.incarnation,
                    is_voter: row.is_voter,
                    replaces: row.replaces,
                    addresses,
                },
            )
        });
        Config::new(index, states.collect())
    }

    fn highest(&self) -> NodeId {
        self.members.last_key_value().map_or(NodeId(0), |(node, _)| *node)
    }

    /// The voters.
    pub fn voters(&self) -> &BTreeSet<NodeId> {
        &self.voters
    }

    /// Voters and learners.
    pub fn members(&self) -> impl Iterator<Item = NodeId> {
        self.members.keys().copied()
    }

    /// Looks up a member.
    pub fn member(&self, node: NodeId) -> Option<&MemberState> {
        self.members.get(&node)
    }

    /// Whether `change` is in effect.
    fn reflects(&self, change: &MemberChange<'_>) -> bool {
        let member = self.members.get(&change.node());
        match change {
            MemberChange::AddLearner { incarnation, .. } => {
                member.is_some_and(|member| member.incarnation == *incarnation)
            }
            MemberChange::Promote { .. } => member.is_some_and(|member| member.is_voter),
            MemberChange::Remove { .. } => member.is_none(),
            MemberChange::SetAddresses { peer_address, client_address, .. } => member.is_some_and(|member| {
                (member.addresses.0.as_str(), member.addresses.1.as_str()) == (peer_address, client_address)
            }),
        }
    }
}

/// Returns `None` unless `payload` is a valid membership entry.
fn decode_config(index: LogIndex, payload: &[u8]) -> Option<Config> {
    Some(Config::from_members(index, &Members::in_entry(payload)?.ok()?))
}

/// A configuration that has been appended but not applied by any replica.
#[derive(Debug)]
struct Pending {
    term: Term,
    config: Config,
    /// Some process, possibly dead by now, has considered it committed.
    is_committed: bool,
}

/// A newly elected leader.
#[derive(Clone, Copy, Debug)]
pub struct NewLeader<'a> {
    /// The leader.
    pub node: NodeId,
    /// Its term.
    pub term: Term,
    /// Its log. Element `i` is the term and payload of entry `i + 1`.
    pub log: &'a [(Term, Vec<u8>)],
    /// The voters according to the leader.
    pub voters: &'a BTreeSet<NodeId>,
}

/// The membership history of one cell.
#[derive(Debug)]
pub struct Memberships {
    /// The initial configuration, followed by the committed ones.
    committed: Vec<Config>,
    /// Whether the incarnations of the initial members are known.
    is_bootstrapped: bool,
    /// Configurations above the highest applied index. The committed ones are in index order.
    pending: Vec<Pending>,
    /// Every configuration ever appended.
    known: BTreeMap<(LogIndex, Term), Config>,
    /// The incarnation of every past or present member.
    incarnations: BTreeMap<NodeId, Incarnation>,
    /// Removed nodes, with the latest term that had a leader when the removal was first applied.
    removed: BTreeMap<NodeId, Term>,
    /// Logged votes by term and candidate.
    votes: BTreeMap<(Term, u16), BTreeSet<NodeId>>,
    /// Index of the latest acknowledged change, and the latest term that had a leader at that time.
    acknowledged: (LogIndex, Term),
    marks: Marks,
}

impl Memberships {
    /// Creates the history of a cell with these initial members.
    pub fn new(members: impl Iterator<Item = NodeId>) -> Memberships {
        Memberships {
            committed: vec![Config::initial(members.map(|node| (node, Incarnation::default())))],
            is_bootstrapped: false,
            pending: Vec::new(),
            known: BTreeMap::new(),
            incarnations: BTreeMap::new(),
            removed: BTreeMap::new(),
            votes: BTreeMap::new(),
            acknowledged: (LogIndex(0), Term(0)),
            marks: Marks::default(),
        }
    }

    /// The marks hit so far.
    pub fn marks(&self) -> &Marks {
        &self.marks
    }

    /// Resets to the initial members after a restore from backup.
    pub fn on_restored(&mut self) {
        let initial = Memberships::new(self.committed[0].members());
        *self = Memberships { marks: self.marks, ..initial };
    }

    /// Records the bootstrap manifest. Changes may already have committed, because the first node to
    /// bootstrap can crash before reporting it.
    pub fn on_bootstrapped(&mut self, manifest: &Manifest<'_>) {
        if !std::mem::replace(&mut self.is_bootstrapped, true) {
            let initial = || manifest.members.iter().map(|member| (member.node, member.incarnation));
            self.committed[0] = Config::initial(initial());
            for (node, incarnation) in initial() {
                self.incarnations.entry(node).or_insert(incarnation);
            }
        }
    }

    /// The latest committed configuration.
    pub fn newest(&self) -> &Config {
        self.committed.last().expect("the initial configuration exists")
    }

    /// The number of committed configurations, including the initial one.
    pub fn count(&self) -> usize {
        self.committed.len()
    }

    /// The configurations that are in effect or may still commit.
    pub fn possible_configs(&self) -> impl Iterator<Item = &Config> {
        std::iter::once(self.newest()).chain(self.pending.iter().map(|pending| &pending.config))
    }

    /// Whether `node` was removed or its id was skipped.
    pub fn has_removed(&self, node: NodeId) -> bool {
        node <= self.highest() && self.newest().member(node).is_none()
    }

    /// The latest committed configuration, as an operator would read it.
    pub fn to_membership(&self) -> Membership {
        let members = self.newest().members.iter().map(|(node, state)| {
            let MemberState { incarnation, is_voter, replaces, addresses } = state.clone();
            let (peer_address, client_address) = addresses;
            MemberInfo { node: *node, incarnation, is_voter, replaces, peer_address, client_address }
        });
        Membership::new(self.highest(), members.collect())
    }

    /// The highest id ever used.
    fn highest(&self) -> NodeId {
        self.incarnations.last_key_value().map_or(NodeId(0), |(node, _)| *node)
    }

    /// The configurations in `log`, newest first, followed by the initial one.
    pub fn configs_in<'a>(&'a self, log: &'a [(Term, Vec<u8>)]) -> impl Iterator<Item = &'a Config> {
        // Index and term identify an entry (see `matching`).
        let configs = self.known.iter().rev().filter_map(|((index, term), config)| {
            let at = usize::try_from(index.0 - 1).expect("index fits in usize");
            log.get(at).is_some_and(|(entry_term, _)| entry_term == term).then_some(config)
        });
        configs.chain(self.committed.first())
    }

    fn newest_in<'a>(&'a self, log: &'a [(Term, Vec<u8>)]) -> &'a Config {
        self.configs_in(log).next().expect("the initial configuration exists")
    }

    /// Checks an entry appended to `log`. `committed` is the highest index that any replica has applied.
    ///
    /// # Errors
    ///
    /// Fails if the entry changes several voters or follows an uncommitted configuration.
    pub fn on_appended(
        &mut self,
        node: NodeId,
        log: &[(Term, Vec<u8>)],
        term: Term,
        payload: &[u8],
        committed: LogIndex,
    ) -> Verdict {
        let index = LogIndex(log.len() as u64 + 1);
        let Some(config) = decode_config(index, payload) else { return Ok(()) };
        if self.known.contains_key(&(index, term)) {
            return Ok(());
        }
        let before = self.newest_in(log);
        let verdict = match config.voters.symmetric_difference(&before.voters).count() {
            0 | 1 if before.index <= committed => Ok(()),
            0 | 1 => violated(
                ONE_AT_A_TIME,
                format!(
                    "node {node} appended a configuration at {index} in term {term}, but the previous \
                     one at {} is above commit index {committed}",
                    before.index
                ),
            ),
            _ => violated(
                ONE_AT_A_TIME,
                format!(
                    "node {node} appended voters {:?} after {:?} at {index} in term {term}",
                    config.voters, before.voters
                ),
            ),
        };
        self.known.insert((index, term), config.clone());
        self.pending.push(Pending { term, config, is_committed: false });
        verdict
    }

    /// Records a process's commit index, which may be ahead of its applied index.
    ///
    /// A configuration counts as committed only if `is_on_disks` finds it on a majority. It stays committed
    /// if the process dies.
    pub fn on_commit_index(
        &mut self,
        log: &[(Term, Vec<u8>)],
        through: LogIndex,
        is_on_disks: impl Fn(Term, &Config) -> bool,
    ) {
        for pending in
            self.pending.iter_mut().filter(|pending| !pending.is_committed && pending.config.index <= through)
        {
            let at = usize::try_from(pending.config.index.0 - 1).expect("index fits in usize");
            let is_own = log.get(at).is_some_and(|(entry_term, _)| *entry_term == pending.term);
            pending.is_committed = is_own && is_on_disks(pending.term, &pending.config);
        }
    }

    /// Records that `log` is about to be truncated starting at `from`.
    pub fn on_truncated(&mut self, log: &[(Term, Vec<u8>)], from: LogIndex) {
        if self.newest_in(log).index >= from.max(LogIndex(1)) {
            self.marks.set(Mark::MembershipChangeTruncated);
        }
    }

    /// Records that a snapshot covering `entries` is about to replace `log`.
    pub fn on_installed(&mut self, log: &[(Term, Vec<u8>)], entries: &[(Term, Vec<u8>)]) {
        if self.newest_in(entries).index > self.newest_in(log).index {
            self.marks.set(Mark::SnapshotChangedMembership);
        }
    }

    /// Checks a committed entry and returns the node that it removes. `newest` is the latest term with a
    /// leader.
    ///
    /// # Errors
    ///
    /// Fails if the entry changes several voters, reuses an id or changes an incarnation.
    pub fn on_committed(
        &mut self,
        index: LogIndex,
        payload: &[u8],
        newest: Term,
    ) -> Result<Option<NodeId>, super::Violation> {
        self.pending.retain(|pending| pending.config.index > index);
        let Some(config) = decode_config(index, payload) else { return Ok(None) };
        let before = self.newest().clone();
        let highest = self.highest();
        for (node, member) in &config.members {
            let known = self.incarnations.insert(*node, member.incarnation);
            let is_valid = match known {
                Some(known) => known == member.incarnation && before.members.contains_key(node),
                None => *node > highest,
            };
            if !is_valid {
                return violated(
                    ONE_INCARNATION,
                    format!(
                        "entry {index} has node {node} with incarnation {:?}; previous incarnation \
                         {known:?}, highest id {highest}, previous members {:?}",
                        member.incarnation,
                        before.members().collect::<Vec<_>>()
                    ),
                );
            }
            match before.members.get(node) {
                None => {
                    self.marks.set(Mark::LearnerAdded);
                    if node.0 > highest.0 + 1 {
                        self.marks.set(Mark::IdSkipped);
                    }
                }
                Some(old) if !old.is_voter && member.is_voter => self.marks.set(Mark::LearnerPromoted),
                Some(_) => {}
            }
        }
        if config.voters.symmetric_difference(&before.voters).count() > 1 {
            return violated(
                ONE_AT_A_TIME,
                format!("entry {index} has voters {:?} after {:?}", config.voters, before.voters),
            );
        }
        let removed = before.members.iter().find(|(node, _)| !config.members.contains_key(node));
        if let Some((node, member)) = removed {
            self.removed.insert(*node, newest);
            if member.is_voter {
                self.marks.set(Mark::VoterRemoved);
            }
        }
        let removed = removed.map(|(node, _)| *node);
        self.committed.push(config);
        Ok(removed)
    }

    /// Records a logged vote.
    pub fn on_vote(&mut self, voter: NodeId, term: Term, vote: u16) {
        if vote > 0 {
            self.votes.entry((term, vote)).or_default().insert(voter);
        }
    }

    /// Checks a new leader.
    ///
    /// # Errors
    ///
    /// Fails if it lacks a majority, uses the wrong voters, was removed or misses an acknowledged change.
    pub fn on_leading(&self, leader: &NewLeader<'_>) -> Verdict {
        let NewLeader { node, term, log, voters } = *leader;
        let config = self.newest_in(log);
        let votes = self.votes.get(&(term, node.0));
        let count = votes.map_or(0, |votes| votes.intersection(&config.voters).count());
        if count * 2 <= config.voters.len() {
            return violated(
                ELECTED,
                format!(
                    "node {node} leads term {term} with votes {votes:?}; its log has voters {:?}",
                    config.voters
                ),
            );
        }
        if *voters != config.voters {
            return violated(
                KNOWN,
                format!(
                    "node {node} leads term {term} with voters {voters:?}; its log has {:?}",
                    config.voters
                ),
            );
        }
        if self.removed.get(&node).is_some_and(|at_term| term > *at_term) {
            return violated(REMOVED_NEVER_LEADS, format!("node {node} leads term {term} after its removal"));
        }
        let (acknowledged, at_term) = self.acknowledged;
        if term > at_term && config.index < acknowledged {
            return violated(
                KEPT,
                format!(
                    "node {node} leads term {term} with the configuration at {}, but the one at \
                     {acknowledged} was acknowledged",
                    config.index
                ),
            );
        }
        Ok(())
    }

    /// Checks an acknowledged change. `count` is [`Memberships::count`] at request time, and `newest` is the
    /// latest term with a leader.
    ///
    /// # Errors
    ///
    /// Fails if no configuration since the request reflects the change.
    pub fn on_change_acknowledged(
        &mut self,
        change: &MemberChange<'_>,
        count: usize,
        newest: Term,
    ) -> Verdict {
        match self.committed[count - 1..].iter().find(|config| config.reflects(change)) {
            Some(config) if config.index > self.acknowledged.0 => self.acknowledged = (config.index, newest),
            Some(_) => {}
            None => {
                return violated(
                    KEPT,
                    format!("{change:?} was acknowledged, but the membership is {:?}", self.newest()),
                );
            }
        }
        Ok(())
    }

    /// Checks a replica that retires because it was removed or its id was skipped.
    ///
    /// The configuration must be committed but need not be applied yet. Being on a majority of disks is not
    /// enough: an entry of an older term can still be overwritten (Raft figure 8).
    ///
    /// # Errors
    ///
    /// Fails if no committed configuration excludes the node.
    pub fn on_removed(&mut self, node: NodeId) -> Verdict {
        let mut highest = self.highest();
        let mut committed = self.pending.iter().filter(|pending| pending.is_committed);
        let is_removal_pending = committed.any(|pending| {
            highest = highest.max(pending.config.highest());
            node <= highest && pending.config.member(node).is_none()
        });
        if !self.has_removed(node) && !is_removal_pending {
            return violated(
                REMOVED,
                format!("node {node} considers itself removed; the members are {:?}", self.newest().members),
            );
        }
        if self.removed.contains_key(&node) {
            self.marks.set(Mark::RemovedReplicaRetired);
        } else if !self.incarnations.contains_key(&node) {
            self.marks.set(Mark::SkippedReplicaRetired);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
