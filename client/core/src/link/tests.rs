//! A link whose members are slow or silent, with scripted replies. Node `n` has the address `n:1`.

mod budget;
mod groups;

use std::collections::BTreeMap;

use lockstep_wire::frame::{self, Header};
use lockstep_wire::hello::{Endpoint, Timing};
use lockstep_wire::reply::{LeaderView, Rejection, Reply};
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

struct Script {
    link: Link<()>,
    now: Time,
    /// The address of each open connection.
    open: BTreeMap<ConnectionId, String>,
    /// The connections that the link has opened.
    dials: usize,
    /// Connections that have sent a Hello or an `OpenStream`, and that the test has not seen yet.
    asked: VecDeque<ConnectionId>,
    /// Those frames, until they are answered.
    questions: Vec<(ConnectionId, Header)>,
}

impl Script {
    fn new(config: ClientConfig, known: &KnownCell, target: Target) -> Script {
        let link = Link::new(&ClientConfig { first_endpoint: Some(0), ..config }, known, target, 0);
        Script {
            link,
            now: Time(0),
            open: BTreeMap::new(),
            dials: 0,
            asked: VecDeque::new(),
            questions: Vec::new(),
        }
    }

    /// A link that has begun to connect to node 1.
    fn connecting(known: &KnownCell, target: Target) -> (Script, ConnectionId) {
        let config = ClientConfig::new(CellId(0), MEMBERS.map(str::to_owned).into(), "", 7);
        let mut script = Script::new(config, known, target);
        let (connection, _) = script.next_question(0).unwrap();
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
        self.answer_hello(connection, reply);
        let HelloReply { leader: node, term, lineage, leader_address: address, .. } = *reply;
        if node == NodeId(0) {
            self.answer_stream(connection, &Reply::Rejected(Rejection::new(Status::NoQuorum, "")));
        } else {
            self.answer_stream(connection, &Reply::StreamOpened(LeaderView { node, term, lineage, address }));
        }
    }

    fn take_question(&mut self, connection: ConnectionId, kind: u16) -> Option<Header> {
        self.questions
            .extract_if(.., |(on, head)| *on == connection && head.kind == kind)
            .last()
            .map(|(_, head)| head)
    }

    fn answer_hello(&mut self, connection: ConnectionId, reply: &HelloReply<'_>) {
        let Some(head) = self.take_question(connection, kind::HELLO) else { return };
        let mut bytes = Vec::new();
        frame::encode(&mut bytes, Header { kind: kind::HELLO | kind::REPLY, ..head }, |out| reply.put(out));
        self.receive(connection, &bytes);
    }

    fn answer_stream(&mut self, connection: ConnectionId, reply: &Reply<'_>) {
        let Some(head) = self.take_question(connection, kind::OPEN_STREAM) else { return };
        let mut bytes = Vec::new();
        reply.encode(head.kind, head.cell, head.correlation, &mut bytes);
        self.receive(connection, &bytes);
    }

    fn notify(&mut self, event: &ServerEvent<'_>) {
        let mut bytes = Vec::new();
        event.encode(CellId(0), &mut bytes);
        self.receive(self.current(), &bytes);
    }

    fn reset(&mut self) {
        let stream = self.link.dialer.member.as_ref().unwrap().stream.as_ref().unwrap().number;
        self.notify(&ServerEvent::Reset { stream });
    }

    /// Like [`Script::next_question`], but ignores the pings.
    fn next_attempt(&mut self, ms: u64) -> Option<(ConnectionId, String)> {
        let until = self.now.plus_ms(ms);
        let current = self.current();
        std::iter::from_fn(|| self.next_question(until.ms_since(self.now))).find(|(id, _)| *id != current)
    }

    /// A link whose only endpoint leads to node 2, while node 1 leads.
    fn through(endpoint: &str, prefer_leader: bool) -> Script {
        let config =
            ClientConfig { prefer_leader, ..ClientConfig::new(CellId(0), vec![endpoint.to_owned()], "", 7) };
        let mut script = Script::new(config, &KnownCell::default(), Target::Leader);
        let (connection, _) = script.next_question(0).unwrap();
        script.answer(connection, &reply(2, 1, 5));
        script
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
                    assert!(self.open.len() <= 7 + usize::from(self.link.is_ready()), "{:?}", self.open);
                    self.link.on_connected(connection);
                }
                Action::Send { connection, bytes } => {
                    let mut assembler = Assembler::default();
                    let mut rest = &bytes[..];
                    let before = self.questions.len();
                    while let Some(frame) = assembler.next(&mut rest, bytes.len()).unwrap() {
                        if matches!(frame.header.kind, kind::HELLO | kind::OPEN_STREAM) {
                            self.questions.push((connection, frame.header));
                        }
                    }
                    if self.questions.len() > before {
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

    /// Runs the link until it sends a Hello or an `OpenStream`, for at most `ms`.
    fn next_question(&mut self, ms: u64) -> Option<(ConnectionId, String)> {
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

    /// Runs for `ms`. Node 1 still leads, and `is_answered` selects the connections that get a reply.
    fn run(&mut self, ms: u64, is_answered: impl Fn(ConnectionId, &str) -> bool) {
        let until = self.now.plus_ms(ms);
        while let Some((connection, address)) = self.next_question(until.ms_since(self.now)) {
            if is_answered(connection, &address) {
                self.answer(connection, &reply(address[..1].parse().unwrap(), 1, 5));
            }
        }
    }
}

#[test]
fn leader_change_needs_no_handshake() {
    let mut script = Script::through("2:1", false);
    let connection = script.current();
    script.send();
    // The leader is frozen, so only the member answers the pings.
    while let Some((asked, _)) = script.next_question(200) {
        script.answer_hello(asked, &reply(2, 0, 5));
    }
    script.reset();
    assert_eq!(script.next_question(0).unwrap().0, connection);
    script.answer_stream(connection, &Reply::Rejected(Rejection::new(Status::NotLeader, "")));
    assert_eq!(script.next_question(10).unwrap().0, connection);
    script.answer(connection, &reply(2, 3, 6));
    assert_eq!((script.dials, script.link.leader_endpoint()), (1, Some("3:1")));
    let events: Vec<_> = std::iter::from_fn(|| script.link.poll_event()).collect();
    assert_eq!(format!("{events:?}"), "[Ready, Lost([()]), Ready]");
}

#[test]
fn member_that_ignores_its_ping_is_left_once_another_stream_opens() {
    let mut script = Script::awaiting_reply();
    let silent = script.current();
    assert_eq!(script.next_question(79), None);
    assert_eq!(script.next_question(1).unwrap().0, silent);
    assert_eq!(script.next_question(79), None);
    let (other, address) = script.next_question(41).expect("an attempt before the election");
    script.answer_hello(other, &reply(2, 1, 5));
    assert!(address != "1:1" && script.current() == silent);
    script.answer(other, &reply(2, 1, 5));
    assert_eq!((script.current(), script.open.len()), (other, 1));
}

#[test]
fn member_that_cannot_reach_the_leader_is_left_after_the_silence_timeout() {
    let mut script = Script::through("2:1", false);
    script.send();
    while script.dials == 1 {
        let (asked, _) = script.next_question(2_500).unwrap();
        script.answer_hello(asked, &reply(2, 1, 5));
    }
    assert_eq!(script.now, Time(0).plus_ms(2_500));
}

#[test]
fn cut_off_member_or_leader_causes_another_attempt_but_keeps_its_connection() {
    for is_reset in [false, true] {
        let mut script = Script::awaiting_reply();
        if is_reset {
            script.reset();
        }
        let (first, _) = script.next_question(80).unwrap();
        script.answer(first, &reply(1, 0, 5));
        assert_ne!(script.next_question(40).unwrap().0, first);
        script.run(200, |connection, _| connection == first);
        assert_eq!((script.current(), script.open.len()), (first, 1));
    }
}

#[test]
fn no_other_answer_costs_the_connection() {
    let later = reply(2, 2, 6);
    let other_lineage =
        HelloReply { lineage: Lineage { epoch: Epoch(1), bootstrap_id: BootstrapId([2; 16]) }, ..later };
    for (member, leader) in [
        (later, reply(2, 0, 6)),
        (HelloReply { status: Status::Denied, ..later }, later),
        (HelloReply { cluster: ClusterId([2; 16]), ..later }, later),
        (other_lineage, later),
        (HelloReply { lineage: Lineage::default(), ..later }, other_lineage),
    ] {
        let mut script = Script::awaiting_reply();
        let connection = script.current();
        let (other, _) = script.next_attempt(200).unwrap();
        script.answer_hello(other, &member);
        script.answer(other, &leader);
        assert_eq!(script.current(), connection, "{member:?} {leader:?}");
    }
}

#[test]
fn only_a_missing_first_reply_is_silence() {
    let mut script = Script::ready(&KnownCell::default(), Target::Leader);
    assert_eq!(script.next_question(60_000), None);
    let requests: Vec<_> = (0..10).map(|_| script.send()).collect();
    for correlation in requests {
        assert_eq!(script.next_question(75), None);
        script.reply_to(correlation);
    }
    assert_eq!(script.next_question(60_000), None, "the requests are still in flight, like queued acquires");
}

#[test]
fn member_that_is_always_slow_causes_few_attempts() {
    let mut script = Script::ready(&KnownCell::default(), Target::Leader);
    while script.now < Time(0).plus_ms(60_000) {
        let correlation = script.send();
        script.next_attempt(300);
        script.reply_to(correlation);
    }
    assert!(script.dials <= 5, "{} dials", script.dials);
    script.next_question(60_000);
    script.send();
    assert!(script.next_attempt(200).is_some(), "the link has earned another attempt");
}

#[test]
fn stopping_member_serves_until_another_does() {
    let mut script = Script::ready(&KnownCell::default(), Target::Leader);
    let stopping = script.current();
    script.notify(&ServerEvent::ShuttingDown);
    let (other, _) = script.next_question(0).unwrap();
    // Neither a new stream nor a reply ends the move.
    script.reset();
    script.run(15_000, |connection, _| connection == stopping);
    let correlation = script.send();
    script.reply_to(correlation);
    assert_eq!(script.current(), stopping);
    script.answer(other, &reply(2, 2, 6));
    assert_eq!((script.current(), script.open.len()), (other, 1));
}

#[test]
fn preferred_leader_is_used_only_if_it_is_reachable() {
    for (prefer_leader, is_reachable, expected) in
        [(false, true, "2:1"), (true, false, "2:1"), (true, true, "1:1")]
    {
        let mut script = Script::through("2:1", prefer_leader);
        script.run(70_000, |_, _| is_reachable);
        assert_eq!(script.link.endpoint(), Some(expected));
        assert!(script.dials <= 8, "{} dials", script.dials);
    }
}

#[test]
fn unreachable_members_do_not_delay_the_only_reachable_address() {
    for endpoint in ["balancer:1", "2:1"] {
        let mut script = Script::through(endpoint, false);
        script.lose_connection();
        while !script.link.is_ready() {
            let (connection, address) = script.next_question(1_000).unwrap();
            if address == endpoint && script.now < Time(0).plus_ms(4_000) {
                script.link.on_disconnected(connection, "refused", script.now);
            } else if address == endpoint {
                script.answer(connection, &reply(2, 1, 5));
            }
        }
        assert!(script.now <= Time(0).plus_ms(5_000), "{endpoint}: {:?}", script.now);
    }
}

#[test]
fn balancer_is_dialed_again_while_it_leads_to_a_frozen_node() {
    let mut script = Script::through("balancer:1", false);
    script.send();
    let attempts = std::iter::from_fn(|| script.next_attempt(2_000));
    let dials: Vec<_> = attempts.filter(|(_, address)| address == "balancer:1").take(6).collect();
    // The fifth has had to wait in a queue.
    let (fifth, _) = dials[4];
    script.answer(fifth, &reply(3, 1, 5));
    assert!(script.current() == fifth && script.now <= Time(0).plus_ms(3_700), "{:?}", script.now);
}

#[test]
fn balancer_is_dialed_again_while_it_leads_to_a_removed_node() {
    let mut script = Script::through("balancer:1", false);
    script.lose_connection();
    for second in 0..8 {
        let mut questions = std::iter::from_fn(|| script.next_question(1_000));
        let (connection, _) = questions.find(|(_, address)| address == "balancer:1").unwrap();
        assert!(script.now <= Time(0).plus_ms(second * 1_000), "{:?}", script.now);
        script.answer_hello(connection, &HelloReply { status: Status::NotHosted, ..reply(2, 0, 5) });
    }
}

#[test]
fn redirect_outranks_the_other_configured_endpoints() {
    let endpoints = ["old-a:1", "old-b:1", "old-c:1"].map(str::to_owned).to_vec();
    let config = ClientConfig::new(CellId(0), endpoints, "", 7);
    let mut script = Script::new(config, &KnownCell::default(), Target::Leader);
    let (first, _) = script.next_question(0).unwrap();
    script.answer_hello(first, &HelloReply { status: Status::NotHosted, ..reply(9, 0, 5) });
    let (_, second) = script.next_question(0).unwrap();
    assert!(!second.starts_with("old"), "{second}");
}

#[test]
fn member_that_may_not_forward_names_the_leader() {
    let (mut script, first) = Script::connecting(&KnownCell::default(), Target::Leader);
    script.answer_hello(first, &reply(1, 3, 5));
    let rejection = Rejection { leader_address: "3:1", ..Rejection::new(Status::Denied, "") };
    script.answer_stream(first, &Reply::Rejected(rejection));
    assert_eq!(script.next_question(0).unwrap().1, "3:1");
}

#[test]
fn first_connection_waits_a_second_for_a_silent_endpoint() {
    let (mut script, first) = Script::connecting(&KnownCell::default(), Target::Leader);
    assert_eq!(script.next_question(999), None);
    let (second, _) = script.next_question(1).unwrap();
    script.answer(second, &reply(2, 3, 6));
    assert!(script.current() == second && !script.open.contains_key(&first));
}

#[test]
fn reconnect_keeps_its_place_in_the_queue_of_a_slow_member() {
    for (wait_ms, dials_max) in [(1_100, 1), (2_400, 1), (4_900, 2), (30_000, 8)] {
        let mut script = Script::ready(&KnownCell::default(), Target::Leader);
        script.lose_connection();
        script.dials = 0;
        let (first, address) = script.next_question(0).unwrap();
        assert_eq!(address, "1:1");
        script.run(wait_ms, |_, _| false);
        script.answer(first, &reply(1, 1, 5));
        assert_eq!((script.current(), script.open.len()), (first, 1));
        assert!(script.dials <= dials_max, "{} connections in {wait_ms} ms", script.dials);
        script.send();
        assert_eq!(script.next_attempt(1_000), None, "the attach may be slow too");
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
fn dead_path_to_the_only_reachable_member_is_replaced() {
    let mut script = Script::awaiting_reply();
    let dead = script.current();
    script.run(2_700, |connection, address| connection != dead && address == "1:1");
    assert_ne!(script.current(), dead);
}

#[test]
fn connection_that_answers_before_its_replacement_is_kept() {
    let mut script = Script::ready(&KnownCell::default(), Target::Leader);
    let connection = script.current();
    let request = script.send();
    script.run(20_000, |_, _| false);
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
    assert_eq!((script.current(), script.dials), (connection, 1));
}

#[test]
fn outage_causes_few_handshakes() {
    let mut script = Script::ready(&KnownCell::default(), Target::Leader);
    script.reset();
    while script.now < Time(0).plus_ms(120_000) {
        let (connection, address) = script.next_question(1_000).unwrap();
        script.answer(connection, &reply(address[..1].parse().unwrap(), 0, 5));
    }
    assert_eq!(script.dials, MEMBERS.len());
}

#[test]
fn idle_links_test_their_own_members_when_another_link_waits() {
    let known = KnownCell::default();
    let [mut busy, mut idle, mut watch] =
        [Target::Leader, Target::Leader, Target::AnyMember].map(|it| Script::ready(&known, it));
    busy.send();
    busy.next_question(80).unwrap();
    assert_ne!(idle.next_attempt(120).unwrap().1, "1:1");
    let (pinged, _) = watch.next_question(0).unwrap();
    watch.answer(pinged, &reply(1, 0, 5));
    assert_eq!(watch.next_question(60_000), None, "an election costs no watch its connection");
}
