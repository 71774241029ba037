//! A scenario in which hundreds of clients need a handshake at once (`docs/design/overload.md`).

use lockstep_wire::CellId;

use super::World;
use super::client::Client;
use super::fault::Fault;
use super::plan::Plan;
use super::schedule::{MS, SimTime};
use super::trace::Trace;
use crate::oracle::{Verdict, violated};
use crate::random::{Purpose, SimRng};

const DRAINS: &str = "a backlog of handshakes drains at the members' handshake rate";
const NO_AMPLIFICATION: &str = "waiting for a handshake causes few further connections";
const KEEPS_SESSION: &str = "a client that is admitted before its local deadline keeps its session";

const CELL: CellId = CellId(0);
/// Checking the reference model takes time cubic in this number.
const CLIENTS: u64 = 200;
const TTL_MS: u32 = 10_000;
const TTL: SimTime = TTL_MS as SimTime * MS;
const STEP: SimTime = 50 * MS;
/// The members must admit clients at this percentage of their handshake rate.
const EFFICIENCY_PERCENT: u64 = 90;

/// What starts a storm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trigger {
    /// All connections are reset, and more clients return than the members can admit within their TTL.
    Overload,
    Reset,
    LeaderKilled,
    LeaderFrozen,
    /// Its clients need longer than their TTL to move.
    LeaderStopped,
    Transfer,
}

impl Trigger {
    /// The time that the busiest node needs for a handshake with each of its clients.
    fn backlog(self) -> SimTime {
        if matches!(self, Trigger::Overload | Trigger::LeaderStopped) { 2 * TTL } else { TTL / 3 }
    }

    /// How long the clients may take to notice the fault, and the cell to elect a leader.
    fn detection(self) -> SimTime {
        match self {
            Trigger::Overload | Trigger::Reset => 0,
            Trigger::LeaderKilled | Trigger::LeaderStopped | Trigger::Transfer => 500 * MS,
            // The clients notice at their next keep-alive.
            Trigger::LeaderFrozen => TTL / 3 + 500 * MS,
        }
    }

    /// The limit on connections per 10 clients that lose their member or their connection.
    fn connections_max(self) -> u64 {
        match self {
            Trigger::Transfer => 0,
            Trigger::Reset => 15,
            Trigger::LeaderKilled | Trigger::LeaderFrozen => 25,
            // The mean wait is a TTL, and a client adds an attempt after a quarter and then every half of
            // one.
            Trigger::Overload | Trigger::LeaderStopped => 35,
        }
    }
}

/// Resets all client connections, or replaces the leader, while handshakes are slow.
///
/// # Errors
/// Returns the first violation of any rule.
pub fn reconnect_storm(mut plan: Plan) -> Verdict {
    let trigger = match plan.seed % 6 {
        0 => Trigger::Reset,
        1 => Trigger::Overload,
        2 => Trigger::LeaderKilled,
        3 => Trigger::LeaderFrozen,
        4 => Trigger::LeaderStopped,
        _ => Trigger::Transfer,
    };
    let mut rng = SimRng::new(plan.seed, Purpose::Fault, 52);
    plan.nodes = rng.one_of(&[3, 5]);
    plan.latency_mean = rng.one_of(&[20_000, 100_000, 500_000]);
    plan.timing_ms = (50, 250, 1_000);
    let workload = &mut plan.workload;
    workload.clients = usize::try_from(CLIENTS).expect("a small number");
    workload.names = workload.clients;
    workload.tasks = 1;
    workload.sessions = 1;
    workload.ttl_ms = (TTL_MS, TTL_MS);
    workload.think_mean = TTL;
    workload.hold_mean = TTL;
    workload.close_percent = 0;
    let mut world = World::new(plan, Trace::silent());
    world.run_for(TTL / 2 + rng.below(TTL / 3))?;
    let Some(leader) = world.leader(CELL) else {
        return violated(DRAINS, "a healthy cell has no leader".to_owned());
    };
    let clients_of =
        |node| world.clients.iter().filter(|client| client.member() == Some(node)).count() as u64;
    let displaced =
        if matches!(trigger, Trigger::Overload | Trigger::Reset) { CLIENTS } else { clients_of(leader) };
    world.plan.handshake_cost = trigger.backlog() / (0..world.plan.nodes).map(clients_of).fold(1, u64::max);
    let fault = match trigger {
        Trigger::LeaderKilled => Fault::Kill(leader),
        Trigger::LeaderFrozen => Fault::Pause { node: leader, stops_clock: false },
        Trigger::LeaderStopped => Fault::Stop(leader),
        Trigger::Transfer => Fault::Transfer(leader, None),
        Trigger::Overload | Trigger::Reset => {
            (0..world.plan.nodes).for_each(|node| world.fabric.reset_clients(node));
            return world.check_storm(trigger, displaced);
        }
    };
    world.inject(&fault);
    world.check_storm(trigger, displaced)
}

impl World {
    fn check_storm(&mut self, trigger: Trigger, displaced: u64) -> Verdict {
        let limit = trigger.detection() + trigger.backlog() * 100 / EFFICIENCY_PERCENT;
        let deadline = self.now() + limit;
        let mut waiting: Vec<usize> = (0..self.plan.workload.clients).collect();
        let mut in_time = if trigger == Trigger::Overload { Vec::new() } else { waiting.clone() };
        while self.now() < deadline + TTL {
            self.run_for(STEP)?;
            let now = self.now();
            let leader = self.leader(CELL);
            for index in waiting.extract_if(.., |index| self.clients[*index].is_connected_to(leader)) {
                if self.clients[index].is_safe_at(now + STEP) && !in_time.contains(&index) {
                    in_time.push(index);
                }
            }
            if now > deadline && !waiting.is_empty() {
                return violated(
                    DRAINS,
                    format!("{trigger:?}: {} clients wait after {limit} ns", waiting.len()),
                );
            }
            if let Some(index) = in_time.iter().find(|index| !self.clients[**index].is_safe_at(now)) {
                return violated(KEEPS_SESSION, format!("{trigger:?}: client {index} is in jeopardy"));
            }
        }
        let queued = self.handshakes.queued;
        let computed = self.handshakes.computed;
        if queued * 10 > trigger.connections_max() * displaced {
            let detail = format!(
                "{trigger:?}: {queued} connections and {computed} handshakes for {displaced} clients"
            );
            return violated(NO_AMPLIFICATION, detail);
        }
        Ok(())
    }
}

impl Client {
    fn member(&self) -> Option<usize> {
        self.core.member_endpoint().and_then(Plan::node_index)
    }

    fn is_connected_to(&self, node: Option<usize>) -> bool {
        node.is_some() && self.core.leader_endpoint().and_then(Plan::node_index) == node
    }

    fn is_safe_at(&self, time: SimTime) -> bool {
        self.leases(time).iter().any(|(_, lease)| lease.now < lease.safe_until)
    }
}
