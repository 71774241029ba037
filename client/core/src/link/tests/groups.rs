//! Links that look for their cell among several node groups. An address starts with the letter of its group.

use super::*;

/// How a node reacts to a connection.
enum Node {
    PoweredOff,
    Stopped,
    /// Hosts the cell. The leader is the first of these members, if there is one.
    Member {
        members: [&'static str; 3],
        has_leader: bool,
    },
    Redirects(&'static [&'static str]),
}

const A: [&str; 3] = ["a1", "a2", "a3"];
const B: [&str; 3] = ["b1", "b2", "b3"];
const C: [&str; 3] = ["c1", "c2", "c3"];

fn leading(members: [&'static str; 3]) -> Node {
    Node::Member { members, has_leader: true }
}

fn link_to(cell: u16, endpoints: &[&str], book: &AddressBook, seed: u64) -> Script {
    let config =
        ClientConfig::new(CellId(cell), endpoints.iter().map(|it| (*it).to_owned()).collect(), "", seed);
    Script::new(ClientConfig { book: book.clone(), ..config }, &KnownCell::default(), Target::Leader)
}

impl Script {
    /// Runs until the link is ready, and returns how many ms that took. `network` gets an address and that
    /// time.
    fn find_leader(&mut self, network: impl Fn(&str, u64) -> Node) -> u64 {
        let started = self.now;
        for _ in 0..200 {
            let (connection, address) = self.next_question(60_000).expect("the link keeps trying");
            let elapsed_ms = self.now.ms_since(started);
            let (status, members, leader) = match network(&address, elapsed_ms) {
                Node::PoweredOff => continue,
                Node::Stopped => {
                    self.link.on_disconnected(connection, "refused", self.now);
                    continue;
                }
                Node::Member { members, has_leader } => (Status::Ok, members.to_vec(), has_leader),
                Node::Redirects(members) => (Status::NotHosted, members.to_vec(), false),
            };
            let rows: Vec<Endpoint<'_>> = members.iter().copied().map(Endpoint).collect();
            let node = address[1..].parse().unwrap();
            let leader_address = if leader { members[0] } else { "" };
            let plain = reply(node, leader.into(), 1);
            self.answer(
                connection,
                &HelloReply { status, members: Rows::Slice(&rows), leader_address, ..plain },
            );
            if self.link.is_ready() {
                return elapsed_ms;
            }
        }
        panic!("no leader found: {}", self.link.last_error());
    }
}

#[test]
fn redirects_are_followed_without_delay() {
    let mut script = link_to(0, &["a1"], &AddressBook::default(), 0);
    let elapsed_ms = script.find_leader(|address, _| match &address[..1] {
        "a" => Node::Redirects(&B),
        "b" => Node::Redirects(&C),
        _ => leading(C),
    });
    assert_eq!((elapsed_ms, script.link.leader_endpoint()), (0, Some("c1")));
}

#[test]
fn idle_link_finds_a_moved_cell_through_the_nodes_of_another() {
    for (seed, is_silent) in (0..20).flat_map(|seed| [(seed, false), (seed, true)]) {
        let book = AddressBook::default();
        let mut idle = link_to(0, &A, &book, seed);
        idle.find_leader(|_, _| leading(A));
        idle.link.close();
        let moved = |address: &str, _| if address < "b" { Node::Redirects(&B) } else { leading(B) };
        link_to(1, &A, &book, seed).find_leader(moved);
        let elapsed_ms = idle.find_leader(|address, _| match &address[..1] {
            "a" if is_silent => Node::PoweredOff,
            "a" => Node::Stopped,
            "b" => Node::Redirects(&C),
            _ => leading(C),
        });
        assert!(elapsed_ms <= if is_silent { 2_000 } else { 10 + 20 + 40 }, "seed {seed}: {elapsed_ms} ms");
    }
}

#[test]
fn dead_group_delays_the_end_of_an_election_by_one_timeout_at_most() {
    let endpoints = ["b1", "a1", "a2", "a3", "a4", "a5", "c1", "c2", "c3", "c4", "c5"];
    for (seed, election_ms) in (0..10).flat_map(|seed| [100, 400, 900, 1_500].map(|ms| (seed, ms))) {
        for is_silent in [false, true] {
            let mut script = link_to(0, &endpoints, &AddressBook::default(), seed);
            script.find_leader(|_, _| leading(B));
            script.lose_connection();
            let elapsed_ms = script.find_leader(|address, ms| match &address[..1] {
                "b" => Node::Member { members: B, has_leader: ms >= election_ms },
                _ if is_silent => Node::PoweredOff,
                _ => Node::Stopped,
            });
            assert!(elapsed_ms <= election_ms + 1_000, "seed {seed}: {elapsed_ms} ms");
        }
    }
}

#[test]
fn first_connection_starts_at_the_node_that_answered_last() {
    let book = AddressBook::default();
    let endpoints = [A, B].concat();
    let network = |address: &str, _| if address < "b" { Node::PoweredOff } else { leading(B) };
    link_to(0, &endpoints, &book, 0).find_leader(network);
    assert_eq!(link_to(1, &endpoints, &book, 0).find_leader(network), 0);
}

#[test]
fn nodes_that_redirect_to_each_other_cause_backoff() {
    let mut script = link_to(0, &["a1", "b1"], &AddressBook::default(), 0);
    let elapsed_ms = script.find_leader(|address, ms| match address {
        _ if ms >= 5_000 => leading(C),
        "a1" => Node::Redirects(&["b1"]),
        _ => Node::Redirects(&["a1"]),
    });
    assert!(elapsed_ms < 6_000, "{elapsed_ms} ms");
}
