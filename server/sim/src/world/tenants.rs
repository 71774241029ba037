//! A scenario in which tenants use a cell while its policy changes and its leaders fail.
//!
//! Tenants ignore rejections, and keep a connection to every node. Their requests bypass the network, so they
//! reach a new leader before it has applied its log. The ordinary clients run alongside, as `anonymous`.
//! If the plan has callers of proxies, the policies also change what those may lock, and for how long.

use std::collections::BTreeMap;

use lockstep_core::table::{Outcomes, Table};
use lockstep_core::{ConnectionId, Input, Time};
use lockstep_wire::entry::{AdminCommand, Command, SessionCommand};
use lockstep_wire::frame::Assembler;
use lockstep_wire::limit::REPLY_FRAME_BYTES_MAX;
use lockstep_wire::policy::{
    ANONYMOUS, Permission, Policy, PolicyPart, PolicyRequest, PrincipalId, Quotas, TokenHash, UNLIMITED,
};
use lockstep_wire::reply::{EndReason, Reply};
use lockstep_wire::request::{Acquire, Mutation, Request};
use lockstep_wire::transport::Transport;
use lockstep_wire::watch::Watch;
use lockstep_wire::{CellId, Correlation, Epoch, LogIndex, Nonce, RequestId, Revision, Rows, SessionId};

use super::World;
use super::fault::{Cuts, Fault, cut_both};
use super::network::Site;
use super::plan::Plan;
use super::process::NodeEnv;
use super::schedule::{Event, MS};
use super::tap::operations_of;
use super::trace::Trace;
use crate::oracle::access::{NAMESPACE, Observation, Rights, Rules, TENANTS};
use crate::oracle::{Verdict, violated};
use crate::random::{Purpose, SimRng};

const CELL: CellId = CellId(0);
/// The operator's connection. The tenants' connections follow it.
pub(super) const POLICY_CONNECTION: ConnectionId = ConnectionId(1 << 62);
const ROUNDS: u64 = 16;
const STEPS_PER_ROUND: u64 = 200;

struct Tenants {
    world: World,
    rng: SimRng,
    /// Source of correlation ids and request ids.
    serial: u64,
    /// The model of each policy version that was sent.
    rules: BTreeMap<u64, Rules>,
    /// By node, incarnation and tenant.
    connections: BTreeMap<(usize, u64, &'static str), ConnectionId>,
    /// The tenant and latest session of each connection.
    sessions: BTreeMap<ConnectionId, (&'static str, SessionId)>,
    observations: BTreeMap<Revision, Vec<Observation>>,
}

/// Runs the scenario on a fault-free plan.
pub(crate) fn policy_changes(mut plan: Plan) -> Verdict {
    plan.latency_mean = MS;
    plan.disk_latency_mean = 4 * MS;
    let rng = SimRng::new(plan.seed, Purpose::Fault, 40);
    let (serial, rules, connections, sessions, observations) = Default::default();
    let mut tenants = Tenants {
        world: World::new(plan, Trace::silent()),
        rng,
        serial,
        rules,
        connections,
        sessions,
        observations,
    };
    tenants.world.run_for(2_000 * MS)?;
    for version in 1..=ROUNDS {
        if let Some(leader) = tenants.world.leader(CELL) {
            tenants.change_policy(leader, version);
            tenants.schedule_fault(leader);
        }
        (0..STEPS_PER_ROUND).try_for_each(|_| tenants.step())?;
    }
    tenants.world.run_for(2_000 * MS)?;
    tenants.check()?;
    tenants.world.check_liveness()
}

/// Adds contended leases and session locks, both direct and through proxies.
pub(crate) fn policy_changes_with_proxies(mut plan: Plan) -> Verdict {
    plan.callers = 6;
    plan.workload.clients = 1;
    plan.workload.lease_percent = 60;
    policy_changes(plan)
}

impl Tenants {
    fn change_policy(&mut self, leader: usize, version: u64) {
        let rng = &mut self.rng;
        let quotas @ [sessions_max, locks_max, waiters_max] =
            [[2, UNLIMITED], [4, 20], [2, 12]].map(|it| rng.one_of(&it));
        let mut policy = Policy::default();
        let mut rights = BTreeMap::new();
        policy.declare(ANONYMOUS).is_cluster_admin = true;
        policy.namespaces.insert(NAMESPACE.to_owned(), Quotas { locks_max, waiters_max, ..Quotas::NONE });
        for tenant in TENANTS {
            let has_token = rng.percent(75);
            let locks = rng.percent(65);
            let reads = locks || rng.percent(40);
            let principal = policy.declare(tenant);
            let permission = if locks { Permission::Lock } else { Permission::Read };
            principal.sessions_max = sessions_max;
            if reads {
                principal.grants.insert(NAMESPACE.to_owned(), permission);
            }
            if has_token {
                policy.tokens.insert(TokenHash::of(tenant.as_bytes()), PrincipalId::of(tenant));
            }
            rights.insert(tenant, Rights { has_token, reads, locks });
        }
        if self.world.plan.callers > 0 {
            // `cluster_admin` does not apply through a proxy. The callers' leases last 1 s.
            let namespace = self.world.plan.names(CELL).namespace;
            let permission = if rng.percent(70) { Permission::Lock } else { Permission::Read };
            let lease_ms_max = if rng.percent(70) { UNLIMITED } else { 999 };
            policy.declare(ANONYMOUS).grants.insert(namespace.clone(), permission);
            policy.namespaces.insert(namespace, Quotas { lease_ms_max, ..Quotas::NONE });
        }
        self.rules.insert(version, Rules { rights, quotas });
        let encoded = policy.encode();
        let whole = PolicyPart::split(version, &encoded).next().expect("a policy is not empty");
        let (head, tail) = encoded.split_at(40);
        for part in [
            PolicyPart { is_last: false, bytes: head, ..whole },
            PolicyPart { offset: 40, bytes: tail, ..whole },
        ] {
            self.send(leader, POLICY_CONNECTION, Request::Policy(PolicyRequest::Apply(part)));
        }
    }

    /// Schedules a fault for about the time when the policy commits.
    fn schedule_fault(&mut self, leader: usize) {
        let nodes = self.world.plan.nodes;
        let node = if self.rng.percent(70) { leader } else { self.rng.index(nodes) };
        let mut cuts = Cuts::new();
        (0..nodes)
            .filter(|other| *other != node)
            .for_each(|other| cut_both(&mut cuts, Site::Node(node), Site::Node(other)));
        let faults = match self.rng.below(4) {
            0 => [Fault::Snapshot(node), Fault::Transfer(node, None)],
            1 => [Fault::Cut(cuts.clone()), Fault::Heal(cuts)],
            _ => [Fault::Kill(node), Fault::Start(node)],
        };
        let delays = [self.rng.below(8 * MS), self.rng.between(100 * MS, 700 * MS)];
        for (delay, fault) in delays.into_iter().zip(faults) {
            self.world.fabric.schedule.at(self.world.now() + delay, Event::Fault(fault));
        }
    }

    fn step(&mut self) -> Verdict {
        for node in 0..self.world.plan.nodes {
            self.collect_replies(node);
            let Some(raft) = self.world.nodes[node].cell(CELL).map(|cell| cell.raft()) else { continue };
            let actions =
                if raft.is_leader() && !raft.is_serving() { 12 } else { u64::from(self.rng.percent(30)) };
            (0..actions).for_each(|_| self.act(node));
        }
        self.world.run_for(4 * MS)
    }

    fn act(&mut self, node: usize) {
        let tenant = self.rng.one_of(&TENANTS);
        let Some(connection) = self.connect(node, tenant) else { return };
        let session = self.sessions[&connection].1;
        let name = &format!("/ls/{NAMESPACE}/{}", self.rng.below(3));
        let request = match self.rng.below(32) {
            0 => Request::Watch(Watch {
                path: name,
                is_prefix: false,
                since: Revision(0),
                at_least: Revision(0),
            }),
            1..4 => Request::GetLock { name },
            4..7 => Request::CloseSession { session },
            7..14 => {
                Request::OpenSession { client_id: tenant, ttl_ms: 1_000, nonce: Nonce(self.rng.bytes_16()) }
            }
            14..18 => {
                return self.send(
                    node,
                    POLICY_CONNECTION,
                    Request::Policy(PolicyRequest::SurvivingHolds { after: "" }),
                );
            }
            _ => {
                for _ in 0..3 {
                    let mutation =
                        Mutation { session, request_id: RequestId(self.serial + 1), seen: Rows::Slice(&[]) };
                    self.send(
                        node,
                        connection,
                        Request::Acquire(Acquire { wait_ms: 5_000, ..Acquire::exclusive(mutation, name) }),
                    );
                }
                return;
            }
        };
        self.send(node, connection, request);
    }

    fn connect(&mut self, node: usize, tenant: &'static str) -> Option<ConnectionId> {
        let state = &self.world.nodes[node];
        let key = (node, state.process.as_ref()?.host_state.incarnation, tenant);
        if !self.connections.contains_key(&key) {
            // Sessions from before the first policy would belong to `anonymous`.
            let cell = state.cell(CELL).filter(|cell| cell.table().policy().is_some())?;
            let caller = cell.authenticate(&Transport::default(), tenant.as_bytes()).ok()?;
            let connection = ConnectionId(POLICY_CONNECTION.0 + 1 + self.connections.len() as u64);
            self.deliver(node, Input::Connected { connection, caller: &caller });
            self.connections.insert(key, connection);
            self.sessions.insert(connection, (tenant, SessionId(0)));
        }
        Some(self.connections[&key])
    }

    fn send(&mut self, node: usize, connection: ConnectionId, request: Request<'_>) {
        self.serial += 1;
        // The rejection oracle must know the origin of every entry.
        let command = match request {
            Request::OpenSession { client_id, ttl_ms, nonce } => {
                let principal = if client_id == ANONYMOUS { "" } else { client_id };
                Command::Session(SessionCommand::OpenSession {
                    client_id,
                    ttl_ms,
                    nonce: nonce.hashed(PrincipalId::of(principal)),
                    principal,
                    is_proxied: false,
                })
            }
            Request::CloseSession { ref session } => Command::Session(SessionCommand::EndSessions {
                reason: EndReason::Closed,
                sessions: Rows::Slice(std::slice::from_ref(session)),
            }),
            Request::Acquire(acquire) => Command::Acquire(acquire),
            _ => Command::Noop,
        };
        for operation in operations_of(&command) {
            self.world.checkers.cell(CELL).rejections.on_sent(operation);
        }
        self.deliver(node, Input::Request { connection, correlation: Correlation(self.serial), request });
    }

    fn deliver(&mut self, node: usize, input: Input<'_>) {
        let World { nodes, fabric, checkers, .. } = &mut self.world;
        let state = &mut nodes[node];
        let now = fabric.now();
        let Some(process) = &mut state.process else { return };
        checkers.now = now;
        checkers.on_iteration(now);
        let mut env = NodeEnv { fabric, checkers, machine: &mut state.machine };
        process.with_shard(CELL, Time(state.clock.read(now)), &mut env, |shard, host| {
            shard.step(CELL, input, host)
        });
        state.schedule_iteration(now, &mut fabric.schedule);
    }

    fn collect_replies(&mut self, node: usize) {
        let Some(process) = &mut self.world.nodes[node].process else { return };
        for (connection, bytes) in process.host_state.tenant_replies.drain(..) {
            let mut assembler = Assembler::default();
            let frame =
                assembler.next(&mut &*bytes, REPLY_FRAME_BYTES_MAX).ok().flatten().expect("a complete frame");
            let mut observe = |revision, it| self.observations.entry(revision).or_default().push(it);
            match (Reply::decode(&frame), self.sessions.get_mut(&connection)) {
                (Ok(Reply::Opened { session, .. }), Some((_, latest))) => *latest = session,
                (Ok(Reply::Lock(view)), Some((tenant, _))) => {
                    observe(view.revision, Observation::Read(tenant))
                }
                (Ok(Reply::Changes(view)), Some((tenant, _))) if view.is_complete => {
                    observe(view.revision, Observation::Read(tenant))
                }
                (Ok(Reply::Page(page)), None) => observe(page.revision, Observation::Survivors),
                _ => {}
            }
        }
    }

    /// Replays the committed log through the oracle.
    fn check(&self) -> Verdict {
        let applied = (0..self.world.plan.nodes).map(|node| self.world.applied(node, CELL)).max();
        let [mut before, mut after] = [(); 2].map(|()| Table::new(Epoch(0), self.world.plan.limits));
        let mut rules: Option<&Rules> = None;
        for (index, (_, payload)) in
            (1..).map(LogIndex).zip(self.world.checkers.committed(CELL, applied.unwrap_or_default()))
        {
            let command = Command::decode(payload).expect("committed entries were decoded before");
            after.apply(index, &command, &mut Outcomes::new());
            if let Command::Admin(AdminCommand::Policy(PolicyPart { id, is_last: true, .. })) = command {
                rules = self.rules.get(&id.version);
            }
            if let Some(rules) = rules {
                rules.on_entry(&command, &before, &after)?;
                let mut replies = self.observations.get(&after.revision()).into_iter().flatten();
                replies.try_for_each(|observation| rules.on_reply(*observation, &after))?;
            }
            before.apply(index, &command, &mut Outcomes::new());
        }
        if self.observations.is_empty() {
            return violated("permitted requests are served (guarantee 9)", "no read succeeded".to_owned());
        }
        Ok(())
    }
}
