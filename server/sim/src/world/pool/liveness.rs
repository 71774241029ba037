//! The workers' part of the liveness phase: each pool settles, loses and gains one worker, and then
//! dissolves.

use std::collections::BTreeSet;

use lockstep_client_core::Time;
use lockstep_core::WatchLimits;
use lockstep_core::table::Limits;
use lockstep_wire::CellId;

use super::{State, Worker};
use crate::mark::Mark;
use crate::oracle::partition::{BALANCED, MINIMAL, check_shares};
use crate::oracle::{Verdict, violated};
use crate::random::{Purpose, SimRng};
use crate::world::World;
use crate::world::client::Client;

impl World {
    pub(in crate::world) fn check_pools(&mut self) -> Verdict {
        for client in 0..self.clients.len() {
            self.update_worker(client, |worker| worker.next_disturbance = Time::NEVER);
        }
        // Under tight limits, a cell may never admit the whole pool.
        let has_room = self.plan.limits.holders_per_lock_max == Limits::default().holders_per_lock_max
            && self.plan.watch_limits.node_bytes_max == WatchLimits::default().node_bytes_max;
        for cell in (0..self.plan.cells).map(CellId) {
            let clients: Vec<_> = self.workers(cell).map(|(client, _)| client.index).collect();
            if has_room && !clients.is_empty() {
                self.settle_pool(cell)?;
                if clients.len() > 1 && !self.cannot_bootstrap(cell) {
                    let client = SimRng::new(self.plan.seed, Purpose::Partitions, 1).one_of(&clients);
                    self.check_change(cell, client, false)?;
                    self.check_change(cell, client, true)?;
                }
            }
        }
        for client in 0..self.clients.len() {
            self.update_worker(client, |worker| worker.should_join = false);
        }
        Ok(())
    }

    /// Lets one worker join or leave a settled pool.
    fn check_change(&mut self, cell: CellId, client: usize, joins: bool) -> Verdict {
        let starts = |world: &World| world.workers(cell).map(|(_, it)| it.works_started).sum::<usize>();
        let attempts = |world: &World| world.workers(cell).map(|(_, it)| it.watch.0).sum::<u64>();
        let starts_before = starts(self);
        let attempts_before = attempts(self);
        let needed = match self.clients[client].worker.as_ref().and_then(Worker::membership) {
            Some(leaving) => leaving.works.len(),
            None => usize::from(self.plan.partitions) / self.workers(cell).count(),
        };
        self.update_worker(client, |worker| worker.should_join = joins);
        self.settle_pool(cell)?;
        // A slow network can still end a short session, which is a second change.
        if attempts(self) != attempts_before + u64::from(joins) {
            return Ok(());
        }
        self.checkers.hit(Mark::PartitionMovesCounted);
        let moved = starts(self) - starts_before;
        if moved > needed {
            return violated(
                MINIMAL,
                format!("client {client} moved {moved} partitions instead of {needed}"),
            );
        }
        Ok(())
    }

    fn settle_pool(&mut self, cell: CellId) -> Verdict {
        self.settle(|world| world.check_settled(cell).err().filter(|_| !world.cannot_bootstrap(cell)))
    }

    fn check_settled(&self, cell: CellId) -> Verdict {
        let sessions: BTreeSet<_> =
            self.workers(cell).filter_map(|(_, worker)| Some(worker.membership()?.session.id)).collect();
        let mut shares = Vec::new();
        for (client, worker) in self.workers(cell).filter(|(_, worker)| !worker.is_done()) {
            let is_idle = worker.membership().is_some_and(|member| {
                member.balancer.departure().is_none()
                    && member.works.values().all(|work| work.returns_at == Time::NEVER)
            });
            let view: BTreeSet<_> = worker.pool.workers().iter().map(|it| it.hold.session.id).collect();
            if !is_idle || worker.has_input || view != sessions || client.core.outstanding_total() > 0 {
                return violated(BALANCED, format!("client {} has not settled: {worker:?}", client.index));
            }
            shares.push(client.owners(&self.checkers, self.now()).len());
        }
        check_shares(&shares, self.plan.partitions.into())
    }

    fn workers(&self, cell: CellId) -> impl Iterator<Item = (&Client, &Worker)> {
        let clients = self.clients.iter().filter(move |client| client.is_running && client.cell == cell);
        clients.filter_map(|client| Some((client, client.worker.as_ref()?)))
    }

    fn update_worker(&mut self, client: usize, update: impl FnOnce(&mut Worker)) {
        if let Some(worker) = &mut self.clients[client].worker {
            update(worker);
            worker.has_input = true;
            self.after_client(client);
        }
    }
}

impl Worker {
    pub(in crate::world) fn is_done(&self) -> bool {
        !self.should_join && matches!(self.state, State::Out { .. })
    }
}
