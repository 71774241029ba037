//! Orders expensive work within a runtime, which would otherwise run every ready task before it polls for
//! I/O.

use tokio::sync::{Mutex, Semaphore, SemaphorePermit};
use tokio::task::yield_now;

/// A handshake needs one or two steps after its first, so those in progress finish faster than others start.
/// Strict priority would let a client that sends single bytes prevent all starts.
const LATER_STEPS_PER_START: usize = 4;

/// A queue of tasks, of which one proceeds each time that the runtime has polled all other ready tasks.
#[derive(Debug, Default)]
pub struct Turns(Mutex<()>);

impl Turns {
    /// Waits for this task's turn.
    pub async fn wait(&self) {
        let _front = self.0.lock().await;
        yield_now().await;
    }
}

/// The computation that one read of a handshake causes. Each kind has its own queue.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    First,
    Later,
}

/// A host's queues. Only their fronts wait in the port's queues, and all are FIFO, so hosts take turns.
#[derive(Debug, Default)]
pub(crate) struct HostTurns([Mutex<()>; 2]);

/// A port's queues.
#[derive(Debug)]
pub(crate) struct PortTurns([Semaphore; 2]);

impl PortTurns {
    pub(crate) fn new(threads: usize) -> PortTurns {
        PortTurns([threads, threads * LATER_STEPS_PER_START].map(Semaphore::new))
    }

    /// Waits for a turn, which lasts until the permit is dropped. It must not be held while waiting for the
    /// client.
    pub(crate) async fn wait(&self, host: &HostTurns, step: Step) -> SemaphorePermit<'_> {
        let front = host.0[step as usize].lock().await;
        let turn = self.0[step as usize].acquire().await.expect("the semaphore is never closed");
        drop(front);
        // Lets the runtime poll for I/O, so that other connections join the queues and closed ones are
        // noticed.
        yield_now().await;
        turn
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Queues the steps of the numbered hosts, and returns the hosts in the order of their turns.
    async fn order(steps: impl Iterator<Item = (usize, Step)>) -> Vec<usize> {
        let port = Arc::new(PortTurns::new(1));
        let hosts: Vec<Arc<HostTurns>> = (0..100).map(|_| Arc::default()).collect();
        let mut tasks = tokio::task::JoinSet::new();
        for (number, step) in steps {
            let port = Arc::clone(&port);
            let host = Arc::clone(&hosts[number]);
            tasks.spawn(async move {
                let _turn = port.wait(&host, step).await;
                number
            });
        }
        tasks.join_all().await
    }

    #[tokio::test]
    async fn fleet_starts_in_order_but_a_started_handshake_overtakes_it() {
        let mut order = order((1..100).map(|host| (host, Step::First)).chain([(0, Step::Later)])).await;
        assert!(order[..5].contains(&0), "{order:?}");
        order.retain(|host| *host != 0);
        assert!(order.is_sorted(), "{order:?}");
    }

    #[tokio::test]
    async fn late_host_overtakes_a_flood_of_either_step() {
        for flood in [Step::First, Step::Later] {
            for late in [Step::First, Step::Later] {
                let order = order([(0, flood); 100].into_iter().chain([(1, late)])).await;
                assert!(order[..15].contains(&1), "{flood:?}, {late:?}: {order:?}");
            }
        }
    }
}
