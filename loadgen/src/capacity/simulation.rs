//! A shard on all its nodes, simulated: when its threads turn, when its disks write, and how long a write takes.
//!
//! The rules are those of ARCHITECTURE: a thread takes all that has come in one turn; a disk has one durable write at a time, and what
//! comes meanwhile rides the next one; a write is committed when a majority of the disks has it. One node leads every cell, which is the
//! worst that can happen to its thread. Clients ask for a lock by chance, and release it when they have it.
//!
//! Invariant: pure, with a chance of its own: the same input gives the same output. Deliberately absent: failures, snapshots, and what
//! a write says.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use lockstep_wire::rng::Rng;

use super::costs::Costs;
use super::draw::{Disk, Draw};
use super::pauses::Pauses;

/// The most nodes that can be simulated.
pub(super) const NODES_MAX: usize = 7;
const LEADER: usize = 0;
/// Between two turns for heartbeats at least, in ns.
const ROUND_NS_MIN: u64 = 100_000;
/// Of a long time without writes only so many rounds of heartbeats are simulated, the last ones.
const IDLE_ROUNDS_MAX: u64 = 32;
/// By what part of the time in between locks may take longer than earlier ones before the answers do not keep up.
const LAG_MAX: f64 = 0.02;

/// What is simulated.
#[derive(Clone, Debug)]
pub(super) struct Scene {
    /// Nodes, an odd number.
    pub(super) nodes: usize,
    /// Writes a second: acquires and releases.
    pub(super) writes_per_second: f64,
    /// Sessions that are kept alive each second.
    pub(super) beats_per_second: f64,
    /// What each of them costs the processors.
    pub(super) costs: Costs,
    /// The disks.
    pub(super) disk: Disk,
    pub(super) sharing: Sharing,
    /// From one machine, or process, to another.
    pub(super) hop: Draw,
}

impl Scene {
    /// Whether the heartbeats alone fill the leader's thread. A simulation of that would hardly end.
    pub(super) fn is_full_of_beats(&self) -> bool {
        self.beats_per_second * self.costs.beat_us * (1.0 + self.costs.friction) >= 1e6
    }

    /// Between two turns for heartbeats, in ns.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a time is positive")]
    fn round_ns(&self) -> u64 {
        ((1e9 / self.costs.round_turns_per_second.max(1.0)) as u64).max(ROUND_NS_MIN)
    }
}

/// What the nodes share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sharing {
    /// Each node has a machine of its own, where so many shards write to one disk, and each thread has a core.
    Nothing {
        /// Shards of a node.
        writers: u32,
    },
    /// All nodes and the clients are on one machine with one disk and so many cores.
    Machine {
        /// Cores.
        cores: usize,
        /// When the machine stands still.
        pauses: Pauses,
    },
}

/// What came of it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Outcome {
    /// Half of the acquires took at most this long, in us.
    pub(super) p50_us: f64,
    /// 99 of 100.
    pub(super) p99_us: f64,
    /// The part of the time, from 0 to 1, in which the leader's thread worked.
    pub(super) leader_busy: f64,
    /// Processor time of the leader for each write, in us.
    pub(super) leader_us: f64,
    /// Durable writes of a node for each write of a client.
    pub(super) disk_writes: f64,
    /// Whether the answers kept up with the questions.
    pub(super) keeps_up: bool,
}

/// What happens, to which thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    /// Somebody wants a lock.
    Wanted,
    /// Word has come that there is something up to this number.
    Heard { thread: usize, from: usize, until: u32 },
    /// The disk has finished a write.
    Written { thread: usize },
    /// A turn is over.
    Turned { thread: usize },
    /// Keep-alives have gathered for a round.
    Round,
}

/// A thread: the leader's, a follower's, or that of the clients, which is the last.
#[derive(Clone, Copy, Debug, Default)]
struct Thread {
    /// How far it has heard from each other one.
    heard: [u32; NODES_MAX + 1],
    /// How many locks are wanted, for the clients; how many rounds have gathered, for the leader.
    called: u32,
    /// How far its disk has come.
    durable: u32,
    /// Until where the disk writes now; nothing when it rests.
    writing: Option<u32>,
    /// How far it has taken notice.
    known: Known,
    /// What it takes notice of in this turn.
    turn: Option<Known>,
    is_queued: bool,
    worked_ns: u64,
}

/// A thread's view of what has happened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Known {
    heard: [u32; NODES_MAX + 1],
    called: u32,
    durable: u32,
}

/// A write of a client.
#[derive(Clone, Copy, Debug)]
struct Write {
    due: u64,
    is_acquire: bool,
}

struct World<'s> {
    scene: &'s Scene,
    chance: Rng,
    now: u64,
    /// With a number that keeps their order when they happen at the same time.
    events: BinaryHeap<Reverse<(u64, u64, Event)>>,
    made: u64,
    threads: Vec<Thread>,
    /// When the last word came from one thread to another: none overtakes another.
    arrivals: [[u64; NODES_MAX + 1]; NODES_MAX + 1],
    /// Threads that wait for a core.
    queue: VecDeque<usize>,
    cores_free: usize,
    /// In the order in which the clients sent them.
    writes: Vec<Write>,
    /// When locks are wanted; those that were asked for are gone.
    wanted: VecDeque<u64>,
    wanted_left: usize,
    last_wanted: u64,
    next_wanted: u64,
    disk_writes: u64,
    latencies: Vec<u64>,
}

/// Simulates until so many locks were had.
pub(super) fn simulate(scene: &Scene, acquires: usize, seed: u64) -> Outcome {
    run(scene, acquires, seed).outcome()
}

fn run(scene: &Scene, acquires: usize, seed: u64) -> World<'_> {
    assert!((1..=NODES_MAX).contains(&scene.nodes), "so many nodes cannot be simulated");
    let cores_free = match scene.sharing {
        Sharing::Nothing { .. } => usize::MAX,
        Sharing::Machine { cores, .. } => cores.max(1),
    };
    let mut world = World {
        scene,
        chance: Rng::new(seed),
        now: 0,
        events: BinaryHeap::new(),
        made: 0,
        threads: vec![Thread::default(); scene.nodes + 1],
        arrivals: Default::default(),
        queue: VecDeque::new(),
        cores_free,
        writes: Vec::with_capacity(2 * acquires),
        wanted: VecDeque::new(),
        wanted_left: acquires,
        last_wanted: 0,
        next_wanted: 0,
        disk_writes: 0,
        latencies: Vec::with_capacity(acquires),
    };
    world.want_next();
    if scene.beats_per_second > 0.0 {
        world.at(scene.round_ns(), Event::Round);
    }
    while world.latencies.len() < acquires {
        let Reverse((now, _, event)) = world.events.pop().expect("what is wanted is had some day");
        world.now = now;
        world.on_event(event);
    }
    world
}

impl World<'_> {
    fn clients(&self) -> usize {
        self.scene.nodes
    }

    fn at(&mut self, time: u64, event: Event) {
        self.made += 1;
        self.events.push(Reverse((time, self.made, event)));
    }

    /// When something that begins now and takes so long is over.
    fn after(&self, ns: u64) -> u64 {
        match self.scene.sharing {
            Sharing::Nothing { .. } => self.now + ns,
            Sharing::Machine { pauses, .. } => pauses.end_ns(self.now, ns),
        }
    }

    fn on_event(&mut self, event: Event) {
        let thread = match event {
            Event::Wanted => {
                self.wanted.push_back(self.now);
                self.last_wanted = self.now;
                self.want_next();
                self.threads[self.scene.nodes].called += 1;
                self.clients()
            }
            Event::Heard { thread, from, until } => {
                self.threads[thread].heard[from] = until;
                thread
            }
            Event::Written { thread } => {
                let own = &mut self.threads[thread];
                own.durable = own.writing.take().expect("a disk ends what it has begun");
                thread
            }
            Event::Turned { thread } => {
                self.cores_free = self.cores_free.saturating_add(1);
                self.end_turn(thread);
                thread
            }
            Event::Round => {
                self.plan_round();
                self.threads[LEADER].called += 1;
                LEADER
            }
        };
        self.wake(thread);
        while self.cores_free > 0
            && let Some(next) = self.queue.pop_front()
        {
            self.begin_turn(next);
        }
    }

    /// The next time somebody wants a lock: by chance, like people who know nothing of each other.
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        clippy::cast_precision_loss,
        reason = "a time is positive"
    )]
    fn want_next(&mut self) {
        if self.wanted_left > 0 {
            self.wanted_left -= 1;
            let part = ((self.chance.next_u64() >> 11) as f64 + 0.5) / (1_u64 << 53) as f64;
            let gap_ns = -part.ln() * 2e9 / self.scene.writes_per_second;
            self.next_wanted = self.now + gap_ns as u64;
            self.at(self.next_wanted, Event::Wanted);
        }
    }

    /// The next round of heartbeats. Rounds that no write could feel are skipped, and only counted as the leader's work.
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a cost is positive and short"
    )]
    fn plan_round(&mut self) {
        let Scene { nodes, beats_per_second, costs, .. } = self.scene;
        let round_ns = self.scene.round_ns();
        let is_idle = self.latencies.len() == self.threads[self.clients()].called as usize;
        let idle_rounds = if is_idle { self.next_wanted.saturating_sub(self.now) / round_ns } else { 0 };
        let skipped = idle_rounds.saturating_sub(IDLE_ROUNDS_MAX);
        let cost_us = costs.leader_turn_us(*nodes) + beats_per_second * round_ns as f64 / 1e9 * costs.beat_us;
        self.threads[LEADER].worked_ns += skipped * round_ns.min((cost_us * 1e3) as u64);
        self.at(self.now + (skipped + 1) * round_ns, Event::Round);
    }

    /// A thread that rests and has news waits for a core.
    fn wake(&mut self, thread: usize) {
        let own = &mut self.threads[thread];
        if own.turn.is_none() && !own.is_queued && own.news() != own.known {
            own.is_queued = true;
            self.queue.push_back(thread);
        }
    }

    /// Begins a turn with all that has come by now.
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a cost is positive and short"
    )]
    fn begin_turn(&mut self, thread: usize) {
        let clients = self.clients();
        let own = &mut self.threads[thread];
        let (known, news) = (own.known, own.news());
        let heard = |from: usize| f64::from(news.heard[from] - known.heard[from]);
        let called = f64::from(news.called - known.called);
        let costs = &self.scene.costs;
        let cost_us = if thread == clients {
            match self.scene.sharing {
                // They are many, each on a machine of its own.
                Sharing::Nothing { .. } => 0.0,
                // Half of it for asking, half for the answer.
                Sharing::Machine { .. } => {
                    costs.client.turn_us + (called + heard(LEADER)) * costs.client.write_us / 2.0
                }
            }
        } else if thread == LEADER {
            let beats = called * self.scene.beats_per_second * self.scene.round_ns() as f64 / 1e9;
            costs.leader_turn_us(self.scene.nodes)
                + heard(clients) * costs.leader.write_us
                + beats * costs.beat_us
        } else {
            costs.follower.turn_us + heard(LEADER) * costs.follower.write_us
        };
        // Where cores are shared the kernel's work for the disk is in the way, too.
        let is_shared = matches!(self.scene.sharing, Sharing::Machine { .. });
        let disk_us = if is_shared && news.durable > known.durable { costs.disk_us } else { 0.0 };
        let cost_ns = ((cost_us + disk_us) * (1.0 + costs.friction) * 1e3) as u64;
        own.is_queued = false;
        own.turn = Some(news);
        own.worked_ns += (cost_us * 1e3) as u64;
        self.cores_free -= 1;
        self.at(self.after(cost_ns), Event::Turned { thread });
    }

    /// Says what came of a turn, and lets the disk go on.
    fn end_turn(&mut self, thread: usize) {
        let own = &mut self.threads[thread];
        let before = own.known;
        let news = own.turn.take().expect("a turn that ends has begun");
        own.known = news;
        if thread == self.clients() {
            return self.serve_clients(before, news);
        }
        let appended = if thread == LEADER {
            let appended = news.heard[self.clients()];
            if appended > before.heard[self.clients()] {
                (1..self.scene.nodes).for_each(|follower| self.tell(thread, follower, appended));
            }
            let (committed, until) = (self.committed(&before), self.committed(&news));
            if until > committed {
                self.tell(thread, self.clients(), until);
            }
            appended
        } else {
            if news.durable > before.durable {
                self.tell(thread, LEADER, news.durable);
            }
            news.heard[LEADER]
        };
        let own = &self.threads[thread];
        if own.writing.is_none() && appended > own.durable {
            self.write(thread, appended);
        }
    }

    /// How far a majority of the disks is, as the leader knows.
    fn committed(&self, known: &Known) -> u32 {
        let mut durable = known.heard;
        durable[LEADER] = known.durable;
        let durable = &mut durable[..self.scene.nodes];
        durable.sort_unstable();
        durable[(self.scene.nodes - 1) / 2]
    }

    /// The clients take what they were given, release it, and ask for what is wanted.
    fn serve_clients(&mut self, before: Known, news: Known) {
        let sent = self.writes.len();
        let answered = before.heard[LEADER] as usize..news.heard[LEADER] as usize;
        for at in answered {
            let Write { due, is_acquire } = self.writes[at];
            if is_acquire {
                self.latencies.push(self.now - due);
                self.writes.push(Write { due: self.now, is_acquire: false });
            }
        }
        for _ in before.called..news.called {
            let due = self.wanted.pop_front().expect("it was wanted");
            self.writes.push(Write { due, is_acquire: true });
        }
        // The answer to a release asks for nothing.
        if self.writes.len() > sent {
            let until = u32::try_from(self.writes.len()).expect("a simulation is short");
            self.tell(self.clients(), LEADER, until);
        }
    }

    /// Says how far something is; the word arrives later.
    fn tell(&mut self, from: usize, to: usize, until: u32) {
        let at = self.now + self.scene.hop.next(&mut self.chance);
        let at = at.max(self.arrivals[from][to]);
        self.arrivals[from][to] = at;
        self.at(at, Event::Heard { thread: to, from, until });
    }

    fn write(&mut self, thread: usize, until: u32) {
        self.threads[thread].writing = Some(until);
        self.disk_writes += 1;
        let writers = match self.scene.sharing {
            Sharing::Nothing { writers } => writers,
            Sharing::Machine { .. } => {
                let writing = self.threads.iter().filter(|thread| thread.writing.is_some());
                u32::try_from(writing.count()).expect("there are few threads")
            }
        };
        let time = self.scene.disk.next(writers, &mut self.chance);
        self.at(self.after(time), Event::Written { thread });
    }

    #[allow(clippy::cast_precision_loss, reason = "the numbers are far below 2^52")]
    fn outcome(mut self) -> Outcome {
        let count = self.latencies.len();
        let mean = |part: &[u64]| part.iter().sum::<u64>() as f64 / part.len().max(1) as f64;
        // Beyond the knee every lock takes longer than those before it, by the part of the time that is missing; and far beyond it
        // all that were wanted are had together, long after.
        let early = mean(&self.latencies[count / 4..count / 2]);
        let late = mean(&self.latencies[count * 3 / 4..]);
        let wanted_for = self.last_wanted as f64;
        let writes = self.writes.len().max(1) as f64;
        let leader_ns = self.threads[LEADER].worked_ns as f64;
        let measured = &mut self.latencies[count / 10..];
        measured.sort_unstable();
        let quantile = |part: f64| {
            #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "an index")]
            let at = (part * measured.len() as f64) as usize;
            measured.get(at.min(measured.len().saturating_sub(1))).map_or(0.0, |ns| *ns as f64 / 1e3)
        };
        Outcome {
            p50_us: quantile(0.5),
            p99_us: quantile(0.99),
            leader_busy: leader_ns / self.now.max(1) as f64,
            leader_us: leader_ns / 1e3 / writes,
            disk_writes: self.disk_writes as f64 / self.scene.nodes as f64 / writes,
            keeps_up: late - early < LAG_MAX * wanted_for && late < wanted_for / 2.0,
        }
    }
}

impl Thread {
    /// All that has come by now.
    fn news(&self) -> Known {
        Known { heard: self.heard, called: self.called, durable: self.durable }
    }
}

#[cfg(test)]
mod tests;
