//! A shard's replicas, and the budgets and buffers that they share.
//!
//! Invariant: the schedule learns of every step, because no other module can borrow a replica mutably.

use std::collections::BTreeMap;

use lockstep_core::hello::Identity;
use lockstep_core::{CacheBytes, Cell, CellConfig, Effects, Input, Restore, Span, Time, WriteBacklog};
use lockstep_wire::{CellId, CellSet, LogIndex, mutant};

use crate::caches::{CACHE_BUDGET, share_caches};
use crate::log::ShardLog;
use crate::metrics::ShardMetrics;
use crate::peers::Peers;
use crate::schedule::Schedule;

/// How often the cells receive the wall-clock time.
const WALL_CLOCK_INTERVAL: Span = Span::from_ms(1_000);

#[derive(Debug)]
pub(crate) struct Cells {
    replicas: BTreeMap<CellId, Cell>,
    /// The keys of `replicas`.
    ids: CellSet,
    schedule: Schedule,
    pub(crate) cache_budget: CacheBytes,
    write_backlog: WriteBacklog,
    /// The effects of the latest step.
    fx: Effects,
    wall_clock_due: Time,
}

/// A step whose effects are yet to be executed.
pub(crate) struct Step<'a> {
    pub(crate) replica: &'a Cell,
    pub(crate) fx: &'a Effects,
    pub(crate) applied_before: LogIndex,
}

impl Cells {
    pub(crate) fn new(
        identity: &Identity,
        configs: Vec<CellConfig>,
        mut restores: BTreeMap<CellId, Restore>,
        now: Time,
    ) -> Cells {
        // Other groups may be serving the missing cells, so only a node with all of them may create a
        // cluster.
        let is_partial = identity.placement.cells != CellSet::all(identity.cells);
        mutant!(PartialNodeBootstraps, is_partial = false);
        let ids = configs.iter().map(|config| config.cell).collect();
        let replicas = configs.into_iter().map(|mut config| {
            config.is_joining |= is_partial;
            let id = config.cell;
            let mut cell = Cell::new(config, restores.remove(&id).unwrap_or_default(), now);
            cell.set_shard_cells(ids);
            (id, cell)
        });
        Cells {
            replicas: replicas.collect(),
            ids,
            schedule: Schedule::new(ids.iter()),
            cache_budget: CACHE_BUDGET,
            write_backlog: WriteBacklog::default(),
            fx: Effects::new(),
            wall_clock_due: now,
        }
    }

    #[inline]
    pub(crate) fn replicas(&self) -> &BTreeMap<CellId, Cell> {
        &self.replicas
    }

    #[inline]
    pub(crate) fn get(&self, id: CellId) -> Option<&Cell> {
        self.replicas.get(&id)
    }

    pub(crate) fn ids(&self) -> CellSet {
        self.ids
    }

    pub(crate) fn leaderless(&self, now: Time) -> CellSet {
        self.replicas.iter().filter(|(_, cell)| cell.raft().is_leaderless(now)).map(|(id, _)| *id).collect()
    }

    /// Returns `None` if the shard does not run the cell.
    #[inline]
    pub(crate) fn step(&mut self, id: CellId, input: Input<'_>, now: Time) -> Option<Step<'_>> {
        let replica = self.replicas.get_mut(&id)?;
        self.schedule.activate(id);
        let applied_before = replica.applied();
        self.fx.clear();
        replica.step(&mut self.write_backlog, now, input, &mut self.fx);
        Some(Step { replica, fx: &self.fx, applied_before })
    }

    /// Samples the commit latency once a step's effects have been executed. Returns the replica.
    #[inline]
    pub(crate) fn finish_step(&mut self, id: CellId, metrics: &mut ShardMetrics, now: Time) -> Option<&Cell> {
        let replica = self.replicas.get_mut(&id)?;
        let committed = replica.raft().is_leader().then(|| replica.raft().committed());
        if let Some(latency) = metrics.cells.get_mut(&id)?.on_committed(committed, now) {
            replica.on_commit_sampled(latency);
        }
        Some(replica)
    }

    /// The size of the latest step's frames and records, or 0 if there was no step since the last call.
    #[inline]
    pub(crate) fn take_output_bytes(&mut self) -> usize {
        let bytes = self.fx.bytes().len();
        self.fx.clear();
        bytes
    }

    pub(crate) fn active_ids(&self) -> impl Iterator<Item = CellId> + use<> {
        self.schedule.active()
    }

    /// The active cells, which include all that have watch work or are writing a snapshot.
    pub(crate) fn active(&self) -> impl Iterator<Item = (CellId, &Cell)> {
        self.schedule.active().map(|id| (id, &self.replicas[&id]))
    }

    /// The earliest deadline of any cell.
    pub(crate) fn deadline(&self) -> Time {
        let active = self.active().map(|(_, cell)| cell.deadline().min(cell.slice_deadline()));
        active.fold(self.schedule.deadline(), Time::min)
    }

    /// Returns `true` once per [`WALL_CLOCK_INTERVAL`].
    pub(crate) fn poll_wall_clock(&mut self, now: Time) -> bool {
        let is_due = now >= self.wall_clock_due;
        if is_due {
            self.wall_clock_due = now + WALL_CLOCK_INTERVAL;
        }
        is_due
    }

    /// Activates the cells whose deadline has passed, and does the upkeep of a sweep if one is due.
    pub(crate) fn activate_due(&mut self, log: &mut ShardLog, peers: &Peers, now: Time) {
        let is_sweep = self.schedule.activate_due(self.replicas.keys().copied(), now);
        if is_sweep {
            share_caches(&mut self.replicas, self.cache_budget);
            for cell in self.replicas.values_mut() {
                cell.on_wal_progress(log.written_at, log.latency.current());
                let leader = cell.raft().leader().and_then(|leader| peers.nodes().get(&leader));
                if let Some(at) = leader.and_then(|leader| leader.bulk_received_at) {
                    cell.on_bulk_progress(at);
                }
            }
            log.scale_snapshot_interval(self.replicas.values().map(|it| it.table().memory_bytes()).sum());
        }
    }

    pub(crate) fn share_watch_budget(&mut self, id: CellId, busy_cells: usize) {
        self.replicas.entry(id).and_modify(|cell| cell.share_watch_budget(busy_cells));
    }

    /// Call directly after the cell's [`Input::EndOfIteration`].
    pub(crate) fn deactivate_if_idle(&mut self, id: CellId, now: Time) {
        let cell = &self.replicas[&id];
        // A step with effects may have left more work, such as an entry to replicate.
        let has_work =
            !self.fx.list().is_empty() || cell.has_watch_work(now) || cell.slice_deadline() != Time::NEVER;
        if !has_work {
            self.schedule.deactivate(id, cell.deadline());
        }
    }

    pub(crate) fn remove(&mut self, id: CellId) -> Cell {
        self.ids = self.ids.without(CellSet::of(id));
        self.schedule.remove(id);
        self.replicas.remove(&id).expect("only a local cell reports its removal")
    }

    /// Gives the budgets of removed cells to the remaining ones.
    pub(crate) fn redistribute_budgets(&mut self) {
        self.replicas.values_mut().for_each(|cell| cell.set_shard_cells(self.ids));
    }
}
