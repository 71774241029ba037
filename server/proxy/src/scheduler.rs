//! Divides the proxy's CPU time between flows (`docs/design/proxy.md`).
//!
//! The runtime polls tasks in FIFO order, so a flow's share would grow with its connection count. Instead,
//! connections do their I/O in turns, and count their work. Once a pass over the runtime's ready tasks is
//! full, they wait in a [`FairQueue`] for a later pass. An idle runtime passes at once, so no capacity is
//! lost.

use std::num::NonZeroUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker};

use lockstep_flow::{FairQueue, Flow};
use lockstep_net::Timestamp;
use tokio::sync::Notify;

use crate::limits::{PASS_TURNS, PASS_WORK, QUANTUM_WORK, TURN_WORK};

/// The share of all unverified connections. A fleet has one credential but many addresses, so with a share
/// for each host, its new connections would starve its established ones.
const UNVERIFIED: Flow = Flow::Unknown;

#[derive(Debug)]
pub(crate) struct Scheduler {
    threads: usize,
    /// The work done since the last pass started.
    spent: AtomicUsize,
    /// A closed connection stays here until its turn, and must not keep its task allocated.
    waiting: Mutex<Waiting>,
    /// Changes only while `waiting` is locked. Reading it spares that lock when the proxy is not saturated.
    has_waiting: AtomicBool,
    first_waiting: Notify,
    /// Touched when a pass leaves no verified connection waiting.
    caught_up: Arc<Timestamp>,
}

/// The connections that wait for a turn.
#[derive(Debug)]
struct Waiting {
    /// `None` stands for the next connection in `hosts`.
    shares: FairQueue<Option<Weak<Meter>>>,
    /// Divides the [`UNVERIFIED`] share, so that one host's flood does not delay health checks or new
    /// callers.
    hosts: FairQueue<Weak<Meter>>,
}

/// One connection's access to the scheduler.
#[derive(Debug)]
pub(crate) struct Meter {
    scheduler: Arc<Scheduler>,
    /// The work done since the connection's last turn started.
    work: AtomicUsize,
    /// Locked before [`Scheduler::waiting`].
    state: Mutex<MeterState>,
}

#[derive(Debug)]
struct MeterState {
    flow: Flow,
    position: Position,
}

#[derive(Debug)]
enum Position {
    /// Proceeds if the pass has room and no connection waits.
    Outside,
    Waiting(Waker),
    /// Proceeds if the pass still has room. The cost of the turns before it was not known when it was called.
    Called,
    /// Proceeds in any case, as the first of its flow in this pass.
    CalledFirst,
}

impl Scheduler {
    pub(crate) fn new(threads: NonZeroUsize, caught_up: Arc<Timestamp>) -> Arc<Scheduler> {
        Arc::new(Scheduler {
            threads: threads.get(),
            spent: AtomicUsize::new(0),
            waiting: Mutex::new(Waiting::new()),
            has_waiting: AtomicBool::new(false),
            first_waiting: Notify::new(),
            caught_up,
        })
    }

    /// Returns the meter of a new connection.
    pub(crate) fn open(self: &Arc<Scheduler>, flow: Flow) -> Arc<Meter> {
        let state = Mutex::new(MeterState { flow, position: Position::Outside });
        Arc::new(Meter { scheduler: Arc::clone(self), work: AtomicUsize::new(0), state })
    }

    /// Starts a pass whenever connections wait and the runtime has polled its other ready tasks. Never
    /// completes.
    pub(crate) async fn run(self: Arc<Scheduler>) {
        loop {
            if !self.has_waiting.load(Relaxed) {
                self.first_waiting.notified().await;
            }
            tokio::task::yield_now().await;
            self.start_pass();
        }
    }

    fn start_pass(&self) {
        let turns = self.threads * PASS_TURNS;
        let mut called = Vec::with_capacity(turns);
        let mut waiting = lock(&self.waiting);
        while called.len() < turns
            && let Some((flow, meter)) = waiting.pop()
        {
            if let Some(meter) = meter.upgrade() {
                waiting.charge(flow, TURN_WORK);
                called.push((share_of(flow), meter));
            }
        }
        self.has_waiting.store(!waiting.is_empty(), Relaxed);
        self.spent.store(0, Relaxed);
        if !waiting.has_verified() {
            self.caught_up.touch();
        }
        drop(waiting);

        let mut flows = Vec::new();
        for (flow, meter) in called {
            if flows.contains(&flow) {
                meter.call(Position::Called);
            } else {
                flows.push(flow);
                meter.call(Position::CalledFirst);
            }
        }
    }

    fn has_room(&self) -> bool {
        self.spent.load(Relaxed) < self.threads * PASS_WORK
    }

    /// Queues a connection, and bills its flow for the work of its last turn.
    fn enqueue(&self, flow: Flow, meter: &Arc<Meter>) {
        let mut waiting = lock(&self.waiting);
        waiting.push(flow, Arc::downgrade(meter));
        waiting.charge(flow, meter.work.swap(0, Relaxed));
        if !self.has_waiting.swap(true, Relaxed) {
            self.first_waiting.notify_one();
        }
    }
}

impl Waiting {
    fn new() -> Waiting {
        Waiting { shares: FairQueue::new(QUANTUM_WORK), hosts: FairQueue::new(QUANTUM_WORK) }
    }

    fn is_empty(&self) -> bool {
        self.shares.is_empty()
    }

    fn has_verified(&self) -> bool {
        self.shares.len() > self.hosts.len()
    }

    fn push(&mut self, flow: Flow, meter: Weak<Meter>) {
        if share_of(flow) == UNVERIFIED {
            self.shares.push(UNVERIFIED, None);
            self.hosts.push(flow, meter);
        } else {
            self.shares.push(flow, Some(meter));
        }
    }

    fn pop(&mut self) -> Option<(Flow, Weak<Meter>)> {
        match self.shares.pop()? {
            (flow, Some(meter)) => Some((flow, meter)),
            (_, None) => self.hosts.pop(),
        }
    }

    fn charge(&mut self, flow: Flow, work: usize) {
        self.shares.charge(share_of(flow), work);
        self.hosts.charge(flow, work);
    }
}

fn share_of(flow: Flow) -> Flow {
    if matches!(flow, Flow::Host(_)) { UNVERIFIED } else { flow }
}

impl Meter {
    /// Moves the connection to another flow, starting with its next wait.
    pub(crate) fn assign(&self, flow: Flow) {
        lock(&self.state).flow = flow;
    }

    /// Counts work that the connection has caused.
    pub(crate) fn charge(&self, work: usize) {
        self.work.fetch_add(work, Relaxed);
        self.scheduler.spent.fetch_add(work, Relaxed);
    }

    /// Returns `Ready` if the connection may take a turn now. Only one task may call this.
    pub(crate) fn poll_turn(self: &Arc<Meter>, context: &Context<'_>) -> Poll<()> {
        let scheduler = &self.scheduler;
        let mut state = lock(&self.state);
        let may_proceed = match &mut state.position {
            Position::Waiting(waker) => {
                waker.clone_from(context.waker());
                return Poll::Pending;
            }
            Position::Outside => scheduler.has_room() && !scheduler.has_waiting.load(Relaxed),
            Position::Called => scheduler.has_room(),
            Position::CalledFirst => true,
        };
        if !may_proceed {
            state.position = Position::Waiting(context.waker().clone());
            scheduler.enqueue(state.flow, self);
            return Poll::Pending;
        }
        state.position = Position::Outside;
        self.work.store(0, Relaxed);
        scheduler.spent.fetch_add(TURN_WORK, Relaxed);
        Poll::Ready(())
    }

    fn call(&self, position: Position) {
        let previous = std::mem::replace(&mut lock(&self.state).position, position);
        if let Position::Waiting(waker) = previous {
            waker.wake();
        }
    }
}

/// Closing a connection must not evade the bill for its last turn.
impl Drop for Meter {
    fn drop(&mut self) {
        let flow = lock(&self.state).flow;
        lock(&self.scheduler.waiting).charge(flow, *self.work.get_mut());
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use tokio::task::{JoinSet, yield_now};

    use super::*;

    const FLOOD: Flow = Flow::Credential(1);
    const VICTIM: Flow = Flow::Credential(2);

    fn try_turn(meter: &Arc<Meter>) -> bool {
        meter.poll_turn(&Context::from_waker(Waker::noop())).is_ready()
    }

    /// Takes `count` turns that each cost `work`.
    async fn take_turns(meter: Arc<Meter>, count: usize, work: usize, turns: Arc<AtomicUsize>) {
        for _ in 0..count {
            poll_fn(|context| meter.poll_turn(context)).await;
            meter.charge(work);
            turns.fetch_add(1, Relaxed);
            yield_now().await;
        }
    }

    fn host(number: u32) -> Flow {
        Flow::host(number.to_be_bytes().into())
    }

    #[tokio::test]
    async fn many_connections_do_not_delay_another_flow() {
        check_flood(|_| FLOOD, VICTIM).await;
    }

    #[tokio::test]
    async fn many_unverified_hosts_do_not_delay_a_verified_flow() {
        check_flood(host, VICTIM).await;
    }

    #[tokio::test]
    async fn unverified_host_does_not_delay_another() {
        check_flood(|_| host(1), host(2)).await;
    }

    async fn check_flood(flow_of: fn(u32) -> Flow, victim: Flow) {
        let scheduler = Scheduler::new(NonZeroUsize::MIN, Arc::default());
        tokio::spawn(Arc::clone(&scheduler).run());
        let turns = Arc::<AtomicUsize>::default();
        let mut flood = JoinSet::new();
        for number in 0..1_000 {
            flood.spawn(take_turns(scheduler.open(flow_of(number)), 2, PASS_WORK, Arc::clone(&turns)));
        }
        tokio::spawn(take_turns(scheduler.open(victim), 10, 1, Arc::default())).await.unwrap();
        // In FIFO order, each of the victim's turns would wait for 1,000.
        assert!(turns.load(Relaxed) <= 40, "{turns:?} turns");
        flood.join_all().await;
        assert_eq!(turns.load(Relaxed), 2_000);
    }

    #[test]
    fn neither_a_pause_nor_past_work_stalls_a_flow() {
        let scheduler = Scheduler::new(NonZeroUsize::MIN, Arc::default());
        let victim = scheduler.open(VICTIM);
        assert!(try_turn(&victim));
        std::thread::sleep(Duration::from_millis(100));
        assert!(try_turn(&victim), "time is not billed");

        victim.charge(1_000 * PASS_WORK);
        let flood: Vec<_> = (0..1_000).map(|_| scheduler.open(FLOOD)).collect();
        assert!(!flood.iter().any(try_turn) && !try_turn(&victim));
        (0..3).for_each(|_| scheduler.start_pass());
        assert!(try_turn(&victim), "debt is capped");
    }

    #[test]
    fn flows_get_equal_work_even_if_one_closes_each_connection_after_an_expensive_turn() {
        let scheduler = Scheduler::new(NonZeroUsize::MIN, Arc::default());
        let [mut flood, victims] =
            [FLOOD, VICTIM].map(|flow| Vec::from_iter((0..200).map(|_| scheduler.open(flow))));
        let mut victim_work = 0;
        for _ in 0..60 {
            flood.retain(|meter| {
                let is_served = try_turn(meter);
                meter.charge(if is_served { PASS_WORK } else { 0 });
                !is_served
            });
            // A connection that has had its turn asks for the next one.
            for meter in victims.iter().chain(&victims) {
                victim_work += if try_turn(meter) { TURN_WORK } else { 0 };
            }
            scheduler.start_pass();
        }
        let flood_work = (200 - flood.len()) * PASS_WORK;
        assert!(victim_work > flood_work / 2, "{victim_work} of {flood_work}");
    }

    #[test]
    fn closed_connections_take_no_turns() {
        let scheduler = Scheduler::new(NonZeroUsize::MIN, Arc::default());
        let open = scheduler.open(FLOOD);
        open.charge(PASS_WORK);
        assert!(!(0..1_000).any(|_| try_turn(&scheduler.open(FLOOD))) && !try_turn(&open));
        scheduler.start_pass();
        assert!(try_turn(&open) && lock(&scheduler.waiting).is_empty());
    }
}
