//! Divides the proxy's CPU time between its callers (`docs/design/proxy.md`).
//!
//! The runtime polls tasks in FIFO order, so a caller's share would grow with its connection count. Instead, each
//! connection belongs to a queue, and all its tasks are charged to it. A queue gets one quantum per pass over
//! the runtime's ready tasks, as in deficit round-robin. Beyond that, its connections wait before their next I/O,
//! ordered by virtual time, as in fair queueing (Demers et al., 1989). An idle runtime passes at once, so no capacity
//! is lost.
//!
//! A task that waits still collects its replies from the cluster, because only then is their memory charged.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use crate::budget::CallerId;

/// A queue wakes one waiting task per this much of its quantum, which is about the cost of a small request.
const TASK_TIME: Duration = Duration::from_micros(32);
/// Callers are hashed to queues. Addresses get few and small ones, because one attacker can have many.
const CALLER_QUANTUM: Duration = Duration::from_millis(2);
const ADDRESS_QUANTUM: Duration = Duration::from_micros(250);
const CALLER_QUEUES: usize = 1_024;
const ADDRESS_QUEUES: usize = 32;

/// A waiting task's virtual start time, and a tie-breaker.
type Key = (Duration, u64);

#[derive(Debug)]
pub(crate) struct Scheduler {
    callers: Vec<Arc<Mutex<Queue>>>,
    addresses: Vec<Arc<Mutex<Queue>>>,
}

#[derive(Debug, Default)]
struct Queue {
    quantum: Duration,
    /// CPU time that no pass has paid for yet.
    spent: Duration,
    /// The virtual time: what each connection would have received if the waiting ones had shared the CPU equally.
    clock: Duration,
    waiting: BTreeMap<Key, Waker>,
    tickets: u64,
    /// Whether [`refill`] is running.
    is_throttled: bool,
}

/// One connection's queue, and the virtual time at which its work so far ends.
#[derive(Clone, Debug)]
pub(crate) struct Meter(Arc<Mutex<(Arc<Mutex<Queue>>, Duration)>>);

/// A task's position in a queue, while it waits.
#[derive(Debug, Default)]
pub(crate) struct Turn(Option<(Arc<Mutex<Queue>>, Key)>);

/// A waker keeps its task's memory allocated, so a closed connection must leave the queue.
impl Drop for Turn {
    fn drop(&mut self) {
        if let Some((shared, key)) = &self.0 {
            let _waker = lock(shared).waiting.remove(key);
        }
    }
}

impl Scheduler {
    pub(crate) fn new() -> Scheduler {
        let queues = |count, quantum| {
            (0..count).map(|_| Arc::new(Mutex::new(Queue { quantum, ..Queue::default() }))).collect()
        };
        Scheduler {
            callers: queues(CALLER_QUEUES, CALLER_QUANTUM),
            addresses: queues(ADDRESS_QUEUES, ADDRESS_QUANTUM),
        }
    }

    /// Returns the meter of a new connection, which counts against the anonymous caller of its address.
    pub(crate) fn open(&self, address: CallerId) -> Meter {
        Meter(Arc::new(Mutex::new((select(&self.addresses, address), Duration::ZERO))))
    }

    /// Moves a connection to the queue of a caller that a cell has accepted.
    pub(crate) fn assign(&self, meter: &Meter, caller: CallerId) {
        *lock(&meter.0) = (select(&self.callers, caller), Duration::ZERO);
    }
}

fn select(queues: &[Arc<Mutex<Queue>>], CallerId(hash): CallerId) -> Arc<Mutex<Queue>> {
    Arc::clone(&queues[usize::try_from(hash % queues.len() as u64).expect("it is less than a length")])
}

impl Meter {
    /// Charges the time that `task` takes to this connection.
    pub(crate) fn measure<F: Future + Unpin>(&self, mut task: F) -> impl Future<Output = F::Output> + use<F> {
        let meter = self.clone();
        poll_fn(move |context| {
            let started = Instant::now();
            let result = Pin::new(&mut task).poll(context);
            meter.charge(started.elapsed());
            result
        })
    }

    fn charge(&self, time: Duration) {
        let (shared, finish) = &mut *lock(&self.0);
        let mut queue = lock(shared);
        *finish = queue.clock.max(*finish) + time;
        let share = time / u32::try_from(queue.waiting.len() + 1).unwrap_or(u32::MAX);
        (queue.clock, queue.spent) = (queue.clock + share, queue.spent + time);
        if queue.spent >= queue.quantum && !std::mem::replace(&mut queue.is_throttled, true) {
            drop(queue);
            tokio::spawn(refill(Arc::clone(shared)));
        }
    }

    /// Returns `Ready` if the connection may do more work now.
    pub(crate) fn poll_turn(&self, Turn(turn): &mut Turn, context: &Context<'_>) -> Poll<()> {
        let (own, finish) = lock(&self.0).clone();
        let (shared, key) = turn.take().map_or((own, None), |(shared, key)| (shared, Some(key)));
        let mut queue = lock(&shared);
        let is_next = key.map_or(queue.waiting.is_empty(), |key| !queue.waiting.contains_key(&key));
        if is_next && queue.spent < queue.quantum {
            return Poll::Ready(());
        }
        queue.tickets += 1;
        let key = key.unwrap_or((queue.clock.max(finish), queue.tickets));
        queue.waiting.insert(key, context.waker().clone());
        drop(queue);
        *turn = Some((shared, key));
        Poll::Pending
    }

    /// Waits until the connection may do more work.
    pub(crate) async fn turn(&self) {
        let mut turn = Turn::default();
        poll_fn(|context| self.poll_turn(&mut turn, context)).await;
    }
}

/// Spawns a connection's HTTP/2 streams.
impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Meter {
    fn execute(&self, stream: F) {
        tokio::spawn(self.measure(Box::pin(stream)));
    }
}

/// Grants a quantum after each pass, until the queue is within its share and has no waiting task.
async fn refill(shared: Arc<Mutex<Queue>>) {
    loop {
        tokio::task::yield_now().await;
        let mut queue = lock(&shared);
        queue.spent = queue.spent.saturating_sub(queue.quantum);
        if queue.spent >= queue.quantum {
            continue;
        }
        for _ in 0..queue.quantum.as_micros() / TASK_TIME.as_micros() {
            let Some((_, waker)) = queue.waiting.pop_first() else { break };
            waker.wake();
        }
        if queue.waiting.is_empty() {
            queue.is_throttled = false;
            return;
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;

    /// Does `count` steps of work that each take `time`.
    async fn work(meter: Meter, count: usize, time: Duration, steps: Arc<AtomicUsize>) {
        for _ in 0..count {
            meter.turn().await;
            meter.charge(time);
            steps.fetch_add(1, Relaxed);
            tokio::task::yield_now().await;
        }
    }

    /// Returns how many steps of 1 ms a flood takes while `meter` takes 10 of 1 µs.
    async fn delay(scheduler: &Scheduler, meter: Meter) -> usize {
        let (steps, mut flood) = (Arc::<AtomicUsize>::default(), tokio::task::JoinSet::new());
        for _ in 0..1_000 {
            flood.spawn(work(scheduler.open(CallerId(1)), 5, Duration::from_millis(1), Arc::clone(&steps)));
        }
        while steps.load(Relaxed) < 1_000 {
            tokio::task::yield_now().await;
        }
        let before = steps.load(Relaxed);
        tokio::spawn(work(meter, 10, Duration::from_micros(1), Arc::default())).await.unwrap();
        let delay = steps.load(Relaxed) - before;
        flood.join_all().await;
        assert_eq!(steps.load(Relaxed), 5_000);
        delay
    }

    #[tokio::test]
    async fn many_connections_do_not_delay_another_address_or_a_known_caller() {
        let scheduler = Scheduler::new();
        let known = scheduler.open(CallerId(1));
        scheduler.assign(&known, CallerId(1));
        for meter in [scheduler.open(CallerId(2)), known] {
            let steps = delay(&scheduler, meter).await;
            assert!(steps <= 50, "{steps} steps");
        }
    }

    #[tokio::test]
    async fn dropped_turn_leaves_its_queue() {
        let scheduler = Scheduler::new();
        let (meter, mut turn) = (scheduler.open(CallerId(0)), Turn::default());
        meter.charge(ADDRESS_QUANTUM);
        assert!(meter.poll_turn(&mut turn, &Context::from_waker(Waker::noop())).is_pending());
        drop(turn);
        assert!(lock(&scheduler.addresses[0]).waiting.is_empty());
    }

    #[tokio::test]
    async fn light_connection_overtakes_heavy_ones_of_its_own_address() {
        let scheduler = Scheduler::new();
        let steps = delay(&scheduler, scheduler.open(CallerId(1))).await;
        // In FIFO order, each of the 10 steps would wait for 1,000.
        assert!(steps <= 200, "{steps} steps");
    }
}
