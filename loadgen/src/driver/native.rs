//! Runs workloads over the node protocol, on glommio. Each connection is a task with its own client core.
//!
//! Each poll does bounded work and never blocks, so tasks share their executor fairly. The timestamp passed
//! along with received bytes is taken after they arrived.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use glommio::timer::Timer;
use lockstep_client_core::{Action, ClientConfig, ClientCore, ConnectionId, Event, Failure, Outcome, Time};
use lockstep_wire::CellId;
use lockstep_wire::route::Route;

use super::socket::{SocketEvent, Sockets};
use super::{CLIENT_ID, CLOSE_MS_MAX, SLEEP_MS_MAX};
use crate::clock;
use crate::cluster::credentials::credentials;
use crate::measure::Monitor;
use crate::workload::connection::Connection;
use crate::workload::load::Load;
use crate::workload::{Outage, Workload};

const READ_BYTES: usize = 16 * 1024;
const READS_PER_POLL_MAX: usize = 8;
/// Timeout for closing sessions in a cell that the namespace has left.
const LEAVE_MS_MAX: u64 = 100;
/// How long unread input can postpone the core's timers.
const READ_FIRST_MS_MAX: u64 = 100;

/// Drives an executor's connections until the run ends.
pub(crate) async fn run(endpoints: &[String], prefer_leader: bool, connections: Vec<(&Load, Connection)>) {
    let mut tasks = Vec::new();
    for (load, mut connection) in connections {
        let seed = connection.rng.next_u64();
        let config = ClientConfig::new(CellId(connection.cell()), endpoints.to_vec(), CLIENT_ID, seed);
        let config = ClientConfig { token: credentials().shared_token(), prefer_leader, ..config };
        let monitor = Arc::clone(&connection.recorder.monitor);
        let driver =
            Driver::new(connection.number, config, load.over_core(connection, clock::now()), monitor);
        tasks.push(glommio::spawn_local(driver.run()));
    }
    for task in tasks {
        task.await;
    }
}

struct Driver {
    /// The connection's number within the run.
    number: usize,
    core: ClientCore,
    workload: Box<dyn Workload>,
    sockets: Sockets,
    buffer: Box<[u8]>,
    monitor: Arc<Monitor>,
    timer: Timer,
    /// When the timer fires.
    timer_at: Time,
    /// Set while the core's timers are due, but wait for input to be read.
    postponed_until: Option<Time>,
    /// Set when closing starts.
    close_deadline: Option<Time>,
    /// Whether the leader has acknowledged a close since closing started.
    is_close_acked: bool,
    /// Used to recreate the core after a simulated restart.
    config: ClientConfig,
    /// The namespace's initial cell, under which its results are reported.
    cell: CellId,
    /// The newest route of the connection's namespace.
    route: Route,
    /// Set while the sessions in the previous cell are being closed. The workload is paused meanwhile.
    leave_deadline: Option<Time>,
    outage: OutageState,
    /// The leader that has replied on the core's connection. Losing it counts as an unplanned reconnect.
    leader: Option<String>,
}

#[derive(Debug)]
enum OutageState {
    Pending,
    Active(Vec<ConnectionId>),
    Finished,
}

impl Driver {
    fn new(
        number: usize,
        config: ClientConfig,
        workload: Box<dyn Workload>,
        monitor: Arc<Monitor>,
    ) -> Driver {
        let now = clock::now();
        Driver {
            number,
            core: ClientCore::new(config.clone(), now),
            workload,
            sockets: Sockets::default(),
            buffer: vec![0; READ_BYTES].into_boxed_slice(),
            monitor,
            timer: Timer::new(Duration::ZERO),
            timer_at: now,
            postponed_until: None,
            close_deadline: None,
            is_close_acked: false,
            cell: config.cell,
            route: Route { cell: config.cell, ..Route::default() },
            leave_deadline: None,
            config,
            outage: OutageState::Pending,
            leader: None,
        }
    }

    /// Runs until the load is over and the sessions are closed.
    async fn run(mut self) {
        std::future::poll_fn(|cx| self.poll(cx)).await;
        self.monitor.on_closed(self.cell.0, self.is_close_acked || self.is_core_idle());
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        for _ in 0..READS_PER_POLL_MAX {
            let mut is_idle = true;
            if let Poll::Ready(event) = self.sockets.poll_event(cx, &mut self.buffer) {
                is_idle = false;
                self.on_socket_event(event);
            }
            let now = clock::now();
            self.on_time(now);
            self.deliver_events(now);
            // A new connection attempt makes no progress until it is polled.
            is_idle &= !self.execute_actions(now);
            if let Some(event) = self.sockets.poll_send(cx) {
                is_idle = false;
                self.on_socket_event(event);
            }
            if self.is_done(now) {
                return Poll::Ready(());
            }
            if is_idle && self.poll_timer(cx, now).is_pending() {
                return Poll::Pending;
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn on_socket_event(&mut self, event: SocketEvent) {
        let now = clock::now();
        match event {
            SocketEvent::Connected(connection) => self.core.on_connected(connection, now),
            SocketEvent::Failed(connection, error) => {
                self.monitor.on_dial_failed(now);
                self.core.on_connect_failed(connection, &error, now);
            }
            SocketEvent::Bytes(connection, count) => {
                self.core.on_bytes(connection, &self.buffer[..count], now)
            }
            SocketEvent::Closed(connection, error) => self.core.on_disconnected(connection, &error, now),
        }
    }

    /// The core's timers pause during an outage. Otherwise a timeout would end the outage early.
    fn core_deadline(&self) -> Option<Time> {
        self.core.deadline().filter(|_| !matches!(self.outage, OutageState::Active(_)))
    }

    /// Fires the core's timers after reading, so that a late executor does not time out a reply that has
    /// arrived.
    fn tick_core(&mut self, now: Time) {
        let postponed_until = self.postponed_until.take().unwrap_or(now.plus_ms(READ_FIRST_MS_MAX));
        if self.core_deadline().is_none_or(|at| now < at) {
            return;
        }
        if now < postponed_until && self.sockets.has_input() {
            self.postponed_until = Some(postponed_until);
        } else {
            self.core.on_tick(now);
        }
    }

    fn on_time(&mut self, now: Time) {
        self.step_outage(now);
        self.tick_core(now);
        if let Some(deadline) = self.leave_deadline {
            if now < deadline && !self.is_core_idle() {
                return;
            }
            self.leave_deadline = None;
            self.config.cell = self.route.cell;
            self.replace_core(now);
        }
        if self.close_deadline.is_none() && self.monitor.is_stopped() {
            self.close_deadline = Some(now.plus_ms(CLOSE_MS_MAX));
            self.workload.close(&mut self.core, now);
        }
        if self.workload.deadline().is_some_and(|at| at <= now) {
            self.workload.on_tick(&mut self.core, now);
        }
    }

    /// Drops the connection when the outage starts. The clients all notice when it ends.
    fn step_outage(&mut self, now: Time) {
        let Some(Outage { from, until, is_restart }) = self.workload.outage() else { return };
        match &mut self.outage {
            OutageState::Pending if from <= now => {
                self.leader = None;
                self.outage = OutageState::Active(self.sockets.disconnect_all());
            }
            OutageState::Active(connections) if until <= now => {
                let connections = std::mem::take(connections);
                self.outage = OutageState::Finished;
                if is_restart {
                    self.replace_core(now);
                } else {
                    for connection in connections {
                        self.core.on_disconnected(connection, "simulated outage", now);
                    }
                }
                self.workload.on_outage_end(&mut self.core, now);
            }
            OutageState::Pending | OutageState::Active(_) | OutageState::Finished => {}
        }
    }

    fn replace_core(&mut self, now: Time) {
        self.leader = None;
        self.sockets.disconnect_all();
        self.core = ClientCore::new(self.config.clone(), now);
    }

    /// Delivers the core's pending events to the workload.
    fn deliver_events(&mut self, now: Time) {
        // The core can adopt a second connection, so a change of leader need not involve a dial.
        if self.leader.take_if(|leader| self.core.leader_endpoint() != Some(leader)).is_some()
            && self.close_deadline.is_none()
            && self.leave_deadline.is_none()
        {
            self.monitor.on_reconnect(now);
        }
        while let Some(event) = self.core.poll_event() {
            if self.leader.is_none()
                && is_from_leader(&event)
                && let Some(endpoint) = self.core.leader_endpoint()
            {
                self.leader = Some(endpoint.to_owned());
                self.monitor.on_served(self.cell.0, endpoint, now);
            }
            self.is_close_acked |= self.close_deadline.is_some()
                && matches!(event, Event::Finished { outcome: Outcome::Closed { .. }, .. });
            match event {
                _ if self.leave_deadline.is_some() => {}
                Event::Finished { outcome: Outcome::Failed(Failure::Moved(route)), .. }
                    if self.close_deadline.is_none() =>
                {
                    // A cell that has yet to adopt the namespace names an older route, and is tried again.
                    self.route = self.route.max(route);
                    self.leave_deadline = Some(now.plus_ms(LEAVE_MS_MAX));
                    self.workload.on_moved(&mut self.core, now);
                }
                event => self.workload.on_event(event, &mut self.core, now),
            }
        }
    }

    /// Executes the core's actions. Returns whether one started a connection.
    fn execute_actions(&mut self, now: Time) -> bool {
        let mut is_connecting = false;
        while let Some(action) = self.core.poll_action() {
            match action {
                Action::Connect { connection, endpoint } => {
                    is_connecting = true;
                    if self.core.leader_endpoint().is_some() {
                        self.monitor.on_probe(now);
                    }
                    self.monitor.on_dial(now);
                    self.sockets.connect(connection, endpoint, self.number);
                }
                Action::Send { connection, bytes } => self.sockets.send(connection, &bytes),
                Action::Disconnect { connection } => self.sockets.disconnect(connection),
            }
        }
        is_connecting
    }

    fn is_core_idle(&self) -> bool {
        self.core.is_idle() && !self.core.has_lease_calls()
    }

    fn is_done(&self, now: Time) -> bool {
        self.close_deadline.is_some_and(|until| self.is_core_idle() || until <= now)
    }

    /// Returns `Ready` when a deadline is due. A timer that would fire early is not reset: one spurious
    /// wakeup is cheaper than re-arming on every reply.
    fn poll_timer(&mut self, cx: &mut Context<'_>, now: Time) -> Poll<()> {
        let outage = self.workload.outage().and_then(|outage| match self.outage {
            OutageState::Pending => Some(outage.from),
            OutageState::Active(_) => Some(outage.until),
            OutageState::Finished => None,
        });
        let workload = match self.leave_deadline {
            Some(_) if self.is_core_idle() => Some(now),
            Some(deadline) => Some(deadline),
            None => self.workload.deadline(),
        };
        let core = self.postponed_until.or(self.core_deadline());
        let due = [core, workload, outage, self.close_deadline].into_iter().flatten().min();
        let wake_at = now.plus_ms(SLEEP_MS_MAX).min(due.unwrap_or(Time::NEVER));
        if self.timer_at <= now || self.timer_at > wake_at {
            self.timer = Timer::new(Duration::from_nanos(wake_at.0.saturating_sub(now.0)));
            self.timer_at = wake_at;
        }
        Pin::new(&mut self.timer).poll(cx).map(|_| ())
    }
}

/// Returns whether only a leader's reply can cause this event.
fn is_from_leader(event: &Event) -> bool {
    match event {
        Event::Confirmed { .. } | Event::Queued { .. } => true,
        Event::Finished { outcome, .. } => {
            matches!(outcome, Outcome::Opened { .. } | Outcome::Granted(_) | Outcome::Released)
        }
        Event::SessionChanged { .. } | Event::HoldLost { .. } | Event::ReleaseRequested { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use lockstep_wire::{CellId, Nonce};

    use super::*;
    use crate::measure::Operation;

    struct NoWork;

    impl Workload for NoWork {
        fn on_moved(&mut self, _: &mut ClientCore, _: Time) {}

        fn on_event(&mut self, _: Event, _: &mut ClientCore, _: Time) {}
        fn on_tick(&mut self, _: &mut ClientCore, _: Time) {}
        fn close(&mut self, _: &mut ClientCore, _: Time) {}
        fn deadline(&self) -> Option<Time> {
            None
        }
    }

    #[test]
    fn connecting_starts_in_the_poll_that_requested_it() {
        lockstep_local::skip_unless!(crate::host::limits::require_io_uring());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let config =
            ClientConfig::new(CellId(0), vec![listener.local_addr().unwrap().to_string()], "test", 7);
        crate::driver::test_executor().run(async {
            let mut driver =
                Driver::new(0, config, Box::new(NoWork), Arc::new(Monitor::new(Operation::Release, 1)));
            driver.core.open_session(10_000, Nonce([1; 16]), clock::now());
            assert!(std::future::poll_fn(|cx| Poll::Ready(driver.poll(cx))).await.is_pending());
            for _ in 0..1_000 {
                if listener.accept().is_ok() {
                    return;
                }
                Timer::new(Duration::from_millis(5)).await;
            }
            panic!("the driver did not connect");
        });
    }
}
