//! A link whose member goes silent, with scripted Hello replies. Node `n` has the address `n:1`.

mod groups;

use lockstep_wire::frame::{self, Header};
use lockstep_wire::hello::{Endpoint, Hello, Timing};
use lockstep_wire::reply::Reply;
use lockstep_wire::request::Request;
use lockstep_wire::{BootstrapId, CellId, Correlation, Epoch, Incarnation, Lineage, Rows, Term};

use super::*;
use crate::core::config::ClientConfig;
use crate::core::link::{KnownCell, ReadBuffer};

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
}

impl Script {
    /// A link that has begun to connect to node 1.
    fn connecting(known: &KnownCell, target: Target) -> (Script, ConnectionId) {
        let config = ClientConfig::new(CellId(0), MEMBERS.map(str::to_owned).into(), "", 7);
        let link = Link::new(&ClientConfig { first_endpoint: Some(0), ..config }, known, target, 0);
        let mut script = Script { link, now: Time(0) };
        let (connection, _) = script.next_connect(0).unwrap();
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

    fn send(&mut self) -> Correlation {
        self.link.send(&REQUEST, (), Time::NEVER)
    }

    fn receive(&mut self, connection: ConnectionId, mut bytes: &[u8]) {
        self.link.read(connection, &mut ReadBuffer::default(), &mut bytes, self.now);
    }

    fn reply_to(&mut self, correlation: Correlation) {
        let mut bytes = Vec::new();
        Reply::Done.encode(kind::UNWATCH, CellId(0), correlation, &mut bytes);
        self.receive(self.link.connection, &bytes);
    }

    /// Accepts a connection and answers its Hello. Returns the term that the Hello doubts.
    fn answer(&mut self, connection: ConnectionId, reply: &HelloReply<'_>) -> Option<Term> {
        self.link.on_connected(connection, self.now);
        let Some(Action::Send { bytes, .. }) = self.link.poll_action() else { panic!("no Hello") };
        let mut assembler = Assembler::default();
        let hello = assembler.next(&mut &bytes[..], bytes.len()).unwrap().unwrap();
        let mut out = Vec::new();
        frame::encode(&mut out, Header { kind: kind::HELLO | kind::REPLY, ..hello.header }, |out| {
            reply.put(out)
        });
        self.receive(connection, &out);
        Hello::decode(hello.body).unwrap().awaits_leader
    }

    /// Runs the link until it connects, for at most `ms`.
    fn next_connect(&mut self, ms: u64) -> Option<(ConnectionId, String)> {
        let until = self.now.plus_ms(ms);
        for _ in 0..100 {
            self.link.connect_if(true, self.now);
            self.link.expect_replies(self.now);
            while let Some(action) = self.link.poll_action() {
                if let Action::Connect { connection, endpoint } = action {
                    return Some((connection, endpoint));
                }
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
}

#[test]
fn silent_leader_is_left_for_a_later_term_at_once() {
    let mut script = Script::awaiting_reply();
    assert_eq!(script.next_connect(159), None);
    let (probe, endpoint) = script.next_connect(41).expect("a probe before the election");
    assert!(endpoint != "1:1" && script.link.is_ready());
    assert_eq!(script.answer(probe, &reply(2, 3, 6)), Some(Term(5)));
    assert_eq!(script.next_connect(0).unwrap().1, "3:1");
}

#[test]
fn silent_leader_is_no_longer_avoided_once_it_is_elected_again() {
    let mut script = Script::awaiting_reply();
    let (probe, _) = script.next_connect(200).unwrap();
    script.answer(probe, &reply(2, 3, 6));
    let (connection, _) = script.next_connect(0).unwrap();
    script.answer(connection, &reply(3, 3, 6));
    script.link.on_progress();
    script.link.on_disconnected(connection, "reset", script.now);
    let (connection, _) = script.next_connect(0).unwrap();
    script.answer(connection, &reply(2, 1, 7));
    assert_eq!(script.next_connect(0).expect("the hint is followed at once").1, "1:1");
}

#[test]
fn no_other_answer_costs_the_connection() {
    let later = reply(2, 3, 6);
    for answer in [
        reply(2, 1, 5),
        reply(2, 3, 4),
        reply(2, 0, 6),
        reply(2, 1, 6),
        HelloReply { status: Status::Denied, ..later },
        HelloReply { cluster: ClusterId([2; 16]), ..later },
        HelloReply { lineage: Lineage { epoch: Epoch(1), bootstrap_id: BootstrapId([2; 16]) }, ..later },
    ] {
        let mut script = Script::awaiting_reply();
        let (probe, _) = script.next_connect(200).unwrap();
        script.answer(probe, &answer);
        assert!(
            matches!(script.link.poll_action(), Some(Action::Disconnect { connection }) if connection == probe)
        );
        assert!(script.next_connect(0).is_none() && script.link.is_ready(), "{answer:?}");
    }
}

#[test]
fn only_a_missing_first_reply_is_silence() {
    let mut script = Script::ready(&KnownCell::default(), Target::Leader);
    assert_eq!(script.next_connect(60_000), None);
    let requests: Vec<_> = (0..10).map(|_| script.send()).collect();
    for correlation in requests {
        assert_eq!(script.next_connect(150), None);
        script.reply_to(correlation);
    }
    assert_eq!(script.next_connect(60_000), None, "the requests are still in flight, like queued acquires");
}

#[test]
fn leader_that_is_always_slow_causes_few_probes() {
    let mut script = Script::ready(&KnownCell::default(), Target::Leader);
    let mut probes = 0;
    while script.now < Time(0).plus_ms(60_000) {
        let correlation = script.send();
        probes += usize::from(script.next_connect(300).is_some());
        script.reply_to(correlation);
    }
    assert!((10..=27).contains(&probes), "{probes} probes");
    script.next_connect(11_000);
    script.send();
    let (probe, _) = script.next_connect(200).unwrap();
    script.link.on_disconnected(probe, "refused", script.now);
    assert!(script.next_connect(100).is_some(), "the pause is short again");
}

#[test]
fn client_that_was_paused_reads_before_it_probes() {
    let mut script = Script::awaiting_reply();
    assert_eq!(script.next_connect(0), None);
    script.now = script.now.plus_ms(300);
    assert_eq!(script.next_connect(0), None);
    assert!(script.next_connect(100).is_some());
}

#[test]
fn slow_answer_without_a_leader_is_followed_by_another_probe() {
    let mut script = Script::awaiting_reply();
    let (probe, _) = script.next_connect(200).unwrap();
    assert_eq!(script.next_connect(300), None);
    script.answer(probe, &reply(2, 0, 6));
    assert!(script.next_connect(0).is_some());
}

#[test]
fn first_connection_does_not_wait_for_a_silent_endpoint() {
    let (mut script, _) = Script::connecting(&KnownCell::default(), Target::Leader);
    let (probe, _) = script.next_connect(ELECTION_MS_ASSUMED).unwrap();
    script.answer(probe, &reply(2, 3, 6));
    assert_eq!(script.next_connect(0).unwrap().1, "3:1");
}

#[test]
fn idle_links_to_the_silent_member_follow_unless_pinned() {
    let known = KnownCell::default();
    let [mut busy, mut idle, mut watch, mut pinned] =
        [Target::Leader, Target::Leader, Target::AnyMember, Target::Pinned]
            .map(|it| Script::ready(&known, it));
    busy.send();
    let (probe, _) = busy.next_connect(200).unwrap();
    busy.answer(probe, &reply(2, 3, 6));
    assert_eq!(idle.next_connect(0).unwrap().1, "3:1");
    assert_ne!(watch.next_connect(0).unwrap().1, "1:1");
    pinned.send();
    assert_eq!(pinned.next_connect(60_000), None);
}
