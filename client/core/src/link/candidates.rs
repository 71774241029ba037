//! Ranks the addresses that a link can dial.
//!
//! The link's home is dialed separately. The rest take turns in *rounds*: the cell's members, and then other
//! nodes, until one of those answers or stays silent. A dead group among the other nodes therefore delays a
//! round only once.

use std::collections::BTreeMap;

use lockstep_wire::CellId;
use lockstep_wire::rng::Rng;

use super::address_book::AddressBook;
use crate::config::ClientConfig;

#[derive(Debug)]
pub(super) struct Candidates {
    cell: CellId,
    book: AddressBook,
    /// The initial endpoints, which are never forgotten.
    configured: Vec<String>,
    /// Selects the first member. It is random, to spread the clients of a failed member.
    rotation: usize,
    /// The address that served the link last, or is the most likely to.
    pub(super) home: Option<String>,
    /// The next selection: the leader's address, from a member that may not forward the link.
    pub(super) hint: Option<String>,
    /// A node has not hosted the cell, so the configured endpoints may be former members or other groups.
    is_redirected: bool,
    /// The latest turn of each address since the link last made progress.
    turns: BTreeMap<String, u64>,
    last_turn: u64,
    /// The last turn of the previous round.
    round_start: u64,
}

/// The lowest is dialed first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    has_had_turn: bool,
    class: Class,
    /// 0 if the address has had none.
    last_turn: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    /// A configured endpoint that no node advertises, if the home is one too. Only those may be reachable.
    Alias,
    /// Another node, while several members are silent. The cell may have moved, and that node would know.
    Directory,
    /// Any address counts as a member until the members are known.
    Member,
    Other,
}

impl Candidates {
    /// Until the book knows better, starts at the configured first endpoint or at a random one.
    pub(super) fn new(config: &ClientConfig, book: AddressBook, rng: &mut Rng) -> Candidates {
        let mut configured = config.endpoints.clone();
        assert!(!configured.is_empty(), "a client needs at least one endpoint");
        let rotation = usize::try_from(rng.below(1 << 31)).expect("31 bits fit in usize");
        configured.rotate_left(config.first_endpoint.unwrap_or(rotation) % config.endpoints.len());
        book.extend(&configured);
        Candidates {
            cell: config.cell,
            book,
            configured,
            rotation,
            home: None,
            hint: None,
            is_redirected: false,
            turns: BTreeMap::new(),
            last_turn: 0,
            round_start: 0,
        }
    }

    /// Makes the node that answered last the home, unless it belongs to another group. Returns whether to
    /// start there, which the link does unless that member has just been of no use.
    pub(super) fn choose_home(&mut self) -> bool {
        let first = self.book.addresses().into_iter().next();
        self.home = first.filter(|it| !self.is_other_node(it) || !self.book.is_advertised(it));
        self.home.as_ref().is_some_and(|home| !self.turns.contains_key(home) || self.may_home_be_balancer())
    }

    pub(super) fn is_home(&self, address: &str) -> bool {
        self.home.as_deref() == Some(address)
    }

    /// Whether another connection to the home may reach another node.
    pub(super) fn may_home_be_balancer(&self) -> bool {
        self.home.as_ref().is_some_and(|home| !self.book.is_advertised(home))
    }

    /// Returns the best address, and records its turn. Skips the home, and those that are `busy` with a
    /// connection.
    pub(super) fn select(&mut self, busy: &[&str]) -> Option<String> {
        let address = match self.hint.take() {
            Some(address) if !busy.contains(&&*address) => address,
            _ => {
                if self.best(busy)?.0.has_had_turn {
                    self.round_start = self.last_turn;
                }
                self.best(busy)?.1
            }
        };
        self.record_turn(&address);
        Some(address)
    }

    /// Whether the next selection repeats earlier work: a member that has failed before, or a new round.
    pub(super) fn needs_backoff(&self, busy: &[&str]) -> bool {
        self.best(busy).is_none_or(|(rank, _)| match rank.class {
            Class::Alias | Class::Member => rank.last_turn > 0,
            Class::Directory | Class::Other => rank.has_had_turn || self.round_start == self.last_turn,
        })
    }

    /// Records that a node of the expected cluster has answered.
    pub(super) fn on_answer(&mut self, address: &str) {
        self.book.on_answer(address);
        self.end_round_at(address);
    }

    /// Records that the node at `address` does not host the cell. A balancer remains the home.
    pub(super) fn on_redirect(&mut self, address: &str) {
        self.is_redirected = true;
        if self.is_home(address) && !self.may_home_be_balancer() {
            self.home = None;
        }
    }

    /// Records that the answer from `address` is overdue.
    pub(super) fn on_silence(&mut self, address: &str) {
        self.book.on_silence(address);
        self.end_round_at(address);
    }

    /// Records that `address` has had a turn.
    pub(super) fn on_tried(&mut self, address: &str) {
        if !self.turns.contains_key(address) {
            self.record_turn(address);
        }
    }

    /// Forgets all turns, because a member has served a request.
    pub(super) fn reset(&mut self) {
        self.turns.clear();
        self.is_redirected = false;
    }

    /// Updates the cell's members, for all links that share the book.
    pub(super) fn set_members(&self, members: Vec<String>) {
        self.book.set_members(self.cell, members);
    }

    pub(super) fn members(&self) -> Vec<String> {
        self.book.members(self.cell)
    }

    /// Whether the members are known, and `address` is not among them.
    pub(super) fn is_other_node(&self, address: &str) -> bool {
        let members = self.members();
        !members.is_empty() && members.iter().all(|member| member != address)
    }

    /// Returns every known address, in the order that breaks ties between equal ranks.
    pub(super) fn all(&self) -> Vec<String> {
        let mut all = self.members();
        let first = self.rotation.checked_rem(all.len()).unwrap_or(0);
        all.rotate_left(first);
        for address in self.book.addresses().iter().chain(&self.configured) {
            if !all.contains(address) {
                all.push(address.clone());
            }
        }
        all
    }

    fn best(&self, busy: &[&str]) -> Option<(Rank, String)> {
        let members = self.members();
        let busy_members = members.iter().filter(|member| busy.contains(&member.as_str()));
        // Members and other nodes then alternate.
        let may_have_moved = busy_members.count() >= 2 && members.iter().any(|it| self.had_last_turn(it));
        let rank = |address: &String| {
            let last_turn = self.turns.get(address).copied().unwrap_or(0);
            let class = if members.is_empty() || members.contains(address) {
                Class::Member
            } else if self.is_alias(address) {
                Class::Alias
            } else if may_have_moved {
                Class::Directory
            } else {
                Class::Other
            };
            Rank { has_had_turn: last_turn > self.round_start, class, last_turn }
        };
        let is_free = |address: &String| !busy.contains(&&**address) && !self.is_home(address);
        self.all().into_iter().filter(is_free).map(|it| (rank(&it), it)).min_by_key(|(rank, _)| *rank)
    }

    fn is_alias(&self, address: &str) -> bool {
        !self.is_redirected
            && self.may_home_be_balancer()
            && self.configured.iter().any(|it| it == address)
            && !self.book.is_advertised(address)
    }

    fn had_last_turn(&self, address: &str) -> bool {
        self.turns.get(address) == Some(&self.last_turn)
    }

    fn record_turn(&mut self, address: &str) {
        let known = self.all();
        self.turns.retain(|address, _| known.contains(address));
        self.last_turn += 1;
        self.turns.insert(address.to_owned(), self.last_turn);
    }

    fn end_round_at(&mut self, address: &str) {
        if self.had_last_turn(address) && self.is_other_node(address) && !self.is_alias(address) {
            self.round_start = self.last_turn;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: &str = "backoff";

    fn list(addresses: &str) -> Vec<String> {
        addresses.split_whitespace().map(str::to_owned).collect()
    }

    fn candidates(configured: &str, members: &str) -> Candidates {
        let config = ClientConfig::new(CellId(0), list(configured), "", 0);
        let config = ClientConfig { first_endpoint: Some(0), ..config };
        let candidates = Candidates::new(&config, AddressBook::default(), &mut Rng::new(1));
        candidates.set_members(list(members));
        Candidates { rotation: 0, ..candidates }
    }

    /// Lists the next selections, which all fail after `visit`. It includes the backoffs between them.
    fn order(
        it: &mut Candidates,
        count: usize,
        busy: &[&str],
        visit: fn(&mut Candidates, &str),
    ) -> Vec<String> {
        let mut order = Vec::new();
        for _ in 0..count {
            if it.needs_backoff(busy) {
                order.push(BACKOFF.to_owned());
            }
            let address = it.select(busy).unwrap();
            visit(it, &address);
            it.on_tried(&address);
            order.push(address);
        }
        order
    }

    #[test]
    fn hint_precedes_members_which_precede_other_nodes() {
        let mut candidates = candidates("x y", "a b c");
        candidates.hint = Some("b".to_owned());
        assert_eq!(
            order(&mut candidates, 10, &[], |_, _| {}),
            ["b", "a", "c", "x", "y", BACKOFF, "b", BACKOFF, "a", BACKOFF, "c", "x", "y"]
        );
        candidates.reset();
        candidates.on_tried("a");
        assert_eq!(order(&mut candidates, 2, &[], |_, _| {}), ["b", "c"]);
    }

    #[test]
    fn round_ends_at_another_node_that_answers_or_is_silent() {
        for visit in [Candidates::on_answer, Candidates::on_silence] {
            assert_eq!(
                order(&mut candidates("x y", "a b"), 9, &[], visit),
                ["a", "b", "x", BACKOFF, "a", BACKOFF, "b", "y", BACKOFF, "a", BACKOFF, "b", "x"]
            );
        }
    }

    #[test]
    fn other_nodes_are_asked_early_if_two_members_are_silent() {
        let mut candidates = candidates("x y", "a b c d e");
        assert_eq!(order(&mut candidates, 5, &["a", "b"], Candidates::on_silence), ["c", "x", "d", "y", "e"]);
    }

    #[test]
    fn other_endpoints_precede_members_if_the_home_is_not_advertised() {
        let mut candidates = candidates("x y", "a b");
        candidates.choose_home();
        assert_eq!(order(&mut candidates, 3, &[], |_, _| {}), ["y", "a", "b"]);
    }

    #[test]
    fn addresses_in_use_are_skipped() {
        let mut candidates = candidates("a", "a b");
        candidates.home = Some("a".to_owned());
        assert_eq!(candidates.select(&[]).as_deref(), Some("b"));
        assert_eq!(candidates.select(&["b"]), None);
    }

    /// Two removed members each advertise a different list that contains the other.
    #[test]
    fn stale_member_lists_do_not_trap_the_client() {
        let order = order(&mut candidates("a b c d", ""), 5, &[], |it, address| {
            if let "a" | "b" = address {
                it.on_answer(address);
                it.set_members(list(if address == "a" { "a b x" } else { "a b" }));
            }
        });
        assert!(list("c d").iter().all(|address| order.contains(address)), "{order:?}");
    }
}
