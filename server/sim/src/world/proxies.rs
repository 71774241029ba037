//! Proxies that run the production core, behind a load balancer that picks one at random for every request.
//!
//! Requests are lost, delayed, reordered and duplicated on their way to a proxy, and responses on their way
//! back. Proxies crash, pause and are cut off from nodes. Their connections are tapped like those of any
//! client.

mod caller;

use std::collections::{BTreeMap, VecDeque};

use lockstep_client_core::{Action, CallId, ConnectionId, Time};
use lockstep_relay::{Caller, Cursor, Delivery, Error, Operation, Relay, RelayConfig, Response};
use lockstep_wire::frame::Assembler;
use lockstep_wire::limit::CLIENT_FRAME_BYTES_MAX;
use lockstep_wire::request::Request;
use lockstep_wire::{CellId, Nonce, Revision, SessionId};

use self::caller::{Application, Attempt};
use super::World;
use super::checker::Checkers;
use super::client::{ClientArrival, ClientEnv};
use super::network::{End, Listener, Site, WireId};
use super::plan::Plan;
use super::schedule::{Event, MS, SimTime};
use crate::mark::Mark;
use crate::oracle::exclusion::ClientHold;
use crate::oracle::violated;
use crate::random::{Purpose, SimRng};

const PROXIES: usize = 3;
const FAULT_GAP_MEAN: SimTime = 1_000 * MS;

#[derive(Debug)]
struct Proxy {
    core: Relay,
    wires: BTreeMap<ConnectionId, WireId>,
    calls: BTreeMap<CallId, Attempt>,
    inbox: VecDeque<ClientArrival>,
    /// 0 while running.
    paused_until: SimTime,
}

#[derive(Debug)]
enum Message {
    Request(Attempt),
    Response(Attempt, Result<Response, Error>),
    Heal(usize),
}

/// One watch that moves between the proxies.
#[derive(Debug)]
struct Watch {
    path: String,
    /// The serving proxy, and the call.
    call: Option<(usize, CallId)>,
    /// The call that delivered the last batch.
    last_served: Option<CallId>,
    cursor: Option<Cursor>,
    since: Revision,
    restart_at: SimTime,
}

#[derive(Debug)]
pub(super) struct Proxies {
    site: Site,
    nodes: usize,
    rng: SimRng,
    config: RelayConfig,
    proxies: Vec<Proxy>,
    applications: Vec<Application>,
    watch: Watch,
    /// By delivery time and serial number.
    messages: BTreeMap<(SimTime, u64), Message>,
    serial: u64,
    next_fault: SimTime,
    next_wake: Option<SimTime>,
}

impl World {
    pub(super) fn on_proxies_wake(&mut self) {
        if self.proxies.next_wake.is_none_or(|at| at <= self.fabric.now()) {
            self.proxies.next_wake = None;
            self.poll_proxies();
        }
    }

    pub(super) fn poll_proxies(&mut self) {
        if self.proxies.poll(&mut ClientEnv { fabric: &mut self.fabric, checkers: &mut self.checkers }) {
            self.check_all_holds();
        }
        if let Some(at) = self.proxies.deadline().map(|at| at.max(self.fabric.now() + 1_000))
            && self.proxies.next_wake.is_none_or(|wake| at < wake)
        {
            self.proxies.next_wake = Some(at);
            self.fabric.schedule.at(at, Event::Wake { client: self.plan.proxies_index() });
        }
    }
}

impl Proxies {
    pub(super) fn new(plan: &Plan) -> Proxies {
        let mut rng = SimRng::new(plan.seed, Purpose::Proxies, 0);
        let config = RelayConfig {
            silence_timeout_ms: u64::from(plan.workload.ttl_ms.0) / 4,
            keep_alive_interval_ms: rng.one_of(&[0, 20, 100]),
            poll_timeout_ms: rng.one_of(&[50, 300, 10_000]),
            call_timeout_ms: rng.one_of(&[500, 10_000]),
            ..RelayConfig::new(plan.endpoints(), 0)
        };
        let path = format!("/ls/{}", plan.names(CellId(0)).namespace);
        Proxies {
            site: Site::Client(plan.proxies_index()),
            nodes: plan.nodes_total(),
            proxies: (0..PROXIES).map(|_| Proxy::new(&config, &mut rng)).collect(),
            applications: (0..plan.callers).map(|number| Application::new(plan, number)).collect(),
            watch: Watch {
                path,
                call: None,
                last_served: None,
                cursor: None,
                since: Revision(0),
                restart_at: 0,
            },
            messages: BTreeMap::new(),
            serial: 0,
            next_fault: rng.exponential(FAULT_GAP_MEAN),
            next_wake: None,
            config,
            rng,
        }
    }

    pub(super) fn stop_faults(&mut self) {
        self.next_fault = SimTime::MAX;
    }

    /// The open connections, with the number of their proxy.
    pub(super) fn wires(&self) -> impl Iterator<Item = (usize, WireId)> {
        let proxies = self.proxies.iter().enumerate();
        proxies.flat_map(|(number, proxy)| proxy.wires.values().map(move |wire| (number, *wire)))
    }

    /// Stops the faults. Each caller abandons its locks, and must then complete one read.
    pub(super) fn wind_down(&mut self) {
        self.stop_faults();
        self.applications.iter_mut().for_each(Application::wind_down);
    }

    /// The cells of the callers that have not completed their read.
    pub(super) fn waiting_cells(&self) -> impl Iterator<Item = CellId> {
        self.applications.iter().filter(|it| !it.is_done()).map(|it| it.cell)
    }

    pub(super) fn stop(&mut self, env: &mut ClientEnv<'_>) {
        (0..PROXIES).for_each(|proxy| self.restart(proxy, env));
        self.applications.clear();
    }

    pub(super) fn valid_holds(&self, checkers: &Checkers, now: SimTime) -> impl Iterator<Item = ClientHold> {
        self.applications.iter().filter_map(move |it| it.valid_hold(checkers, now))
    }

    pub(super) fn on_session_ended(
        &self,
        cell: CellId,
        session: SessionId,
        now: SimTime,
        margin: SimTime,
        checkers: &mut Checkers,
    ) {
        for application in self.applications.iter().filter(|it| it.cell == cell) {
            checkers.record(application.on_session_ended(session, now, margin));
        }
    }

    pub(super) fn on_arrival(&mut self, arrival: ClientArrival, env: &mut ClientEnv<'_>) {
        match &arrival {
            ClientArrival::Bytes(wire, bytes) => env.checkers.on_received(*wire, bytes),
            ClientArrival::Closed(wire) => env.checkers.on_disconnected(*wire),
            ClientArrival::Connected(_) | ClientArrival::Refused(_) => {}
        }
        if let Some(proxy) = self.proxies.iter_mut().find(|proxy| proxy.connection(&arrival).is_some()) {
            proxy.inbox.push_back(arrival);
        }
    }

    fn deadline(&self) -> Option<SimTime> {
        let applications = self.applications.iter().map(Application::deadline).min()?;
        let proxies = self.proxies.iter().filter_map(|proxy| {
            Some(proxy.paused_until).filter(|at| *at > 0).or(proxy.core.deadline().map(|at| at.0))
        });
        let message = self.messages.first_key_value().map(|((at, _), _)| *at);
        proxies.chain(message).chain([applications, self.next_fault, self.watch.restart_at]).min()
    }

    /// Returns whether a caller may have gained a valid hold.
    fn poll(&mut self, env: &mut ClientEnv<'_>) -> bool {
        let now = env.fabric.now();
        let mut has_responses = false;
        if self.applications.is_empty() {
            return false;
        }
        if self.next_fault <= now {
            self.next_fault = now + self.rng.exponential(FAULT_GAP_MEAN);
            self.inject_fault(env);
        }
        if self.watch.restart_at <= now {
            self.restart_watch(now);
        }
        while let Some(entry) = self.messages.first_entry().filter(|entry| entry.key().0 <= now) {
            match entry.remove() {
                Message::Request(attempt) => self.deliver(attempt, now),
                Message::Response(attempt, result) => {
                    self.applications[attempt.application].on_response(&attempt, result, env);
                    has_responses = true;
                }
                Message::Heal(node) => drop(env.fabric.heal(Site::Node(node), self.site)),
            }
        }
        for application in 0..self.applications.len() {
            for attempt in self.applications[application].poll(now) {
                if self.rng.percent(10) {
                    self.post(Message::Request(attempt.clone()), now, &[MS, 100 * MS, 1_000 * MS]);
                }
                self.transmit(Message::Request(attempt), now);
            }
        }
        for proxy in 0..PROXIES {
            if self.proxies[proxy].paused_until <= now {
                self.proxies[proxy].paused_until = 0;
                self.run(proxy, env);
            }
        }
        has_responses
    }

    fn transmit(&mut self, message: Message, now: SimTime) {
        match self.rng.below(100) {
            0 => {}
            1..5 => self.post(message, now, &[200 * MS]),
            _ => self.post(message, now, &[MS / 10, MS]),
        }
    }

    fn post(&mut self, message: Message, now: SimTime, delay_means: &[SimTime]) {
        self.serial += 1;
        self.messages.insert((now + self.rng.exponential_one_of(delay_means), self.serial), message);
    }

    fn deliver(&mut self, mut attempt: Attempt, now: SimTime) {
        if let Operation::OpenSession { nonce, .. } = &mut attempt.operation {
            *nonce = Nonce(self.rng.bytes_16());
        }
        self.serial += 1;
        let proxy = &mut self.proxies[self.rng.index(PROXIES)];
        let can_batch = matches!(attempt.operation, Operation::Acquire { .. } | Operation::Release { .. });
        let delivery =
            if can_batch && self.serial.is_multiple_of(4) { Delivery::Batched } else { Delivery::Alone };
        proxy.core.submit(
            CallId(self.serial),
            Caller::UNKNOWN,
            attempt.operation.clone(),
            delivery,
            Time(now),
        );
        proxy.calls.insert(CallId(self.serial), attempt);
    }

    fn restart_watch(&mut self, now: SimTime) {
        if let Some((proxy, call)) = self.watch.call {
            self.proxies[proxy].core.abandon(call);
        }
        self.serial += 1;
        let proxy = self.rng.index(PROXIES);
        let call = CallId(self.serial);
        let watch =
            Operation::Watch { path: self.watch.path.clone(), is_prefix: true, cursor: self.watch.cursor };
        self.proxies[proxy].core.submit(call, Caller::UNKNOWN, watch, Delivery::Alone, Time(now));
        self.watch.call = Some((proxy, call));
        self.watch.restart_at = now + self.rng.exponential(1_000 * MS);
    }

    fn inject_fault(&mut self, env: &mut ClientEnv<'_>) {
        let now = env.fabric.now();
        let proxy = self.rng.index(PROXIES);
        match self.rng.below(4) {
            0 => self.proxies[proxy].paused_until = now + self.rng.exponential(500 * MS),
            1 => {
                let node = self.rng.index(self.nodes);
                if env.fabric.cut(Site::Node(node), self.site) {
                    self.post(Message::Heal(node), now, &[500 * MS]);
                }
            }
            _ => {
                if !self.proxies[proxy].calls.is_empty() {
                    env.checkers.hit(Mark::ProxyCrashed);
                }
                self.restart(proxy, env);
            }
        }
    }

    /// Replaces a proxy. Its callers learn nothing, and time out.
    fn restart(&mut self, proxy: usize, env: &mut ClientEnv<'_>) {
        let old = std::mem::replace(&mut self.proxies[proxy], Proxy::new(&self.config, &mut self.rng));
        for wire in old.wires.into_values() {
            env.checkers.on_disconnected(wire);
            env.fabric.close(wire, End::Dialer);
        }
    }

    fn run(&mut self, index: usize, env: &mut ClientEnv<'_>) {
        let now = env.fabric.now();
        let proxy = &mut self.proxies[index];
        proxy.receive(Time(now));
        proxy.core.flush(Time(now));
        while let Some((call, result)) = self.proxies[index].core.poll_result() {
            if let Some(attempt) = self.proxies[index].calls.remove(&call) {
                self.transmit(Message::Response(attempt, result), now);
            } else if let Ok(Response::Watched(update)) = result
                && self.watch.call == Some((index, call))
            {
                let since = std::mem::replace(&mut self.watch.since, update.batch.revision);
                let changes = &env.checkers.cell(CellId(0)).changes;
                let verdict = changes.on_batch(&self.watch.path, true, since, &update.batch);
                env.checkers.record(verdict);
                if self.watch.last_served.replace(call) != Some(call) && !update.batch.is_initial_state {
                    env.checkers.hit(Mark::WatchResumedByProxy);
                }
                self.watch.cursor = Some(update.cursor);
                self.proxies[index].core.on_consumed(call, update.batch.size_bytes());
            }
        }
        self.proxies[index].execute_actions(self.site, env);
    }
}

impl Proxy {
    fn new(config: &RelayConfig, rng: &mut SimRng) -> Proxy {
        Proxy {
            core: Relay::new(RelayConfig { seed: rng.next_u64(), ..config.clone() }),
            wires: BTreeMap::new(),
            calls: BTreeMap::new(),
            inbox: VecDeque::new(),
            paused_until: 0,
        }
    }

    fn connection(&self, arrival: &ClientArrival) -> Option<ConnectionId> {
        use ClientArrival::{Bytes, Closed, Connected, Refused};
        let (Connected(wire) | Refused(wire) | Closed(wire) | Bytes(wire, _)) = arrival;
        self.wires.iter().find(|(_, open)| *open == wire).map(|(connection, _)| *connection)
    }

    fn receive(&mut self, now: Time) {
        while let Some(arrival) = self.inbox.pop_front() {
            let Some(connection) = self.connection(&arrival) else { continue };
            match arrival {
                ClientArrival::Connected(_) => self.core.on_connected(connection),
                ClientArrival::Bytes(_, bytes) => self.core.on_bytes(connection, &bytes, now),
                ClientArrival::Refused(_) | ClientArrival::Closed(_) => {
                    self.wires.remove(&connection);
                    self.core.on_disconnected(connection, "closed by the member", now);
                }
            }
        }
    }

    fn execute_actions(&mut self, site: Site, env: &mut ClientEnv<'_>) {
        while let Some(action) = self.core.poll_action() {
            match action {
                Action::Connect { connection, endpoint } => {
                    let node = Plan::node_index(&endpoint).expect("every endpoint is a node's address");
                    self.wires.insert(connection, env.fabric.dial(site, node, Listener::Client));
                }
                Action::Send { connection, bytes } => {
                    self.check_renewals(&bytes, env.checkers);
                    env.checkers.on_sent(self.wires[&connection], &bytes);
                    env.fabric.write(self.wires[&connection], End::Dialer, bytes);
                }
                Action::Disconnect { connection } => {
                    if let Some(wire) = self.wires.remove(&connection) {
                        env.checkers.on_disconnected(wire);
                        env.fabric.close(wire, End::Dialer);
                    }
                }
            }
        }
    }

    /// Checks that a caller is waiting for each keep-alive that is sent.
    fn check_renewals(&self, mut bytes: &[u8], checkers: &mut Checkers) {
        let mut assembler = Assembler::default();
        while let Ok(Some(frame)) = assembler.next(&mut bytes, CLIENT_FRAME_BYTES_MAX) {
            let Ok(Request::ProxiedKeepAlive(rows)) = Request::decode(&frame) else { continue };
            for session in rows.iter().map(|row| row.proof.session) {
                let renews =
                    |it: &Attempt| matches!(&it.operation, Operation::KeepAlive(it) if it.id() == session);
                if !self.calls.values().any(renews) {
                    let rule = "a proxy never renews a session by itself (guarantee 2)";
                    checkers.record(violated(rule, format!("session {session} has no pending keep-alive")));
                }
            }
        }
    }
}
