//! The liveness phase: faults stop, at least a majority is healed, and the cluster must make progress.
//!
//! Each cell must elect a leader, complete all requests, expire dead sessions, converge and serve a new
//! client. No state may remain after all clients close. A cell that can no longer bootstrap must instead
//! never have acknowledged anything.

use std::collections::BTreeSet;

use lockstep_wire::peer::Manifest;
use lockstep_wire::{CellId, LogIndex, SessionId};

use super::World;
use super::checker::CellCheckers;
use super::client::{Client, ClientEnv};
use super::fault::{Cuts, Fault, cut_both};
use super::network::Site;
use super::probe;
use super::schedule::{Event, MS, SimTime};
use super::timed::LONG_LEASE_SUFFIX;
use crate::mark::Mark;
use crate::oracle::orphan::Orphans;
use crate::oracle::{Verdict, Violation};
use crate::random::{Purpose, SimRng};

/// Time limit for each step of the liveness phase.
const SETTLE_TIMEOUT: SimTime = 120_000 * MS;

impl World {
    /// Stops the faults and runs the liveness phase.
    ///
    /// # Errors
    ///
    /// Fails if a rule is violated or the cluster does not settle in time.
    pub fn check_liveness(&mut self) -> Verdict {
        self.stop_faults();
        self.run_for(2_000 * MS)?;
        self.is_winding_down = true;
        for client in 0..self.clients.len() {
            self.clients[client].driver.wind_down();
        }
        for adversary in &mut self.adversaries {
            adversary.wind_down();
        }
        self.proxies.wind_down();
        self.wind_down_movers();
        self.check_pools()?;
        self.settle(World::unsettled)?;
        self.start_probes();
        self.settle(World::unsettled)?;
        self.close_clients();
        self.settle(|world| world.unsettled().or_else(|| world.leftover_state().map(no_progress)))?;
        self.settle(|world| world.stale_layout().map(no_progress))?;
        if self.has_unhealthy_member() {
            self.checkers.hit(Mark::ProgressWithoutMinority);
        }
        if !self.can_bootstrap_all() {
            self.checkers.hit(Mark::BootstrapImpossible);
        }
        Ok(())
    }

    pub(super) fn settle(&mut self, unsettled: impl Fn(&World) -> Option<Violation>) -> Verdict {
        let deadline = self.fabric.now() + SETTLE_TIMEOUT;
        while let Some(unsettled) = unsettled(self) {
            if self.fabric.now() >= deadline {
                return Err(unsettled);
            }
            self.run_for(250 * MS)?;
        }
        Ok(())
    }

    /// Starts a new client per cell, because existing clients might work only thanks to earlier state.
    fn start_probes(&mut self) {
        let now = self.fabric.now();
        for cell in self.cells() {
            if self.cannot_bootstrap(cell) {
                continue;
            }
            let endpoints = self.probe_endpoints();
            let probe = probe::new_client(&self.plan, cell, endpoints, now);
            let client = probe.index;
            self.clients[client] = probe;
            self.fabric.schedule.at(now, Event::Wake { client });
        }
    }

    fn close_clients(&mut self) {
        for client in 0..self.clients.len() {
            if self.cannot_bootstrap(self.clients[client].cell) {
                continue;
            }
            let mut env = ClientEnv { fabric: &mut self.fabric, checkers: &mut self.checkers };
            self.clients[client].close_sessions(&mut env);
            self.after_client(client);
        }
        let mut env = ClientEnv { fabric: &mut self.fabric, checkers: &mut self.checkers };
        self.watchers.iter_mut().for_each(|watcher| watcher.stop(&mut env));
        self.proxies.stop(&mut env);
        self.moves.movers.iter_mut().for_each(|mover| mover.stop(&mut env));
    }

    /// Describes any sessions or locks that remain after all clients have closed.
    fn leftover_state(&self) -> Option<String> {
        let served = self.checkers.each_cell().filter(|(cell, _)| !self.cannot_bootstrap(*cell));
        served.flat_map(|(id, checkers)| self.nodes.iter().map(move |node| (id, checkers, node))).find_map(
            |(id, checkers, node)| {
                let is_checked = self.is_healthy(node.index) && self.is_member(node.index, id);
                let table = node.cell(id).filter(|_| is_checked)?.table();
                let has_long_lease =
                    checkers.timers.sessionless().any(|name| name.ends_with(LONG_LEASE_SUFFIX));
                let sessions = table.sessions_len();
                let locks = table.locks_len() - usize::from(has_long_lease);
                let open = checkers.lateness.sessions().count();
                ((sessions, locks, open) != (0, 0, 0)).then(|| {
                    format!(
                        "all clients of cell {id} closed, but node {} has {sessions} sessions and \
                         {locks} locks; {open} sessions have not ended",
                        node.index
                    )
                })
            },
        )
    }

    /// Stops injecting faults and heals all nodes, except possibly a minority.
    pub fn stop_faults(&mut self) {
        self.faults_stopped = true;
        self.fabric.network.clear_delays();
        self.fabric.heal_all();
        self.finish_upgrade();
        self.choose_unhealed();
        for node in 0..self.nodes.len() {
            self.nodes[node].machine.set_error_rate(0);
            self.nodes[node].machine.set_free_space(None);
            self.join_if_expected(node);
            if self.unhealed.contains(&node) {
                continue;
            }
            self.inject(&Fault::Resume(node));
            self.inject(&Fault::Start(node));
        }
        for client in 0..self.clients.len() {
            self.inject(&Fault::ClientResume(client));
        }
    }

    /// Picks the nodes that stay faulty and gives each a random fault. Together with damaged nodes they form
    /// at most a minority.
    fn choose_unhealed(&mut self) {
        let mut rng = SimRng::new(self.plan.seed, Purpose::Fault, 1);
        let count = self.plan.unhealed_max.min(self.tolerable_failures());
        while self.unhealed.len() < count {
            let mut healthy = self.undamaged_voters();
            healthy.retain(|node| self.can_group_lose(*node));
            if healthy.is_empty() {
                break;
            }
            self.unhealed.insert(healthy[rng.index(healthy.len())]);
        }
        for node in self.unhealed.clone() {
            let has_effect = match rng.below(5) {
                0 => self.inject(&Fault::Kill(node)),
                1 => self.inject(&Fault::PowerLoss(node)),
                2 => self.inject(&Fault::Pause { node, stops_clock: rng.percent(30) }),
                _ => {
                    self.inject(&Fault::Resume(node));
                    self.inject(&Fault::Start(node));
                    let cuts = self.isolate(node, &mut rng);
                    self.inject(&Fault::Cut(cuts))
                }
            };
            self.faults += u64::from(has_effect);
        }
    }

    /// Returns cuts that isolate a node from its peers in one or both directions, and possibly from clients.
    fn isolate(&self, node: usize, rng: &mut SimRng) -> Cuts {
        let mut cuts = Cuts::new();
        let shape = rng.below(3);
        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            let own = Site::Node(node);
            let other = Site::Node(other);
            match shape {
                0 => cuts.push((own, other)),
                1 => cuts.push((other, own)),
                _ => cut_both(&mut cuts, own, other),
            }
        }
        if rng.percent(50) {
            for client in 0..self.clients.len() {
                cut_both(&mut cuts, Site::Node(node), Site::Client(client));
            }
        }
        cuts
    }

    /// Filters out scheduled recoveries that would revive an unhealed node.
    pub(super) fn should_inject(&self, fault: &Fault) -> bool {
        let is_unhealed = |node: &usize| self.unhealed.contains(node);
        match fault {
            Fault::Start(node) | Fault::Resume(node) => !is_unhealed(node),
            // In the liveness phase, the only remaining cuts isolate unhealed nodes.
            Fault::Heal(_) => !self.faults_stopped,
            Fault::Kill(_)
            | Fault::PowerLoss(_)
            | Fault::Stop(_)
            | Fault::Pause { .. }
            | Fault::Stall(..)
            | Fault::Snapshot(_)
            | Fault::Cut(_)
            | Fault::Reset(..)
            | Fault::SlowDisk(..)
            | Fault::Lag(..)
            | Fault::MtuBlackHole(..)
            | Fault::FullDisk(..)
            | Fault::FreeSpace(_)
            | Fault::CorruptLog(_)
            | Fault::CorruptSnapshot(_)
            | Fault::Wipe(_)
            | Fault::Restore { .. }
            | Fault::Transfer(..)
            | Fault::ClockRate(..)
            | Fault::ClientCrash(_)
            | Fault::ClientStart(_)
            | Fault::ClientPause(_)
            | Fault::ClientResume(_) => true,
        }
    }

    fn cells(&self) -> impl Iterator<Item = CellId> + use<> {
        (0..self.plan.cells).map(CellId)
    }

    /// Whether a node is started, healed, undamaged and of the current epoch.
    pub(super) fn is_healthy(&self, node: usize) -> bool {
        let state = &self.nodes[node];
        state.machine.damage().is_none()
            && !self.unhealed.contains(&node)
            && !state.is_spare
            && !state.is_outdated
    }

    /// Returns the reason why the world has not settled yet.
    fn unsettled(&self) -> Option<Violation> {
        let can_move = self.can_bootstrap_all();
        self.pending_work()
            .or_else(|| self.is_moving_cells().then(|| "a move of cells has not ended".to_owned()))
            .or_else(|| self.unfinished_move().filter(|_| can_move))
            .map(no_progress)
            .or_else(|| self.orphaned_claim())
    }

    /// Finds a hold or wait that no client knows about.
    fn orphaned_claim(&self) -> Option<Violation> {
        self.checkers.each_cell().filter(|(cell, _)| !self.cannot_bootstrap(*cell)).find_map(
            |(cell, checkers)| {
                checkers.orphans.claims().find_map(|(request, name)| {
                    let is_known = self.clients.iter().any(|it| it.cell == cell && it.claims(request));
                    (!is_known).then(|| Orphans::orphan(request, name))
                })
            },
        )
    }

    /// Describes the first unfinished work, if any.
    fn pending_work(&self) -> Option<String> {
        let is_served = |cell| !self.cannot_bootstrap(cell);
        if let Some(adversary) = self.adversaries.iter().find(|it| !it.is_settled() && is_served(it.cell)) {
            return Some(format!("the adversary of cell {} has not closed its session", adversary.cell));
        }
        if let Some(cell) = self.proxies.waiting_cells().find(|cell| is_served(*cell)) {
            return Some(format!("a caller cannot reach cell {cell} through the proxies"));
        }
        for client in &self.clients {
            if !client.is_settled() && !self.cannot_bootstrap(client.cell) {
                let last_error = client.core.last_error();
                return Some(format!(
                    "client {} waits: {} ({last_error})",
                    client.index,
                    client.driver.describe_tasks()
                ));
            }
        }
        let is_probing =
            |it: &&Client| it.is_running && it.driver.probe.as_ref().is_some_and(|it| !it.is_done());
        if let Some(probe) = self.clients.iter().find(is_probing) {
            return Some(format!(
                "the probe of cell {} has not finished: {:?}",
                probe.cell, probe.driver.probe
            ));
        }
        self.checkers.each_cell().find_map(|(cell, checkers)| {
            let committed = checkers.committed_log.last();
            if !self.cannot_bootstrap(cell) {
                if let Some(name) =
                    checkers.timers.sessionless().find(|name| !name.ends_with(LONG_LEASE_SUFFIX))
                {
                    return Some(format!("{name} still has a lease or delay"));
                }
                let orphan = || self.orphaned_session(cell, checkers);
                return self.pending_cell_work(cell, committed).or_else(|| {
                    orphan()
                        .map(|it| format!("session {it} of cell {cell} has no client but has not expired"))
                });
            }
            let has_acknowledged = committed > checkers.restored_index || checkers.has_served_client;
            has_acknowledged.then(|| {
                format!(
                    "cell {cell} is not bootstrapped but committed {committed} entries; served a client: {}",
                    checkers.has_served_client
                )
            })
        })
    }

    fn pending_cell_work(&self, cell: CellId, committed: LogIndex) -> Option<String> {
        if self.leader(cell).is_none_or(|leader| self.unhealed.contains(&leader)) {
            return Some(format!("cell {cell} has no leader"));
        }
        if self.in_grace_period(cell) {
            return Some(format!("cell {cell} is still in its post-restore grace period"));
        }
        if let Some(node) = self.lingering_removed_node(cell) {
            return Some(format!("node {node} was removed from cell {cell} but has not retired"));
        }
        if let Some(node) = self.stranded_joiner(cell) {
            return Some(format!("joining node {node} has not discovered bootstrapped cell {cell}"));
        }
        let is_healthy = |node: &usize| self.is_healthy(*node) && self.is_member(*node, cell);
        for node in (0..self.nodes.len()).filter(is_healthy) {
            let applied = self.nodes[node].cell(cell).map(|cell| cell.applied());
            if applied != Some(committed) {
                return Some(format!(
                    "node {node} has applied {applied:?} of cell {cell}, of which {committed} is committed"
                ));
            }
        }
        let digest = |node: usize| self.nodes[node].cell(cell).map(|cell| cell.table().digest());
        let healthy = (0..self.nodes.len()).filter(is_healthy);
        let digests: Vec<_> = healthy.map(digest).collect();
        digests
            .iter()
            .any(|digest| *digest != digests[0])
            .then(|| format!("the replicas of cell {cell} differ: {digests:?}"))
    }

    /// Finds a live session that no running client owns.
    fn orphaned_session(&self, cell: CellId, checkers: &CellCheckers) -> Option<SessionId> {
        let now = self.fabric.now();
        let clients = self.clients.iter().filter(|client| client.is_running && client.cell == cell);
        let owned: BTreeSet<SessionId> =
            clients.flat_map(|client| client.leases(now)).map(|(_, lease)| lease.session).collect();
        checkers.lateness.sessions().find(|session| !owned.contains(session))
    }

    pub(super) fn can_bootstrap_all(&self) -> bool {
        !self.cells().any(|cell| self.cannot_bootstrap(cell))
    }

    /// Whether bootstrap can never complete, because an initial member is down for good or was reformatted.
    pub(super) fn cannot_bootstrap(&self, cell: CellId) -> bool {
        let is_bootstrapped =
            |node: usize| self.nodes[node].cell(cell).is_some_and(|cell| cell.raft().is_bootstrapped());
        if (0..self.nodes.len()).any(|node| self.is_healthy(node) && is_bootstrapped(node)) {
            return false;
        }
        let is_gone = |node: usize| self.nodes[node].process.is_none() && !self.is_healthy(node);
        (0..self.plan.nodes).any(|node| self.unhealed.contains(&node) || is_gone(node))
            || self.is_member_replaced()
    }

    /// Whether a stored manifest lists an outdated incarnation. That blocks the links of the other cells too.
    fn is_member_replaced(&self) -> bool {
        let current = self.nodes.iter().filter(|node| !node.is_outdated);
        let processes = current.filter_map(|node| node.process.as_ref());
        let mut manifests = processes.flat_map(|process| process.host_state.manifests.values());
        manifests.any(|payload| {
            let manifest = Manifest::decode(payload).expect("stored manifest is valid");
            let incarnations = self.nodes.iter().take(self.plan.nodes).map(|node| node.machine.incarnation());
            !manifest.members.iter().map(|member| member.incarnation).eq(incarnations)
        })
    }
}

fn no_progress(detail: String) -> Violation {
    Violation { rule: "the cluster makes progress without faults", detail }
}
