//! A link whose members are slow or silent, with scripted Hello replies. Node `n` has the address `n:1`.

mod groups;

use std::collections::BTreeMap;

use lockstep_wire::frame::{self, Header};
use lockstep_wire::hello::{Endpoint, Hello, Timing};
use lockstep_wire::reply::Reply;
use lockstep_wire::request::Request;
use lockstep_wire::{
    BootstrapId, CellId, Correlation, Epoch, Incarnation, Lineage, NodeId, Rows, Status, Term,
};

use super::*;

const MEMBERS: [&str; 3] = ["1:1", "2:1", "3:1"];
const ELECTION_MS: u32 = 200;
const REQUEST: Request<'static> = Request::Unwatch { watch: Correlation(1) };

fn reply(node: u16, leader: u16, term: u64) -> HelloReply<'static> {
    const ENDPOINTS: [Endpoint<'static>; 3] =
        [Endpoint(MEMBERS[0]), Endpoint(MEMBERS[1]), Endpoint(MEMBERS[2])];
    HelloReply {
        status: Status::Ok,
        detail: "",
        protocol: 1,
        node: NodeId(node),
        cluster: ClusterId([1; 16]),
        incarnation: Incarnation::default(),
        ttl_ms_min: 0,
        ttl_ms_max: 0,
        leader: NodeId(leader),
        leader_address: usize::from(leader).checked_sub(1).map_or("", |index| MEMBERS[index]),
        cells: 1,
        placement: lockstep_wire::Placement::default(),
        hosted: lockstep_wire::CellSet::default(),
        timing: Timing { election_ms_min: ELECTION_MS, ..Timing::default() },
        members: Rows::Slice(&ENDPOINTS),
        lineage: Lineage { epoch: Epoch(1), bootstrap_id: BootstrapId([1; 16]) },
        term: Term(term),
    }
}

/// A follower's reply once another node leads.
fn successor() -> HelloReply<'static> {
    HelloReply { leader: NodeId(4), leader_address: "4:1", ..reply(2, 0, 6) }
}

struct Script {
    link: Link<()>,
    now: Time,
    /// The address of each open connection.
    open: BTreeMap<ConnectionId, String>,
    /// The connections that the link has opened.
    dials: usize,
    /// Connections that await their Hello reply, and that the test has not seen yet.
    asked: VecDeque<ConnectionId>,
    /// The term that the latest Hello doubted.
    doubted: Option<Term>,
}

impl Script {
    fn new(config: ClientConfig, known: &KnownCell, target: Target) -> Script {
        let link = Link::new(&ClientConfig { first_endpoint: Some(0), ..config }, known, target, 0);
        Script { link, now: Time(0), open: BTreeMap::new(), dials: 0, asked: VecDeque::new(), doubted: None }
    }

    /// A link that has begun to connect to node 1.
    fn connecting(known: &KnownCell, target: Target) -> (Script, ConnectionId) {
        let config = ClientConfig::new(CellId(0), MEMBERS.map(str::to_owned).into(), "", 7);
        let mut script = Script::new(config, known, target);
        let (connection, _) = script.next_hello(0).unwrap();
        (script, connection)
    }

    /// A link to node 1, which leads in term 5.
    fn ready(known: &KnownCell, target: Target) -> Script {
        let (mut script, connection) = Script::connecting(known, target);
        script.answer(connection, &reply(1, 1, 5));
        assert!(script.link.is_ready());
        script
    }

    fn awaiting_reply() -> Script {
        let mut script = Script::ready(&KnownCell::default(), Target::Leader);
        script.send();
        script
    }

    fn current(&self) -> ConnectionId {
        self.link.dialer.member.as_ref().expect("the link is ready").connection
    }

    fn send(&mut self) -> Correlation {
        self.link.send(&REQUEST, ())
    }

    fn receive(&mut self, connection: ConnectionId, mut bytes: &[u8]) {
        self.link.read(connection, &mut ReadBuffer::default(), &mut bytes, self.now);
        self.flush();
    }

    fn reply_to(&mut self, correlation: Correlation) {
        let mut bytes = Vec::new();
        Reply::Done.encode(kind::UNWATCH, CellId(0), correlation, &mut bytes);
        self.receive(self.current(), &bytes);
    }

    fn answer(&mut self, connection: ConnectionId, reply: &HelloReply<'_>) {
        let head =
            Header { kind: kind::HELLO | kind::REPLY, cell: CellId(0), correlation: HELLO_CORRELATION };
        let mut bytes = Vec::new();
        frame::encode(&mut bytes, head, |out| reply.put(out));
        self.receive(connection, &bytes);
    }

    fn lose_connection(&mut self) {
        self.link.on_progress();
        self.link.on_disconnected(self.current(), "reset", self.now);
    }

    /// Executes the link's actions. Every connect succeeds at once.
    fn flush(&mut self) {
        self.link.connect_if(true, self.now);
        self.link.expect_replies(self.now);
        while let Some(action) = self.link.poll_action() {
            match action {
                Action::Connect { connection, endpoint } => {
                    self.dials += 1;
                    self.open.insert(connection, endpoint);
                    assert!(self.open.len() <= 3 + usize::from(self.link.is_ready()), "{:?}", self.open);
                    self.link.on_connected(connection, self.now);
                }
                Action::Send { connection, bytes } => {
                    let mut assembler = Assembler::default();
                    let frame = assembler.next(&mut &bytes[..], bytes.len()).unwrap().unwrap();
                    if frame.header.kind == kind::HELLO {
                        self.doubted = Hello::decode(frame.body).unwrap().awaits_leader;
                        self.asked.push_back(connection);
                    }
                }
                Action::Disconnect { connection } => {
                    self.open.remove(&connection);
                    self.asked.retain(|asked| *asked != connection);
                }
            }
        }
    }

    /// Runs the link until it sends a Hello, for at most `ms`.
    fn next_hello(&mut self, ms: u64) -> Option<(ConnectionId, String)> {
        let until = self.now.plus_ms(ms);
        for _ in 0..100 {
            self.flush();
            if let Some(connection) = self.asked.pop_front() {
                return Some((connection, self.open[&connection].clone()));
            }
            let Some(deadline) = self.link.deadline().filter(|at| *at <= until) else {
                self.now = until;
                return None;
            };
            self.now = self.now.max(deadline);
            self.link.on_tick(self.now);
        }
        panic!("the deadline does not advance");
    }

    /// Runs for `ms`. Node 1 still leads, and `is_answered` selects the Hellos that get a reply.
    fn run(&mut self, ms: u64, is_answered: impl Fn(ConnectionId, &str) -> bool) {
        let until = self.now.plus_ms(ms);
        while let Some((connection, address)) = self.next_hello(until.ms_since(self.now)) {
            if is_answered(connection, &address) {
                self.answer(connection, &reply(address[..1].parse().unwrap(), 1, 5));
            }
        }
    }
}

#[test]
fn silent_leader_is_left_for_a_later_term_at_once() {
    let mut script = Script::awaiting_reply();
    assert_eq!(script.next_hello(159), None);
    let (probe, address) = script.next_hello(41).expect("a probe before the election");
    assert!(address != "1:1" && script.link.is_ready());
    assert_eq!(script.doubted, Some(Term(5)));
    script.answer(probe, &successor());
    assert_eq!(script.next_hello(0).unwrap().1, "4:1");
}

#[test]
fn probe_that_reaches_the_new_leader_becomes_the_connection() {
    let mut script = Script::awaiting_reply();
    let (probe, _) = script.next_hello(200).unwrap();
    script.answer(probe, &reply(2, 2, 6));
    assert_eq!((script.current(), script.dials, script.open.len()), (probe, 2, 1));
    let events: Vec<_> = std::iter::from_fn(|| script.link.poll_event()).collect();
    assert_eq!(format!("{events:?}"), "[Ready, Lost([()]), Ready]");
}

#[test]
fn no_other_answer_costs_the_connection() {
    let later = successor();
    for answer in [
        reply(2, 1, 5),
        reply(2, 3, 4),
        reply(2, 2, 4),
        reply(2, 0, 6),
        reply(2, 1, 6),
        HelloReply { status: Status::Denied, ..later },
        HelloReply { cluster: ClusterId([2; 16]), ..later },
        HelloReply { lineage: Lineage { epoch: Epoch(1), bootstrap_id: BootstrapId([2; 16]) }, ..later },
    ] {
        let mut script = Script::awaiting_reply();
        let connection = script.current();
        let (probe, _) = script.next_hello(200).unwrap();
        script.answer(probe, &answer);
        assert_eq!(script.current(), connection, "{answer:?}");
    }
}

#[test]
fn only_a_missing_first_reply_is_silence() {
    let mut script = Script::ready(&KnownCell::default(), Target::Leader);
    assert_eq!(script.next_hello(60_000), None);
    let requests: Vec<_> = (0..10).map(|_| script.send()).collect();
    for correlation in requests {
        assert_eq!(script.next_hello(150), None);
        script.reply_to(correlation);
    }
    assert_eq!(script.next_hello(60_000), None, "the requests are still in flight, like queued acquires");
}

#[test]
fn leader_that_is_always_slow_causes_few_probes() {
    let mut script = Script::ready(&KnownCell::default(), Target::Leader);
    let mut probes = 0;
    while script.now < Time(0).plus_ms(60_000) {
        let correlation = script.send();
        probes += usize::from(script.next_hello(300).is_some());
        script.reply_to(correlation);
    }
    assert!((10..=27).contains(&probes), "{probes} probes");
    script.next_hello(11_000);
    script.send();
    let (probe, _) = script.next_hello(200).unwrap();
    script.answer(probe, &reply(2, 1, 5));
    assert!(script.next_hello(500).is_some(), "the pause is short again");
}

#[test]
fn election_is_awaited_on_one_connection() {
    let mut script = Script::awaiting_reply();
    let (probe, _) = script.next_hello(200).unwrap();
    for _ in 0..5 {
        assert_eq!(script.next_hello(100), None);
        script.answer(probe, &reply(2, 0, 6));
        assert_eq!(script.next_hello(80).unwrap().0, probe);
    }
    // Without the delay, the member expects no leader.
    script.answer(probe, &reply(2, 0, 6));
    assert_ne!(script.next_hello(0).unwrap().0, probe);
}

#[test]
fn first_connection_waits_a_second_for_a_silent_endpoint() {
    let (mut script, first) = Script::connecting(&KnownCell::default(), Target::Leader);
    assert_eq!(script.next_hello(999), None);
    let (second, _) = script.next_hello(1).unwrap();
    script.answer(second, &successor());
    assert_eq!(script.next_hello(0).unwrap().1, "4:1");
    assert!(!script.open.contains_key(&first));
}

#[test]
fn reconnect_keeps_its_place_in_the_queue_of_a_slow_leader() {
    for (wait_ms, dials_max) in [(1_100, 1), (2_400, 1), (4_900, 2), (30_000, 8)] {
        for are_followers_slow in [false, true] {
            let mut script = Script::ready(&KnownCell::default(), Target::Leader);
            script.lose_connection();
            script.dials = 0;
            let (first, address) = script.next_hello(0).unwrap();
            assert_eq!(address, "1:1");
            script.run(wait_ms, |_, address| address != "1:1" && !are_followers_slow);
            script.answer(first, &reply(1, 1, 5));
            assert_eq!((script.current(), script.open.len()), (first, 1));
            assert!(script.dials <= dials_max, "{} connections in {wait_ms} ms", script.dials);
            script.send();
            assert_eq!(script.next_hello(1_000), None, "the attach may be slow too");
        }
    }
}

#[test]
fn attempt_whose_path_has_failed_is_overtaken() {
    for target in [Target::Leader, Target::Pinned] {
        let (mut script, dead) = Script::connecting(&KnownCell::default(), target);
        script.run(6_000, |connection, _| connection != dead);
        assert_ne!(script.current(), dead);
    }
}

#[test]
fn attempt_outlasts_the_call_that_needed_it() {
    let (mut script, connection) = Script::connecting(&KnownCell::default(), Target::Leader);
    script.now = script.now.plus_ms(15_000);
    script.link.connect_if(false, script.now);
    assert!(script.link.poll_action().is_none() && script.link.deadline() > Some(script.now));
    script.answer(connection, &reply(1, 1, 5));
    assert_eq!(script.current(), connection);
}

#[test]
fn dead_path_is_replaced_after_the_silence_timeout() {
    let mut script = Script::awaiting_reply();
    let dead = script.current();
    script.run(2_499, |connection, _| connection != dead);
    assert_eq!(script.current(), dead);
    script.run(2, |connection, _| connection != dead);
    assert!(script.current() != dead && script.link.endpoint() == Some("1:1"));
}

#[test]
fn connection_that_answers_before_its_replacement_is_kept() {
    let mut script = Script::ready(&KnownCell::default(), Target::Leader);
    let (connection, request) = (script.current(), script.send());
    script.run(20_000, |_, address| address != "1:1");
    assert!(script.link.is_ready() && !script.link.is_responsive());
    script.reply_to(request);
    assert!(script.link.is_responsive());
    assert_eq!((script.current(), script.open.len()), (connection, 1));
}

#[test]
fn slow_request_never_costs_a_connection_that_answers_pings() {
    let mut script = Script::awaiting_reply();
    let connection = script.current();
    script.run(120_000, |_, _| true);
    assert_eq!(script.current(), connection);
}

#[test]
fn ping_reveals_that_an_idle_member_no_longer_leads() {
    let mut script = Script::ready(&KnownCell::default(), Target::Leader);
    script.link.ping(script.now);
    let (connection, _) = script.next_hello(0).unwrap();
    script.answer(connection, &reply(1, 3, 6));
    assert_eq!(script.next_hello(0).unwrap().1, "3:1");
}

#[test]
fn members_that_name_each_other_cause_backoff() {
    let (mut script, mut connection) = Script::connecting(&KnownCell::default(), Target::Leader);
    for _ in 0..40 {
        let node = script.open[&connection][..1].parse().unwrap();
        script.answer(connection, &reply(node, node % 3 + 1, 5));
        connection = script.next_hello(1_000).unwrap().0;
    }
    assert!(script.now > Time(0).plus_ms(5_000));
}

#[test]
fn idle_links_to_the_silent_member_follow_unless_pinned() {
    let known = KnownCell::default();
    let [mut busy, mut idle, mut watch, mut pinned] =
        [Target::Leader, Target::Leader, Target::AnyMember, Target::Pinned]
            .map(|it| Script::ready(&known, it));
    busy.send();
    let (probe, _) = busy.next_hello(200).unwrap();
    busy.answer(probe, &successor());
    assert_eq!(idle.next_hello(0).unwrap().1, "4:1");
    assert_ne!(watch.next_hello(0).unwrap().1, "1:1");
    pinned.send();
    pinned.run(60_000, |_, _| true);
    assert_eq!(pinned.dials, 1);
}
