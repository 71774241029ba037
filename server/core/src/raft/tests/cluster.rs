//! A test cluster of real Raft nodes on a simulated network, disk and clock.
//!
//! A seed determines the whole run. A crash loses only unconfirmed writes. [`super::oracle`] checks every
//! step.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use lockstep_wire::frame::Assembler;
use lockstep_wire::limit::PEER_FRAME_BYTES_MAX;
use lockstep_wire::peer::{Heartbeat, PeerMessage};
use lockstep_wire::rng::Rng;
use lockstep_wire::{BootstrapId, CellId, FeatureLevel, Levels, LogIndex, NodeId, RoundId, Term};

use super::super::{Raft, RaftConfig, RaftEvent, Restored, Urgency};
use super::member::{Disk, Member};
use super::oracle::Oracle;
use super::slow_links::BulkLane;
use super::trace::{describe, describe_heartbeat, describe_record};
use crate::{AppendId, Effect, Effects, Lane, LogRead, RecordKind, Report, Span, Time};

pub(super) const CELL: CellId = CellId(7);
pub(super) const SECOND: Span = Span::from_ms(1_000);
pub(super) const HEARTBEAT: Span = Span::from_ms(50);
pub(super) const ELECTION_MIN: Span = Span::from_ms(500);
pub(super) const ELECTION_MAX: Span = Span::from_ms(1_000);
const LATENCY: Span = Span(200_000);

/// Per-message fault probabilities, in percent.
#[derive(Clone, Copy, Default)]
pub(super) struct Faults {
    pub(super) drop: u64,
    pub(super) duplicate: u64,
    pub(super) delay: u64,
}

enum Event {
    Frame { from: NodeId, to: NodeId, link: u64, bytes: Vec<u8> },
    Heartbeat { from: NodeId, to: NodeId, link: u64, heartbeat: Heartbeat },
    Disk { node: NodeId, generation: u64, append: AppendId, records: usize },
    LogRead { node: NodeId, generation: u64, first: LogIndex, last: LogIndex, bytes_max: usize },
    LinkUp { node: NodeId, peer: NodeId, link: u64 },
    LinkDown { node: NodeId, peer: NodeId, link: u64, is_refused: bool },
}

impl Event {
    /// The node that receives the event.
    fn node(&self) -> NodeId {
        match self {
            Event::Frame { to, .. } | Event::Heartbeat { to, .. } => *to,
            Event::Disk { node, .. }
            | Event::LogRead { node, .. }
            | Event::LinkUp { node, .. }
            | Event::LinkDown { node, .. } => *node,
        }
    }
}

pub(super) struct Cluster {
    pub(super) now: Time,
    pub(super) members: Vec<Member>,
    /// Number of initial members.
    pub(super) initial_count: u16,
    /// Initial members that were wrongly told to join.
    pub(super) misconfigured: BTreeSet<NodeId>,
    pub(super) faults: Faults,
    /// The delay of every message, unless there are `faults`.
    pub(super) latency: Span,
    /// The lanes with limited bandwidth, by receiver.
    pub(super) slow_lanes: BTreeMap<NodeId, BulkLane>,
    pub(super) rng: Rng,
    pub(super) cache_bytes_max: usize,
    pub(super) inflight_bytes_max: usize,
    pub(super) rebalance_delay: Span,
    /// Directed `(from, to)` pairs that drop all packets.
    pub(super) cut: BTreeSet<(NodeId, NodeId)>,
    /// `(sender, frame kind)` pairs to drop.
    pub(super) muted: BTreeSet<(NodeId, u16)>,
    pub(super) trace: Option<String>,
    pub(super) trace_heartbeats: bool,
    queue: BTreeMap<(Time, u64), Event>,
    sequence: u64,
    links: BTreeMap<(NodeId, NodeId), u64>,
    pub(super) oracle: Oracle,
    fx: Effects,
}

impl Cluster {
    /// Members 1 to `count`, not started.
    pub(super) fn new(count: u16, seed: u64) -> Cluster {
        Cluster {
            now: Time(0),
            members: (1..=count).map(Member::new).collect(),
            initial_count: count,
            misconfigured: BTreeSet::new(),
            faults: Faults::default(),
            rng: Rng::new(seed + 1),
            cache_bytes_max: 1 << 20,
            inflight_bytes_max: 64 << 10,
            rebalance_delay: Span(0),
            cut: BTreeSet::new(),
            muted: BTreeSet::new(),
            trace: None,
            latency: LATENCY,
            slow_lanes: BTreeMap::new(),
            trace_heartbeats: false,
            queue: BTreeMap::new(),
            sequence: 0,
            links: BTreeMap::new(),
            oracle: Oracle::default(),
            fx: Effects::new(),
        }
    }

    /// A bootstrapped cluster with a serving leader.
    pub(super) fn serving(count: u16, seed: u64) -> Cluster {
        let mut cluster = Cluster::new(count, seed);
        cluster.start_all();
        cluster.run_until_serving(Span::from_ms(5_000));
        cluster.run_for(Span::from_ms(60));
        cluster
    }

    /// Starts a joining node without adding it to the membership.
    pub(super) fn add_node(&mut self) -> NodeId {
        let member = Member::new(u16::try_from(self.members.len()).unwrap() + 1);
        let node = member.node;
        self.members.push(member);
        self.start(node);
        node
    }

    pub(super) fn start_all(&mut self) {
        for node in self.nodes() {
            self.start(node);
        }
    }

    pub(super) fn nodes(&self) -> Vec<NodeId> {
        self.members.iter().map(|member| member.node).collect()
    }

    pub(super) fn member(&mut self, node: u16) -> &mut Member {
        &mut self.members[usize::from(node) - 1]
    }

    pub(super) fn raft(&self, node: u16) -> &Raft {
        self.members[usize::from(node) - 1].raft.as_ref().expect("the member is running")
    }

    /// Starts a member from its disk and links it to the running members.
    pub(super) fn start(&mut self, node: NodeId) {
        let members: Vec<NodeId> = (1..=self.initial_count).map(NodeId).collect();
        let is_joining = node.0 > self.initial_count || self.misconfigured.contains(&node);
        let seed = self.rng.below(u64::MAX);
        let now = self.now;
        let cache_bytes_max = self.cache_bytes_max;
        let inflight_bytes_max = self.inflight_bytes_max;
        let rebalance_delay = self.rebalance_delay;
        let member = self.member(node.0);
        assert!(member.raft.is_none());
        let mut restored = Restored::new();
        for (head, payload) in &member.records {
            restored.on_record(*head, payload);
        }
        member.generation += 1;
        let config = RaftConfig {
            cell: CELL,
            node,
            members,
            is_joining,
            incarnation: member.incarnation,
            bootstrap_id: BootstrapId([u8::try_from(member.generation).unwrap_or(255); 16]),
            heartbeat: HEARTBEAT,
            election_min: ELECTION_MIN,
            election_max: ELECTION_MAX,
            seed,
            noop_payload: b"no-op".to_vec(),
            // The payloads are arbitrary text.
            levels: Levels { max: FeatureLevel(u16::MAX), ..Levels::RELEASED },
            cache_bytes_max,
            inflight_bytes_max,
            round_interval: Span::from_ms(3),
            rebalance_delay,
            leader_priority: member.leader_priority,
        };
        member.applied = 0;
        member.rounds.clear();
        member.disk_free_at = now;
        member.is_disk_stuck = false;
        member.has_stopped = false;
        member.paused_until = now;
        member.raft = Some(Raft::new(config, restored, now));
        for peer in self.nodes() {
            if peer != node && self.member(peer.0).raft.is_some() {
                self.connect(node, peer);
            }
        }
    }

    /// Kills a member. Unconfirmed writes may be lost, and peers see "connection refused".
    pub(super) fn crash(&mut self, node: NodeId) {
        let member = self.member(node.0);
        let outstanding = (member.records.len() - member.records_durable) as u64;
        // Some unconfirmed writes may have reached the disk.
        let survives = if self.faults.drop > 0 { self.rng.below(outstanding + 1) } else { 0 };
        let member = self.member(node.0);
        member.persist(member.records_durable + usize::try_from(survives).unwrap());
        member.raft = None;
        member.records.truncate(member.records_durable);
        for peer in self.nodes() {
            self.disconnect(node, peer, true);
        }
    }

    /// Kills a member and reformats its directory.
    pub(super) fn wipe(&mut self, node: NodeId) {
        self.crash(node);
        let member = self.member(node.0);
        member.records.clear();
        member.records_durable = 0;
        member.disk_log.clear();
        member.incarnation.0[0] ^= 0x80;
    }

    /// Copies the directory of a stopped member.
    pub(super) fn copy_disk(&mut self, node: NodeId) -> Disk {
        let member = self.member(node.0);
        Disk { records: member.records.clone(), log: member.disk_log.clone() }
    }

    /// Rolls a member's directory back to a copy.
    pub(super) fn restore_disk(&mut self, node: NodeId, disk: Disk) {
        let member = self.member(node.0);
        member.records_durable = disk.records.len();
        member.records = disk.records;
        member.lost_log = std::mem::replace(&mut member.disk_log, disk.log);
    }

    pub(super) fn connect(&mut self, a: NodeId, b: NodeId) {
        self.sequence += 1;
        let link = self.sequence;
        self.links.insert((a.min(b), a.max(b)), link);
        for (node, peer) in [(a, b), (b, a)] {
            self.schedule(LATENCY, Event::LinkUp { node, peer, link });
        }
    }

    pub(super) fn disconnect(&mut self, a: NodeId, b: NodeId, is_refused: bool) {
        if let Some(link) = self.links.remove(&(a.min(b), a.max(b))) {
            for (node, peer) in [(a, b), (b, a)] {
                self.schedule(LATENCY, Event::LinkDown { node, peer, link, is_refused });
            }
        }
    }

    /// Drops all packets to and from `node` while its links stay up.
    pub(super) fn isolate(&mut self, node: NodeId) {
        for peer in self.nodes() {
            self.cut.insert((node, peer));
            self.cut.insert((peer, node));
        }
    }

    pub(super) fn is_paused(&self, node: NodeId) -> bool {
        self.now < self.members[usize::from(node.0) - 1].paused_until
    }

    pub(super) fn unstick_disk(&mut self, node: u16) {
        let now = self.now;
        let member = self.member(node);
        member.is_disk_stuck = false;
        let generation = member.generation;
        let records = member.records.len();
        let append = member.raft.as_ref().map(|raft| raft.durability.last_append());
        member.disk_free_at = now;
        if let Some(append) = append {
            self.schedule(Span(1), Event::Disk { node: NodeId(node), generation, append, records });
        }
    }

    fn schedule(&mut self, span: Span, event: Event) {
        self.sequence += 1;
        self.queue.insert((self.now + span, self.sequence), event);
    }

    pub(super) fn run_for(&mut self, span: Span) {
        let end = self.now + span;
        while self.advance(end) {}
        self.now = end;
    }

    /// Runs until `is_done`. Panics if that takes longer than `span`.
    pub(super) fn run_until(&mut self, span: Span, message: &str, is_done: impl Fn(&Cluster) -> bool) {
        let end = self.now + span;
        while !is_done(self) {
            assert!(self.advance(end), "after {span}: {message}");
        }
    }

    pub(super) fn run_until_serving(&mut self, span: Span) -> NodeId {
        self.run_until(span, "no serving leader", |cluster| cluster.serving_leader().is_some());
        self.leader()
    }

    /// Runs until a member other than `old` serves, and returns it.
    pub(super) fn run_until_replaced(&mut self, old: NodeId, span: Span) -> NodeId {
        self.run_until(span, "no new leader", |cluster| {
            cluster.serving_leader().is_some_and(|new| new != old)
        });
        self.leader()
    }

    #[track_caller]
    pub(super) fn leader(&self) -> NodeId {
        self.serving_leader().expect("a leader is serving")
    }

    /// The serving leader, and the other members in the order of their ids.
    #[track_caller]
    pub(super) fn roles<const N: usize>(&self) -> (NodeId, [NodeId; N]) {
        let leader = self.leader();
        let followers: Vec<NodeId> = self.nodes().into_iter().filter(|node| *node != leader).collect();
        (leader, followers.try_into().expect("the number of followers matches"))
    }

    /// The serving leader of the highest term.
    pub(super) fn serving_leader(&self) -> Option<NodeId> {
        let rafts = self.members.iter().filter_map(|member| Some((member.node, member.raft.as_ref()?)));
        let serving = rafts.filter(|(_, raft)| raft.is_serving());
        serving.max_by_key(|(_, raft)| raft.term()).map(|(node, _)| node)
    }

    /// Runs the next event or timer. Returns `false` if there is none by `end`.
    fn advance(&mut self, end: Time) -> bool {
        let queued = self.queue.first_key_value().map(|(key, _)| key.0).unwrap_or(Time::NEVER);
        let running = self.members.iter().filter_map(|member| {
            Some((member.raft.as_ref()?.deadline().max(member.paused_until), member.node))
        });
        let (deadline, node) = running.min().unwrap_or((Time::NEVER, NodeId(0)));
        if queued.min(deadline) > end {
            return false;
        }
        if queued <= deadline {
            self.now = self.now.max(queued);
            let ((_, sequence), event) = self.queue.pop_first().expect("the queue is not empty");
            let paused_until = self.member(event.node().0).paused_until;
            if self.now < paused_until {
                // Vary by node whether queued events or timers run first after the pause.
                let at = paused_until + Span(u64::from(event.node().0) % 2);
                self.queue.insert((at, sequence), event);
            } else {
                self.dispatch(event);
            }
        } else {
            self.now = self.now.max(deadline);
            self.step(node, |raft, now, fx| raft.on_tick(now, fx));
            let next = self.members[usize::from(node.0) - 1].raft.as_ref().map(Raft::deadline);
            assert!(next.is_none_or(|next| next > self.now), "node {node} did not advance its deadline");
        }
        true
    }

    fn is_linked(&self, a: NodeId, b: NodeId, link: u64) -> bool {
        self.links.get(&(a.min(b), a.max(b))) == Some(&link)
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::Frame { from, to, link, bytes } if self.is_linked(from, to, link) => {
                let mut assembler = Assembler::default();
                let mut input = &bytes[..];
                let frame = assembler.next(&mut input, PEER_FRAME_BYTES_MAX).unwrap().unwrap();
                let message = PeerMessage::decode(&frame).unwrap();
                self.deliver(from, to, &message);
            }
            Event::Heartbeat { from, to, link, heartbeat } if self.is_linked(from, to, link) => {
                self.step(to, |raft, now, fx| raft.on_heartbeat(from, heartbeat, now, fx));
            }
            Event::Frame { .. } | Event::Heartbeat { .. } => {}
            Event::Disk { node, generation, append, records } => {
                let member = self.member(node.0);
                if member.generation == generation && member.raft.is_some() && !member.is_disk_stuck {
                    member.persist(records);
                    self.record_manifests();
                    self.step(node, |raft, now, fx| raft.on_durable(append, now, fx));
                }
            }
            Event::LogRead { node, generation, first, last, bytes_max } => {
                let member = self.member(node.0);
                if member.generation == generation && member.raft.is_some() {
                    self.read_log(node, first, last, bytes_max);
                }
            }
            Event::LinkUp { node, peer, link } if self.is_linked(node, peer, link) => {
                self.step(node, |raft, now, fx| raft.on_link_up(peer, ELECTION_MIN, now, fx));
            }
            Event::LinkUp { .. } => {}
            Event::LinkDown { node, peer, link, is_refused } => {
                let current = self.links.get(&(node.min(peer), node.max(peer)));
                if current.is_none_or(|current| *current < link) {
                    self.step(node, |raft, now, _| raft.on_link_down(peer, is_refused, now));
                }
            }
        }
    }

    fn read_log(&mut self, node: NodeId, first: LogIndex, last: LogIndex, bytes_max: usize) {
        let mut bytes = 0;
        let mut entries: Vec<(Term, Vec<u8>)> = Vec::new();
        for index in first.0..=last.0 {
            let entry = self.member(node.0).disk_log[usize::try_from(index - 1).unwrap()].clone();
            bytes += entry.1.len();
            if !entries.is_empty() && bytes > bytes_max {
                break;
            }
            entries.push(entry);
        }
        let borrowed: Vec<(Term, &[u8])> = entries.iter().map(|(term, bytes)| (*term, &bytes[..])).collect();
        let read = LogRead { first, entries: Some(&borrowed) };
        self.step(node, |raft, now, fx| raft.on_log_read(&read, now, fx));
    }

    /// Runs one event-loop iteration on a member.
    pub(super) fn step<T>(
        &mut self,
        node: NodeId,
        action: impl FnOnce(&mut Raft, Time, &mut Effects) -> T,
    ) -> Option<T> {
        let now = self.now;
        let mut fx = std::mem::take(&mut self.fx);
        let mut raft = self.member(node.0).raft.take()?;
        let result = action(&mut raft, now, &mut fx);
        self.apply_committed(node, &mut raft);
        raft.on_end_of_iteration(now, &mut fx);
        self.apply_committed(node, &mut raft);
        assert_eq!(raft.check_invariants(), Ok(()), "node {node}");
        self.member(node.0).raft = Some(raft);
        for effect in fx.list() {
            self.execute(node, effect, fx.bytes());
        }
        fx.clear();
        self.fx = fx;
        Some(result)
    }

    fn apply_committed(&mut self, node: NodeId, raft: &mut Raft) {
        let term_now = raft.term();
        let member = &mut self.members[usize::from(node.0) - 1];
        while let Some(entry) = raft.poll_committed() {
            member.applied += 1;
            assert_eq!(entry.index.0, member.applied, "entries come in order, each once");
            let at = usize::try_from(entry.index.0 - 1).unwrap();
            let own = (entry.term, entry.payload.to_vec());
            match self.oracle.committed.get(at) {
                Some(known) => assert_eq!(*known, own, "state machine safety at {}", entry.index),
                None => {
                    self.oracle.committed.push(own);
                    self.oracle.committed_in.push(term_now);
                }
            }
        }
        while let Some(event) = raft.poll_event() {
            self.on_event(node, raft, event);
        }
        if raft.is_leader() {
            self.check_commit(raft);
        }
    }

    fn on_event(&mut self, node: NodeId, raft: &Raft, event: RaftEvent) {
        let text = match event {
            RaftEvent::Elected { term, .. } => {
                let known = self.oracle.leaders.insert(term, node);
                assert!(known.is_none(), "election safety: term {term} has {known:?} and {node}");
                self.check_completeness(raft);
                format!("elected in term {term}")
            }
            RaftEvent::Serving { term } => format!("serves in term {term}"),
            RaftEvent::SteppedDown { term, reason, is_planned } => {
                self.oracle.step_downs += 1;
                format!(
                    "stepped down in term {term}{}: {reason}",
                    if is_planned { " as planned" } else { "" }
                )
            }
            RaftEvent::LeaderChanged { leader } => format!("follows {leader}"),
            RaftEvent::RoundConfirmed(round) => {
                self.check_round(node, raft, round);
                format!("round {round} confirmed")
            }
            RaftEvent::SnapshotNeeded | RaftEvent::SnapshotTaken(_) | RaftEvent::SnapshotInstalled(_) => {
                panic!("this harness does not support snapshots")
            }
            RaftEvent::Bootstrapped => {
                self.check_bootstrap();
                "bootstrapped".to_string()
            }
            RaftEvent::WaitingToBeAdded => "waits to be added".to_string(),
            RaftEvent::MembersChanged => return,
            RaftEvent::Removed => "removed".to_string(),
        };
        if !matches!(event, RaftEvent::RoundConfirmed(_)) || self.trace_heartbeats {
            self.trace_line(format_args!("{node}    {text}"));
        }
    }

    pub(super) fn request_round(&mut self, node: NodeId, urgency: Urgency) -> Option<RoundId> {
        let seen = LogIndex(self.oracle.committed.len() as u64);
        let round = self.step(node, |raft, _, _| raft.request_round(urgency)).flatten()?;
        let rounds = &mut self.member(node.0).rounds;
        if rounds.last_key_value().is_some_and(|(last, _)| *last > round) {
            rounds.clear();
        }
        rounds.insert(round, seen);
        Some(round)
    }

    /// Starts a leadership transfer. Returns whether the leader accepted it.
    pub(super) fn transfer(&mut self, from: NodeId, to: NodeId) -> bool {
        self.step(from, |raft, now, fx| raft.transfer(to, now, fx)).expect("the leader runs")
    }

    pub(super) fn deliver(&mut self, from: NodeId, to: NodeId, message: &PeerMessage<'_>) {
        self.step(to, |raft, now, fx| raft.on_message(from, message, now, fx));
    }

    pub(super) fn propose(&mut self, node: NodeId, payload: &[u8]) -> Option<LogIndex> {
        self.step(node, |raft, now, fx| raft.propose(now, fx, |out| out.extend_from_slice(payload))).flatten()
    }

    fn execute(&mut self, node: NodeId, effect: &Effect, bytes: &[u8]) {
        match effect {
            Effect::Append { append, head, payload } => {
                self.oracle.truncations += usize::from(head.kind == RecordKind::Truncate);
                let record = describe_record(head, &bytes[payload.clone()]);
                self.trace_line(format_args!("{node}    log {}: {record}", append.0));
                let member = &mut self.members[usize::from(node.0) - 1];
                member.records.push((*head, bytes[payload.clone()].to_vec()));
                let generation = member.generation;
                let records = member.records.len();
                let done_at = (self.now + member.disk_delay).max(member.disk_free_at);
                member.disk_free_at = done_at;
                let event = Event::Disk { node, generation, append: *append, records };
                if !member.is_disk_stuck {
                    self.schedule(done_at.since(self.now), event);
                }
            }
            Effect::Send { to, lane, frame } => self.send(node, *to, *lane, &bytes[frame.clone()]),
            Effect::Relay { .. } => panic!("Raft relays nothing"),
            Effect::Heartbeat { to, heartbeat } => {
                if self.trace_heartbeats {
                    self.trace_line(format_args!("{node}>{to}  {}", describe_heartbeat(heartbeat)));
                }
                let Some(link) = self.link(node, *to) else { return };
                for span in self.delivery_delays() {
                    self.schedule(
                        span,
                        Event::Heartbeat { from: node, to: *to, link, heartbeat: *heartbeat },
                    );
                }
            }
            Effect::ReadLog { first, last, bytes_max } => {
                let member = &mut self.members[usize::from(node.0) - 1];
                member.log_reads += 1;
                assert!(last.0 <= member.disk_log.len() as u64, "only durable entries are read");
                let generation = member.generation;
                let first = *first;
                let last = *last;
                let bytes_max = *bytes_max;
                self.schedule(Span(300_000), Event::LogRead { node, generation, first, last, bytes_max });
            }
            Effect::Report(report) => {
                let reason = match report {
                    Report::Rejected { reason, .. } | Report::IntegrityFailure { reason, .. } => {
                        reason.clone()
                    }
                    Report::Rebalancing { to } => format!("rebalancing to {to}"),
                    other => panic!("the cell reports {other:?}"),
                };
                self.trace_line(format_args!("{node}    reports: {reason}"));
                self.member(node.0).reports.insert(reason.clone());
            }
            Effect::Stopped => {
                self.trace_line(format_args!("{node}    stopped"));
                self.member(node.0).has_stopped = true;
            }
            Effect::Halt(halt) => panic!("node {node} halts: {}", halt.reason),
            Effect::StageSnapshot { .. } | Effect::DropSnapshot | Effect::ReadSnapshot { .. } => {
                panic!("this harness does not support snapshots")
            }
            Effect::PeersChanged | Effect::Removed => panic!("only the cell emits this effect"),
            Effect::Reply { .. }
            | Effect::AwaitWritable { .. }
            | Effect::Barrier(_)
            | Effect::AwaitSkipped { .. } => {
                panic!("Raft emits no client effects")
            }
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, lane: Lane, frame: &[u8]) {
        let mut assembler = Assembler::default();
        let mut input = frame;
        let read = assembler.next(&mut input, PEER_FRAME_BYTES_MAX).unwrap().unwrap();
        let message = PeerMessage::decode(&read).unwrap();
        self.trace_line(format_args!("{from}>{to}  {}", describe(&message)));
        self.check_durability(from, to, &message);
        if self.muted.contains(&(from, message.kind())) {
            return;
        }
        let Some(link) = self.link(from, to) else { return };
        let slow_lane = self.slow_lanes.get_mut(&to).filter(|_| lane == Lane::Bulk);
        let queued = slow_lane.map_or(Span(0), |lane| lane.enqueue(frame.len(), self.now));
        for span in self.delivery_delays() {
            self.schedule(Span(queued.0 + span.0), Event::Frame { from, to, link, bytes: frame.to_vec() });
        }
    }

    fn link(&self, from: NodeId, to: NodeId) -> Option<u64> {
        if self.cut.contains(&(from, to)) {
            return None;
        }
        self.links.get(&(from.min(to), from.max(to))).copied()
    }

    /// The delay of each delivered copy of a message. Empty if it is dropped.
    fn delivery_delays(&mut self) -> Vec<Span> {
        let Faults { drop, duplicate, delay } = self.faults;
        if drop + duplicate + delay == 0 {
            return vec![self.latency];
        }
        if self.rng.percent(drop) {
            return Vec::new();
        }
        let copies = if self.rng.percent(duplicate) { 2 } else { 1 };
        (0..copies)
            .map(|_| {
                let slow = if self.rng.percent(delay) { 40_000_000 } else { 1_000_000 };
                Span(LATENCY.0 + self.rng.below(slow))
            })
            .collect()
    }

    fn trace_line(&mut self, line: std::fmt::Arguments<'_>) {
        let now = self.now;
        if let Some(trace) = &mut self.trace {
            let at = format!("{}.{}", now.0 / 1_000_000, now.0 / 100_000 % 10);
            writeln!(trace, "{at:<6} {line}").unwrap();
        }
    }

    pub(super) fn begin_trace(&mut self) {
        self.trace = Some(String::new());
    }

    pub(super) fn note(&mut self, text: &str) {
        self.trace_line(format_args!("-- {text}"));
    }

    pub(super) fn end_trace(&mut self) -> String {
        self.trace.take().expect("tracing is on")
    }
}
