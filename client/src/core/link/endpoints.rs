//! Endpoint selection, reconnect backoff, and the record of why endpoints failed.
//!
//! Backoff grows with each failover and resets only when a member serves a request. This avoids hammering a
//! member that accepts connections but makes no progress.
//!
//! A *pass* tries the cell's members, and then other nodes, until one of those names the members or times out. A dead
//! group among the other nodes therefore delays a pass by one timeout at most.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_wire::{CellId, ClusterId, NodeId};

use super::{AddressBook, ClientConfig, Rng, Time};

/// Maximum consecutive leader hints to follow. Breaks redirect loops.
const HOPS_MAX: u32 = 3;
/// Initial backoff; doubles with each failover.
const BACKOFF_MS_MIN: u64 = 10;
const BACKOFF_MS_MAX: u64 = 1_000;
/// Maximum length of the error description.
const ERROR_BYTES_MAX: usize = 600;

#[derive(Debug)]
pub(super) struct Endpoints {
    cell: CellId,
    book: AddressBook,
    /// Selects the first member. It is random, to spread the reconnects after a leader failure.
    rotation: usize,
    /// A copy of the book in connection order: current members first, then other known addresses.
    endpoints: Vec<String>,
    /// Number of current members at the front of `endpoints`.
    members: usize,
    /// The initial endpoints, which are never evicted.
    configured: Vec<String>,
    /// The members tried in this pass, and the other nodes tried in recent ones. Each has its turn before any is
    /// repeated; otherwise two removed members with different member lists could trap the client.
    tried: Vec<String>,
    hint: Option<String>,
    hops: u32,
    /// Nodes other than members that were abandoned since the last backoff.
    skips: usize,
    /// A member that timed out, and until when to avoid it.
    unresponsive: Option<(String, Time)>,
    /// Failovers since the last confirmation.
    pub(super) failures: u32,
    /// The current or most recent endpoint.
    pub(super) address: String,
    /// The most recent leader hint.
    leader: String,
    /// Each endpoint's latest failure since the last progress, newest first.
    errors: Vec<(String, String)>,
    /// Endpoints at which the expected cluster has ever responded.
    reached: BTreeSet<String>,
    /// Endpoints tried since the expected cluster last responded, with the foreign node found there, if any.
    probed: BTreeMap<String, Option<(ClusterId, NodeId)>>,
}

impl Endpoints {
    /// Until the book knows better, starts at the configured first endpoint or at a random one.
    pub(super) fn new(config: &ClientConfig, book: AddressBook, rng: &mut Rng) -> Endpoints {
        let mut configured = config.endpoints.clone();
        assert!(!configured.is_empty(), "a client needs at least one endpoint");
        let rotation = usize::try_from(rng.below(1 << 31)).expect("31 bits fit in usize");
        configured.rotate_left(config.first_endpoint.unwrap_or(rotation) % config.endpoints.len());
        book.extend(&configured);
        Endpoints {
            cell: config.cell,
            book,
            rotation,
            tried: Vec::new(),
            configured,
            endpoints: Vec::new(),
            members: 0,
            skips: 0,
            hint: None,
            hops: 0,
            unresponsive: None,
            failures: 0,
            address: String::new(),
            leader: String::new(),
            errors: Vec::new(),
            reached: BTreeSet::new(),
            probed: BTreeMap::new(),
        }
    }

    /// Updates the cell's members, for all links that share the book.
    pub(super) fn learn<'m>(&mut self, members: impl Iterator<Item = &'m str>) {
        self.book.set_members(self.cell, members.map(str::to_owned).collect());
        self.refresh();
    }

    /// Adopts what this and other links have learned.
    fn refresh(&mut self) {
        self.endpoints = self.book.members(self.cell);
        self.members = self.endpoints.len();
        self.endpoints.rotate_left(self.rotation.checked_rem(self.members).unwrap_or(0));
        for address in self.book.addresses().iter().chain(&self.configured) {
            if !self.endpoints.contains(address) {
                self.endpoints.push(address.clone());
            }
        }
    }

    /// Records that a probe has found a node of the expected cluster.
    pub(super) fn on_probe_answer(&self, address: &str) {
        self.book.on_answer(address);
    }

    /// Records that the current endpoint belongs to the expected cluster.
    pub(super) fn on_own_node(&mut self) {
        self.book.on_answer(&self.address);
        self.probed.clear();
        self.reached.retain(|address| self.endpoints.contains(address));
        self.reached.insert(self.address.clone());
    }

    /// Records that the current endpoint belongs to another cluster, or to a lineage with lower tokens.
    pub(super) fn on_foreign_node(&mut self, cluster: ClusterId, node: NodeId) {
        self.probed.insert(self.address.clone(), Some((cluster, node)));
    }

    /// Returns the cluster that has replaced the expected one, and starts over.
    ///
    /// No endpoint may lead to the expected cluster, and foreign nodes must have replaced a majority of its
    /// members. One reused address during an outage is therefore not enough.
    pub(super) fn take_replacement(&mut self) -> Option<ClusterId> {
        if !self.endpoints.iter().all(|address| self.probed.contains_key(address)) {
            return None;
        }
        let foreign_at = |address: &String| *self.probed.get(address)?;
        let (foreign, total): (Vec<_>, _) = if self.members == 0 {
            (self.endpoints.iter().filter_map(foreign_at).collect(), self.endpoints.len())
        } else {
            // A member may also be reachable at an address that it does not advertise. Count it once.
            let addresses = self.endpoints[..self.members].iter().chain(&self.reached);
            (Vec::from_iter(addresses.filter_map(foreign_at).collect::<BTreeSet<_>>()), self.members)
        };
        (foreign.len() > total / 2).then(|| {
            self.probed.clear();
            self.failures = 0;
            foreign[0].0
        })
    }

    pub(super) fn record_error(&mut self, reason: &str) {
        self.errors.retain(|(address, _)| *address != self.address);
        self.errors.truncate(self.endpoints.len());
        self.errors.insert(0, (self.address.clone(), reason.to_owned()));
    }

    /// Lists the recorded errors. The leader's comes first, since the other members only redirect to it.
    /// `status` describes the current endpoint if it has not failed.
    pub(super) fn describe_errors(&self, status: &str) -> String {
        if self.address.is_empty() {
            return "no connection attempted yet".to_owned();
        }
        let mut errors = self.errors.clone();
        if errors.iter().all(|(address, _)| *address != self.address) {
            errors.insert(0, (self.address.clone(), status.to_owned()));
        }
        errors.sort_by_key(|(address, _)| *address != self.leader);
        let lines: Vec<_> = errors.iter().map(|(address, reason)| format!("{address}: {reason}")).collect();
        let mut text = lines.join("; ");
        truncate_utf8(&mut text, ERROR_BYTES_MAX);
        text
    }

    /// Avoids the current member until `until`. Other members keep hinting at a dead leader until they detect
    /// the failure, and each attempt would cost a full timeout.
    pub(super) fn mark_unresponsive(&mut self, until: Time) {
        self.unresponsive = Some((self.address.clone(), until));
        self.book.on_silence(&self.address);
        self.end_pass_at_other_node();
    }

    /// Starts over with the members, unless the current endpoint is one of them.
    pub(super) fn end_pass_at_other_node(&mut self) {
        if self.is_at_other_node() {
            let members = &self.endpoints[..self.members];
            self.tried.retain(|address| !members.contains(address));
        }
    }

    /// Whether members are known, and the current endpoint is not among them.
    pub(super) fn is_at_other_node(&self) -> bool {
        self.members > 0 && !self.is_member(&self.address)
    }

    fn is_member(&self, address: &str) -> bool {
        self.endpoints[..self.members].iter().any(|member| member == address)
    }

    /// Stops avoiding a member that has won an election since.
    pub(super) fn on_elected(&mut self, address: &str) {
        self.unresponsive.take_if(|(unresponsive, _)| unresponsive == address);
    }

    fn is_unresponsive(&self, address: &str, now: Time) -> bool {
        self.unresponsive
            .as_ref()
            .is_some_and(|(unresponsive, until)| unresponsive == address && now < *until)
    }

    /// Abandons the current endpoint and returns when to connect again: immediately if `hint` is usable, or if the
    /// endpoint is no member.
    pub(super) fn fail_over(&mut self, now: Time, reason: &str, hint: &str, rng: &mut Rng) -> Time {
        self.record_error(reason);
        if !hint.is_empty() {
            hint.clone_into(&mut self.leader);
        }
        let is_usable = !hint.is_empty()
            && hint != self.address
            && self.hops < HOPS_MAX
            && !self.is_unresponsive(hint, now);
        if is_usable {
            self.hops += 1;
            self.hint = Some(hint.to_owned());
            return now;
        }
        self.hops = 0;
        self.hint = None;
        if self.is_at_other_node() && self.skips < self.endpoints.len() {
            self.skips += 1;
            return now;
        }
        self.skips = 0;
        let retry_at = now.plus_ns(self.backoff_ns(rng));
        self.failures = self.failures.saturating_add(1);
        retry_at
    }

    /// Zero after the first failure, then exponential with 50% jitter.
    fn backoff_ns(&self, rng: &mut Rng) -> u64 {
        let Some(doublings) = self.failures.checked_sub(1) else { return 0 };
        let ms = BACKOFF_MS_MAX.min(BACKOFF_MS_MIN << doublings.min(10));
        let half = ms * 500_000;
        half + rng.below(half)
    }

    /// Selects the hinted member or the next endpoint.
    pub(super) fn select(&mut self, now: Time) -> String {
        self.refresh();
        self.address = self.hint.take().unwrap_or_else(|| self.next_endpoint(now));
        if !self.tried.contains(&self.address) {
            self.tried.push(self.address.clone());
        }
        self.probed.insert(self.address.clone(), None);
        self.address.clone()
    }

    /// Records the advertised address of the connected leader, which may differ from the one that was dialed.
    pub(super) fn on_leader(&mut self, address: &str) {
        address.clone_into(&mut self.leader);
    }

    /// Picks a node to ask about the current one: a random member, or any address if no member is known.
    ///
    /// `silent` did not answer the previous probe. If it is a member too, the cell may have moved, so the node that
    /// is most likely to know is asked instead.
    pub(super) fn select_other(&mut self, silent: Option<&str>, now: Time, rng: &mut Rng) -> Option<String> {
        if let Some(silent) = silent {
            self.book.on_silence(silent);
        }
        self.refresh();
        let is_other =
            |it: &&String| **it != self.address && **it != self.leader && !self.is_unresponsive(it, now);
        let (members, others) = self.endpoints.split_at(self.members);
        if silent.is_some_and(|silent| self.is_member(silent))
            && let Some(other) = others.iter().find(is_other)
        {
            return Some(other.clone());
        }
        let known = if members.is_empty() { others } else { members };
        let others: Vec<&String> = known.iter().filter(is_other).collect();
        let index = usize::try_from(rng.below(others.len().max(1) as u64)).expect("index fits in usize");
        others.get(index).map(|address| (*address).clone())
    }

    /// Picks the next untried endpoint, avoiding the previous and unresponsive members if possible.
    fn next_endpoint(&mut self, now: Time) -> String {
        let is_eligible =
            |endpoint: &&String| **endpoint != self.address && !self.is_unresponsive(endpoint, now);
        let next = self.endpoints.iter().filter(is_eligible).find(|endpoint| !self.tried.contains(endpoint));
        if let Some(next) = next {
            return next.clone();
        }
        let next = self.endpoints.iter().find(is_eligible).unwrap_or(&self.endpoints[0]).clone();
        self.tried.clear();
        next
    }

    pub(super) fn reset(&mut self) {
        self.errors.clear();
        self.failures = 0;
        self.tried.clear();
        self.hops = 0;
        self.skips = 0;
    }
}

/// Truncates `text` to at most `bytes_max` bytes at a character boundary.
pub(crate) fn truncate_utf8(text: &mut String, bytes_max: usize) {
    let boundary = (0..=bytes_max.min(text.len())).rev().find(|at| text.is_char_boundary(*at));
    text.truncate(boundary.unwrap_or(0));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints_of(addresses: Vec<String>, first_endpoint: Option<usize>, rng: &mut Rng) -> Endpoints {
        let config = ClientConfig { first_endpoint, ..ClientConfig::new(CellId(0), addresses, "", 0) };
        Endpoints::new(&config, AddressBook::default(), rng)
    }

    #[test]
    fn error_starts_with_the_failure_of_the_leader() {
        let mut rng = Rng::new(1);
        let mut link = endpoints_of(vec!["a:1".to_owned()], None, &mut rng);
        for (reason, hint) in [("not the leader", "b:1"), ("unknown host", ""), ("not the leader", "b:1")] {
            link.select(Time(0));
            link.fail_over(Time(0), reason, hint, &mut rng);
        }
        assert_eq!(link.describe_errors(""), "b:1: unknown host; a:1: not the leader");
        link.reset();
        assert_eq!(link.describe_errors("no reply"), "a:1: no reply");
    }

    /// The first letter of an address is its state: own, foreign or down.
    #[test]
    fn cluster_is_replaced_only_by_a_foreign_majority() {
        for (members, others, expected) in [
            ("f1", "", true),
            ("f1 f2 d3", "", true),
            ("", "f1 f2 f3", true),
            ("f1 o2 o3", "", false),
            ("f1 f2 o3", "", false),
            ("f1 d2 d3", "", false),
            ("d1", "f2 f3", false),
            ("", "f1 d2", false),
        ] {
            for seed in 0..20 {
                let mut rng = Rng::new(seed);
                let all = members.split_whitespace().chain(others.split_whitespace()).map(str::to_owned);
                let mut link = endpoints_of(all.collect(), None, &mut rng);
                link.learn(members.split_whitespace());
                let is_replaced = (0..20).any(|_| {
                    match link.select(Time(0)).as_bytes() {
                        [b'o', _] => link.on_own_node(),
                        [b'f', node] => link.on_foreign_node(ClusterId([7; 16]), NodeId((*node).into())),
                        _ => {}
                    }
                    link.fail_over(Time(0), "failed", "", &mut rng);
                    link.take_replacement().is_some()
                });
                assert_eq!(is_replaced, expected, "members {members}, others {others}");
            }
        }
    }

    #[test]
    fn unresponsive_member_is_skipped_despite_hints() {
        let endpoints: Vec<String> = ["a:1", "b:1", "c:1"].map(str::to_owned).into();
        let (now, until) = (Time(0), Time(2_000));
        for (seed, hint) in (0..20).flat_map(|seed| endpoints.iter().map(move |hint| (seed, hint))) {
            let mut rng = Rng::new(seed);
            let mut link = endpoints_of(endpoints.clone(), None, &mut rng);
            link.select(now);
            link.fail_over(now, "not the leader", hint, &mut rng);
            let unresponsive = link.select(now);
            link.mark_unresponsive(until);
            link.fail_over(now, "request timed out", "", &mut rng);
            for _ in 0..6 {
                let next = link.select(now);
                assert_ne!(next, unresponsive);
                link.fail_over(now, "not the leader", &unresponsive, &mut rng);
            }
            link.fail_over(until, "not the leader", &unresponsive, &mut rng);
            assert_eq!(link.select(until), unresponsive, "the hint is followed again");
        }
    }

    #[test]
    fn preferred_endpoint_is_tried_first() {
        let endpoints: Vec<String> = ["a:1", "b:1", "c:1"].map(str::to_owned).into();
        for seed in 0..20 {
            let mut rng = Rng::new(seed);
            let mut link = endpoints_of(endpoints.clone(), Some(2), &mut rng);
            assert_eq!(link.select(Time(0)), "c:1");
            link.fail_over(Time(0), "not the leader", "", &mut rng);
            assert_eq!(link.select(Time(0)), "a:1");
        }
    }

    /// Two removed members each advertise a different list that contains the other.
    #[test]
    fn stale_member_lists_do_not_trap_the_client() {
        let endpoints: Vec<String> = ["a:1", "b:1", "c:1", "d:1"].map(str::to_owned).into();
        for seed in 0..20 {
            let mut rng = Rng::new(seed);
            let mut link = endpoints_of(endpoints.clone(), None, &mut rng);
            let mut tried = Vec::new();
            for _ in 0..6 {
                let next = link.select(Time(0));
                match next.as_str() {
                    "a:1" => link.learn(["a:1", "b:1", "x:1"].into_iter()),
                    "b:1" => link.learn(["a:1", "b:1"].into_iter()),
                    _ => {}
                }
                tried.push(next);
                link.fail_over(Time(0), "no known leader", "", &mut rng);
            }
            assert!(endpoints.iter().all(|endpoint| tried.contains(endpoint)), "seed {seed}: {tried:?}");
        }
    }

    #[test]
    fn sole_member_is_retried_even_if_unresponsive() {
        let mut rng = Rng::new(1);
        let mut link = endpoints_of(vec!["a:1".to_owned()], None, &mut rng);
        link.select(Time(0));
        link.mark_unresponsive(Time(2_000));
        link.fail_over(Time(0), "request timed out", "", &mut rng);
        assert_eq!(link.select(Time(0)), "a:1");
    }
}
