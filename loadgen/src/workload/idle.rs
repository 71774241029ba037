//! A workload of idle clients, each with a session and its share of the locks. A client is ready once it
//! has them all.
//!
//! The client core batches the keep-alives of a connection, as a proxy would. The connection can drop once.
//! Its clients then either resume their sessions or restart with new ones. A restarted client gets its lock
//! once the old session expires.

use std::collections::{HashMap, HashSet};

use lockstep_client_core::{CallId, Condition, Event, LossReason, Outcome, SessionKey, Time};

use super::connection::{Connection, SessionChange};
use super::{Outage, Sessions, Workload, exclusive};
use crate::measure::{Admission, ClientIndex, Lease, NameIndex, Operation};

/// Acquire timeout. Longer than any abandoned session can survive.
const WAIT_MS: u32 = 90_000;

/// A client that is acquiring its locks.
#[derive(Clone, Copy, Debug)]
struct Starting {
    client: u32,
    session: SessionKey,
    /// The next lock to acquire.
    lock: u32,
}

/// The clients of one connection.
pub(super) struct IdleClients {
    connection: Connection,
    /// Lock `n` belongs to client `n % clients`.
    locks: u32,
    acquires: HashMap<CallId, Starting>,
    /// When the outage ended, or the fault was complete.
    returned_at: Option<Time>,
    /// Clients that have yet to recover from the outage.
    missing: u32,
    /// Whether a leader has replied since `returned_at`.
    is_admitted: bool,
    /// The node that the clients have been connected to ever since they were ready.
    kept_node: Option<String>,
    /// The clients that have lost a lock.
    losers: HashSet<u32>,
    /// The clients that have passed their local deadline.
    late: HashSet<u32>,
}

impl IdleClients {
    pub(super) fn new(mut connection: Connection, locks: u32, now: Time) -> IdleClients {
        connection.stagger_opens(now);
        IdleClients {
            connection,
            locks,
            acquires: HashMap::new(),
            returned_at: None,
            missing: 0,
            is_admitted: false,
            kept_node: None,
            losers: HashSet::new(),
            late: HashSet::new(),
        }
    }

    /// Returns whether the clients lose their sessions in the outage.
    fn is_restart(&self) -> bool {
        self.connection.group.storm.is_some_and(|storm| storm.is_restart)
    }

    /// Acquires the client's next lock, if it has one.
    fn advance(&mut self, starting: Starting, core: &mut impl Sessions, now: Time) {
        if starting.lock < self.locks {
            let name = self.connection.lock_name(format_args!("held-{}", starting.lock));
            self.acquires.insert(core.acquire(starting.session, exclusive(name, WAIT_MS), now), starting);
            return;
        }
        if self.returned_at.is_none() && self.losers.is_empty() {
            self.kept_node = core.node().map(str::to_owned);
        }
        self.connection.on_ready(starting.session);
        self.on_recovered(1, now);
    }

    fn on_finished(&mut self, call: CallId, outcome: &Outcome, core: &mut impl Sessions, now: Time) {
        let Some(starting) = self.acquires.remove(&call) else { return };
        let Outcome::Granted(grant) = outcome else {
            return self.connection.on_start_failed(starting.session, outcome, core, now);
        };
        // A restarted client is a different holder: the old lease must have expired.
        let is_new = self.returned_at.is_some() && self.is_restart();
        let client = ClientIndex(2 * starting.client + u32::from(is_new));
        let lease = Lease { client, token: grant.token, until: core.safe_until(call).unwrap_or(now) };
        self.connection.group.checker.on_granted(NameIndex(starting.lock), lease, now);
        self.connection.recorder.on_lock_held(self.locks);
        self.advance(Starting { lock: starting.lock + self.connection.group.clients, ..starting }, core, now);
    }

    fn start_recovery(&mut self, at: Time) {
        self.returned_at = Some(at);
        self.missing = self.connection.clients.end - self.connection.clients.start;
    }

    /// Records what an event says about the recovery from a storm.
    fn track_recovery(&mut self, event: &Event, node: Option<&str>, now: Time) {
        if let Some(&at) = self.connection.recorder.monitor.fault_completed_at.get()
            && self.returned_at.is_none()
        {
            self.start_recovery(at);
        }
        self.kept_node.take_if(|kept| node != Some(kept) || self.connection.group.storm.is_some());
        match *event {
            // An earlier keep-alive may have been answered by the leader that failed.
            Event::Confirmed { sessions, sent_at } if self.returned_at.is_some_and(|at| at <= sent_at) => {
                self.on_leader_reply(node, now);
                if !self.is_restart() {
                    self.on_recovered(sessions.min(self.ready_clients()), now);
                }
            }
            Event::Finished { outcome: Outcome::Opened { .. }, .. } => self.on_leader_reply(node, now),
            Event::SessionChanged { session, condition: Condition::Ended(reason) } => {
                self.on_lock_lost(session, now);
                if reason != LossReason::Unconfirmed {
                    self.on_leader_reply(node, now);
                }
            }
            // An application must stop at its local deadline, even if the session turns out to be alive.
            Event::SessionChanged { session, condition: Condition::Jeopardy } => {
                self.on_lock_lost(session, now);
                if self.connection.client_of(session).is_some_and(|client| self.late.insert(client)) {
                    self.connection.recorder.monitor.recovery().clients_past_deadline += 1;
                }
            }
            Event::HoldLost { session, .. } => self.on_lock_lost(session, now),
            _ => {}
        }
    }

    fn ready_clients(&self) -> u32 {
        u32::try_from(self.connection.ready_clients()).expect("a connection has few clients")
    }

    fn on_leader_reply(&mut self, node: Option<&str>, now: Time) {
        if self.returned_at.is_some() && !self.is_admitted {
            self.is_admitted = true;
            let admission = Admission { at: now, node: node.map(str::to_owned) };
            self.connection.recorder.monitor.recovery().admissions.push(admission);
        }
    }

    fn on_lock_lost(&mut self, session: SessionKey, now: Time) {
        if self.connection.client_of(session).is_some_and(|client| self.losers.insert(client)) {
            let mut recovery = self.connection.recorder.monitor.recovery();
            recovery.losses.push(now);
            recovery.losses_while_connected += usize::from(self.missing == 0);
            recovery.losses_on_kept_connections += usize::from(self.kept_node.is_some());
        }
    }

    /// Records that `clients` clients have recovered from the outage.
    fn on_recovered(&mut self, clients: u32, now: Time) {
        let clients = clients.min(self.missing);
        if let Some(since) = self.returned_at
            && clients > 0
        {
            self.missing -= clients;
            self.connection.recorder.on_recovered(clients, since, now);
        }
    }
}

impl<C: Sessions> Workload<C> for IdleClients {
    fn on_moved(&mut self, core: &mut C, now: Time) {
        self.acquires.clear();
        self.connection.close_sessions(core, now);
    }

    fn on_event(&mut self, event: Event, core: &mut C, now: Time) {
        if self.connection.is_closing {
            return;
        }
        self.track_recovery(&event, core.node(), now);
        if let Some(SessionChange::Opened { client, session }) = self.connection.on_event(&event, core, now) {
            return self.advance(Starting { client, session, lock: client }, core, now);
        }
        match event {
            Event::Confirmed { sessions, sent_at } => {
                self.connection.recorder.on_keep_alive(sessions, sent_at, now);
            }
            Event::Finished { call, outcome } => self.on_finished(call, &outcome, core, now),
            Event::SessionChanged { condition: Condition::Jeopardy, .. } => {
                let detail = "no keep-alive was acknowledged within the TTL";
                self.connection.recorder.on_scheduled_failure(Operation::Heartbeat, "JEOPARDY", detail, now);
            }
            Event::HoldLost { .. } => self.connection.recorder.on_error("HOLD_LOST", "", now),
            Event::SessionChanged { .. } | Event::Queued { .. } | Event::ReleaseRequested { .. } => {}
        }
    }

    fn on_tick(&mut self, core: &mut C, now: Time) {
        self.connection.open_sessions(core, now);
    }

    fn deadline(&self) -> Option<Time> {
        self.connection.deadline()
    }

    fn outage(&self) -> Option<Outage> {
        self.connection.outage()
    }

    fn on_outage_end(&mut self, core: &mut C, now: Time) {
        self.start_recovery(now);
        if self.is_restart() {
            self.acquires.clear();
            self.connection.forget_sessions();
            self.connection.open_sessions(core, now);
        }
    }

    fn close(&mut self, core: &mut C, now: Time) {
        self.connection.close(core, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measure::Recovery;
    use crate::workload::connection::testing::{START, connection, core, expired, finish_opens, granted};

    const CONFIRMED: Event = Event::Confirmed { sessions: 1, sent_at: START };

    fn jeopardy(session: SessionKey) -> Event {
        Event::SessionChanged { session, condition: Condition::Jeopardy }
    }

    fn holder(core: &mut impl Sessions) -> (IdleClients, SessionKey) {
        let mut clients = IdleClients::new(connection(1), 1, START);
        clients.on_tick(core, START);
        for event in finish_opens(&clients.connection, &Outcome::Opened { ttl_ms: 10_000 }) {
            clients.on_event(event, core, START);
        }
        let (&call, &Starting { session, .. }) =
            clients.acquires.iter().next().expect("an acquire is pending");
        clients.on_event(Event::Finished { call, outcome: granted(1) }, core, START);
        (clients, session)
    }

    /// Delivers events to a lock holder whose outage has just ended.
    fn after_outage(events: impl Fn(SessionKey) -> Vec<Event>) -> Recovery {
        let mut core = core();
        let (mut clients, session) = holder(&mut core);
        clients.on_outage_end(&mut core, START);
        events(session).into_iter().for_each(|event| clients.on_event(event, &mut core, START));
        clients.connection.recorder.monitor.recovery().clone()
    }

    #[test]
    fn passed_deadline_loses_the_lock_even_if_the_session_survives() {
        let late = after_outage(|session| vec![jeopardy(session), CONFIRMED]);
        assert_eq!([late.returns.len(), late.losses.len(), late.losses_while_connected], [1, 1, 0]);
        assert_eq!(late.clients_past_deadline, 1);
        let starved = after_outage(|session| vec![CONFIRMED, jeopardy(session)]);
        assert_eq!(starved.losses_while_connected, 1);
    }

    #[test]
    fn loss_counts_as_on_a_kept_connection_unless_the_client_has_left_its_node() {
        for (nodes, expected) in
            [([Some("a"), Some("a")], 1), ([Some("b"), Some("a")], 0), ([Some("a"), None], 0)]
        {
            let (mut clients, session) = holder(&mut core());
            clients.kept_node = Some("a".to_owned());
            clients.start_recovery(START);
            clients.track_recovery(&Event::Confirmed { sessions: 0, sent_at: START }, nodes[0], START);
            clients.track_recovery(&jeopardy(session), nodes[1], START);
            let recovery = clients.connection.recorder.monitor.recovery();
            assert_eq!([recovery.losses_on_kept_connections, recovery.losses_while_connected], [expected, 0]);
        }
    }

    #[test]
    fn expired_client_is_admitted_but_not_back_without_its_lock() {
        let recovery = after_outage(|session| vec![jeopardy(session), expired(session), CONFIRMED]);
        assert_eq!([recovery.admissions.len(), recovery.returns.len(), recovery.losses.len()], [1, 0, 1]);
    }
}
