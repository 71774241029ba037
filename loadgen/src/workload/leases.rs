//! A closed-loop workload of leases: each client acquires and releases its own lock, without a session.

use std::collections::{HashMap, VecDeque};

use lockstep_client_core::{
    CallId, ClientCore, Event, LeaseCall, LeaseOperation, LeaseOptions, Outcome, Time,
};
use lockstep_wire::lease::HoldOptions;
use lockstep_wire::request::Mode;

use super::Workload;
use super::connection::Connection;
use crate::measure::{ClientIndex, Lease, NameIndex, Operation};

const BACKOFF_MS: u64 = 10;

struct Client {
    index: u32,
    key: [u8; 16],
    /// Start time of the pending call.
    since: Time,
    /// Set by the first grant, which takes the place of opening a session.
    is_ready: bool,
}

/// The clients of one connection.
pub(super) struct LeasePairs {
    connection: Connection,
    /// Clients without a pending call, by the time of their next acquire.
    waiting: VecDeque<(Time, Client)>,
    calls: HashMap<CallId, Client>,
}

impl LeasePairs {
    pub(super) fn new(connection: Connection) -> LeasePairs {
        let new_client = |index| Client { index, key: [0; 16], since: Time(0), is_ready: false };
        let waiting = connection.clients.clone().map(|index| (Time(0), new_client(index))).collect();
        LeasePairs { connection, waiting, calls: HashMap::new() }
    }

    fn acquire(&mut self, client: Client, core: &mut ClientCore, now: Time) {
        let options = LeaseOptions {
            owner: "loadgen".to_owned(),
            mode: Mode::Exclusive,
            ttl_ms: self.connection.group.ttl_ms,
            wait_ms: 0,
            value: Vec::new(),
            timing: HoldOptions::default(),
        };
        let client = Client { key: self.connection.rng.bytes_16(), ..client };
        self.send(client, LeaseOperation::Acquire(options), core, now);
    }

    fn send(&mut self, client: Client, operation: LeaseOperation, core: &mut ClientCore, now: Time) {
        let name = self.connection.lock_name(format_args!("own-{}", client.index));
        let call = core.lease(LeaseCall { name, key: client.key.to_vec(), operation }, now);
        self.calls.insert(call, Client { since: now, ..client });
    }
}

impl Workload for LeasePairs {
    fn on_moved(&mut self, _: &mut ClientCore, now: Time) {
        self.waiting.extend(self.calls.drain().map(|(_, client)| (now.plus_ms(BACKOFF_MS), client)));
    }

    fn on_event(&mut self, event: Event, core: &mut ClientCore, now: Time) {
        let Event::Finished { call, outcome } = event else { return };
        let Some(mut client) = self.calls.remove(&call) else { return };
        match outcome {
            Outcome::Leased(grant) => {
                if !std::mem::replace(&mut client.is_ready, true) {
                    self.connection.recorder.on_session_opened();
                }
                let lease = Lease { client: ClientIndex(client.index), token: grant.token, until: now };
                self.connection.group.checker.on_granted(NameIndex(client.index), lease, now);
                self.connection.recorder.on_success(Operation::Acquire, client.since, now);
                self.send(client, LeaseOperation::Release, core, now);
            }
            _ if self.connection.is_closing => {}
            Outcome::Released => {
                self.connection.recorder.on_success(Operation::Release, client.since, now);
                self.acquire(client, core, now);
            }
            outcome => {
                self.connection.on_failed(&outcome, now);
                self.waiting.push_back((now.plus_ms(BACKOFF_MS), client));
            }
        }
    }

    fn on_tick(&mut self, core: &mut ClientCore, now: Time) {
        while self.deadline().is_some_and(|due| due <= now)
            && let Some((_, client)) = self.waiting.pop_front()
        {
            self.acquire(client, core, now);
        }
    }

    fn deadline(&self) -> Option<Time> {
        self.waiting.front().map(|(due, _)| *due)
    }

    fn close(&mut self, _: &mut ClientCore, now: Time) {
        self.connection.is_closing = true;
        self.waiting.clear();
        self.calls.values().for_each(|client| self.connection.recorder.on_pending(client.since, now));
    }
}
